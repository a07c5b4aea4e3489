//! Resolves expired locks on behalf of another client.

use quorate_proto::wire::kvrpcpb::LockInfo;

use super::TxnResult;
use crate::dispatch::client::Client;

impl Client {
    /// Releases those `locks` whose transactions have ended or expired. Unlike
    /// [`Client::end_transactions`], it aborts no live transaction. Stores call this for clients
    /// that cannot resolve every lock themselves.
    ///
    /// # Errors
    /// As [`Client::get`]. The call can be repeated for the remaining locks.
    #[doc(hidden)]
    pub async fn resolve_expired(&self, locks: Vec<LockInfo>) -> TxnResult<()> {
        let now = self.inner.io.timestamp().await?;
        let outcomes = self.resolve_or_push(locks, now).await;
        outcomes.into_iter().try_for_each(|(_, outcome)| outcome.map(drop))
    }
}
