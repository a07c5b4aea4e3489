//! Tests that a node's timeouts, recoveries and restarts are each reported once.

use super::*;

const NODE: NodeId = NodeId(2);

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn nodes() -> NodeTracker {
    let mut nodes = NodeTracker::new(Duration::from_millis(600));
    nodes.track(NODE, at(1_000));
    nodes
}

#[test]
fn a_new_node_is_alive_for_one_timeout() {
    let mut nodes = nodes();
    assert!(nodes.detect_timeouts(at(1_599)).is_empty());
    assert_eq!(
        nodes.detect_timeouts(at(1_600)),
        [LivenessChange::TimedOut { node: NODE, last: at(1_000) }]
    );
    assert!(nodes.is_down(NODE));
    assert!(nodes.detect_timeouts(at(9_000)).is_empty(), "the timeout was reported twice");
    // The node is alive after all.
    assert_eq!(
        nodes.on_heartbeat(NODE, 7, at(9_100)),
        Some(LivenessChange::NodeRecovered { node: NODE })
    );
    assert!(!nodes.is_down(NODE));
}

#[test]
fn tracking_a_node_again_does_not_reset_its_timeout() {
    let mut nodes = nodes();
    nodes.track(NODE, at(1_500));
    assert_eq!(nodes.last_heartbeat(NODE), Some(at(1_000)));
}

#[test]
fn a_restart_is_detected_without_a_timeout() {
    let mut nodes = nodes();
    assert_eq!(nodes.on_heartbeat(NODE, 7, at(1_100)), None);
    assert_eq!(nodes.on_heartbeat(NODE, 7, at(1_200)), None);
    assert_eq!(
        nodes.on_heartbeat(NODE, 8, at(1_400)),
        Some(LivenessChange::Restarted { node: NODE, last: at(1_200) })
    );
    assert_eq!(nodes.on_heartbeat(NODE, 8, at(1_500)), None);
    nodes.detect_timeouts(at(2_100));
    assert_eq!(
        nodes.on_heartbeat(NODE, 9, at(2_200)),
        Some(LivenessChange::Restarted { node: NODE, last: at(1_500) }),
        "a new process after a timeout must be reported as a restart, not as a recovery"
    );
}

#[test]
fn only_nodes_that_share_a_group_are_neighbours() {
    let mut nodes = nodes();
    let (other, third) = (NodeId(3), NodeId(4));
    nodes.on_heartbeat(other, 1, at(1_000));
    assert_eq!(nodes.neighbours().collect::<Vec<_>>(), [NODE], "node 3 shares no Raft group");
    assert_eq!(nodes.last_heartbeat(other), Some(at(1_000)));
    nodes.track(other, at(1_100));
    nodes.track(third, at(1_100));
    assert_eq!(nodes.neighbours().collect::<Vec<_>>(), [NODE, other, third]);
    nodes.detect_timeouts(at(1_700));
    nodes.retain(&[other].into());
    assert_eq!(nodes.neighbours().collect::<Vec<_>>(), [other]);
    assert!(nodes.is_down(other) && !nodes.is_down(NODE));
    nodes.on_heartbeat(third, 1, at(1_800));
    assert_eq!(nodes.neighbours().collect::<Vec<_>>(), [other], "a heartbeat adds no neighbour");
}
