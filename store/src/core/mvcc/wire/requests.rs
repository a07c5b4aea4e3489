//! Parses transactional requests and checks their limits.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::alignment::Alignment;
use quorate_proto::limits::{
    MAX_ENTRY_BYTES, MAX_KEY_BYTES, MAX_VALIDATED_READS, OutOfBounds, check_bound, check_value,
};
use quorate_proto::wire::kvrpcpb::{
    self, CheckTxnStatusRequest, Context, IsolationLevel, Op, PessimisticLockRequest,
    PrewriteRequest, ResolveLockRequest, ScanRequest, TxnContext, pessimistic_lock_request,
    prewrite_request,
};
use quorate_proto::{KeyRange, Tso, memcomparable};

use crate::core::format::route_tag;
use crate::core::mvcc::{
    Assertion, AssertionLevel, CheckTxnStatus, CommitMode, MAX_LOCK_TTL_MS, Mutation, MutationKind,
    MvccError, PessimisticAction, PessimisticLock, Prewrite, ReadAt, ReturnMode, TxnScan,
    encoded_range,
};

/// Maximum keys of a request that takes latches. Evaluating it takes hundreds of bytes for each key,
/// and the records of more keys would not fit into a log entry.
const MAX_WRITE_KEYS: usize = 400_000;

/// Extracts the routing context that all requests share.
pub fn region_context(context: &TxnContext) -> Context {
    let &TxnContext { region_id, region_epoch, peer, term, .. } = context;
    let &TxnContext { replica_read, stale_read, api_version, cluster_id, .. } = context;
    let &TxnContext { max_execution_duration_ms, ignores_quotas, .. } = context;
    let context = Context {
        region_id,
        region_epoch,
        peer,
        term,
        max_execution_duration_ms,
        ignores_quotas,
        ..Context::default()
    };
    route_tag::resolve(
        Context { replica_read, stale_read, api_version, cluster_id, ..context },
        true,
    )
}

/// Parses an enum field. The generated getter would silently map an unknown value to the default.
///
/// # Errors
/// The value is unknown.
pub fn parse_enum<E: TryFrom<i32>>(field: &'static str, value: i32) -> Result<E, MvccError> {
    E::try_from(value).map_err(|_| MvccError::UnknownValue { field, value })
}

/// Parses the operation of a mutation.
fn parse_op(mutation: &kvrpcpb::Mutation) -> Result<Op, MvccError> {
    /// The `Op` values of TiKV's `SharedLock` and `SharedPessimisticLock`.
    const SHARED: [i32; 2] = [7, 8];
    if SHARED.contains(&mutation.op) {
        return Err(MvccError::Invalid(
            "shared locks are not supported: lock the keys exclusively",
        ));
    }
    parse_enum("op", mutation.op)
}

/// Returns a read's timestamp, isolation level and the transactions whose locks the client has
/// already resolved or knows to be committed.
pub fn read_at(context: &TxnContext, version: u64) -> ReadAt {
    let timestamps = |numbers: &[u64]| numbers.iter().copied().map(Tso).collect();
    ReadAt {
        ts: Tso(version),
        ignores_locks: context.isolation_level() == IsolationLevel::Rc,
        rejects_newer: context.isolation_level() == IsolationLevel::RcCheckTs,
        resolved_locks: timestamps(&context.resolved_locks),
        committed_locks: timestamps(&context.committed_locks),
        ..ReadAt::default()
    }
}

/// Parses a scan and clips it to the region.
pub fn parse_scan(request: &ScanRequest, region: &KeyRange, max_bytes: usize) -> TxnScan {
    let (start, end) = match request.reverse {
        false => (&request.start_key, &request.end_key),
        true => (&request.end_key, &request.start_key),
    };
    TxnScan {
        range: clip_to_region(encoded_range(start, end), region),
        reverse: request.reverse,
        limit: request.limit as usize,
        max_bytes,
        key_only: request.key_only,
        sample_step: request.sample_step as usize,
    }
}

/// Returns the part of a memcomparable range that is in a region. If there is none, returns an
/// empty range with equal, non-empty bounds.
pub fn clip_to_region(range: KeyRange, region: &KeyRange) -> KeyRange {
    let part = memcomparable::round(region).and_then(|region| range.intersection(&region));
    part.unwrap_or_else(|| KeyRange::new(memcomparable::encode(&[]), memcomparable::encode(&[])))
}

/// Parses a prewrite.
///
/// # Errors
/// The request exceeds a limit or violates the protocol.
pub fn parse_prewrite(mut request: PrewriteRequest) -> Result<Prewrite, MvccError> {
    check_locks(request.mutations.len(), &request.primary_lock)?;
    if !request.txn_file_chunks.is_empty() {
        return Err(MvccError::Invalid("file-based transactions are not supported"));
    }
    let too_coarse =
        MvccError::Exceeds { what: "aligned_one_pc", max: Alignment::MAX_SHIFT as usize };
    let alignment = Alignment::new(request.aligned_one_pc).ok_or(too_coarse)?;
    request.try_one_pc |= alignment.is_required();
    check_reads(&request)?;
    let is_retry = request.context.as_ref().is_some_and(|context| context.is_retry_request);
    let assertion_level = match parse_enum("assertion_level", request.assertion_level)? {
        kvrpcpb::AssertionLevel::Off => AssertionLevel::Off,
        kvrpcpb::AssertionLevel::Fast => AssertionLevel::Fast,
        kvrpcpb::AssertionLevel::Strict => AssertionLevel::Strict,
    };
    let max_commit_ts = Tso(request.max_commit_ts);
    let actions =
        request.pessimistic_actions.iter().map(|it| parse_enum("pessimistic_actions", *it));
    let actions: Vec<prewrite_request::PessimisticAction> = actions.collect::<Result<_, _>>()?;
    let for_update_ts = Some(Tso(request.for_update_ts)).filter(|ts| !ts.is_zero());
    let mut mutations = Vec::with_capacity(request.mutations.len());
    for (at, mutation) in request.mutations.into_iter().enumerate() {
        // The actions have no meaning in an optimistic prewrite.
        let pessimistic = match for_update_ts.and(actions.get(at)) {
            Some(prewrite_request::PessimisticAction::DoPessimisticCheck) => {
                PessimisticAction::Locked
            }
            Some(prewrite_request::PessimisticAction::DoConstraintCheck) => {
                PessimisticAction::CheckConstraints
            }
            Some(prewrite_request::PessimisticAction::SkipPessimisticCheck) | None => {
                PessimisticAction::Skip
            }
        };
        mutations.push(Mutation { pessimistic, ..parse_mutation(mutation)? });
    }
    for constraint in request.for_update_ts_constraints {
        let mutation = mutations.get_mut(constraint.index as usize);
        let reason = "a for_update_ts constraint has an invalid mutation index";
        let mutation = mutation.ok_or(MvccError::Invalid(reason))?;
        mutation.expected_for_update_ts = Some(Tso(constraint.expected_for_update_ts));
    }

    request.secondaries.iter().try_for_each(|key| check_bound(key))?;
    let mode = match (request.try_one_pc, request.use_async_commit) {
        (true, _) => CommitMode::OnePhase { max_commit_ts },
        (false, true) => CommitMode::Async { secondaries: request.secondaries, max_commit_ts },
        (false, false) => CommitMode::TwoPhase,
    };
    Ok(Prewrite {
        start_ts: parse_start_ts(request.start_version)?,
        primary: request.primary_lock,
        ttl_ms: parse_lock_ttl(request.lock_ttl)?,
        txn_size: request.txn_size,
        min_commit_ts: Tso(request.min_commit_ts),
        for_update_ts,
        mutations,
        mode,
        assertion_level,
        is_retry,
        known_gap_ts: Tso(request.known_gap_ts),
        alignment,
        reads: request.reads,
    })
}

/// Checks the limits of a prewrite's reads, and that its kind of commit can validate them.
fn check_reads(request: &PrewriteRequest) -> Result<(), MvccError> {
    let is_supported =
        request.try_one_pc && request.for_update_ts == 0 && request.max_commit_ts != 0;
    if !request.reads.is_empty() && !is_supported {
        let reason =
            "a prewrite with reads needs try_one_pc and max_commit_ts, without for_update_ts";
        return Err(MvccError::Invalid(reason));
    }
    check_limit("the number of a prewrite's reads", request.reads.len(), MAX_VALIDATED_READS)?;
    Ok(request.reads.iter().try_for_each(|read| check_key_len(&read.key))?)
}

fn parse_mutation(mutation: kvrpcpb::Mutation) -> Result<Mutation, MvccError> {
    let assertion = match parse_enum("assertion", mutation.assertion)? {
        kvrpcpb::Assertion::None => Assertion::None,
        kvrpcpb::Assertion::Exist => Assertion::Exist,
        kvrpcpb::Assertion::NotExist => Assertion::NotExist,
    };
    check_key_len(&mutation.key)?;
    check_value(&mutation.value)?;
    let kind = match parse_op(&mutation)? {
        Op::Put => MutationKind::Put(mutation.value),
        Op::Insert => MutationKind::Insert(mutation.value),
        Op::Del => MutationKind::Delete,
        Op::Lock => MutationKind::Lock,
        Op::CheckNotExists => MutationKind::CheckNotExists,
        Op::Rollback | Op::PessimisticLock => {
            return Err(MvccError::Invalid("a mutation's op is not valid in a prewrite"));
        }
    };
    Ok(Mutation {
        key: mutation.key,
        kind,
        assertion,
        pessimistic: PessimisticAction::Skip,
        expected_for_update_ts: None,
    })
}

pub(super) fn check_limit(what: &'static str, found: usize, max: usize) -> Result<(), MvccError> {
    if found > max { Err(MvccError::Exceeds { what, max }) } else { Ok(()) }
}

fn check_key_count(keys: usize) -> Result<(), MvccError> {
    match keys > MAX_WRITE_KEYS {
        true => Err(MvccError::Invalid("too many keys for one request: send at most 400,000")),
        false => Ok(()),
    }
}

/// Rejects a request whose locks, each with a copy of the primary, would not fit into a log entry.
fn check_locks(locks: usize, primary: &[u8]) -> Result<(), MvccError> {
    check_key_count(locks)?;
    check_key_len(primary)?;
    match locks * memcomparable::encoded_len(primary.len()) > MAX_ENTRY_BYTES {
        true => Err(MvccError::Invalid(
            "too many keys for one request: send fewer, or use a shorter primary",
        )),
        false => Ok(()),
    }
}

/// Checks a key's length. Unlike a raw key, a transactional one may be empty, as in TiKV.
fn check_key_len(key: &[u8]) -> Result<(), OutOfBounds> {
    if key.len() > MAX_KEY_BYTES { Err(OutOfBounds::LongKey(key.len())) } else { Ok(()) }
}

fn parse_start_ts(version: u64) -> Result<Tso, MvccError> {
    match Tso(version) {
        Tso::ZERO | Tso::MAX => {
            Err(MvccError::Invalid("invalid start_ts: use a timestamp from placement"))
        }
        start_ts => Ok(start_ts),
    }
}

/// Checks the TTL that a request gives to a lock, in milliseconds.
///
/// # Errors
/// It exceeds [`MAX_LOCK_TTL_MS`].
pub fn parse_lock_ttl(ttl_ms: u64) -> Result<u64, MvccError> {
    if ttl_ms > MAX_LOCK_TTL_MS {
        let reason =
            "the lock's TTL exceeds 400 days: send a short one and extend it by heartbeats";
        return Err(MvccError::Invalid(reason));
    }
    Ok(ttl_ms)
}

/// Parses a request for pessimistic locks.
///
/// # Errors
/// The request exceeds a limit or violates the protocol.
pub fn parse_pessimistic_lock(
    request: PessimisticLockRequest,
) -> Result<PessimisticLock, MvccError> {
    check_locks(request.mutations.len(), &request.primary_lock)?;
    let mode: pessimistic_lock_request::WakeUpMode =
        parse_enum("wake_up_mode", request.wake_up_mode)?;
    let force = mode == pessimistic_lock_request::WakeUpMode::ForceLock;
    let mut keys = Vec::with_capacity(request.mutations.len());
    for mutation in request.mutations {
        check_key_len(&mutation.key)?;
        parse_op(&mutation)?;
        let assertion: kvrpcpb::Assertion = parse_enum("assertion", mutation.assertion)?;
        let must_not_exist = assertion == kvrpcpb::Assertion::NotExist;
        keys.push((mutation.key, must_not_exist));
    }

    let return_mode = match (request.return_values, request.check_existence) {
        (true, _) => ReturnMode::Values,
        (false, true) => ReturnMode::Existence,
        (false, false) => ReturnMode::Nothing,
    };
    Ok(PessimisticLock {
        start_ts: parse_start_ts(request.start_version)?,
        primary: request.primary_lock,
        keys,
        ttl_ms: parse_lock_ttl(request.lock_ttl)?,
        for_update_ts: Tso(request.for_update_ts),
        min_commit_ts: Tso(request.min_commit_ts),
        return_mode,
        only_if_exists: request.lock_only_if_exists,
        force,
    })
}

/// Parses a transaction status check.
///
/// # Errors
/// The start timestamp is invalid, or a key is too long.
pub fn parse_check_txn_status(request: CheckTxnStatusRequest) -> Result<CheckTxnStatus, MvccError> {
    check_bound(&request.primary_key)?;
    Ok(CheckTxnStatus {
        primary: request.primary_key,
        start_ts: parse_start_ts(request.lock_ts)?,
        caller_start_ts: Tso(request.caller_start_ts),
        current_ts: Tso(request.current_ts),
        rollback_if_not_exist: request.rollback_if_not_exist,
        force_sync_commit: request.force_sync_commit,
        resolving_pessimistic_lock: request.resolving_pessimistic_lock,
        verify_is_primary: request.verify_is_primary,
    })
}

/// Validates a request's keys and start timestamp, and returns the timestamp.
///
/// # Errors
/// As [`parse_check_txn_status`].
pub fn check_txn_keys(start_version: u64, keys: &[Bytes]) -> Result<Tso, MvccError> {
    check_key_count(keys.len())?;
    keys.iter().try_for_each(|key| check_bound(key))?;
    parse_start_ts(start_version)
}

/// Returns the outcomes to resolve: each start timestamp's commit timestamp, or `None` to roll
/// back.
///
/// # Errors
/// A start timestamp is invalid, or the request has too many items.
pub fn parse_outcomes(
    request: &ResolveLockRequest,
) -> Result<BTreeMap<Tso, Option<Tso>>, MvccError> {
    check_key_count(request.keys.len() + request.txn_infos.len())?;
    let commit_ts = |version: u64| Some(Tso(version)).filter(|ts| !ts.is_zero());
    // The Go client's GC sends an empty batch for a region that had only pessimistic locks.
    let is_batch =
        request.start_version == 0 && (request.keys.is_empty() || !request.txn_infos.is_empty());
    if !is_batch {
        let outcome = (parse_start_ts(request.start_version)?, commit_ts(request.commit_version));
        return Ok(BTreeMap::from([outcome]));
    }
    request
        .txn_infos
        .iter()
        .map(|info| Ok((parse_start_ts(info.txn)?, commit_ts(info.status))))
        .collect()
}
