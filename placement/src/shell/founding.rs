//! Asks and answers at the very first start of a group, until [`founding`](crate::core::founding) has a
//! verdict.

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

/// How long another member may take to answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// Pause between two rounds of asking.
const PAUSE: Duration = Duration::from_millis(50);
/// How often it is said whom this member waits for.
const SAY: Duration = Duration::from_secs(5);

/// Answers the others.
pub(crate) struct FoundingService(FoundingResponse);

impl FoundingService {
    /// Of a member that takes part in Raft.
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
        tracing::debug!(member = request.get_ref().member_id, "asks whether the group is founded");
        Ok(Response::new(self.0.clone()))
    }
}

/// Where a member listens: clients and members, and the status pages.
pub(crate) struct Sockets {
    pub(crate) security: Arc<Security>,
    pub(crate) serving: TcpListener,
    pub(crate) pages: Option<TcpListener>,
    /// What is served there beside the status pages.
    pub(crate) extra: super::ExtraPages,
}

/// Waits until the group is founded, and begins this member's folder then. Meanwhile it serves as a
/// member does that knows no leader, but takes no part in Raft.
///
/// # Errors
/// The group was founded with another folder; the folder holds something else; a socket failed.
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
    // Of the services' use only: nobody leads, and nothing is replicated.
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
    /// Asks the others, round after round, until they let this member begin.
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
                (member.clone(), asked.unwrap_or_else(|_| Err("no answer in time".to_owned())))
            });
            match self.judge(&join_all(heard).await) {
                FoundingVerdict::Begin(folders) => {
                    tracing::info!(members = group.len(), "the placement group is founded");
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
                        "the first start of a placement group needs all of its members once; waits"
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
        dialer.dial(&member.address).await.map_err(|why| format!("nobody answers: {why}"))?;
    let answer = FoundingClient::new(channel).compare(FoundingRequest { member_id: me.0 }).await;
    answer.map(Response::into_inner).map_err(|status| match status.code() {
        Code::Unimplemented => "it runs an older version: restart it with this one".to_owned(),
        _ => status.message().to_owned(),
    })
}
