//! The gRPC service of clients: single calls, and batched streams.

use std::sync::Arc;

use quorate_consensus::node::listen::Caller;
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::tikvpb::BatchCommandsRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as Asked;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as Response;
use quorate_proto::wire::tikvpb::tikv_server::Tikv;
use tonic::{Request, Response as Reply, Status, Streaming};

use super::Serving;
use super::stream::BatchStream;
use crate::budget::AnswerPlaces;

/// What clients call.
#[derive(Clone)]
pub(crate) struct TikvService {
    serving: Arc<Serving>,
}

impl TikvService {
    /// The service of a store.
    pub(crate) fn new(serving: Arc<Serving>) -> Self {
        Self { serving }
    }

    /// The room of the connection that this came on.
    fn lines<T>(&self, request: &Request<T>) -> AnswerPlaces {
        self.serving.budget().lines(request.extensions().get::<Caller>())
    }
}

/// The service. A call's own answer is taken out of the answer of any request.
macro_rules! calls {
    (
        $($name:ident $kind:ident $request:ident $response:ident,)*
        ; $($txn:ident $txn_kind:ident $txn_request:ident $txn_response:ident,)*
    ) => {
        #[tonic::async_trait]
        impl Tikv for TikvService {
            $(
                async fn $name(
                    &self,
                    request: Request<$request>,
                ) -> Result<Reply<$response>, Status> {
                    let lines = self.lines(&request);
                    let asked = Asked::$kind(request.into_inner());
                    match self.serving.call_from(&lines, asked).await {
                        Response::$kind(answer) => Ok(Reply::new(answer)),
                        // Every request is answered in its own kind.
                        _ => Err(Status::internal(
                            "a request was answered as another kind; report this",
                        )),
                    }
                }
            )*

            $(
                async fn $txn(
                    &self,
                    request: Request<$txn_request>,
                ) -> Result<Reply<$txn_response>, Status> {
                    let lines = self.lines(&request);
                    let asked = Asked::$txn_kind(Box::new(request.into_inner()));
                    match self.serving.call_from(&lines, asked).await {
                        Response::$txn_kind(answer) => Ok(Reply::new(*answer)),
                        _ => Err(Status::internal(
                            "a request was answered as another kind; report this",
                        )),
                    }
                }
            )*

            async fn unsafe_destroy_range(
                &self,
                request: Request<UnsafeDestroyRangeRequest>,
            ) -> Result<Reply<UnsafeDestroyRangeResponse>, Status> {
                let request = request.into_inner();
                let removed =
                    self.serving.cluster.destroy_range(request.start_key, request.end_key).await;
                let error = removed.err().unwrap_or_default();
                Ok(Reply::new(UnsafeDestroyRangeResponse { region_error: None, error }))
            }

            type BatchCommandsStream = BatchStream;

            async fn batch_commands(
                &self,
                request: Request<Streaming<BatchCommandsRequest>>,
            ) -> Result<Reply<BatchStream>, Status> {
                let lines = self.lines(&request);
                let stream = BatchStream::new(Arc::clone(&self.serving), request.into_inner());
                Ok(Reply::new(stream.of_connection(lines)))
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
    ;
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
