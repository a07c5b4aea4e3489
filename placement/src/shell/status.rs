//! The cluster status: the leader's view, plus health probes of the other members.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::StoreId;
use quorate_server::build_info;
use quorate_wire::access::{TransportRequest, TransportStatus, access_client::AccessClient};
use quorate_wire::health::health_client::HealthClient;
use quorate_wire::health::{HealthCheckRequest, health_check_response::ServingStatus};
use quorate_wire::placement as wire;
use quorate_wire::placement::resilience_client::ResilienceClient;
use quorate_wire::placement::resilience_server::Resilience;
use tonic::{Request, Response, Status};

use super::GrpcResult;
use super::context::ServiceContext;
use crate::core::cluster::stores::StoreState;
use crate::core::driver::requests::resilience::MeasureResilience;

/// Timeout for probing another member.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a status request.
///
/// # Errors
/// Fails if this member is not the leader.
pub(crate) async fn status(context: &ServiceContext) -> Result<wire::StatusResponse, Status> {
    let mut status =
        context.execute(MeasureResilience::default()).await?.status.unwrap_or_default();
    probe_members(context, &mut status).await;
    Ok(status)
}

/// The service that returns the status together with how many failures the cluster can tolerate.
pub(crate) struct ResilienceService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Resilience for ResilienceService {
    async fn measure(
        &self,
        _: Request<wire::ResilienceRequest>,
    ) -> GrpcResult<wire::ResilienceResponse> {
        let mut response = self.0.execute(MeasureResilience::default()).await?;
        if let Some(status) = &mut response.status {
            response.builds.extend(probe_members(&self.0, status).await);
        }
        Ok(Response::new(response))
    }

    async fn build(&self, _: Request<wire::BuildRequest>) -> GrpcResult<wire::ProcessBuild> {
        Ok(Response::new(own_build()))
    }
}

fn own_build() -> wire::ProcessBuild {
    let (version, commit) = (build_info::VERSION.to_owned(), build_info::commit().to_owned());
    wire::ProcessBuild { process: String::new(), version, commit }
}

/// A member's report about itself. An older release omits the optional parts.
#[derive(Default)]
struct MemberProbe {
    is_healthy: bool,
    transport: Option<TransportStatus>,
    build: Option<wire::ProcessBuild>,
}

/// Adds the other members' health, and the TLS status of members and stores, to `status`. Returns
/// the members' versions.
async fn probe_members(
    context: &ServiceContext,
    status: &mut wire::StatusResponse,
) -> Vec<wire::ProcessBuild> {
    let members = status.members.iter_mut().map(|member| async move {
        let MemberProbe { is_healthy, transport, build } = match member.leader {
            true => MemberProbe {
                is_healthy: true,
                transport: Some(context.security.status()),
                build: Some(own_build()),
            },
            false => {
                let result =
                    tokio::time::timeout(RPC_TIMEOUT, probe(context, &member.address)).await;
                result.ok().flatten().unwrap_or_default()
            }
        };
        member.healthy &= is_healthy;
        (
            transport.map(|it| TransportStatus { process: member.name.clone(), ..it }),
            build.map(|it| wire::ProcessBuild { process: member.name.clone(), ..it }),
        )
    });
    let (transports, builds): (Vec<_>, Vec<_>) = join_all(members).await.into_iter().unzip();
    status.transports = transports.into_iter().flatten().collect();
    let reported = context.transports.borrow();
    let left = StoreState::Left.name();
    let reporting = status.stores.iter().filter(|it| it.last.is_some() && it.state != left);
    status.transports.extend(reporting.filter_map(|entry| {
        let store = StoreId(entry.store.as_ref()?.id);
        Some(TransportStatus { process: store.to_string(), ..reported.get(&store)?.clone() })
    }));
    builds.into_iter().flatten().collect()
}

/// Queries a member's health, TLS status and version.
async fn probe(context: &ServiceContext, address: &str) -> Option<MemberProbe> {
    let channel = context.security.dialer().dial(address).await.ok()?;
    let mut resilience = ResilienceClient::new(channel.clone());
    let (mut health, mut access) = (HealthClient::new(channel.clone()), AccessClient::new(channel));
    let (health, transport, build) = tokio::join!(
        health.check(HealthCheckRequest::default()),
        access.transport(TransportRequest {}),
        resilience.build(wire::BuildRequest {})
    );
    Some(MemberProbe {
        is_healthy: health.ok()?.into_inner().status() == ServingStatus::Serving,
        transport: transport.ok().map(Response::into_inner),
        build: build.ok().map(Response::into_inner),
    })
}
