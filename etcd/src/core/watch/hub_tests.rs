//! Tests of the hub. Streams and sweeps run only once they are woken, so a lost wake-up fails too.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Poll, Wake, Waker},
};

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::KeyRange;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    catch_up::{SWEEPS, Sweep},
    hub::{
        CUT_OFF_TICKS, Command, FEED_STALL_TICKS, Hub, NO_WATCHER, Next, PROGRESS_TICKS,
        STALL_TICKS,
    },
    log::{Batch, Log, key_of},
    quiet::QuietRecord,
    watcher::{StreamId, Watcher},
};
use crate::{
    core::{
        error::Error,
        layout,
        limits::{Budget, Limits, MAX_MESSAGE_BYTES},
    },
    pb::{self, WatchCreateRequest as Create},
};

/// Returns a hub whose feed has started after revision 10, and a stream.
fn start(limits: Limits) -> (Hub, StreamId) {
    let mut hub = Hub::new(pb::ResponseHeader::default(), limits);
    hub.ring = Log::starting_at(11);
    let stream = hub.open(false, Budget::tiered(limits.watchers)).unwrap();
    (hub, stream)
}

fn ample() -> Budget {
    Budget::tiered(Limits::default().watchers)
}

fn keys(key: &'static str, range_end: &'static str) -> Create {
    Create { key: key.into(), range_end: range_end.into(), ..Create::default() }
}

fn create(request: &Create, now: i64) -> Command {
    Command::Create {
        id: request.watch_id,
        watcher: Watcher::new(request, now).unwrap(),
        compacted: 0,
    }
}

fn put(key: Bytes, mod_revision: i64, size: usize) -> pb::Event {
    let kv = pb::KeyValue { key, mod_revision, value: vec![0; size].into(), ..Default::default() };
    pb::Event { r#type: 0, kv: Some(kv.clone()), prev_kv: Some(kv) }
}

/// Returns a revision that puts each letter of `keys`.
fn puts(revision: i64, keys: &str, size: usize, max_bytes: usize) -> Batch {
    let mut batch = Batch::new(revision);
    keys.bytes().for_each(|key| batch.add(put(vec![key].into(), revision, size), max_bytes));
    batch
}

/// Takes the waiting responses, each as `ID@REVISION` and its contents.
fn drain(hub: &mut Hub, stream: StreamId) -> Vec<String> {
    let mut lines = Vec::new();
    while let Poll::Ready(response) = hub.poll(stream, Waker::noop()) {
        let it = match response.unwrap() {
            Next::Send(it) => it,
            Next::Reread(it) => {
                hub.on_reread((stream, it.response.watch_id), it.revision, 1);
                lines.push(format!("{}@{} reread", it.response.watch_id, it.revision));
                continue;
            }
        };
        assert!(!it.fragment || it.encoded_len() < MAX_MESSAGE_BYTES);
        let contents = match (it.created, it.canceled) {
            (true, true) => it.cancel_reason,
            (true, false) => "created".to_owned(),
            (false, true) => format!("canceled {}", it.compact_revision),
            _ if it.events.is_empty() => "progress".to_owned(),
            _ => it.events.iter().map(|event| char::from(key_of(event)[0])).collect(),
        };
        let more = if it.fragment { "+" } else { "" };
        lines.push(format!("{}@{} {contents}{more}", it.watch_id, it.header.unwrap().revision));
    }
    lines
}

#[test]
fn a_client_that_leaks_watchers_leaves_room_for_others() {
    let ((mut hub, _), budget) = (start(Limits::default()), Budget::tiered(32));
    let leaking = budget.share();
    let mut fill = |share: &Budget, count| {
        let stream = hub.open(false, share.clone()).unwrap();
        (0..count).for_each(|_| hub.apply(stream, create(&keys("a", ""), 10)));
        (stream, drain(&mut hub, stream).iter().filter(|it| it.ends_with("created")).count())
    };
    let (first, admitted) = fill(&leaking, 40);
    assert_eq!((admitted, fill(&leaking, 1).1, fill(&budget.share(), 3).1), (26, 0, 3));
    hub.close(first);
    assert_eq!(budget.used(), 3);
    hub.reset(&Error::Stopped);
    assert_eq!(budget.used(), 0);
}

#[test]
fn ids_are_unique_and_limits_refuse_at_once() {
    let (mut hub, stream) = start(Limits { watchers: 3, streams: 1, ..Limits::default() });
    assert_eq!(hub.open(false, ample()), Err(Error::TooManyRequests));
    for watch_id in [1, 1, 0, 0, 0] {
        hub.apply(stream, create(&Create { watch_id, ..keys("a", "") }, 10));
    }
    hub.apply(stream, Command::Cancel { id: 7 });
    hub.apply(stream, Command::Cancel { id: 0 });
    hub.apply(stream, create(&Create { key: vec![1; 4096].into(), ..Create::default() }, 10));
    hub.apply(stream, create(&keys("a", ""), 10));
    let duplicate = "-1@10 mvcc: duplicate watch ID provided on the WatchStream";
    let full = "-1@10 etcdserver: too many requests";
    assert_eq!(
        drain(&mut hub, stream),
        [
            "1@10 created",
            duplicate,
            "0@10 created",
            "2@10 created",
            full,
            "0@10 canceled 0",
            full,
            "3@10 created"
        ]
    );
}

#[test]
fn history_comes_in_one_response_and_new_revisions_in_one_each() {
    let (mut hub, stream) = start(Limits::default());
    hub.publish(puts(11, "a", 1, usize::MAX));
    hub.apply(stream, create(&Create { start_revision: 11, ..keys("a", "z") }, 12));
    assert_eq!(drain(&mut hub, stream), ["0@12 created"]);
    hub.publish(puts(12, "b", 1, usize::MAX));
    assert_eq!(drain(&mut hub, stream), ["0@12 ab"]);
    let mut reordered = puts(13, "cde", 1, usize::MAX);
    reordered.ordinals.insert("c".into(), 1);
    hub.publish(reordered);
    hub.publish(puts(14, "f", 1, usize::MAX));
    assert_eq!(drain(&mut hub, stream), ["0@13 dec", "0@14 f"]);
}

#[test]
fn a_revision_is_split_only_into_adjacent_fragments() {
    let (mut hub, stream) = start(Limits::default());
    for fragment in [true, false] {
        hub.apply(stream, create(&Create { fragment, ..keys("a", "z") }, 10));
    }
    hub.publish(puts(11, "abcde", 900_000, usize::MAX));
    assert_eq!(drain(&mut hub, stream)[2..], ["0@11 ab+", "0@11 cd+", "0@11 e", "1@11 abcde"]);
}

#[test]
fn a_huge_revision_is_read_again_only_for_the_watchers_that_need_its_dropped_part() {
    let (mut hub, stream) = start(Limits::default());
    let with_previous = |key| Create { prev_kv: true, ..keys(key, "") };
    for request in [with_previous("a"), keys("a", "c"), keys("d", ""), with_previous("x")] {
        hub.apply(stream, create(&request, 10));
    }
    hub.publish(puts(11, "abcde", 10_000, 25_000));
    assert!(hub.stats().buffered_bytes <= 25_000);
    hub.publish(puts(12, "dx", 1, 25_000));
    let mut responses = drain(&mut hub, stream).split_off(4);
    responses.sort();
    assert_eq!(responses, ["0@11 reread", "1@11 ab", "2@11 reread", "2@12 d", "3@12 x"]);

    // If GC has passed the revision, the watcher gets no later events.
    hub.publish(puts(13, "d", 30_000, 25_000));
    hub.publish(puts(14, "d", 1, 25_000));
    assert!(matches!(hub.poll(stream, Waker::noop()), Poll::Ready(Ok(Next::Reread(_)))));
    hub.cancel_as_compacted((stream, 2), 14);
    assert_eq!(drain(&mut hub, stream), ["2@0 canceled 14"]);
}

#[test]
fn periodic_progress_skips_active_and_future_watchers() {
    let (mut hub, stream) = start(Limits::default());
    for (key, start_revision, progress_notify) in
        [("a", 0, true), ("b", 0, true), ("b", i64::MAX, true), ("b", 0, false)]
    {
        hub.apply(stream, create(&Create { start_revision, progress_notify, ..keys(key, "") }, 10));
    }
    hub.apply(stream, Command::Progress { now: 10 });
    hub.publish(puts(11, "a", 1, usize::MAX));
    assert_eq!(drain(&mut hub, stream)[4..], ["0@11 a"]);
    hub.publish(Batch::new(12));
    for expected in ["1@12 progress", "0@12 progress"] {
        (0..PROGRESS_TICKS).for_each(|_| hub.tick());
        assert_eq!(drain(&mut hub, stream), [expected]);
    }
}

#[test]
fn a_silent_feed_ends_streams_that_require_a_leader_and_a_reset_ends_all() {
    let (mut hub, lenient) = start(Limits::default());
    let strict = hub.open(true, ample()).unwrap();
    for _ in 0..CUT_OFF_TICKS {
        assert!(hub.poll(strict, Waker::noop()).is_pending());
        hub.tick();
    }
    assert_eq!(hub.poll(strict, Waker::noop()), Poll::Ready(Err(Error::NoLeader)));
    assert_eq!(hub.open(true, ample()), Err(Error::NoLeader));
    assert!(hub.poll(lenient, Waker::noop()).is_pending());
    hub.publish(Batch::new(11));
    hub.open(true, ample()).unwrap();
    hub.reset(&Error::Stopped);
    assert_eq!(hub.poll(lenient, Waker::noop()), Poll::Ready(Err(Error::Stopped)));
}

#[test]
fn a_stalled_feed_ends_streams_but_does_not_cut_off_a_gateway_that_reaches_its_regions() {
    let (mut hub, _) = start(Limits::default());
    let strict = hub.open(true, ample()).unwrap();
    for _ in 0..FEED_STALL_TICKS {
        assert!(hub.poll(strict, Waker::noop()).is_pending());
        hub.on_contact();
        hub.tick();
    }
    assert_eq!(hub.poll(strict, Waker::noop()), Poll::Ready(Err(Error::NoLeader)));
    assert!(!hub.is_cut_off());
}

#[test]
fn an_unavailable_region_stops_only_its_own_watchers() {
    let (mut hub, _) = start(Limits::default());
    let [mixed, lost] = [(); 2].map(|()| hub.open(true, ample()).unwrap());
    for (stream, key) in [(mixed, "a"), (mixed, "x"), (lost, "x")] {
        hub.apply(stream, create(&keys(key, ""), 10));
        drain(&mut hub, stream);
    }
    hub.set_holes(vec![KeyRange::new("w", "")]);
    hub.apply(mixed, Command::Progress { now: 10 });
    for _ in 0..STALL_TICKS {
        assert!(hub.poll(lost, Waker::noop()).is_pending());
        hub.publish(puts(11, "a", 1, usize::MAX));
        hub.tick();
    }
    assert_eq!(hub.poll(lost, Waker::noop()), Poll::Ready(Err(Error::NoLeader)));
    assert_eq!(drain(&mut hub, mixed), ["0@11 a"]);

    hub.set_holes(Vec::new());
    hub.publish(puts(12, "x", 1, usize::MAX));
    assert_eq!(drain(&mut hub, mixed), [""; 0]);
    assert!(matches!(hub.poll_sweep(0, Waker::noop()), Poll::Ready(Sweep { first: 11, .. })));
    let mut window = Log::starting_at(11);
    window.push(puts(11, "x", 1, usize::MAX));
    hub.offer(0, window);
    assert_eq!(drain(&mut hub, mixed), ["1@11 x", "1@12 x", "-1@12 progress"]);
}

#[test]
fn a_compacted_watcher_is_sent_past_the_outages_of_its_keys() {
    let (mut hub, stream) = start(Limits::default());
    hub.publish(Batch::new(20));
    for (hole, last) in [(KeyRange::new("w", "y"), 30), (KeyRange::new("y", ""), 40)] {
        hub.set_holes(vec![hole]);
        hub.publish(Batch::new(last));
    }
    hub.set_holes(Vec::new());
    hub.publish(puts(50, "axz", 1, usize::MAX));
    for (key, end, start_revision, restart) in [
        ("x", "", 15, 31),
        ("x", "", 30, 31),
        ("x", "", 5, 31),
        ("x", "y0", 35, 41),
        ("a", "", 5, 11),
    ] {
        let watch = |start_revision| Create { watch_id: 1, start_revision, ..keys(key, end) };
        hub.apply(stream, create(&watch(start_revision), 50));
        assert_eq!(drain(&mut hub, stream), ["1@50 created"]);
        assert!(hub.poll_sweep(0, Waker::noop()).is_ready());
        hub.compact(0, 45, 99);
        hub.catch_up.end_sweep(0);
        assert_eq!(drain(&mut hub, stream), [format!("1@0 canceled {restart}")]);

        // The ring has all events from there on.
        hub.apply(stream, Command::Cancel { id: 1 });
        hub.apply(stream, create(&watch(restart), 50));
        assert_eq!(drain(&mut hub, stream).last(), Some(&format!("1@50 {key}")));
        hub.apply(stream, Command::Cancel { id: 1 });
        drain(&mut hub, stream);
    }
}

#[test]
fn a_record_has_what_each_quiet_watcher_would_resume_with() {
    let (mut hub, stream) = start(Limits::default());
    hub.publish(puts(11, "a", 1, usize::MAX));
    let requests = ["a", "b", "c", "d"].map(|key| keys(key, ""));
    requests.iter().for_each(|request| hub.apply(stream, create(request, 11)));
    hub.tick();
    hub.publish(puts(12, "c", 1, usize::MAX));
    drain(&mut hub, stream);
    hub.publish(puts(20, "d", 1, usize::MAX));
    let record = QuietRecord::default().updated(hub.quiet_watchers(15), 0);
    let events = |request: &Create, start| {
        let identity = Watcher::new(request, 20).unwrap().identity();
        record.of(&identity).find_map(|it| it.events_from(start)).map(<[_]>::len)
    };
    assert_eq!(requests.each_ref().map(|it| events(it, 11)), [Some(1), Some(0), None, None]);
    assert_eq!(requests.each_ref().map(|it| events(it, 13)), [Some(0), Some(0), Some(0), None]);
    assert_eq!(events(&Create { prev_kv: true, ..keys("b", "") }, 13), None);
}

#[test]
fn quiet_watchers_share_large_events_within_a_limit() {
    let (mut hub, first) = start(Limits::default());
    let second = hub.open(false, ample()).unwrap();
    // Returns the number of events with which such watchers would resume.
    let write_and_watch = |hub: &mut Hub, stream, revision, key, size| {
        hub.publish(puts(revision, key, size, usize::MAX));
        let request = Create { prev_kv: true, ..keys(key, "") };
        (0..100).for_each(|_| hub.apply(stream, create(&request, revision)));
        hub.tick();
        let record = QuietRecord::default().updated(hub.quiet_watchers(99), 0);
        let identity = Watcher::new(&request, revision).unwrap().identity();
        record.of(&identity).find_map(|it| it.events_from(revision)).map(<[_]>::len)
    };
    assert_eq!(write_and_watch(&mut hub, first, 11, "a", 500_000), Some(1));
    assert_eq!(write_and_watch(&mut hub, second, 12, "b", 500_000), Some(1));
    assert_eq!(write_and_watch(&mut hub, second, 13, "c", 500_000), None);
    assert_eq!(write_and_watch(&mut hub, second, 14, "d", 1), Some(1));
    hub.close(first);
    assert_eq!(write_and_watch(&mut hub, second, 15, "e", 500_000), Some(1));
}

#[test]
fn thousands_of_watchers_share_a_sweep_and_gc_cancels_only_the_oldest() {
    let (mut hub, stream) = start(Limits::default());
    for start_revision in (0..5_000).map(|number| 5 + number % 5).chain([4]) {
        hub.apply(stream, create(&Create { start_revision, ..keys("a", "") }, 10));
    }
    drain(&mut hub, stream);
    assert!(matches!(hub.poll_sweep(0, Waker::noop()), Poll::Ready(Sweep { first: 4, .. })));
    assert!(hub.poll_sweep(1, Waker::noop()).is_pending());
    hub.compact(0, 4, 99);
    hub.catch_up.end_sweep(0);
    assert_eq!(drain(&mut hub, stream), ["5000@0 canceled 11"]);
    assert!(matches!(hub.poll_sweep(1, Waker::noop()), Poll::Ready(Sweep { first: 5, .. })));
    let mut window = Log::starting_at(5);
    window.push(puts(10, "a", 1, usize::MAX));
    hub.offer(1, window);
    assert!(hub.has_readers(1));
    assert_eq!(drain(&mut hub, stream).len(), 5_000);
    assert!(!hub.has_readers(1) && !hub.catch_up.advance(1));
}

#[test]
fn random_watchers_get_exactly_their_events_and_honest_progress() {
    let (mut events, mut windows) = (0, 0);
    for seed in 0..60 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        (0..1_000).for_each(|_| world.step());
        world.finish();
        events += world.hub.stats().events_sent;
        windows += world.windows;
    }
    assert!(events > 10_000 && windows > 1_000, "{events} events, {windows} windows");
}

/// Whether a task waits to be woken.
#[derive(Default)]
struct Asleep(AtomicBool);

impl Wake for Asleep {
    fn wake(self: Arc<Self>) {
        self.0.store(false, Relaxed);
    }
}

impl Asleep {
    fn poll<T>(self: &Arc<Self>, poll: impl FnOnce(&Waker) -> Poll<T>) -> Option<T> {
        if self.0.swap(true, Relaxed) {
            return None;
        }
        let Poll::Ready(output) = poll(&Arc::clone(self).into()) else { return None };
        self.0.store(false, Relaxed);
        Some(output)
    }
}

/// The client of one stream. It keeps each watcher's request as it would send it to resume.
#[derive(Default)]
struct Client {
    stream: StreamId,
    task: Arc<Asleep>,
    creating: VecDeque<Create>,
    watchers: BTreeMap<i64, Create>,
    progress: i64,
}

struct World {
    rng: StdRng,
    hub: Hub,
    ring_bytes: usize,
    /// The events of each revision. The feed lags behind them.
    history: Vec<Vec<pb::Event>>,
    clients: [Client; 3],
    sweeps: [(Arc<Asleep>, Option<Sweep>); SWEEPS],
    windows: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let ring_bytes = [0, 4_000, 60_000, 1 << 20][seed as usize % 4];
        let (mut hub, _) = start(Limits { ring_bytes, ..Limits::default() });
        let clients = [(); 3]
            .map(|()| Client { stream: hub.open(false, ample()).unwrap(), ..Client::default() });
        let (rng, history) = (StdRng::seed_from_u64(seed), vec![Vec::new(); 11]);
        Self { rng, hub, ring_bytes, history, clients, sweeps: Default::default(), windows: 0 }
    }

    fn now(&self) -> i64 {
        self.history.len() as i64 - 1
    }

    fn key(&mut self) -> Bytes {
        let len = self.rng.random_range(1..4);
        (0..len).map(|_| [0, 1, 255][self.rng.random_range(0..3)]).collect()
    }

    fn step(&mut self) {
        let (number, now) = (self.rng.random_range(0..3), self.now());
        let stream = self.clients[number].stream;
        match self.rng.random_range(0..100) {
            0..20 => self.write(),
            20..42 => self.feed(),
            42..46 => self.add_watcher(number),
            46..48 => self.hub.apply(stream, Command::Cancel { id: self.rng.random_range(0..8) }),
            48..52 => self.hub.apply(stream, Command::Progress { now }),
            52..59 => self.hub.tick(),
            59 => {
                let hole = KeyRange::with_prefix(&self.key());
                let holes = Vec::from_iter(self.rng.random_bool(0.5).then_some(hole));
                self.set_holes(holes);
            }
            60..75 => {
                let slot = self.rng.random_range(0..SWEEPS);
                self.sweep(slot);
            }
            _ => (0..[1, 3, 30][number]).for_each(|_| _ = self.receive(number)),
        }
    }

    fn write(&mut self) {
        let mut events = BTreeMap::new();
        for _ in 0..[0, 1, 1, 2, 12][self.rng.random_range(0..5)] {
            let (key, r#type) = (self.key(), self.rng.random_range(0..2));
            events.insert(key.clone(), pb::Event { r#type, ..put(key, self.now() + 1, 0) });
        }
        self.history.push(events.into_values().collect());
    }

    fn batch(&self, revision: i64, range: &KeyRange) -> Batch {
        let mut batch = Batch::new(revision);
        let is_read =
            |key| range.contains(key) && !self.hub.holes.open().iter().any(|it| it.contains(key));
        let events = self.history[revision as usize].iter().filter(|it| is_read(key_of(it)));
        events.for_each(|event| batch.add(event.clone(), 3_000));
        batch
    }

    /// Changes the ranges that all feeds skip, which ends the sweeps.
    fn set_holes(&mut self, holes: Vec<KeyRange>) {
        self.hub.set_holes(holes);
        for (slot, (_, sweep)) in self.sweeps.iter_mut().enumerate() {
            if sweep.take().is_some() {
                self.hub.catch_up.end_sweep(slot);
            }
        }
    }

    fn feed(&mut self) {
        let revision = self.now().min(self.hub.stats().resolved + 1);
        self.hub.publish(self.batch(revision, &KeyRange::default()));
        assert!(self.hub.stats().buffered_bytes <= self.ring_bytes);
    }

    fn add_watcher(&mut self, number: usize) {
        let (key, now) = (self.key(), self.now());
        let ends = [Bytes::new(), KeyRange::with_prefix(&key).end, self.key()];
        let starts = [0, self.rng.random_range(1..now), now + self.rng.random_range(-5..5)];
        let request = Create {
            key,
            range_end: ends[self.rng.random_range(0..3)].clone(),
            start_revision: starts[self.rng.random_range(0..3)],
            progress_notify: self.rng.random(),
            prev_kv: self.rng.random(),
            filters: (0..2).filter(|_| self.rng.random_bool(0.2)).collect(),
            watch_id: self.rng.random_range(-8..8_i64).max(0),
            fragment: self.rng.random(),
        };
        if Watcher::new(&request, now).is_ok() {
            self.hub.apply(self.clients[number].stream, create(&request, now));
            self.clients[number].creating.push_back(request);
        }
    }

    /// Takes a sweep's next step, without waiting for readers. Returns false if the slot is idle.
    fn sweep(&mut self, slot: usize) -> bool {
        let (task, sweep) = &mut self.sweeps[slot];
        let Some(Sweep { range, first }) = sweep.take() else {
            *sweep = task.poll(|waker| self.hub.poll_sweep(slot, waker));
            return sweep.is_some();
        };
        if self.rng.random_bool(0.1) || !self.hub.catch_up.advance(slot) {
            self.hub.catch_up.end_sweep(slot);
            return true;
        }
        let last = self.now().min(first + self.rng.random_range(0..50));
        let mut window = Log::starting_at(first);
        (first..=last).for_each(|revision| window.push(self.batch(revision, &range)));
        self.hub.offer(slot, window);
        self.sweeps[slot].1 = Some(Sweep { range, first: last + 1 });
        self.windows += 1;
        true
    }

    /// Checks a client's next response. Returns false if there is none.
    fn receive(&mut self, number: usize) -> bool {
        let client = &mut self.clients[number];
        let Some(response) = client.task.poll(|waker| self.hub.poll(client.stream, waker)) else {
            return false;
        };
        let response = match response.unwrap() {
            Next::Send(response) => response,
            // The read fails.
            Next::Reread(_) if self.rng.random_bool(0.2) => return true,
            Next::Reread(it) => {
                let mut events = self.history[it.revision as usize].clone();
                events.retain_mut(|event| {
                    event.prev_kv.take_if(|_| !it.options.prev_kv);
                    it.range.contains(key_of(event)) && it.options.admits(event)
                });
                self.hub.on_reread(
                    (client.stream, it.response.watch_id),
                    it.revision,
                    events.len(),
                );
                if events.is_empty() {
                    return true;
                }
                pb::WatchResponse { events, ..it.response }
            }
        };
        let (id, revision) = (response.watch_id, response.header.unwrap().revision);
        if response.created {
            let mut request = client.creating.pop_front().unwrap();
            if request.start_revision == 0 {
                request.start_revision = revision + 1;
            }
            assert!(response.canceled || client.watchers.insert(id, request).is_none());
        } else if response.canceled {
            assert_eq!(response.compact_revision, 0);
            client.watchers.remove(&id).unwrap();
        } else if id == NO_WATCHER {
            client.progress = revision;
            for watcher in client.watchers.values_mut() {
                assert_eq!(advance(watcher, &self.history, revision), []);
            }
        } else {
            let watcher = client.watchers.get_mut(&id).unwrap();
            assert!(watcher.progress_notify || !response.events.is_empty());
            assert_eq!(response.events, advance(watcher, &self.history, revision));
        }
        true
    }

    fn settle(&mut self) {
        (0..self.now()).for_each(|_| self.feed());
        while (0..3).any(|number| self.receive(number)) || (0..SWEEPS).any(|slot| self.sweep(slot))
        {
        }
    }

    /// Checks that all events arrive, and that progress requests are answered.
    fn finish(&mut self) {
        (0..5).for_each(|_| self.write());
        self.set_holes(Vec::new());
        self.settle();
        let now = self.now();
        for client in &mut self.clients {
            for watcher in client.watchers.values_mut() {
                assert_eq!(advance(watcher, &self.history, now), []);
            }
            self.hub.apply(client.stream, Command::Progress { now: now + 1 });
        }
        self.settle();
        self.write();
        self.settle();
        for client in &self.clients {
            assert!(client.watchers.is_empty() || client.progress == now + 1);
            self.hub.close(client.stream);
        }
        assert_eq!((self.hub.stats().watchers, self.hub.stats().catching_up), (0, 0));
    }
}

/// Returns the events that `watcher` expects up to `revision`, and moves it past them.
fn advance(watcher: &mut Create, history: &[Vec<pb::Event>], revision: i64) -> Vec<pb::Event> {
    let first = std::mem::replace(&mut watcher.start_revision, revision + 1);
    assert!(first <= revision + 1, "revision {revision} would make the client repeat events");
    let range = layout::span(&watcher.key, &watcher.range_end).unwrap();
    history[first as usize..=revision as usize]
        .iter()
        .flatten()
        .filter(|it| range.contains(key_of(it)) && !watcher.filters.contains(&it.r#type))
        .map(|it| pb::Event {
            prev_kv: it.prev_kv.clone().filter(|_| watcher.prev_kv),
            ..it.clone()
        })
        .collect()
}
