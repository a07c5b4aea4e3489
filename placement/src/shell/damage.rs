//! Repairs a member whose files are damaged, or whose log has diverged
//! (`docs/design/damage.md#rebuilding-a-replica`).
//!
//! A running member serves from its in-memory state, which is intact. It transfers leadership and
//! then *quarantines* itself: it requests a snapshot, whose installation removes the damaged data.
//! The quarantine needs no durable marker, because a restart detects the damage again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_consensus::shell::Node;
use quorate_consensus::view::PeerProgress;
use quorate_engine::Engine;
use quorate_proto::{NodeId, Role};

use super::context::ServiceContext;
use super::state_machine::ProposalToken;
use crate::core::driver::applied::GROUP;

/// Interval at which the engine is polled for detected damage.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const DIVERGED: &str =
    "has applied entries that contradict the leader's log (acknowledged changes may be lost)";

/// Watches the engine until the member stops.
pub(super) async fn watch(
    engine: Weak<dyn Engine>,
    context: Weak<ServiceContext>,
    node: Weak<Node<ProposalToken>>,
) {
    for round in 0..usize::MAX {
        let Some(engine) = engine.upgrade() else { return };
        let poll = move || (engine.damage(), engine.take_repaired());
        let Ok((found, repaired)) = tokio::task::spawn_blocking(poll).await else { return };
        let Some((context, node)) = context.upgrade().zip(node.upgrade()) else { return };
        node.monitor().report_repairs(repaired);
        handle_damage(context, node, found.first().map(|damage| damage.reason.as_str()), round);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn handle_damage(
    context: Arc<ServiceContext>,
    node: Arc<Node<ProposalToken>>,
    damage: Option<&str>,
    round: usize,
) {
    let (local, state) = (&context.local, context.state.read());
    let others =
        local.members(&state).filter(|it| it.id != local.me.id && it.role != Role::Learner);
    let voters: Vec<NodeId> = others.map(|member| member.id).collect();
    drop(state);
    let problem = match damage {
        Some(reason) => Some(format!("has a damaged file ({reason})")),
        None if local.view.is_diverged() => Some(DIVERGED.to_owned()),
        None => None,
    };
    let can_rebuild = problem.is_some() && !voters.is_empty();
    // A quarantined leader accepts no proposals, and the transfer may fail, so a member is
    // quarantined only once it no longer leads.
    let is_leader = local.view.is_leader();
    local.view.set_quarantined(can_rebuild && !is_leader);
    if can_rebuild && is_leader {
        node.transfer_leader(GROUP, voters[round % voters.len()]);
    } else if can_rebuild {
        node.wake(GROUP);
    }
    let progress = local.view.replication().map_or(Vec::new(), |status| status.peers);
    let text =
        problem.map(|problem| format!("{problem} and {}", repair_advice(&voters, &progress)));
    node.monitor().set_damage("files", text);
}

/// Describes how a damaged member is repaired, given the other voters. Only the leader has their
/// `progress`, so only it can tell that none of them is intact.
fn repair_advice(voters: &[NodeId], progress: &[PeerProgress]) -> &'static str {
    let needs_snapshot =
        |voter: &NodeId| progress.iter().any(|it| it.peer.0 == voter.0 && it.needs_snapshot);
    if voters.is_empty() {
        "no other voter; see `quorate recover placement --help`"
    } else if voters.iter().all(needs_snapshot) {
        "no other voter is intact; do not restart any member, and see `quorate recover placement \
         --help`"
    } else {
        "waits for a snapshot from an intact member"
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::{LogIndex, PeerId};

    use super::*;

    #[test]
    fn recovery_is_advised_only_if_no_other_voter_is_intact() {
        let advice = |snapshots: [bool; 2]| {
            let progress = [2, 3].map(|peer| PeerProgress {
                peer: PeerId(peer),
                matched: LogIndex(9),
                applied: None,
                needs_snapshot: snapshots[peer as usize - 2],
                stalled: false,
                poorly_connected: false,
                unresponsive_since: None,
            });
            repair_advice(&[NodeId(2), NodeId(3)], &progress)
        };
        assert!(advice([true, true]).contains("do not restart"));
        assert!(advice([true, false]).starts_with("waits"));
        assert!(repair_advice(&[NodeId(2)], &[]).starts_with("waits"));
        assert!(repair_advice(&[], &[]).contains("recover placement"));
    }
}
