//! The two sequential objects that histories are compared with.
//!
//! [`Register`] models the Jepsen histories: an integer that is initially unset. [`KvModel`] models
//! one key of the raw API. See [`super::kv`] for histories over many keys.

use super::Model;

/// An integer register with read, write and compare-and-set. It is initially unset.
#[derive(Clone, Copy, Debug, Default)]
pub struct Register;

/// A request to a [`Register`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RegisterInput {
    /// Reads the current value.
    Read,
    /// Writes the value unconditionally.
    Write(i64),
    /// Writes `to` if the current value is `from`.
    Cas {
        /// The expected value.
        from: i64,
        /// The value to put.
        to: i64,
    },
}

/// A response from a [`Register`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterOutput {
    /// The result of a read: the value, or `None` if it was never written.
    Value(Option<i64>),
    /// The result of a write.
    Written,
    /// The result of a compare-and-set: whether it succeeded.
    Swapped(bool),
}

impl Model for Register {
    type State = Option<i64>;
    type Input = RegisterInput;
    type Output = RegisterOutput;

    fn initial(&self) -> Option<i64> {
        None
    }

    fn step(
        &self,
        state: &Option<i64>,
        input: &RegisterInput,
        output: Option<&RegisterOutput>,
    ) -> Option<Option<i64>> {
        let (response, after) = match *input {
            RegisterInput::Read => (RegisterOutput::Value(*state), *state),
            RegisterInput::Write(value) => (RegisterOutput::Written, Some(value)),
            RegisterInput::Cas { from, to } if *state == Some(from) => {
                (RegisterOutput::Swapped(true), Some(to))
            }
            RegisterInput::Cas { .. } => (RegisterOutput::Swapped(false), *state),
        };
        output.is_none_or(|seen| *seen == response).then_some(after)
    }

    fn is_read_only(&self, _input: &RegisterInput, output: &RegisterOutput) -> bool {
        match output {
            RegisterOutput::Value(_) | RegisterOutput::Swapped(false) => true,
            RegisterOutput::Written | RegisterOutput::Swapped(true) => false,
        }
    }
}

/// One key of the raw API. It starts absent unless created with [`KvModel::holding`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KvModel {
    initial: Option<Vec<u8>>,
}

/// A request on one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KvInput {
    /// Reads the current value.
    Get,
    /// Writes this value.
    Put(Vec<u8>),
    /// Removes the key. Succeeds even if it is absent.
    Delete,
    /// Writes `to` if the key holds `expected`. `None` expects the key to be absent.
    Cas {
        /// The expected value.
        expected: Option<Vec<u8>>,
        /// The value to put.
        to: Vec<u8>,
    },
}

/// The response to a [`KvInput`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvOutput {
    /// The result of a get: the value, or `None` if the key is absent.
    Value(Option<Vec<u8>>),
    /// The result of a put or a delete.
    Done,
    /// The result of a compare-and-set.
    Cas {
        /// Whether it succeeded.
        swapped: bool,
        /// The previous value.
        previous: Option<Vec<u8>>,
    },
}

impl KvModel {
    /// Creates the model of a key that holds `value` before the history begins.
    pub fn holding(value: Option<Vec<u8>>) -> KvModel {
        KvModel { initial: value }
    }
}

impl Model for KvModel {
    type State = Option<Vec<u8>>;
    type Input = KvInput;
    type Output = KvOutput;

    fn initial(&self) -> Option<Vec<u8>> {
        self.initial.clone()
    }

    fn step(
        &self,
        state: &Option<Vec<u8>>,
        input: &KvInput,
        output: Option<&KvOutput>,
    ) -> Option<Option<Vec<u8>>> {
        let (matches, after) = match input {
            KvInput::Get => {
                (output.is_none_or(|o| matches!(o, KvOutput::Value(seen) if seen == state)), state)
            }
            KvInput::Put(value) => {
                return output.is_none_or(is_done).then(|| Some(value.clone()));
            }
            KvInput::Delete => (output.is_none_or(is_done), &None),
            KvInput::Cas { expected, to } => {
                let swaps = state == expected;
                let agrees = |output: &KvOutput| match output {
                    KvOutput::Cas { swapped, previous } => *swapped == swaps && previous == state,
                    KvOutput::Value(_) | KvOutput::Done => false,
                };
                if swaps {
                    return output.is_none_or(agrees).then(|| Some(to.clone()));
                }
                (output.is_none_or(agrees), state)
            }
        };
        matches.then(|| after.clone())
    }

    fn is_read_only(&self, _input: &KvInput, output: &KvOutput) -> bool {
        match output {
            KvOutput::Value(_) | KvOutput::Cas { swapped: false, .. } => true,
            KvOutput::Done | KvOutput::Cas { swapped: true, .. } => false,
        }
    }

    fn describe(&self, input: &KvInput, output: Option<&KvOutput>) -> String {
        let request = match input {
            KvInput::Get => "get".to_owned(),
            KvInput::Put(value) => format!("put {}", show(value)),
            KvInput::Delete => "delete".to_owned(),
            KvInput::Cas { expected, to } => {
                format!("compare {} and set {}", show_option(expected), show(to))
            }
        };
        let response = match output {
            None => "unknown".to_owned(),
            Some(KvOutput::Value(value)) => show_option(value),
            Some(KvOutput::Done) => "done".to_owned(),
            Some(KvOutput::Cas { swapped: true, .. }) => "swapped".to_owned(),
            Some(KvOutput::Cas { swapped: false, previous }) => {
                format!("not swapped, holds {}", show_option(previous))
            }
        };
        format!("{request} -> {response}")
    }

    fn describe_state(&self, state: &Option<Vec<u8>>) -> String {
        show_option(state)
    }
}

/// Formats bytes as quoted, escaped text.
pub(super) fn show(bytes: &[u8]) -> String {
    format!("\"{}\"", bytes.escape_ascii())
}

fn show_option(value: &Option<Vec<u8>>) -> String {
    value.as_deref().map_or_else(|| "absent".to_owned(), show)
}

fn is_done(output: &KvOutput) -> bool {
    match output {
        KvOutput::Done => true,
        KvOutput::Value(_) | KvOutput::Cas { .. } => false,
    }
}
