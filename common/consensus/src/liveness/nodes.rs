//! Tracks which other nodes are alive, from their liveness heartbeats.
//!
//! A heartbeat means that this incarnation of the node is running and that its Raft workers are
//! making progress. It replaces the Raft heartbeats of the quiescent groups that the node leads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::NodeId;

use crate::time::Instant;

#[derive(Debug)]
struct NodeLiveness {
    incarnation: u64,
    last_heard: Instant,
    /// The last heartbeat that is assumed because the pair rested (see [`super::pacing`]).
    last_assumed: Instant,
    /// Whether the node hosts a member of a local group, and so is sent heartbeats.
    is_neighbour: bool,
}

impl NodeLiveness {
    fn new(incarnation: u64, now: Instant, is_neighbour: bool) -> Self {
        Self { incarnation, last_heard: now, last_assumed: Instant::default(), is_neighbour }
    }

    fn last_heartbeat(&self) -> Instant {
        self.last_heard.max(self.last_assumed)
    }
}

/// A change in a node's liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LivenessChange {
    /// Heartbeats timed out. The last one arrived at `last`.
    TimedOut { node: NodeId, last: Instant },
    /// Heartbeats resumed, from the same incarnation.
    NodeRecovered { node: NodeId },
    /// The node has restarted, so its earlier heartbeats no longer prove that it leads any
    /// quiescent group.
    Restarted { node: NodeId, last: Instant },
}

#[derive(Debug)]
pub(crate) struct NodeTracker {
    timeout: Duration,
    nodes: BTreeMap<NodeId, NodeLiveness>,
    down: BTreeSet<NodeId>,
}

impl NodeTracker {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, nodes: BTreeMap::new(), down: BTreeSet::new() }
    }

    pub(crate) fn neighbours(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().filter(|(_, node)| node.is_neighbour).map(|(id, _)| *id)
    }

    /// Returns true if the node's heartbeats have timed out.
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        self.down.contains(&node)
    }

    /// Returns true if no node has timed out.
    pub(crate) fn are_all_alive(&self) -> bool {
        self.down.is_empty()
    }

    /// Returns the time of the node's last heartbeat, real or assumed.
    pub(crate) fn last_heartbeat(&self, node: NodeId) -> Option<Instant> {
        self.nodes.get(&node).map(NodeLiveness::last_heartbeat)
    }

    /// Sets the time of the node's last assumed heartbeat. Only a real one ends a timeout.
    pub(crate) fn assume_heartbeat(&mut self, node: NodeId, at: Instant) {
        if let Some(liveness) = self.nodes.get_mut(&node) {
            liveness.last_assumed = at;
        }
    }

    /// Starts tracking a node that hosts a member of a local group. A new node counts as alive for
    /// one timeout.
    pub(crate) fn track(&mut self, node: NodeId, now: Instant) {
        let fresh = NodeLiveness::new(0, now, true);
        self.nodes.entry(node).or_insert(fresh).is_neighbour = true;
    }

    pub(crate) fn on_heartbeat(
        &mut self,
        node: NodeId,
        incarnation: u64,
        now: Instant,
    ) -> Option<LivenessChange> {
        let liveness = self.nodes.entry(node).or_insert(NodeLiveness::new(incarnation, now, false));
        let (before, last) = (liveness.incarnation, liveness.last_heartbeat());
        liveness.incarnation = incarnation;
        liveness.last_heard = now;
        let was_down = self.down.remove(&node);
        if before != 0 && before != incarnation {
            Some(LivenessChange::Restarted { node, last })
        } else {
            was_down.then_some(LivenessChange::NodeRecovered { node })
        }
    }

    /// Stops tracking nodes that no longer host a member of any of this worker's groups.
    pub(crate) fn retain(&mut self, shared: &BTreeSet<NodeId>) {
        self.nodes.retain(|node, _| shared.contains(node));
        self.down.retain(|node| shared.contains(node));
    }

    /// Marks and returns the nodes that have newly timed out by `now`.
    pub(crate) fn detect_timeouts(&mut self, now: Instant) -> Vec<LivenessChange> {
        let mut changes = Vec::new();
        for (node, liveness) in &self.nodes {
            let last = liveness.last_heartbeat();
            if now.since(last) >= self.timeout && self.down.insert(*node) {
                changes.push(LivenessChange::TimedOut { node: *node, last });
            }
        }
        changes
    }
}

#[cfg(test)]
#[path = "nodes_tests.rs"]
mod tests;
