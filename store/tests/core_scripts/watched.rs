//! Tests that a region records all changes to watched keys, and no others, and retains them.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_client::{WatchEvent, only, watch::Cursors};
use quorate_consensus::time::Instant;
use quorate_engine::Cf;
use quorate_proto::KeyRange;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::kvrpcpb::{KvPair, RawBatchPutRequest, RawPutRequest};
use quorate_proto::wire::raw::{Cursor, WatchRequest, WatchResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_store::core::ApplyResponse;
use quorate_store::core::execution::read::WatchPolls;
use quorate_store::core::format::keys;
use quorate_store::core::request::{ClientRequest, RequestKind, to_wire};
use quorate_store::core::state::journal::{watch_log, watched};

use super::merge::{commit_command, prepare};
use super::world::{World, child, context, dump, edited, region};

const NOW: u64 = 1_800_000_000_000;
const KEYS: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
/// The cluster versions from which leaders have set each flag of a subscription.
const KEEPS_HOLES: u32 = 10;
const KEEPS_HISTORY: u32 = 13;
const THINS_HISTORY: u32 = 16;

struct Script {
    world: World,
    /// The cluster version at which the log was written.
    version: u32,
    time_ms: u64,
}

impl Script {
    fn new(version: u32) -> Self {
        Self { world: World::new(vec![region(1, "", "")]), version, time_ms: NOW }
    }

    fn command(&self, id: u64, request: RequestCmd) -> Bytes {
        self.world.lead(id);
        let Some((_, Ok(ClientRequest::Write(write)))) = ClientRequest::parse(request) else {
            panic!("expected a write")
        };
        write.prepare(&self.world.directory(), self.time_ms).unwrap().0
    }

    fn write(&mut self, id: u64, request: RequestCmd) {
        self.apply(id, self.command(id, request));
    }

    fn apply(&mut self, id: u64, command: Bytes) {
        let result = self.world.apply(id, command).1;
        assert!(!matches!(result, ApplyResponse::Refused(_)), "{result:?}");
    }

    fn watch(&mut self, id: u64, KeyRange { start, end }: KeyRange) {
        let cursor = Some(Cursor { start, end, ..Cursor::default() });
        let context = Some(context(&self.world.region(id)));
        let request = WatchRequest { context, cursor, limit_bytes: 0, is_timed: false };
        let command = edited(self.command(id, RequestCmd::Watch(Box::new(request))), |it| {
            it.keeps_holes &= self.version >= KEEPS_HOLES;
            it.keeps_history &= self.version >= KEEPS_HISTORY;
            it.thins_history &= self.version >= THINS_HISTORY;
        });
        self.apply(id, command);
    }

    /// Writes the key, and returns true if the change was recorded.
    fn write_is_recorded(&mut self, id: u64, key: impl Into<Bytes>) -> bool {
        let before = self.world.local(id).raw().revision();
        let (key, context) = (key.into(), Some(context(&self.world.region(id))));
        self.write(id, RequestCmd::RawPut(RawPutRequest { context, key, ..Default::default() }));
        self.world.local(id).raw().revision() > before
    }

    /// Puts `count` values of just under 1 MiB.
    fn put_mebibytes(&mut self, id: u64, key: &'static str, count: usize) {
        let (context, value) =
            (Some(context(&self.world.region(id))), vec![7; (1 << 20) - 64].into());
        let put = RawPutRequest { context, key: key.into(), value, ..Default::default() };
        (0..count).for_each(|_| self.write(id, RequestCmd::RawPut(put.clone())));
    }

    /// Returns commands that put 80 MiB, in values of `kib` KiB, to the keys that `key` names.
    fn flood_commands(&self, id: u64, kib: usize, key: impl Fn(usize) -> String) -> Vec<Bytes> {
        let (context, value) = (Some(context(&self.world.region(id))), vec![7; kib << 10]);
        let (value, per_batch) = (Bytes::from(value), 1_024 / kib);
        let pair = |at| KvPair { key: key(at).into(), value: value.clone(), ..Default::default() };
        let batch = |number| {
            let pairs = (number * per_batch..).take(per_batch).map(pair).collect();
            let put = RawBatchPutRequest { context, pairs, ..Default::default() };
            self.command(id, RequestCmd::RawBatchPut(put))
        };
        (0..80).map(batch).collect()
    }

    fn flood(&mut self, id: u64, kib: usize, key: impl Fn(usize) -> String) {
        for command in self.flood_commands(id, kib, key) {
            assert_eq!(self.world.apply(id, command).1, ApplyResponse::Done);
        }
    }

    fn merge_into_first(&mut self, source: u64) {
        let (frozen_source, frozen) = prepare(&mut self.world, source, 1);
        let merge = commit_command(&self.world.region(1), &frozen_source, frozen);
        assert_eq!(self.world.apply(1, merge).1, ApplyResponse::Done);
    }

    /// Counts the puts that a watch gets from the first revision on, once `r1` has all keys again.
    /// Returns `None` if the watch misses changes.
    fn replay(&self, KeyRange { start, end }: KeyRange) -> Option<usize> {
        self.world.lead(1);
        let mut cursors =
            Cursors::resume([Cursor { start, end, revision: 1, ..Cursor::default() }]);
        let (mut due, mut puts) = (cursors.due(), 0);
        while let Some(cursor) = due.pop() {
            let context = Some(context(&self.world.region(1)));
            let request = WatchRequest {
                context,
                cursor: Some(cursor.clone()),
                limit_bytes: 1 << 20,
                is_timed: false,
            };
            // After missed changes, the request is a new subscription.
            let ClientRequest::Watch(poll) =
                ClientRequest::parse(RequestCmd::Watch(request.into())).unwrap().1.unwrap()
            else {
                return None;
            };
            let mut polls = WatchPolls::default();
            polls.push(poll, (), Instant(0));
            let is_current = cursor.revision > self.world.local(1).raw().revision();
            let now = Instant::from_millis(if is_current { 0 } else { 2_000 });
            polls.run_round(&self.world.read_path(), now, |(), result| {
                let ResponseCmd::Watch(response) = to_wire(RequestKind::Watch, result) else {
                    panic!("expected changes")
                };
                let (changes, next) = (response.changes, response.next);
                cursors.handle_response(
                    &cursor,
                    WatchResponse { changes, next, ..Default::default() },
                );
            });
            while let Some(event) = cursors.next_event() {
                puts += usize::from(matches!(event, WatchEvent::Put { .. }));
            }
            due.extend(cursors.due());
        }
        Some(puts)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn exactly_the_watched_keys_are_recorded_through_restarts_a_split_and_a_merge(
        watches in prop::collection::vec((0..KEYS.len(), 0..4_usize, any::<bool>()), 1..7),
        boundary in 1..KEYS.len(),
    ) {
        let (mut script, mut ranges) = (Script::new(KNOWN_VERSION), Vec::new());
        let check = |script: &mut Script, ranges: &[KeyRange], left: u64| {
            for (at, key) in KEYS.into_iter().enumerate() {
                let is_watched = ranges.iter().any(|range| range.contains(key.as_bytes()));
                let id = if at < boundary { left } else { 1 };
                assert_eq!(script.write_is_recorded(id, key), is_watched, "{key} of {ranges:?}");
            }
        };
        for (first, length, restarts) in watches {
            let end = KEYS.get(first + length).copied().unwrap_or_default();
            let keys = if length == 0 { only(KEYS[first]) } else { KeyRange::new(KEYS[first], end) };
            script.watch(1, keys.clone());
            ranges.push(keys);
            if restarts {
                script.world.restart();
            }
            check(&mut script, &ranges, 1);
        }
        script.world.restart();
        script.world.split(1, vec![child(7, KEYS[boundary])]);
        check(&mut script, &ranges, 7);
        script.world.restart();
        let (frozen_source, frozen) = prepare(&mut script.world, 7, 1);
        let merge = commit_command(&script.world.region(1), &frozen_source, frozen);
        assert_eq!(script.world.apply(1, merge).1, ApplyResponse::Done);
        script.world.restart();
        check(&mut script, &ranges, 1);
    }
}

#[test]
fn an_old_subscription_records_all_keys_between_watched_ones() {
    let mut script = Script::new(KEEPS_HOLES - 1);
    script.watch(1, only("b"));
    script.watch(1, only("d"));
    assert_eq!(["a", "c", "e"].map(|key| script.write_is_recorded(1, key)), [false, true, false]);
    script.version = KEEPS_HOLES;
    script.watch(1, only("f"));
    assert_eq!(["c", "e", "f"].map(|key| script.write_is_recorded(1, key)), [true, false, true]);
}

#[test]
fn nested_watches_leave_room_for_disjoint_ones() {
    let mut script = Script::new(KNOWN_VERSION);
    script.watch(1, KeyRange::with_prefix(&b"jobs/"[..]));
    for number in 0..watched::LOG_LIMITS.0 {
        script.watch(1, only(format!("jobs/{number:05}")));
    }
    script.watch(1, only("z"));
    assert_eq!(["m", "z"].map(|key| script.write_is_recorded(1, key)), [false, true]);
}

#[test]
fn too_many_watched_ranges_are_coalesced_and_expire_with_their_watchers() {
    let mut script = Script::new(KNOWN_VERSION);
    for number in 0..watched::LOG_LIMITS.0 {
        script.watch(1, only(format!("{number:05}")));
    }
    assert!(!script.write_is_recorded(1, "00007+"));
    script.watch(1, only("a"));
    assert_eq!(dump(&script.world.engine, Cf::Journal).len(), 2, "one range for all, and `a`");
    assert!(script.write_is_recorded(1, "00007+"));

    script.watch(1, only("c"));
    script.time_ms += 2 * watch_log::RETENTION_MS;
    script.write_is_recorded(1, "b");
    assert!(dump(&script.world.engine, Cf::Journal).is_empty());
    script.watch(1, only("e"));
    assert_eq!(["c", "e"].map(|key| script.write_is_recorded(1, key)), [false, true]);
}

#[test]
fn changes_are_retained_for_an_hour_through_any_number_of_splits_and_merges() {
    for (version, replayed) in [(KEEPS_HISTORY - 1, None), (KEEPS_HISTORY, Some(301))] {
        let mut script = Script::new(version);
        script.watch(1, KeyRange::default());
        for id in 100..250 {
            script.world.split(1, vec![child(id, &format!("k{id}"))]);
            assert!(script.write_is_recorded(id, "a") && script.write_is_recorded(1, "z"));
            if id % 7 == 0 {
                script.world.restart();
            }
            script.merge_into_first(id);
        }
        script.world.restart();
        script.time_ms += watch_log::RETENTION_MS;
        assert!(script.write_is_recorded(1, "a"));
        assert_eq!(script.replay(KeyRange::default()), replayed);
        let state = keys::apply_states(&script.world.engine).unwrap().remove(0).1;
        assert_eq!(prost::Message::encoded_len(&state) < 200, replayed.is_some());

        script.time_ms += 2 * watch_log::RETENTION_MS;
        script.write_is_recorded(1, "a");
        assert!(dump(&script.world.engine, Cf::Journal).is_empty());
    }
}

#[test]
fn writes_to_another_region_do_not_count_against_the_size_limit() {
    for (version, replayed) in [(KEEPS_HISTORY - 1, None), (KEEPS_HISTORY, Some(66))] {
        let mut script = Script::new(version);
        script.watch(1, KeyRange::default());
        script.put_mebibytes(1, "z", 1);
        // The left region inherits the record of that put, and then exceeds its own limit.
        script.world.split(1, vec![child(7, "m")]);
        script.put_mebibytes(7, "a", 75);
        script.put_mebibytes(1, "z", 64);
        script.merge_into_first(7);
        script.put_mebibytes(1, "z", 1);
        assert_eq!(script.replay(only("z")), replayed);
        assert_eq!(script.replay(only("a")), None);
    }
}

#[test]
fn busy_keys_do_not_cost_a_quiet_range_its_changes() {
    for (version, replayed) in [(THINS_HISTORY - 1, None), (THINS_HISTORY, Some(3))] {
        let mut script = Script::new(version);
        script.watch(1, KeyRange::default());
        // This key lies among thousands of busy ones, each with fewer bytes than its own.
        script.watch(1, only("k/5000+"));
        script.put_mebibytes(1, "k/5000+", 1);
        script.world.restart();
        script.flood(1, 4, |at| format!("k/{}", at * 7 % 9_000));
        script.world.split(1, vec![child(7, "m")]);
        script.time_ms += watch_log::RETENTION_MS / 2;
        script.put_mebibytes(7, "k/5000+", 1);
        script.flood(7, 4, |at| format!("k/{}", at * 7 % 9_000));
        script.merge_into_first(7);
        script.put_mebibytes(1, "k/5000+", 1);
        assert_eq!(script.replay(only("k/5000+")), replayed);
        assert_eq!(script.replay(KeyRange::with_prefix(&b"k/"[..])), None);

        script.time_ms += 2 * watch_log::RETENTION_MS;
        script.write_is_recorded(1, "a");
        assert!(dump(&script.world.engine, Cf::Journal).is_empty());
    }
}

#[test]
fn a_quiet_prefix_keeps_its_changes_among_too_many_watched_keys() {
    let (mut script, quiet) = (Script::new(KNOWN_VERSION), KeyRange::with_prefix(&b"config/"[..]));
    script.watch(1, quiet.clone());
    for number in 0..watched::LOG_LIMITS.0 + 10 {
        script.watch(1, only(format!("cache/{number:05}")));
    }
    for _ in 0..3 {
        assert!(script.write_is_recorded(1, "config/mode"));
        script.flood(1, 16, |at| format!("cache/{at:05}"));
        script.time_ms += watch_log::RETENTION_MS / 4;
    }
    assert_eq!(script.replay(quiet), Some(3));
    let bytes: usize = dump(&script.world.engine, Cf::Journal).values().map(Vec::len).sum();
    assert!(bytes < 90 << 20, "{bytes} bytes of history");
}

#[test]
fn thinned_history_does_not_depend_on_how_a_replica_batches_its_writes() {
    let journals = [1, 15, 80].map(|entries| {
        let mut script = Script::new(KNOWN_VERSION);
        script.watch(1, KeyRange::default());
        script.write_is_recorded(1, "quiet");
        let flood = script.flood_commands(1, 1_024, |at| format!("k/{}", at % 8));
        for commands in flood.chunks(entries).chain(flood[..30].chunks(entries)) {
            let task = script.world.task(1, commands);
            script.world.try_apply(vec![task]).0.unwrap();
        }
        assert_eq!(script.replay(only("quiet")), Some(1));
        dump(&script.world.engine, Cf::Journal)
    });
    assert!(journals.iter().all(|journal| *journal == journals[0]));
}
