//! Repairs a member whose files are damaged (`docs/adr/0055`).
//!
//! A running member serves from its in-memory state, which is intact. It transfers leadership and
//! then requests a snapshot, whose installation removes the damaged data. Nothing changes on disk
//! until then, so the quarantine needs no durable marker: a restart detects the damage again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_consensus::node::Node;
use quorate_engine::Engine;
use quorate_proto::{NodeId, Role};

use super::context::ServiceContext;
use super::state_machine::ProposalToken;
use crate::core::driver::applied::GROUP;

/// Interval at which the engine is polled for detected damage.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Watches the engine until the member stops.
pub(super) async fn watch(
    engine: Weak<dyn Engine>,
    cluster: Weak<ServiceContext>,
    node: Weak<Node<ProposalToken>>,
) {
    for round in 0..usize::MAX {
        let Some(engine) = engine.upgrade() else { return };
        let Ok(found) = tokio::task::spawn_blocking(move || engine.damage()).await else { return };
        let Some((cluster, node)) = cluster.upgrade().zip(node.upgrade()) else { return };
        act(cluster, node, found.first().map(|damage| damage.reason.as_str()), round);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn act(
    cluster: Arc<ServiceContext>,
    node: Arc<Node<ProposalToken>>,
    damage: Option<&str>,
    round: usize,
) {
    let (local, state) = (&cluster.local, cluster.state.read());
    let others =
        local.members(&state).filter(|it| it.id != local.me.id && it.role != Role::Learner);
    let voters: Vec<NodeId> = others.map(|member| member.id).collect();
    drop(state);
    let can_rebuild = damage.is_some() && !voters.is_empty();
    // A quarantined leader accepts no proposals, so keep serving if no voter can take over.
    let leads = local.view.is_leader();
    local.view.set_quarantined(can_rebuild && !leads);
    if can_rebuild && leads {
        node.transfer_leader(GROUP, voters[round % voters.len()]);
    } else if can_rebuild {
        node.wake(GROUP);
    }
    let remedy = match can_rebuild {
        true => "waits for a snapshot from an intact member",
        false => "no other voter; see `quorate recover placement --help`",
    };
    let text = damage.map(|reason| format!("has a damaged file ({reason}) and {remedy}"));
    node.monitor().set_damage("files", text);
}
