//! Implements TiKV's `Tikv` gRPC service: unary calls and `BatchCommands` streams.

use std::sync::Arc;

use quorate_consensus::node::listen::{Caller, LivePermissions};
use quorate_proto::access::AccessRole;
use quorate_proto::limits::BACKGROUND_PERCENT;
use quorate_wire::kvrpcpb::*;
use quorate_wire::tikvpb::BatchCommandsRequest;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_wire::tikvpb::tikv_server::Tikv;
use tonic::{Request, Response as Reply, Status, Streaming};

use super::Serving;
use super::stream::BatchStream;
use crate::budget::AnswerPlaces;

/// The gRPC service that clients call.
#[derive(Clone)]
pub(crate) struct TikvService {
    serving: Arc<Serving>,
}

impl TikvService {
    /// Creates the service on top of a store's request handler.
    pub(crate) fn new(serving: Arc<Serving>) -> Self {
        Self { serving }
    }

    /// Serves `UnsafeDestroyRange`. The store deletes the range with its own credentials, so the
    /// caller's permission for the whole range is checked here.
    async fn destroy(&self, caller: &Caller, ask: UnsafeDestroyRangeRequest) -> Result<(), String> {
        if let Err(denial) =
            caller.permissions().check_range(AccessRole::Write, &ask.start_key, &ask.end_key)
        {
            caller.security().denied(caller, &denial);
            return Err(denial.to_string());
        }
        self.serving.directory.check_cluster(ask.context.map_or(0, |it| it.cluster_id))?;
        self.serving.cluster.destroy_range(ask.start_key, ask.end_key).await
    }

    /// Returns the response memory quota of the request's connection.
    fn lines<T>(&self, request: &Request<T>) -> AnswerPlaces {
        let extensions = request.extensions();
        self.serving.budget().lines(extensions.get::<Caller>()).of_call(extensions.get().cloned())
    }
}

fn permissions<T>(request: &Request<T>) -> Result<LivePermissions, Status> {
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
                    let lines = self.lines(&request);
                    let from = &mut permissions(&request)?;
                    let asked = RequestCmd::$kind(request.into_inner());
                    match self.serving.call_from(&lines, Some(from), asked).await {
                        ResponseCmd::$kind(answer) => Ok(Reply::new(answer)),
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
                    let lines = self.lines(&request);
                    let from = &mut permissions(&request)?;
                    let asked = RequestCmd::$boxed_kind(Box::new(request.into_inner()));
                    match self.serving.call_from(&lines, Some(from), asked).await {
                        ResponseCmd::$boxed_kind(answer) => Ok(Reply::new(*answer)),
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
                let (_, extensions, ask) = request.into_parts();
                let removed = self.destroy(Caller::of(&extensions)?, ask).await;
                let error = removed.err().unwrap_or_default();
                Ok(Reply::new(UnsafeDestroyRangeResponse { region_error: None, error }))
            }

            async fn split_region(
                &self,
                request: Request<SplitRegionRequest>,
            ) -> Result<Reply<SplitRegionResponse>, Status> {
                let (_, extensions, ask) = request.into_parts();
                Ok(Reply::new(self.serving.split_region(Caller::of(&extensions)?, ask).await))
            }

            type BatchCommandsStream = BatchStream;

            async fn batch_commands(
                &self,
                request: Request<Streaming<BatchCommandsRequest>>,
            ) -> Result<Reply<BatchStream>, Status> {
                let lines = self.lines(&request);
                let from = permissions(&request)?;
                let percent = background_percent(&request)?;
                let stream = BatchStream::new(Arc::clone(&self.serving), request.into_inner());
                Ok(Reply::new(stream.of_connection(lines).limited_to(from).in_background(percent)))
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
