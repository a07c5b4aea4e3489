//! Percolator lock resolution: checks a lock's transaction and finishes it if its client is gone.

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::{
    Action, CheckSecondaryLocksRequest, CheckTxnStatusRequest, CleanupRequest, LockInfo, Op,
    ResolveLockRequest,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::GoClient;
use super::lock::changes_primary;
use super::routes::Undetermined;
use crate::txn_guarantees::is_final_rollback;

/// The status of a lock's transaction.
enum TxnStatus {
    /// Committed at this timestamp, or rolled back (0).
    Ended(u64),
    /// Still running.
    Alive,
    /// Still running, with `min_commit_ts` pushed beyond the caller's read timestamp.
    Pushed,
    /// Unknown, but the pessimistic lock is stale and can be released.
    StalePessimisticLock,
}

impl GoClient {
    /// Resolves a lock, or backs off and returns false if its transaction may be alive.
    pub(super) async fn resolve(&self, lock: &LockInfo) -> bool {
        !matches!(self.resolve_at(lock, 0).await, TxnStatus::Alive | TxnStatus::Pushed)
    }

    /// Like `resolve`, for a read at `read_ts`. Returns the transaction's start timestamp if its
    /// locks can be bypassed.
    pub(super) async fn resolve_for_read(&self, lock: &LockInfo, read_ts: u64) -> Option<u64> {
        let status = self.resolve_at(lock, read_ts).await;
        matches!(status, TxnStatus::Pushed | TxnStatus::Ended(0)).then_some(lock.lock_version)
    }

    async fn resolve_at(&self, lock: &LockInfo, read_ts: u64) -> TxnStatus {
        let start = lock.lock_version;
        let cached = self.resolved.borrow().get(&start).copied();
        let status = if let Some(commit_version) = cached {
            self.sim.count("cached transaction statuses");
            TxnStatus::Ended(commit_version)
        } else {
            let now = self.sim.timestamp().await;
            self.txn_status(lock, read_ts, now).await.unwrap_or(TxnStatus::Alive)
        };
        let commit_version = match status {
            TxnStatus::Pushed => return status,
            TxnStatus::Alive => {
                self.sim.sleep(20).await;
                return status;
            }
            TxnStatus::StalePessimisticLock => 0,
            TxnStatus::Ended(commit_version) => {
                self.resolved.borrow_mut().insert(start, commit_version);
                commit_version
            }
        };
        if self.sim.once_in(3) {
            // The Rust client always resolves the whole region, even if the status is not final.
            self.resolve_keys(lock, commit_version, &[]).await;
        } else if lock.lock_type() == Op::PessimisticLock {
            self.unlock_key(&lock.key, start, lock.lock_for_update_ts).await;
        } else {
            self.resolve_keys(lock, commit_version, std::slice::from_ref(&lock.key)).await;
        }
        status
    }

    /// Resolves `keys`, or all of the transaction's locks in the region of `lock` if there are none.
    /// After a failure, the next client to hit the lock retries.
    async fn resolve_keys(&self, lock: &LockInfo, commit_version: u64, keys: &[Bytes]) {
        let start_version = lock.lock_version;
        let request = self.routes.call(&self.sim, &lock.key, |_, context| {
            RequestCmd::ResolveLock(Box::new(ResolveLockRequest {
                context: Some(context),
                start_version,
                commit_version,
                keys: keys.to_vec(),
                ..ResolveLockRequest::default()
            }))
        });
        if let Ok(ResponseCmd::ResolveLock(response)) = request.await
            && let Some(error) = response.error
        {
            self.sim.fail(format!("ResolveLock failed for transaction {start_version}: {error:?}"));
        }
    }

    /// Resolves a lock with the `Cleanup` RPC, as SurrealDB's client does.
    async fn clean_up(&self, lock: &LockInfo) -> Result<TxnStatus, Undetermined> {
        let request = self.routes.call(&self.sim, &lock.primary_lock, |_, context| {
            RequestCmd::Cleanup(Box::new(CleanupRequest {
                context: Some(context),
                key: lock.primary_lock.clone(),
                start_version: lock.lock_version,
                current_ts: 0,
            }))
        });
        let ResponseCmd::Cleanup(response) = request.await? else { return Err(Undetermined) };
        match response.error {
            None => Ok(TxnStatus::Ended(response.commit_version)),
            Some(error) if error.locked.is_some() => Ok(TxnStatus::Alive),
            Some(error) => {
                self.sim.fail(format!(
                    "Cleanup failed for transaction {}: {error:?}",
                    lock.lock_version
                ));
                Err(Undetermined)
            }
        }
    }

    async fn txn_status(
        &self,
        lock: &LockInfo,
        caller_start_ts: u64,
        current_ts: u64,
    ) -> Result<TxnStatus, Undetermined> {
        let (mut force_sync_commit, mut rollback_if_not_exist) = (false, false);
        let is_expired = (current_ts >> 18).saturating_sub(lock.lock_version >> 18) > lock.lock_ttl;
        // Older clients do not verify the primary, which is safe if it never changes.
        let verify_is_primary = changes_primary(lock.lock_version);
        let resolving_pessimistic_lock = lock.lock_type() == Op::PessimisticLock;
        if is_expired && !verify_is_primary && self.sim.once_in(4) {
            return self.clean_up(lock).await;
        }
        // Some other clients do not check secondaries.
        let checks_secondaries = self.sim.once_in(2);
        loop {
            let request = self.routes.call(&self.sim, &lock.primary_lock, |_, context| {
                RequestCmd::CheckTxnStatus(Box::new(CheckTxnStatusRequest {
                    context: Some(context),
                    primary_key: lock.primary_lock.clone(),
                    lock_ts: lock.lock_version,
                    caller_start_ts,
                    current_ts,
                    rollback_if_not_exist,
                    force_sync_commit,
                    resolving_pessimistic_lock,
                    verify_is_primary,
                }))
            });
            let ResponseCmd::CheckTxnStatus(status) = request.await? else {
                return Err(Undetermined);
            };
            if let Some(error) = status.error {
                if error.primary_mismatch.is_some() && resolving_pessimistic_lock {
                    return Ok(TxnStatus::StalePessimisticLock);
                }
                if error.txn_not_found.is_some() && !rollback_if_not_exist {
                    if !is_expired {
                        return Ok(TxnStatus::Alive);
                    }
                    rollback_if_not_exist = true;
                    continue;
                }
                self.sim.fail(format!("CheckTxnStatus of {} failed: {error:?}", lock.lock_version));
                return Err(Undetermined);
            }
            if status.action() == Action::MinCommitTsPushed {
                return Ok(TxnStatus::Pushed);
            }
            if status.action() == Action::LockNotExistRollback && !is_expired {
                self.sim.fail(format!(
                    "transaction {} was rolled back before its lock expired",
                    lock.lock_version
                ));
            }
            if status.commit_version > 0 || is_final_rollback(&status) {
                return Ok(TxnStatus::Ended(status.commit_version));
            }
            let Some(primary) = status.lock_info else {
                return Ok(TxnStatus::StalePessimisticLock);
            };
            let age_ms = (current_ts >> 18).saturating_sub(lock.lock_version >> 18);
            let is_within_ttl = age_ms <= primary.lock_ttl;
            if !primary.use_async_commit
                || force_sync_commit
                || is_within_ttl
                || !checks_secondaries
            {
                return Ok(TxnStatus::Alive);
            }
            match self.check_secondaries(&primary).await? {
                Some(commit_ts) => return Ok(TxnStatus::Ended(commit_ts)),
                // The transaction fell back to 2PC.
                None => force_sync_commit = true,
            }
        }
    }

    /// Checks the secondaries of an async commit. Returns its commit timestamp, 0 if it is rolled
    /// back, or `None` if some lock is not an async commit lock.
    async fn check_secondaries(&self, primary: &LockInfo) -> Result<Option<u64>, Undetermined> {
        let (mut commit_ts, mut all_async) = (primary.min_commit_ts, true);
        for key in &primary.secondaries {
            let request = self.routes.call(&self.sim, key, |_, context| {
                RequestCmd::CheckSecondaryLocks(Box::new(CheckSecondaryLocksRequest {
                    context: Some(context),
                    keys: vec![Bytes::clone(key)],
                    start_version: primary.lock_version,
                }))
            });
            let ResponseCmd::CheckSecondaryLocks(response) = request.await? else {
                return Err(Undetermined);
            };
            let Some(lock) = response.locks.first() else { return Ok(Some(response.commit_ts)) };
            all_async &= lock.use_async_commit;
            commit_ts = commit_ts.max(lock.min_commit_ts);
        }
        Ok(all_async.then_some(commit_ts))
    }
}
