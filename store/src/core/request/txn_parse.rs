//! Parses transactional requests and builds their error responses. They are executed in
//! [`txn_scheduler`](crate::core::execution::txn_scheduler) and
//! [`read`](crate::core::execution::read).

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::limits::{MAX_READ_BYTES, check_bound};
use quorate_proto::wire::errorpb;
use quorate_proto::wire::kvrpcpb::{IsolationLevel, KeyError, KvPair, TxnContext};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, Tso};

use super::follower::FollowerRead;
use super::read::ReadOp;
use super::unsupported::unsupported_command;
use super::{ClientRequest, ReadRequest, RequestKind, keyspace, route};
use crate::core::execution::read::TxnRead;
use crate::core::execution::result::RequestFailure;
use crate::core::execution::txn_scheduler::{
    BlindBatch, LockSelection, Reserve, TxnCommand, TxnTask,
};
use crate::core::format::command::CommandError;
use crate::core::mvcc::wire::{
    check_txn_keys, parse_blind_commit, parse_check_txn_status, parse_enum, parse_lock_ttl,
    parse_outcomes, parse_pessimistic_lock, parse_prewrite, read_at, region_context, span_ranges,
};
use crate::core::mvcc::{Key, MvccError, encoded_range};

/// Maximum time to wait for another transaction's lock.
const MAX_LOCK_WAIT: Duration = Duration::from_secs(1);

/// Parses a transactional wire request.
///
/// # Panics
/// Panics if the request is not transactional.
pub(super) fn parse(cmd: RequestCmd) -> (RequestKind, Result<ClientRequest, RequestFailure>) {
    match cmd {
        RequestCmd::Get(req) => {
            let context = req.context.unwrap_or_default();
            let at = read_at(&context, req.version).with_commit_ts(req.need_commit_ts);
            (RequestKind::TxnGet, read(&context, TxnRead::Get(at, req.key)))
        }
        RequestCmd::BatchGet(req) => {
            let context = req.context.unwrap_or_default();
            let at = read_at(&context, req.version).with_commit_ts(req.need_commit_ts);
            (RequestKind::TxnBatchGet, read(&context, TxnRead::BatchGet(at, req.keys)))
        }
        RequestCmd::Scan(mut req) => {
            let context = req.context.take().unwrap_or_default();
            let at = read_at(&context, req.version).with_commit_ts(req.page.is_some());
            let spanned =
                span_ranges(&mut req).map_err(|error| RequestFailure::Invalid(error.to_string()));
            (RequestKind::TxnScan, spanned.and_then(|()| read(&context, TxnRead::Scan(at, req))))
        }
        RequestCmd::Prewrite(req) => {
            // Clone the context, because `parse_prewrite` needs it too.
            let context = req.context.clone();
            let prewrite = match req.blind || req.atomic.is_some() {
                true => parse_blind_commit(*req).map(BlindBatch::new).map(TxnCommand::Blind),
                false => parse_prewrite(*req).map(TxnCommand::Prewrite),
            };
            (RequestKind::Prewrite, write(context, prewrite))
        }
        RequestCmd::Commit(req) => {
            let req = *req;
            let commit = check_txn_keys(req.start_version, &req.keys).map(|start_ts| {
                let commit_ts = Tso(req.commit_version);
                TxnCommand::Commit { start_ts, keys: req.keys, commit_ts }
            });
            (RequestKind::Commit, write(req.context, commit))
        }
        RequestCmd::BatchRollback(req) => {
            let req = *req;
            let rollback = check_txn_keys(req.start_version, &req.keys)
                .map(|start_ts| TxnCommand::BatchRollback { start_ts, keys: req.keys });
            (RequestKind::BatchRollback, write(req.context, rollback))
        }
        RequestCmd::Cleanup(req) => {
            let req = *req;
            let key = std::slice::from_ref(&req.key);
            let cleanup = check_txn_keys(req.start_version, key).map(|start_ts| {
                let current_ts = Tso(req.current_ts);
                TxnCommand::Cleanup { start_ts, key: req.key, current_ts }
            });
            (RequestKind::Cleanup, write(req.context, cleanup))
        }
        RequestCmd::TxnHeartBeat(req) => {
            let req = *req;
            let key = std::slice::from_ref(&req.primary_lock);
            let heart_beat = check_txn_keys(req.start_version, key).and_then(|start_ts| {
                let ttl_ms = parse_lock_ttl(req.advise_lock_ttl)?;
                Ok(TxnCommand::HeartBeat { start_ts, primary: req.primary_lock, ttl_ms })
            });
            (RequestKind::HeartBeat, write(req.context, heart_beat))
        }
        RequestCmd::CheckTxnStatus(mut req) => {
            let context = req.context.take();
            let check = parse_check_txn_status(*req).map(TxnCommand::CheckStatus);
            (RequestKind::CheckTxnStatus, write(context, check))
        }
        RequestCmd::CheckSecondaryLocks(req) => {
            let req = *req;
            let check = check_txn_keys(req.start_version, &req.keys)
                .map(|start_ts| TxnCommand::CheckSecondaries { start_ts, keys: req.keys });
            (RequestKind::CheckSecondaryLocks, write(req.context, check))
        }
        RequestCmd::ScanLock(req) => {
            if let Some(reservation) = &req.reservation {
                let reserve = Reserve::parse(reservation).map(TxnCommand::Reserve);
                return (RequestKind::ScanLock, write(req.context, reserve));
            }
            let scan = range_of(&req.start_key, &req.end_key).map(|range| TxnCommand::ScanLocks {
                max_ts: Tso(req.max_version),
                range,
                limit: if req.limit == 0 { usize::MAX } else { req.limit as usize },
                max_bytes: MAX_READ_BYTES,
            });
            (RequestKind::ScanLock, write(req.context, scan))
        }
        RequestCmd::ResolveLock(mut req) => {
            let context = req.context.take();
            let resolve = parse_outcomes(&req)
                .map(|outcomes| TxnCommand::Resolve(outcomes, select_locks(&req.keys)));
            (RequestKind::ResolveLock, write(context, resolve))
        }
        RequestCmd::PessimisticLock(mut req) => {
            let (context, wait_ms) = (req.context.take(), req.wait_timeout);
            let lock = parse_pessimistic_lock(*req).map(TxnCommand::Lock);
            let lock_wait = match u64::try_from(wait_ms) {
                Ok(0) => MAX_LOCK_WAIT,
                Ok(wait_ms) => MAX_LOCK_WAIT.min(Duration::from_millis(wait_ms)),
                Err(_) => Duration::ZERO,
            };
            (RequestKind::PessimisticLock, write_with_lock_wait(context, lock, lock_wait))
        }
        RequestCmd::PessimisticRollback(req) => {
            let req = *req;
            let unlock =
                check_txn_keys(req.start_version, &req.keys).map(|start_ts| TxnCommand::Unlock {
                    start_ts,
                    for_update_ts: Tso(req.for_update_ts),
                    locked: select_locks(&req.keys),
                });
            (RequestKind::PessimisticRollback, write(req.context, unlock))
        }
        RequestCmd::DeleteRange(req) => {
            let range = match req.notify_only {
                true => Err(MvccError::Invalid("DeleteRange with notify_only is not supported")),
                false => range_of(&req.start_key, &req.end_key),
            };
            (RequestKind::KvDeleteRange, write(req.context, range.map(TxnCommand::DeleteRange)))
        }
        RequestCmd::RawGet(_)
        | RequestCmd::RawCas(_)
        | RequestCmd::RawGetKeyTtl(_)
        | RequestCmd::RawChecksum(_)
        | RequestCmd::Increment(_)
        | RequestCmd::ExpiringIncrement(_)
        | RequestCmd::Operation(_)
        | RequestCmd::Watch(_)
        | RequestCmd::Once(_)
        | RequestCmd::RawBatchGet(_)
        | RequestCmd::RawPut(_)
        | RequestCmd::RawBatchPut(_)
        | RequestCmd::RawDelete(_)
        | RequestCmd::RawBatchDelete(_)
        | RequestCmd::RawScan(_)
        | RequestCmd::RawDeleteRange(_)
        | RequestCmd::RawBatchScan(_)
        | unsupported_command!()
        | RequestCmd::Empty(_) => panic!("{cmd:?} is not transactional"),
    }
}

fn range_of(start: &[u8], end: &[u8]) -> Result<KeyRange, MvccError> {
    check_bound(start)?;
    check_bound(end)?;
    Ok(encoded_range(start, end))
}

fn select_locks(keys: &[Bytes]) -> LockSelection {
    match keys {
        [] => LockSelection::all(),
        keys => {
            // A scan's response can report a lock twice, and the client may then name it twice.
            let mut keys: Vec<Key> = keys.iter().map(|key| Key::new(key)).collect();
            keys.sort_unstable();
            keys.dedup();
            LockSelection::Keys(keys)
        }
    }
}

fn read(context: &TxnContext, read: TxnRead) -> Result<ClientRequest, RequestFailure> {
    keyspace::check_version(context.api_version)?;
    parse_enum::<IsolationLevel>("isolation_level", context.isolation_level)
        .map_err(|error| RequestFailure::Invalid(error.to_string()))?;
    let op = ReadOp::Transactional(read);
    op.check().map_err(CommandError::from)?;
    let named_client = context.named_client.clone().map(Box::new);
    let mut context = region_context(context);
    // A read at a timestamp must see every commit up to it, so a stale read is treated as a replica
    // read. Unlike for a raw read, the follower must first ask the leader to record the timestamp
    // and to wait for commits in flight, which only the leader knows about.
    let follower = match context.replica_read || context.stale_read {
        true => FollowerRead::Allowed,
        false => FollowerRead::Forbidden,
    };
    (context.replica_read, context.stale_read) = (false, false);
    Ok(ClientRequest::Read(ReadRequest { follower, named_client, ..ReadRequest::new(context, op) }))
}

fn write(
    context: Option<TxnContext>,
    req: Result<TxnCommand, MvccError>,
) -> Result<ClientRequest, RequestFailure> {
    write_with_lock_wait(context, req, Duration::ZERO)
}

fn write_with_lock_wait(
    context: Option<TxnContext>,
    req: Result<TxnCommand, MvccError>,
    lock_wait: Duration,
) -> Result<ClientRequest, RequestFailure> {
    let context = context.unwrap_or_default();
    keyspace::check_version(context.api_version)?;
    let req = req.map_err(|error| RequestFailure::Invalid(error.to_string()))?;
    let mut transaction = TxnTask::new(region_context(&context), req, lock_wait);
    transaction.first_start_ts = Tso(context.first_start_ts);
    transaction.record_timestamps(&context.committed_locks);
    transaction.named_client = context.named_client;
    Ok(ClientRequest::Transaction(Box::new(transaction)))
}

/// Returns the response to a failed request, with a region error or a non-retryable message.
///
/// # Panics
/// The request is not transactional.
pub(super) fn error_response(
    kind: RequestKind,
    region_error: Option<Box<errorpb::Error>>,
    message: String,
) -> ResponseCmd {
    let region_error = region_error.map(route::round_boundaries);
    let abort = || KeyError { abort: message.clone(), ..KeyError::default() };
    let error = (!message.is_empty()).then(abort);
    // TiKV's Rust client checks only the per-pair errors, so repeat the error in a pair.
    let pairs = error.iter().map(|error| {
        let error = Some(Box::new(error.clone()));
        KvPair { error, ..KvPair::default() }
    });
    macro_rules! response {
        ($kind:ident $($field:ident: $value:expr),*) => {{
            let mut response = Box::<quorate_proto::wire::kvrpcpb::$kind>::default();
            response.region_error = region_error;
            $(response.$field = $value;)*
            response
        }};
    }
    match kind {
        RequestKind::TxnGet => ResponseCmd::Get(response!(GetResponse error: error.map(Box::new))),
        RequestKind::TxnBatchGet => {
            ResponseCmd::BatchGet(response!(BatchGetResponse pairs: pairs.collect(), error: error))
        }
        RequestKind::TxnScan => {
            ResponseCmd::Scan(response!(ScanResponse pairs: pairs.collect(), error: error))
        }
        RequestKind::Prewrite => {
            ResponseCmd::Prewrite(response!(PrewriteResponse errors: error.into_iter().collect()))
        }
        RequestKind::Commit => ResponseCmd::Commit(response!(CommitResponse error: error)),
        RequestKind::BatchRollback => {
            ResponseCmd::BatchRollback(response!(BatchRollbackResponse error: error))
        }
        RequestKind::Cleanup => ResponseCmd::Cleanup(response!(CleanupResponse error: error)),
        RequestKind::HeartBeat => {
            ResponseCmd::TxnHeartBeat(response!(TxnHeartBeatResponse error: error))
        }
        RequestKind::CheckTxnStatus => {
            ResponseCmd::CheckTxnStatus(response!(CheckTxnStatusResponse error: error))
        }
        RequestKind::CheckSecondaryLocks => {
            ResponseCmd::CheckSecondaryLocks(response!(CheckSecondaryLocksResponse error: error))
        }
        RequestKind::ScanLock => ResponseCmd::ScanLock(response!(ScanLockResponse error: error)),
        RequestKind::ResolveLock => {
            ResponseCmd::ResolveLock(response!(ResolveLockResponse error: error))
        }
        RequestKind::PessimisticLock => ResponseCmd::PessimisticLock(
            response!(PessimisticLockResponse errors: error.into_iter().collect()),
        ),
        RequestKind::PessimisticRollback => ResponseCmd::PessimisticRollback(
            response!(PessimisticRollbackResponse errors: error.into_iter().collect()),
        ),
        RequestKind::KvDeleteRange => {
            ResponseCmd::DeleteRange(response!(DeleteRangeResponse error: message))
        }
        RequestKind::Get
        | RequestKind::CompareAndSwap
        | RequestKind::Ttl
        | RequestKind::Checksum
        | RequestKind::Increment
        | RequestKind::Operation
        | RequestKind::Watch
        | RequestKind::BatchGet
        | RequestKind::Put
        | RequestKind::BatchPut
        | RequestKind::Delete
        | RequestKind::BatchDelete
        | RequestKind::DeleteRange
        | RequestKind::Scan
        | RequestKind::BatchScan => panic!("{kind:?} is not transactional"),
    }
}
