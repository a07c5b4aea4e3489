//! Checks `--advertise` and `--join` against the cluster.

use std::time::Duration;

use futures::future::join_all;
use quorate_client::placement::RecoveryLink;
use quorate_client::{Error, PlacementClient, PlacementOptions};
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_placement::core::driver::node_start::{JoinVerdict, judge_join};
use quorate_server::listen;
use quorate_wire::placement::ReachRequest;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

use super::context::NodeContext;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long an advertised IP address may fail before the node gives up.
const ADDRESS_GRACE: Duration = Duration::from_secs(10);
/// The same for a host name, which DNS may publish only after the node has started.
const NAME_GRACE: Duration = Duration::from_secs(60);
/// For this long after its start, a node stops if `--join` names another cluster.
const JOIN_PROBATION: Duration = Duration::from_secs(60);
const JOIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the checks. The store of a new node joins only once `gate` is dropped.
///
/// # Errors
/// The others cannot use this node's address, or `--join` names another cluster.
pub(super) async fn check(node: &NodeContext, gate: OwnedMutexGuard<()>) -> CliResult {
    if node.is_new() && !node.addresses.join.is_empty() && !node.dir.has_member() {
        let founds = async {
            while node.is_new() {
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
        cluster => check_join(node, cluster).await,
    }
}

/// Counts how long the node's address has failed.
#[derive(Default)]
struct AddressFailures(Option<Instant>);

impl AddressFailures {
    fn record(&mut self, node: &NodeContext, who: &str, error: &str) -> CliResult {
        let address = node.address();
        let message = format!(
            "{who} cannot reach this node at {address}: {error}; open ports in the firewall, or \
             correct --advertise"
        );
        if self.0.is_none() {
            tracing::warn!("{message}");
        }
        let is_name = listen::host_and_port(address)
            .is_ok_and(|(host, _)| host.parse::<std::net::IpAddr>().is_err());
        let grace = if is_name { NAME_GRACE } else { ADDRESS_GRACE };
        match self.0.get_or_insert_with(Instant::now).elapsed() < grace {
            true => Ok(()),
            false => Err(CliFailure::error(message)),
        }
    }
}

fn options() -> PlacementOptions {
    PlacementOptions { deadline: CALL_TIMEOUT, ..PlacementOptions::default() }
}

/// Waits until there is a cluster, and its placement leader can call this node. A store that joined
/// under a useless address would stay listed, and would get replicas that never catch up.
async fn until_reached(node: &NodeContext) -> CliResult {
    let request = ReachRequest { address: node.address().to_owned(), check_for: node.id };
    let (mut failures, mut last_error) = (AddressFailures::default(), String::new());
    loop {
        let (dialer, join) = (node.store.security.dialer(), &node.addresses.join);
        let call = async {
            let placement = PlacementClient::connect_with(dialer, 0, join, options()).await?;
            placement.reach_node(request.clone()).await
        };
        match call.await {
            Ok(None) => return Ok(()),
            Ok(Some(error)) => failures.record(node, "the cluster", &error)?,
            Err(error @ (Error::Timeout { .. } | Error::Unavailable { .. })) => {
                let error = error.to_string();
                if error != last_error {
                    tracing::warn!(error, "no cluster responds at --join; retrying");
                }
                last_error = error;
            }
            // The store meets the same refusal, and reports it.
            Err(_) => return Ok(()),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Checks that a founder can reach itself. Its store could not join otherwise.
async fn check_own_address(node: &NodeContext) -> CliResult {
    let mut failures = AddressFailures::default();
    loop {
        sleep(CALL_TIMEOUT).await;
        if node.store.joined.get().is_some() || !node.is_founding() {
            return Ok(());
        }
        match timeout(CALL_TIMEOUT, node.store.security.dialer().dial(node.address())).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => failures.record(node, "its own store", &error)?,
            Err(_) => failures.record(node, "its own store", "no response")?,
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
            let link = RecoveryLink::new(&dialer, address, options()).ok();
            calls.push(async move {
                let cluster = link?.placement_cluster_id().await.filter(|cluster| *cluster != 0)?;
                Some((address.clone(), cluster))
            });
        }
        found.extend(join_all(calls).await.into_iter().flatten());
        let (address, other, must_stop) = match judge_join(own, state.members(), &found) {
            JoinVerdict::Consistent => {
                sleep(JOIN_CHECK_INTERVAL).await;
                continue;
            }
            JoinVerdict::Doubtful(address, other) => (address, other, false),
            JoinVerdict::Contradicted(address, other) => (address, other, true),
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
