//! Percolator lock resolution: checks a lock's transaction and finishes it if its client is gone.

use bytes::Bytes;
use quorate_wire::kvrpcpb::{
    Action, CheckSecondaryLocksRequest, CheckTxnStatusRequest, CleanupRequest, LockInfo, Op,
    ResolveLockRequest,
};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::client::TxnClient;
use super::lock::changes_primary;
use super::routes::Undetermined;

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

impl TxnClient {
    /// Resolves a lock or backs off. After a failure, the next client to hit the lock retries.
    pub(super) async fn resolve(&self, lock: &LockInfo) {
        self.resolve_for_read(lock, 0).await;
    }

    /// Like `resolve`, for a read at `read_ts`. Returns the transaction's start timestamp if its
    /// locks can be bypassed.
    pub(super) async fn resolve_for_read(&self, lock: &LockInfo, read_ts: u64) -> Option<u64> {
        let now = self.sim.timestamp().await;
        self.resolve_at(lock, read_ts, now).await
    }

    /// Resolves the transactions of these locks, regardless of their TTL.
    pub(super) async fn end_all(self, locks: Vec<LockInfo>) {
        for lock in &locks {
            self.resolve_at(lock, 0, u64::MAX).await;
        }
    }

    async fn resolve_at(&self, lock: &LockInfo, read_ts: u64, now: u64) -> Option<u64> {
        match self.txn_status(lock, read_ts, now).await {
            Ok(TxnStatus::Pushed) => return Some(lock.lock_version),
            Ok(TxnStatus::StalePessimisticLock) => {
                self.unlock_key(&lock.key, lock.lock_version, lock.lock_for_update_ts).await;
            }
            Ok(TxnStatus::Ended(commit_version)) => {
                let start_version = lock.lock_version;
                // Resolve either this key or all of the transaction's locks in the region.
                let keys = if self.sim.once_in(2) { vec![lock.key.clone()] } else { Vec::new() };
                let request = self.routes.call(&self.sim, &lock.key, |_, context| {
                    RequestCmd::ResolveLock(Box::new(ResolveLockRequest {
                        context: Some(context),
                        start_version,
                        commit_version,
                        keys: keys.clone(),
                        ..ResolveLockRequest::default()
                    }))
                });
                if let Ok(ResponseCmd::ResolveLock(response)) = request.await
                    && let Some(error) = response.error
                {
                    self.fail(format!(
                        "ResolveLock failed for transaction {start_version}: {error:?}"
                    ));
                }
            }
            Ok(TxnStatus::Alive) | Err(Undetermined) => self.sim.sleep(20).await,
        }
        None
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
                self.fail(format!(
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
        let mut force_sync_commit = false;
        let is_expired = (current_ts >> 18).saturating_sub(lock.lock_version >> 18) > lock.lock_ttl;
        let ignores_ttl = current_ts == u64::MAX;
        let verify_is_primary = changes_primary(lock.lock_version);
        let resolving_pessimistic_lock = lock.lock_type() == Op::PessimisticLock;
        if is_expired && !ignores_ttl && !verify_is_primary && self.sim.once_in(4) {
            return self.clean_up(lock).await;
        }
        // Some clients neither roll back missing primaries nor check secondaries.
        let checks_secondaries = ignores_ttl || self.sim.once_in(2);
        loop {
            let request = self.routes.call(&self.sim, &lock.primary_lock, |_, context| {
                RequestCmd::CheckTxnStatus(Box::new(CheckTxnStatusRequest {
                    context: Some(context),
                    primary_key: lock.primary_lock.clone(),
                    lock_ts: lock.lock_version,
                    caller_start_ts,
                    current_ts,
                    rollback_if_not_exist: is_expired && checks_secondaries,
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
                self.fail(format!("CheckTxnStatus of {} failed: {error:?}", lock.lock_version));
                return Err(Undetermined);
            }
            if status.action() == Action::MinCommitTsPushed {
                return Ok(TxnStatus::Pushed);
            }
            let Some(primary) = status.lock_info else {
                return Ok(TxnStatus::Ended(status.commit_version));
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
