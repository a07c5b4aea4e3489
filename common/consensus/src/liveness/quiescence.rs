//! Digests of the quiescent groups that two nodes share, one for each direction.
//!
//! Each side XORs a hash of (group, term, last index) over its quiescent groups. Node A's leader
//! digest covers the groups that A leads and that have a member on node B. B's follower digest
//! covers its groups that A leads. Equal digests mean equal sets. A liveness heartbeat carries the
//! leader digest and the receiver compares it, so one small message shows that any number of groups
//! are unchanged (see [`StoreLiveness`](crate::liveness::StoreLiveness)).
//!
//! A lasting mismatch means that a quiescent local replica still follows a node that no longer
//! leads it, usually because the replica missed its own removal. Only a matching heartbeat advances
//! the closed timestamps (which stale reads depend on) of quiescent replicas, so these stall for
//! all local followers of that node, and the stale replica would stay quiescent forever. So the
//! replicas that follow that node repeat their quiescence acknowledgements, and a replica wakes up
//! if its acknowledgement is rejected.
//!
//! Raft workers update the digests within a step, before any message of that step is sent. Network
//! threads read them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use quorate_proto::{NodeId, RegionId};

use crate::time::Instant;

/// A mismatch that lasts this long is not caused by groups that are just quiescing or waking.
const MISMATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer's latest period of quiescence.
///
/// Nodes compare hashes of their [`QuiescentGroups`] through
/// node-level heartbeats, to confirm that those groups are unchanged. The process numbers each read
/// of its hashes (a *comparison round*), and the period is a range of those numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QuiescentPeriod {
    /// The leader's node during the period.
    pub leader: NodeId,
    /// The first round that included the peer.
    pub since: u64,
    /// The first round that may not include it. `u64::MAX` while it is quiescent, 0 if it never
    /// was.
    pub until: u64,
}

impl QuiescentPeriod {
    /// Returns true if the peer was quiescent in that comparison round.
    pub fn covers_round(&self, round: u64) -> bool {
        (self.since..self.until).contains(&round)
    }
}

/// The digests of a process's quiescent groups, for each other node. Shared by all its workers.
#[derive(Debug, Default)]
pub struct QuiescentGroups {
    /// Counts comparison rounds (reads of the digests for a heartbeat), so that a group can
    /// determine which rounds included it. A group that wakes up also increments it, which
    /// invalidates any round in progress.
    rounds: AtomicU64,
    nodes: RwLock<BTreeMap<NodeId, Arc<QuiescentDigests>>>,
}

#[derive(Debug, Default)]
struct QuiescentDigests {
    /// The leader digest: the groups that are led here and have a member on the other node.
    led: AtomicU64,
    /// The follower digest: the local groups that the other node leads.
    followed: AtomicU64,
    /// Since when the node's heartbeats have differed from the local digest; 0 if they match.
    mismatch_since: AtomicU64,
}

/// A quiescent group's contribution to the digests.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct QuiescentMark {
    hash: u64,
    /// `Ok` with the leader's node, or `Err` with the other members' nodes if the leader is local.
    leader: Result<NodeId, Vec<NodeId>>,
}

impl QuiescentMark {
    /// Creates the mark of a group that is led locally.
    pub(crate) fn led(group: RegionId, term: u64, last: u64, others: Vec<NodeId>) -> Self {
        Self { hash: hash(group, term, last), leader: Err(others) }
    }

    /// Creates the mark of a group that another node leads.
    pub(crate) fn followed(group: RegionId, term: u64, last: u64, leader: NodeId) -> Self {
        Self { hash: hash(group, term, last), leader: Ok(leader) }
    }
}

impl QuiescentGroups {
    /// Adds a group that became quiescent. Returns the first round that includes it.
    pub(crate) fn enter(&self, mark: &QuiescentMark) -> u64 {
        self.toggle(mark);
        self.rounds.load(Ordering::SeqCst) + 1
    }

    /// Removes a group that woke up. Returns the first round that may not include it.
    pub(crate) fn leave(&self, mark: &QuiescentMark) -> u64 {
        let first = self.begin_round();
        self.toggle(mark);
        first
    }

    fn toggle(&self, mark: &QuiescentMark) {
        match &mark.leader {
            Ok(leader) => {
                self.digests_for(*leader).followed.fetch_xor(mark.hash, Ordering::SeqCst);
            }
            Err(others) => {
                for node in others {
                    self.digests_for(*node).led.fetch_xor(mark.hash, Ordering::SeqCst);
                }
            }
        }
    }

    /// Begins a comparison round (one read of the digests for a liveness heartbeat) and returns its
    /// number. Digests read afterwards include all groups added earlier by `enter`.
    pub fn begin_round(&self) -> u64 {
        self.rounds.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Returns true if no group has woken up, and no other round has begun, since `round` began.
    pub fn is_undisturbed(&self, round: u64) -> bool {
        self.rounds.load(Ordering::SeqCst) == round
    }

    /// Records whether a node's heartbeat matched the local digest.
    pub(crate) fn record_comparison(&self, node: NodeId, equal: bool, now: Instant) {
        let since = &self.digests_for(node).mismatch_since;
        if equal {
            since.store(0, Ordering::Relaxed);
        } else {
            let _ = since.compare_exchange(0, now.0.max(1), Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Returns the nodes whose heartbeats have mismatched for too long.
    pub(crate) fn mismatched_nodes(&self, now: Instant) -> Vec<NodeId> {
        let is_mismatched = |digests: &QuiescentDigests| {
            let since = digests.mismatch_since.load(Ordering::Relaxed);
            since != 0 && now.since(Instant(since)) >= MISMATCH_TIMEOUT
        };
        let nodes = self.nodes.read();
        nodes.iter().filter(|(_, digests)| is_mismatched(digests)).map(|(node, _)| *node).collect()
    }

    /// Returns the digest of the quiescent groups that are led here and have a member on `node`.
    pub fn leader_digest(&self, node: NodeId) -> u64 {
        self.read(node, |digests| &digests.led)
    }

    /// Returns the digest of the local quiescent groups that `node` leads.
    pub fn follower_digest(&self, node: NodeId) -> u64 {
        self.read(node, |digests| &digests.followed)
    }

    fn read(&self, node: NodeId, digest_of: impl Fn(&QuiescentDigests) -> &AtomicU64) -> u64 {
        let nodes = self.nodes.read();
        nodes.get(&node).map_or(0, |digests| digest_of(digests).load(Ordering::SeqCst))
    }

    fn digests_for(&self, node: NodeId) -> Arc<QuiescentDigests> {
        if let Some(digests) = self.nodes.read().get(&node) {
            return Arc::clone(digests);
        }
        Arc::clone(self.nodes.write().entry(node).or_default())
    }
}

/// Hashes three numbers, applying the SplitMix64 finalizer after each, so that two different sets
/// have equal digests with a probability of 2^-64.
fn hash(group: RegionId, term: u64, last: u64) -> u64 {
    [group.0, term, last].iter().fold(0x9e37_79b9_7f4a_7c15, |hash: u64, word| {
        let mut mixed = hash.wrapping_add(*word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_match_only_for_the_same_quiescent_groups() {
        let (leader, follower) = (QuiescentGroups::default(), QuiescentGroups::default());
        let (here, there, third) = (NodeId(1), NodeId(2), NodeId(3));
        let led = |group, last| QuiescentMark::led(RegionId(group), 6, last, vec![there, third]);
        let followed = |group, last| QuiescentMark::followed(RegionId(group), 6, last, here);
        let equal = || leader.leader_digest(there) == follower.follower_digest(here);
        assert!(equal(), "no group is quiescent");
        let marks = [led(1, 10), led(2, 20), led(3, 30)];
        for mark in &marks {
            leader.enter(mark);
        }
        assert!(!equal());
        for (group, last) in [(3, 30), (1, 10), (2, 20)] {
            follower.enter(&followed(group, last));
        }
        assert!(equal(), "the digest does not depend on the order of groups");
        assert_eq!(leader.leader_digest(there), leader.leader_digest(third));
        leader.leave(&marks[1]);
        assert!(!equal(), "one group has woken up");
        // A different last index gives a different hash.
        leader.enter(&led(2, 21));
        assert!(!equal());
        follower.leave(&followed(2, 20));
        follower.enter(&followed(2, 21));
        assert!(equal());
    }

    #[test]
    fn only_a_lasting_mismatch_is_reported() {
        let (quiescent, node) = (QuiescentGroups::default(), NodeId(2));
        let at = |seconds: u64| Instant::from_millis(seconds * 1_000);
        for second in 1..4 {
            quiescent.record_comparison(node, false, at(second));
        }
        quiescent.record_comparison(node, true, at(4));
        quiescent.record_comparison(node, false, at(5));
        quiescent.record_comparison(node, false, at(9));
        assert!(quiescent.mismatched_nodes(at(9)).is_empty());
        assert_eq!(quiescent.mismatched_nodes(at(10)), [node]);
        quiescent.record_comparison(node, true, at(11));
        assert!(quiescent.mismatched_nodes(at(60)).is_empty());
    }

    #[test]
    fn a_round_covers_groups_that_were_quiescent_before_it() {
        let quiescent = QuiescentGroups::default();
        let mark = QuiescentMark::led(RegionId(1), 6, 10, vec![NodeId(2)]);
        let before = quiescent.begin_round();
        let first = quiescent.enter(&mark);
        let after = quiescent.begin_round();
        assert!(before < first && first <= after);
        let first_round_after_wake = quiescent.leave(&mark);
        assert!(after < first_round_after_wake);
        assert!(!quiescent.is_undisturbed(after));
        assert!(quiescent.is_undisturbed(quiescent.begin_round()));
    }
}
