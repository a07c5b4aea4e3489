//! Wakes quiescent groups when their leader's node goes down, or when a member's node comes back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::{NodeId, RegionId};

use super::nodes::LivenessChange;
use super::{MultiRaft, context, touch};
use crate::group::RaftGroup;
use crate::time::Instant;

/// Maximum number of groups that repeat their quiescence acknowledgement in one tick.
const SAY_PER_TICK: usize = 64;
/// Interval between such repetitions while a digest mismatch persists.
const SAY_AGAIN: Duration = Duration::from_secs(60);

/// Why a quiescent group is to be woken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WakeReason {
    /// The leader's node is down or has restarted. Holds the time of its last heartbeat.
    Orphaned(Instant),
    /// A member's node is back.
    Returned,
}

/// Quiescent groups that must repeat their acknowledgement to their leader.
#[derive(Debug, Default)]
pub(super) struct Doubted {
    /// When the groups led by each node were last queued. Finding them scans all groups.
    looked: BTreeMap<NodeId, Instant>,
    groups: BTreeSet<RegionId>,
}

impl Doubted {
    /// Returns the nodes with a mismatched digest whose groups should be queued now.
    fn due(&mut self, at_odds: &[NodeId], now: Instant) -> Vec<NodeId> {
        self.looked.retain(|node, at| at_odds.contains(node) && now.since(*at) < SAY_AGAIN);
        let due = at_odds.iter().filter(|node| !self.looked.contains_key(node));
        let due: Vec<NodeId> = due.copied().collect();
        self.looked.extend(due.iter().map(|node| (*node, now)));
        due
    }
}

impl<T> MultiRaft<T> {
    pub(super) fn beat(&mut self, from: NodeId, incarnation: u64, now: Instant) {
        if let Some(change) = self.nodes.beat(from, incarnation, now) {
            self.node_changed(change);
            self.wake_some(now);
        }
    }

    /// Queues for waking the quiescent groups that a node's timeout, return or restart affects.
    pub(super) fn node_changed(&mut self, change: LivenessChange) {
        let (node, orphaned, returned, restarted) = match change {
            LivenessChange::Silent { node, last } => (node, Some(last), false, false),
            LivenessChange::Restarted { node, last } => (node, Some(last), true, true),
            LivenessChange::Returned { node } => (node, None, true, false),
        };
        for group in self.groups.values().filter(|group| group.is_quiescent()) {
            if let Some(last) = orphaned
                && group.leader_node() == Some(node)
            {
                self.to_wake.insert(group.id(), WakeReason::Orphaned(last));
            } else if returned
                // A restarted node has forgotten that its peers were quiescent, so they would
                // campaign.
                && (restarted || group.missed_someone())
                && group.nodes().any(|member| member == node)
            {
                // A pending `Orphaned` reason takes precedence.
                self.to_wake.entry(group.id()).or_insert(WakeReason::Returned);
            }
        }
    }

    /// Makes the quiescent followers of a node repeat their acknowledgements if the digest in its
    /// heartbeats differs from the local one.
    pub(super) fn compare_quiescent_groups(&mut self, now: Instant) {
        let mut at_odds = self.around.quiescent.at_odds(now);
        at_odds
            .retain(|node| self.nodes.last_beat(*node).is_some() && !self.nodes.is_silent(*node));
        let due = self.doubted.due(&at_odds, now);
        if !due.is_empty() {
            let is_due = |group: &&RaftGroup<T>| {
                group.is_quiescent_under().is_some_and(|it| due.contains(&it))
            };
            self.doubted.groups.extend(self.groups.values().filter(is_due).map(RaftGroup::id));
        }
        for _ in 0..SAY_PER_TICK {
            let Some(id) = self.doubted.groups.pop_first() else { return };
            if let Some(group) = self.groups.get(&id) {
                group.announce_quiescence(&mut self.pending);
            }
        }
    }

    pub(super) fn wake_some(&mut self, now: Instant) {
        for _ in 0..self.options.wakes_per_tick {
            let Some((id, why)) = self.to_wake.pop_first() else { return };
            let context = context(&self.options, &self.nodes, &self.around, now);
            let Some(group) = self.groups.get_mut(&id) else { continue };
            match why {
                WakeReason::Orphaned(last) => group.wake_orphaned(last, &context),
                WakeReason::Returned => group.wake_for_return(),
            }
            if !group.is_quiescent() {
                self.awake.insert(id);
                touch(&mut self.touched, group);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_looked_for_once_in_a_while() {
        let mut doubted = Doubted::default();
        let (one, other) = (NodeId(1), NodeId(2));
        let at = |seconds: u64| Instant::from_millis(seconds * 1_000);
        assert_eq!(doubted.due(&[one], at(1)), [one]);
        assert!((1..61).all(|second| doubted.due(&[one], at(second)).is_empty()));
        assert_eq!(doubted.due(&[one, other], at(60)), [other]);
        assert_eq!(doubted.due(&[one, other], at(61)), [one], "the mismatch persists");
        assert!(doubted.due(&[other], at(62)).is_empty());
        assert_eq!(doubted.due(&[one, other], at(63)), [one], "once more");
    }
}
