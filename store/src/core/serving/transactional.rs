//! Parses transactional requests and builds their error responses. They are executed in
//! [`transacting`](crate::core::transacting) and [`read`](crate::core::read).

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::limits::{MAX_READ_BYTES, check_bound};
use quorate_proto::{KeyRange, Tso};
use quorate_wire::errorpb;
use quorate_wire::kvrpcpb::{IsolationLevel, KeyError, KvPair, TxnContext};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::follower::FollowerRead;
use super::kinds::What;
use super::unsupported::unsupported_command;
use super::{ClientRequest, ReadRequest, RequestFailure, RequestKind, keyspace, route};
use crate::core::command::CommandError;
use crate::core::read::TxnRead;
use crate::core::transacting::{Locked, TxnCommand, TxnTask};
use crate::core::txn::wire::{
    keys_of, known, lock_ttl_of, outcomes_of, pessimistic_lock_of, prewrite_of, read_at,
    region_context, status_of,
};
use crate::core::txn::{Key, MvccError, encoded_range};

/// Maximum time to wait for another transaction's lock.
const PATIENCE: Duration = Duration::from_secs(1);

/// Parses a transactional wire request.
///
/// # Panics
/// Panics if the request is not transactional.
pub(super) fn parse(asked: RequestCmd) -> (RequestKind, Result<ClientRequest, RequestFailure>) {
    match asked {
        RequestCmd::Get(ask) => {
            let context = ask.context.unwrap_or_default();
            let at = read_at(&context, ask.version).with_commit_ts(ask.need_commit_ts);
            (RequestKind::TxnGet, read(&context, TxnRead::Get(at, ask.key)))
        }
        RequestCmd::BatchGet(ask) => {
            let context = ask.context.unwrap_or_default();
            let at = read_at(&context, ask.version).with_commit_ts(ask.need_commit_ts);
            (RequestKind::TxnBatchGet, read(&context, TxnRead::BatchGet(at, ask.keys)))
        }
        RequestCmd::Scan(mut ask) => {
            let context = ask.context.take().unwrap_or_default();
            let at = read_at(&context, ask.version);
            (RequestKind::TxnScan, read(&context, TxnRead::Scan(at, ask)))
        }
        RequestCmd::Prewrite(ask) => {
            // Clone the context, because `prewrite_of` reads its retry flag.
            let context = ask.context.clone();

            (RequestKind::Prewrite, write(context, prewrite_of(*ask).map(TxnCommand::Prewrite)))
        }
        RequestCmd::Commit(ask) => {
            let ask = *ask;
            let commit = keys_of(ask.start_version, &ask.keys).map(|start_ts| {
                let commit_ts = Tso(ask.commit_version);
                TxnCommand::Commit { start_ts, keys: ask.keys, commit_ts }
            });
            (RequestKind::Commit, write(ask.context, commit))
        }
        RequestCmd::BatchRollback(ask) => {
            let ask = *ask;
            let rollback = keys_of(ask.start_version, &ask.keys)
                .map(|start_ts| TxnCommand::BatchRollback { start_ts, keys: ask.keys });
            (RequestKind::BatchRollback, write(ask.context, rollback))
        }
        RequestCmd::Cleanup(ask) => {
            let ask = *ask;
            let key = std::slice::from_ref(&ask.key);
            let cleanup = keys_of(ask.start_version, key).map(|start_ts| {
                let current_ts = Tso(ask.current_ts);
                TxnCommand::Cleanup { start_ts, key: ask.key, current_ts }
            });
            (RequestKind::Cleanup, write(ask.context, cleanup))
        }
        RequestCmd::TxnHeartBeat(ask) => {
            let ask = *ask;
            let key = std::slice::from_ref(&ask.primary_lock);
            let heart_beat = keys_of(ask.start_version, key).and_then(|start_ts| {
                let ttl_ms = lock_ttl_of(ask.advise_lock_ttl)?;
                Ok(TxnCommand::HeartBeat { start_ts, primary: ask.primary_lock, ttl_ms })
            });
            (RequestKind::HeartBeat, write(ask.context, heart_beat))
        }
        RequestCmd::CheckTxnStatus(mut ask) => {
            let context = ask.context.take();
            (
                RequestKind::CheckTxnStatus,
                patient(context, status_of(*ask).map(TxnCommand::CheckStatus), PATIENCE / 2),
            )
        }
        RequestCmd::CheckSecondaryLocks(ask) => {
            let ask = *ask;
            let check = keys_of(ask.start_version, &ask.keys)
                .map(|start_ts| TxnCommand::CheckSecondaries { start_ts, keys: ask.keys });
            (RequestKind::CheckSecondaryLocks, write(ask.context, check))
        }
        RequestCmd::ScanLock(ask) => {
            let scan = range_of(&ask.start_key, &ask.end_key).map(|range| TxnCommand::ScanLocks {
                max_ts: Tso(ask.max_version),
                range,
                limit: if ask.limit == 0 { usize::MAX } else { ask.limit as usize },
                max_bytes: MAX_READ_BYTES,
            });
            (RequestKind::ScanLock, write(ask.context, scan))
        }
        RequestCmd::ResolveLock(mut ask) => {
            let context = ask.context.take();
            let resolve =
                outcomes_of(&ask).map(|outcomes| TxnCommand::Resolve(outcomes, locked(&ask.keys)));
            (RequestKind::ResolveLock, write(context, resolve))
        }
        RequestCmd::PessimisticLock(mut ask) => {
            let (context, wait_ms) = (ask.context.take(), ask.wait_timeout);
            let lock = pessimistic_lock_of(*ask).map(TxnCommand::Lock);
            let patience = match u64::try_from(wait_ms) {
                Ok(0) => PATIENCE,
                Ok(wait_ms) => PATIENCE.min(Duration::from_millis(wait_ms)),
                Err(_) => Duration::ZERO,
            };
            (RequestKind::PessimisticLock, patient(context, lock, patience))
        }
        RequestCmd::PessimisticRollback(ask) => {
            let ask = *ask;
            let unlock = keys_of(ask.start_version, &ask.keys).map(|start_ts| TxnCommand::Unlock {
                start_ts,
                for_update_ts: Tso(ask.for_update_ts),
                locked: locked(&ask.keys),
            });
            (RequestKind::PessimisticRollback, write(ask.context, unlock))
        }
        RequestCmd::DeleteRange(ask) => {
            let range = match ask.notify_only {
                true => Err(MvccError::Invalid("DeleteRange with notify_only is not supported")),
                false => range_of(&ask.start_key, &ask.end_key),
            };
            (RequestKind::KvDeleteRange, write(ask.context, range.map(TxnCommand::DeleteRange)))
        }
        RequestCmd::RawGet(_)
        | RequestCmd::RawCas(_)
        | RequestCmd::RawGetKeyTtl(_)
        | RequestCmd::RawChecksum(_)
        | RequestCmd::Increment(_)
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
        | RequestCmd::Empty(_) => panic!("{asked:?} is not transactional"),
    }
}

fn range_of(start: &[u8], end: &[u8]) -> Result<KeyRange, MvccError> {
    check_bound(start)?;
    check_bound(end)?;
    Ok(encoded_range(start, end))
}

fn locked(keys: &[Bytes]) -> Locked {
    match keys {
        [] => Locked::all(),
        keys => Locked::Keys(keys.iter().map(|key| Key::new(key)).collect()),
    }
}

fn read(context: &TxnContext, read: TxnRead) -> Result<ClientRequest, RequestFailure> {
    keyspace::check_version(context.api_version)?;
    known::<IsolationLevel>("isolation_level", context.isolation_level)
        .map_err(|error| RequestFailure::Invalid(error.to_string()))?;
    let what = What::Transactional(read);
    what.check().map_err(CommandError::from)?;
    let mut context = region_context(context);
    // The timestamp decides what is read, so a stale read is a replica read. Neither is admitted
    // like a raw one, because only the leader knows about commits in flight.
    let follower = match context.replica_read || context.stale_read {
        true => FollowerRead::Allowed,
        false => FollowerRead::Forbidden,
    };
    (context.replica_read, context.stale_read) = (false, false);
    Ok(ClientRequest::Read(ReadRequest { follower, ..ReadRequest::new(context, what) }))
}

fn write(
    context: Option<TxnContext>,
    ask: Result<TxnCommand, MvccError>,
) -> Result<ClientRequest, RequestFailure> {
    patient(context, ask, Duration::ZERO)
}

fn patient(
    context: Option<TxnContext>,
    ask: Result<TxnCommand, MvccError>,
    patience: Duration,
) -> Result<ClientRequest, RequestFailure> {
    let context = context.unwrap_or_default();
    keyspace::check_version(context.api_version)?;
    let ask = ask.map_err(|error| RequestFailure::Invalid(error.to_string()))?;
    let mut transaction = TxnTask::new(region_context(&context), ask, patience);
    transaction.note_timestamps(&context.committed_locks);
    Ok(ClientRequest::Transaction(Box::new(transaction)))
}

/// Returns the response to a failed request, with a region error or a non-retryable message.
///
/// # Panics
/// The request is not transactional.
pub(super) fn refusal(
    kind: RequestKind,
    region_error: Option<Box<errorpb::Error>>,
    words: String,
) -> ResponseCmd {
    let region_error = region_error.map(route::rounded);
    let abort = || KeyError { abort: words.clone(), ..KeyError::default() };
    let error = (!words.is_empty()).then(abort);
    // The Rust client checks only the errors in pairs.
    let pairs = error.iter().map(|error| {
        let error = Some(Box::new(error.clone()));
        KvPair { error, ..KvPair::default() }
    });
    macro_rules! answer {
        ($kind:ident $($field:ident: $value:expr),*) => {{
            let mut answer = Box::<quorate_wire::kvrpcpb::$kind>::default();
            answer.region_error = region_error;
            $(answer.$field = $value;)*
            answer
        }};
    }
    match kind {
        RequestKind::TxnGet => ResponseCmd::Get(answer!(GetResponse error: error.map(Box::new))),
        RequestKind::TxnBatchGet => {
            ResponseCmd::BatchGet(answer!(BatchGetResponse pairs: pairs.collect(), error: error))
        }
        RequestKind::TxnScan => {
            ResponseCmd::Scan(answer!(ScanResponse pairs: pairs.collect(), error: error))
        }
        RequestKind::Prewrite => {
            ResponseCmd::Prewrite(answer!(PrewriteResponse errors: error.into_iter().collect()))
        }
        RequestKind::Commit => ResponseCmd::Commit(answer!(CommitResponse error: error)),
        RequestKind::BatchRollback => {
            ResponseCmd::BatchRollback(answer!(BatchRollbackResponse error: error))
        }
        RequestKind::Cleanup => ResponseCmd::Cleanup(answer!(CleanupResponse error: error)),
        RequestKind::HeartBeat => {
            ResponseCmd::TxnHeartBeat(answer!(TxnHeartBeatResponse error: error))
        }
        RequestKind::CheckTxnStatus => {
            ResponseCmd::CheckTxnStatus(answer!(CheckTxnStatusResponse error: error))
        }
        RequestKind::CheckSecondaryLocks => {
            ResponseCmd::CheckSecondaryLocks(answer!(CheckSecondaryLocksResponse error: error))
        }
        RequestKind::ScanLock => ResponseCmd::ScanLock(answer!(ScanLockResponse error: error)),
        RequestKind::ResolveLock => {
            ResponseCmd::ResolveLock(answer!(ResolveLockResponse error: error))
        }
        RequestKind::PessimisticLock => ResponseCmd::PessimisticLock(
            answer!(PessimisticLockResponse errors: error.into_iter().collect()),
        ),
        RequestKind::PessimisticRollback => ResponseCmd::PessimisticRollback(
            answer!(PessimisticRollbackResponse errors: error.into_iter().collect()),
        ),
        RequestKind::KvDeleteRange => {
            ResponseCmd::DeleteRange(answer!(DeleteRangeResponse error: words))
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
