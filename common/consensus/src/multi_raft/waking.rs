//! Wakes quiescent groups when their leader's node goes down, when a member's node comes back, or
//! when a link between members breaks or heals.
//!
//! Also handles a *digest mismatch*: two nodes' hashes of the quiescent groups that they share
//! differ (see [`crate::liveness::quiescence`]). Each follower then repeats its *quiescence
//! acknowledgement*, which tells its leader that it is quiescent, and wakes if that is rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::{NodeId, RegionId};
use rustc_hash::FxHashSet;

use super::{MultiRaft, context, touch};
use crate::group::RaftGroup;
use crate::liveness::nodes::LivenessChange;
use crate::time::Instant;

/// Maximum number of groups that repeat their quiescence acknowledgement in one tick.
const MAX_RESYNCS_PER_TICK: usize = 64;
/// Interval between repeated quiescence acknowledgements while a digest mismatch persists.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Why a quiescent group is to be woken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WakeReason {
    /// The leader's node is down or has restarted. Holds the time of its last heartbeat.
    LeaderDown(Instant),
    /// A member's node is back.
    NodeRecovered,
    /// The local leader has lost contact with a majority. It must step down, because its followers
    /// may still receive its node's heartbeats and so keep refusing to vote for another leader.
    QuorumLost,
    /// A link has changed in a way that matters to the local leader.
    LinksChanged,
    /// The local leader retains less log than before, which its followers must learn.
    LogTruncated,
}

/// Quiescent groups that must repeat their acknowledgement to their leader.
#[derive(Debug, Default)]
pub(super) struct ResyncQueue {
    /// When the groups led by each node were last queued. Finding them scans all groups.
    last_scan: BTreeMap<NodeId, Instant>,
    groups: BTreeSet<RegionId>,
}

impl ResyncQueue {
    /// Returns the nodes with a mismatched digest whose groups should be queued now.
    fn due(&mut self, mismatched: &[NodeId], now: Instant) -> Vec<NodeId> {
        self.last_scan
            .retain(|node, at| mismatched.contains(node) && now.since(*at) < RESYNC_INTERVAL);
        let due = mismatched.iter().filter(|node| !self.last_scan.contains_key(node));
        let due: Vec<NodeId> = due.copied().collect();
        self.last_scan.extend(due.iter().map(|node| (*node, now)));
        due
    }
}

impl<T> MultiRaft<T> {
    pub(super) fn on_heartbeat(&mut self, from: NodeId, incarnation: u64, now: Instant) {
        if let Some(change) = self.nodes.on_heartbeat(from, incarnation, now) {
            self.node_changed(change);
            self.wake_next_batch(now);
        }
    }

    /// Reads the heartbeats that are assumed for resting nodes, and reports the nodes that must not
    /// rest: those of awake groups, and those that have timed out here.
    pub(super) fn sync_pacing(&mut self, now: Instant) {
        let pacing = self.pacing.lock();
        pacing.assumed_heartbeats(now).for_each(|(node, at)| self.nodes.assume_heartbeat(node, at));
        if !pacing.may_rest {
            return;
        }
        drop(pacing);
        let groups = self.awake.iter().filter_map(|id| self.groups.get(id));
        let awake = groups.filter(|group| !group.is_quiescent()).flat_map(RaftGroup::nodes);
        let needed: FxHashSet<NodeId> = awake.chain(self.unreachable_nodes()).collect();
        self.pacing.lock().needed.extend(needed);
    }

    /// Queues for waking the quiescent groups that a node's timeout, return or restart affects.
    pub(super) fn node_changed(&mut self, change: LivenessChange) {
        let (node, silent_since, returned, restarted) = match change {
            LivenessChange::TimedOut { node, last } => (node, Some(last), false, false),
            LivenessChange::Restarted { node, last } => (node, Some(last), true, true),
            LivenessChange::NodeRecovered { node } => (node, None, true, false),
        };
        for group in self.groups.values().filter(|group| group.is_quiescent()) {
            if let Some(last) = silent_since
                && group.leader_node() == Some(node)
            {
                self.to_wake.insert(group.id(), WakeReason::LeaderDown(last));
            } else if !returned && group.is_leader() && !group.has_live_majority(&self.nodes) {
                self.to_wake.insert(group.id(), WakeReason::QuorumLost);
            } else if returned
                // A restarted node has forgotten that its peers were quiescent, so they would
                // campaign.
                && (restarted || group.quiesced_with_member_down())
                && group.nodes().any(|member| member == node)
            {
                // A pending `LeaderDown` reason takes precedence.
                self.to_wake.entry(group.id()).or_insert(WakeReason::NodeRecovered);
            }
        }
    }

    /// Reads the state of the links, and queues the quiescent leaders that a change affects.
    pub(super) fn update_links(&mut self, now: Instant) {
        let links = Arc::clone(&self.connectivity.lock());
        if Arc::ptr_eq(&links, &self.shared.links) {
            return;
        }
        self.shared.links = links;
        let context = context(&self.options, &self.nodes, &self.shared, now);
        for group in self.groups.values() {
            if group.is_quiescent() && group.is_affected_by_links(&context) {
                self.to_wake.entry(group.id()).or_insert(WakeReason::LinksChanged);
            }
        }
    }

    /// Compares the quiescence digest in each node's heartbeats with the local one. On a lasting
    /// mismatch, the local followers whose leader is on that node repeat their quiescence
    /// acknowledgements.
    pub(super) fn compare_quiescent_groups(&mut self, now: Instant) {
        let mut mismatched = self.shared.quiescent.mismatched_nodes(now);
        mismatched.retain(|node| {
            self.nodes.last_heartbeat(*node).is_some() && !self.nodes.is_down(*node)
        });
        let due = self.resync.due(&mismatched, now);
        if !due.is_empty() {
            let is_due = |group: &&RaftGroup<T>| {
                group.quiescent_leader_node().is_some_and(|it| due.contains(&it))
            };
            self.resync.groups.extend(self.groups.values().filter(is_due).map(RaftGroup::id));
        }
        for _ in 0..MAX_RESYNCS_PER_TICK {
            let Some(id) = self.resync.groups.pop_first() else { return };
            if let Some(group) = self.groups.get(&id) {
                group.announce_quiescence(&mut self.pending);
            }
        }
    }

    pub(super) fn wake_next_batch(&mut self, now: Instant) {
        for _ in 0..self.options.wakes_per_tick {
            let Some((id, why)) = self.to_wake.pop_first() else { return };
            let context = context(&self.options, &self.nodes, &self.shared, now);
            let Some(group) = self.groups.get_mut(&id) else { continue };
            match why {
                WakeReason::LeaderDown(last) => group.wake_on_leader_loss(last, &context),
                WakeReason::NodeRecovered
                | WakeReason::QuorumLost
                | WakeReason::LinksChanged
                | WakeReason::LogTruncated => group.wake_leader(),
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
    fn scans_for_mismatched_groups_are_rate_limited() {
        let mut resync = ResyncQueue::default();
        let (one, other) = (NodeId(1), NodeId(2));
        let at = |seconds: u64| Instant::from_millis(seconds * 1_000);
        assert_eq!(resync.due(&[one], at(1)), [one]);
        assert!((1..61).all(|second| resync.due(&[one], at(second)).is_empty()));
        assert_eq!(resync.due(&[one, other], at(60)), [other]);
        assert_eq!(resync.due(&[one, other], at(61)), [one], "the mismatch persists");
        assert!(resync.due(&[other], at(62)).is_empty());
        assert_eq!(resync.due(&[one, other], at(63)), [one], "a new mismatch is scanned at once");
    }
}
