//! Is this a history that transactions under snapshot isolation could have produced?
//!
//! In general that is hard to say. Here it is easy, because every transaction has its timestamps: it
//! sees what was committed up to its start, and is seen from its commit on. So [`check`] sorts all
//! commits of each key and compares, in O(n log n) of what was read and written:
//!
//! - a read returns the newest commit up to its timestamp, or what the transaction itself wrote before;
//! - nobody else commits a key between the moment a writer saw it at and the writer's own commit;
//! - a commit that was acknowledged before a transaction began lies before its start.
//!
//! Write skew passes: snapshot isolation allows it.
//!
//! Where a client never heard what became of its transaction, the data knows: [`settle`] looks for its
//! values among all [`Version`]s that were ever found. So values must be unique, and such a transaction
//! must put at least one.

mod check;
mod settle;

use std::fmt;

pub use check::check;
pub use settle::settle;

/// A key.
pub type Key = Vec<u8>;
/// A value; `None` where there is none.
pub type Value = Option<Vec<u8>>;

/// A transaction, as its client saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// What explanations call it.
    pub name: String,
    /// When its client began, in any unit of real time that all transactions share, and when it knew
    /// the outcome. `None`: never.
    pub began: u64,
    /// See `began`.
    pub ended: Option<u64>,
    /// The timestamp that it reads at.
    pub start_ts: u64,
    /// What it did, in order.
    pub steps: Vec<Step>,
    /// What became of it.
    pub outcome: Outcome,
}

/// One thing that a transaction did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// It read a key.
    Read {
        /// The key.
        key: Key,
        /// The timestamp of that read; `u64::MAX` for the newest.
        at: u64,
        /// What it found.
        value: Value,
    },
    /// It wants to write a key.
    Write {
        /// The key.
        key: Key,
        /// Nobody may have committed the key between then and the commit: its start, or the
        /// timestamp that it locked the key at.
        since: u64,
        /// What it wants to be there.
        value: Value,
    },
}

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It committed at that timestamp, which means nothing where it wrote nothing.
    Committed(u64),
    /// It did not, and never will.
    Aborted,
    /// Nobody knows: see [`settle`].
    Unknown,
}

/// A value that a key had from a timestamp on, as the store tells it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The key.
    pub key: Key,
    /// The timestamp.
    pub commit_ts: u64,
    /// The value.
    pub value: Value,
}

/// Something that cannot be under snapshot isolation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// What kind of thing.
    pub kind: ViolationKind,
    /// In words, with names and timestamps.
    pub explanation: String,
}

/// What can be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// A read did not see the newest commit up to its timestamp.
    WrongRead,
    /// Two transactions wrote a key and did not know of each other.
    LostUpdate,
    /// A transaction did not see what had been acknowledged before it began.
    OutOfRealTime,
    /// A transaction committed no later than it began.
    CommittedTooEarly,
    /// Some writes of a transaction are there and others are not, or at another timestamp.
    Torn,
    /// What an aborted transaction wrote is there.
    Undead,
    /// A client never heard what became of a transaction, and its writes cannot tell.
    Undecidable,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.explanation)
    }
}

fn show(bytes: &[u8]) -> String {
    quorate_proto::key::display(bytes)
}

fn show_value(value: &Value) -> String {
    value.as_ref().map_or("nothing".to_owned(), |value| show(value))
}
