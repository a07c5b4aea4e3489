//! The removal of a range of transactional keys with all their versions, outside any transaction.

use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::wire::kvrpcpb::DeleteRangeRequest;

use super::{TxnResult, call::RegionResponse};
use crate::{
    base::{
        bytes::IntoBytes,
        deletion::{TXN_DELETIONS, sparing_etcd},
        error::Error,
        limits::check_range,
    },
    dispatch::client::Client,
    raw::scan::lower_end,
};

impl Client {
    /// Removes all versions and locks of the transactional keys in `[start, end)`, region by
    /// region. This is **not transactional**, so use it only on ranges that are no longer in use.
    /// During a continuous backup, or after very many such calls, a region deletes key by key
    /// instead, and old versions remain until GC.
    ///
    /// The keys of etcd's gateways remain, unless the whole range lies under `__etcd/`.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if a bound is empty: an open range needs
    /// [`Client::destroy_txn_from`], [`Client::destroy_txn_before`] or [`Client::destroy_txn_all`].
    /// Otherwise as [`Client::get`]. Part of the range may have been removed. The call can be
    /// repeated.
    pub async fn destroy_txn_range<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
    ) -> TxnResult<()> {
        let range = TXN_DELETIONS.between(start.into_owned_bytes(), end.into_owned_bytes())?;
        self.destroy_sparing_etcd(range).await
    }

    /// Removes `start` and all transactional keys after it, like [`Client::destroy_txn_range`].
    ///
    /// # Errors
    /// As [`Client::destroy_txn_range`].
    pub async fn destroy_txn_from<S>(&self, start: impl IntoBytes<S>) -> TxnResult<()> {
        let range = TXN_DELETIONS.starting_at(start.into_owned_bytes())?;
        self.destroy_sparing_etcd(range).await
    }

    /// Removes all transactional keys before `end`, like [`Client::destroy_txn_range`].
    ///
    /// # Errors
    /// As [`Client::destroy_txn_range`].
    pub async fn destroy_txn_before<E>(&self, end: impl IntoBytes<E>) -> TxnResult<()> {
        let range = TXN_DELETIONS.ending_at(end.into_owned_bytes())?;
        self.destroy_sparing_etcd(range).await
    }

    /// Removes all transactional keys except etcd's, like [`Client::destroy_txn_range`].
    ///
    /// # Errors
    /// As [`Client::destroy_txn_range`].
    pub async fn destroy_txn_all(&self) -> TxnResult<()> {
        self.destroy_sparing_etcd(KeyRange::default()).await
    }

    /// Removes exactly the transactional keys of `range`, whose empty bounds are open. Stores serve
    /// TiKV's `UnsafeDestroyRange` with it.
    ///
    /// # Errors
    /// As [`Client::destroy_txn_range`].
    #[doc(hidden)]
    pub async fn destroy_txn_key_range(&self, range: KeyRange) -> TxnResult<()> {
        let KeyRange { start: mut cursor, end } = range;
        let operation = "destroy_txn_range";
        check_range(&cursor, &end)?;
        loop {
            let mut attempt = self.inner.txn_retry_state(operation);
            let make = |region_end: &Bytes| DeleteRangeRequest {
                start_key: cursor.clone(),
                end_key: lower_end(&end, region_end),
                ..DeleteRangeRequest::default()
            };
            let (reason, region_end) = match self.inner.call(&mut attempt, &cursor, make).await? {
                RegionResponse::Response(response, region_end) => (response.error, region_end),
                RegionResponse::TooLarge(reason) => (reason, Bytes::new()),
            };
            if !reason.is_empty() {
                return Err(Error::Refused { operation, reason }.into());
            }
            cursor = lower_end(&end, &region_end);
            if cursor == end {
                return Ok(());
            }
        }
    }

    async fn destroy_sparing_etcd(&self, range: KeyRange) -> TxnResult<()> {
        // An invalid end must fail the call before its first part is removed.
        check_range(&range.start, &range.end)?;
        for part in sparing_etcd(range) {
            self.destroy_txn_key_range(part).await?;
        }
        Ok(())
    }
}
