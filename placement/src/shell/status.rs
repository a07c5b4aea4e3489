//! How the cluster is: what the leader knows, and whether the other members are well.

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::StoreId;
use quorate_proto::wire::access::{TransportRequest, TransportStatus, access_client::AccessClient};
use quorate_proto::wire::health::health_client::HealthClient;
use quorate_proto::wire::health::{HealthCheckRequest, health_check_response::ServingStatus};
use quorate_proto::wire::placement as wire;
use tonic::Status;

use super::cluster::ServiceContext;

/// How long another member may take to say that it is well.
const PATIENCE: Duration = Duration::from_millis(500);

/// The answer to a request for the status.
///
/// # Errors
/// This member does not lead.
pub(crate) async fn status(
    cluster: &ServiceContext,
    request: wire::StatusRequest,
) -> Result<wire::StatusResponse, Status> {
    let mut status = cluster.ask(request).await?;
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
    Ok(status)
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
