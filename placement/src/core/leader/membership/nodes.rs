//! Nodes' reports, their status, and the conditions for removing a node.

use quorate_advice as advice;
use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::{NodeReport, NodeStatus};
use quorate_proto::wire::placement_state::RegisterNode;
use quorate_proto::{NodeId, StoreId, phrase};

use super::Membership;
use super::store::RemoveRefusal;
use crate::core::cluster::events::{PendingEvent, Severity};
use crate::core::cluster::nodes::{MIN_REDUNDANT_NODES, NodeInfo, Seat};
use crate::core::cluster::stores::{Liveness, StoreState};
use crate::core::leader::facts::Facts;
use crate::core::leader::journal::Journal;
use crate::core::leader::node_counts::{last_two_nodes, min_voters, separate_members};
use crate::core::leader::raft_progress::RaftProgress;
use crate::core::leader::reports::Reports;
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;

/// What this leader has observed of a node.
#[derive(Debug, Default)]
pub(super) struct NodeContact {
    /// When the node last reported.
    pub(super) at: Instant,
    /// Whether it then had a member's data directory.
    pub(super) has_member: bool,
    /// When the timeout of its open offer started.
    pub(super) offered_at: Option<Instant>,
    /// How often it has failed to fill a seat.
    pub(super) failures: u32,
}

impl Membership {
    /// Records the report of a node whose store has joined. Returns a command if the node's
    /// replicated record must change.
    pub(crate) fn handle_node_report(
        &mut self,
        facts: &Facts<'_>,
        raft_progress: &RaftProgress,
        report: &NodeReport,
        journal: &mut Journal,
    ) -> Option<Command> {
        let store = StoreId(report.store_id);
        let address = report.address.clone();
        let known = facts.state.nodes().get(&store);
        if known.is_none() && !self.node_contacts.contains_key(&store) {
            let text = phrase![store, format!(" is a node at {address}")];
            let event = PendingEvent::new(Severity::Info, "node-joined", text, facts.now_ms);
            journal.push(event.with_node(store));
        }
        // Placement may yet refuse a process that claims a new address, which can be another node's.
        if known.is_some_and(|node| node.address != address)
            && !facts.stores.is_alive(store, facts.now)
        {
            return None;
        }
        let contact = self.node_contacts.entry(store).or_default();
        (contact.at, contact.has_member) = (facts.now, report.has_member);
        let lacks_member = report.has_member
            && facts.state.seat_of(store).is_none()
            && known.is_none_or(|node| !facts.state.has_pending_member(node));
        let member = if lacks_member {
            // A converted machine's member may not have responded yet, but already stops with it.
            unclaimed_member(facts, raft_progress, &address).or_else(|| {
                let converted =
                    separate_members(facts.state).filter(|it| it.address == address).last();
                converted.filter(|_| known.is_none()).map(|it| it.id)
            })
        } else {
            None
        };
        // A node that answers an offer has a new member, not that of its predecessor.
        let is_offered = known.is_some_and(|node| node.is_offered_seat);
        let member = member.filter(|id| !is_offered || facts.state.node_of(*id).is_none());
        if member.is_none() && known.is_some_and(|node| node.address == address) {
            return None;
        }
        let member_id = member.map_or(0, |member| member.0);
        Some(Command::RegisterNode(RegisterNode { store_id: store.0, address, member_id }))
    }

    /// Returns whether `store` is a node without which two working nodes would remain.
    pub(super) fn may_shrink(&self, facts: &Facts<'_>, store: StoreId) -> bool {
        let works =
            |id: &StoreId| {
                !self.is_removal_approved(*id, facts.now)
                    && facts.state.stores().get(id).is_some_and(|it| {
                        facts.stores.liveness(it, facts.now) == Liveness::Reporting
                    })
                    && !facts.reports.has_full_disk(*id)
            };
        facts.state.nodes().contains_key(&store)
            && last_two_nodes(facts.state, Some(store)).is_some_and(|pair| pair.iter().all(works))
    }

    /// Checks that placement can keep enough voters without the node of `store`, if it is a node.
    pub(super) fn check_node_removal(
        &self,
        facts: &Facts<'_>,
        store: StoreId,
        dead: bool,
    ) -> Result<(), RemoveRefusal> {
        let stays = |id: &StoreId| {
            !self.is_removal_approved(*id, facts.now)
                && facts
                    .state
                    .stores()
                    .get(id)
                    .is_some_and(|store| facts.reports.is_staying(store, facts.now))
        };
        let could_vote = !dead && facts.state.nodes().contains_key(&store) && stays(&store);
        if !could_vote && facts.state.seat_of(store).is_none_or(|member| !member.votes()) {
            return Ok(());
        }
        // A separate member cannot return to an address that a node has taken.
        let nodes = node_statuses(facts.reports, facts.state);
        let separate = separate_members(facts.state)
            .filter(|member| nodes.iter().all(|it| it.address != member.address));
        let others = facts.state.nodes().keys().filter(|id| **id != store && stays(id));
        let remaining = separate.count() + others.count();
        let voters = facts.state.members().values().filter(|it| it.to_raft_member().is_incoming());
        let needed = voters.count().min(min_voters(facts.state));
        match remaining {
            0 => Err(RemoveRefusal::LastNode(store)),
            _ if remaining < needed => {
                let advice = if self.may_shrink(facts, store) {
                    let host = format!("{store}:");
                    let is_host =
                        facts.state.nodes().values().any(|it| it.address.starts_with(&host));
                    advice::shrink(store, is_host, dead).when("to accept that")
                } else if min_voters(facts.state) > MIN_REDUNDANT_NODES {
                    let replicas = ((remaining - 1) | 1).max(MIN_REDUNDANT_NODES);
                    advice::lower_replicas(replicas).when("to accept that")
                } else {
                    // With `replicas=1`, each node would hold the only copy of some regions.
                    advice::resolve_problems().when("if another node is down, leaving or full")
                };
                let advice = advice.to_string();
                Err(RemoveRefusal::TooFewNodes { store, remaining, needed, advice })
            }
            _ => Ok(()),
        }
    }

    /// Describes the seat that a leaving node has yet to hand over.
    pub(super) fn remaining_seat(&self, state: &ClusterState, store: StoreId) -> Option<String> {
        let member = &state.seat_of(store)?.name;
        Some(match self.placement_wait_reason() {
            "" => format!("its member {member} has not handed over its placement seat yet"),
            why => format!("its member {member} is handing over its placement seat: {why}"),
        })
    }
}

/// Returns the running member at an address, unless it belongs to a node that still has its
/// store. This finds the members that did not join on an offer, such as the founder's.
fn unclaimed_member(
    facts: &Facts<'_>,
    raft_progress: &RaftProgress,
    address: &str,
) -> Option<NodeId> {
    let at_address = facts.state.members().values().filter(|member| member.address == address);
    at_address.map(|member| member.id).rfind(|id| {
        let owner = facts.state.node_of(*id).and_then(|node| facts.state.stores().get(&node.store));
        let progress = raft_progress.others.iter().find(|other| other.member == *id);
        owner.is_none_or(|store| facts.stores.is_lost(store, facts.now))
            && progress.is_none_or(|it| it.silent_ms == 0 && it.matched.0 > 0)
    })
}

/// Lists the nodes that are part of the cluster.
pub(crate) fn node_statuses(reports: &Reports, state: &ClusterState) -> Vec<NodeStatus> {
    list_nodes(reports, state, false)
}

/// Lists the nodes that were removed or replaced.
pub(crate) fn former_nodes(reports: &Reports, state: &ClusterState) -> Vec<NodeStatus> {
    list_nodes(reports, state, true)
}

fn list_nodes(reports: &Reports, state: &ClusterState, retired: bool) -> Vec<NodeStatus> {
    let is_listed = |node: &&NodeInfo| {
        state.stores().get(&node.store).is_some_and(|it| reports.is_retired(state, it) == retired)
    };
    let status = |node: &NodeInfo| {
        let member = state.seat_of(node.store);
        let seat = match member {
            Some(member) => member.role.into(),
            None if node.is_offered_seat || state.has_pending_member(node) => Seat::Joining,
            None => Seat::None,
        };
        NodeStatus {
            store_id: node.store.0,
            address: node.address.clone(),
            member_id: member.map_or(0, |member| member.id.0),
            seat: seat.name().to_owned(),
        }
    };
    state.nodes().values().filter(is_listed).map(status).collect()
}

/// Returns the state of each store for the metrics. A node that has been replaced counts as
/// left, because no process is missing.
pub(crate) fn store_state_names(facts: &Facts<'_>) -> Vec<&'static str> {
    let names = facts.state.stores().values().map(|store| {
        if facts.state.nodes().contains_key(&store.id)
            && facts.reports.is_retired(facts.state, store)
        {
            StoreState::Left.name()
        } else {
            facts.reports.state_name(store, facts.now)
        }
    });
    names.collect()
}
