//! Tests of a leadership term: taking over, serving requests, and stepping down.

use quorate_consensus::time::Instant;
use quorate_placement::core::command::CLUSTER_VERSION;
use quorate_placement::core::command::Joining;
use quorate_placement::core::driver::requests::borders::{self, KeyForm};
use quorate_placement::core::driver::requests::group::TransferPlacementLeader;
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_placement::core::driver::requests::time::Timestamps;
use quorate_placement::core::driver::{
    CallStep, DriverEffect, DriverEvent, LeaderCall, RaftOutcome, RefusalKind,
};
use quorate_placement::core::oracle::CEILING_AHEAD_MS;
use quorate_proto::wire::placement as wire;
use quorate_proto::{NodeId, PeerId, Term};
use quorate_wire::pdpb;

use super::{Bench, NOON};
use crate::support::joining;

pub(super) fn report(full: bool) -> wire::StoreReport {
    wire::StoreReport {
        cluster_id: 9,
        store_id: 1,
        incarnation: 1,
        known_version: CLUSTER_VERSION,
        full,
        ..Default::default()
    }
}

#[test]
fn a_leader_sets_the_cluster_up_and_serves_it() {
    let mut bench = Bench::leader(6);
    assert_eq!(bench.state.cluster().unwrap().id, 9);
    assert!(
        bench.wanted().iter().any(|effect| matches!(effect, DriverEffect::Leads(Some(Term(6)))))
    );
    let first = bench.ask(Timestamps(vec![1, 5])).unwrap();
    // The ceiling is kept ahead of the clock, even beyond its initial headroom.
    bench.pass(4 * CEILING_AHEAD_MS);
    let later = bench.ask(Timestamps(vec![1])).unwrap();
    assert!(first[0] < first[1] && first[1] < later[0]);
    assert!(later[0].physical_ms >= NOON + 4 * CEILING_AHEAD_MS);

    let joined = bench.ask(joining(1)).unwrap();
    assert_eq!((joined.store_id, joined.bootstrapped, joined.initial_regions.len()), (1, true, 2));
    let again: Joining = joining(1);
    assert_eq!(bench.ask(again).unwrap().store_id, 1);
    let find = pdpb::GetRegionRequest { header: None, region_key: "k".into() };
    let found = bench.ask(borders::Lookup::new(find, KeyForm::Plain)).unwrap();
    assert_eq!(found.region.unwrap().id, joined.initial_regions[0].id);
    let region = joined.initial_regions[0].clone();
    let ask = wire::AskSplitRequest { cluster_id: 9, region: Some(region), count: 2 };
    let (one, other) = (bench.ask(ask.clone()).unwrap(), bench.ask(ask).unwrap());
    assert!(one.ids[1].peer_ids[0] < other.ids[0].region_id, "no id is given twice");
}

#[test]
fn a_stream_begins_with_all_that_a_store_leads_and_gives_way_to_a_newer_one() {
    let mut bench = Bench::leader(6);
    bench.ask(joining(1)).unwrap();
    let refused = bench.ask(Heartbeat::new(report(false), 4).unwrap()).unwrap_err();
    assert_eq!((refused.kind, refused.leader.as_deref()), (RefusalKind::Unavailable, Some("m1:1")));
    let heard = bench.ask(Heartbeat::new(report(true), 4).unwrap()).unwrap();
    assert_eq!((heard.orders.stores.len(), heard.orders.cluster_version.is_some()), (1, true));
    // The store is now up, and receives the changed store list once.
    for stores in [1, 0] {
        let heard = bench.ask(Heartbeat::new(report(false), 4).unwrap()).unwrap();
        assert_eq!(heard.orders.stores.len(), stores);
    }
    bench.ask(Heartbeat::new(report(true), 5).unwrap()).unwrap();
    let refused = bench.ask(Heartbeat::new(report(false), 4).unwrap()).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::Overtaken);
    // Closing the older stream does not affect the newer one.
    bench.happens(DriverEvent::Disconnected(1.into(), 4));
    bench.ask(Heartbeat::new(report(false), 5).unwrap()).unwrap();
    bench.happens(DriverEvent::Disconnected(1.into(), 5));
    assert!(bench.ask(Heartbeat::new(report(false), 5).unwrap()).is_err());
}

#[test]
fn what_was_read_under_a_lease_that_lapsed_is_read_again() {
    let mut bench = Bench::leader(6);
    let until = Instant::from_millis(60_000);
    bench.view.grant(until, until);
    let mut call = LeaderCall::new(Timestamps(vec![1]), bench.at.now);
    let step = |bench: &mut Bench, call: &mut LeaderCall<_>| {
        call.step(&mut bench.driver, &bench.state, bench.at)
    };
    assert!(matches!(step(&mut bench, &mut call), CallStep::Again), "the lease is taken");
    assert!(matches!(step(&mut bench, &mut call), CallStep::Again), "the response is ready");
    bench.view.revoke();
    assert!(matches!(step(&mut bench, &mut call), CallStep::Again), "but is not returned");
    assert!(matches!(step(&mut bench, &mut call), CallStep::ReadIndex));
    call.ended(RaftOutcome::ReadAt);
    assert!(matches!(step(&mut bench, &mut call), CallStep::Again));
    assert!(matches!(step(&mut bench, &mut call), CallStep::End(Ok(_))));
}

#[test]
fn a_leader_whose_log_stands_still_lets_go_until_it_moves() {
    let mut bench = Bench::leader(6);
    bench.ask(joining(1)).unwrap();
    bench.ask(Heartbeat::new(report(true), 4).unwrap()).unwrap();
    bench.wanted();
    let members =
        |bench: &Bench| bench.driver.get_members(&pdpb::GetMembersRequest::default(), &bench.state);
    assert_eq!(members(&bench).leader.unwrap().member_id, 1);

    // The fsync hangs. Raft does not report that, because its worker is blocked.
    bench.stands_still = true;
    bench.pass(2 * CEILING_AHEAD_MS);
    assert!(bench.wanted().iter().any(|effect| matches!(effect, DriverEffect::Leads(None))));
    assert_eq!(members(&bench).leader, None, "it names no leader");
    let refused = bench.ask(Timestamps(vec![1])).unwrap_err();
    assert_eq!((refused.kind, refused.leader.as_ref()), (RefusalKind::Unavailable, None));
    assert!(refused.words.contains("is stalled"), "{refused}");

    bench.stands_still = false;
    bench.carry_out(Vec::new());
    bench.pass(100);
    assert!(
        bench.wanted().iter().any(|effect| matches!(effect, DriverEffect::Leads(Some(Term(6)))))
    );
    assert_eq!(members(&bench).leader.unwrap().member_id, 1);
    bench.ask(Timestamps(vec![1])).unwrap();
    assert!(
        bench.ask(Heartbeat::new(report(false), 4).unwrap()).is_err(),
        "its streams were closed"
    );
}

#[test]
fn leadership_is_offered_to_one_after_another() {
    let mut bench = Bench::leader(6);
    let refused = bench.ask(TransferPlacementLeader::default()).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::DeadlineExceeded);
    let offered: Vec<NodeId> = bench
        .wanted()
        .iter()
        .filter_map(|effect| match effect {
            DriverEffect::TransferLeader(to) => Some(*to),
            _ => None,
        })
        .collect();
    assert_eq!(offered, [NodeId(2), NodeId(3)]);
    let unknown = bench.ask(TransferPlacementLeader::to(Some(NodeId(7)))).unwrap_err();
    assert!(unknown.words.contains("its members are 1=m1:1,2=m2:1,3=m3:1"), "{unknown}");

    let mut call = LeaderCall::new(TransferPlacementLeader::to(Some(NodeId(3))), bench.at.now);
    assert!(matches!(call.step(&mut bench.driver, &bench.state, bench.at), CallStep::Again));
    assert!(matches!(call.step(&mut bench.driver, &bench.state, bench.at), CallStep::Wait(_)));
    bench.view.set_leader(Term(7), Some(PeerId(3)));
    bench.happens(DriverEvent::LeaderChanged);
    let step = call.step(&mut bench.driver, &bench.state, bench.at);
    assert!(matches!(step, CallStep::End(Ok(NodeId(3)))), "{step:?}");
    let refused = bench.ask(Timestamps(vec![1])).unwrap_err();
    assert_eq!(refused.leader.as_deref(), Some("m3:1"));
}
