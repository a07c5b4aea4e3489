//! Tests of manual splits, and of lookups while only one half of a split has been reported.

use quorate_placement::core::driver::requests::key_lookup::{KeyEncoding, Lookup};
use quorate_placement::core::driver::requests::once::Once;
use quorate_placement::core::driver::requests::pre_split::PreSplit;
use quorate_placement::core::driver::requests::regions::SplitRegions;
use quorate_placement::core::driver::requests::routes::Previous;
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_placement::core::driver::{LeaderRequest, RefusalKind};
use quorate_placement::core::health::holes::REPORT_HOLE_AFTER;
use quorate_proto::wire::{metapb, pdpb, placement as wire};

use super::TestMember;
use super::key_lookup::{get_region, with_boundaries};
use super::leadership::report;
use crate::support::store_join_request;

#[test]
fn a_split_in_half_that_the_store_refuses_is_refused_at_once() {
    let mut node = TestMember::leader(6);
    let region = node.request(store_join_request(1)).unwrap().initial_regions[0].clone();
    let leader = region.peers.first().copied();
    let region_report =
        wire::RegionReport { region: Some(region.clone()), leader, term: 6, ..Default::default() };
    let full = wire::StoreReport { regions: vec![region_report], ..report(true) };
    node.request(Heartbeat::new(full, 4).unwrap()).unwrap();

    let halve = wire::SplitRegionRequest { keys: Vec::new(), region_id: region.id };
    let started_at = node.clock.now;
    let refuse_orders = |node: &mut TestMember| {
        let outcome = node.request(Heartbeat::new(report(false), 4).unwrap()).unwrap();
        let refuse = |order: &wire::Order| wire::OrderRefusal {
            operator_id: order.operator_id,
            region_id: region.id,
            reason: "it holds too little".to_owned(),
        };
        let refusals = outcome.orders.orders.iter().map(refuse).collect();
        let refusal_report = wire::StoreReport { refusals, ..report(false) };
        node.request(Heartbeat::new(refusal_report, 4).unwrap()).unwrap();
    };
    let refused =
        node.request_with(Once::from(SplitRegions::from(halve)), refuse_orders).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::FailedPrecondition);
    assert!(refused.message.contains("refused: it holds too little"), "{refused}");
    assert!(
        node.clock.now.since(started_at).as_secs() < 2,
        "the request must fail before its deadline"
    );
}

/// The id, start key and end key of the two regions that result from splitting r100 at `m`.
pub(super) const HALVES: [(u64, &str, &str); 2] = [(101, "", "m"), (100, "m", "")];

pub(super) fn report_half(
    node: &mut TestMember,
    (id, start, end): (u64, &'static str, &'static str),
) {
    let peer = metapb::Peer { id: id + 100, store_id: report(false).store_id, role: 0 };
    let region = Some(metapb::Region {
        id,
        start_key: start.into(),
        end_key: end.into(),
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 10 }),
        peers: vec![peer],
    });
    let half = wire::RegionReport { region, leader: Some(peer), term: 7, ..Default::default() };
    let report = wire::StoreReport { regions: vec![half], ..report(false) };
    node.request(Heartbeat::new(report, 1).unwrap()).unwrap();
}

/// Runs `request` when only `HALVES[first]` has been reported, and reports the other half if the
/// request waits. Returns the response, and whether the request waited.
fn between_reports<R: LeaderRequest>(first: usize, request: R) -> (R::Response, bool) {
    let (mut node, mut waited) = (with_boundaries(&[]), false);
    report_half(&mut node, HALVES[first]);
    let response = node.request_with(request, |node| {
        waited = true;
        report_half(node, HALVES[1 - first]);
    });
    (response.unwrap(), waited)
}

fn plain<R>(request: R) -> Lookup<R> {
    Lookup { request, encoding: KeyEncoding::Plain }
}

#[test]
fn a_lookup_waits_only_if_it_needs_the_unreported_half_of_a_split() {
    let id = |(response, waited): (pdpb::GetRegionResponse, bool)| {
        (response.region.map(|region| region.id), waited)
    };
    for first in [0, 1] {
        let by_key = |key| id(between_reports(first, plain(get_region(key))));
        assert_eq!(by_key(b"a"), (Some(101), first == 1));
        assert_eq!(by_key(b"z"), (Some(100), first == 0));
        let before = |key| id(between_reports(first, plain(Previous(get_region(key)))));
        assert_eq!(before(b"z"), (Some(101), true));
        assert_eq!(before(b"a"), (None, first == 1));
        let by_id = |region_id| {
            id(between_reports(
                first,
                plain(pdpb::GetRegionByIdRequest { header: None, region_id }),
            ))
        };
        assert_eq!(by_id(100), (Some(100), first == 0));
        assert_eq!(by_id(999), (None, false));
    }
}

#[test]
fn a_lookup_stops_waiting_for_a_region_that_is_never_reported() {
    let mut node = with_boundaries(&[]);
    report_half(&mut node, HALVES[0]);
    let wait_ms = |node: &mut TestMember| {
        let started_at = node.clock.now;
        assert_eq!(node.request(plain(get_region(b"z"))).unwrap().region, None);
        node.clock.now.since(started_at).as_millis()
    };
    assert_eq!(wait_ms(&mut node), 400);
    node.advance(2 * REPORT_HOLE_AFTER.as_millis() as u64);
    assert_eq!(wait_ms(&mut node), 0);
}

#[test]
fn a_split_request_completes_when_both_halves_are_reported() {
    let request = wire::SplitRegionRequest { keys: vec!["m".into()], region_id: 0 };
    let (response, waited) = between_reports(1, Once::from(SplitRegions::from(request)));
    assert_eq!((response.regions[0].id, waited), (100, true));
}

fn pre_split(keys: &[&str]) -> PreSplit {
    let split_keys = keys.iter().map(|key| key.to_string().into()).collect();
    pdpb::SplitRegionsRequest { header: None, split_keys }.into()
}

#[test]
fn a_pre_split_waits_for_both_halves_in_either_order() {
    for first in [0, 1] {
        let (response, waited) = between_reports(first, pre_split(&["m", "", "m"]));
        assert_eq!((response.split_finished_percentage, response.regions_id), (100, vec![100]));
        assert!(waited);
    }
}

#[test]
fn a_pre_split_that_times_out_reports_its_progress() {
    let mut node = with_boundaries(&[]);
    HALVES.into_iter().for_each(|half| report_half(&mut node, half));
    let response = node.request(pre_split(&["m", "t"])).unwrap();
    assert_eq!((response.split_finished_percentage, response.regions_id), (50, vec![]));
}

#[test]
fn a_pre_split_over_the_limits_is_refused() {
    let mut node = with_boundaries(&[]);
    for request in [pre_split(&["a", &"k".repeat(8_193)]), pre_split(&vec!["k"; 16_385])] {
        assert_eq!(node.request(request).unwrap_err().kind, RefusalKind::InvalidArgument);
    }
}
