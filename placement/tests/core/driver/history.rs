//! Tests of which timestamps belong to a cluster's history.

use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_placement::core::driver::requests::tso::Timestamps;
use quorate_placement::core::leader::ids::LOST_IDS;
use quorate_proto::Tso;
use quorate_proto::history::{MAX_ERAS, TimestampHistory, tag_of};
use quorate_proto::wire::placement::{ForkRequest, HistoryRequest, HostedReplica, StoreReport};

use super::*;

fn issue(node: &mut TestMember, count: u64) -> Tso {
    Tso(node.request(Timestamps::new(vec![count])).unwrap()[0].composed())
}

fn history(node: &mut TestMember) -> TimestampHistory {
    node.request(HistoryRequest::default()).unwrap().history.unwrap()
}

/// Starts a member on a copy of the state of `node`, with a wall clock that is `shift_ms` ahead.
fn start_copy(node: &TestMember, shift_ms: i64) -> TestMember {
    let mut copy = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
    copy.state = node.state.clone();
    copy.clock.wall_ms = node.clock.wall_ms.saturating_add_signed(shift_ms);
    copy.elect(7);
    copy
}

#[test]
fn issued_timestamps_and_their_neighbours_survive_an_upgrade_and_restarts() {
    // A leader of cluster version 12 recorded only the ceiling of its timestamps, and no era.
    let mut node = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
    let members = (1..=3).map(member).collect();
    node.state.apply(Command::Initialize {
        cluster_id: 9,
        members,
        initial_stores: 1,
        replicas: 3,
        version: 12,
    });
    node.state.apply(Command::ExtendTime { ceiling_ms: START_MS });
    let mut issued = vec![Tso::of_ms(START_MS - 1_000)];
    node.elect(6);
    for shift_ms in [0, 60_000, -3_600_000, 1] {
        node.advance(5_000);
        assert!(history(&mut node).tag().is_some());
        for count in [1, 47, 1, 10_000, 130_000, 1] {
            let last = issue(&mut node, count);
            assert!(last.0 - count >= issued.last().unwrap().0);
            issued.extend([Tso(last.0 + 1 - count), last]);
        }
        node = start_copy(&node, shift_ms);
    }
    let history = history(&mut node);
    for at in issued.into_iter().flat_map(|at| [at.prev(), at, at.next()]) {
        assert!(!history.excludes(at), "{at} in {history:?}");
    }
}

#[test]
fn copies_exclude_each_others_timestamps_even_if_they_run_at_the_same_time() {
    let mut original = TestMember::leader(6);
    let shared = issue(&mut original, 1);
    let mut lost = start_copy(&original, 10_000);
    let (tagged, overflow) = (issue(&mut lost, 1), issue(&mut lost, 100));
    assert_eq!(tag_of(overflow), None);
    for (shift_ms, has_overlap) in [(9_000, true), (20_000, false)] {
        let mut copy = start_copy(&original, shift_ms);
        copy.advance(5_000);
        let history = history(&mut copy);
        assert!(history.excludes(tagged) && !history.excludes(shared));
        assert_eq!(history.excludes(overflow), !has_overlap);
        let time = Tso::of_ms(tagged.physical_ms());
        assert!(!history.excludes(time) && !history.excludes(time.prev()));
    }
}

#[test]
fn a_reported_fork_excludes_only_earlier_timestamps() {
    let mut node = TestMember::leader(6);
    let before = issue(&mut node, 1);
    node.request(ForkRequest::default()).unwrap();
    let (after, history) = (issue(&mut node, 1), history(&mut node));
    assert!(after > before && history.excludes(before) && !history.excludes(after));
    assert_eq!(node.state.counters().min_epoch_version, 0, "placement itself is intact");
}

#[test]
fn the_limit_on_eras_invalidates_no_position() {
    let mut node = TestMember::leader(6);
    let first = issue(&mut node, 1);
    for _ in 0..MAX_ERAS {
        node = start_copy(&node, 0);
    }
    let history = history(&mut node);
    assert!(history.eras.len() == MAX_ERAS && !history.excludes(first));
}

#[test]
fn ids_that_a_lost_history_may_have_used_are_skipped() {
    let mut node = TestMember::leader(6);
    node.request(crate::support::store_join_request(1)).unwrap();
    let last_id = node.state.counters().last_id;
    let mut hosts = |peer_id| {
        let hosted = vec![HostedReplica { region_id: 2, peer_id, conf_ver: 1 }];
        let report = StoreReport { hosted, ..leadership::report(true) };
        node.request(Heartbeat::new(report, 1).unwrap()).unwrap();
        node.advance(200);
        node.state.counters().last_id
    };
    assert_eq!(hosts(last_id), last_id);
    assert_eq!(hosts(5_000), 5_000 + LOST_IDS);
    assert_eq!(hosts(u64::MAX), 5_000 + LOST_IDS);
    node.request(ForkRequest::default()).unwrap();
    node.advance(200);
    assert_eq!(node.state.counters().last_id, 5_000 + 2 * LOST_IDS);
}
