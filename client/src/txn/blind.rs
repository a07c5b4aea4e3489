//! Blind writes: puts and deletes that the leader orders after concurrent commits
//! (`docs/design/transactions.md#blind-commits`).
//!
//! They take values instead of a closure, so a retry after a conflict would write the same values.
//! Skipping the conflict check therefore changes no result.

use std::{future::ready, sync::atomic::Ordering};

use bytes::Bytes;

use super::{Transaction, TxnResult};
use crate::{dispatch::client::Client, placement::Timestamp};

impl Client {
    /// Commits `writes` in one transaction, and returns its commit timestamp. A value of `None`
    /// deletes its key, and the last write to a key wins.
    ///
    /// The writes replace whatever other transactions have committed meanwhile. If they fit into one
    /// request to one region, concurrent calls do not conflict, and share their Raft round trips.
    /// Otherwise a conflict is retried. Use [`Client::transaction`] for values that come from
    /// changing state, and must not overwrite newer ones.
    ///
    /// ```no_run
    /// # async fn example(client: &quorate_client::Client) -> quorate_client::TxnResult<()> {
    /// client.write_blind(&[("door/last".into(), Some("Ada".into()))]).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::transaction`].
    pub async fn write_blind(&self, writes: &[(Bytes, Option<Bytes>)]) -> TxnResult<Timestamp> {
        let body = |txn: Transaction| ready(txn.buffer_blind(writes));
        Ok(self.transaction_with_commit_ts(body).await?.1)
    }

    /// Like [`Self::write_blind`], with the time limit of [`Self::transaction_within_deadline`]. This
    /// is not a stable API.
    #[doc(hidden)]
    pub async fn write_blind_within_deadline(
        &self,
        writes: &[(Bytes, Option<Bytes>)],
    ) -> TxnResult<()> {
        self.transaction_within_deadline(|txn| ready(txn.buffer_blind(writes))).await
    }
}

impl Transaction {
    /// Lets the commit skip its conflict check. The transaction must only put and delete, and every
    /// attempt must write the same values.
    pub(super) fn mark_blind(&self) {
        self.shared.is_blind.store(true, Ordering::Relaxed);
    }

    fn buffer_blind(&self, writes: &[(Bytes, Option<Bytes>)]) -> TxnResult<()> {
        self.mark_blind();
        writes.iter().cloned().try_for_each(|(key, value)| match value {
            Some(value) => self.put(key, value),
            None => self.delete(key),
        })
    }
}
