//! Histories over many keys.
//!
//! A history over independent objects is linearizable if and only if each object's subhistory is.
//! [`check_kv`] therefore partitions it by key, which keeps each search small.
//!
//! [`split_batch`] and [`scan_to_gets`] partition batches and scans into one operation per key over
//! the same interval. This checks only per-key atomicity, which is what the raw API promises.
//! Checking that a whole batch is atomic needs another model.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;

use super::register::{KvInput, KvModel, KvOutput, show};
use super::{DEFAULT_BUDGET, Illegal, Operation, Verdict, check_within};

/// One operation on one key.
pub type KvOperation = Operation<KeyedInput, KvOutput>;

/// A request and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyedInput {
    /// The key.
    pub key: Vec<u8>,
    /// The request.
    pub input: KvInput,
}

impl KeyedInput {
    /// Pairs `input` with `key`.
    pub fn new(key: impl Into<Vec<u8>>, input: KvInput) -> KeyedInput {
        KeyedInput { key: key.into(), input }
    }
}

/// The result of [`check_kv`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum KvVerdict {
    /// The history of every key is linearizable.
    Linearizable,
    /// The first key whose history is not linearizable.
    Illegal {
        /// The key.
        key: Vec<u8>,
        /// The violation. Its indices refer to the whole history.
        why: Illegal,
    },
    /// The budget ran out on some keys, and all others are linearizable.
    Unknown {
        /// The undecided keys, sorted.
        keys: Vec<Vec<u8>>,
    },
}

impl fmt::Display for KvVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KvVerdict::Linearizable => write!(f, "linearizable"),
            KvVerdict::Illegal { key, why } => {
                write!(f, "key {} is not linearizable\n{}", show(key), why.explanation)
            }
            KvVerdict::Unknown { keys } => {
                let keys: Vec<String> = keys.iter().map(|key| show(key)).collect();
                write!(f, "undecided within the budget: keys {}", keys.join(", "))
            }
        }
    }
}

/// Checks a history in which every key is absent at first.
///
/// Spends at most [`DEFAULT_BUDGET`] model steps per key.
///
/// # Panics
/// In the same cases as [`check`](super::check).
pub fn check_kv(history: &[KvOperation]) -> KvVerdict {
    check_kv_within(history, DEFAULT_BUDGET)
}

/// Like [`check_kv`], with a custom budget of model steps per key.
///
/// # Panics
/// In the same cases as [`check`](super::check).
pub fn check_kv_within(history: &[KvOperation], budget: u64) -> KvVerdict {
    let mut by_key: BTreeMap<&[u8], Vec<usize>> = BTreeMap::new();
    for (i, op) in history.iter().enumerate() {
        by_key.entry(&op.input.key).or_default().push(i);
    }

    let mut undecided = Vec::new();
    for (key, mut indices) in by_key {
        let seen = seen_values(indices.iter().map(|&i| &history[i]));
        indices.retain(|&i| history[i].output.is_some() || may_matter(&history[i], &seen));
        let ops: Vec<_> = indices.iter().map(|&i| without_key(&history[i])).collect();
        match check_within(&KvModel::default(), &ops, budget) {
            Verdict::Linearizable => {}
            Verdict::Unknown { .. } => undecided.push(key.to_vec()),
            Verdict::Illegal(mut why) => {
                why.prefix.iter_mut().for_each(|i| *i = indices[*i]);
                why.stuck = indices[why.stuck];
                return KvVerdict::Illegal { key: key.to_vec(), why };
            }
        }
    }
    if undecided.is_empty() {
        KvVerdict::Linearizable
    } else {
        KvVerdict::Unknown { keys: undecided }
    }
}

/// Splits a batch into one operation per key, each with the batch's interval.
///
/// The batch's output holds one response per input, in order, or is `None` if its outcome is
/// unknown. A missing response counts as unknown.
pub fn split_batch(
    batch: Operation<Vec<KeyedInput>, Vec<KvOutput>>,
) -> impl Iterator<Item = KvOperation> {
    let Operation { client, input, output, invoke, ret } = batch;
    let mut responses = output.unwrap_or_default().into_iter();
    input.into_iter().map(move |input| {
        let output = responses.next();
        let ret = if output.is_some() { ret } else { u64::MAX };
        Operation { client, input, output, invoke, ret }
    })
}

/// Converts a scan into gets, one for each key that it returned or skipped as absent.
///
/// `keys` are the keys that the test ever writes and that lie in the range that
/// the scan covered. A scan that stopped at its limit covered its range only up
/// to the last key it returned. The result is input to [`split_batch`].
pub fn scan_to_gets(
    keys: &BTreeSet<Vec<u8>>,
    returned: &[(Vec<u8>, Vec<u8>)],
) -> (Vec<KeyedInput>, Vec<KvOutput>) {
    let mut values: BTreeMap<&[u8], Option<&[u8]>> =
        keys.iter().map(|key| (key.as_slice(), None)).collect();
    // Keep returned keys that the test never writes: each is a violation in itself.
    values.extend(returned.iter().map(|(key, value)| (key.as_slice(), Some(value.as_slice()))));
    values
        .into_iter()
        .map(|(key, value)| {
            let response = KvOutput::Value(value.map(<[u8]>::to_vec));
            (KeyedInput::new(key, KvInput::Get), response)
        })
        .unzip()
}

/// Returns the values that a response contains or a compare-and-set expects.
fn seen_values<'a>(ops: impl Iterator<Item = &'a KvOperation>) -> HashSet<&'a [u8]> {
    let values_of = |op: &'a KvOperation| {
        let expected = match &op.input.input {
            KvInput::Cas { expected, .. } => expected.as_deref(),
            KvInput::Get | KvInput::Put(_) | KvInput::Delete => None,
        };
        let response = match &op.output {
            Some(KvOutput::Value(value) | KvOutput::Cas { previous: value, .. }) => {
                value.as_deref()
            }
            Some(KvOutput::Done) | None => None,
        };
        [expected, response].into_iter().flatten()
    };
    ops.flat_map(values_of).collect()
}

/// Returns whether an operation with unknown outcome could explain any response.
///
/// A write of a value that is never observed or expected explains nothing: any response that read
/// the key next would contain that value, so the value must be overwritten before the next read,
/// with the same result as if it had never been written. Dropping such writes matters because tests
/// with faults produce many, most of which never take effect.
fn may_matter(unknown_op: &KvOperation, seen: &HashSet<&[u8]>) -> bool {
    match &unknown_op.input.input {
        KvInput::Get => false,
        KvInput::Delete => true,
        KvInput::Put(value) | KvInput::Cas { to: value, .. } => seen.contains(value.as_slice()),
    }
}

fn without_key(op: &KvOperation) -> Operation<KvInput, KvOutput> {
    Operation {
        client: op.client,
        input: op.input.input.clone(),
        output: op.output.clone(),
        invoke: op.invoke,
        ret: op.ret,
    }
}
