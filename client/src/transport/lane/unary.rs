//! Unary calls, for stores that do not support `BatchCommands`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use tonic::{Code, Request, Status};

use super::{Outcome, RequestCmd, StoreResponse, TikvClient};
use crate::{
    connection::{grpc::status_message, link::Link},
    transport::region_error::RegionError,
};

/// Sends one command as a unary call.
pub(super) async fn call(
    mut client: TikvClient<Link>,
    command: RequestCmd,
    deadline: Instant,
) -> Outcome {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return Outcome::Expired { sent: false };
    }
    // The gRPC deadline is slightly later, so that this timeout fires first.
    let response = tokio::time::timeout(left, dispatch(&mut client, command, left)).await;
    match response {
        Ok(Ok(response)) => Outcome::Response(response),
        Ok(Err(status)) => {
            let reason: Arc<str> = Arc::from(status_message(&status));
            match status.code() {
                // The server rejected the call without executing it, and would do so again.
                Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
                    let error = RegionError::Permanent(reason.to_string());
                    Outcome::Response(StoreResponse::Refused(Box::new(error)))
                }
                // The address may now belong to a server that is not a store, so try another peer.
                Code::Unimplemented => Outcome::NotSent(reason),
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
    client: &mut TikvClient<Link>,
    command: RequestCmd,
    left: Duration,
) -> Result<StoreResponse, Status> {
    fn with_timeout<T>(message: T, left: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(left + Duration::from_secs(1));
        request
    }
    Ok(StoreResponse::from(match command {
        RequestCmd::RawGet(m) => {
            ResponseCmd::RawGet(client.raw_get(with_timeout(m, left)).await?.into_inner())
        }
        RequestCmd::RawBatchGet(m) => ResponseCmd::RawBatchGet(
            client.raw_batch_get(with_timeout(m, left)).await?.into_inner(),
        ),
        RequestCmd::RawPut(m) => {
            ResponseCmd::RawPut(client.raw_put(with_timeout(m, left)).await?.into_inner())
        }
        RequestCmd::RawBatchPut(m) => ResponseCmd::RawBatchPut(
            client.raw_batch_put(with_timeout(m, left)).await?.into_inner(),
        ),
        RequestCmd::RawDelete(m) => {
            ResponseCmd::RawDelete(client.raw_delete(with_timeout(m, left)).await?.into_inner())
        }
        RequestCmd::RawBatchDelete(m) => ResponseCmd::RawBatchDelete(
            client.raw_batch_delete(with_timeout(m, left)).await?.into_inner(),
        ),
        RequestCmd::RawScan(m) => {
            ResponseCmd::RawScan(client.raw_scan(with_timeout(m, left)).await?.into_inner())
        }
        RequestCmd::RawDeleteRange(m) => ResponseCmd::RawDeleteRange(
            client.raw_delete_range(with_timeout(m, left)).await?.into_inner(),
        ),
        RequestCmd::RawBatchScan(m) => ResponseCmd::RawBatchScan(
            client.raw_batch_scan(with_timeout(m, left)).await?.into_inner(),
        ),
        RequestCmd::Get(m) => {
            ResponseCmd::Get(client.kv_get(with_timeout(*m, left)).await?.into_inner().into())
        }
        RequestCmd::Scan(m) => {
            ResponseCmd::Scan(client.kv_scan(with_timeout(*m, left)).await?.into_inner().into())
        }
        RequestCmd::Prewrite(m) => ResponseCmd::Prewrite(
            client.kv_prewrite(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::Commit(m) => {
            ResponseCmd::Commit(client.kv_commit(with_timeout(*m, left)).await?.into_inner().into())
        }
        RequestCmd::Cleanup(m) => ResponseCmd::Cleanup(
            client.kv_cleanup(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::BatchGet(m) => ResponseCmd::BatchGet(
            client.kv_batch_get(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::BatchRollback(m) => ResponseCmd::BatchRollback(
            client.kv_batch_rollback(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::ScanLock(m) => ResponseCmd::ScanLock(
            client.kv_scan_lock(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::ResolveLock(m) => ResponseCmd::ResolveLock(
            client.kv_resolve_lock(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::DeleteRange(m) => ResponseCmd::DeleteRange(
            client.kv_delete_range(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::PessimisticLock(m) => ResponseCmd::PessimisticLock(
            client.kv_pessimistic_lock(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::PessimisticRollback(m) => ResponseCmd::PessimisticRollback(
            client.kv_pessimistic_rollback(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::CheckTxnStatus(m) => ResponseCmd::CheckTxnStatus(
            client.kv_check_txn_status(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::TxnHeartBeat(m) => ResponseCmd::TxnHeartBeat(
            client.kv_txn_heart_beat(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::CheckSecondaryLocks(m) => ResponseCmd::CheckSecondaryLocks(
            client.kv_check_secondary_locks(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::RawCas(m) => ResponseCmd::RawCas(
            client.raw_compare_and_swap(with_timeout(*m, left)).await?.into_inner().into(),
        ),
        RequestCmd::RawGetKeyTtl(m) => ResponseCmd::RawGetKeyTtl(
            client.raw_get_key_ttl(with_timeout(m, left)).await?.into_inner(),
        ),
        RequestCmd::RawChecksum(m) => {
            ResponseCmd::RawChecksum(client.raw_checksum(with_timeout(m, left)).await?.into_inner())
        }
        RequestCmd::Empty(_)
        | RequestCmd::Gc(_)
        | RequestCmd::Coprocessor(_)
        | RequestCmd::RawCoprocessor(_)
        | RequestCmd::FlashbackToVersion(_)
        | RequestCmd::PrepareFlashbackToVersion(_)
        | RequestCmd::Flush(_)
        | RequestCmd::BufferBatchGet(_)
        | RequestCmd::Import(_)
        | RequestCmd::GetHealthFeedback(_)
        | RequestCmd::BroadcastTxnStatus(_)
        | RequestCmd::Increment(_)
        | RequestCmd::ExpiringIncrement(_)
        | RequestCmd::Operation(_)
        | RequestCmd::Watch(_)
        | RequestCmd::Once(_) => return Ok(StoreResponse::Unsupported),
    }))
}
