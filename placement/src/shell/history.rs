//! The `History` gRPC service, and this member's report that it runs on an accepted older copy.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::shell::ACCEPTED_STALE_KEY;
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::wire::placement::history_client::HistoryClient;
use quorate_proto::wire::placement::history_server::{History, HistoryServer};
use quorate_proto::wire::placement::{ForkRequest, ForkResponse, HistoryRequest, HistoryResponse};
use tokio::time::{sleep, timeout};
use tonic::Request;

use super::GrpcResult;
use super::context::ServiceContext;

/// Timeout of one attempt to report an accepted copy, and the pause before the next.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(100);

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

/// Has the leader record that this member has accepted an older copy, if it has. Returns only if
/// the engine fails.
pub(super) async fn report_copy(
    context: &ServiceContext,
    engine: &Arc<dyn Engine>,
) -> Result<Infallible, EngineError> {
    if engine.get(Cf::Meta, ACCEPTED_STALE_KEY)?.is_some_and(|time| !time.is_empty()) {
        while !matches!(timeout(REPORT_TIMEOUT, send_fork(context)).await, Ok(Some(_))) {
            sleep(RETRY_DELAY).await;
        }
        let (engine, mut batch) = (Arc::clone(engine), WriteBatch::new());
        batch.delete(Cf::Meta, ACCEPTED_STALE_KEY);
        // If the task is cancelled, the next start repeats the report.
        tokio::task::spawn_blocking(move || engine.write_synced(batch)).await.unwrap_or(Ok(()))?;
    }
    std::future::pending().await
}

async fn send_fork(context: &ServiceContext) -> Option<ForkResponse> {
    let request = ForkRequest { cluster_id: context.cluster_id(), is_member: true };
    let leader = context.with_driver(|driver, state, _| driver.leader(state))?;
    if leader.id == context.local.me.id {
        return context.execute(request).await.ok();
    }
    let channel = context.security.dialer().dial(&leader.address).await.ok()?;
    Some(HistoryClient::new(channel).fork(request).await.ok()?.into_inner())
}
