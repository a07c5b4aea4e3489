//! Unary calls, for stores that do not support `BatchCommands`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as Wire;
use tonic::{Code, Request, Status, transport::Channel};

use super::{Command, Outcome, StoreResponse, TikvClient, words};

/// Sends one command as a unary call.
pub(super) async fn call(
    mut client: TikvClient<Channel>,
    command: Command,
    deadline: Instant,
) -> Outcome {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return Outcome::Expired { sent: false };
    }
    // The gRPC deadline is slightly later, so that this timeout fires first.
    let answer = tokio::time::timeout(left, dispatch(&mut client, command, left)).await;
    match answer {
        Ok(Ok(answer)) => Outcome::Answer(answer),
        Ok(Err(status)) => {
            let reason = Arc::from(words(&status));
            match status.code() {
                // The server rejected the call without executing it.
                Code::Unimplemented
                | Code::InvalidArgument
                | Code::PermissionDenied
                | Code::Unauthenticated => Outcome::NotSent(reason),
                Code::DeadlineExceeded => Outcome::Expired { sent: true },
                Code::Ok
                | Code::Cancelled
                | Code::Unknown
                | Code::NotFound
                | Code::AlreadyExists
                | Code::ResourceExhausted
                | Code::FailedPrecondition
                | Code::Aborted
                | Code::OutOfRange
                | Code::Internal
                | Code::Unavailable
                | Code::DataLoss => Outcome::Lost(reason),
            }
        }
        Err(_) => Outcome::Expired { sent: true },
    }
}

async fn dispatch(
    client: &mut TikvClient<Channel>,
    command: Command,
    left: Duration,
) -> Result<StoreResponse, Status> {
    fn timed<T>(message: T, left: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(left + Duration::from_secs(1));
        request
    }
    Ok(StoreResponse::from(match command {
        Command::RawGet(m) => Wire::RawGet(client.raw_get(timed(m, left)).await?.into_inner()),
        Command::RawBatchGet(m) => {
            Wire::RawBatchGet(client.raw_batch_get(timed(m, left)).await?.into_inner())
        }
        Command::RawPut(m) => Wire::RawPut(client.raw_put(timed(m, left)).await?.into_inner()),
        Command::RawBatchPut(m) => {
            Wire::RawBatchPut(client.raw_batch_put(timed(m, left)).await?.into_inner())
        }
        Command::RawDelete(m) => {
            Wire::RawDelete(client.raw_delete(timed(m, left)).await?.into_inner())
        }
        Command::RawBatchDelete(m) => {
            Wire::RawBatchDelete(client.raw_batch_delete(timed(m, left)).await?.into_inner())
        }
        Command::RawScan(m) => Wire::RawScan(client.raw_scan(timed(m, left)).await?.into_inner()),
        Command::RawDeleteRange(m) => {
            Wire::RawDeleteRange(client.raw_delete_range(timed(m, left)).await?.into_inner())
        }
        Command::RawBatchScan(m) => {
            Wire::RawBatchScan(client.raw_batch_scan(timed(m, left)).await?.into_inner())
        }
        Command::Get(m) => Wire::Get(client.kv_get(timed(*m, left)).await?.into_inner().into()),
        Command::Scan(m) => Wire::Scan(client.kv_scan(timed(*m, left)).await?.into_inner().into()),
        Command::Prewrite(m) => {
            Wire::Prewrite(client.kv_prewrite(timed(*m, left)).await?.into_inner().into())
        }
        Command::Commit(m) => {
            Wire::Commit(client.kv_commit(timed(*m, left)).await?.into_inner().into())
        }
        Command::Cleanup(m) => {
            Wire::Cleanup(client.kv_cleanup(timed(*m, left)).await?.into_inner().into())
        }
        Command::BatchGet(m) => {
            Wire::BatchGet(client.kv_batch_get(timed(*m, left)).await?.into_inner().into())
        }
        Command::BatchRollback(m) => Wire::BatchRollback(
            client.kv_batch_rollback(timed(*m, left)).await?.into_inner().into(),
        ),
        Command::ScanLock(m) => {
            Wire::ScanLock(client.kv_scan_lock(timed(*m, left)).await?.into_inner().into())
        }
        Command::ResolveLock(m) => {
            Wire::ResolveLock(client.kv_resolve_lock(timed(*m, left)).await?.into_inner().into())
        }
        Command::DeleteRange(m) => {
            Wire::DeleteRange(client.kv_delete_range(timed(*m, left)).await?.into_inner().into())
        }
        Command::PessimisticLock(m) => Wire::PessimisticLock(
            client.kv_pessimistic_lock(timed(*m, left)).await?.into_inner().into(),
        ),
        Command::PessimisticRollback(m) => Wire::PessimisticRollback(
            client.kv_pessimistic_rollback(timed(*m, left)).await?.into_inner().into(),
        ),
        Command::CheckTxnStatus(m) => Wire::CheckTxnStatus(
            client.kv_check_txn_status(timed(*m, left)).await?.into_inner().into(),
        ),
        Command::TxnHeartBeat(m) => {
            Wire::TxnHeartBeat(client.kv_txn_heart_beat(timed(*m, left)).await?.into_inner().into())
        }
        Command::CheckSecondaryLocks(m) => Wire::CheckSecondaryLocks(
            client.kv_check_secondary_locks(timed(*m, left)).await?.into_inner().into(),
        ),
        Command::RawCas(m) => {
            Wire::RawCas(client.raw_compare_and_swap(timed(*m, left)).await?.into_inner().into())
        }
        Command::RawGetKeyTtl(m) => {
            Wire::RawGetKeyTtl(client.raw_get_key_ttl(timed(m, left)).await?.into_inner())
        }
        Command::RawChecksum(m) => {
            Wire::RawChecksum(client.raw_checksum(timed(m, left)).await?.into_inner())
        }
        Command::Empty(_)
        | Command::Increment(_)
        | Command::Operation(_)
        | Command::Watch(_)
        | Command::Once(_) => return Ok(StoreResponse::Nothing),
    }))
}
