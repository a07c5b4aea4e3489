//! What is done from outside of any transaction: ending those whose time is over, and removing ranges.

use bytes::Bytes;

use quorate_proto::{
    Tso,
    wire::kvrpcpb::{DeleteRangeRequest, LockInfo},
};

use super::{TxnResult, call::RegionAnswer, lock::TxnOutcome, resolve::by_transaction};
use crate::{
    Client, Error,
    scan::{check_range, lower_end},
};

impl Client {
    /// Removes all versions and locks of the transactional keys in `[start, end)`, region by region. An
    /// empty `end` has no bound. **No transaction**: only for ranges that nobody uses any more.
    ///
    /// # Errors
    /// As [`Client::get`]. A part may be gone; it can be called again.
    pub async fn destroy_txn_range(
        &self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
    ) -> TxnResult<()> {
        let (mut cursor, end, operation) = (start.into(), end.into(), "destroy_txn_range");
        check_range(&cursor, &end)?;
        loop {
            let mut attempt = self.inner.transactional(operation);
            let make = |region_end: &Bytes| DeleteRangeRequest {
                start_key: cursor.clone(),
                end_key: lower_end(&end, region_end),
                ..DeleteRangeRequest::default()
            };
            let (reason, region_end) = match self.inner.call(&mut attempt, &cursor, make).await? {
                RegionAnswer::Answered(answer, region_end) => (answer.error, region_end),
                RegionAnswer::TooLarge(reason) => (reason, Bytes::new()),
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

    /// Brings the transactions to their end that have these locks, whoever may still be at work on them, and
    /// releases the locks. For stores, once nobody may read any more what was there before them.
    ///
    /// # Errors
    /// As [`Client::get`]. What is left can be tried again.
    pub async fn end_transactions(&self, locks: Vec<LockInfo>) -> TxnResult<()> {
        for locks in by_transaction(locks) {
            let mut attempt = self.inner.transactional("end_transactions");
            // At the end of time every lock has expired.
            let now = Tso::MAX;
            match self.fate(&mut attempt, &locks[0], Tso::ZERO, now).await? {
                TxnOutcome::Alive { .. } => {}
                fate @ (TxnOutcome::Committed(_) | TxnOutcome::RolledBack) => {
                    self.release(&attempt, locks, fate).await;
                }
            }
        }
        Ok(())
    }
}
