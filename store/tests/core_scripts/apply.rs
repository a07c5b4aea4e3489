//! Tests of the applier: it writes the data and the applied index, and returns one result per token
//! (the id of a waiting request).

use bytes::Bytes;
use quorate_engine::{Engine, EngineError, MemoryEngine};
use quorate_proto::RegionId;
use quorate_store::core::format::command::{self, delete, delete_range, put, put_all};
use quorate_store::core::format::keys;
use quorate_store::core::replica::apply::BATCH_BYTES;
use quorate_store::core::{AppliedRequest, ApplyResponse, RegionError};

use super::world::{World, region, stamp, task};

fn two_regions() -> World {
    World::new(vec![region(1, "", "m"), region(2, "m", "")])
}

/// Returns a region's stored applied index and the latest time among its applied commands.
fn applied(engine: &MemoryEngine, id: u64) -> (u64, u64) {
    let states = keys::apply_states(engine).unwrap();
    let (_, state) = states.into_iter().find(|(region, _)| region.0 == id).unwrap();
    (state.index, state.time_ms)
}

#[test]
fn one_call_applies_many_regions_in_one_write() {
    let mut world = two_regions();
    let before = world.engine.stats().batches;
    let (one, two) = (stamp(&world.region(1), 30), stamp(&world.region(2), 20));
    let first = [put(one, b"a", b"1").unwrap(), put(one, b"b", b"2").unwrap()];
    let tasks = vec![
        world.task(1, &[Bytes::from(first.concat()), delete(one, b"a").unwrap()]),
        world.task(2, &[put_all(two, &[("x", "3"), ("y", "")]).unwrap(), Bytes::new()]),
    ];
    let (outcome, results) = world.try_apply(tasks);
    let progress: Vec<_> = outcome
        .unwrap()
        .progress
        .iter()
        .map(|done| (done.group.0, done.index.0, done.term.0))
        .collect();
    assert_eq!(progress, [(1, 7, 6), (2, 7, 6)]);
    let tokens: Vec<u64> = results.iter().map(|result| result.token).collect();
    // A token is 100 times the entry's index, plus the command's position in the entry.
    assert_eq!(tokens, [600, 601, 700, 600]);
    assert!(results.iter().all(|result| result.response == ApplyResponse::Done));
    assert_eq!(world.keys(), ["b", "x", "y"]);
    assert_eq!(world.get("y").unwrap(), "");
    assert_eq!(applied(&world.engine, 1), (7, 30));
    assert_eq!(applied(&world.engine, 2), (7, 20));
    assert_eq!(world.engine.stats().batches, before + 1);
}

#[test]
fn applied_time_is_monotonic() {
    let mut world = two_regions();
    for (time, expected) in [(50, 50), (40, 50), (51, 51)] {
        let stamp = stamp(&world.region(1), time);
        world.apply(1, put(stamp, b"k", b"v").unwrap());
        assert_eq!(applied(&world.engine, 1).1, expected);
    }
}

#[test]
fn only_the_command_with_a_stale_epoch_is_refused() {
    let mut world = two_regions();
    let valid = stamp(&world.region(1), 0);
    let stale = command::Stamp { version: 0, ..valid };
    let both = [put(stale, b"a", b"1").unwrap(), put(valid, b"b", b"2").unwrap()];
    let task = world.task(1, &[both.concat().into()]);
    let (outcome, results) = world.try_apply(vec![task]);
    outcome.unwrap();
    let current = vec![world.region(1)];
    assert_eq!(results[0].response, ApplyResponse::Refused(RegionError::EpochNotMatch { current }));
    assert_eq!(results[1].response, ApplyResponse::Done);
    assert_eq!(world.keys(), ["b"]);
}

#[test]
fn a_command_that_reaches_into_another_region_writes_nothing() {
    let mut world = two_regions();
    let stamp = stamp(&world.region(1), 0);
    let (_, result) = world.apply(1, put_all(stamp, &[("a", "1"), ("x", "2")]).unwrap());
    assert!(matches!(
        result,
        ApplyResponse::Refused(RegionError::KeyNotInRegion { key, .. }) if key == "x"
    ));
    let (_, result) = world.apply(1, delete_range(stamp, b"a", b"x").unwrap());
    assert!(matches!(result, ApplyResponse::Refused(RegionError::KeyNotInRegion { .. })));
    assert!(world.keys().is_empty());
}

#[test]
fn few_keys_are_deleted_one_by_one_and_many_by_range() {
    let mut world = two_regions();
    let stamp = stamp(&world.region(1), 0);
    let all: Vec<(String, &str)> = (0..1500).map(|n| (format!("k{n:04}"), "v")).collect();
    world.apply(1, put_all(stamp, &all).unwrap());
    world.put(2, "x", "other");
    assert_eq!(
        world.apply(1, delete_range(stamp, b"k0000", b"k0010").unwrap()).1,
        ApplyResponse::Done
    );
    assert_eq!(world.keys().len(), 1491);
    // 1,490 keys exceed the limit for point deletes. An empty end key means the end of the region.
    assert_eq!(world.apply(1, delete_range(stamp, b"", b"").unwrap()).1, ApplyResponse::Done);
    assert_eq!(world.keys(), ["x"]);
    // The last region has no end.
    world.put(2, "\u{10ffff}", "high");
    assert_eq!(world.apply(2, delete_range(stamp, b"m", b"").unwrap()).1, ApplyResponse::Done);
    assert!(world.keys().is_empty());
}

#[test]
fn a_range_delete_sees_what_the_same_batch_wrote() {
    let mut world = two_regions();
    let stamp = stamp(&world.region(1), 0);
    let entries = [
        put_all(stamp, &[("a", "1"), ("b", "2"), ("c", "3")]).unwrap(),
        delete_range(stamp, b"a", b"c").unwrap(),
        put(stamp, b"b", b"4").unwrap(),
    ];
    let task = world.task(1, &entries);
    world.try_apply(vec![task]).0.unwrap();
    assert_eq!(world.keys(), ["b", "c"]);
    assert_eq!(world.get("b").unwrap(), "4");
    // Repeat with enough keys to exceed the limit for point deletes.
    let many: Vec<(String, &str)> = (0..1100).map(|n| (format!("b{n:04}"), "v")).collect();
    let entries = [put_all(stamp, &many).unwrap(), delete_range(stamp, b"b", b"c").unwrap()];
    let task = world.task(1, &entries);
    world.try_apply(vec![task]).0.unwrap();
    assert_eq!(world.keys(), ["c"]);
}

#[test]
fn entries_of_an_unhosted_region_are_undetermined() {
    let mut world = two_regions();
    let stamp = stamp(&world.region(1), 0);
    let unknown = world.task(9, &[put(stamp, b"a", b"1").unwrap()]);
    let known = world.task(1, &[put(stamp, b"b", b"2").unwrap()]);
    let (outcome, results) = world.try_apply(vec![unknown, known]);
    assert_eq!(outcome.unwrap().progress.len(), 1);
    let undetermined = AppliedRequest { token: 600, response: ApplyResponse::Undetermined };
    assert_eq!(
        results,
        [undetermined, AppliedRequest { token: 600, response: ApplyResponse::Done }]
    );
    assert_eq!(world.keys(), ["b"]);
}

#[test]
fn a_destroyed_region_leaves_only_a_tombstone() {
    let mut world = two_regions();
    world.put(1, "a", "1");
    world.put(2, "x", "2");
    world.applier.destroy(RegionId(2)).unwrap();
    world.applier.destroy(RegionId(2)).unwrap();
    assert_eq!(world.keys(), ["a"]);
    assert!(world.directory().get(RegionId(2)).is_none());
    assert!(world.directory().find(b"x").is_none());
    // Bootstrap is repeated after a restart, but must not recreate a destroyed region.
    assert!(world.applier.bootstrap(vec![region(2, "m", "")]).unwrap().is_empty());
}

#[test]
fn entries_that_were_applied_before_are_not_applied_again() {
    let mut world = two_regions();
    let stamp = stamp(&world.region(1), 0);
    let log = ["6", "7", "8"].map(|value| put(stamp, b"k", value.as_bytes()).unwrap());
    world.try_apply(vec![task(1, &log[..2], 0)]).0.unwrap();
    let (_, results) = world.try_apply(vec![task(1, &log, 0)]);
    let results: Vec<_> = results.into_iter().map(|result| result.response).collect();
    assert_eq!(
        results,
        [ApplyResponse::Undetermined, ApplyResponse::Undetermined, ApplyResponse::Done]
    );
    assert_eq!(world.get("k").unwrap(), "8");
}

#[test]
fn an_unreadable_entry_stops_the_process() {
    let mut world = two_regions();
    let task = task(1, &[Bytes::from_static(b"\x05abc")], 0);
    let (outcome, results) = world.try_apply(vec![task]);
    assert!(matches!(outcome, Err(EngineError::Corrupt { .. })));
    assert!(results.is_empty());
}

#[test]
fn large_batches_split_between_entries_and_failed_writes_get_no_result() {
    let mut world = two_regions();
    let stamp = stamp(&world.region(1), 0);
    let before = world.engine.stats().batches;
    let value = vec![1; BATCH_BYTES / 4 * 3];
    let entries: Vec<Bytes> = (0..4u8).map(|n| put(stamp, &[b'a', n], &value).unwrap()).collect();
    let task = world.task(1, &entries);
    let (outcome, results) = world.try_apply(vec![task]);
    outcome.unwrap();
    assert_eq!(results.len(), 4);
    assert_eq!(world.engine.stats().batches, before + 3, "two full batches and the rest");

    world.engine.fail_after(0);
    let task = world.task(1, &entries);
    let (outcome, results) = world.try_apply(vec![task]);
    assert!(outcome.unwrap_err().is_fatal());
    assert!(results.is_empty());
    assert_eq!(applied(&world.engine, 1).0, 9);
}

#[test]
fn counters_follow_what_is_written() {
    let mut world = two_regions();
    world.put(1, "a", "12345");
    world.put(1, "b", "1");
    let stamp = stamp(&world.region(1), 0);
    world.apply(1, delete(stamp, b"a").unwrap());
    let local = world.local(1);
    let stats = local.stats();
    assert_eq!((stats.written_bytes(), stats.written_keys()), (10, 3));
}
