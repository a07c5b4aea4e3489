//! Checks `--advertise` and `--join` against the cluster.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use futures::future::join_all;
use quorate_client::placement::RecoveryLink;
use quorate_client::{Error, PlacementClient, PlacementOptions};
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::settings::node_addresses::{NodeAddresses, is_on_loopback};
use quorate_placement::core::driver::node_start::{
    JoinVerdict, Locality, judge_join, stranded_member,
};
use quorate_proto::wire::placement::ReachRequest;
use quorate_server::listen;
use tokio::net::TcpStream;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

use super::context::NodeContext;
use super::directory::NodeDir;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Long enough for placement to connect to this node and to call it.
const REACH_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long an address may fail without a warning. In an ordinary start, the first calls can arrive
/// before the node listens.
const WARN_AFTER: Duration = Duration::from_secs(3);
/// How long an advertised IP address may fail before the node gives up.
const ADDRESS_GRACE: Duration = Duration::from_secs(10);
/// The same for a host name, which DNS may publish only after the node has started.
const NAME_GRACE: Duration = Duration::from_secs(60);
/// For this long after its start, a node stops if `--join` names another cluster.
const JOIN_PROBATION: Duration = Duration::from_secs(60);
const JOIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks that a node of a cluster on several machines does not restart on loopback. No call would
/// show that, because the address leads each machine to itself.
///
/// # Errors
/// A placement member could not reach the node.
pub(super) fn check_loopback(addresses: &NodeAddresses, dir: &NodeDir) -> CliResult {
    let (own, state) = (&addresses.node.advertise, dir.state());
    if !is_on_loopback(own) || state.members().is_empty() {
        return Ok(());
    }
    let (previous, mut others) = (dir.previous_address(), addresses.join.clone());
    others.retain(|address| !(is_on_loopback(address) && is_alias(address, own)));
    let Some(member) = stranded_member(previous.as_deref(), state.members(), &others, locate)
    else {
        return Ok(());
    };
    let previous = previous.map(|address| format!(", which was {address}")).unwrap_or_default();
    Err(CliFailure::error(format!(
        "this node advertises the loopback address {own}, which {member} cannot reach; correct \
         --advertise or `advertise` in the configuration file{previous}. If all nodes have moved \
         to this machine, list their loopback addresses in --join"
    )))
}

/// Returns whether `address` stands for the node that advertises `own`. May block on DNS.
pub(super) fn is_alias(address: &str, own: &str) -> bool {
    // The package's `join` has this form, and a single machine may have changed only `advertise`.
    if is_on_loopback(address) && !is_on_loopback(own) {
        return address.rsplit(':').next() == own.rsplit(':').next();
    }
    let [sockets, own] = [address, own].map(|it| listen::resolve_all(it).unwrap_or_default());
    sockets.iter().any(|socket| own.contains(socket))
}

fn locate(address: &str) -> Locality {
    let is_local = |socket: &SocketAddr| UdpSocket::bind((socket.ip(), 0)).is_ok();
    if is_on_loopback(address) {
        Locality::Loopback
    } else if listen::resolve_all(address).is_ok_and(|all| all.iter().any(is_local)) {
        Locality::Local
    } else {
        Locality::Remote
    }
}

/// Runs the checks that need the cluster. A new node joins only once `gate` is dropped.
///
/// # Errors
/// The others cannot use this node's address, or `--join` names another cluster.
pub(super) async fn check(node: &NodeContext, gate: OwnedMutexGuard<()>) -> CliResult {
    let must_join = || node.store.is_new && !node.is_founding() && !node.dir.has_member();
    if must_join() && !node.addresses.join.is_empty() {
        let founds = async {
            while must_join() {
                sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::select! {
            () = founds => {}
            reached = until_reached(node) => reached?,
        }
    }
    drop(gate);
    match node.store.cluster_id {
        0 => check_own_address(node).await,
        cluster => tokio::try_join!(check_join(node, cluster), check_own_address(node)).map(drop),
    }
}

/// Counts how long the node's address has failed.
#[derive(Default)]
struct AddressFailures {
    since: Option<Instant>,
    has_warned: bool,
}

impl AddressFailures {
    fn record(&mut self, node: &NodeContext, who: &str, error: &str) -> CliResult {
        let address = node.address();
        let message = format!(
            "{who} cannot reach this node {error}; open its ports in the firewall, or correct \
             --advertise"
        );
        let failing_for = self.since.get_or_insert_with(Instant::now).elapsed();
        if failing_for >= WARN_AFTER && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!("{message}");
        }
        let is_name = listen::host_and_port(address)
            .is_ok_and(|(host, _)| host.parse::<std::net::IpAddr>().is_err());
        let grace = if is_name { NAME_GRACE } else { ADDRESS_GRACE };
        match failing_for < grace {
            true => Ok(()),
            false => Err(CliFailure::error(message)),
        }
    }
}

fn options(deadline: Duration) -> PlacementOptions {
    PlacementOptions { deadline, ..PlacementOptions::default() }
}

fn reach_request(node: &NodeContext, check_for: u64) -> ReachRequest {
    ReachRequest { address: node.address().to_owned(), check_for }
}

/// Waits until there is a cluster, and its placement leader can call this node. A store that joined
/// under a useless address would stay listed, and would get replicas that never catch up.
async fn until_reached(node: &NodeContext) -> CliResult {
    let (mut failures, mut last_error) = (AddressFailures::default(), String::new());
    loop {
        let (dialer, join) = (node.store.security.dialer(), &node.addresses.join);
        let call = async {
            let placement =
                PlacementClient::connect_with(dialer, 0, join, options(REACH_TIMEOUT)).await?;
            placement.reach_node(reach_request(node, node.id)).await
        };
        match call.await {
            Ok(None) => return Ok(()),
            Ok(Some(error)) => failures.record(node, "the cluster", &error)?,
            Err(error @ (Error::Timeout { .. } | Error::Unavailable { .. })) => {
                let error = error.to_string();
                if error != last_error {
                    tracing::warn!(
                        error,
                        "no cluster responds at --join; retrying. If those nodes are gone, restart \
                         with a running one in --join"
                    );
                }
                last_error = error;
            }
            // The store would retry for ever, because this node's own address does not refuse it.
            Err(Error::Refused { operation: "connect", .. }) if node.member.tls.ca.is_empty() => {
                return Err(CliFailure::error(
                    "the nodes in --join require TLS: issue this node's certificate with \
                     `quorate cert node NAME HOST`, and add --tls-dir DIR",
                ));
            }
            // The store meets the same refusal, and reports it.
            Err(_) => return Ok(()),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Checks the address of a node that founds a cluster or has restarted. A founder must reach itself,
/// or its store cannot join. Any other node may be behind a NAT, so it fails only if placement cannot
/// reach it either.
async fn check_own_address(node: &NodeContext) -> CliResult {
    let (mut failures, address) = (AddressFailures::default(), node.address());
    loop {
        sleep(CALL_TIMEOUT).await;
        let error = match timeout(CALL_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no response".to_owned(),
        };
        match node.store.joined.get() {
            Some((_, placement)) => match placement.reach_node(reach_request(node, 0)).await {
                Ok(None) => return Ok(()),
                Ok(Some(error)) => failures.record(node, "the cluster", &error)?,
                Err(_) => {}
            },
            None if node.is_founding() => {
                failures.record(node, "its own store", &format!("at {address}: {error}"))?;
            }
            None => {}
        }
    }
}

/// Asks each `--join` address for its cluster, until all have responded or the probation is over.
async fn check_join(node: &NodeContext, own: u64) -> CliResult {
    let (started_at, state) = (Instant::now(), node.dir.state());
    let (dialer, mut found) = (node.store.security.dialer(), Vec::<(String, u64)>::new());
    while found.len() < node.addresses.join.len() && started_at.elapsed() < JOIN_PROBATION {
        let mut calls = Vec::new();
        for address in node.addresses.join.iter().filter(|it| found.iter().all(|(a, _)| a != *it)) {
            let link = RecoveryLink::new(&dialer, address, options(CALL_TIMEOUT)).ok();
            calls.push(async move {
                let cluster = link?.placement_cluster_id().await.filter(|cluster| *cluster != 0)?;
                Some((address.clone(), cluster))
            });
        }
        found.extend(join_all(calls).await.into_iter().flatten());
        let join = &node.addresses.join;
        // An address that has not responded yet may still lead to this node's cluster.
        let may_decide = found.len() == join.len() || started_at.elapsed() >= ADDRESS_GRACE;
        let (address, other, must_stop) = match judge_join(own, state.members(), join, &found) {
            JoinVerdict::Doubtful(address, other) => (address, other, false),
            JoinVerdict::Contradicted(address, other) if may_decide => (address, other, true),
            JoinVerdict::Consistent | JoinVerdict::Contradicted(..) => {
                sleep(JOIN_CHECK_INTERVAL).await;
                continue;
            }
        };
        let dir = node.dir.path().display();
        let problem =
            format!("{dir} belongs to cluster {own}, but --join {address} is in cluster {other}");
        if !must_stop {
            tracing::warn!("{problem}; this node stays in its own cluster");
            return Ok(());
        }
        let stay = match state.members() {
            [] => "name members of its own cluster in --join".to_owned(),
            members => format!("start with `--join {}`", members.join(",")),
        };
        let switch = node.dir.rejoin_advice(&[address.to_owned()]);
        return Err(CliFailure::error(format!(
            "{problem}: to keep this node's data, {stay}; {}",
            switch.when("to give up that data and join the other cluster")
        )));
    }
    Ok(())
}
