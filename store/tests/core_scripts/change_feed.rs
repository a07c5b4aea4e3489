//! Tests of the change feed's reads, with the SDK's `FeedMerger` as the client.

mod range_deletion;
mod recent_data;

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::change_feed::{FeedEvent, FeedMerger, FeedOptions, NextRound};
use quorate_engine::{Cf, EngineError, WriteBatch};
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::wire::change_feed::{HistoryGap, Position};
use quorate_proto::wire::kvrpcpb::{
    BatchRollbackRequest, CommitRequest, Mutation, PrewriteRequest,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{KeyRange, RegionId, Term, Tso};
use quorate_store::core::ReadMode;
use quorate_store::core::execution::change_feed::{ChangeFeeds, FeedLimits, FeedRead};
use quorate_store::core::execution::txn_scheduler::TxnStep;
use quorate_store::core::format::{command, keys};
use quorate_store::core::mvcc;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::offered_commit_ts::FRESH;
use super::txn_scheduler::{NOW, Store, parse};
use super::world::{STORE, World, child, edited, peer, region, stamp};
use super::{install, merge};

const AMPLE_LIMITS: FeedLimits = FeedLimits { index_bytes: 1 << 20, scan_bytes: 1 << 20 };

/// A feed of `r1`, and the commit timestamps and keys that it has delivered.
struct Feed {
    feeds: ChangeFeeds,
    merger: FeedMerger,
    delivered: Vec<(u64, Bytes)>,
}

impl Feed {
    fn new(store: &Store, range: KeyRange, after: u64, limits: FeedLimits) -> Self {
        let engine = Arc::new(store.world.engine.clone());
        let options = FeedOptions::default().buffer_bytes(limits.scan_bytes);
        let mut merger = FeedMerger::new((0, 1), range, Tso(after), options);
        merger.set_routes([(&*store.world.region(1), peer(1, 1))]);
        let feeds = ChangeFeeds::new(store.world.directory(), engine, limits);
        Self { feeds, merger, delivered: Vec::new() }
    }

    fn of_all_keys(store: &Store, after: u64) -> Self {
        Self::new(store, KeyRange::default(), after, AMPLE_LIMITS)
    }

    fn admit(&mut self, store: &Store, to_ts: u64, delay: Duration) -> FeedRead {
        let request = self.merger.start_round(Tso(to_ts), false).remove(0);
        self.feeds.admit(request, &store.scheduler, NOW + delay).unwrap()
    }

    /// Reads one page, and returns the resolved timestamp.
    fn read_page(&mut self, store: &Store, to_ts: u64) -> Result<u64, ReadResult> {
        let read = self.admit(store, to_ts, Duration::ZERO);
        match self.feeds.execute(&read, ReadMode::Blocking).unwrap() {
            ReadResult::Page(page) => self.merger.add_page(STORE, page),
            refusal => return Err(refusal),
        }
        for event in self.merger.take_events() {
            if let FeedEvent::Commit(commit) = event {
                let at = commit.commit_ts.as_u64();
                self.delivered.extend(commit.changes.into_iter().map(|change| (at, change.key)));
            }
        }
        Ok(self.merger.resolved_ts().0)
    }
}

impl Store {
    fn lock_keys(&mut self, start_version: u64, keys: &[Bytes]) {
        let put = |key: &Bytes| Mutation { key: key.clone(), ..Mutation::default() };
        self.run_to_completion(RequestCmd::Prewrite(Box::new(PrewriteRequest {
            context: Some(self.context()),
            mutations: keys.iter().map(put).collect(),
            primary_lock: keys[0].clone(),
            start_version,
            ..PrewriteRequest::default()
        })));
    }

    /// Commits a key, or rolls it back if `commit_version` is 0.
    fn unlock_key(&mut self, start_version: u64, key: impl Into<Bytes>, commit_version: u64) {
        let (context, keys) = (Some(self.context()), vec![key.into()]);
        self.run_to_completion(match commit_version {
            0 => RequestCmd::BatchRollback(
                BatchRollbackRequest { context, start_version, keys }.into(),
            ),
            _ => RequestCmd::Commit(
                CommitRequest { context, start_version, keys, commit_version }.into(),
            ),
        });
    }
}

fn deletion(world: &World, id: u64, start: &[u8], end: &[u8]) -> Bytes {
    let range = mvcc::encoded_range(start, end);
    command::delete_versions(stamp(&world.region(id), 0), Term(6), range).unwrap()
}

/// Returns a command as it is in a log from before history gaps were exact.
fn with_inexact_gap(command: Bytes) -> Bytes {
    edited(command, |it| it.keeps_history = false)
}

/// Returns a command as it is in a log from before the change feed.
fn without_gap(command: Bytes) -> Bytes {
    edited(with_inexact_gap(command), |it| it.opens_gap = false)
}

fn raise_safe_point(world: &mut World, to: u64) {
    let stamp = stamp(&world.region(1), 0);
    world.apply(1, command::txn_writes(stamp, Term(6), &WriteBatch::new(), Tso(to)).unwrap());
}

fn stored_gaps(world: &World, id: u64) -> Vec<HistoryGap> {
    let mut states = keys::apply_states(&world.engine).unwrap().into_iter();
    states.find(|(region, _)| region.0 == id).unwrap().1.history_gaps
}

#[test]
fn every_commit_is_delivered_once_and_in_order_with_any_amount_of_memory() {
    for seed in 0..60 {
        let (mut rng, mut store) = (SmallRng::seed_from_u64(seed), Store::new());
        let [index_bytes, scan_bytes] = [(); 2].map(|()| 1 << rng.random_range(0..16));
        let mut feed =
            Feed::new(&store, KeyRange::default(), 0, FeedLimits { index_bytes, scan_bytes });
        let mut free: Vec<Bytes> = (0..30).map(|number| format!("k{number}").into()).collect();
        // The start timestamp, the commit timestamp once it is known, and the locked keys.
        let mut running: Vec<(u64, Option<u64>, Vec<Bytes>)> = Vec::new();
        let (mut committed, mut now) = (Vec::new(), 0);
        while now < 200 || !running.is_empty() {
            now += 1;
            match rng.random_range(0..40) {
                0..6 if now < 200 && free.len() >= 5 => {
                    let keys: Vec<_> = free.drain(..rng.random_range(1..=5)).collect();
                    store.lock_keys(now, &keys);
                    running.push((now, None, keys));
                }
                6..26 if !running.is_empty() => {
                    let index = rng.random_range(0..running.len());
                    let (start, outcome, keys) = &mut running[index];
                    let at = *outcome.get_or_insert(if rng.random_bool(0.2) { 0 } else { now });
                    let key = keys.remove(0);
                    store.unlock_key(*start, key.clone(), at);
                    committed.extend((at > 0).then(|| (at, key.clone())));
                    free.push(key);
                    running.retain(|(_, _, keys)| !keys.is_empty());
                }
                26 => feed.feeds.expire(NOW + Duration::from_secs(60)),
                30 if seed % 3 > 0 => {
                    feed.feeds.maintain_commit_log(seed * 100).unwrap();
                }
                27..30 => {
                    let undecided = running.iter().filter(|(_, outcome, _)| outcome.is_none());
                    undecided.for_each(|(start, ..)| feed.merger.on_pushed(Tso(*start), Tso(now)));
                }
                _ => assert!(feed.read_page(&store, now).unwrap() <= now),
            }
            assert!(feed.feeds.index_bytes() <= index_bytes.max(300), "seed {seed}");
        }
        let caught_up = (0..20_000).any(|_| feed.read_page(&store, now) == Ok(now));
        committed.sort();
        assert!(caught_up && committed.len() > 10, "seed {seed}");
        assert_eq!(feed.delivered, committed, "seed {seed}");
        feed.feeds.expire(NOW + Duration::from_secs(60));
        assert_eq!((feed.feeds.count(), feed.feeds.index_bytes()), (0, 0));
    }
}

#[test]
fn feeds_share_recent_changes_and_read_them_without_blocking() {
    let mut store = Store::new();
    let feeds = Feed::of_all_keys(&store, 0).feeds;
    let mut mergers = [(1, true), (2, true), (3, false)].map(|(id, previous_values)| {
        let options = FeedOptions::default().previous_values(previous_values);
        let mut merger = FeedMerger::new((0, id), KeyRange::default(), Tso(0), options);
        merger.set_routes([(&*store.world.region(1), peer(1, 1))]);
        merger
    });
    let read = |merger: &mut FeedMerger, store: &Store, mode| {
        let request = merger.start_round(Tso(20), false).remove(0);
        feeds.execute(&feeds.admit(request, &store.scheduler, NOW).unwrap(), mode)
    };
    for merger in &mut mergers {
        assert_eq!(read(merger, &store, ReadMode::NonBlocking), Err(EngineError::Incomplete));
        read(merger, &store, ReadMode::Blocking).unwrap();
    }
    for start in [10, 12] {
        store.lock_keys(start, &["a".into()]);
        store.unlock_key(start, "a", start + 1);
    }
    let [first, second, third] = &mut mergers;
    let Ok(ReadResult::Page(page)) = read(first, &store, ReadMode::NonBlocking) else { panic!() };
    assert_eq!(Vec::from_iter(page.entries.iter().map(|it| it.previous_commit_ts)), [0, 11]);
    store.world.engine.corrupt(Cf::Write, b"", b"z");
    assert_eq!(read(second, &store, ReadMode::NonBlocking), Ok(ReadResult::Page(page)));
    assert!(read(third, &store, ReadMode::NonBlocking).is_err(), "it wants no previous values");
}

#[test]
fn a_lock_holds_back_later_commits_until_its_min_commit_ts_is_pushed() {
    let mut store = Store::new();
    store.lock_keys(10, &["a".into()]);
    store.lock_keys(11, &["b".into()]);
    store.unlock_key(11, "b", 12);
    let mut feed = Feed::of_all_keys(&store, 0);
    assert_eq!((feed.read_page(&store, 20), feed.merger.next_round()), (Ok(10), NextRound::Soon));
    let mut unaffected = Feed::new(&store, KeyRange::new("b", ""), 0, AMPLE_LIMITS);
    assert_eq!(unaffected.read_page(&store, 20), Ok(20));

    // This transaction started at 5, but locks its key after the read at 20, so it can only commit
    // above 20.
    store.lock_keys(5, &["c".into()]);
    feed.merger.on_pushed(Tso(10), Tso(25));
    assert_eq!(feed.read_page(&store, 30), Ok(20));
    assert_eq!(feed.delivered, [(12, "b".into())]);
    let from = Position { commit_ts: 21, key: Bytes::new() };
    assert!(feed.feeds.poll_changes(1, &from, Waker::noop()).is_pending());
    store.unlock_key(5, "c", 21);
    assert!(feed.feeds.poll_changes(1, &from, Waker::noop()).is_ready());
    assert_eq!(feed.read_page(&store, 31), Ok(25));
}

#[test]
fn only_the_locks_outside_its_skipped_ranges_hold_back_a_feed() {
    let mut store = Store::new();
    store.lock_keys(10, &["b".into(), "d".into()]);
    let mut feed = Feed::of_all_keys(&store, 0);
    feed.merger.set_skipped([KeyRange::new("b", "c")]);
    assert_eq!(feed.read_page(&store, 20), Ok(10));
    feed.merger.set_skipped([KeyRange::new("b", "c"), KeyRange::new("d", "e")]);
    assert_eq!(feed.read_page(&store, 20), Ok(20));

    store.lock_keys(21, &["bb".into(), "c".into(), "dd".into()]);
    store.unlock_key(21, "bb", 22);
    assert_eq!(feed.read_page(&store, 30), Ok(21));
    store.unlock_key(21, "c", 22);
    store.unlock_key(10, "b", 11);
    assert_eq!(feed.read_page(&store, 30), Ok(30));
    assert_eq!(feed.delivered, [(22, "c".into())]);
    feed.feeds.expire(NOW + Duration::from_secs(60));
    assert_eq!(feed.feeds.index_bytes(), 0);
}

#[test]
fn a_store_ahead_of_the_others_pauses_and_resumes_without_a_rescan() {
    let mut store = Store::new();
    for number in 1..100 {
        store.lock_keys(2 * number, &["a".into()]);
        store.unlock_key(2 * number, "a", 2 * number + 1);
    }
    let limits = FeedLimits { index_bytes: 10_000, scan_bytes: 1_000 };
    let mut feed = Feed::new(&store, KeyRange::default(), 0, limits);
    // The second store never responds.
    let other = region(2, "", "");
    feed.merger.set_routes([(&*store.world.region(1), peer(1, 1)), (&other, peer(2, 2))]);
    (0..20).for_each(|_| assert_eq!(feed.read_page(&store, 500), Ok(0)));
    let request = feed.merger.start_round(Tso(500), false).remove(0);
    assert_eq!((request.store_id, request.limit_bytes), (1, 0));
    assert!((4..10).contains(&request.from.unwrap().commit_ts));

    // The buffered page is read again, but the region is not scanned again.
    let mut reroute = || feed.merger.set_routes([(&*store.world.region(1), peer(1, 1))]);
    assert_eq!([reroute(), reroute()], [true, false]);
    assert!(feed.read_page(&store, 500).unwrap() >= 3);
    assert_eq!(feed.delivered[0], (3, "a".into()));
}

#[test]
fn a_one_phase_commit_is_always_above_the_resolved_timestamp() {
    // `offer` builds a 1PC prewrite that proposes a commit timestamp. If the store declines that,
    // it fetches `FRESH` from placement.
    let mut store = Store::with_timestamp();
    let mut feed = Feed::of_all_keys(&store, 20);
    let mut task = parse(RequestCmd::Prewrite(store.offer("a", 30).into()));
    let proposal = store.advance(&mut task, "task");
    assert_eq!(feed.read_page(&store, 50), Ok(29), "the commit is in flight");
    store.replicate(&mut task, proposal);
    assert_eq!(feed.read_page(&store, 60), Ok(60));
    assert_eq!(store.commit(store.offer("b", 55)), FRESH, "the offered timestamp is too old");
    assert_eq!(feed.read_page(&store, FRESH), Ok(FRESH));
    assert_eq!(feed.delivered, [(30, "a".into()), (FRESH, "b".into())]);
}

#[test]
fn a_read_needs_confirmed_leadership_and_an_unchanged_region() {
    let mut store = Store::new();
    let mut feed = Feed::of_all_keys(&store, 0);
    let is_served = |feed: &Feed, read: &FeedRead| match feed
        .feeds
        .execute(read, ReadMode::Blocking)
        .unwrap()
    {
        ReadResult::Page(_) => true,
        ReadResult::Retry(retry) if retry.region_ids == [1] => false,
        other => panic!("{other:?}"),
    };
    let mut without_lease = feed.admit(&store, 10, Duration::from_secs(1));
    assert_eq!(without_lease.take_tasks().len(), 1);
    assert!(!is_served(&feed, &without_lease));
    without_lease.on_task_succeeded(RegionId(1));
    assert!(is_served(&feed, &without_lease));
    store.world.split(1, vec![child(2, "m")]);
    assert!(!is_served(&feed, &without_lease));

    let store = Store::new();
    let mut feed = Feed::of_all_keys(&store, 0);
    let read = feed.admit(&store, 10, Duration::ZERO);
    store.world.local(1).view().set_leader(Term(8), Some(peer(1, 1).id));
    assert!(!is_served(&feed, &read));
}

#[test]
fn a_range_deletion_ends_the_feeds_that_it_affects() {
    let mut store = Store::new();
    let mut feed = Feed::of_all_keys(&store, 0);
    assert_eq!(feed.read_page(&store, 10), Ok(10));
    store.world.apply(1, deletion(&store.world, 1, b"c", b"e"));
    assert!(
        matches!(feed.read_page(&store, 20), Err(ReadResult::Retry(_))),
        "expected a retry while the deletion's HistoryGap has no until_ts"
    );
    let mut task = feed.admit(&store, 30, Duration::ZERO).take_tasks().remove(0);
    assert!(matches!(store.open(&mut task, "task"), TxnStep::FetchTimestamp));
    let proposal = task.on_timestamp(&store.scheduler, Some(Tso(40)), 0, &mut store.woken);
    store.replicate(&mut task, proposal);

    let gap = Err(ReadResult::Gap(HistoryGap { start: "c".into(), end: "e".into(), until_ts: 40 }));
    assert_eq!(feed.read_page(&store, 50), gap);
    assert_eq!(Feed::of_all_keys(&store, 39).read_page(&store, 50), gap);
    assert_eq!(Feed::of_all_keys(&store, 40).read_page(&store, 50), Ok(50));
    for range in [KeyRange::new("", "c"), KeyRange::new("e", "")] {
        assert_eq!(Feed::new(&store, range, 0, AMPLE_LIMITS).read_page(&store, 50), Ok(50));
    }

    raise_safe_point(&mut store.world, 40);
    assert_eq!(stored_gaps(&store.world, 1), []);
    assert_eq!(Feed::of_all_keys(&store, 39).read_page(&store, 50), Err(ReadResult::SafePoint(40)));
    assert_eq!(Feed::of_all_keys(&store, 40).read_page(&store, 50), Ok(50));
}

#[test]
fn an_ingestion_opens_the_gap_that_its_command_asks_for() {
    let covered = |edit: fn(Bytes) -> Bytes| {
        let mut world = World::new(vec![region(1, "", "")]);
        let command = super::ingest::stage(&world, 1, true, &[("c", "file")]).unwrap();
        world.apply(1, edit(command));
        let ranges =
            stored_gaps(&world, 1).into_iter().map(|gap| KeyRange::new(gap.start, gap.end));
        let ranges = Vec::from_iter(ranges);
        [b"a", b"c"].map(|key| ranges.iter().any(|it| it.contains(mvcc::Key::new(key).encoded())))
    };
    assert_eq!(covered(std::convert::identity), [false, true]);
    assert_eq!(covered(with_inexact_gap), [true, true]);
    assert_eq!(covered(without_gap), [false, false]);
}

#[test]
fn gaps_of_old_commands_survive_merges_splits_restarts_and_snapshots() {
    let mut world: World = World::three_regions();
    world.apply(2, without_gap(deletion(&world, 2, b"n", b"o")));
    assert_eq!(stored_gaps(&world, 2), []);
    let deleted = (0..20).map(|number| [&[b'n', number][..], &[0; 1_000]].concat());
    for key in deleted.clone() {
        world.apply(2, with_inexact_gap(deletion(&world, 2, &key, &[&key[..], b"z"].concat())));
    }
    let gaps = stored_gaps(&world, 2);
    assert!(gaps.len() == 8 && gaps.iter().all(|gap| gap.start.len() + gap.end.len() <= 256));
    for key in deleted.map(|key| mvcc::Key::new(&key)) {
        assert!(gaps.iter().any(|gap| (&gap.start..&gap.end).contains(&key.encoded())));
    }
    let (source, frozen) = merge::prepare(&mut world, 2, 1);
    world.apply(1, merge::commit_command(&world.region(1), &source, frozen));
    world.restart();
    world.split(1, vec![child(4, "p")]);
    assert_eq!(stored_gaps(&world, 4), gaps);

    world.put(4, "a", "a snapshot needs data");
    let mut receiver = World::new(vec![region(4, "", "p")]);
    receiver.applier.install(install::receive(&world, 4, &receiver.engine)).unwrap();
    assert_eq!(stored_gaps(&receiver, 4), gaps);
}

#[test]
fn a_caller_gets_half_of_the_feeds_that_others_leave() {
    let store = Store::new();
    let mut feed = Feed::of_all_keys(&store, 0);
    let mut request = feed.merger.start_round(Tso(10), false).remove(0);
    let mut open_all = |caller, now| {
        let opened = std::iter::from_fn(|| {
            request.feed_id += 1;
            feed.feeds.admit_for(caller, request.clone(), &store.scheduler, now).ok()
        });
        opened.count()
    };
    assert_eq!(
        [Some("one"), Some("one"), Some("two"), None].map(|it| open_all(it, NOW)),
        [2_048, 0, 1_024, 1_024]
    );
    let later = NOW + Duration::from_secs(2);
    assert_eq!(open_all(Some("two"), later), 512, "a caller displaces only its own idle feeds");
}

#[test]
fn a_closed_feed_frees_its_index() {
    let mut store = Store::new();
    let mut feed = Feed::of_all_keys(&store, 0);
    store.lock_keys(10, &["a".into()]);
    assert!(feed.read_page(&store, 20) == Ok(10) && feed.feeds.index_bytes() > 0);
    let read = feed.feeds.admit(feed.merger.close().remove(0), &store.scheduler, NOW).unwrap();
    feed.feeds.execute(&read, ReadMode::Blocking).unwrap();
    store.unlock_key(10, "a", 21);
    assert_eq!(feed.feeds.index_bytes(), 0);
}
