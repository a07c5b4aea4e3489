//! Tests liveness heartbeats between three nodes, and the closed timestamps that quiescent groups
//! derive from the heartbeats that a quorum confirms.

use std::sync::Arc;

use quorate_proto::{NodeId, RegionId};

use super::{StoreLiveness, quorum_time};
use crate::liveness::quiescence::{QuiescentGroups, QuiescentMark, QuiescentPeriod};
use crate::liveness::support::StoreSupport;
use crate::options::RaftOptions;
use crate::time::Instant;

/// Three processes, and one group that the first leads.
struct World {
    liveness: Vec<StoreLiveness>,
    quiescent: Vec<QuiescentGroups>,
    marks: Vec<QuiescentMark>,
    /// For each node, the latest period in which its replica of the group was quiescent.
    periods: Vec<QuiescentPeriod>,
}

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn start(node: NodeId, incarnation: u64) -> StoreLiveness {
    let support = StoreSupport::new(incarnation, RaftOptions::default().lease_timing());
    StoreLiveness::new(node, incarnation, Arc::new(support))
}

impl World {
    fn new() -> Self {
        let others = vec![NODES[1], NODES[2]];
        let mut marks = vec![QuiescentMark::led(RegionId(7), 6, 10, others)];
        marks.extend((1..3).map(|_| QuiescentMark::followed(RegionId(7), 6, 10, NODES[0])));
        Self {
            liveness: NODES.iter().map(|node| start(*node, node.0 * 100)).collect(),
            quiescent: NODES.iter().map(|_| QuiescentGroups::default()).collect(),
            marks,
            periods: vec![QuiescentPeriod::default(); 3],
        }
    }

    fn quiesce(&mut self, on: &[usize]) {
        for node in on {
            let since = self.quiescent[*node].enter(&self.marks[*node]);
            self.periods[*node] = QuiescentPeriod { leader: NODES[0], since, until: u64::MAX };
        }
    }

    fn wake(&mut self, on: usize) {
        self.periods[on].until = self.quiescent[on].leave(&self.marks[on]);
    }

    /// Sends all nodes' heartbeats at `time_ms`. Those between the pairs in `cut` are lost.
    fn round(&mut self, time_ms: u64, cut: &[(usize, usize)]) {
        for (from, me) in NODES.into_iter().enumerate() {
            let to: Vec<NodeId> = NODES.into_iter().filter(|node| *node != me).collect();
            let now = Instant::from_millis(time_ms);
            let heartbeats =
                self.liveness[from].heartbeats(&to, time_ms, now, &self.quiescent[from]);
            for (node, beat) in heartbeats {
                let to = node.0 as usize - 1;
                if !cut.contains(&(from, to)) && !cut.contains(&(to, from)) {
                    self.liveness[to].on_heartbeat(me, &beat, now, &self.quiescent[to]);
                }
            }
        }
    }

    /// Returns the group's closed timestamp on that node.
    fn closed_timestamp(&self, on: usize) -> u64 {
        let time_proof = self.liveness[on].proof(self.periods[on]);
        time_proof.map_or(0, |time_proof| quorum_time(&time_proof.times, &NODES))
    }
}

#[test]
fn heartbeats_from_all_three_voters_advance_the_closed_timestamp() {
    let mut world = World::new();
    world.quiesce(&[0, 1, 2]);
    for time in [1_000, 1_100, 1_200] {
        world.round(time, &[]);
    }
    // Each follower confirms the leader's heartbeat in its own next heartbeat. The leader relays
    // the confirmations in the next round, so the followers lag by one round.
    assert_eq!(
        [world.closed_timestamp(0), world.closed_timestamp(1), world.closed_timestamp(2)],
        [1_200, 1_100, 1_100]
    );
    world.round(1_300, &[]);
    assert_eq!(
        [world.closed_timestamp(0), world.closed_timestamp(1), world.closed_timestamp(2)],
        [1_300, 1_200, 1_200]
    );
}

#[test]
fn one_of_three_voters_may_be_silent() {
    let mut world = World::new();
    world.quiesce(&[0, 1, 2]);
    let cut_links = [(0, 2), (1, 2)];
    for time in [1_000, 1_100, 1_200] {
        world.round(time, &cut_links);
    }
    assert_eq!(
        [world.closed_timestamp(0), world.closed_timestamp(1), world.closed_timestamp(2)],
        [1_200, 1_100, 0]
    );
}

#[test]
fn a_leader_without_a_majority_closes_no_timestamp() {
    let mut world = World::new();
    world.quiesce(&[0, 1, 2]);
    for time in [1_000, 1_100, 1_200] {
        world.round(time, &[]);
    }
    // The leader still reaches node 3 but receives nothing, so the others may have a new leader.
    for time in [2_000, 2_100] {
        let heartbeats = {
            let now = Instant::from_millis(time);
            world.liveness[0].heartbeats(&[NODES[2]], time, now, &world.quiescent[0])
        };
        let now = Instant::from_millis(time);
        world.liveness[2].on_heartbeat(NODES[0], &heartbeats[0].1, now, &world.quiescent[2]);
    }
    assert_eq!([world.closed_timestamp(0), world.closed_timestamp(2)], [1_200, 1_200]);
}

#[test]
fn a_node_that_voted_for_another_leader_confirms_nothing() {
    let mut world = World::new();
    world.quiesce(&[0, 1, 2]);
    world.round(1_000, &[]);
    world.round(1_100, &[]);
    // Node 1 was partitioned, and node 2 woke up and took part in an election. After the
    // partition heals, only the old leader and node 3 still consider the group quiescent.
    world.wake(1);
    for time in [2_000, 2_100, 2_200] {
        world.round(time, &[(1, 2)]);
    }
    // Node 3 still confirms, and forms a quorum with the leader.
    assert_eq!(world.closed_timestamp(2), 2_100);
    // Electing node 2 needs node 3's vote, so node 3 wakes too and no follower confirms any more.
    // Node 3's closed timestamp stays as it was when it woke up.
    world.wake(2);
    for time in [3_000, 3_100, 3_200] {
        world.round(time, &[]);
    }
    assert_eq!([world.closed_timestamp(0), world.closed_timestamp(2)], [2_200, 2_100]);
}

#[test]
fn heartbeats_stop_advancing_the_closed_timestamp_once_the_leader_wakes() {
    let mut world = World::new();
    world.quiesce(&[0, 1, 2]);
    world.round(1_000, &[]);
    world.round(1_100, &[]);
    world.round(1_200, &[]);
    // A write wakes the leader before any message is sent.
    world.wake(0);
    world.round(1_300, &[]);
    world.round(1_400, &[]);
    // The followers have not seen the write, so their closed timestamps stop advancing.
    assert_eq!([world.closed_timestamp(1), world.closed_timestamp(2)], [1_100, 1_100]);
}

#[test]
fn heartbeats_from_before_quiescence_do_not_count() {
    let mut world = World::new();
    for time in [1_000, 1_100, 1_200] {
        world.round(time, &[]);
    }
    world.quiesce(&[0, 1, 2]);
    assert_eq!(
        [world.closed_timestamp(0), world.closed_timestamp(1), world.closed_timestamp(2)],
        [0, 0, 0]
    );
    world.round(1_300, &[]);
    assert_eq!(world.closed_timestamp(0), 1_300, "the followers confirm within the same round");
    world.round(1_400, &[]);
    assert_eq!(world.closed_timestamp(1), 1_300);
}

#[test]
fn closed_timestamps_stop_advancing_after_the_leaders_node_restarts() {
    let mut world = World::new();
    world.quiesce(&[0, 1, 2]);
    world.round(1_000, &[]);
    world.round(1_100, &[]);
    let old = world.closed_timestamp(0);
    assert_eq!(old, 1_100);
    // The leader's node restarts, and the group is no longer quiescent there.
    world.liveness[0] = start(NODES[0], 999);
    world.quiescent[0] = QuiescentGroups::default();
    world.periods[0] = QuiescentPeriod::default();
    for time in [2_000, 2_100] {
        world.round(time, &[]);
    }
    assert_eq!([world.closed_timestamp(1), world.closed_timestamp(2)], [1_000, 1_000]);
}

#[test]
fn quorum_time_is_the_latest_that_a_majority_confirmed() {
    let times = [(NodeId(1), 50), (NodeId(2), 40), (NodeId(3), 30), (NodeId(9), 90)];
    let voters = |numbers: &[u64]| numbers.iter().map(|n| NodeId(*n)).collect::<Vec<_>>();
    assert_eq!(quorum_time(&times, &voters(&[1])), 50);
    assert_eq!(quorum_time(&times, &voters(&[1, 2, 3])), 40);
    assert_eq!(quorum_time(&times, &voters(&[1, 2, 3, 4, 5])), 30);
    assert_eq!(quorum_time(&times, &voters(&[1, 4, 5])), 0, "two voters have no known time");
    assert_eq!(quorum_time(&times, &[]), 0);
}

#[test]
fn a_node_without_groups_responds_to_announced_quiescent_groups() {
    let mut world = World::new();
    world.quiesce(&[0]);
    let at = Instant::from_millis;
    let sent = world.liveness[0].heartbeats(&[NODES[1]], 5, at(1), &world.quiescent[0]);
    world.liveness[1].on_heartbeat(NODES[0], &sent[0].1, at(1), &world.quiescent[1]);
    let mut recipients = |now| -> Vec<NodeId> {
        let heartbeats = world.liveness[1].heartbeats(&[], 0, at(now), &world.quiescent[1]);
        // `sleepers` is the digest (hash) of the quiescent groups that the sender leads.
        assert!(heartbeats.iter().all(|(_, beat)| beat.sleepers == 0), "expected an empty digest");
        heartbeats.into_iter().map(|(node, _)| node).collect()
    };
    assert_eq!(recipients(1_000), [NODES[0]]);
    assert_eq!(recipients(3_000), [], "responses must stop once the sender's heartbeats stop");
}
