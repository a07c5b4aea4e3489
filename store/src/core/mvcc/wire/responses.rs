//! Builds wire responses. Comments note which clients crash or lose data if a convention is broken.

use bytes::Bytes;
use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::{
    self, Action, BatchGetResponse, CheckSecondaryLocksResponse, CheckTxnStatusResponse,
    CleanupResponse, CommitResponse, GetResponse, KeyError, KvPair, Op, PessimisticLockKeyResult,
    PessimisticLockResponse, PrewriteResponse, ScanLockResponse, ScanResponse,
    TxnHeartBeatResponse, pessimistic_lock_key_result, write_conflict,
};

use crate::core::mvcc::{
    Assertion, CleanupOutcome, ConflictReason, FoundValue, LockInfo, LockKind, LockedKey,
    MvccError, PessimisticLock, PrewriteOutcome, ReturnMode, Row, SecondaryLocks, TxnStatus,
    WaitFor,
};

/// Maximum encoded size of `KvPair.commit_ts`.
pub const COMMIT_TS_BYTES: usize = 11;

/// Converts a lock to its wire form.
fn lock_info(info: LockInfo) -> kvrpcpb::LockInfo {
    let LockInfo { key, lock } = info;
    let kind = match lock.kind {
        LockKind::Put => Op::Put,
        LockKind::Delete => Op::Del,
        LockKind::Lock => Op::Lock,
        LockKind::Pessimistic => Op::PessimisticLock,
    };
    kvrpcpb::LockInfo {
        primary_lock: lock.primary,
        lock_version: lock.start_ts.0,
        key,
        lock_ttl: ttl(lock.ttl_ms),
        txn_size: lock.txn_size,
        lock_type: kind.into(),
        lock_for_update_ts: lock.for_update_ts.0,
        use_async_commit: lock.async_commit.is_some(),
        min_commit_ts: lock.min_commit_ts.0,
        secondaries: lock.async_commit.unwrap_or_default(),
    }
}

/// Returns the TTL to send, which is never 0: the Go client rolls back any lock with a TTL of 0,
/// and in a status response 0 means that the transaction has finished.
fn ttl(ttl_ms: u64) -> u64 {
    ttl_ms.max(1)
}

/// Returns the hash that the Go client compares with its own keys to decide whether a deadlock is
/// retryable.
fn key_hash(key: &[u8]) -> u64 {
    farmhash2::fingerprint64(key)
}

/// Converts an error to the wire form that clients act on.
pub fn key_error(error: MvccError) -> KeyError {
    let message = error.to_string();
    match error {
        MvccError::Locked(lock) => {
            KeyError { locked: Some(lock_info(lock)), ..KeyError::default() }
        }
        MvccError::WriteConflict {
            start_ts,
            conflict_start_ts,
            conflict_commit_ts,
            key,
            primary,
            reason,
        } => {
            let reason = match reason {
                ConflictReason::Optimistic => write_conflict::Reason::Optimistic,
                ConflictReason::PessimisticRetry => write_conflict::Reason::PessimisticRetry,
                ConflictReason::SelfRolledBack => write_conflict::Reason::SelfRolledBack,
                ConflictReason::LazyUniquenessCheck => write_conflict::Reason::LazyUniquenessCheck,
                ConflictReason::RcCheckTs => write_conflict::Reason::RcCheckTs,
            };
            let conflict = kvrpcpb::WriteConflict {
                start_ts: start_ts.0,
                conflict_ts: conflict_start_ts.0,
                key,
                primary,
                conflict_commit_ts: conflict_commit_ts.0,
                reason: reason.into(),
            };
            KeyError { conflict: Some(conflict), retryable: message, ..KeyError::default() }
        }
        // Applications run a transaction again after a conflict, so a known retry must not get one.
        MvccError::HistoryGap { start_ts, key, gap_ts, is_retry: false } => {
            let conflict = kvrpcpb::WriteConflict {
                start_ts: start_ts.0,
                key,
                conflict_commit_ts: gap_ts.0,
                reason: write_conflict::Reason::Optimistic.into(),
                ..kvrpcpb::WriteConflict::default()
            };
            KeyError { conflict: Some(conflict), retryable: message, ..KeyError::default() }
        }
        MvccError::AlreadyExists { key } => {
            KeyError { already_exist: Some(kvrpcpb::AlreadyExist { key }), ..KeyError::default() }
        }
        MvccError::CommitTsExpired { start_ts, commit_ts, key, min_commit_ts } => {
            let expired = kvrpcpb::CommitTsExpired {
                start_ts: start_ts.0,
                attempted_commit_ts: commit_ts.0,
                key,
                min_commit_ts: min_commit_ts.0,
            };
            KeyError { commit_ts_expired: Some(expired), ..KeyError::default() }
        }
        MvccError::TxnNotFound { start_ts, primary } => {
            let not_found = kvrpcpb::TxnNotFound { start_ts: start_ts.0, primary_key: primary };
            KeyError { txn_not_found: Some(not_found), ..KeyError::default() }
        }
        // JuiceFS retries if the message contains `TxnLockNotFound`.
        MvccError::TxnLockNotFound { key, .. } => KeyError {
            txn_lock_not_found: Some(kvrpcpb::TxnLockNotFound { key }),
            retryable: message,
            ..KeyError::default()
        },
        MvccError::AssertionFailed {
            start_ts,
            key,
            assertion,
            existing_start_ts,
            existing_commit_ts,
        } => {
            let assertion = match assertion {
                Assertion::None => kvrpcpb::Assertion::None,
                Assertion::Exist => kvrpcpb::Assertion::Exist,
                Assertion::NotExist => kvrpcpb::Assertion::NotExist,
            };
            let failed = kvrpcpb::AssertionFailed {
                start_ts: start_ts.0,
                key,
                assertion: assertion.into(),
                existing_start_ts: existing_start_ts.0,
                existing_commit_ts: existing_commit_ts.0,
            };
            KeyError { assertion_failed: Some(failed), ..KeyError::default() }
        }
        MvccError::PrimaryMismatch(lock) => {
            let mismatch = kvrpcpb::PrimaryMismatch { lock_info: Some(lock_info(lock)) };
            KeyError { primary_mismatch: Some(mismatch), ..KeyError::default() }
        }
        MvccError::Deadlock { start_ts, lock_ts, key, wait_chain } => {
            // The last wait in the chain is for a key that the requesting transaction has locked.
            let deadlock_key = wait_chain.last().map_or(key.clone(), |wait| wait.key.clone());
            let own = WaitFor { waiter: start_ts, holder: lock_ts, key: key.clone() };
            let entry = |wait: WaitFor| kvrpcpb::WaitForEntry {
                txn: wait.waiter.0,
                wait_for_txn: wait.holder.0,
                key_hash: key_hash(&wait.key),
                key: wait.key,
            };
            let deadlock = kvrpcpb::Deadlock {
                lock_ts: lock_ts.0,
                lock_key: key,
                deadlock_key_hash: key_hash(&deadlock_key),
                deadlock_key,
                wait_chain: wait_chain.into_iter().chain([own]).map(entry).collect(),
            };
            KeyError { deadlock: Some(deadlock), ..KeyError::default() }
        }
        MvccError::PessimisticLockNotFound { .. }
        | MvccError::RolledBack { .. }
        | MvccError::Committed { .. }
        | MvccError::TooOld { .. }
        | MvccError::HistoryGap { is_retry: true, .. }
        | MvccError::Limit(_)
        | MvccError::Exceeds { .. }
        | MvccError::UnknownValue { .. }
        | MvccError::Invalid(_) => KeyError { abort: message, ..KeyError::default() },
    }
}

/// Builds the response to `Get`.
pub fn get_response(
    found: Result<Option<FoundValue>, MvccError>,
    with_commit_ts: bool,
) -> GetResponse {
    match found {
        Ok(Some(FoundValue { value, commit_ts })) => {
            let commit_ts = if with_commit_ts { commit_ts.0 } else { 0 };
            GetResponse { value, commit_ts, ..GetResponse::default() }
        }
        Ok(None) => GetResponse { not_found: true, ..GetResponse::default() },
        Err(error) => {
            GetResponse { error: Some(key_error(error).into()), ..GetResponse::default() }
        }
    }
}

/// Builds the response to `BatchGet`.
pub fn batch_get_response(
    rows: Result<Vec<Row>, MvccError>,
    with_commit_ts: bool,
) -> BatchGetResponse {
    let (pairs, error) = pairs(rows, with_commit_ts);
    BatchGetResponse { pairs, error, ..BatchGetResponse::default() }
}

/// Builds the response to `Scan`.
pub fn scan_response(rows: Result<Vec<Row>, MvccError>) -> ScanResponse {
    let (pairs, error) = pairs(rows, false);
    ScanResponse { pairs, error, ..ScanResponse::default() }
}

pub(super) fn pairs(
    rows: Result<Vec<Row>, MvccError>,
    with_commit_ts: bool,
) -> (Vec<KvPair>, Option<KeyError>) {
    let pair = |(key, row): Row| match row {
        Ok(found) => {
            let commit_ts = if with_commit_ts { found.commit_ts.0 } else { 0 };
            KvPair { error: None, key, value: found.value, commit_ts }
        }
        Err(lock) => {
            let error = Some(Box::new(key_error(MvccError::Locked(lock))));
            KvPair { error, key, value: Bytes::new(), commit_ts: 0 }
        }
    };
    match rows {
        Ok(rows) => (rows.into_iter().map(pair).collect(), None),
        Err(error) => {
            // TiKV's Rust client ignores the response-level error and would see an empty range, so
            // also return the error in a pair.
            let error = key_error(error);
            (
                vec![KvPair { error: Some(Box::new(error.clone())), ..KvPair::default() }],
                Some(error),
            )
        }
    }
}

/// Builds the response to `Prewrite`. `one_pc_commit_ts` may be set only if 1PC was requested, or
/// the Go client exits its process.
pub fn prewrite_response(result: Result<PrewriteOutcome, MvccError>) -> PrewriteResponse {
    let (mut errors, mut min_commit_ts, mut one_pc_commit_ts) = (Vec::new(), 0, 0);
    let gap_ts = if let Err(MvccError::HistoryGap { gap_ts, .. }) = &result { gap_ts.0 } else { 0 };
    match result {
        Ok(PrewriteOutcome::Locked(locks)) => {
            errors = locks.into_iter().map(|lock| key_error(MvccError::Locked(lock))).collect();
        }
        // With both timestamps 0, the client continues with 2PC.
        Ok(PrewriteOutcome::TwoPhase) => {}
        Ok(PrewriteOutcome::Async(commit_ts)) => min_commit_ts = commit_ts.0,
        Ok(PrewriteOutcome::Committed(commit_ts)) => one_pc_commit_ts = commit_ts.0,
        Err(error) => errors.push(key_error(error)),
    }
    PrewriteResponse { errors, min_commit_ts, one_pc_commit_ts, gap_ts, ..Default::default() }
}

/// Builds the response to `Commit`.
pub fn commit_response(result: Result<Tso, MvccError>) -> CommitResponse {
    match result {
        Ok(commit_ts) => {
            CommitResponse { commit_version: commit_ts.0, ..CommitResponse::default() }
        }
        Err(error) => CommitResponse { error: Some(key_error(error)), ..CommitResponse::default() },
    }
}

/// Builds the response to `Cleanup`.
pub fn cleanup_response(result: Result<CleanupOutcome, MvccError>) -> CleanupResponse {
    let (mut error, mut commit_version) = (None, 0);
    match result {
        Ok(CleanupOutcome::RolledBack) => {}
        Ok(CleanupOutcome::Committed(commit_ts)) => commit_version = commit_ts.0,
        Ok(CleanupOutcome::Unknown(lock)) => error = Some(key_error(MvccError::Locked(lock))),
        Err(refused) => error = Some(key_error(refused)),
    }
    CleanupResponse { error, commit_version, ..CleanupResponse::default() }
}

/// Builds the response to `PessimisticLock`. The lengths of `values` and `not_founds` depend on
/// what was requested, not on what was found. `request.force` means the wake-up mode `ForceLock`,
/// not TiKV's deprecated field `force`.
pub fn pessimistic_lock_response(
    request: &PessimisticLock,
    result: Result<Vec<LockedKey>, MvccError>,
) -> PessimisticLockResponse {
    let mut response = PessimisticLockResponse::default();
    match result {
        Ok(keys) if request.force => {
            response.results = keys.into_iter().map(force_lock_result).collect()
        }
        Ok(keys) => {
            if request.return_mode != ReturnMode::Nothing {
                response.not_founds = keys.iter().map(|key| !key.exists).collect();
            }
            if request.return_mode == ReturnMode::Values {
                let values = keys.into_iter().map(|key| key.value.unwrap_or_default());
                response.values = values.collect();
            }
        }
        Err(error) => {
            response.errors = vec![key_error(error)];
            if request.force {
                let failed = pessimistic_lock_key_result::Type::Failed.into();
                let failed = PessimisticLockKeyResult { r#type: failed, ..Default::default() };
                response.results = vec![failed];
            }
        }
    }
    response
}

fn force_lock_result(key: LockedKey) -> PessimisticLockKeyResult {
    let kind = match key.conflict_ts {
        Some(_) => pessimistic_lock_key_result::Type::LockedWithConflict,
        None => pessimistic_lock_key_result::Type::Normal,
    };
    PessimisticLockKeyResult {
        r#type: kind.into(),
        value: key.value.unwrap_or_default(),
        existence: key.exists,
        locked_with_conflict_ts: key.conflict_ts.unwrap_or_default().0,
    }
}

/// Builds the response to `TxnHeartBeat`.
pub fn heart_beat_response(result: Result<u64, MvccError>) -> TxnHeartBeatResponse {
    match result {
        Ok(ttl_ms) => {
            TxnHeartBeatResponse { lock_ttl: ttl(ttl_ms), ..TxnHeartBeatResponse::default() }
        }
        Err(error) => {
            let error = Some(key_error(error));
            TxnHeartBeatResponse { error, ..TxnHeartBeatResponse::default() }
        }
    }
}

/// Builds the response to `CheckTxnStatus`. It must contain a lock if and only if `lock_ttl` is not
/// 0, or TiKV's Rust client panics.
pub fn check_txn_status_response(result: Result<TxnStatus, MvccError>) -> CheckTxnStatusResponse {
    let mut response = CheckTxnStatusResponse::default();
    let action = match result {
        Ok(TxnStatus::Committed(commit_ts)) => {
            response.commit_version = commit_ts.0;
            Action::NoAction
        }
        Ok(TxnStatus::RolledBack) => Action::NoAction,
        Ok(TxnStatus::TtlExpired) => Action::TtlExpireRollback,
        Ok(TxnStatus::LockNotExistRolledBack) => Action::LockNotExistRollback,
        Ok(TxnStatus::PessimisticLockExpired) => Action::TtlExpirePessimisticRollback,
        Ok(TxnStatus::NoPrimaryLock) => Action::LockNotExistDoNothing,
        Ok(TxnStatus::Alive { lock, min_commit_ts_pushed }) => {
            response.lock_ttl = ttl(lock.lock.ttl_ms);
            response.lock_info = Some(lock_info(lock));
            if min_commit_ts_pushed { Action::MinCommitTsPushed } else { Action::NoAction }
        }
        Err(error) => {
            response.error = Some(key_error(error));
            Action::NoAction
        }
    };
    response.action = action.into();
    response
}

/// Builds the response to `CheckSecondaryLocks`.
pub fn check_secondary_locks_response(
    result: Result<SecondaryLocks, MvccError>,
) -> CheckSecondaryLocksResponse {
    let mut response = CheckSecondaryLocksResponse::default();
    match result {
        Ok(SecondaryLocks::Locked(locks)) => {
            response.locks = locks.into_iter().map(lock_info).collect();
        }
        Ok(SecondaryLocks::Committed(commit_ts)) => response.commit_ts = commit_ts.0,
        Ok(SecondaryLocks::RolledBack) => {}
        Err(error) => response.error = Some(key_error(error)),
    }
    response
}

/// Builds the response to `ScanLock`.
pub fn scan_lock_response(locks: impl IntoIterator<Item = LockInfo>) -> ScanLockResponse {
    let locks = locks.into_iter().map(lock_info).collect();
    ScanLockResponse { locks, ..ScanLockResponse::default() }
}
