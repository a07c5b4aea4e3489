//! Tests `StoreSupport`: a promise between two nodes, extended by heartbeats, that renews the
//! leader leases of all their groups. An epoch is one unbroken period of support. Covers extension,
//! withdrawal and restarts.

use super::*;

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn start(incarnation: u64) -> StoreSupport {
    StoreSupport::new(incarnation, LeaseTiming { lease_ms: 400, vote_promise_ms: 600 })
}

/// Builds a heartbeat at `millis`, which is also its sequence number.
fn heartbeat(from: &StoreSupport, to: NodeId, millis: u64) -> Beat {
    from.record_send(millis, at(millis));
    let support = Some(from.echo(to));
    Beat { incarnation: from.incarnation, sequence: millis, support, ..Beat::default() }
}

/// Sends a heartbeat at `millis` and delivers the follower's acknowledgement (echo) 50 ms later.
/// Returns the follower's epoch.
fn exchange(leader: &StoreSupport, follower: &StoreSupport, millis: u64) -> u64 {
    follower.on_heartbeat(LEADER, &heartbeat(leader, FOLLOWER, millis), at(millis + 10));
    leader.on_heartbeat(FOLLOWER, &heartbeat(follower, LEADER, millis + 40), at(millis + 50));
    follower.given(LEADER).unwrap().epoch
}

#[test]
fn support_runs_from_the_send_time_of_the_echoed_heartbeat() {
    let (leader, follower) = (start(10), start(20));
    let epoch = exchange(&leader, &follower, 1_000);
    let support = leader.received(FOLLOWER, epoch).unwrap();
    assert_eq!(support.until(), at(1_400));
    let late = heartbeat(&follower, LEADER, 1_060);
    assert_eq!(exchange(&leader, &follower, 1_100), epoch);
    leader.on_heartbeat(FOLLOWER, &late, at(1_300));
    assert_eq!(support.until(), at(1_500));
}

#[test]
fn a_withdrawn_epoch_is_never_extended() {
    let (leader, follower) = (start(10), start(20));
    let epoch = exchange(&leader, &follower, 1_000);
    let support = leader.received(FOLLOWER, epoch).unwrap();
    let given = follower.given(LEADER).unwrap();
    assert_eq!(given.check(at(1_609)), Some(at(1_010)));
    assert_eq!(given.check(at(1_610)), None);
    // The follower read its clock for this heartbeat before the withdrawal, but handles it
    // afterwards, as in a race between two threads.
    let next = exchange(&leader, &follower, 1_590);
    assert_ne!(next, epoch);
    assert_eq!(given.check(at(1_620)), None);
    assert_eq!(support.until(), at(1_400));
    assert_eq!(leader.received(FOLLOWER, next).unwrap().until(), at(1_990));
}

#[test]
fn a_restarted_follower_begins_a_new_epoch() {
    let leader = start(10);
    let epoch = exchange(&leader, &start(20), 1_000);
    let support = leader.received(FOLLOWER, epoch).unwrap();
    assert_ne!(exchange(&leader, &start(21), 1_100), epoch);
    assert_eq!(support.until(), at(1_400));
}

#[test]
fn a_restarted_leader_ignores_echoes_of_its_earlier_run() {
    let follower = start(20);
    let epoch = exchange(&start(10), &follower, 1_000);
    let restarted = start(11);
    restarted.record_send(1_000, at(9_000));
    restarted.on_heartbeat(FOLLOWER, &heartbeat(&follower, LEADER, 9_010), at(9_020));
    assert!(restarted.received(FOLLOWER, epoch).is_none());
}

#[test]
fn quorum_support_expires_when_too_few_supporters_remain() {
    let until = |ends: &[u64], needed| {
        let support = |end: &u64| ReceivedSupport {
            epoch: 1,
            until: AtomicU64::new(*end),
            is_used: AtomicBool::new(false),
        };
        let supporters = ends.iter().map(support).map(Arc::new).collect();
        SupportQuorum { supporters, needed, margin: Duration::ZERO }.until().0
    };
    assert_eq!(until(&[5, 9], 1), 9);
    assert_eq!(until(&[5, 9, 7, 3], 2), 7);
    assert_eq!(until(&[9], 2), 0);
}
