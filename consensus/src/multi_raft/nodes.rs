//! Tracks which other nodes are alive, from their liveness heartbeats.
//!
//! A heartbeat means that this incarnation of the node is running and that its Raft workers are
//! making progress. It covers the quiescent groups that the node leads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::NodeId;

use crate::time::Instant;

#[derive(Debug)]
struct NodeLiveness {
    incarnation: u64,
    last: Instant,
    /// Whether the node hosts a member of a local group, and so is sent heartbeats.
    met: bool,
}

/// A change in a node's liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LivenessChange {
    /// Heartbeats timed out. The last one arrived at `last`.
    Silent { node: NodeId, last: Instant },
    /// Heartbeats resumed, from the same incarnation.
    Returned { node: NodeId },
    /// The node has a new incarnation, so its earlier heartbeats cover no group any more.
    Restarted { node: NodeId, last: Instant },
}

#[derive(Debug)]
pub(crate) struct Nodes {
    silence: Duration,
    nodes: BTreeMap<NodeId, NodeLiveness>,
    silent: BTreeSet<NodeId>,
}

impl Nodes {
    pub(super) fn new(silence: Duration) -> Self {
        Self { silence, nodes: BTreeMap::new(), silent: BTreeSet::new() }
    }

    pub(super) fn neighbours(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().filter(|(_, node)| node.met).map(|(id, _)| *id)
    }

    /// Returns true if the node's heartbeats have timed out.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.silent.contains(&node)
    }

    /// Returns true if no node has timed out.
    pub(crate) fn are_all_heard(&self) -> bool {
        self.silent.is_empty()
    }

    /// Returns the time of the node's last heartbeat.
    pub(crate) fn last_beat(&self, node: NodeId) -> Option<Instant> {
        self.nodes.get(&node).map(|known| known.last)
    }

    /// Starts tracking a node that hosts a member of a local group. A new node counts as alive for
    /// one timeout.
    pub(super) fn meet(&mut self, node: NodeId, now: Instant) {
        let fresh = NodeLiveness { incarnation: 0, last: now, met: true };
        self.nodes.entry(node).or_insert(fresh).met = true;
    }

    pub(super) fn beat(
        &mut self,
        node: NodeId,
        incarnation: u64,
        now: Instant,
    ) -> Option<LivenessChange> {
        let known =
            self.nodes.entry(node).or_insert(NodeLiveness { incarnation, last: now, met: false });
        let (before, last) = (known.incarnation, known.last);
        known.incarnation = incarnation;
        known.last = now;
        let was_silent = self.silent.remove(&node);
        if before != 0 && before != incarnation {
            Some(LivenessChange::Restarted { node, last })
        } else {
            was_silent.then_some(LivenessChange::Returned { node })
        }
    }

    /// Forgets processes that share no group with this worker any more.
    pub(super) fn retain(&mut self, shared: &BTreeSet<NodeId>) {
        self.nodes.retain(|node, _| shared.contains(node));
        self.silent.retain(|node| shared.contains(node));
    }

    /// Marks and returns the nodes that have newly timed out by `now`.
    pub(super) fn silent_since(&mut self, now: Instant) -> Vec<LivenessChange> {
        let mut changes = Vec::new();
        for (node, known) in &self.nodes {
            if now.since(known.last) >= self.silence && self.silent.insert(*node) {
                changes.push(LivenessChange::Silent { node: *node, last: known.last });
            }
        }
        changes
    }
}

#[cfg(test)]
#[path = "nodes_tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
