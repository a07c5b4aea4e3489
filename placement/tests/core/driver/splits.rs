//! Tests that a manual split fails promptly if the store refuses it.

use quorate_placement::core::driver::requests::regions::SplitRegions;
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_placement::core::driver::{CallStep, LeaderCall, RefusalKind};
use quorate_proto::wire::placement as wire;

use super::TestMember;
use super::leadership::report;
use crate::support::joining;

#[test]
fn a_split_in_half_that_the_store_refuses_is_refused_at_once() {
    let mut node = TestMember::leader(6);
    let region = node.request(joining(1)).unwrap().initial_regions[0].clone();
    let leader = region.peers.first().copied();
    let led =
        wire::RegionReport { region: Some(region.clone()), leader, term: 6, ..Default::default() };
    let full = wire::StoreReport { regions: vec![led], ..report(true) };
    node.request(Heartbeat::new(full, 4).unwrap()).unwrap();

    let halve = wire::SplitRegionRequest { keys: Vec::new(), region_id: region.id };
    let started_at = node.at.now;
    let mut call = LeaderCall::new(SplitRegions::from(halve), started_at);
    let refused = loop {
        match call.step(&mut node.driver, &node.state, node.at) {
            CallStep::Done(result) => break result.unwrap_err(),
            CallStep::Wait(pause) => {
                let outcome = node.request(Heartbeat::new(report(false), 4).unwrap()).unwrap();
                let refuse = |order: &wire::Order| wire::OrderRefusal {
                    operator_id: order.operator_id,
                    region_id: region.id,
                    reason: "it holds too little".to_owned(),
                };
                let refusals = outcome.orders.orders.iter().map(refuse).collect();
                let refusal_report = wire::StoreReport { refusals, ..report(false) };
                node.request(Heartbeat::new(refusal_report, 4).unwrap()).unwrap();
                node.advance(pause.as_millis() as u64);
            }
            CallStep::ReadIndex => {
                call.raft_result(quorate_placement::core::driver::RaftOutcome::ReadAt)
            }
            CallStep::Again => {}
            step @ CallStep::Propose(_) => panic!("{step:?}"),
        }
    };
    assert_eq!(refused.kind, RefusalKind::FailedPrecondition);
    assert!(refused.message.contains("refused: it holds too little"), "{refused}");
    assert!(node.at.now.since(started_at).as_secs() < 2, "the request fails before its deadline");
}
