//! Tests of a leadership term: taking over, serving requests, and stepping down.

use quorate_consensus::time::Instant;
use quorate_placement::core::driver::requests::group::TransferPlacementLeader;
use quorate_placement::core::driver::requests::key_lookup::{self, KeyEncoding};
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_placement::core::driver::requests::tso::Timestamps;
use quorate_placement::core::driver::{
    CallStep, DriverEffect, DriverEvent, LeaderCall, RaftOutcome, RefusalKind,
};
use quorate_placement::core::leader::oracle::CEILING_AHEAD_MS;
use quorate_placement::core::replicated::command::StoreJoinRequest;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::{pdpb, placement as wire};
use quorate_proto::{NodeId, PeerId, Term};

use super::{START_MS, TestMember};
use crate::support::store_join_request;

pub(super) fn report(full: bool) -> wire::StoreReport {
    wire::StoreReport {
        cluster_id: 9,
        store_id: 1,
        incarnation: 1,
        known_version: KNOWN_VERSION,
        full,
        ..Default::default()
    }
}

#[test]
fn a_leader_initializes_the_cluster_and_serves_requests() {
    let mut node = TestMember::leader(6);
    assert_eq!(node.state.cluster().unwrap().id, 9);
    assert!(
        node.take_effects()
            .iter()
            .any(|effect| matches!(effect, DriverEffect::LeadershipChanged(Some(Term(6)))))
    );
    let first = node.request(Timestamps::new(vec![1, 5])).unwrap();
    // The persisted TSO upper bound is kept ahead of the clock, even beyond its initial headroom.
    node.advance(4 * CEILING_AHEAD_MS);
    let later = node.request(Timestamps::new(vec![1])).unwrap();
    assert!(first[0] < first[1] && first[1] < later[0]);
    assert!(later[0].physical_ms >= START_MS + 4 * CEILING_AHEAD_MS);

    let joined = node.request(store_join_request(1)).unwrap();
    assert_eq!((joined.store_id, joined.bootstrapped, joined.initial_regions.len()), (1, true, 2));
    let again: StoreJoinRequest = store_join_request(1);
    assert_eq!(node.request(again).unwrap().store_id, 1);
    let find = pdpb::GetRegionRequest { header: None, region_key: "k".into() };
    let found = node.request(key_lookup::Lookup::new(find, KeyEncoding::Plain)).unwrap();
    assert_eq!(found.region.unwrap().id, joined.initial_regions[0].id);
    let region = joined.initial_regions[0].clone();
    let request = wire::AskSplitRequest { cluster_id: 9, region: Some(region), count: 2 };
    let (one, other) = (node.request(request.clone()).unwrap(), node.request(request).unwrap());
    assert!(one.ids[1].peer_ids[0] < other.ids[0].region_id, "the allocated ids overlap");
}

#[test]
fn a_heartbeat_stream_starts_with_a_full_report_and_yields_to_a_newer_one() {
    let mut node = TestMember::leader(6);
    node.request(store_join_request(1)).unwrap();
    // The second argument of `Heartbeat::new` is the number of the stream.
    let refusal = node.request(Heartbeat::new(report(false), 4).unwrap()).unwrap_err();
    assert_eq!((refusal.kind, refusal.leader.as_deref()), (RefusalKind::Unavailable, Some("m1:1")));
    let outcome = node.request(Heartbeat::new(report(true), 4).unwrap()).unwrap();
    assert_eq!((outcome.orders.stores.len(), outcome.orders.cluster_version.is_some()), (1, true));
    // The store is now up, and receives the changed store list once.
    for stores in [1, 0] {
        let outcome = node.request(Heartbeat::new(report(false), 4).unwrap()).unwrap();
        assert_eq!(outcome.orders.stores.len(), stores);
    }
    node.request(Heartbeat::new(report(true), 5).unwrap()).unwrap();
    let refusal = node.request(Heartbeat::new(report(false), 4).unwrap()).unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::Superseded);
    // Closing the older stream does not affect the newer one.
    node.deliver(DriverEvent::Disconnected(1.into(), 4));
    node.request(Heartbeat::new(report(false), 5).unwrap()).unwrap();
    node.deliver(DriverEvent::Disconnected(1.into(), 5));
    assert!(node.request(Heartbeat::new(report(false), 5).unwrap()).is_err());
}

#[test]
fn a_read_under_an_expired_lease_is_repeated() {
    let mut node = TestMember::leader(6);
    let until = Instant::from_millis(60_000);
    node.view.grant(until, until);
    let mut call = LeaderCall::new(Timestamps::new(vec![1]), node.clock.now);
    let step = |node: &mut TestMember, call: &mut LeaderCall<_>| {
        call.step(&mut node.driver, &node.state, node.clock)
    };
    assert!(matches!(step(&mut node, &mut call), CallStep::Again), "should take the lease");
    assert!(matches!(step(&mut node, &mut call), CallStep::Again), "should evaluate the read");
    node.view.revoke();
    assert!(
        matches!(step(&mut node, &mut call), CallStep::Again),
        "the revoked lease should hold back the response"
    );
    assert!(matches!(step(&mut node, &mut call), CallStep::ReadIndex));
    call.raft_result(RaftOutcome::ReadAt);
    assert!(matches!(step(&mut node, &mut call), CallStep::Again));
    assert!(matches!(step(&mut node, &mut call), CallStep::Done(Ok(_))));
}

#[test]
fn a_leader_with_a_stalled_log_stops_serving_until_it_recovers() {
    let mut node = TestMember::leader(6);
    node.request(store_join_request(1)).unwrap();
    node.request(Heartbeat::new(report(true), 4).unwrap()).unwrap();
    node.take_effects();
    let members = |node: &TestMember| {
        node.driver.get_members(&pdpb::GetMembersRequest::default(), &node.state)
    };
    assert_eq!(members(&node).leader.unwrap().member_id, 1);

    // The fsync hangs. Raft does not report that, because its worker is blocked.
    node.log_stalled = true;
    node.advance(2 * CEILING_AHEAD_MS);
    assert!(
        node.take_effects()
            .iter()
            .any(|effect| matches!(effect, DriverEffect::LeadershipChanged(None)))
    );
    assert_eq!(members(&node).leader, None, "a stalled leader should report no leader");
    let refusal = node.request(Timestamps::new(vec![1])).unwrap_err();
    assert_eq!((refusal.kind, refusal.leader.as_ref()), (RefusalKind::Unavailable, None));
    assert!(refusal.message.contains("is stalled"), "{refusal}");

    node.log_stalled = false;
    node.execute(Vec::new());
    node.advance(100);
    assert!(
        node.take_effects()
            .iter()
            .any(|effect| matches!(effect, DriverEffect::LeadershipChanged(Some(Term(6)))))
    );
    assert_eq!(members(&node).leader.unwrap().member_id, 1);
    node.request(Timestamps::new(vec![1])).unwrap();
    assert!(
        node.request(Heartbeat::new(report(false), 4).unwrap()).is_err(),
        "the stall should close the heartbeat streams"
    );
}

#[test]
fn leader_transfer_tries_each_member_in_turn() {
    let mut node = TestMember::leader(6);
    let refusal = node.request(TransferPlacementLeader::default()).unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::DeadlineExceeded);
    let targets: Vec<NodeId> = node
        .take_effects()
        .iter()
        .filter_map(|effect| match effect {
            DriverEffect::TransferLeader(to) => Some(*to),
            _ => None,
        })
        .collect();
    assert_eq!(targets, [NodeId(2), NodeId(3)]);
    let unknown = node.request(TransferPlacementLeader::to(Some(NodeId(7)))).unwrap_err();
    assert!(unknown.message.contains("its members are 1=m1:1,2=m2:1,3=m3:1"), "{unknown}");

    let mut call = LeaderCall::new(TransferPlacementLeader::to(Some(NodeId(3))), node.clock.now);
    assert!(matches!(call.step(&mut node.driver, &node.state, node.clock), CallStep::Again));
    assert!(matches!(call.step(&mut node.driver, &node.state, node.clock), CallStep::Wait(_)));
    node.view.set_leader(Term(7), Some(PeerId(3)));
    node.deliver(DriverEvent::LeaderChanged);
    let step = call.step(&mut node.driver, &node.state, node.clock);
    assert!(matches!(step, CallStep::Done(Ok(NodeId(3)))), "{step:?}");
    let refusal = node.request(Timestamps::new(vec![1])).unwrap_err();
    assert_eq!(refusal.leader.as_deref(), Some("m3:1"));
}
