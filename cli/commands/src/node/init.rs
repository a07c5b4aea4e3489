//! `quorate init`, and the service that it calls: founds a cluster on a node that waits for one.
//!
//! The node first checks its `join` addresses, and founds nothing if one of them has a cluster or
//! is about to found one. Addresses that do not respond for a few seconds are ignored.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_client::{Dialer, PlacementClient, PlacementOptions};
use quorate_proto::access::Requirement;
use quorate_server::listen::Caller;
use quorate_wire::placement::node_init_client::NodeInitClient;
use quorate_wire::placement::node_init_server::NodeInit;
use quorate_wire::placement::{InitRequest, InitResponse};
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::context::NodeContext;
use super::directory::NodeState;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::output;
use crate::settings::node_addresses::dialable;

/// How long a node waits for its `join` addresses.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The range of the time between attempts. It is random, so that two commands do not keep aborting
/// each other.
const RETRY_MS: std::ops::Range<u64> = 100..400;

const FOUNDED: &str = "founded";

/// Founds a cluster.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("placement", |arg| arg.required(true).help("The node: HOST or HOST:PORT")))]
pub struct InitArgs {
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command. Succeeds once the node serves a cluster, even one that existed before.
///
/// # Errors
/// The node rejects the caller, or serves no cluster within the timeout.
pub async fn init(args: &InitArgs) -> CliResult {
    let given = args.connection.placement.first().map_or("", String::as_str);
    let address = dialable("--placement", given).map_err(CliFailure::error)?;
    let dialer = args.connection.dialer()?;
    let (mut outcome, mut last_error) = (None, "no response".to_owned());
    // True once a request has got no response. The node may have accepted it.
    let mut is_unanswered = false;
    let attempts = async {
        loop {
            match outcome {
                None => match dialer.dial(&address).await {
                    Err(reason) => last_error = reason,
                    Ok(channel) => {
                        let was_unanswered = std::mem::replace(&mut is_unanswered, true);
                        let response = send(channel, &address, 0).await;
                        // Only a status that stands for a transport error has a source.
                        let is_lost = response.as_ref().is_err_and(|it| it.source().is_some());
                        is_unanswered = was_unanswered || is_lost;
                        match response {
                            Ok(()) => outcome = Some(FOUNDED),
                            Err(status) => match status.code() {
                                Code::AlreadyExists => outcome = Some("already belongs to"),
                                Code::PermissionDenied | Code::Unauthenticated => {
                                    return Err(CliFailure::error(status.message()));
                                }
                                _ => status.message().clone_into(&mut last_error),
                            },
                        }
                    }
                },
                Some(outcome) => match serving_cluster(&dialer, &address).await {
                    Ok(id) => {
                        return output::emit_done(&format!("{address} {outcome} cluster {id}\n"));
                    }
                    Err(error) => last_error = error.to_string(),
                },
            }
            sleep(Duration::from_millis(rand::random_range(RETRY_MS))).await;
        }
    };
    let result = timeout(args.connection.timeout(), attempts).await;
    result.unwrap_or_else(|_| {
        let message = format!(
            "{address} serves no cluster yet: {last_error}; see the node's log. It is safe to \
             repeat this command"
        );
        Err(match is_unanswered || outcome == Some(FOUNDED) {
            true => CliFailure::undetermined(message),
            false => CliFailure::unavailable(message),
        })
    })
}

/// Returns the id of the cluster at `address`, once that has a region.
async fn serving_cluster(dialer: &Dialer, address: &str) -> quorate_client::Result<u64> {
    let options = PlacementOptions { deadline: CHECK_TIMEOUT, ..PlacementOptions::default() };
    let placement =
        PlacementClient::connect_with(dialer.clone(), 0, &[address.to_owned()], options).await?;
    placement.get_region(bytes::Bytes::new()).await?;
    Ok(placement.cluster_id())
}

async fn call(dialer: &Dialer, address: &str, check_for: u64) -> Result<(), Status> {
    send(dialer.dial(address).await.map_err(Status::unavailable)?, address, check_for).await
}

async fn send(channel: Channel, address: &str, check_for: u64) -> Result<(), Status> {
    match NodeInitClient::new(channel).init(InitRequest { check_for }).await {
        Err(status) if status.code() == Code::Unimplemented => {
            Err(Status::already_exists(format!("{address} is a placement member")))
        }
        result => result.map(drop),
    }
}

/// Repeats a check until the other node agrees or objects. One failure proves nothing: a node that
/// has just decided to found a cluster closes its port until its placement member listens.
async fn until_verdict<F>(mut check: impl FnMut() -> F) -> Result<(), Status>
where
    F: Future<Output = Result<(), Status>>,
{
    loop {
        match check().await {
            Err(status) if !matches!(status.code(), Code::AlreadyExists | Code::Aborted) => {}
            verdict => return verdict,
        }
        sleep(Duration::from_millis(RETRY_MS.start)).await;
    }
}

/// Implements the `NodeInit` gRPC service.
pub(super) struct InitService {
    node: Arc<NodeContext>,
    /// Lets the node recognize its own check, if a `join` address is another name for it.
    id: u64,
    /// Held while the node decides.
    deciding: Mutex<()>,
    /// Notified once the node is in the state [`NodeState::Founding`].
    pub(super) accepted: Notify,
}

impl InitService {
    pub(super) fn new(node: &Arc<NodeContext>) -> Self {
        let (deciding, accepted) = Default::default();
        Self { node: Arc::clone(node), id: rand::random::<u64>().max(1), deciding, accepted }
    }

    fn check_new(&self) -> Result<(), Status> {
        match self.node.is_new() {
            true => Ok(()),
            false => Err(Status::already_exists(format!("{} has a cluster", self.node.address()))),
        }
    }

    async fn found(&self) -> Result<(), Status> {
        let dialer = &self.node.store.security.dialer();
        let mut checks = Vec::new();
        for address in &self.node.addresses.join {
            checks.push(until_verdict(move || call(dialer, address, self.id)));
        }
        if let Ok(Err(objection)) = timeout(CHECK_TIMEOUT, try_join_all(checks)).await {
            return Err(objection);
        }
        self.check_new()?;
        self.node.dir.set_state(NodeState::Founding).map_err(|it| Status::internal(it.message))?;
        self.accepted.notify_one();
        Ok(())
    }
}

#[tonic::async_trait]
impl NodeInit for InitService {
    async fn init(&self, request: Request<InitRequest>) -> Result<Response<InitResponse>, Status> {
        self.check_new()?;
        if Caller::of(request.extensions())?.permissions().check(Requirement::Node).is_err() {
            return Err(Status::permission_denied(
                "founding a cluster needs a node's certificate: pass one as --tls-cert and --tls-key",
            ));
        }
        let check_for = request.get_ref().check_for;
        if check_for != self.id {
            let _deciding = self.deciding.try_lock().map_err(|_| {
                Status::aborted(format!("{} handles another `quorate init`", self.node.address()))
            })?;
            if check_for == 0 {
                self.found().await?;
            }
        }
        Ok(Response::new(InitResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_that_is_starting_its_member_is_asked_again() {
        let mut codes = [Code::Cancelled, Code::Unavailable, Code::AlreadyExists].into_iter();
        let check =
            || std::future::ready(codes.next().map_or(Ok(()), |it| Err(Status::new(it, ""))));
        assert_eq!(until_verdict(check).await.map_err(|it| it.code()), Err(Code::AlreadyExists));
    }
}
