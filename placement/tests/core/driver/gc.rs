//! Tests that the GC safe point follows the retention, service safe points and lock resolution.

use quorate_placement::core::driver::requests::resilience::MeasureResilience;
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_proto::Tso;
use quorate_proto::wire::{metapb, pdpb, placement as wire};

use super::{START_MS, TestMember, leadership};
use crate::support::store_join_request;

/// Sends a heartbeat from a store that leads all regions and has resolved their locks up to
/// `resolved`.
fn report(
    node: &mut TestMember,
    regions: &[metapb::Region],
    resolved: &[Tso],
) -> Option<wire::SafePoints> {
    let regions = regions.iter().zip(resolved).map(|(region, resolved)| wire::RegionReport {
        region: Some(region.clone()),
        leader: region.peers.first().copied(),
        term: 7,
        resolved_safe_point: resolved.0,
        ..Default::default()
    });
    let report = wire::StoreReport { regions: regions.collect(), ..leadership::report(true) };
    node.request(Heartbeat::new(report, 1).unwrap()).unwrap().orders.safe_points
}

fn set(node: &mut TestMember, name: &str, value: &str) {
    let setting = wire::Setting { name: name.into(), value: value.into(), ..Default::default() };
    node.change(wire::ChangeSettingsRequest { settings: vec![setting] }).unwrap();
}

fn gc_status(node: &mut TestMember) -> wire::CollectionStatus {
    node.request(MeasureResilience::default()).unwrap().status.unwrap().collection.unwrap()
}

#[test]
fn safe_points_follow_the_retention_and_gc_waits_for_all_regions() {
    let mut node = TestMember::leader(7);
    let regions = node.request(store_join_request(1)).unwrap().initial_regions;
    set(&mut node, "gc.retention_ms", "20000");
    node.advance(5_000);
    assert_eq!(node.state.safe_points().txn, Tso::ZERO, "no timestamp was issued");
    node.request(pdpb::GetMinTsRequest::default()).unwrap();
    node.advance(25_000);
    let txn = node.state.safe_points().txn;
    let age = gc_status(&mut node).now_ms - txn.physical_ms();
    assert!((20_000..24_000).contains(&age), "the safe point is {age} ms old");

    let none = [Tso::ZERO; 2];

    let sent = report(&mut node, &regions, &none).unwrap();
    assert_eq!((sent.txn, sent.gc), (txn.0, 0));
    // Both regions must resolve their locks, because a transaction may span them.
    report(&mut node, &regions, &[txn, Tso::ZERO]);
    node.advance(1_100);
    assert_eq!(report(&mut node, &regions, &[txn, txn]).unwrap().gc, 0);
    node.advance(1_100);
    let sent = report(&mut node, &regions, &[txn, txn]).unwrap();
    assert_eq!(sent.gc, txn.0);
    node.advance(10_000);
    let sent = report(&mut node, &regions, &[txn, txn]).unwrap();
    assert!(sent.txn > txn.0);
    assert_eq!(sent.gc, txn.0, "the GC safe point waits for regions to resolve locks again");
    let status = gc_status(&mut node);
    assert_eq!((status.resolved_ms, status.held_by.as_str()), (txn.physical_ms(), ""));
}

#[test]
fn the_status_names_the_service_that_holds_back_gc() {
    let mut node = TestMember::leader(7);
    set(&mut node, "gc.retention_ms", "20000");
    let safe_point = Tso::of_ms(START_MS);
    let service_id = "nightly backup".into();
    let backup = pdpb::UpdateServiceGcSafePointRequest {
        header: None,
        service_id,
        ttl: 60,
        safe_point: safe_point.0,
    };
    node.request(backup).unwrap();
    node.request(pdpb::GetMinTsRequest::default()).unwrap();
    node.advance(15_000);
    assert_eq!(gc_status(&mut node).held_by, "", "the service safe point is within the retention");
    node.advance(25_000);
    // The safe point advances in steps of at least a tenth of the retention.
    let gc_ms = node.state.safe_points().gc.physical_ms();
    assert!((START_MS - 2_000..=START_MS).contains(&gc_ms), "{gc_ms}");
    let status = gc_status(&mut node);
    assert_eq!(status.held_by, "nightly backup");
    assert!((START_MS + 60_000..START_MS + 61_000).contains(&status.held_until_ms));
    assert_eq!((status.gc_safe_point_ms, status.retention_ms), (gc_ms, 20_000));
    node.advance(25_000);
    assert!(node.state.safe_points().gc > safe_point, "the service safe point has expired");
    assert_eq!(gc_status(&mut node).held_by, "");
}
