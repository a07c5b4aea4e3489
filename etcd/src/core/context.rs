//! What all parts of a gateway share: the SDK client, the limits and the numbering of revisions.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, channel::oneshot};
use parking_lot::RwLock;
use quorate_client::{Client, ClientIo, Isolation, Timestamp, Transaction, TxnError};

use super::{
    error::{Error, Result},
    layout,
    limits::{Budget, Limits},
    record::decode_compaction,
    revision::{Revisions, SHIFT},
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
    /// A client whose transactions are serializable and commit at revisions.
    pub client: Client,
    /// The gateway's ids.
    pub identity: Identity,
    /// The gateway's limits.
    pub limits: Limits,
    /// The memory of responses that are being built or sent.
    pub responses: Budget,
    revisions: RwLock<Result<Revisions>>,
}

impl Context {
    /// Creates a context that refuses service until [`Self::set_revisions`] is called.
    pub fn new(client: &Client, identity: Identity, limits: Limits) -> Arc<Self> {
        let client = client.with_max_conflict_backoff(MAX_CONFLICT_BACKOFF);
        let client = client.with_isolation(Isolation::Serializable).with_aligned_commits(SHIFT);
        Arc::new(Self {
            client: client.expect("the SDK supports the alignment of revisions"),
            identity,
            limits,
            responses: Budget::new(limits.response_bytes),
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

    /// Returns a revision that is at least as high as any that a gateway has returned.
    pub async fn current_revision(&self) -> Result<i64> {
        Ok(self.revisions()?.revision(self.io().timestamp().await?))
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
        let (client, (caller, result)) = (self.client.clone(), oneshot::channel());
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
