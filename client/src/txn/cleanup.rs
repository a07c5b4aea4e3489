//! Releases a transaction's own locks when it ends or its future is dropped.
//!
//! A dropped future may have requests in flight, which can reach a store after the cleanup. So the
//! cleanup leaves rollback records, which make those requests fail. A dropped commit may also have
//! committed, so its outcome is first decided at the primary, as another client would decide it.

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::{BatchRollbackRequest, CommitRequest, LockInfo};
use tracing::debug;

use super::{Transaction, call::TxnCall, lock::TxnOutcome};
use crate::dispatch::{
    client::Client,
    parts::{BatchSpec, WRITE_ITEMS},
};

/// Rolls a transaction back when dropped, unless it has ended. Other handles do not prevent that.
pub(super) struct RollbackGuard<'a>(pub(super) &'a Transaction);

impl Drop for RollbackGuard<'_> {
    fn drop(&mut self) {
        let _ = self.0.clone().rollback();
    }
}

impl Client {
    /// Returns a clone for a cleanup in the background. The caller's time may be up, but a cleanup
    /// is useful until the locks expire.
    pub(super) fn for_cleanup(&self) -> Client {
        let deadline = self.inner.options.deadline.max(self.inner.txn_limits.lock_ttl);
        self.until(None).with_deadline(deadline)
    }

    /// Commits the sorted `keys` of the transaction `start` at `at`, or rolls them back if `at` is
    /// `None`. Any lock that remains is resolved by the next client that encounters it.
    pub(super) fn finish_keys(
        self,
        start: Tso,
        keys: Vec<Bytes>,
        at: Option<Tso>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let make_request = |keys: &[Bytes], context| {
                let (keys, start_version) = (keys.to_vec(), start.0);
                match at {
                    Some(Tso(commit_version)) => {
                        CommitRequest { start_version, keys, commit_version, context: None }
                            .command(context)
                    }
                    None => {
                        BatchRollbackRequest { start_version, keys, context: None }.command(context)
                    }
                }
            };
            let spec = BatchSpec {
                key: |key: &Bytes| key,
                bytes: Bytes::len,
                max_items: WRITE_ITEMS,
                make_request,
            };
            let attempt = self.inner.txn_retry_state("commit");
            for part in self.inner.run_parts(&attempt, keys, &spec).await {
                if let Err(error) = part.result {
                    debug!(%error, "failed to release a transaction's locks");
                }
            }
        })
    }

    /// Ends a commit of the sorted `keys` that was stopped at an unknown step. Completes it if it
    /// has committed, and otherwise rolls it back. Leaves the locks if neither can be established.
    pub(super) async fn settle_commit(self, start: Tso, primary: Bytes, keys: Vec<Bytes>) {
        let (primary_lock, lock_version) = (primary.clone(), start.0);
        let lock = LockInfo { primary_lock, lock_version, key: primary, ..LockInfo::default() };
        let mut attempt = self.inner.txn_retry_state("commit");
        // At `Tso::MAX`, every lock has expired.
        let at = match self.resolve_txn_status(&mut attempt, &lock, Tso::ZERO, Tso::MAX).await {
            Ok(TxnOutcome::Committed(at)) => Some(at),
            Ok(TxnOutcome::RolledBack) => None,
            unknown @ (Ok(TxnOutcome::Alive { .. }) | Err(_)) => {
                return debug!(?unknown, "failed to end a cancelled commit");
            }
        };
        self.finish_keys(start, keys, at).await;
    }
}
