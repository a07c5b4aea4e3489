//! Linearizability checker.
//!
//! A history is a list of [`Operation`]s, each with the moment it was invoked
//! and the moment it returned. It is *linearizable* when every operation can be
//! given one instant between those two moments, so that executing them one
//! after another in the order of their instants yields the outputs that the
//! clients saw. [`check`] decides that for any [`Model`].
//!
//! The algorithm is Wing and Gong's with Lowe's two refinements, as in Porcupine. Calls and returns
//! form a doubly linked list. To *place* an operation, the search removes it from the list and
//! appends it to the candidate order. A cache of (placed operations, state) prunes failed branches.
//!
//! Invariants:
//! - An operation whose outcome is unknown (`output: None`) may take effect at
//!   any moment after its invocation, or never. It has a call and no return.
//! - Two events at the same time are concurrent: calls sort before returns.
//!   That is lenient and never raises a false alarm.
//! - The search is iterative and counts model steps against a budget. When the
//!   budget runs out the result is [`Verdict::Unknown`], never a guess.
//!
//! Multi-key objects are deliberately unsupported. Linearizability is local, so [`kv`] partitions
//! a history by key, which keeps the exponential search small.

mod explain;
pub mod history;
pub mod jepsen;
pub mod kv;
pub mod register;
mod search;
mod seen;
#[cfg(test)]
mod seen_tests;
mod timeline;

use std::fmt::Debug;
use std::hash::Hash;

/// Maximum number of model steps that [`check`] takes before it gives up.
///
/// A step may leave one entry in the cache, so this bounds memory as well: for
/// a register, to about one gigabyte at the very worst.
pub const DEFAULT_BUDGET: u64 = 5_000_000;

/// The sequential object that a history is compared with.
pub trait Model {
    /// The object's state. Equal states must behave identically.
    type State: Clone + Eq + Hash + Debug;
    /// A client's request.
    type Input: Eq + Hash + Debug;
    /// The response to a request.
    type Output: Debug;

    /// The state before the first operation.
    fn initial(&self) -> Self::State;

    /// Returns the state after `input`, or `None` if `output` is impossible in `state`.
    ///
    /// If `output` is `None` (unknown outcome), the step must apply the operation to `state`.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Returns whether an operation with this output leaves *every* state that accepts it
    /// unchanged. This is true of a read, but not of a write, even one of the current value.
    ///
    /// Such an operation (an *observer*) is placed as soon as a state accepts it, without trying
    /// the alternatives. `false` is always correct, and slower.
    fn is_read_only(&self, _input: &Self::Input, _output: &Self::Output) -> bool {
        false
    }

    /// Formats an operation for explanations.
    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String {
        match output {
            Some(output) => format!("{input:?} -> {output:?}"),
            None => format!("{input:?} -> unknown"),
        }
    }

    /// Formats a state for explanations.
    fn describe_state(&self, state: &Self::State) -> String {
        format!("{state:?}")
    }
}

/// One operation of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<I, O> {
    /// The invoking client. Used only in explanations.
    pub client: u64,
    /// The request.
    pub input: I,
    /// The response, or `None` if the outcome is unknown.
    pub output: Option<O>,
    /// When it was invoked, in any unit that all operations share.
    pub invoke: u64,
    /// When it returned, in the unit of `invoke` and not before it. `u64::MAX`
    /// by convention, and ignored, when the outcome is unknown.
    pub ret: u64,
}

/// An [`Operation`] of the model `M`.
pub type OperationOf<M> = Operation<<M as Model>::Input, <M as Model>::Output>;

/// The result of [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Verdict {
    /// Some order explains every response.
    Linearizable,
    /// No order explains every response.
    Illegal(Illegal),
    /// The budget ran out before the search finished.
    Unknown {
        /// The model steps that were spent.
        steps: u64,
    },
}

impl Verdict {
    /// Whether an order was found.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Verdict::Linearizable)
    }

    /// Whether no valid order exists.
    pub fn is_illegal(&self) -> bool {
        matches!(self, Verdict::Illegal(_))
    }
}

/// A linearizability violation.
///
/// Holds the valid order that reaches furthest into the history, and the blocking operation, which
/// cannot be appended to that order. If the history has exactly one wrong response, that is usually
/// the blocking operation. A later one blocks if another order explains the wrong response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Illegal {
    /// The order, as indices into the history.
    pub prefix: Vec<usize>,
    /// The operation that must come next and cannot, as an index.
    pub stuck: usize,
    /// A multi-line description of `prefix` and `stuck`.
    pub explanation: String,
}

/// Decides whether `ops`, in any order, are a linearizable history of `model`.
///
/// Spends at most [`DEFAULT_BUDGET`] model steps.
///
/// # Panics
/// If an operation with a known outcome returns before it was invoked: such a
/// history was recorded wrongly, and cannot be checked.
pub fn check<M: Model>(model: &M, ops: &[OperationOf<M>]) -> Verdict {
    check_within(model, ops, DEFAULT_BUDGET)
}

/// Like [`check`], with a custom budget of model steps.
///
/// # Panics
/// In the same cases as [`check`].
pub fn check_within<M: Model>(model: &M, ops: &[OperationOf<M>], budget: u64) -> Verdict {
    match search::search(model, ops, budget) {
        search::SearchOutcome::Ordered => Verdict::Linearizable,
        search::SearchOutcome::OutOfBudget { steps } => Verdict::Unknown { steps },
        search::SearchOutcome::NoOrder { prefix, stuck } => {
            let explanation = explain::explain(model, ops, &prefix, stuck);
            Verdict::Illegal(Illegal { prefix, stuck, explanation })
        }
    }
}
