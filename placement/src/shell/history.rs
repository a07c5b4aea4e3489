//! The `History` gRPC service.

use std::sync::Arc;

use quorate_wire::placement::history_server::{History, HistoryServer};
use quorate_wire::placement::{ForkRequest, ForkResponse, HistoryRequest, HistoryResponse};
use tonic::Request;

use super::GrpcResult;
use super::context::ServiceContext;

/// Implements the `History` gRPC service.
pub(super) struct HistoryService(Arc<ServiceContext>);

pub(super) fn server(context: &Arc<ServiceContext>) -> HistoryServer<HistoryService> {
    HistoryServer::new(HistoryService(Arc::clone(context)))
}

#[tonic::async_trait]
impl History for HistoryService {
    async fn get(&self, request: Request<HistoryRequest>) -> GrpcResult<HistoryResponse> {
        self.0.handle(request).await
    }

    async fn fork(&self, request: Request<ForkRequest>) -> GrpcResult<ForkResponse> {
        self.0.handle(request).await
    }
}
