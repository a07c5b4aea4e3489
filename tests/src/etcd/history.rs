//! What clients sent and received. All times are read from one monotonic clock.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use quorate_etcd::pb::{Event, KeyValue};

/// The lock for which clients compete.
pub const LOCK_NAME: &str = "mutex";

/// The calls and watches of all clients.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Every finished call.
    pub calls: Vec<Call>,
    /// Every watcher.
    pub watches: Vec<Watch>,
    /// Whether GC may have removed revisions that no client has compacted.
    pub has_gc: bool,
}

/// A request and its result.
#[derive(Clone, Debug)]
pub struct Call {
    pub(crate) request: Request,
    pub(crate) time: Range<Duration>,
    pub(crate) result: Result<Reply, Failure>,
}

/// A request. A lease id is granted only once, and is used for at most one `Lock`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of etcd's API")]
pub enum Request {
    Kv(Txn),
    Compact { revision: i64 },
    Grant { lease: i64, ttl: i64 },
    KeepAlive { lease: i64 },
    Revoke { lease: i64 },
    Lock { lease: i64 },
    Unlock { lease: i64 },
}

/// The operations of one KV request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Txn {
    /// A key and its expected modification revision. If that differs, only this key is read.
    pub guard: Option<(Bytes, i64)>,
    /// What runs if the guard holds.
    pub steps: Vec<Step>,
}

/// An operation of a transaction. As in etcd, zero stands for no limit, revision or lease.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of etcd's API")]
pub enum Step {
    Get { keys: Range<Bytes>, limit: i64, revision: i64 },
    Put { key: Bytes, value: Bytes, lease: i64, prev_kv: bool },
    Delete { keys: Range<Bytes> },
}

/// What the checker needs of a response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reply {
    /// The header's revision, or zero if the request makes no promise about it.
    pub revision: i64,
    /// Whether the transaction's guard did not hold.
    pub guard_failed: bool,
    /// The keys that each step read, replaced or deleted, and their number before any limit.
    pub found: Vec<(Vec<KeyValue>, i64)>,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The lease has expired or was revoked.
    LeaseNotFound,
    /// The revision is no longer available.
    Compacted,
    /// The request was not applied, and never will be.
    Refused(String),
    /// The request may be applied at any time after its start.
    Unknown(String),
    /// No fault justifies this error.
    Unexpected(String),
}

/// What one watcher received, over all of its connections.
#[derive(Clone, Debug)]
pub struct Watch {
    pub(crate) keys: Range<Bytes>,
    /// The revision after which it started.
    pub(crate) after: i64,
    pub(crate) deliveries: Vec<Delivery>,
    /// How often a gateway accepted it.
    pub(crate) connections: usize,
    /// Whether it ended because its next revision was compacted.
    pub(crate) is_compacted: bool,
}

/// A watch response. Without events, it is a progress notification.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) time: Duration,
    pub(crate) revision: i64,
    pub(crate) events: Vec<Event>,
}

impl Step {
    pub(crate) fn get(keys: Range<Bytes>) -> Self {
        Self::Get { keys, limit: 0, revision: 0 }
    }
}

impl From<Step> for Txn {
    fn from(step: Step) -> Self {
        Self { guard: None, steps: vec![step] }
    }
}

impl Watch {
    pub(crate) fn new(keys: Range<Bytes>, after: i64) -> Self {
        Self { keys, after, deliveries: Vec::new(), connections: 0, is_compacted: false }
    }

    /// Returns the revision up to which the watch claims to be complete.
    pub(crate) fn position(&self) -> i64 {
        self.deliveries.last().map_or(self.after, |last| last.revision)
    }
}

/// Returns the range that contains only `key`.
pub(crate) fn only(key: &Bytes) -> Range<Bytes> {
    key.clone()..[key, &b"\0"[..]].concat().into()
}

/// Returns a range that contains all keys of the workload.
pub(crate) fn all_keys() -> Range<Bytes> {
    "a".into().."z".into()
}

/// Returns the key with which a lease waits for the lock or holds it.
pub fn lock_key(lease: i64) -> Bytes {
    format!("{LOCK_NAME}/{lease:x}").into()
}
