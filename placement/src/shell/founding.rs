//! Keeps a member that has lost its disk from founding a second cluster. The decisions are in
//! [`founding`](crate::core::driver::founding).
//!
//! A refusal is recorded in the data directory. Otherwise a supervisor would restart the member
//! until the survivors happen to be silent.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use quorate_consensus::shell::clock;
use quorate_engine::{Engine, remove_durably, write_durably};
use quorate_proto::identity::Recipient;
use quorate_proto::wire::placement::clock_client::ClockClient;
use quorate_proto::wire::placement::node_init_client::NodeInitClient;
use quorate_proto::wire::placement::{InitRequest, ReachRequest, WallClockRequest};
use quorate_server::listen::Caller;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::codegen::http::Request;
use tonic::{Code, Status};

use super::bootstrap::{self, Sockets};
use super::context::ServiceContext;
use super::server;
use crate::config::PlacementConfig;
use crate::core::driver::founding::{Founding, ReceivedCall, listening_time, silent_nodes};
use crate::core::replicated::command::PlacementMember;
use crate::error::PlacementError;

/// The file that records a refusal, with a description of the survivor.
const REFUSAL_FILE: &str = "FOUNDING_REFUSED";
/// The interval and the timeout of [`call_silent_nodes`], which match those of Raft's links.
const CALL_INTERVAL: Duration = Duration::from_millis(200);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for a connection to a node whose address is tried, and again for the call.
const REACH_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Watches a member's incoming calls for survivors of an existing cluster.
#[derive(Default)]
pub(crate) struct FoundingGuard {
    /// Unset unless this process founds a cluster alone.
    founding: OnceLock<Founding>,
    survivor: watch::Sender<Option<String>>,
}

impl FoundingGuard {
    /// Starts watching.
    pub(super) fn arm(&self, founding: Founding) {
        self.founding.get_or_init(|| founding);
    }

    /// Examines an authorized call to the member.
    pub(super) fn observe<B>(&self, request: &Request<B>, context: &ServiceContext) {
        let Some(founding) = self.founding.get() else { return };
        let dialed = request.uri().authority().map(|it| it.as_str());
        let call = ReceivedCall {
            path: request.uri().path(),
            recipient: Recipient::of(request.headers()),
            is_to_own_address: dialed == Some(context.local.me.address.as_str()),
        };
        if founding.is_survivor(call, context.cluster_id(), clock::now())
            && let Ok(caller) = Caller::of(request.extensions())
        {
            self.survivor.send_replace(Some(caller.to_string()));
        }
    }

    /// Waits for a survivor, records the refusal, and returns the error to exit with.
    pub(super) async fn refusal(&self, config: &PlacementConfig) -> PlacementError {
        let mut survivors = self.survivor.subscribe();
        let survivor = survivors.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let survivor = survivor.unwrap_or_default();
        if let Err(error) = write_durably(&config.data.join(REFUSAL_FILE), survivor.as_bytes()) {
            tracing::error!(%error, "cannot record the refusal to found a cluster");
        }
        refused(config, &survivor)
    }
}

/// Listens for survivors before `me` founds a cluster alone.
///
/// # Errors
/// Fails if a survivor calls, the directory holds other data, or a socket fails.
pub(super) async fn listen_for_survivors(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    me: &PlacementMember,
    bound: SocketAddr,
    sockets: &Sockets,
) -> Result<(), PlacementError> {
    let group = std::slice::from_ref(me);
    let (context, service, _) = bootstrap::waiting_member(config, engine, me, group, sockets)?;
    context.founding.arm(Founding::Listening);
    let refusal =
        timeout(listening_time(bound.ip().is_loopback()), context.founding.refusal(config));
    let refusal = server::serve_until(refusal, config, engine, &context, service, sockets).await?;
    refusal.map_or(Ok(()), Err)
}

/// On the leader, keeps calling the nodes that might return with an empty disk and `--init`.
pub(super) async fn call_silent_nodes(context: &ServiceContext) -> Infallible {
    let call = |address: String| async move {
        let channel = context.security.dialer().dial(&address).await.ok()?;
        let request =
            Recipient::any_member(context.cluster_id()).request(WallClockRequest::default());
        ClockClient::new(channel).read_wall(request).await.ok()
    };
    loop {
        let nodes = context.with_leader(|leader, state| silent_nodes(leader, state, clock::now()));
        let mut calls = Vec::new();
        for address in nodes.unwrap_or_default() {
            calls.push(timeout(CALL_TIMEOUT, call(address)));
        }
        tokio::join!(join_all(calls), sleep(CALL_INTERVAL));
    }
}

/// Tries a node's address, so that it learns whether that works. Returns why it does not.
///
/// # Errors
/// The node accepts connections, but is too slow to tell whether it is the right one.
pub(super) async fn try_node(
    context: &ServiceContext,
    ReachRequest { address, check_for }: ReachRequest,
) -> Result<Option<String>, Status> {
    let failure = |error: &str| Some(format!("at {address}: {error}"));
    match timeout(REACH_TIMEOUT, TcpStream::connect(&address)).await {
        Err(_) => return Ok(failure("no response")),
        Ok(Err(error)) => return Ok(failure(&error.to_string())),
        // With an id of 0, the call would found a cluster.
        Ok(Ok(_)) if check_for == 0 => return Ok(None),
        Ok(Ok(_)) => {}
    }
    let call = async {
        let channel = context.security.dialer().dial(&address).await?;
        let request = InitRequest { check_for, ..InitRequest::default() };
        let response = NodeInitClient::new(channel).init(request).await;
        response.map(drop).map_err(|status| match status.code() {
            Code::Unimplemented | Code::AlreadyExists => "another process responds".to_owned(),
            _ => status.message().to_owned(),
        })
    };
    match timeout(REACH_TIMEOUT, call).await {
        Ok(result) => Ok(result.err().and_then(|error| failure(&error))),
        Err(_) => Err(Status::unavailable(format!("{address} has not responded yet"))),
    }
}

/// Repeats an earlier refusal.
pub(super) fn check_not_refused(config: &PlacementConfig) -> Result<(), PlacementError> {
    // Older releases did not fsync the file, so it may hold anything.
    match std::fs::read(config.data.join(REFUSAL_FILE)) {
        Ok(survivor) => Err(refused(config, &String::from_utf8_lossy(&survivor))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(PlacementError::System { what: "read FOUNDING_REFUSED", error }),
    }
}

/// Removes the record of a refusal, if there is one.
pub(super) fn clear_refusal(dir: &Path) -> Result<(), PlacementError> {
    remove_durably(&dir.join(REFUSAL_FILE))
        .map_err(|error| PlacementError::System { what: "remove FOUNDING_REFUSED", error })
}

fn refused(config: &PlacementConfig, survivor: &str) -> PlacementError {
    tracing::warn!(
        caller = survivor,
        file = %config.data.join(REFUSAL_FILE).display(),
        "an existing cluster has a member at this address; to found a new cluster anyway, stop \
         the old one and remove this file"
    );
    let by = "a process of an existing cluster".to_owned();
    PlacementError::FoundedAlready {
        by,
        member: config.id,
        folder: config.data.display().to_string(),
    }
}
