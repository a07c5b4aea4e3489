//! Serves a node's own address: with a placement member while the node has a seat, and otherwise
//! with the gateway.
//!
//! A member whose directory exists always starts, because placement may need it for a quorum. It
//! stops only when its group has removed it. Each server gets a new runtime, whose shutdown closes
//! the server's ports, connections and files.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::settings::node::MemberSettings;
use quorate_placement::core::driver::node_start::NodeState;
use quorate_placement::{PlacementConfig, PlacementError};
use quorate_server::status::supervisor;
use tokio::sync::watch;

use super::context::NodeContext;
use super::gateway;
use crate::console::console;

/// How long the blocking tasks of a stopped server may delay the next one.
const RUNTIME_SHUTDOWN: Duration = Duration::from_secs(1);

/// Serves until `stopping` is set.
///
/// # Errors
/// The member, the gateway or the directory fails.
pub(super) fn serve(
    node: &Arc<NodeContext>,
    init: bool,
    stopping: &watch::Receiver<bool>,
) -> CliResult {
    if init && node.is_new() {
        node.dir.set_state(NodeState::Founding)?;
    }
    // A crash may have followed the refusal at once.
    if node.store.is_new && node.dir.state() == NodeState::Refused && node.dir.has_member() {
        node.dir.retire_member()?;
    }
    while !*stopping.borrow() {
        if !node.dir.has_member() && !node.is_founding() {
            node.store.awaits_cluster.store(node.is_new(), Ordering::Relaxed);
            on_new_runtime(node, Box::pin(wait_for_seat(node, stopping.clone())))??;
            node.store.awaits_cluster.store(false, Ordering::Relaxed);
        }
        if !*stopping.borrow() {
            run_member(node, stopping.clone())?;
        }
    }
    Ok(())
}

/// Runs the gateway until the node is to start a member or to stop.
async fn wait_for_seat(node: &Arc<NodeContext>, stopping: watch::Receiver<bool>) -> CliResult {
    if node.is_new() {
        let join = node.addresses.join.join(",");
        tracing::info!(join, "looking for a cluster; to found a new one, run `quorate init`");
    }
    let mut orders = node.orders.subscribe();
    // Ignore the current orders, which may refer to the previous seat.
    let offer = async {
        while orders.changed().await.is_ok() {
            if orders.borrow().as_ref().is_some_and(|it| it.run_member) {
                break;
            }
        }
    };
    tokio::select! {
        result = gateway::serve_until_init(node) => result,
        () = offer => {
            tracing::info!("taking a placement seat");
            Ok(())
        }
        () = stopped(stopping) => Ok(()),
    }
}

/// Runs a placement member until it is removed or the node stops.
fn run_member(node: &NodeContext, stopping: watch::Receiver<bool>) -> CliResult {
    let config = PlacementConfig { join: seeds(node), ..node.member.clone() };
    let (config, settings) = MemberSettings::open(&config, node.settings.clone())?;
    let (settings, store) = (Arc::new(settings), node.addresses.store.advertise.clone());
    let member = quorate_placement::run(
        config,
        console,
        Some(settings),
        Some(store),
        Box::pin(stopped(stopping)),
    );
    match on_new_runtime(node, Box::pin(supervisor::unreported(member)))? {
        Ok(()) => Ok(()),
        Err(PlacementError::Left(_)) => {
            tracing::info!("this node no longer has a placement seat");
            node.dir.retire_member()
        }
        Err(PlacementError::JoinRefused(reason)) => {
            tracing::info!(reason, "cannot take the placement seat yet");
            node.dir.retire_member()
        }
        Err(PlacementError::FoundedAlready { by, .. })
            if node.is_founding() && node.store.joined.get().is_none() =>
        {
            tracing::error!(by, "an existing cluster knows this address");
            // In the other order, a crash would leave a node that may found a cluster again.
            node.dir.set_state(NodeState::Refused)?;
            node.dir.retire_member()?;
            Err(node.dir.refusal())
        }
        Err(PlacementError::FoundedAlready { .. }) => Err(CliFailure::error(format!(
            "this node has founded a second cluster at an address of an existing one; {}",
            node.dir.rejoin_advice(&[]).when("to return to the existing one")
        ))),
        Err(error) => {
            // The member's own advice is for a separate process.
            let rejoin = node.dir.start_over_advice(&node.addresses);
            Err(CliFailure::error(match error {
                PlacementError::Engine(error) if error.needs_empty_directory() => {
                    format!("placement member: {error}; {rejoin}")
                }
                PlacementError::Damaged { folder, what } => {
                    format!(
                        "placement member: the data directory {folder} is damaged: {what}; {rejoin}"
                    )
                }
                PlacementError::RunsElsewhere { .. } => {
                    format!("placement member: {error}; {rejoin}")
                }
                error => format!("placement member: {error}"),
            }))
        }
    }
}

/// Returns the addresses at which the member looks for its group. A new member without any founds a
/// cluster.
fn seeds(node: &NodeContext) -> Vec<String> {
    if node.is_founding() {
        return Vec::new();
    }
    let mut seeds = reported_state(node).unwrap_or_else(|| node.dir.state()).members().to_vec();
    seeds.retain(|seed| seed != node.address() && !node.addresses.join.contains(seed));
    seeds.extend(node.addresses.join.iter().cloned());
    seeds.push(node.address().to_owned());
    seeds
}

/// Runs `server` to completion, and meanwhile records changes of placement's members.
fn on_new_runtime<T>(node: &NodeContext, server: LocalBoxFuture<'_, T>) -> CliResult<T> {
    let runtime = quorate_commands::runtime::for_placement()
        .map_err(|error| CliFailure::error(format!("the runtime cannot start: {error}")))?;
    let output = runtime.block_on(async {
        tokio::select! {
            output = server => output,
            never = track_members(node) => match never {},
        }
    });
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN);
    Ok(output)
}

async fn track_members(node: &NodeContext) -> Infallible {
    let mut orders = node.orders.subscribe();
    loop {
        // The store reports a full or failed disk. Until then, the previous addresses still help.
        if let Some(Err(failure)) = reported_state(node).map(|state| node.dir.set_state(state)) {
            tracing::debug!(reason = failure.message, "cannot record placement's members");
        }
        orders.changed().await.expect("the node owns the sender");
    }
}

/// Returns the state that follows from placement's latest orders.
fn reported_state(node: &NodeContext) -> Option<NodeState> {
    node.orders
        .borrow()
        .as_ref()
        .map(|orders| NodeState::Joined { members: orders.members.clone() })
}

async fn stopped(mut stopping: watch::Receiver<bool>) {
    // An error means that the sender was dropped; stop in that case too.
    let _ = stopping.wait_for(|stop| *stop).await;
}
