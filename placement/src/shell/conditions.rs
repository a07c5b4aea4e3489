//! Receives other processes' reports of host problems, such as a full disk, and sends this member's
//! own reports.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_consensus::shell::Monitor;
use quorate_engine::EngineError;
use quorate_proto::wire::placement::conditions_client::ConditionsClient;
use quorate_proto::wire::placement::conditions_server::Conditions;
use quorate_proto::wire::placement::disk_latency_server::DiskLatency;
use quorate_proto::wire::placement::{
    CheckFinding, CheckFindingResponse, ConditionReport, ConditionReportResponse,
    DiskLatencyReport, DiskLatencyResponse,
};
use tokio::time::timeout;
use tonic::Request;

use super::GrpcResult;
use super::context::ServiceContext;

/// Free space below which the disk is reported as full. Unlike a store, a member keeps accepting
/// writes below it, because it writes little.
pub(super) const RESERVE_BYTES: u64 = 64 << 20;
/// Timeout for sending a report.
const RPC_TIMEOUT: Duration = Duration::from_secs(4);

/// Implements the `Conditions` and `DiskLatency` gRPC services.
pub(crate) struct ConditionsService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Conditions for ConditionsService {
    async fn record_check(
        &self,
        request: Request<CheckFinding>,
    ) -> GrpcResult<CheckFindingResponse> {
        self.0.handle(request).await
    }

    async fn report(
        &self,
        request: Request<ConditionReport>,
    ) -> GrpcResult<ConditionReportResponse> {
        self.0.handle(request).await
    }
}

#[tonic::async_trait]
impl DiskLatency for ConditionsService {
    async fn report(&self, request: Request<DiskLatencyReport>) -> GrpcResult<DiskLatencyResponse> {
        self.0.handle(request).await
    }
}

/// Reports this member's host problems to the leader. Never returns.
pub(super) async fn report_loop(context: Arc<ServiceContext>, monitor: Arc<Monitor>) {
    monitor.report_loop(|report| send(&context, report, true)).await;
}

/// Reports a fatal engine error to the other members, since the local log is no longer writable.
pub(super) async fn report_failure(context: &ServiceContext, monitor: &Monitor, why: &EngineError) {
    monitor.report_failure(why, |report| send(context, report, false)).await;
}

/// Reports the remaining incidents of a member that is about to give up its seat.
pub(super) async fn report_last(context: &ServiceContext, monitor: &Monitor) {
    monitor.report_before_exit(|report| send(context, report, true)).await;
}

/// Sends to all members concurrently: a member with a stalled disk may not know the current leader.
async fn send(context: &ServiceContext, report: ConditionReport, include_self: bool) -> bool {
    let report = &ConditionReport { cluster_id: context.cluster_id(), placement: true, ..report };
    let members: Vec<_> = context.local.members(&context.state.read()).cloned().collect();
    let calls = FuturesUnordered::new();
    for member in members {
        calls.push(async move {
            match member.id == context.local.me.id {
                true => include_self && context.execute(report.clone()).await.is_ok(),
                false => call(context, &member.address, report.clone()).await.is_some(),
            }
        });
    }
    timeout(RPC_TIMEOUT, calls.any(std::future::ready)).await.unwrap_or(false)
}

async fn call(context: &ServiceContext, address: &str, report: ConditionReport) -> Option<()> {
    let channel = context.security.dialer().dial(address).await.ok()?;
    ConditionsClient::new(channel).report(report).await.ok().map(drop)
}
