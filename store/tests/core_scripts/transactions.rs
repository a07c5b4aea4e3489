//! Tests of transactional data in regions that are split, merged, copied and removed.

use bytes::Bytes;
use quorate_consensus::api::SnapshotInstall;
use quorate_engine::{Cf, Engine, WriteBatch};
use quorate_proto::wire::command::Command;
use quorate_proto::{KeyRange, Region, RegionId, Term, Tso, memcomparable};
use quorate_store::core::background::split::{SplitOptions, plan_half};
use quorate_store::core::format::command::{
    CommandError, delete_range, delete_versions, txn_writes,
};
use quorate_store::core::format::keys;
use quorate_store::core::mvcc::{
    Assertion, CommitMode, Mutation, MutationKind, MvccReader, PessimisticAction, Prewrite,
    PrewriteStep, ReadAt, encoded_range, get, prewrite,
};
use quorate_store::core::{ApplyResponse, RegionError};

use super::merge;
use super::split_plan::scan;
use super::world::{World, child, dump, region, stamp};

const NOW: Tso = Tso(20);

/// Returns a 1PC prewrite that puts these pairs.
pub(crate) fn puts(start: u64, pairs: &[(&str, &str)]) -> Prewrite {
    let put = |(key, value): &(&str, &str)| Mutation {
        key: Bytes::copy_from_slice(key.as_bytes()),
        kind: MutationKind::Put(Bytes::copy_from_slice(value.as_bytes())),
        assertion: Assertion::None,
        pessimistic: PessimisticAction::Skip,
        expected_for_update_ts: None,
    };
    Prewrite {
        start_ts: Tso(start),
        primary: Bytes::copy_from_slice(pairs[0].0.as_bytes()),
        ttl_ms: 3000,
        txn_size: 1,
        min_commit_ts: Tso::ZERO,
        for_update_ts: None,
        mutations: pairs.iter().map(put).collect(),
        mode: CommitMode::OnePhase { max_commit_ts: Tso::ZERO },
        assertion_level: Default::default(),
        is_retry: false,
        known_gap_ts: Tso::ZERO,
        alignment: Default::default(),
        reads: Vec::new(),
    }
}

/// Returns the writes of the prewrite from [`puts`] when it commits at [`NOW`] or later.
fn writes(world: &World, start: u64, pairs: &[(&str, &str)]) -> WriteBatch {
    let view = MvccReader::new(&world.engine, Tso::ZERO);
    match prewrite(&view, puts(start, pairs)).unwrap() {
        PrewriteStep::NeedsTimestamp(pending_prewrite) => pending_prewrite.finish_at(NOW).writes,
        PrewriteStep::Ready(effect) => panic!("{effect:?}"),
    }
}

fn write(world: &mut World, id: u64, pairs: &[(&str, &str)]) -> ApplyResponse {
    write_from(world, id, 10, pairs)
}

fn write_from(world: &mut World, id: u64, start: u64, pairs: &[(&str, &str)]) -> ApplyResponse {
    let writes = writes(world, start, pairs);
    let command = txn_writes(stamp(&world.region(id), 0), Term(0), &writes, Tso::ZERO).unwrap();
    world.apply(id, command).1
}

fn read(world: &World, key: &str) -> Option<String> {
    let view = MvccReader::new(&world.engine, Tso::ZERO);
    let found = get(&view, &ReadAt::new(NOW), &Bytes::copy_from_slice(key.as_bytes())).unwrap();
    found.map(|found| String::from_utf8(found.value.to_vec()).unwrap())
}

fn long_value() -> String {
    "x".repeat(quorate_store::core::mvcc::SHORT_VALUE_BYTES + 1)
}

fn advance_safe_point(world: &mut World, id: u64, safe_point: u64) {
    let stamp = stamp(&world.region(id), 0);
    let command = txn_writes(stamp, Term(0), &WriteBatch::new(), Tso(safe_point)).unwrap();
    assert_eq!(world.apply(id, command).1, ApplyResponse::Done);
}

fn safe_points(world: &World) -> Vec<(u64, u64)> {
    let states = keys::apply_states(&world.engine).unwrap();
    states.into_iter().map(|(id, state)| (id.0, state.safe_point)).collect()
}

#[test]
fn a_transaction_goes_through_the_log_of_its_region() {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    assert_eq!(write(&mut world, 1, &[("a", "1"), ("b", &long_value())]), ApplyResponse::Done);
    assert_eq!((read(&world, "a"), read(&world, "b")), (Some("1".into()), Some(long_value())));
    assert!(world.keys().is_empty(), "raw data is stored separately");
    let refused = write_from(&mut world, 1, 30, &[("a", "2"), ("m", "2")]);
    assert!(
        matches!(refused, ApplyResponse::Refused(RegionError::KeyNotInRegion { .. })),
        "{refused:?}"
    );
    assert_eq!((dump(&world.engine, Cf::Write).len(), read(&world, "m")), (2, None));
}

/// A region boundary may sort between a key and its versions, but must not separate those versions.
#[test]
fn all_versions_of_a_key_are_in_one_region() {
    let boundary = [&memcomparable::encode(b"k")[..], &[1]].concat();
    let region_with_range = |id, range| Region { range, ..region(id, "", "") };
    let (left, right) = (KeyRange::new("", boundary.clone()), KeyRange::new(boundary, ""));
    let mut world = World::new(vec![region_with_range(1, left), region_with_range(2, right)]);
    assert_eq!(write(&mut world, 1, &[("k", &long_value())]), ApplyResponse::Done);
    assert_ne!(write_from(&mut world, 2, 30, &[("k", "2")]), ApplyResponse::Done);
    world.applier.destroy(RegionId(2)).unwrap();
    assert_eq!(read(&world, "k"), Some(long_value()));
}

#[test]
fn range_delete_removes_either_versions_or_raw_data() {
    let mut world = World::new(vec![region(1, "", "")]);
    let versions = |world: &World| dump(&world.engine, Cf::Write).len();
    for many in [false, true] {
        let names: Vec<String> =
            (0..if many { 1500 } else { 3 }).map(|n| format!("b{n}")).collect();
        let pairs: Vec<_> = names.iter().map(|name| (name.as_str(), "v")).collect();
        assert_eq!(write(&mut world, 1, &pairs), ApplyResponse::Done);
        assert_eq!(write(&mut world, 1, &[("a", "1"), ("c", &long_value())]), ApplyResponse::Done);
        world.put(1, "b", "raw");
        let stamp = stamp(&world.region(1), 0);
        world.apply(1, delete_range(stamp, b"a", b"c").unwrap());
        assert_eq!((world.keys().len(), versions(&world)), (0, pairs.len() + 2));
        world.put(1, "b", "raw");
        let range = encoded_range(b"b", b"c");
        assert_eq!(
            world.apply(1, delete_versions(stamp, Term(0), range).unwrap()).1,
            ApplyResponse::Done
        );
        assert_eq!((world.keys().len(), versions(&world)), (1, 2));
        let all = delete_versions(stamp, Term(0), encoded_range(b"", b"")).unwrap();
        assert_eq!(world.apply(1, all).1, ApplyResponse::Done);
        assert_eq!((versions(&world), dump(&world.engine, Cf::Value).len()), (0, 0));
        let empty_delete = delete_versions(stamp, Term(0), encoded_range(b"b", b"b"));
        assert_eq!(empty_delete, Err(CommandError::EmptyRange));
    }
}

#[test]
fn destroying_a_region_removes_its_transactional_data() {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    write(&mut world, 1, &[("a", &long_value())]);
    write(&mut world, 2, &[("z", &long_value())]);
    world.applier.destroy(RegionId(1)).unwrap();
    assert_eq!((read(&world, "a"), read(&world, "z")), (None, Some(long_value())));
    assert_eq!(dump(&world.engine, Cf::Value).len(), 1);
}

#[test]
fn safe_point_survives_restart_split_and_merge() {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    advance_safe_point(&mut world, 1, 50);
    advance_safe_point(&mut world, 1, 40);
    assert_eq!(safe_points(&world), [(1, 50), (2, 0)], "the safe point never decreases");
    world.restart();
    world.split(1, vec![child(3, "g")]);
    assert_eq!(safe_points(&world), [(1, 50), (2, 0), (3, 50)]);
    let (source, frozen) = merge::prepare(&mut world, 1, 2);
    let command = merge::commit_command(&world.region(2), &source, frozen);
    assert_eq!(world.apply(2, command).1, ApplyResponse::Done);
    assert_eq!(safe_points(&world), [(2, 50), (3, 50)]);
}

#[test]
fn a_snapshot_contains_all_families_and_the_safe_point() {
    let mut sender = World::new(vec![region(1, "b", "m")]);
    write(&mut sender, 1, &[("c", &long_value()), ("d", "new")]);
    sender.put(1, "c", "raw");
    advance_safe_point(&mut sender, 1, 5);
    let mut receiver = World::new(vec![region(8, "a", "b"), region(1, "b", "m")]);
    write(&mut receiver, 8, &[("a", "other")]);
    write(&mut receiver, 1, &[("c", "old"), ("k", &long_value())]);
    receiver.engine.sync().unwrap();

    let source = sender.applier.snapshot(RegionId(1)).unwrap().unwrap();
    let mut stage = receiver.engine.stage("s").unwrap();
    for (cf, range) in Cf::region(&source.start, &source.end) {
        for (key, value) in dump(source.reader.as_ref(), cf) {
            assert!(range.contains(&key));
            stage.add(cf, &key, &value).unwrap();
        }
    }
    stage.finish().unwrap();
    let (index, term, state) = (source.index, source.term, source.state);
    let (group, id, batch) = (RegionId(1), "s".to_owned(), WriteBatch::new());
    receiver.applier.install(SnapshotInstall { group, id, index, term, state, batch }).unwrap();
    let receiver = receiver.crash(0);
    assert_eq!(safe_points(&receiver), [(1, 5), (8, 0)]);
    assert_eq!(
        (read(&receiver, "c"), read(&receiver, "d")),
        (Some(long_value()), Some("new".into()))
    );
    assert_eq!((read(&receiver, "k"), read(&receiver, "a")), (None, Some("other".into())));
    assert_eq!((receiver.keys(), dump(&receiver.engine, Cf::Value).len()), (vec!["c".into()], 1));
}

#[test]
fn transactional_region_is_split_at_memcomparable_keys() {
    let mut world = World::new(vec![region(1, "", "")]);
    let names: Vec<String> = (0..100).map(|number| format!("key{number:02}")).collect();
    for name in &names {
        world.put(1, name, &long_value());
    }
    let small = SplitOptions { max_bytes: 130 * long_value().len() as u64, max_keys: 1_000 };
    let raw = scan(&world, 1, &small);
    assert!(raw.split_keys.is_empty(), "{} bytes", raw.size.bytes);
    let value = long_value();
    let pairs: Vec<_> = names.iter().map(|name| (name.as_str(), value.as_str())).collect();
    assert_eq!(write(&mut world, 1, &pairs), ApplyResponse::Done);
    let both = scan(&world, 1, &small);
    assert!(both.size.bytes > 2 * raw.size.bytes);
    assert_eq!(both.split_keys.len(), 2, "{both:?}");
    let half = plan_half(&world.engine, &world.region(1)).unwrap();
    for key in both.split_keys.iter().chain(&half) {
        assert!(memcomparable::decode(key).is_ok(), "{key:?}");
    }
    let middle = memcomparable::decode(&half[0]).unwrap();
    let middle = String::from_utf8(middle).unwrap();
    assert!(("key45".."key55").contains(&middle.as_str()), "{middle}");
}

#[test]
fn raw_keys_with_a_long_prefix_are_split_evenly_beside_a_transactional_key() {
    let mut world = World::new(vec![region(1, "", "")]);
    for number in 0..100 {
        world.put(1, &format!("patients/{number:02}"), &long_value());
    }
    assert_eq!(write(&mut world, 1, &[("orders/1", "x")]), ApplyResponse::Done);
    let small = SplitOptions { max_bytes: 90 * long_value().len() as u64, max_keys: 1_000 };
    assert_eq!(scan(&world, 1, &small).split_keys, ["patients/51"]);
}

#[test]
fn a_key_with_many_versions_is_separated_from_the_keys_after_it() {
    let mut first = region(1, "", "");
    first.range.start = memcomparable::encode(b"hot").into();
    let mut world = World::new(vec![first]);
    let value = long_value();
    for start in 0..10 {
        let start = 100 * (start + 1);
        assert_eq!(write_from(&mut world, 1, start, &[("hot", &value)]), ApplyResponse::Done);
    }
    let small = SplitOptions { max_bytes: 9 * value.len() as u64, max_keys: 1_000 };
    assert!(scan(&world, 1, &small).split_keys.is_empty());
    assert!(world.local(1).size().read().cannot_split());
    assert_eq!(write(&mut world, 1, &[("other", "x")]), ApplyResponse::Done);
    assert_eq!(scan(&world, 1, &small).split_keys, [memcomparable::encode(b"other")]);
    assert!(!world.local(1).size().read().cannot_split());
}

#[test]
fn a_write_to_an_unknown_family_stops_the_store() {
    use prost::Message;
    let mut world = World::new(vec![region(1, "", "")]);
    let write = quorate_proto::wire::command::Write { family: 99, ..Default::default() };
    let command = Command { version: 1, writes: vec![write], ..Command::default() };
    let task = world.task(1, &[command.encode_length_delimited_to_vec().into()]);
    let error = world.try_apply(vec![task]).0.err().unwrap();
    assert!(error.to_string().contains("column family"), "{error}");
}
