//! Snapshot isolation checker.
//!
//! The general problem is hard, but here every transaction has known timestamps: it sees commits up
//! to its start and is visible from its commit. [`check()`] therefore sorts each key's commits and
//! verifies, in O(n log n) of the reads and writes, that:
//!
//! - a read returns the newest commit up to its timestamp, or the transaction's own earlier write;
//! - no other transaction commits a key between a writer's snapshot of it and the writer's commit;
//! - a commit acknowledged before a transaction began is not later than its start timestamp.
//!
//! Write skew passes: snapshot isolation allows it.
//!
//! If a client never learned its transaction's outcome, [`resolve_unknown()`] infers the outcome by
//! searching all committed [`Version`]s for the values that the transaction wrote. Values must
//! therefore be unique, and such a transaction must put at least one.

mod check;
mod resolve_unknown;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use check::check;
pub use resolve_unknown::resolve_unknown;

/// A key.
pub type Key = Vec<u8>;
/// A value, or `None` if the key is absent.
pub type Value = Option<Vec<u8>>;

/// A transaction, as its client saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The name used in `Violation::explanation`.
    pub name: String,
    /// When its client began it, in a unit of real time that all transactions share.
    pub started_at: u64,
    /// When its client learned the outcome, or `None` if it never did.
    pub ended: Option<u64>,
    /// The timestamp that it reads at.
    pub start_ts: u64,
    /// Its reads and writes, in order.
    pub steps: Vec<Step>,
    /// The outcome as the client saw it.
    pub outcome: Outcome,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A read.
    Read {
        /// The key.
        key: Key,
        /// The timestamp of that read; `u64::MAX` for the newest.
        at: u64,
        /// The value returned.
        value: Value,
    },
    /// A range read.
    Scan {
        /// The first key of the range.
        start: Key,
        /// The exclusive end. If the scan reached its limit, this directly follows its last key.
        end: Key,
        /// The timestamp of that read.
        at: u64,
        /// The pairs returned.
        found: BTreeMap<Key, Vec<u8>>,
    },
    /// A buffered write.
    Write {
        /// The key.
        key: Key,
        /// The start of the conflict window, which lasts until the commit: the start timestamp, or
        /// `for_update_ts` for a pessimistic lock.
        since: u64,
        /// The new value, or `None` for a delete.
        value: Value,
    },
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Committed at this timestamp, which is ignored for a read-only transaction.
    Committed(u64),
    /// Not committed, and never will be.
    Aborted,
    /// Undetermined; see [`resolve_unknown()`].
    Unknown,
}

/// A committed MVCC version, as found in a store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The key.
    pub key: Key,
    /// The commit timestamp.
    pub commit_ts: u64,
    /// The committed value, or `None` for a delete.
    pub value: Value,
}

/// A violation of an isolation level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The kind of anomaly.
    pub kind: ViolationKind,
    /// A description with transaction names and timestamps.
    pub explanation: String,
}

/// The anomalies that the checker detects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// A read did not see the newest commit up to its timestamp.
    WrongRead,
    /// Two concurrent transactions both committed a write to one key.
    LostUpdate,
    /// A transaction did not see what had been acknowledged before it began.
    OutOfRealTime,
    /// A transaction committed no later than it began.
    CommittedTooEarly,
    /// A transaction's writes are partly or wholly missing, or have the wrong commit timestamp.
    Torn,
    /// An aborted transaction's write was committed.
    AbortedWriteVisible,
    /// A transaction's outcome is unknown and cannot be inferred from its writes.
    Undecidable,
    /// The transactions have no serial order. Snapshot isolation allows some such histories.
    DependencyCycle,
    /// A serializable transaction committed after a key that it had read was changed.
    StaleAtCommit,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.explanation)
    }
}

/// Replaces each scan with reads of the keys that it found, and of all other keys in its range that
/// any transaction writes.
pub(crate) fn expand_scans(history: &[Transaction]) -> Vec<Transaction> {
    let steps = history.iter().flat_map(|txn| &txn.steps);
    let written: BTreeSet<&Key> = steps
        .filter_map(|step| if let Step::Write { key, .. } = step { Some(key) } else { None })
        .collect();
    let expand = |step: &Step| {
        let Step::Scan { start, end, at, found } = step else { return vec![step.clone()] };
        let keys: BTreeSet<&Key> =
            written.range::<Key, _>(start..end).copied().chain(found.keys()).collect();
        let read =
            |key: &Key| Step::Read { key: key.clone(), at: *at, value: found.get(key).cloned() };
        keys.into_iter().map(read).collect()
    };
    let mut expanded = history.to_vec();
    for txn in &mut expanded {
        txn.steps = txn.steps.iter().flat_map(expand).collect();
    }
    expanded
}

fn show(bytes: &[u8]) -> String {
    quorate_proto::key::display(bytes)
}

fn show_value(value: &Value) -> String {
    value.as_ref().map_or("nothing".to_owned(), |value| show(value))
}
