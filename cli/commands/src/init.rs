//! `quorate init`: asks a node that waits for a cluster to found one.

use std::error::Error as _;
use std::time::Duration;

use quorate_client::{Dialer, PlacementClient, PlacementOptions};
use quorate_wire::placement::InitRequest;
use quorate_wire::placement::node_init_client::NodeInitClient;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::output;
use crate::settings::node_addresses::dialable;

/// How long a node waits for its `join` addresses.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The range of the time between attempts. It is random, so that two commands do not keep aborting
/// each other.
pub const RETRY_MS: std::ops::Range<u64> = 100..400;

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
/// The node rejects the caller, is not listed in `--join`, or serves no cluster in time.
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
                            Ok(_) => outcome = Some(FOUNDED),
                            Err(status) => match status.code() {
                                Code::AlreadyExists => outcome = Some("already belongs to"),
                                Code::Unauthenticated => {
                                    return Err(CliFailure::error(format!(
                                        "{}; `init` needs a node's certificate",
                                        status.message()
                                    )));
                                }
                                Code::PermissionDenied | Code::FailedPrecondition => {
                                    return Err(CliFailure::error(status.message()));
                                }
                                _ => status.message().clone_into(&mut last_error),
                            },
                        }
                    }
                },
                Some(outcome) => match serving_cluster(&dialer, &address).await {
                    // A member that is taking its seat knows the leader before it knows the id.
                    Ok(0) => "its placement member is catching up".clone_into(&mut last_error),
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
            "{address} serves no cluster yet: {last_error}; check that this is the node's \
             advertised address, and see its log. It is safe to repeat this command"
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

/// Asks the node at `address` to found a cluster. If `check_for` is not 0, only asks whether it
/// objects to the founding node with that id. Returns the node's `join` addresses.
///
/// # Errors
/// The node has a cluster, handles another such request, rejects the caller or does not respond.
pub async fn send(channel: Channel, address: &str, check_for: u64) -> Result<Vec<String>, Status> {
    match NodeInitClient::new(channel).init(InitRequest { check_for }).await {
        Err(status) if status.code() == Code::Unimplemented => {
            Err(Status::already_exists(format!("{address} is a placement member")))
        }
        result => result.map(|response| response.into_inner().join),
    }
}
