//! Reports of what is wrong with a machine: those that come in, and this member's own.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_consensus::engine::EngineError;
use quorate_consensus::node::Monitor;
use quorate_proto::wire::placement::conditions_client::ConditionsClient;
use quorate_proto::wire::placement::conditions_server::Conditions;
use quorate_proto::wire::placement::{ConditionReport, ConditionReportResponse};
use tokio::time::timeout;
use tonic::Request;

use super::GrpcResult;
use super::cluster::ServiceContext;

/// With less free, a member's disk is full. It writes little, and refuses nothing for that.
pub(super) const RESERVE_BYTES: u64 = 64 << 20;
/// How long a report may take.
const PATIENCE: Duration = Duration::from_secs(4);

/// The service.
pub(crate) struct ConditionsService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Conditions for ConditionsService {
    async fn report(
        &self,
        request: Request<ConditionReport>,
    ) -> GrpcResult<ConditionReportResponse> {
        self.0.answer(request).await
    }
}

/// Tells the leader whatever there is to tell. Never ends.
pub(super) async fn keep_reporting(cluster: Arc<ServiceContext>, monitor: Arc<Monitor>) {
    monitor.keep_reporting(|report| send(&cluster, report, true)).await;
}

/// Tells the other members why this one ends: its own log takes nothing any more.
pub(super) async fn report_failure(cluster: &ServiceContext, monitor: &Monitor, why: &EngineError) {
    monitor.report_failure(why, |report| send(cluster, report, false)).await;
}

/// To all members at once: one whose disk hangs does not learn who leads by now.
async fn send(cluster: &ServiceContext, report: ConditionReport, may_lead: bool) -> bool {
    let report = &ConditionReport { cluster_id: cluster.cluster_id(), placement: true, ..report };
    let members: Vec<_> = cluster.local.members(&cluster.state.read()).cloned().collect();
    let calls = FuturesUnordered::new();
    for member in members {
        calls.push(async move {
            match member.id == cluster.local.me.id {
                true => may_lead && cluster.ask(report.clone()).await.is_ok(),
                false => call(cluster, &member.address, report.clone()).await.is_some(),
            }
        });
    }
    timeout(PATIENCE, calls.any(std::future::ready)).await.unwrap_or(false)
}

async fn call(cluster: &ServiceContext, address: &str, report: ConditionReport) -> Option<()> {
    let channel = cluster.security.dialer().dial(address).await.ok()?;
    ConditionsClient::new(channel).report(report).await.ok().map(drop)
}
