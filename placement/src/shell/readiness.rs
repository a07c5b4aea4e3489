//! Asks the leader whether this member is ready.

use quorate_proto::wire::placement::ReadinessRequest;
use quorate_proto::wire::placement::resilience_client::ResilienceClient;
use quorate_server::status::RaftStart;
use tonic::Response;

use super::context::ServiceContext;
use crate::core::driver::requests::readiness::CheckReadiness;

/// Returns the leader's verdict.
pub(super) async fn check(context: &ServiceContext, start: RaftStart) -> Result<(), String> {
    let unheard = context.raft_node().map(|it| it.unreachable_nodes()).unwrap_or_default();
    let request = ReadinessRequest {
        cluster_id: context.cluster_id(),
        member_id: context.local.me.id.0,
        unheard_member_ids: unheard.iter().map(|id| id.0).collect(),
        ..start.request()
    };
    let leader = context.with_driver(|driver, state, _| driver.leader(state));
    let leader = leader.ok_or("no placement leader is known")?;
    let response = if leader.id == context.local.me.id {
        context.execute(CheckReadiness::from(request)).await.map(Response::new)
    } else {
        let channel = context.security.dialer().dial(&leader.address).await;
        let channel = channel.map_err(|error| format!("cannot reach {}: {error}", leader.name))?;
        ResilienceClient::new(channel).readiness(request).await
    };
    let reason = response.map_err(|status| status.message().to_owned())?.into_inner().reason;
    if reason.is_empty() { Ok(()) } else { Err(reason) }
}
