//! The cluster status: the leader's view, plus health probes of the other members.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::identity::Recipient;
use quorate_proto::metadata::{MAX_WAIT_MS, number};
use quorate_proto::wire::access::access_client::AccessClient;
use quorate_proto::wire::access::{TransportRequest, TransportStatus};
use quorate_proto::wire::health::HealthCheckRequest;
use quorate_proto::wire::health::health_check_response::ServingStatus;
use quorate_proto::wire::health::health_client::HealthClient;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement::resilience_client::ResilienceClient;
use quorate_proto::wire::placement::resilience_server::Resilience;
use quorate_proto::{NodeId, StoreId};
use quorate_server::build_info;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::GrpcResult;
use super::context::ServiceContext;
use crate::core::cluster::stores::StoreState;
use crate::core::driver::requests::readiness::CheckReadiness;
use crate::core::driver::requests::resilience::MeasureResilience;
use crate::core::health::links;

/// Timeout for probing another member, unless the caller has less time.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a status request.
///
/// # Errors
/// Fails if this member is not the leader.
pub(crate) async fn status(
    context: &ServiceContext,
    metadata: &MetadataMap,
) -> Result<wire::StatusResponse, Status> {
    Ok(measure(context, metadata).await?.status.unwrap_or_default())
}

/// Tracks which members' heartbeats this member misses.
pub(crate) async fn track_links(context: &ServiceContext) -> Infallible {
    loop {
        tokio::time::sleep(links::TICK_INTERVAL).await;
        let unheard = context.raft_node().map(|it| it.unreachable_nodes()).unwrap_or_default();
        context.links.lock().tick(&unheard);
    }
}

/// The service that returns the status together with how many failures the cluster can tolerate.
pub(crate) struct ResilienceService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Resilience for ResilienceService {
    async fn measure(
        &self,
        request: Request<wire::ResilienceRequest>,
    ) -> GrpcResult<wire::ResilienceResponse> {
        measure(&self.0, request.metadata()).await.map(Response::new)
    }

    async fn readiness(
        &self,
        request: Request<wire::ReadinessRequest>,
    ) -> GrpcResult<wire::ReadinessResponse> {
        self.0.handle(request.map(CheckReadiness::from)).await
    }

    async fn links(&self, _: Request<wire::LinksRequest>) -> GrpcResult<wire::LinksResponse> {
        Ok(Response::new(own_links(&self.0)))
    }

    async fn build(&self, _: Request<wire::BuildRequest>) -> GrpcResult<wire::ProcessBuild> {
        Ok(Response::new(own_build()))
    }
}

async fn measure(
    context: &ServiceContext,
    metadata: &MetadataMap,
) -> Result<wire::ResilienceResponse, Status> {
    let mut response = context.execute(MeasureResilience::default()).await?;
    if let Some(status) = &mut response.status {
        let max_wait = number(metadata, MAX_WAIT_MS).map_or(RPC_TIMEOUT, Duration::from_millis);
        let (builds, views) = probe_members(context, status, max_wait.min(RPC_TIMEOUT)).await;
        response.builds.extend(builds);
        response.broken_links.extend(links::of_members(status, &views));
        status.conditions.extend(links::condition(&response.broken_links));
    }
    Ok(response)
}

fn own_links(context: &ServiceContext) -> wire::LinksResponse {
    let heard = context.raft_node().map(|it| it.heard_nodes()).unwrap_or_default();
    let state = context.state.read();
    context.links.lock().view(&heard, state.stores().keys().copied())
}

fn own_build() -> wire::ProcessBuild {
    let (version, commit) = (build_info::VERSION.to_owned(), build_info::commit().to_owned());
    wire::ProcessBuild { process: String::new(), version, commit }
}

/// A member's report about itself. An optional part is missing if its call has failed.
#[derive(Default)]
struct MemberProbe {
    is_healthy: bool,
    transport: Option<TransportStatus>,
    build: Option<wire::ProcessBuild>,
    links: Option<wire::LinksResponse>,
}

/// Adds the other members' health, and the TLS status of members and stores, to `status`. Returns
/// the members' versions, and their views of their links by member id.
async fn probe_members(
    context: &ServiceContext,
    status: &mut wire::StatusResponse,
    timeout: Duration,
) -> (Vec<wire::ProcessBuild>, BTreeMap<u64, wire::LinksResponse>) {
    let members = status.members.iter_mut().map(|member| async move {
        let MemberProbe { is_healthy, transport, build, links } = match member.leader {
            true => MemberProbe {
                is_healthy: true,
                transport: Some(context.security.status()),
                build: Some(own_build()),
                links: Some(own_links(context)),
            },
            false => {
                let result = tokio::time::timeout(timeout, probe(context, member)).await;
                result.ok().flatten().unwrap_or_default()
            }
        };
        member.healthy &= is_healthy;
        (
            transport.map(|it| TransportStatus { process: member.name.clone(), ..it }),
            build.map(|it| wire::ProcessBuild { process: member.name.clone(), ..it }),
            links.map(|it| (member.id, it)),
        )
    });
    let (transports, builds, views): (Vec<_>, Vec<_>, Vec<_>) =
        join_all(members).await.into_iter().collect();
    status.transports = transports.into_iter().flatten().collect();
    let reported = context.transports.borrow();
    let left = StoreState::Left.name();
    let reporting = status.stores.iter().filter(|it| it.last.is_some() && it.state != left);
    status.transports.extend(reporting.filter_map(|entry| {
        let store = StoreId(entry.store.as_ref()?.id);
        Some(TransportStatus { process: store.to_string(), ..reported.get(&store)?.clone() })
    }));
    (builds.into_iter().flatten().collect(), views.into_iter().flatten().collect())
}

/// Queries a member's health, TLS status, version and links.
async fn probe(context: &ServiceContext, member: &wire::MemberStatus) -> Option<MemberProbe> {
    let recipient = Recipient::member(context.cluster_id(), NodeId(member.id));
    let channel = context.security.dialer().dial(&member.address).await.ok()?;
    let mut resilience = ResilienceClient::new(channel.clone());
    let mut links = resilience.clone();
    let (mut health, mut access) = (HealthClient::new(channel.clone()), AccessClient::new(channel));
    let (health, transport, build, links) = tokio::join!(
        health.check(recipient.request(HealthCheckRequest::default())),
        access.transport(TransportRequest {}),
        resilience.build(wire::BuildRequest {}),
        links.links(wire::LinksRequest {})
    );
    Some(MemberProbe {
        is_healthy: health.ok()?.into_inner().status() == ServingStatus::Serving,
        transport: transport.ok().map(Response::into_inner),
        build: build.ok().map(Response::into_inner),
        links: links.ok().map(Response::into_inner),
    })
}
