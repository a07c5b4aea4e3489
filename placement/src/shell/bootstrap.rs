//! The bootstrap handshake at the first start of the placement Raft group. Polls the other members
//! and responds to them until [`bootstrap`](crate::core::driver::bootstrap) reaches a decision.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_consensus::shell::clock;
use quorate_engine::Engine;
use quorate_proto::NodeId;
use quorate_proto::tls::Dialer;
use quorate_proto::wire::placement::founding_client::FoundingClient;
use quorate_proto::wire::placement::founding_server::Founding;
use quorate_proto::wire::placement::{FoundingRequest, FoundingResponse};
use quorate_server::security::Security;
use tonic::{Code, Request, Response, Status};

use super::context::ServiceContext;
use super::{disk, server, start};
use crate::config::PlacementConfig;
use crate::core::driver::MembershipStatus;
use crate::core::driver::bootstrap::{
    BootstrapDecision, BootstrapMember, DataDirIds, PollResult, response,
};
use crate::core::replicated::command::PlacementMember;
use crate::core::replicated::state::ClusterState;
use crate::error::PlacementError;

/// Timeout for another member's response.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between polling rounds.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the missing members are logged.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Responds to the bootstrap handshake of other members.
pub(crate) struct BootstrapService(FoundingResponse);

impl BootstrapService {
    /// Creates the service of a member whose group is already bootstrapped.
    pub(crate) fn bootstrapped(me: NodeId, fingerprint: u64, dir_ids: &DataDirIds) -> Self {
        Self(response(me, fingerprint, true, dir_ids))
    }
}

#[tonic::async_trait]
impl Founding for BootstrapService {
    async fn compare(
        &self,
        request: Request<FoundingRequest>,
    ) -> Result<Response<FoundingResponse>, Status> {
        tracing::debug!(member = request.get_ref().member_id, "received a bootstrap query");
        Ok(Response::new(self.0.clone()))
    }
}

/// A member's listening sockets: one for gRPC and an optional one for the status pages.
pub(crate) struct Sockets {
    pub(crate) security: Arc<Security>,
    pub(crate) grpc_listener: TcpListener,
    pub(crate) status_listener: Option<TcpListener>,
    /// Additional pages to serve on the status address.
    pub(crate) extra_pages: super::ExtraPages,
}

/// Waits until the group is bootstrapped, then initializes this member's data directory. Meanwhile
/// the member responds as if it knew no leader, and does not take part in Raft.
///
/// # Errors
/// Fails if the group was bootstrapped with another data directory for this member, this directory
/// holds other data, or a socket fails.
pub(crate) async fn bootstrap(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    group: &[PlacementMember],
    sockets: &Sockets,
) -> Result<(), PlacementError> {
    let Some(me) = group.iter().find(|member| member.id.0 == config.id) else { return Ok(()) };
    let (context, service, local_member) = waiting_member(config, engine, me, group, sockets)?;
    let dir_name = config.data.display().to_string();
    let outcome = local_member.poll_members(sockets.security.dialer(), group, &dir_name);
    let outcome = server::serve_until(outcome, config, engine, &context, service, sockets).await?;
    disk::init(engine.as_ref(), me.id, group, &outcome?)?;
    Ok(())
}

/// Returns what a member needs to respond before its group is bootstrapped. The context only backs
/// the services: there is no leader, and nothing is replicated.
pub(super) fn waiting_member(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    me: &PlacementMember,
    group: &[PlacementMember],
    sockets: &Sockets,
) -> Result<(Arc<ServiceContext>, BootstrapService, BootstrapMember), PlacementError> {
    let dir_id = disk::pending_dir_id(engine.as_ref(), &config.data)?;
    let fingerprint = disk::fingerprint(group);
    let (state, membership) = (ClusterState::load(&**engine)?, MembershipStatus::NoCheckNeeded);
    let local = start::local(config, me, group, fingerprint);
    let (context, _) = ServiceContext::new(local, membership, state, config, &sockets.security);
    let own = DataDirIds::from([(me.id, dir_id)]);
    let service = BootstrapService(response(me.id, fingerprint, false, &own));
    Ok((context, service, BootstrapMember { me: me.id, dir_id, fingerprint }))
}

impl BootstrapMember {
    /// Polls the other members until their responses allow this member to start.
    async fn poll_members(
        &self,
        dialer: Dialer,
        group: &[PlacementMember],
        dir_name: &str,
    ) -> Result<DataDirIds, PlacementError> {
        let dialer = &dialer;
        let mut last_logged = clock::now();
        loop {
            let others = group.iter().filter(|member| member.id != self.me);
            let responses = others.map(|member| async move {
                let result = tokio::time::timeout(RPC_TIMEOUT, call(dialer, member, self.me)).await;
                (member.clone(), result.unwrap_or_else(|_| Err("request timed out".to_owned())))
            });
            match self.decide(&join_all(responses).await) {
                BootstrapDecision::Start(dir_ids) => {
                    tracing::info!(members = group.len(), "the placement group is bootstrapped");
                    return Ok(dir_ids);
                }
                BootstrapDecision::Refuse(by) => {
                    let (member, dir) = (self.me.0, dir_name.to_owned());
                    let by = format!("{} at {}", by.name, by.address);
                    return Err(PlacementError::FoundedAlready { by, member, folder: dir });
                }
                BootstrapDecision::Wait(missing)
                    if clock::now().since(last_logged) >= LOG_INTERVAL =>
                {
                    tracing::warn!(
                        %missing,
                        "waiting for all initial members to bootstrap the placement group"
                    );
                    last_logged = clock::now();
                }
                BootstrapDecision::Wait(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

pub(super) async fn call(dialer: &Dialer, member: &PlacementMember, me: NodeId) -> PollResult {
    let channel =
        dialer.dial(&member.address).await.map_err(|why| format!("unreachable: {why}"))?;
    let result = FoundingClient::new(channel).compare(FoundingRequest { member_id: me.0 }).await;
    result.map(Response::into_inner).map_err(|status| match status.code() {
        Code::Unimplemented => "it is not a placement member".to_owned(),
        _ => status.message().to_owned(),
    })
}
