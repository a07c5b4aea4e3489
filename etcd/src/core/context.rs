//! What all parts of a gateway share: the SDK client, the limits and the numbering of revisions.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{sync::Arc, time::Duration};

use futures::{FutureExt, channel::oneshot};
use parking_lot::RwLock;
use quorate_client::change_feed::Blocked;
use quorate_client::{
    Client, ClientIo, Isolation, OnBehalf, Snapshot, Timestamp, Transaction, TxnError,
};

use super::{
    error::{Error, Result},
    large::LargeWrites,
    layout,
    limits::{Budget, Limits},
    record::decode_compaction,
    revision::{Revisions, Spacing},
};
use crate::pb;

/// The term in every header. Gateways have no leader, and some clients reject a term that decreases.
pub const RAFT_TERM: u64 = 1;
/// The compacted revision before the first compaction, as in etcd.
pub const NEVER_COMPACTED: i64 = -1;
/// With the SDK's default, a starving request would reserve its keys only after the few seconds for
/// which etcd's clients wait.
const MAX_CONFLICT_BACKOFF: Duration = Duration::from_millis(30);

/// The ids in the header of every response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The same on all gateways of a cluster.
    pub cluster_id: u64,
    /// Identifies this gateway.
    pub member_id: u64,
}

/// The shared state of a gateway.
pub struct Context {
    /// A client whose transactions are serializable and commit at revisions of any spacing.
    pub client: Client,
    /// Like `client`, but its commits are at revisions only if those are fine.
    fine: Client,
    /// The gateway's ids.
    pub identity: Identity,
    /// The gateway's limits.
    pub limits: Limits,
    /// The memory of responses that are being built or sent.
    pub responses: Budget,
    /// The turn, the memory and the client of large writes.
    pub large_writes: LargeWrites,
    /// Like `client`, but its commits take no revisions.
    unaligned: Client,
    revisions: RwLock<Result<Revisions>>,
    imported: RwLock<i64>,
    unavailable: RwLock<Arc<Blocked>>,
    has_contact: AtomicBool,
}

impl Context {
    /// Creates a context that refuses service until [`Self::set_revisions`] is called.
    pub fn new(client: &Client, identity: Identity, limits: Limits) -> Arc<Self> {
        let client = client.with_max_conflict_backoff(MAX_CONFLICT_BACKOFF);
        let unaligned = client.with_isolation(Isolation::Serializable);
        let aligned = |spacing: Spacing| {
            let client = unaligned.with_aligned_commits(spacing.shift());
            client.expect("the SDK supports the alignment of revisions")
        };
        let client = aligned(Spacing::Default);
        Arc::new(Self {
            large_writes: LargeWrites::new(&client, &limits),
            client,
            fine: aligned(Spacing::Fine),
            unaligned,
            imported: RwLock::new(0),
            unavailable: RwLock::default(),
            has_contact: AtomicBool::new(false),
            identity,
            limits,
            responses: Budget::tiered(limits.response_bytes),
            revisions: RwLock::new(Err(Error::NoLeader)),
        })
    }

    /// Returns the core's only source of time, randomness and tasks.
    pub fn io(&self) -> ClientIo<'_> {
        self.client.io()
    }

    /// Returns the header of a response.
    pub fn header(&self, revision: i64) -> Option<pb::ResponseHeader> {
        let Identity { cluster_id, member_id } = self.identity;
        Some(pb::ResponseHeader { cluster_id, member_id, revision, raft_term: RAFT_TERM })
    }

    /// Returns the numbering of revisions, or the reason why the gateway does not serve.
    pub fn revisions(&self) -> Result<Revisions> {
        self.revisions.read().clone()
    }

    /// Starts to serve with a numbering, or to refuse all requests with an error.
    pub fn set_revisions(&self, revisions: Result<Revisions>) {
        *self.revisions.write() = revisions;
    }

    /// Stops serving, because `revisions` no longer describe the data, unless they were replaced.
    pub fn invalidate(&self, revisions: Revisions, reason: &str) {
        let mut current = self.revisions.write();
        if *current == Ok(revisions) {
            *current = Err(Error::NotServing(reason.to_owned()));
        }
    }

    /// Returns the last revision of the source whose import began the epoch, if one did. Nothing
    /// changed between that revision and the epoch's first.
    pub fn imported(&self) -> Option<i64> {
        Some(*self.imported.read()).filter(|revision| *revision > 0)
    }

    /// Adopts [`Self::imported`] of the epoch, or 0.
    pub fn set_imported(&self, revision: i64) {
        *self.imported.write() = revision;
    }

    /// Returns the ranges of stored keys that the change feed skips.
    pub fn unavailable(&self) -> Arc<Blocked> {
        Arc::clone(&self.unavailable.read())
    }

    /// Returns true if a stored key is [unavailable](Self::unavailable).
    pub fn is_unavailable(&self, stored_key: &[u8]) -> bool {
        self.unavailable.read().all.iter().any(|range| range.contains(stored_key))
    }

    /// Replaces [`Self::unavailable`].
    pub fn set_unavailable(&self, ranges: Blocked) {
        *self.unavailable.write() = ranges.into();
    }

    /// Records that placement and a region have served a read.
    pub fn on_contact(&self) {
        self.has_contact.store(true, Relaxed);
    }

    /// Returns true if that has happened since the last call.
    pub fn take_contact(&self) -> bool {
        self.has_contact.swap(false, Relaxed)
    }

    /// Returns the client for commits of etcd's keys, each of which takes only one revision.
    pub fn writer(&self) -> &Client {
        match self.revisions.read().as_ref().map(|revisions| revisions.spacing) {
            Ok(Spacing::Fine) => &self.fine,
            Ok(Spacing::Default) | Err(_) => &self.client,
        }
    }

    /// Returns the client for commits that change none of etcd's keys.
    pub fn bookkeeper(&self) -> &Client {
        &self.unaligned
    }

    /// Returns the [bookkeeper](Self::bookkeeper) for writes on which the life of leases depends.
    pub fn renewer(&self, client: &OnBehalf) -> Client {
        self.bookkeeper().on_behalf_of(client.name_only().urgent())
    }

    /// Returns the revision that was current at `at`, a timestamp that this gateway has fetched:
    /// the last one that placement had allocated to a write.
    pub fn revision_at(&self, revisions: Revisions, at: Timestamp) -> i64 {
        revisions.revision(at.min(self.io().last_block()))
    }

    /// Returns a revision that is at least as high as any that a gateway has returned.
    pub async fn current_revision(&self) -> Result<i64> {
        Ok(self.revision_at(self.revisions()?, self.io().timestamp().await?))
    }

    /// Returns a snapshot that contains all acknowledged writes.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        Ok(self.client.snapshot(self.io().timestamp().await?))
    }

    /// Returns the revision below which clients had compacted the history at `at`.
    pub async fn compacted(&self, at: Timestamp) -> Result<i64> {
        let stored = self.client.snapshot(at).get(layout::compaction_key()).await?;
        stored.as_deref().map_or(Ok(NEVER_COMPACTED), decode_compaction)
    }

    /// Runs `body` in a serializable transaction, and again after conflicts. Returns its result and
    /// the commit timestamp, or the start timestamp if it wrote nothing.
    ///
    /// The transaction has its own task: a commit that was dropped halfway would leave locks, which
    /// delay all watches. No further attempt begins once the caller has gone.
    pub async fn transact<T, F>(
        &self,
        body: impl Fn(Transaction) -> F + Send + Sync + 'static,
    ) -> Result<(T, Timestamp)>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
    {
        self.transact_with(self.writer().clone(), body).await
    }

    /// Like [`Self::transact`], for a transaction that changes none of etcd's keys.
    pub async fn keep_books<T, F>(
        &self,
        body: impl Fn(Transaction) -> F + Send + Sync + 'static,
    ) -> Result<(T, Timestamp)>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
    {
        self.transact_with(self.bookkeeper().clone(), body).await
    }

    /// Like [`Self::transact`], with another client.
    pub async fn transact_with<T, F>(
        &self,
        client: Client,
        body: impl Fn(Transaction) -> F + Send + Sync + 'static,
    ) -> Result<(T, Timestamp)>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
    {
        let (caller, result) = oneshot::channel();
        let task = async move {
            let attempt = |transaction| {
                let attempt = (!caller.is_canceled()).then(|| body(transaction));
                async move {
                    match attempt.ok_or(Error::Stopped)?.await {
                        // The SDK's retryable errors have this form after `?`.
                        Err(Error::Timeout(reason)) => Err(TxnError::RolledBack { reason }),
                        result => Ok(result?),
                    }
                }
            };
            let result = client.transaction_with_commit_ts(attempt).await;
            let _ = caller.send(result);
        };
        self.io().spawn(task.boxed());
        Ok(result.await.map_err(|_| Error::Stopped.after_commit())??)
    }
}
