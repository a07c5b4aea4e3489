//! Implements TiKV's `Tikv` gRPC service: unary calls and `BatchCommands` streams.

use std::sync::Arc;
use std::time::Instant;

use quorate_proto::access::AccessRole;
use quorate_proto::identity::UPTIME_HEADER;
use quorate_proto::limits::BACKGROUND_PERCENT;
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::tikvpb::BatchCommandsRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::tikv_server::Tikv;
use quorate_server::inbound::RequestStream;
use quorate_server::listen::{Caller, LivePermissions};
use tonic::{Request, Response as Reply, Status, Streaming};

use super::RequestHandler;
use super::rust_client::is_rust_client;
use super::stream::BatchStream;
use crate::core::execution::result::RequestFailure;
use crate::core::request::keyspace;
use crate::shell::in_flight::budget::ResponseQuota;

/// The gRPC service that clients call.
#[derive(Clone)]
pub(crate) struct TikvService {
    handler: Arc<RequestHandler>,
    started_at: Instant,
}

impl TikvService {
    /// Creates the service on top of a store's request handler.
    pub(crate) fn new(handler: Arc<RequestHandler>) -> Self {
        Self { handler, started_at: Instant::now() }
    }

    /// Serves `UnsafeDestroyRange`. The store deletes the range with its own credentials, so the
    /// caller's permission for the whole range is checked here.
    async fn destroy_range(
        &self,
        caller: &Caller,
        mut request: UnsafeDestroyRangeRequest,
    ) -> Result<(), String> {
        keyspace::clamp_destroyed_range(&mut request);
        if let Err(denial) = caller.permissions().check_range(
            AccessRole::Write,
            &request.start_key,
            &request.end_key,
        ) {
            caller.security().record_denial(caller, &denial);
            return Err(denial.to_string());
        }
        let context = request.context.unwrap_or_default();
        if let Err(RequestFailure::Invalid(reason)) = keyspace::check_version(context.api_version) {
            return Err(reason);
        }
        self.handler.directory.check_cluster(context.cluster_id)?;
        self.handler.cluster.destroy_range(request.start_key, request.end_key).await
    }
}

impl RequestHandler {
    /// Returns the response memory quota of the request's connection.
    pub(super) fn response_quota<T>(&self, request: &Request<T>) -> ResponseQuota {
        let extensions = request.extensions();
        self.budget.quota(extensions.get::<Caller>()).for_call(extensions.get().cloned())
    }
}

pub(super) fn permissions<T>(request: &Request<T>) -> Result<LivePermissions, Status> {
    Caller::of(request.extensions()).cloned().map(LivePermissions::new)
}

fn background_percent<T>(request: &Request<T>) -> Result<Option<u8>, Status> {
    let Some(value) = request.metadata().get(BACKGROUND_PERCENT) else { return Ok(None) };
    match value.to_str().ok().and_then(|text| text.parse().ok()) {
        Some(percent @ 1..=100) => Ok(Some(percent)),
        Some(_) | None => Err(Status::invalid_argument(format!(
            "{BACKGROUND_PERCENT} takes a number from 1 to 100"
        ))),
    }
}

/// Implements `Tikv`. Each unary method wraps its request in the `BatchCommands` enum, and unwraps
/// the response.
macro_rules! calls {
    (
        $($name:ident $kind:ident $request:ident $response:ident,)*
        ; $($boxed:ident $boxed_kind:ident $boxed_request:ident $boxed_response:ident,)*
    ) => {
        #[tonic::async_trait]
        impl Tikv for TikvService {
            $(
                async fn $name(
                    &self,
                    request: Request<$request>,
                ) -> Result<Reply<$response>, Status> {
                    let quota = self.handler.response_quota(&request);
                    let caller_permissions = &mut permissions(&request)?;
                    let command = RequestCmd::$kind(request.into_inner());
                    match self.handler.serve_unary(&quota, Some(caller_permissions), command).await {
                        ResponseCmd::$kind(response) => Ok(Reply::new(response)),
                        // A response always has the same kind as its request.
                        _ => Err(Status::internal(
                            "response type does not match the request; report this as a bug",
                        )),
                    }
                }
            )*

            $(
                async fn $boxed(
                    &self,
                    request: Request<$boxed_request>,
                ) -> Result<Reply<$boxed_response>, Status> {
                    let quota = self.handler.response_quota(&request);
                    let caller_permissions = &mut permissions(&request)?;
                    let (handler, is_rust_client) = (&self.handler, is_rust_client(&request));
                    let command = RequestCmd::$boxed_kind(Box::new(request.into_inner()));
                    let response = match is_rust_client {
                        true => handler.serve_rust_client(&quota, caller_permissions, command).await,
                        false => handler.serve_unary(&quota, Some(caller_permissions), command).await,
                    };
                    match response {
                        ResponseCmd::$boxed_kind(response) => Ok(Reply::new(*response)),
                        _ => Err(Status::internal(
                            "response type does not match the request; report this as a bug",
                        )),
                    }
                }
            )*

            async fn unsafe_destroy_range(
                &self,
                request: Request<UnsafeDestroyRangeRequest>,
            ) -> Result<Reply<UnsafeDestroyRangeResponse>, Status> {
                let (_, extensions, request) = request.into_parts();
                let removed = self.destroy_range(Caller::of(&extensions)?, request).await;
                let error = removed.err().unwrap_or_default();
                Ok(Reply::new(UnsafeDestroyRangeResponse { region_error: None, error }))
            }

            async fn split_region(
                &self,
                request: Request<SplitRegionRequest>,
            ) -> Result<Reply<SplitRegionResponse>, Status> {
                let (_, extensions, request) = request.into_parts();
                Ok(Reply::new(self.handler.split_region(Caller::of(&extensions)?, request).await))
            }

            type BatchCommandsStream = BatchStream;

            async fn batch_commands(
                &self,
                request: Request<Streaming<BatchCommandsRequest>>,
            ) -> Result<Reply<BatchStream>, Status> {
                let quota = self.handler.response_quota(&request);
                let caller_permissions = permissions(&request)?;
                let percent = background_percent(&request)?;
                let (_, extensions, messages) = request.into_parts();
                let messages = RequestStream::new(&extensions, messages);
                let stream = BatchStream::new(Arc::clone(&self.handler), messages);
                let stream = stream.with_quota(quota).with_permissions(caller_permissions);
                let mut reply = Reply::new(stream.with_background_share(percent));
                let uptime_ms = self.started_at.elapsed().as_millis() as u64;
                reply.metadata_mut().insert(UPTIME_HEADER, uptime_ms.into());
                Ok(reply)
            }
        }
    };
}

calls! {
    raw_get RawGet RawGetRequest RawGetResponse,
    raw_batch_get RawBatchGet RawBatchGetRequest RawBatchGetResponse,
    raw_put RawPut RawPutRequest RawPutResponse,
    raw_batch_put RawBatchPut RawBatchPutRequest RawBatchPutResponse,
    raw_delete RawDelete RawDeleteRequest RawDeleteResponse,
    raw_batch_delete RawBatchDelete RawBatchDeleteRequest RawBatchDeleteResponse,
    raw_delete_range RawDeleteRange RawDeleteRangeRequest RawDeleteRangeResponse,
    raw_scan RawScan RawScanRequest RawScanResponse,
    raw_batch_scan RawBatchScan RawBatchScanRequest RawBatchScanResponse,
    raw_get_key_ttl RawGetKeyTtl RawGetKeyTtlRequest RawGetKeyTtlResponse,
    raw_checksum RawChecksum RawChecksumRequest RawChecksumResponse,
    ;
    raw_compare_and_swap RawCas RawCasRequest RawCasResponse,
    kv_get Get GetRequest GetResponse,
    kv_scan Scan ScanRequest ScanResponse,
    kv_prewrite Prewrite PrewriteRequest PrewriteResponse,
    kv_pessimistic_lock PessimisticLock PessimisticLockRequest PessimisticLockResponse,
    kv_pessimistic_rollback PessimisticRollback PessimisticRollbackRequest PessimisticRollbackResponse,
    kv_txn_heart_beat TxnHeartBeat TxnHeartBeatRequest TxnHeartBeatResponse,
    kv_check_txn_status CheckTxnStatus CheckTxnStatusRequest CheckTxnStatusResponse,
    kv_check_secondary_locks CheckSecondaryLocks CheckSecondaryLocksRequest CheckSecondaryLocksResponse,
    kv_commit Commit CommitRequest CommitResponse,
    kv_cleanup Cleanup CleanupRequest CleanupResponse,
    kv_batch_get BatchGet BatchGetRequest BatchGetResponse,
    kv_batch_rollback BatchRollback BatchRollbackRequest BatchRollbackResponse,
    kv_scan_lock ScanLock ScanLockRequest ScanLockResponse,
    kv_resolve_lock ResolveLock ResolveLockRequest ResolveLockResponse,
    kv_delete_range DeleteRange DeleteRangeRequest DeleteRangeResponse,
}
