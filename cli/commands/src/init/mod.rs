//! `quorate init`: asks a node that waits for a cluster to found one.
//!
//! A node that does not answer may hold a cluster. So nothing is founded until all nodes in `--join`
//! have answered, or all in `--wait-for`, which replaces that list.

mod awaited;
mod name;

use std::error::Error as _;
use std::time::Duration;

use quorate_client::{Dialer, PlacementClient, PlacementOptions};
use quorate_proto::wire::placement::node_init_client::NodeInitClient;
use quorate_proto::wire::placement::{InitRequest, InitResponse};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use self::awaited::Verdict;
pub use self::name::{ask_name, is_objection};
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::names::node_address;
use crate::output;
use crate::settings::node_addresses::{dialable, is_on_loopback};

/// How long a node waits for its `join` addresses.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The range of the time between attempts. It is random, so that two commands do not keep aborting
/// each other.
pub const RETRY_MS: std::ops::Range<u64> = 100..400;

/// Founds a cluster.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("placement", |arg| arg.required(true).help("The node: HOST or HOST:PORT")))]
pub struct InitArgs {
    /// Found nothing until each of these nodes has answered that it has no cluster. Default: the
    /// nodes in --join.
    #[arg(long, value_name = "HOST[:PORT],…", value_delimiter = ',')]
    wait_for: Vec<String>,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command. Succeeds once the node serves a cluster, even one that existed before.
///
/// # Errors
/// A node rejects the caller, or the founder is not listed in `--join`, or serves no cluster in time.
pub async fn init(args: &InitArgs) -> CliResult {
    let given = args.connection.placement.first().map_or("", String::as_str);
    let address = dialable("--placement", given).map_err(CliFailure::error)?;
    let awaited = args.wait_for.iter().map(|name| dialable("--wait-for", &node_address(name)));
    let mut founding = Founding {
        address,
        awaited: awaited.collect::<Result<_, _>>().map_err(CliFailure::error)?,
        dialer: args.connection.dialer()?,
        silent: Vec::new(),
        last_error: "no response".to_owned(),
        may_have_founded: false,
        has_found_cluster: false,
    };
    let result = timeout(args.connection.timeout(), founding.run()).await;
    result.unwrap_or_else(|_| Err(founding.timed_out()))
}

/// The progress of the command.
struct Founding {
    /// The node that is to found the cluster.
    address: String,
    /// `--wait-for`
    awaited: Vec<String>,
    dialer: Dialer,
    /// The awaited nodes that did not answer the last time, each with the reason.
    silent: Vec<String>,
    last_error: String,
    /// True once a request has succeeded or has got no response.
    may_have_founded: bool,
    /// True once an awaited node has answered that it has a cluster.
    has_found_cluster: bool,
}

/// Why the node has a cluster, or is about to join one.
#[derive(Clone, Copy)]
enum Outcome {
    Founded,
    Existed,
}

impl Founding {
    async fn run(&mut self) -> CliResult {
        let outcome = loop {
            if let Some(outcome) = self.attempt().await? {
                break outcome;
            }
            pause().await;
        };
        let cluster = loop {
            self.last_error = match serving_cluster(&self.dialer, &self.address).await {
                // A member that is taking its seat knows the leader before it knows the id.
                Ok(0) => "its placement member is catching up".to_owned(),
                Ok(cluster) => break cluster,
                Err(error) => error.to_string(),
            };
            pause().await;
        };
        let verb = match outcome {
            Outcome::Founded => "founded",
            Outcome::Existed => "already belongs to",
        };
        output::emit_done(&format!("{} {verb} cluster {cluster}\n", self.address))
    }

    /// Tries once to found the cluster. Returns `None` if that is to be repeated.
    async fn attempt(&mut self) -> CliResult<Option<Outcome>> {
        let verdict = if self.awaited.is_empty() {
            self.ask_join().await?
        } else {
            Some(awaited::ask(&self.dialer, &self.awaited).await?)
        };
        let Some(verdict) = verdict else { return Ok(None) };
        match verdict {
            Verdict::NoCluster => {
                self.silent.clear();
                self.request().await
            }
            Verdict::HasCluster => {
                self.has_found_cluster = true;
                Ok(Some(Outcome::Existed))
            }
            Verdict::Waiting(silent) => {
                if silent != self.silent {
                    output::note(&format!("waiting for {}", silent.join(", ")));
                }
                self.silent = silent;
                Ok(None)
            }
        }
    }

    /// Lets the node ask its `--join` addresses, which may mean nothing on this machine. Returns
    /// `None` if that is to be repeated.
    async fn ask_join(&mut self) -> CliResult<Option<Verdict>> {
        let Some(channel) = self.dial().await else { return Ok(None) };
        let request =
            InitRequest { check_for: random_id(), asks_join: true, ignores_silent: false };
        let mut response = match send(channel, &self.address, request).await {
            Ok(response) => response,
            Err(status) => return Ok(self.has_cluster(&status)?.then_some(Verdict::HasCluster)),
        };
        if !response.has_asked_join {
            // A node of 0.1.8 would found a cluster without the silent ones.
            response.join.retain(|it| !is_on_loopback(it) || is_on_loopback(&response.address));
            return awaited::ask(&self.dialer, &response.join).await.map(Some);
        }
        let silent = response.silent;
        Ok(Some(if silent.is_empty() { Verdict::NoCluster } else { Verdict::Waiting(silent) }))
    }

    /// Asks the node to found the cluster. Returns `None` if that is to be repeated.
    async fn request(&mut self) -> CliResult<Option<Outcome>> {
        let Some(channel) = self.dial().await else { return Ok(None) };
        // The command may time out during the call.
        let may_have_founded_before = std::mem::replace(&mut self.may_have_founded, true);
        let ignores_silent = !self.awaited.is_empty();
        let request = InitRequest { ignores_silent, ..InitRequest::default() };
        let Err(status) = send(channel, &self.address, request).await else {
            return Ok(Some(Outcome::Founded));
        };
        // Only a status that stands for a transport error has a source.
        self.may_have_founded = may_have_founded_before || status.source().is_some();
        Ok(self.has_cluster(&status)?.then_some(Outcome::Existed))
    }

    async fn dial(&mut self) -> Option<Channel> {
        self.dialer.dial(&self.address).await.map_err(|reason| self.last_error = reason).ok()
    }

    /// Returns whether the node has failed a call because a cluster exists, or else may be asked
    /// again.
    fn has_cluster(&mut self, status: &Status) -> CliResult<bool> {
        check_access(status)?;
        status.message().clone_into(&mut self.last_error);
        match status.code() {
            Code::FailedPrecondition => Err(CliFailure::error(status.message())),
            code => Ok(code == Code::AlreadyExists),
        }
    }

    fn timed_out(&self) -> CliFailure {
        let problem = if self.has_found_cluster {
            format!(
                "a cluster exists, so none was founded, but {} does not serve it yet: {}; start \
                 all of that cluster's nodes",
                self.address, self.last_error
            )
        } else if self.silent.is_empty() {
            format!(
                "{} serves no cluster yet: {}; check that this is the node's advertised address, \
                 and see its log",
                self.address, self.last_error
            )
        } else {
            let advice = if self.awaited.is_empty() {
                format!("pass `--wait-for {}`", self.address)
            } else {
                "leave them out of --wait-for".to_owned()
            };
            format!(
                "no answer from {}; a node that is down may hold an existing cluster, so start all \
                 of them, or, only if they have never held one, {advice}",
                self.silent.join(", ")
            )
        };
        let message = format!("{problem}. It is safe to repeat this command");
        if self.may_have_founded {
            CliFailure::undetermined(message)
        } else {
            CliFailure::unavailable(message)
        }
    }
}

async fn pause() {
    sleep(Duration::from_millis(rand::random_range(RETRY_MS))).await;
}

/// Returns an id for a request that only checks a node. With 0, it would found a cluster.
fn random_id() -> u64 {
    rand::random::<u64>().max(1)
}

/// Fails if `status` rejects the caller, which no retry would change.
fn check_access(status: &Status) -> CliResult {
    match status.code() {
        Code::Unauthenticated => Err(CliFailure::error(format!(
            "{}; `init` needs a node's certificate",
            status.message()
        ))),
        Code::PermissionDenied => Err(CliFailure::error(status.message())),
        _ => Ok(()),
    }
}

/// Returns true if a node at `address` answers that it has never belonged to a cluster.
pub(crate) async fn has_no_cluster(dialer: &Dialer, address: &str) -> bool {
    awaited::ask(dialer, &[address.to_owned()]).await == Ok(Verdict::NoCluster)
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
/// objects to the founding node with that id.
///
/// # Errors
/// The node has a cluster, handles another such request, rejects the caller or does not respond.
async fn send(
    channel: Channel,
    address: &str,
    request: InitRequest,
) -> Result<InitResponse, Status> {
    match NodeInitClient::new(channel).init(request).await {
        Err(status) if status.code() == Code::Unimplemented => {
            Err(Status::already_exists(format!("{address} is a placement member")))
        }
        result => result.map(tonic::Response::into_inner),
    }
}
