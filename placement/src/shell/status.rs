//! How the cluster is: what the leader knows, and whether the other members are well.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::StoreId;
use quorate_proto::wire::access::{TransportRequest, TransportStatus, access_client::AccessClient};
use quorate_proto::wire::health::health_client::HealthClient;
use quorate_proto::wire::health::{HealthCheckRequest, health_check_response::ServingStatus};
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement::resilience_server::Resilience;
use tonic::{Request, Response, Status};

use super::GrpcResult;
use super::cluster::ServiceContext;

/// How long another member may take to say that it is well.
const PATIENCE: Duration = Duration::from_secs(1);

/// The answer to a request for the status.
///
/// # Errors
/// This member does not lead.
pub(crate) async fn status(
    cluster: &ServiceContext,
    request: wire::StatusRequest,
) -> Result<wire::StatusResponse, Status> {
    let mut status = cluster.ask(request).await?;
    probe_members(cluster, &mut status).await;
    Ok(status)
}

/// The service that adds the tolerated failures to the status.
pub(crate) struct ResilienceService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Resilience for ResilienceService {
    async fn measure(
        &self,
        request: Request<wire::ResilienceRequest>,
    ) -> GrpcResult<wire::ResilienceResponse> {
        let mut response = self.0.ask(request.into_inner()).await?;
        if let Some(status) = &mut response.status {
            probe_members(&self.0, status).await;
        }
        Ok(Response::new(response))
    }
}

/// Adds the health of the other members' processes, and the state of TLS.
async fn probe_members(cluster: &ServiceContext, status: &mut wire::StatusResponse) {
    let members = status.members.iter_mut().map(|member| async move {
        let (is_well, transport) = match member.leader {
            true => (true, Some(cluster.security.status())),
            false => {
                let asked = tokio::time::timeout(PATIENCE, ask(cluster, &member.address)).await;
                asked.ok().flatten().unwrap_or_default()
            }
        };
        member.healthy &= is_well;
        Some(TransportStatus { process: member.name.clone(), ..transport? })
    });
    status.transports = join_all(members).await.into_iter().flatten().collect();
    let told = cluster.transports.borrow();
    let reporting = status.stores.iter().filter(|it| it.last.is_some() && it.state != "Left");
    status.transports.extend(reporting.filter_map(|entry| {
        let store = StoreId(entry.store.as_ref()?.id);
        Some(TransportStatus { process: store.to_string(), ..told.get(&store)?.clone() })
    }));
}

/// Asks a member whether it is well, and about its TLS, of which an older one says nothing.
async fn ask(cluster: &ServiceContext, address: &str) -> Option<(bool, Option<TransportStatus>)> {
    let channel = cluster.security.dialer().dial(address).await.ok()?;
    let (mut health, mut access) = (HealthClient::new(channel.clone()), AccessClient::new(channel));
    let (health, transport) = tokio::join!(
        health.check(HealthCheckRequest::default()),
        access.transport(TransportRequest {})
    );
    let is_well = health.ok()?.into_inner().status() == ServingStatus::Serving;
    Some((is_well, transport.ok().map(tonic::Response::into_inner)))
}
