//! Tests that the GC safe point follows the retention, service safe points and lock resolution.

use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_proto::Tso;
use quorate_proto::wire::{metapb, placement as wire};
use quorate_wire::pdpb;

use super::{Bench, NOON, leading};
use crate::support::joining;

/// Reports for a store that leads all regions and has resolved their locks up to `resolved`.
fn report(
    bench: &mut Bench,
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
    let report = wire::StoreReport { regions: regions.collect(), ..leading::report(true) };
    bench.ask(Heartbeat::new(report, 1).unwrap()).unwrap().orders.safe_points
}

fn set(bench: &mut Bench, name: &str, value: &str) {
    let setting = wire::Setting { name: name.into(), value: value.into(), ..Default::default() };
    bench.ask(wire::ChangeSettingsRequest { settings: vec![setting] }).unwrap();
}

fn collection(bench: &mut Bench) -> wire::CollectionStatus {
    bench.ask(wire::StatusRequest {}).unwrap().collection.unwrap()
}

#[test]
fn safe_points_follow_the_retention_and_stores_remove_once_all_regions_are_ready() {
    let mut bench = Bench::leader(7);
    let regions = bench.ask(joining(1)).unwrap().initial_regions;
    set(&mut bench, "gc.retention_ms", "20000");
    bench.pass(5_000);
    assert_eq!(bench.state.safe_points().txn, Tso::ZERO, "no timestamp was issued");
    bench.ask(pdpb::GetMinTsRequest::default()).unwrap();
    bench.pass(25_000);
    let txn = bench.state.safe_points().txn;
    let age = collection(&mut bench).now_ms - txn.physical_ms();
    assert!((20_000..24_000).contains(&age), "{age} ms, in steps of a tenth");

    let none = [Tso::ZERO; 2];

    let told = report(&mut bench, &regions, &none).unwrap();
    assert_eq!((told.txn, told.gc), (txn.0, 0));
    // One region is not enough: the other may still hold locks of its transactions.
    report(&mut bench, &regions, &[txn, Tso::ZERO]);
    bench.pass(1_100);
    assert_eq!(report(&mut bench, &regions, &[txn, txn]).unwrap().gc, 0);
    bench.pass(1_100);
    let told = report(&mut bench, &regions, &[txn, txn]).unwrap();
    assert_eq!(told.gc, txn.0);
    bench.pass(10_000);
    let told = report(&mut bench, &regions, &[txn, txn]).unwrap();
    assert!(told.txn > txn.0);
    assert_eq!(told.gc, txn.0, "the next step waits for the regions again");
    let status = collection(&mut bench);
    assert_eq!((status.resolved_ms, status.held_by.as_str()), (txn.physical_ms(), ""));
}

#[test]
fn a_service_that_reads_older_versions_is_shown() {
    let mut bench = Bench::leader(7);
    set(&mut bench, "gc.retention_ms", "20000");
    let safe_point = Tso::of_ms(NOON);
    let service_id = "nightly backup".into();
    let backup = pdpb::UpdateServiceGcSafePointRequest {
        header: None,
        service_id,
        ttl: 60,
        safe_point: safe_point.0,
    };
    bench.ask(backup).unwrap();
    bench.ask(pdpb::GetMinTsRequest::default()).unwrap();
    bench.pass(15_000);
    assert_eq!(collection(&mut bench).held_by, "", "its versions are younger than the retention");
    bench.pass(25_000);
    // The safe point advances in whole steps.
    let gc_ms = bench.state.safe_points().gc.physical_ms();
    assert!((NOON - 2_000..=NOON).contains(&gc_ms), "{gc_ms}");
    let status = collection(&mut bench);
    assert_eq!(status.held_by, "nightly backup");
    assert!((NOON + 60_000..NOON + 61_000).contains(&status.held_until_ms));
    assert_eq!((status.gc_safe_point_ms, status.retention_ms), (gc_ms, 20_000));
    bench.pass(25_000);
    assert!(bench.state.safe_points().gc > safe_point, "the service safe point has expired");
    assert_eq!(collection(&mut bench).held_by, "");
}
