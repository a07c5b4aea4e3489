//! Tests of split planning: the choice of split keys, and the checks on a split command.

use bytes::Bytes;
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::{KeyRange, Region};
use quorate_store::core::background::split::{
    self, MAX_PARTS, SplitError, SplitOptions, check, needs_check, plan_half, plan_split,
    validate_keys,
};
use quorate_store::core::format::command::{Commands, delete_all, put_all};
use quorate_store::core::{ApplyResponse, RegionError};
use quorate_wire::command::SplitTo;
use quorate_wire::placement::SplitIds;

use super::world::{World, child, region, stamp};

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

/// Returns the size in bytes of each part, if the region is split at `keys`.
fn parts(world: &World, keys: &[Bytes]) -> Vec<u64> {
    let region = world.region(1);
    let mut starts = vec![region.range.start.clone()];
    starts.extend(keys.iter().cloned());
    let mut ends = keys.to_vec();
    ends.push(region.range.end.clone());
    let measure = |(start, end): (Bytes, Bytes)| {
        let part = Region { range: KeyRange { start, end }, ..(*region).clone() };
        plan_split(&world.engine, &part, &SplitOptions::default()).unwrap().bytes
    };
    starts.into_iter().zip(ends).map(measure).collect()
}

#[test]
fn a_region_below_the_thresholds_is_not_split() {
    let world = filled(100);
    let plan = plan_split(&world.engine, &world.region(1), &SMALL).unwrap();
    assert_eq!((plan.bytes, plan.keys, plan.complete), (3_000, 100, true));
    assert!(plan.split_keys.is_empty());
}

#[test]
fn an_oversized_region_is_split_into_equal_parts_well_below_the_limit() {
    for keys in [101, 150, 300, 1_000] {
        let world = filled(keys);
        let plan = plan_split(&world.engine, &world.region(1), &SMALL).unwrap();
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
    let plan = plan_split(&world.engine, &world.region(1), &options).unwrap();
    assert_eq!(parts(&world, &plan.split_keys), [990, 990, 1_020]);
}

#[test]
fn a_plan_limits_its_scan_and_its_number_of_parts() {
    let world = filled(20_000);
    let options = SplitOptions { max_bytes: 300, ..SMALL };
    let plan = plan_split(&world.engine, &world.region(1), &options).unwrap();
    assert!(!plan.complete);
    assert!(plan.bytes <= 16 * 300 + 30);
    assert!((plan.split_keys.len() as u64) < MAX_PARTS);
    // Far above the limit, with many keys: the parts stay equal although keys are only sampled.
    let options = SplitOptions { max_bytes: 100_000, ..SMALL };
    let plan = plan_split(&world.engine, &world.region(1), &options).unwrap();
    assert!(plan.complete);
    let parts = parts(&world, &plan.split_keys);
    assert_eq!(parts.len(), 10);
    assert!(parts.iter().all(|bytes| (57_000..63_000).contains(bytes)), "{parts:?}");
}

#[test]
fn split_in_half_is_balanced_and_needs_two_keys() {
    let world = filled(5_000);
    let plan = plan_half(&world.engine, &world.region(1)).unwrap();
    let halves = parts(&world, &plan.split_keys);
    assert_eq!(halves.len(), 2);
    assert!(halves[0].abs_diff(halves[1]) < 1_500, "{halves:?}");

    let mut world = World::new(vec![region(1, "a", "")]);
    let half = |world: &World| plan_half(&world.engine, &world.region(1)).unwrap().split_keys;
    assert!(half(&world).is_empty());
    world.put(1, "a", "at the very start");
    assert!(half(&world).is_empty(), "the region's start key is never a split key");
    world.put(1, "b", &"heavy".repeat(100));
    assert_eq!(half(&world), ["b"]);
    world.put(1, "c", "light");
    assert_eq!(half(&world).len(), 1);
}

#[test]
fn a_grown_region_is_size_checked_by_its_leader() {
    let mut world = filled(200);
    let local = world.local(1);
    assert!(!needs_check(&local, &SMALL), "only the leader checks the size");
    world.lead(1);
    assert!(needs_check(&local, &SMALL), "an unmeasured region needs a check");
    let plan = check(&world.engine, &local, &SMALL).unwrap().unwrap();
    assert!(needs_check(&local, &SMALL), "the check stays due until the region is split");
    let mut first = child(2, "");
    first.key = plan.split_keys[0].clone();
    world.split(1, vec![first]);
    world.lead(2);
    for id in [1, 2] {
        let local = world.local(id);
        while let Some(plan) = check(&world.engine, &local, &SMALL).unwrap() {
            let mut next = child(id + 10, "");
            next.key = plan.split_keys[0].clone();
            world.split(id, vec![next]);
        }
        assert!(!needs_check(&local, &SMALL), "a region within the limits needs no check");
        assert!(local.stats().is_measured());
    }
    // A small write does not trigger a check. A check is due once the writes add up to an eighth of
    // the size limit and the estimated size exceeds that limit.
    let local = world.local(1);
    local.stats().set_measured(2_900, 90);
    world.put(1, "zz", &"v".repeat(150));
    assert!(!needs_check(&local, &SMALL));
    world.put(1, "zz", &"v".repeat(300));
    assert!(needs_check(&local, &SMALL));
}

#[test]
fn a_region_is_measured_again_once_much_of_it_was_removed() {
    let mut world = filled(10);
    let local = world.local(1);
    world.lead(1);
    local.stats().set_measured(8 << 20, 4_096);
    let defaults = SplitOptions::default();
    let stamp = stamp(&world.region(1), 0);
    let deleted_keys: Vec<String> = (0..1_023).map(|number| format!("gone-{number}")).collect();
    assert_eq!(world.apply(1, delete_all(stamp, &deleted_keys).unwrap()).1, ApplyResponse::Done);
    assert!(!needs_check(&local, &defaults), "less than a quarter was deleted");
    assert_eq!(world.apply(1, delete_all(stamp, &["gone"]).unwrap()).1, ApplyResponse::Done);
    assert!(needs_check(&local, &defaults));
    assert!(check(&world.engine, &local, &defaults).unwrap().is_none());
    assert_eq!(local.stats().keys(), 10, "the check replaces the estimate with the actual count");
    assert!(!needs_check(&local, &defaults));
}

#[test]
fn small_keys_that_come_and_go_do_not_cause_rereads_of_large_values() {
    let mut world = filled(10);
    let (local, stamp) = (world.local(1), stamp(&world.region(1), 0));
    world.lead(1);
    local.stats().set_measured(60 << 20, 60);
    for _ in 0..100 {
        world.put(1, "lock", "x");
        world.apply(1, delete_all(stamp, &["lock"]).unwrap());
        assert!(!needs_check(&local, &SplitOptions::default()));
    }
    let large: Vec<_> = (0..15).map(|number| format!("large-{number}")).collect();
    world.apply(1, delete_all(stamp, &large).unwrap());
    assert!(needs_check(&local, &SplitOptions::default()));
}

#[test]
fn a_small_region_is_measured_without_reading_it() {
    let world = filled(10);
    let local = world.local(1);
    assert!(check(&world.engine, &local, &SplitOptions::default()).unwrap().is_none());
    assert!(local.stats().is_measured());
}

/// Splits `r1` as its store would; the ids of the new regions start at `id`.
fn split_as_planned(world: &mut World, id: u64, options: &SplitOptions) -> Vec<Bytes> {
    let plan = check(&world.engine, &world.local(1), options).unwrap().unwrap();
    let keys = validate_keys(&world.region(1), plan.split_keys).unwrap();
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
        assert!(check(&world.engine, &world.local(1), &options).unwrap().is_none());
        assert!(!needs_check(&world.local(1), &options), "an empty last region needs no check");
        assert!(world.region(1).is_sentinel());
    };
    assert_empty_sentinel(&world);
    let put = |world: &mut World, key: &[u8]| {
        let stamp = stamp(&world.region(1), 0);
        let command = quorate_store::core::format::command::put(stamp, key, b"v").unwrap();
        world.apply(1, command).1
    };
    assert_eq!(put(&mut world, b"\xff\x01"), ApplyResponse::Done);
    assert!(needs_check(&world.local(1), &options), "any key in the last region triggers a check");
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
    assert!(needs_check(&world.local(1), &small));
    let keys = split_as_planned(&mut world, 10, &small);
    assert_eq!(keys.len(), 10);
    assert!(check(&world.engine, &world.local(1), &small).unwrap().is_none());
    assert!(world.region(1).is_sentinel() && !needs_check(&world.local(1), &small));
}

#[test]
fn a_region_is_measured_again_after_a_snapshot() {
    let mut world = World::new(vec![region(1, "", "")]);
    world.lead(1);
    assert!(check(&world.engine, &world.local(1), &SMALL).unwrap().is_none());
    assert!(!needs_check(&world.local(1), &SMALL));
    let snapshot = super::install::receive(&filled(1_000), 1, &world.engine);
    world.applier.install(snapshot).unwrap();
    assert!(needs_check(&world.local(1), &SMALL));
    assert!(check(&world.engine, &world.local(1), &SMALL).unwrap().is_some());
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
