//! Lock resolution: checks the status of conflicting transactions and releases their locks.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_proto::wire::kvrpcpb::{
    BatchRollbackRequest, CheckSecondaryLocksRequest, CheckTxnStatusRequest,
    CheckTxnStatusResponse, Context, LockInfo, PessimisticRollbackRequest, ResolveLockRequest,
    TxnContext,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{Tso, key};
use tracing::debug;

use super::{
    call::TxnCall,
    error::{TxnError, TxnResult, blocked_by, erased, from_key_error},
    lock::{
        StatusDecision, TxnOutcome, async_commit_outcome, interpret_status, is_expired,
        is_pessimistic,
    },
    read::TxnSnapshot,
};
use crate::{
    base::{backoff::BackoffKind, error::Error},
    dispatch::{
        client::Client,
        execute::{OperationKind, RetryState},
        parts::{BatchSpec, WRITE_ITEMS},
    },
};

/// Maximum number of transactions whose locks a reader bypasses. Each request lists them all.
const MAX_RESOLVED_LOCKS: usize = 1_024;

/// Transactions whose status a reader knows, so that it can bypass their locks.
#[derive(Debug, Default)]
pub(super) struct ResolvedLocks {
    known: Mutex<TxnContext>,
    /// The reader's own start timestamp, if it has prewritten its keys.
    prewritten: Option<Tso>,
}

impl ResolvedLocks {
    pub(super) fn new(prewritten: Option<Tso>) -> Self {
        Self { prewritten, ..Self::default() }
    }

    /// Returns the request context that lists these transactions.
    pub(super) fn context(&self) -> TxnContext {
        let mut context = self.known.lock().clone();
        context.resolved_locks.extend(self.prewritten.map(|start| start.0));
        context
    }

    /// Returns false if waiting for the transaction `start` could deadlock. Like a prewrite, a reader
    /// that has prewritten keys waits only for older transactions.
    fn may_wait_for(&self, start: u64) -> bool {
        self.prewritten.is_none_or(|own| start < own.0)
    }

    /// Records a transaction's status for a read at `read_ts`. Returns false if the read must wait
    /// for it.
    fn add(&self, start: u64, outcome: TxnOutcome, read_ts: Tso) -> bool {
        let mut context = self.known.lock();
        if context.resolved_locks.len() + context.committed_locks.len() >= MAX_RESOLVED_LOCKS {
            // Reset the lists. A lock that is encountered again is checked again.
            *context = TxnContext::default();
        }
        match outcome {
            TxnOutcome::Committed(at) if at <= read_ts => context.committed_locks.push(start),
            TxnOutcome::Committed(_)
            | TxnOutcome::RolledBack
            | TxnOutcome::Alive { pushed: true } => {
                context.resolved_locks.push(start);
            }
            TxnOutcome::Alive { pushed: false } => return false,
        }
        true
    }
}

/// The kind of request that encountered a lock.
#[derive(Clone, Copy)]
pub(super) enum LockResolver<'a> {
    /// A read at this timestamp.
    Reader {
        at: Tso,
        resolved_locks: &'a ResolvedLocks,
        /// True if the read cannot take a value from a lock, which has no commit timestamp.
        needs_commit_ts: bool,
    },
    /// A prewrite or a pessimistic lock request.
    Writer,
}

impl Client {
    /// Resolves `locks`, or backs off if one belongs to a running transaction. The caller then
    /// retries.
    ///
    /// # Errors
    /// [`TxnError::Blocked`] if a lock is still held at the deadline, or waiting could deadlock.
    pub(super) fn resolve_locks<'a>(
        &'a self,
        attempt: &'a mut RetryState,
        locks: Vec<LockInfo>,
        caller: LockResolver<'a>,
    ) -> BoxFuture<'a, TxnResult<()>> {
        Box::pin(async move {
            let io = &self.inner.io;
            let (started_at, now) = (io.now(), io.timestamp().await?);
            let mut waits_for = None;
            for locks in by_transaction(locks) {
                let start = locks[0].lock_version;
                let read_ts = match caller {
                    LockResolver::Reader { at, .. } => at,
                    LockResolver::Writer => Tso::ZERO,
                };
                let is_late = io.now() >= attempt.last_check();
                let outcome = match self.resolve_txn_status(attempt, &locks[0], read_ts, now).await
                {
                    // The store had too little time to be at fault.
                    Err(TxnError::Failed(Error::Timeout { .. })) if is_late => {
                        return Err(blocked_by(&locks[0]));
                    }
                    outcome => outcome?,
                };
                debug!(key = %key::display(&locks[0].key), holder = start, ?outcome, "found a lock");
                let can_bypass = match caller {
                    LockResolver::Reader { at, resolved_locks, needs_commit_ts } => {
                        let is_visible = matches!(outcome, TxnOutcome::Committed(it) if it <= at);
                        !(needs_commit_ts && is_visible) && resolved_locks.add(start, outcome, at)
                    }
                    LockResolver::Writer => false,
                };
                match outcome {
                    TxnOutcome::Alive { .. } if can_bypass => {}
                    TxnOutcome::Alive { .. } => {
                        if let LockResolver::Reader { resolved_locks, .. } = caller
                            && !resolved_locks.may_wait_for(start)
                        {
                            return Err(blocked_by(&locks[0]));
                        }
                        waits_for = Some(locks[0].clone());
                    }
                    TxnOutcome::Committed(_) | TxnOutcome::RolledBack if can_bypass => {
                        let (client, attempt) = (self.clone(), attempt.for_part());
                        let release = async move { client.release(&attempt, locks, outcome).await };
                        self.inner.io.spawn(release);
                    }
                    TxnOutcome::Committed(_) | TxnOutcome::RolledBack => {
                        self.release(attempt, locks, outcome).await
                    }
                }
            }
            match waits_for {
                None => Ok(()),
                Some(lock) => {
                    let check_time = io.now() - started_at;
                    attempt.pause_for_lock(io, check_time).await.map_err(|_| blocked_by(&lock))
                }
            }
        })
    }

    /// Returns the status of the lock's transaction, and resolves it if it has expired at `now`. If
    /// it is alive, tries to push its commit past `read_ts`, which is zero unless the caller is a
    /// read.
    pub(super) async fn resolve_txn_status(
        &self,
        attempt: &mut RetryState,
        lock: &LockInfo,
        read_ts: Tso,
        now: Tso,
    ) -> TxnResult<TxnOutcome> {
        let (mut rollback_if_not_exist, mut force_sync_commit) = (false, false);
        if lock.use_async_commit && lock.key == lock.primary_lock && is_expired(lock, now) {
            // This is the expired primary of an async commit, so skip straight to the secondaries.
            match self.resolve_async_commit(attempt, lock).await? {
                Some(outcome) => return Ok(outcome),
                None => force_sync_commit = true,
            }
        }
        let (mut primary, mut visited) = (lock.primary_lock.clone(), BTreeSet::new());
        loop {
            let request = CheckTxnStatusRequest {
                primary_key: primary.clone(),
                lock_ts: lock.lock_version,
                caller_start_ts: read_ts.0,
                current_ts: now.0,
                rollback_if_not_exist,
                force_sync_commit,
                resolving_pessimistic_lock: is_pessimistic(lock),
                verify_is_primary: !visited.contains(&primary),
                ..CheckTxnStatusRequest::default()
            };
            let response = self.inner.call_one(attempt, &primary, request).await?;
            // A faulty client can leave a primary lock that points to yet another key as the
            // primary. If the caller forces the transaction to end (`now` is `Tso::MAX`), follow
            // the chain. In a cycle, treat the first key that is reached twice as the primary.
            if now.is_max()
                && !is_pessimistic(lock)
                && let Some(next_primary) = mismatched_primary(&response)
            {
                visited.insert(std::mem::replace(&mut primary, next_primary));
                continue;
            }
            match interpret_status(lock, now, response)? {
                StatusDecision::Known(outcome) => return Ok(outcome),
                StatusDecision::WriteRollback => rollback_if_not_exist = true,
                StatusDecision::CheckSecondaries(primary) => {
                    match self.resolve_async_commit(attempt, &primary).await? {
                        Some(outcome) => return Ok(outcome),
                        None => force_sync_commit = true,
                    }
                }
            }
        }
    }

    /// Determines the outcome of an async-commit transaction and releases its locks. Returns `None`
    /// if it fell back to 2PC.
    async fn resolve_async_commit(
        &self,
        attempt: &RetryState,
        primary: &LockInfo,
    ) -> TxnResult<Option<TxnOutcome>> {
        let Some(outcome) = self.check_secondaries(attempt, primary).await? else {
            return Ok(None);
        };
        let lock_on =
            |key| LockInfo { key, lock_version: primary.lock_version, ..LockInfo::default() };
        let keys = primary.secondaries.iter().chain([&primary.primary_lock]);
        let all = keys.cloned().map(lock_on).collect();
        self.release(attempt, all, outcome).await;
        Ok(Some(outcome))
    }

    async fn check_secondaries(
        &self,
        attempt: &RetryState,
        primary: &LockInfo,
    ) -> TxnResult<Option<TxnOutcome>> {
        let spec = BatchSpec {
            key: |key: &Bytes| key,
            bytes: Bytes::len,
            max_items: WRITE_ITEMS,
            make_request: |keys: &[Bytes], context| {
                let request = CheckSecondaryLocksRequest {
                    keys: keys.to_vec(),
                    start_version: primary.lock_version,
                    ..CheckSecondaryLocksRequest::default()
                };
                request.command(context)
            },
        };
        let mut keys = primary.secondaries.clone();
        keys.sort_unstable();
        let mut responses = Vec::new();
        for part in self.inner.run_parts(attempt, keys, &spec).await {
            let response = CheckSecondaryLocksRequest::extract_response(attempt, part.result?)?;
            if let Some(error) = response.error {
                return Err(from_key_error("check_secondary_locks", error));
            }
            responses.push((part.items.len(), response));
        }
        Ok(async_commit_outcome(primary, &responses))
    }

    /// Releases the locks of one transaction with a known outcome. If that fails, the next client
    /// to encounter them releases them.
    pub(super) async fn release(
        &self,
        attempt: &RetryState,
        mut locks: Vec<LockInfo>,
        outcome: TxnOutcome,
    ) {
        let commit_version = match outcome {
            TxnOutcome::Committed(at) => at.0,
            TxnOutcome::RolledBack | TxnOutcome::Alive { .. } => 0,
        };
        locks.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        let spec = BatchSpec {
            key: |lock: &LockInfo| &lock.key,
            bytes: |lock| lock.key.len(),
            max_items: WRITE_ITEMS,
            make_request: |locks: &[LockInfo], context| unlock(locks, commit_version, context),
        };
        for part in self.inner.run_parts(attempt, locks, &spec).await {
            if let Err(error) = part.result {
                debug!(%error, "failed to release locks");
            }
        }
    }

    /// Returns the outcome of a transaction that this client has stopped trying to commit, and
    /// rolls it back if it has not committed. `secondaries` are those of an async commit. History
    /// gaps up to `known_gap_ts` precede every attempt that may have committed.
    pub(super) async fn determine_outcome(
        &self,
        start: Tso,
        primary: &Bytes,
        secondaries: &[Bytes],
        known_gap_ts: u64,
    ) -> TxnResult<TxnOutcome> {
        let abandoned_lock = LockInfo {
            primary_lock: primary.clone(),
            lock_version: start.0,
            key: primary.clone(),
            ..LockInfo::default()
        };
        let timeout = self.inner.options.deadline.saturating_mul(super::DEADLINE_MULTIPLIER);
        let mut attempt =
            RetryState::new("commit", OperationKind::Transactional, timeout, self.inner.io.now());
        loop {
            let last = match self
                .resolve_txn_status(&mut attempt, &abandoned_lock, Tso::ZERO, Tso::MAX)
                .await
            {
                Ok(TxnOutcome::RolledBack) => {
                    let keys = secondaries.iter().chain([primary]).cloned().collect();
                    self.check_no_gap(&attempt, start, known_gap_ts, keys).await?;
                    // A garbage-collected commit also looks rolled back. In that case, the start
                    // timestamp is below the GC safe point, so this read fails and no rollback is
                    // reported.
                    let resolved_locks = &ResolvedLocks::default();
                    TxnSnapshot { client: self, read_ts: start, resolved_locks }
                        .get(primary)
                        .await?;
                    return Ok(TxnOutcome::RolledBack);
                }
                Ok(outcome) => return Ok(outcome),
                Err(error @ TxnError::Failed(_)) if error.is_retryable() => error,
                Err(error) => return Err(error),
            };
            let pause = attempt
                .pause(&self.inner.io, BackoffKind::Ordinary, std::time::Duration::ZERO)
                .await;
            pause.map_err(|_| last)?;
        }
    }

    /// Fails if a transaction may only look rolled back, because a range deletion has removed its
    /// records from one of the `keys` that decide its outcome.
    async fn check_no_gap(
        &self,
        attempt: &RetryState,
        start: Tso,
        known_gap_ts: u64,
        mut keys: Vec<Bytes>,
    ) -> TxnResult<()> {
        let spec = BatchSpec {
            key: |key: &Bytes| key,
            bytes: Bytes::len,
            max_items: WRITE_ITEMS,
            make_request: |keys: &[Bytes], context| {
                BatchRollbackRequest { start_version: start.0, keys: keys.to_vec(), context: None }
                    .command(context)
            },
        };
        keys.sort_unstable();
        for part in self.inner.run_parts(attempt, keys, &spec).await {
            let response = BatchRollbackRequest::extract_response(attempt, part.result?)?;
            if let Some(error) = response.error {
                return Err(from_key_error("commit", error));
            }
            if response.gap_ts > start.0.max(known_gap_ts) {
                return Err(erased("commit"));
            }
        }
        Ok(())
    }
}

/// Returns the primary that the queried key's lock names, if that is another key.
fn mismatched_primary(response: &CheckTxnStatusResponse) -> Option<Bytes> {
    let mismatch = response.error.as_ref()?.primary_mismatch.as_ref()?;
    Some(mismatch.lock_info.as_ref()?.primary_lock.clone())
}

/// Groups locks that share an outcome: by transaction and primary, with pessimistic locks separate.
pub(super) fn by_transaction(locks: Vec<LockInfo>) -> impl Iterator<Item = Vec<LockInfo>> {
    let mut transactions: BTreeMap<(u64, bool, Bytes), Vec<LockInfo>> = BTreeMap::new();
    for lock in locks {
        let group = (lock.lock_version, is_pessimistic(&lock), lock.primary_lock.clone());
        transactions.entry(group).or_default().push(lock);
    }
    transactions.into_values()
}

fn unlock(locks: &[LockInfo], commit_version: u64, context: Context) -> RequestCmd {
    let keys = locks.iter().map(|lock| lock.key.clone()).collect();
    let start_version = locks[0].lock_version;
    if commit_version == 0 && is_pessimistic(&locks[0]) {
        let for_update_ts = locks.iter().map(|lock| lock.lock_for_update_ts).max();
        let for_update_ts = for_update_ts.unwrap_or_default();
        let request =
            PessimisticRollbackRequest { start_version, for_update_ts, keys, context: None };
        return request.command(context);
    }
    // Signals that the commit timestamp came from the primary, so that the store accepts it even if
    // it lies in the future: the secondaries of a committed transaction must commit too.
    let committed_locks = Vec::from_iter((commit_version != 0).then_some(start_version));
    let request = ResolveLockRequest {
        context: Some(TxnContext { committed_locks, ..TxnContext::default() }),
        start_version,
        commit_version,
        keys,
        ..Default::default()
    };
    request.command(context)
}
