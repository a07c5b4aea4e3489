//! The bootstrap handshake at the first start of a group. Polls the other members and responds to
//! them until [`founding`](crate::core::founding) reaches a decision.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_consensus::engine::Engine;
use quorate_consensus::node::clock;
use quorate_consensus::node::security::Security;
use quorate_proto::NodeId;
use quorate_proto::tls::Dialer;
use quorate_proto::wire::placement::founding_client::FoundingClient;
use quorate_proto::wire::placement::founding_server::Founding;
use quorate_proto::wire::placement::{FoundingRequest, FoundingResponse};
use tonic::{Code, Request, Response, Status};

use super::cluster::ServiceContext;
use super::{disk, server, start};
use crate::config::PlacementConfig;
use crate::core::command::PlacementMember;
use crate::core::driver::Certainty;
use crate::core::founding::{Asker, Folders, FoundingVerdict, Heard, response};
use crate::core::state::ClusterState;
use crate::error::PlacementError;

/// Timeout for another member's response.
const PATIENCE: Duration = Duration::from_secs(1);
/// Interval between polling rounds.
const PAUSE: Duration = Duration::from_millis(50);
/// Interval at which the missing members are logged.
const SAY: Duration = Duration::from_secs(5);

/// Responds to the bootstrap handshake of other members.
pub(crate) struct FoundingService(FoundingResponse);

impl FoundingService {
    /// Creates the service of a member whose group is already bootstrapped.
    pub(crate) fn founded(me: NodeId, fingerprint: u64, folders: &Folders) -> Self {
        Self(response(me, fingerprint, true, folders))
    }
}

#[tonic::async_trait]
impl Founding for FoundingService {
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
    pub(crate) serving: TcpListener,
    pub(crate) pages: Option<TcpListener>,
    /// Additional pages to serve on the status address.
    pub(crate) extra: super::ExtraPages,
}

/// Waits until the group is bootstrapped, then initializes this member's data directory. Meanwhile
/// the member responds as if it knew no leader, and does not take part in Raft.
///
/// # Errors
/// Fails if the group was bootstrapped with another directory, this directory holds other data, or
/// a socket fails.
pub(crate) async fn found(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    group: &[PlacementMember],
    sockets: &Sockets,
) -> Result<(), PlacementError> {
    let folder = disk::waiting(engine.as_ref(), &config.data)?;
    let fingerprint = disk::fingerprint(group);
    let asker = Asker { me: NodeId(config.id), folder, fingerprint };
    let Some(me) = group.iter().find(|member| member.id == asker.me) else { return Ok(()) };
    // This context only backs the services: there is no leader, and nothing is replicated.
    let state = ClusterState::load(&**engine)?;
    let local = start::local(config, me, group, fingerprint);
    let cluster = ServiceContext::new(local, Certainty::Known, state, config, &sockets.security).0;
    let own = Folders::from([(me.id, folder)]);
    let answers = FoundingService(response(me.id, fingerprint, false, &own));
    let shown = config.data.display().to_string();
    let verdict = asker.ask(sockets.security.dialer(), group, &shown);
    let verdict = server::until(verdict, config, engine, &cluster, answers, sockets).await?;
    disk::begin(engine.as_ref(), me.id, group, &verdict?)?;
    Ok(())
}

impl Asker {
    /// Polls the other members until their responses allow this member to start.
    async fn ask(
        &self,
        dialer: Dialer,
        group: &[PlacementMember],
        shown: &str,
    ) -> Result<Folders, PlacementError> {
        let dialer = &dialer;
        let mut said = clock::now();
        loop {
            let others = group.iter().filter(|member| member.id != self.me);
            let heard = others.map(|member| async move {
                let asked = tokio::time::timeout(PATIENCE, call(dialer, member, self.me)).await;
                (member.clone(), asked.unwrap_or_else(|_| Err("request timed out".to_owned())))
            });
            match self.judge(&join_all(heard).await) {
                FoundingVerdict::Begin(folders) => {
                    tracing::info!(members = group.len(), "the placement group is bootstrapped");
                    return Ok(folders);
                }
                FoundingVerdict::Refuse(by) => {
                    let (member, folder) = (self.me.0, shown.to_owned());
                    let by = format!("{} at {}", by.name, by.address);
                    return Err(PlacementError::FoundedAlready { by, member, folder });
                }
                FoundingVerdict::Wait(missing) if clock::now().since(said) >= SAY => {
                    tracing::warn!(
                        %missing,
                        "the first start of a placement group needs all of its members once; waiting"
                    );
                    said = clock::now();
                }
                FoundingVerdict::Wait(_) => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

pub(super) async fn call(dialer: &Dialer, member: &PlacementMember, me: NodeId) -> Heard {
    let channel =
        dialer.dial(&member.address).await.map_err(|why| format!("unreachable: {why}"))?;
    let answer = FoundingClient::new(channel).compare(FoundingRequest { member_id: me.0 }).await;
    answer.map(Response::into_inner).map_err(|status| match status.code() {
        Code::Unimplemented => "it runs an older version: restart it with this one".to_owned(),
        _ => status.message().to_owned(),
    })
}
