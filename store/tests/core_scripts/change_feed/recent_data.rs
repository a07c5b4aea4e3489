//! Tests that a feed that starts among much old data reads only the recent records.

use std::sync::Arc;

use quorate_client::change_feed::{FeedEvent, FeedMerger, FeedOptions};
use quorate_consensus::api::SnapshotInstall;
use quorate_consensus::time::Instant;
use quorate_engine::{Cf, Engine as _, WriteBatch};
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::{KeyRange, RegionId, Term, Tso, memcomparable};
use quorate_store::core::ApplyResponse;
use quorate_store::core::ReadMode;
use quorate_store::core::execution::change_feed::{ChangeFeeds, FeedLimits};
use quorate_store::core::execution::txn_scheduler::TxnRuntime;
use quorate_store::core::format::command;
use quorate_store::core::state::commit_log;

use super::raise_safe_point;
use crate::disk::Disk;
use crate::merge;
use crate::txn_scheduler::NOW;
use crate::world::{STORE, World, child, dump, peer, region, stamp};

crate::on_both!(
    old_records_are_skipped_after_restarts_splits_and_merges,
    a_snapshot_is_scanned_only_for_the_commits_in_it,
    the_data_of_an_older_release_is_surveyed_once
);

const LIMITS: FeedLimits = FeedLimits { index_bytes: 1 << 20, scan_bytes: 4_000 };
const OLD_KEYS: usize = 1_000;
const END_TS: u64 = 10_000;

/// Returns commit records of every `step`-th key, which spreads them among the old data.
fn records(commit_ts: u64, step: usize) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for number in (0..OLD_KEYS).step_by(step) {
        let mut key = memcomparable::encode(format!("k{number:03}").as_bytes());
        key.extend((!commit_ts).to_be_bytes());
        batch.put(Cf::Write, key, [&b"P"[..], &(commit_ts - 1).to_be_bytes(), b"value"].concat());
    }
    batch
}

fn commit(world: &mut World<impl Disk>, commit_ts: u64, step: usize) {
    let (stamp, writes) = (stamp(&world.region(1), 0), records(commit_ts, step));
    let command = command::txn_writes(stamp, Term(6), &writes, Tso::ZERO).unwrap();
    assert_eq!(world.apply(1, command).1, ApplyResponse::Done);
}

fn feeds(world: &World<impl Disk>) -> ChangeFeeds {
    ChangeFeeds::new(world.directory(), Arc::new(world.engine.clone()), LIMITS)
}

fn new_store<D: Disk>() -> World<D> {
    let world = World::on_disk(vec![region(1, "", "")]);
    assert_eq!(feeds(&world).maintain_commit_log(u64::MAX), Ok(false));
    world
}

/// Reads a new feed to its end. Returns the numbers of delivered changes and of scanned records.
fn read_range(
    world: &World<impl Disk>,
    range: KeyRange,
    after: u64,
    mut after_round: impl FnMut(),
) -> (usize, u64) {
    let (feeds, engine) = (feeds(world), Arc::new(world.engine.clone()));
    let transactions = TxnRuntime::<()>::new(world.directory(), engine, Arc::default());
    let mut regions = Vec::new();
    for local in world.directory().all() {
        world.lead(local.id().0);
        local.view().grant(Instant::from_millis(1_400), Instant::from_millis(1_300));
        regions.extend(local.region());
    }
    let mut merger = FeedMerger::new((0, 1), range, Tso(after), FeedOptions::default());
    merger.set_routes(regions.iter().map(|it| (&**it, peer(it.id.0, 1))));
    let mut delivered = 0;
    while merger.resolved_ts().0 < END_TS {
        let request = merger.start_round(Tso(END_TS), false).remove(0);
        match feeds
            .execute(&feeds.admit(request, &transactions, NOW).unwrap(), ReadMode::Blocking)
            .unwrap()
        {
            ReadResult::Page(page) => merger.add_page(STORE, page),
            refusal => panic!("{refusal:?}"),
        }
        for event in merger.take_events() {
            if let FeedEvent::Commit(commit) = event {
                delivered += commit.changes.len();
            }
        }
        after_round();
    }
    (delivered, feeds.scanned_records())
}

fn read(world: &World<impl Disk>, after: u64) -> (usize, u64) {
    read_range(world, KeyRange::default(), after, || ())
}

fn old_records_are_skipped_after_restarts_splits_and_merges<D: Disk>() {
    let mut world = new_store::<D>();
    // Commits are not applied in the order of their timestamps.
    for (commit_ts, step) in [(30, 100), (10, 1), (20, 100)] {
        commit(&mut world, commit_ts, step);
    }
    assert_eq!([10, 29, 30].map(|after| read(&world, after)), [(20, 20), (10, 10), (0, 0)]);
    assert_eq!(read(&world, 9).0, OLD_KEYS + 20);
    world.engine.sync().unwrap();
    let mut world = world.crash(0);
    assert_eq!(read(&world, 10), (20, 20));
    world.split(1, vec![child(2, "k5")]);
    assert_eq!(read(&world, 10), (20, 20), "the regions share one pass");
    let (source, frozen) = merge::prepare(&mut world, 2, 1);
    world.apply(1, merge::commit_command(&world.region(1), &source, frozen));
    assert_eq!((world.directory().len(), read(&world, 10)), (1, (20, 20)));
}

fn a_snapshot_is_scanned_only_for_the_commits_in_it<D: Disk>() {
    let (mut sender, mut world) = (new_store::<D>(), new_store::<D>());
    commit(&mut sender, 10, 1);
    commit(&mut sender, 20, 100);
    // The snapshot removes this record, but the log still lists it.
    commit(&mut world, 25, OLD_KEYS);
    let source = sender.applier.snapshot(RegionId(1)).unwrap().unwrap();
    let mut stage = world.engine.stage("s").unwrap();
    for (number, (key, value)) in dump(source.reader.as_ref(), Cf::Write).iter().enumerate() {
        stage.add(Cf::Write, key, value).unwrap();
        if number == OLD_KEYS {
            stage.checkpoint(b"").unwrap();
            stage = world.engine.resume_stage("s").unwrap().unwrap().0;
        }
    }
    stage.finish().unwrap();
    let (index, term, state) = (source.index, source.term, source.state);
    let (group, id, batch) = (RegionId(1), "s".to_owned(), WriteBatch::new());
    world.applier.install(SnapshotInstall { group, id, index, term, state, batch }).unwrap();
    let mut world = world.crash(0);
    commit(&mut world, 30, 100);
    assert_eq!((read(&world, 19).0, read(&world, 20)), (20, (10, 11)));
}

fn the_data_of_an_older_release_is_surveyed_once<D: Disk>() {
    let mut world = World::<D>::on_disk(vec![region(1, "", "")]);
    // The older release has listed none of its commits.
    world.engine.write(records(10, 1)).unwrap();
    world.engine.write(records(20, 999)).unwrap();
    assert_eq!(feeds(&world).maintain_commit_log(u64::MAX), Ok(true));
    assert_eq!(read(&world, 19), (2, OLD_KEYS as u64 + 2));
    world = world.restarted();
    while feeds(&world).maintain_commit_log(u64::MAX).unwrap() {}
    commit(&mut world, 30, 100);
    assert_eq!((read(&world, 19).0, read(&world, 20)), (12, (10, 10)));
}

#[test]
fn the_log_is_bounded_and_its_truncation_loses_no_commit() {
    let mut world: World = new_store();
    (1..=200).for_each(|number| commit(&mut world, 10 * number, 100));
    let log_bytes = |world: &World| world.engine.approximate_size(Cf::Meta, b"#", b"$").unwrap();
    let (delivered, scanned) = read_range(&world, KeyRange::new("k001", "k002"), 0, || ());
    assert!(delivered == 0 && scanned < 100, "a narrow feed has read {scanned} records");

    assert!(log_bytes(&world) > 40_000);
    let truncate = || assert_eq!(feeds(&world).maintain_commit_log(4_000), Ok(false));
    assert_eq!(read_range(&world, KeyRange::default(), 0, truncate).0, 2_000);
    assert!(log_bytes(&world) < 4_000);
    assert_eq!((read(&world, 1_000).0, read(&world, 1_990)), (1_000, (10, 10)));

    raise_safe_point(&mut world, 2_000);
    feeds(&world).maintain_commit_log(4_000).unwrap();
    assert!(log_bytes(&world) < 100);
    assert_eq!(read(&world, 2_000), (0, 0));
}

/// Returns a store with 200 transactions of 10 keys, among enough old data that feeds use the log.
fn store_with_long_log() -> World {
    let mut world: World = new_store();
    (1..=5).for_each(|commit_ts| commit(&mut world, commit_ts, 1));
    (1..=200).for_each(|number| commit(&mut world, 10 * number, 100));
    world
}

#[test]
fn an_unreadable_log_fails_neither_feeds_nor_its_maintenance() {
    let world = store_with_long_log();
    let middle = [&b"#commits/"[..], &1_000_u64.to_be_bytes()].concat();
    world.engine.corrupt(Cf::Meta, &middle, b"$");
    assert_eq!(read(&world, 5).0, 2_000);
    assert_eq!(feeds(&world).maintain_commit_log(4_000), Ok(false));
}

#[test]
fn a_dropped_log_loses_no_commit_and_is_rebuilt() {
    // The log is dropped after a round of the feed, and its survey is then absent, begun or done.
    for (round, survey_steps) in [(1, 0), (1, 2), (1, 1_000), (5, 0), (5, 1_000)] {
        let (mut world, mut rounds) = (store_with_long_log(), 0);
        let survey = || feeds(&world).maintain_commit_log(u64::MAX).unwrap();
        let drop_log = || {
            rounds += 1;
            if rounds == round {
                let (keys, mut batch) = (commit_log::expendable_keys(), WriteBatch::new());
                batch.delete_range(Cf::Meta, "#", "$");
                batch.put(Cf::Meta, keys.marker_key, keys.marker_value);
                world.engine.write(batch).unwrap();
                (0..survey_steps).take_while(|_| survey()).for_each(drop);
            }
        };
        assert_eq!(read_range(&world, KeyRange::default(), 5, drop_log).0, 2_000);
        assert_eq!(read(&world, 5).0, 2_000);
        while survey() {}
        commit(&mut world, 4_000, 100);
        assert_eq!(read(&world, 3_000), (10, 10));
    }
}
