//! Checks that stores' transactional responses are consistent with their earlier ones. This
//! detects a violation at once, long before a client would lose data to it.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::{Action, CheckTxnStatusResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_tests::snapshot_isolation::{Outcome, Transaction};

/// Returns whether the Go client takes a status as a rollback of the whole transaction, which it
/// caches (`TxnStatus.IsRolledBack`).
pub(crate) fn is_final_rollback(status: &CheckTxnStatusResponse) -> bool {
    status.error.is_none()
        && status.lock_ttl == 0
        && status.commit_version == 0
        && matches!(
            status.action(),
            Action::NoAction | Action::LockNotExistRollback | Action::TtlExpireRollback
        )
}

/// The guarantees that stores have given so far.
#[derive(Debug, Default)]
pub(crate) struct TxnGuarantees {
    /// Rolled-back (start timestamp, key) pairs, which must never be locked again.
    rolled_back: BTreeSet<(u64, Bytes)>,
    /// The start timestamps of transactions whose status was reported as a final rollback.
    aborted: BTreeSet<u64>,
    /// The highest GC safe point sent to any store. No older transaction may hold a lock.
    pub(crate) collected_up_to: u64,
    /// Number of write records removed by GC.
    pub(crate) collected: u64,
}

/// The expectation for a response, determined when the request arrives.
#[derive(Debug)]
pub(crate) enum Expected {
    Any,
    /// The prewrite of this transaction must fail.
    Refusal(u64),
    /// If the response reports success, the transaction is rolled back on these keys.
    Rollback(u64, Vec<Bytes>),
    /// If the response reports a final rollback, this transaction must never commit.
    Status(u64),
    /// All returned locks must be newer than this timestamp.
    LocksAfter(u64),
}

impl TxnGuarantees {
    pub(crate) fn expect(&self, request: &RequestCmd) -> Expected {
        match request {
            RequestCmd::Prewrite(req) => {
                let mut keys = req.mutations.iter().map(|it| (req.start_version, it.key.clone()));
                match keys.any(|key| self.rolled_back.contains(&key)) {
                    true => Expected::Refusal(req.start_version),
                    false => Expected::Any,
                }
            }
            RequestCmd::BatchRollback(req) => {
                Expected::Rollback(req.start_version, req.keys.clone())
            }
            RequestCmd::CheckTxnStatus(req) => Expected::Status(req.lock_ts),
            _ => Expected::Any,
        }
    }

    /// Checks that no transaction committed whose status was reported as a final rollback. A client
    /// that had cached that status would roll back the secondaries.
    pub(crate) fn check_history(&self, history: &[Transaction]) -> Result<(), String> {
        let mut committed =
            history.iter().filter(|txn| matches!(txn.outcome, Outcome::Committed(_)));
        match committed.find(|txn| self.aborted.contains(&txn.start_ts)) {
            Some(Transaction { name, start_ts, .. }) => {
                Err(format!("{name} at {start_ts} committed, but its status was a final rollback"))
            }
            None => Ok(()),
        }
    }

    /// Checks a response against `expected` and records the guarantees that it gives.
    ///
    /// # Errors
    /// If the response contradicts an earlier guarantee.
    pub(crate) fn check_response(
        &mut self,
        expected: Expected,
        response: &ResponseCmd,
    ) -> Result<(), String> {
        match (expected, response) {
            (Expected::Refusal(start), ResponseCmd::Prewrite(response))
                if response.errors.is_empty() =>
            {
                return Err(format!("transaction {start} was prewritten after its rollback"));
            }
            (Expected::Rollback(start, keys), ResponseCmd::BatchRollback(response))
                if response.error.is_none() =>
            {
                self.rolled_back.extend(keys.into_iter().map(|key| (start, key)));
            }
            // After GC, a committed transaction also looks rolled back.
            (Expected::Status(start), ResponseCmd::CheckTxnStatus(status))
                if is_final_rollback(status) && start > self.collected_up_to =>
            {
                self.aborted.insert(start);
            }
            (Expected::LocksAfter(collected), ResponseCmd::ScanLock(response)) => {
                if let Some(lock) =
                    response.locks.iter().find(|lock| lock.lock_version <= collected)
                {
                    return Err(format!(
                        "the GC safe point is {collected}, but transaction {} still has a lock",
                        lock.lock_version
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
