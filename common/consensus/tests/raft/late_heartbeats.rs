//! Tests that a liveness heartbeat counts as late only if the network has lost or delayed it.

use std::sync::Arc;

use quorate_consensus::liveness::StoreLiveness;
use quorate_consensus::liveness::quiescence::QuiescentGroups;
use quorate_consensus::liveness::support::StoreSupport;
use quorate_consensus::options::RaftOptions;
use quorate_consensus::time::Instant;
use quorate_proto::NodeId;

/// What goes wrong during three of twenty rounds.
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    Loss,
    Delay,
    SenderStalls,
    ReceiverStalls,
}

fn late_heartbeats(trouble: Trouble) -> u64 {
    let [mut sender, mut receiver] = [1, 2].map(|node| {
        let support = StoreSupport::new(node, RaftOptions::default().lease_timing());
        StoreLiveness::new(NodeId(node), node, Arc::new(support))
    });
    let (groups, mut in_flight) = (QuiescentGroups::default(), Vec::new());
    for round in 1..=20 {
        let now = Instant::from_millis(round * 100);
        let has = |kind| trouble == kind && (10..13).contains(&round);
        if !has(Trouble::SenderStalls) {
            in_flight.extend(sender.heartbeats(&[NodeId(2)], 0, now, &groups));
        }
        if has(Trouble::ReceiverStalls) {
            continue;
        }
        receiver.heartbeats(&[NodeId(1)], 0, now, &groups);
        if !has(Trouble::Delay) {
            for (_, heartbeat) in in_flight.drain(..).filter(|_| !has(Trouble::Loss)) {
                receiver.on_heartbeat(NodeId(1), &heartbeat, now, &groups);
            }
        }
    }
    receiver.late_heartbeats().iter().map(|late| late.count).sum()
}

#[test]
fn the_network_makes_heartbeats_late_and_a_stalled_node_does_not() {
    assert_eq!([Trouble::Loss, Trouble::Delay].map(late_heartbeats), [1, 1]);
    assert_eq!([Trouble::SenderStalls, Trouble::ReceiverStalls].map(late_heartbeats), [0, 0]);
}
