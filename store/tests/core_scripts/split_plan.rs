//! Tests of split planning: the choice of split keys, and the checks on a split command.

use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::Cf;
use quorate_proto::KeyRange;
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::wire::command::SplitTo;
use quorate_proto::wire::placement::SplitIds;
use quorate_store::core::background::measure::{self, ScanNeed};
use quorate_store::core::background::split::{
    self, MAX_PARTS, SplitError, SplitOptions, plan_half, planned, validate_keys,
};
use quorate_store::core::format::command::{Commands, put_all};
use quorate_store::core::state::size::Scan;
use quorate_store::core::{ApplyResponse, RegionError};

use super::world::{World, child, dump, region, stamp};

const SMALL: SplitOptions = SplitOptions { max_bytes: 3_000, max_keys: 1_000_000 };

/// Returns a region with `keys` keys of 10 bytes each, whose stored values have 20 bytes.
fn filled(keys: u32) -> World {
    let mut world = World::new(vec![region(1, "", "")]);
    let pairs: Vec<(String, [u8; 19])> =
        (0..keys).map(|n| (format!("key{n:07}"), [b'v'; 19])).collect();
    for chunk in pairs.chunks(5_000) {
        let stamp = stamp(&world.region(1), 0);
        assert_eq!(world.apply(1, put_all(stamp, chunk).unwrap()).1, ApplyResponse::Done);
    }
    world
}

fn ids(count: u64) -> Vec<SplitIds> {
    (0..count)
        .map(|n| SplitIds { region_id: 100 + n, peer_ids: vec![1000 + n, 2000 + n, 3000 + n] })
        .collect()
}

/// Scans a region, and returns the result.
pub(crate) fn scan(world: &World, id: u64, options: &SplitOptions) -> Arc<Scan> {
    measure::scan(&world.engine, &world.local(id), options, &Default::default()).unwrap();
    world.local(id).size().read().scan.unwrap()
}

/// Scans a region that this store leads, and returns the keys at which it is to split.
fn check(world: &World, id: u64, options: &SplitOptions) -> Option<Vec<Bytes>> {
    scan(world, id, options);
    planned(&world.local(id), options)
}

fn needs_scan(world: &World, id: u64, options: &SplitOptions) -> bool {
    measure::need(&world.local(id), options, &Default::default()).is_some()
}

/// Returns the size in bytes of each part, if the region is split at `keys`.
fn parts(world: &World, keys: &[Bytes]) -> Vec<u64> {
    let mut parts = vec![0; keys.len() + 1];
    for (key, value) in dump(&world.engine, Cf::Data) {
        parts[keys.partition_point(|start| *start <= key)] += (key.len() + value.len()) as u64;
    }
    parts
}

#[test]
fn a_region_below_the_thresholds_is_not_split() {
    let world = filled(100);
    let plan = scan(&world, 1, &SMALL);
    assert_eq!((plan.size.bytes, plan.size.keys), (3_000, 100));
    assert!(plan.split_keys.is_empty());
}

#[test]
fn an_oversized_region_is_split_into_equal_parts_well_below_the_limit() {
    for keys in [101, 150, 300, 1_000] {
        let world = filled(keys);
        let plan = scan(&world, 1, &SMALL);
        let parts = parts(&world, &plan.split_keys);
        assert!(parts.len() >= 2, "{keys}");
        assert!(parts.iter().all(|bytes| (900..=2_030).contains(bytes)), "{keys}: {parts:?}");
        assert_eq!(parts.iter().sum::<u64>(), u64::from(keys) * 30);
    }
}

#[test]
fn a_region_over_the_key_limit_is_split() {
    let world = filled(100);
    let options = SplitOptions { max_keys: 60, ..SplitOptions::default() };
    let plan = scan(&world, 1, &options);
    assert_eq!(parts(&world, &plan.split_keys), [990, 990, 1_020]);
}

#[test]
fn a_plan_limits_its_number_of_parts() {
    let world = filled(20_000);
    let options = SplitOptions { max_bytes: 300, ..SMALL };
    let plan = scan(&world, 1, &options);
    assert_eq!(plan.size.bytes, 600_000);
    assert!((plan.split_keys.len() as u64) < MAX_PARTS);
    // Far above the limit, with many keys: the parts stay equal although keys are only sampled.
    let options = SplitOptions { max_bytes: 100_000, ..SMALL };
    let plan = scan(&world, 1, &options);
    let parts = parts(&world, &plan.split_keys);
    assert_eq!(parts.len(), 10);
    assert!(parts.iter().all(|bytes| (57_000..63_000).contains(bytes)), "{parts:?}");
}

#[test]
fn split_in_half_is_balanced_and_needs_two_keys() {
    let world = filled(5_000);
    let halves = parts(&world, &plan_half(&world.engine, &world.region(1)).unwrap());
    assert_eq!(halves.len(), 2);
    assert!(halves[0].abs_diff(halves[1]) < 1_500, "{halves:?}");

    let mut world = World::new(vec![region(1, "a", "")]);
    let half = |world: &World| plan_half(&world.engine, &world.region(1)).unwrap();
    assert!(half(&world).is_empty());
    world.put(1, "a", "at the very start");
    assert!(half(&world).is_empty(), "the region's start key is never a split key");
    world.put(1, "b", &"heavy".repeat(100));
    assert_eq!(half(&world), ["b"]);
    world.put(1, "c", "light");
    assert_eq!(half(&world).len(), 1);
}

#[test]
fn a_grown_region_is_scanned_by_its_leader() {
    let mut world = filled(200);
    let local = world.local(1);
    assert!(!needs_scan(&world, 1, &SMALL), "only the leader checks the size");
    world.lead(1);
    assert_eq!(
        measure::need(&local, &SMALL, &Default::default()),
        Some(ScanNeed::Size),
        "it is not measured"
    );
    split_as_planned(&mut world, 10, &SMALL);
    assert!(needs_scan(&world, 1, &SMALL) && planned(&local, &SMALL).is_none());
    assert_eq!(check(&world, 1, &SMALL), None);
    assert!(!needs_scan(&world, 1, &SMALL), "a region within the limits needs no scan");

    // A scan is due once the writes add up to an eighth of the limit and the size exceeds it.
    let mut world = filled(97);
    world.lead(1);
    assert_eq!(check(&world, 1, &SMALL), None);
    world.put(1, "zz", &"v".repeat(150));
    assert!(!needs_scan(&world, 1, &SMALL));
    world.put(1, "zz", &"v".repeat(300));
    assert_eq!(measure::need(&world.local(1), &SMALL, &Default::default()), Some(ScanNeed::Split));
}

#[test]
fn a_plan_holds_only_for_the_thresholds_for_which_it_was_made() {
    let (world, defaults) = (filled(200), SplitOptions::default());
    world.lead(1);
    assert_eq!(check(&world, 1, &defaults), None);
    assert!(needs_scan(&world, 1, &SMALL), "an idle region may exceed a lowered threshold");
    assert!(check(&world, 1, &SMALL).is_some());
    assert_eq!(planned(&world.local(1), &defaults), None);
}

/// Splits `r1` as its store would; the ids of the new regions start at `id`.
fn split_as_planned(world: &mut World, id: u64, options: &SplitOptions) -> Vec<Bytes> {
    let keys = validate_keys(&world.region(1), check(world, 1, options).unwrap()).unwrap();
    let part = |(id, key): (u64, &Bytes)| SplitTo { key: key.clone(), ..child(id, "") };
    let (_, result) = world.split(1, (id..).zip(&keys).map(part).collect());
    assert_eq!(result, ApplyResponse::Done);
    keys
}

#[test]
fn the_last_region_is_split_after_its_keys_as_soon_as_it_has_any() {
    let mut last = region(1, "", "");
    last.range = KeyRange::new(SENTINEL_START, Bytes::new());
    let mut world = World::new(vec![last]);
    world.lead(1);
    let options = SplitOptions::default();
    let assert_empty_sentinel = |world: &World| {
        assert!(check(world, 1, &options).is_none());
        assert!(!needs_scan(world, 1, &options), "an empty last region needs no check");
        assert!(world.region(1).is_sentinel());
    };
    assert_empty_sentinel(&world);
    let put = |world: &mut World, key: &[u8]| {
        let stamp = stamp(&world.region(1), 0);
        let command = quorate_store::core::format::command::put(stamp, key, b"v").unwrap();
        world.apply(1, command).1
    };
    assert_eq!(put(&mut world, b"\xff\x01"), ApplyResponse::Done);
    assert!(needs_scan(&world, 1, &options), "any key in the last region triggers a check");
    let second = split_as_planned(&mut world, 10, &options);
    assert_eq!(second, [&b"\xff\xff\x00\x00\x00\x00\x00\x00\xf9"[..]]);
    assert_empty_sentinel(&world);
    // All keys that start with a single 0xff byte now belong to the new region.
    let refused = put(&mut world, b"\xff\xfe and so on");
    assert!(matches!(refused, ApplyResponse::Refused(RegionError::KeyNotInRegion { .. })));

    // A last region with too many keys is also split in the middle, like any other.
    for number in 0..101u8 {
        assert_eq!(put(&mut world, &[0xff, 0xff, number + 1]), ApplyResponse::Done);
    }
    let low_key_limit = SplitOptions { max_keys: 100, ..options };
    let third = split_as_planned(&mut world, 11, &low_key_limit);
    assert_eq!(third[0], [0xff, 0xff, 51][..]);
    assert_eq!(third[1], &b"\xff\xff\xff\x00\x00\x00\x00\x00\xfa"[..]);
    assert_eq!(third.len(), 2);
    assert_empty_sentinel(&world);
}

#[test]
fn last_region_of_an_older_version_is_split_into_a_sentinel() {
    // Older versions never split the last region, and this process has not measured it yet.
    let mut last = region(1, "", "");
    last.range = KeyRange::new(SENTINEL_START, Bytes::new());
    let mut world = World::new(vec![last]);
    let stamp = stamp(&world.region(1), 0);
    let pairs: Vec<(Vec<u8>, [u8; 16])> = (1..2_001u16)
        .map(|number| ([&[0xff], &number.to_be_bytes()[..]].concat(), [7; 16]))
        .collect();
    assert_eq!(world.apply(1, put_all(stamp, &pairs).unwrap()).1, ApplyResponse::Done);
    world.restart();
    world.lead(1);
    let small = SplitOptions { max_keys: 300, ..SplitOptions::default() };
    assert!(needs_scan(&world, 1, &small));
    let keys = split_as_planned(&mut world, 10, &small);
    assert_eq!(keys.len(), 10);
    assert!(check(&world, 1, &small).is_none());
    assert!(world.region(1).is_sentinel() && !needs_scan(&world, 1, &small));
}

#[test]
fn a_region_is_measured_again_after_a_snapshot() {
    let mut world = World::new(vec![region(1, "", "")]);
    world.lead(1);
    assert!(check(&world, 1, &SMALL).is_none());
    assert!(!needs_scan(&world, 1, &SMALL));
    let snapshot = super::install::receive(&filled(1_000), 1, &world.engine);
    world.applier.install(snapshot).unwrap();
    assert!(needs_scan(&world, 1, &SMALL));
    assert!(check(&world, 1, &SMALL).is_some());
}

#[test]
fn requested_keys_are_sorted_and_must_be_inside_the_region() {
    let key = |text: &'static str| Bytes::from_static(text.as_bytes());
    let region = region(1, "b", "m");
    let keys = vec![key("f"), key("c"), key("f")];
    assert_eq!(validate_keys(&region, keys).unwrap(), [key("c"), key("f")]);
    for bad in ["a", "b", "m", "z", ""] {
        let refused = validate_keys(&region, vec![key("c"), key(bad)]);
        assert!(matches!(refused, Err(SplitError::BadKey { .. })), "{bad:?}");
    }
    assert!(matches!(validate_keys(&region, vec![]), Err(SplitError::TooSmall(_))));
}

#[test]
fn a_split_command_requires_leadership_enough_ids_and_an_unchanged_epoch() {
    let mut world = World::new(vec![region(1, "", "")]);
    let admitted = world.admitted(1);
    let keys = vec![Bytes::from_static(b"f"), Bytes::from_static(b"p")];
    let command = |ids, admitted: &_| split::command(admitted, keys.clone(), ids, 70);
    assert!(matches!(
        command(ids(2), &admitted),
        Err(SplitError::Region(RegionError::NotLeader { .. }))
    ));
    world.lead(1);
    let request = split::ids_request(9, &admitted.region, 2);
    assert_eq!((request.cluster_id, request.count), (9, 2));
    assert_eq!(command(ids(1), &admitted), Err(SplitError::Ids { wanted: 2, got: 1 }));
    let mut short = ids(2);
    short[1].peer_ids.pop();
    assert_eq!(command(short, &admitted), Err(SplitError::Ids { wanted: 2, got: 1 }));

    let good = command(ids(2), &admitted).unwrap();
    let parsed = Commands::new(good.clone()).next().unwrap().unwrap();
    assert_eq!((parsed.version, parsed.conf_ver, parsed.time_ms), (1, 1, 70));
    assert_eq!(world.apply(1, good).1, ApplyResponse::Done);
    assert_eq!(world.directory().len(), 3);

    let late = command(ids(2), &admitted);
    let Err(SplitError::Region(RegionError::EpochNotMatch { current })) = late else {
        panic!("{late:?}");
    };
    assert_eq!(current, [world.region(1)]);
}
