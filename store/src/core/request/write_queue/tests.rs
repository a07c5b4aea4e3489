//! Tests of the write queue, step by step and against a model of a disk with group commit.

use std::collections::VecDeque;

use quorate_budgets::ClientId;
use quorate_consensus::liveness::pressure::Pressure;
use quorate_proto::StoreId;
use quorate_proto::wire::kvrpcpb::Context;

use super::*;

const KIB: usize = 1 << 10;
const MS: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(10);

/// A write's client and arrival.
type Write = (&'static str, Instant);

struct Script {
    queue: WriteQueue<Write>,
    now: Instant,
    disk: DiskState,
    /// Whether a replica of region 1 is at its stall threshold.
    is_throttled: bool,
    /// The client that has left.
    gone: &'static str,
    started: Vec<(Write, Ticket)>,
    refused: Vec<Write>,
    done: Vec<Write>,
}

pub(super) fn write(region_id: u64, bytes: usize) -> WriteInfo {
    let context = Context { region_id, ..Context::default() };
    WriteInfo { bytes, context, identity: None, is_urgent: false }
}

/// Returns the waiter of a client that is named `CALLER` or `CALLER/CONNECTION`.
fn waiter(name: &str, arrival: Instant) -> Waiter {
    let client =
        ClientId { caller: name.split('/').next().unwrap().into(), connection: name.into() };
    Waiter { client, sender: name.into(), is_urgent: false, rank: 0, arrival, timeout: TIMEOUT }
}

fn pacing(is_throttled: bool, region: RegionId) -> Pacing {
    let is_paced = is_throttled && region == RegionId(1);
    Pacing(Vec::from_iter(is_paced.then_some((StoreId(1), Pressure::STALL))))
}

fn applied(disk_wait: Duration) -> Ending {
    Ending { disk_wait: Some(disk_wait), is_done: true }
}

impl Script {
    fn new() -> Self {
        let queue = WriteQueue::new(QueueLimits { bytes: 64 << 20, writes: 3_000 });
        let (disk, is_throttled, gone, started, refused, done) = Default::default();
        Self {
            queue,
            now: Instant::from_millis(1),
            disk,
            is_throttled,
            gone,
            started,
            refused,
            done,
        }
    }

    /// Returns a queue whose window one write to region 1 has filled, and that write's ticket.
    fn full() -> (Self, Ticket) {
        let mut script = Self::new();
        script.send("first", write(1, window::INITIAL_BYTES));
        let (_, ticket) = script.started.remove(0);
        (script, ticket)
    }

    fn send(&mut self, client: &'static str, info: WriteInfo) {
        self.send_as(client, waiter(client, self.now), info);
    }

    fn send_as(&mut self, client: &'static str, waiter: Waiter, info: WriteInfo) {
        match self.queue.try_start(&info, &pacing(self.is_throttled, info.region()), self.now) {
            Some(ticket) => self.started.push(((client, self.now), ticket)),
            None => self.queue.enqueue(info, waiter, (client, self.now)),
        }
        self.wait(Duration::ZERO);
    }

    fn wait(&mut self, time: Duration) {
        self.now = self.now + time;
        let check = |_: &WriteInfo, write: &Write| match write.0 == self.gone {
            true => Err(OVERLOADED.into()),
            false => Ok(()),
        };
        let pacing = |region| pacing(self.is_throttled, region);
        for (write, decision) in self.queue.poll(self.now, self.disk, pacing, check) {
            match decision {
                Decision::Start(ticket) => self.started.push((write, ticket)),
                Decision::Refuse(_) => self.refused.push(write),
                Decision::Done => self.done.push(write),
            }
        }
    }

    fn finish(&mut self, ticket: Ticket) -> Vec<Write> {
        let copies = self.queue.finish(ticket, Ending::default(), self.now);
        self.wait(Duration::ZERO);
        copies
    }

    fn started(&self) -> Vec<&str> {
        self.started.iter().map(|(write, _)| write.0).collect()
    }

    fn refused(&self) -> Vec<&str> {
        self.refused.iter().map(|write| write.0).collect()
    }
}

#[test]
fn clients_get_equal_bytes_and_a_light_one_does_not_wait() {
    let (mut script, first) = Script::full();
    (0..9).for_each(|_| script.send("big", write(1, 64 * KIB)));
    (0..9).for_each(|_| script.send("half", write(1, 32 * KIB)));
    script.send("light", write(1, 100));
    assert_eq!(script.started(), ["light"]);
    script.finish(first);
    assert_eq!(script.started()[1..], ["big", "half", "half", "big", "half", "half"]);
}

#[test]
fn a_caller_gains_nothing_from_more_connections() {
    let (mut script, first) = Script::full();
    for client in ["a/1", "a/2", "a/3", "b/1"] {
        (0..9).for_each(|_| script.send(client, write(1, 32 * KIB)));
    }
    script.finish(first);
    assert_eq!(script.started(), ["a/1", "b/1", "a/2", "b/1", "a/3", "b/1", "a/1", "b/1"]);
}

#[test]
fn urgent_writes_go_first_but_only_within_their_share() {
    let (mut script, first) = Script::full();
    script.is_throttled = true;
    let commit = WriteInfo { is_urgent: true, ..write(1, window::INITIAL_BYTES / 2) };
    (0..9).for_each(|_| script.send("put", write(1, window::INITIAL_BYTES)));
    (0..9).for_each(|_| script.send("commit", commit));
    let marked = Waiter { is_urgent: true, ..waiter("renewal", script.now) };
    script.send_as("renewal", marked, write(1, 8 * KIB));
    assert_eq!(script.started(), ["commit"; 2]);
    script.finish(first);
    script.finish(script.started[0].1);
    assert_eq!(script.started()[2..], ["put", "renewal", "commit"]);
}

#[test]
fn a_gateways_write_that_returns_precedes_the_later_calls_of_its_client() {
    let (mut script, first) = Script::full();
    for (name, rank) in [("later", 2), ("earlier", 1)] {
        script.send_as(name, Waiter { rank, ..waiter("a", script.now) }, write(1, 8 * KIB));
    }
    script.finish(first);
    assert_eq!(script.started(), ["earlier", "later"]);
}

#[test]
fn throttled_writes_are_shared_fairly_and_delay_no_other_region() {
    let mut script = Script::new();
    script.is_throttled = true;
    for client in ["a/1", "a/2", "a/3", "b/1"] {
        (0..200).for_each(|_| script.send(client, write(1, 64 * KIB)));
    }
    let mut started = Vec::new();
    for _ in 0..100 {
        script.send("a/1", write(2, 8 * KIB));
        script.wait(SWEEP_INTERVAL);
        while let Some((write, ticket)) = script.started.pop() {
            started.push(write.0);
            script.finish(ticket);
        }
    }
    // 2 MiB/s for 5 s, and a burst at the start.
    let of_b = started.iter().filter(|it| **it == "b/1").count();
    assert!((260..266).contains(&started.len()) && (78..83).contains(&of_b), "{of_b}: {started:?}");
    assert_eq!(script.queue.waiting().0, 900 - started.len());

    script.is_throttled = false;
    script.wait(MS);
    assert_eq!(script.started.len(), 4);
}

#[test]
fn a_light_client_does_not_wait_after_the_reserve_has_shrunk() {
    let mut script = Script::new();
    script.send("heavy", write(1, 4 << 20));
    (0..2).for_each(|_| script.send("heavy", write(1, window::INITIAL_BYTES)));
    script.send("heavy", write(1, 4 * KIB));
    script.send("heavy", write(1, 4 * KIB - 200));
    script.finish(script.started[0].1);
    script.send("heavy", write(1, 100));
    script.send("light", write(1, 100));
    assert_eq!(script.started(), ["heavy", "heavy", "heavy", "heavy", "light"]);
}

#[test]
fn a_light_client_that_has_exceeded_the_reserve_uses_it_again_once_it_is_free() {
    let (mut script, _) = Script::full();
    (0..9).for_each(|_| script.send("busy", write(1, 3 * KIB)));
    (0..3).for_each(|_| script.send("light", write(1, 3 * KIB / 2)));
    assert_eq!(script.started(), ["busy", "light"]);

    for (_, ticket) in std::mem::take(&mut script.started) {
        script.finish(ticket);
    }
    script.wait(SWEEP_INTERVAL);
    assert_eq!(script.started(), ["light", "light"]);
}

#[test]
fn a_large_write_does_not_wait_for_as_many_bytes_of_others() {
    let (mut script, first) = Script::full();
    (0..99).for_each(|_| script.send("busy", write(1, 16 * KIB)));
    script.send("large", write(1, 8 << 20));
    script.finish(first);
    assert_eq!(script.started(), ["busy", "busy", "large"]);
}

#[test]
fn a_client_that_is_refused_before_its_turn_returns_to_its_place() {
    let (mut script, first) = Script::full();
    for client in ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"] {
        (0..9).for_each(|_| script.send(client, write(1, 16 * KIB)));
    }
    script.send("hurried", write(1, 1 << 20));
    script.finish(first);
    script.gone = "hurried";
    script.wait(SWEEP_INTERVAL);
    assert_eq!(script.refused(), ["hurried"]);
    script.gone = "";
    script.send("hurried", write(1, 1 << 20));
    for (_, ticket) in std::mem::take(&mut script.started) {
        script.finish(ticket);
    }
    assert_eq!(script.started().last(), Some(&"hurried"));
}

#[test]
fn after_a_huge_write_only_light_ones_start_until_the_disk_has_caught_up() {
    for catches_up in [true, false] {
        let mut script = Script::new();
        script.disk =
            DiskState { writing_since: Some(script.now), has_backlog: true, ..script.disk };
        (0..2).for_each(|_| script.send("heavy", write(1, 8 << 20)));
        script.wait(BEHIND);
        script.queue.finish(script.started[0].1, applied(BEHIND), script.now);
        script.send("light", write(1, 64 * KIB));
        assert_eq!(script.started(), ["heavy", "light"]);
        script.disk.has_backlog = !catches_up;
        script.wait(if catches_up { MS } else { BEHIND * DRAIN_FACTOR });
        assert_eq!(script.started(), ["heavy", "light", "heavy"]);
    }
}

#[test]
fn a_copy_replaces_a_waiting_write_and_joins_a_running_one() {
    let (mut script, first) = Script::full();
    let identity = Some(WriteIdentity { sequence: 1, digest: 7 });
    let info = WriteInfo { identity, ..write(1, 8 * KIB) };
    script.send("original", info);
    script.send("later", write(1, 8 * KIB));
    script.send("second", info);
    script.finish(first);
    script.send("third", info);
    assert_eq!((script.refused(), script.started()), (vec!["original"], vec!["second", "later"]));
    assert_eq!(script.finish(script.started[0].1), [("third", script.now)]);
    assert!(!script.queue.needs_poll() && script.queue.places.is_empty());
}

#[test]
fn a_copy_of_a_slow_write_that_has_succeeded_does_not_start() {
    let failed = Ending::default();
    let cases = [
        (1, applied(MS), RESEND_AGE),
        (0, applied(MS), RESEND_AGE),
        (1, failed, RESEND_AGE),
        (1, applied(MS), MS),
    ];
    let outcomes = cases.map(|(sequence, ending, wait)| {
        let (mut script, first) = Script::full();
        let identity = Some(WriteIdentity { sequence, digest: 7 });
        let info = WriteInfo { identity, ..write(1, 8 * KIB) };
        script.send("original", info);
        script.wait(wait);
        script.finish(first);
        script.queue.finish(script.started[0].1, ending, script.now);
        script.send("copy", info);
        (script.started.len(), script.done.len())
    });
    assert_eq!(outcomes, [(1, 1), (2, 0), (2, 0), (2, 0)]);
}

#[test]
fn only_the_latest_slow_writes_are_remembered() {
    let mut script = Script::new();
    let info = |sequence| WriteInfo {
        identity: Some(WriteIdentity { sequence, digest: 7 }),
        ..write(1, 100)
    };
    for sequence in 1..=REMEMBERED_WRITES as u64 + 1 {
        let ticket =
            script.queue.try_start(&info(sequence), &Pacing::default(), script.now).unwrap();
        script.now = script.now + RESEND_AGE;
        script.queue.finish(ticket, applied(MS), script.now);
    }
    script.send("forgotten", info(1));
    script.send("remembered", info(2));
    assert_eq!((script.started(), script.done.len()), (vec!["forgotten"], 1));
}

#[test]
fn a_large_write_is_not_overdue_while_its_followers_may_be_writing_it() {
    for (mib, follower_time) in [(1, MS * 1_000), (8, MAX_FOLLOWER_TIME)] {
        let mut script = Script::new();
        script.disk.time_per_mib = MS * 1_000;
        script.send("first", write(1, mib << 20));
        script.send("second", write(2, 1 << 20));
        script.wait(follower_time);
        assert_eq!(script.started(), ["first"]);
        script.wait(MIN_OVERDUE);
        assert_eq!(script.started(), ["first", "second"]);
    }
}

#[test]
fn abandoned_and_late_writes_never_start() {
    let (mut script, first) = Script::full();
    script.send("late", write(1, 8 * KIB));
    script.wait(TIMEOUT / 2);
    script.send("leaves", write(1, 8 * KIB));
    script.send("stays", write(1, 8 * KIB));
    script.wait(TIMEOUT * 2 / 5);
    script.gone = "leaves";
    script.finish(first);
    assert_eq!((script.refused(), script.started()), (vec!["late", "leaves"], vec!["stays"]));
}

#[test]
fn a_stuck_region_holds_up_only_itself_but_a_busy_disk_all() {
    let (mut script, first) = Script::full();
    script.send("client", write(1, 8 * KIB));
    script.send("client", write(2, 16 * KIB));
    script.disk.writing_since = Some(script.now);
    script.wait(MIN_OVERDUE * 10);
    assert_eq!(script.queue.waiting(), (2, 24 * KIB));
    script.disk.writing_since = None;
    script.wait(MIN_OVERDUE);
    assert_eq!(script.queue.waiting(), (1, 8 * KIB));
    script.finish(first);
    assert_eq!(script.started().len(), 2);
}

#[test]
fn the_heaviest_client_is_shed_and_named() {
    let (mut script, first) = Script::full();
    script.disk.writing_since = Some(script.now);
    (0..50).for_each(|_| script.send("heavy", write(1, 1 << 20)));
    (0..16).for_each(|_| script.send("modest", write(1, 1 << 20)));
    assert_eq!((script.refused.len(), script.queue.saturation(script.now)), (0, None));
    (0..30).for_each(|_| script.wait(SWEEP_INTERVAL));
    assert_eq!(script.refused(), ["heavy"; 2]);
    let client = "heavy".to_owned();
    let expected = Saturation { client, client_percent: 75, waiting_writes: 64, wait_ms: 1_500 };
    assert_eq!(script.queue.saturation(script.now), Some(expected));
    script.wait(TIMEOUT);
    script.finish(first);
    assert_eq!(script.queue.saturation(script.now), None);
}

/// Runs `writers` closed loops of 16 KiB for 20 s. Returns the MiB/s that they complete, and the
/// longest time in Raft after the first 2 s. No write may complete after its deadline.
fn run(writers: usize, disk_mib: u32, fsync: Duration, round_trip: Duration) -> (usize, Duration) {
    let (mut script, info) = (Script::new(), write(1, 16 * KIB));
    let (mut queued, mut logged, mut free_at) = (Vec::new(), VecDeque::new(), script.now);
    let (mut idle, mut completed, mut longest) = (writers, 0, Duration::ZERO);
    // The disk may have been faster before.
    let load = DiskLoad::default();
    load.record_probe(fsync.min(MS * 20), script.now);
    (0..8).for_each(|_| load.record_probe(fsync, script.now));
    script.queue.set_fixed_cost(load.fixed_cost());
    for millis in 0..20_000 {
        (0..std::mem::take(&mut idle)).for_each(|_| script.send("heavy", info));
        queued.extend(script.started.drain(..).map(|it| (it, script.now)));
        if script.now >= free_at {
            script.disk.writing_since = (!queued.is_empty()).then_some(script.now);
        }
        if script.disk.writing_since == Some(script.now) {
            free_at = script.now + fsync + MS * 1_000 * queued.len() as u32 / 64 / disk_mib;
            logged.extend(queued.drain(..).map(|it| (it, free_at)));
        }
        while let Some(&((((_, arrival), ticket), start), durable)) = logged.front()
            && script.now >= durable + round_trip
        {
            logged.pop_front();
            assert!(script.now.since(arrival) < TIMEOUT);
            script.queue.finish(ticket, applied(durable.since(start)), script.now);
            longest = if millis < 2_000 { Duration::ZERO } else { longest.max(script.now - start) };
            (idle, completed) = (idle + 1, completed + 1);
        }
        script.wait(MS);
        idle += script.refused.drain(..).count();
    }
    (completed / 64 / 20, longest)
}

#[test]
fn an_overloaded_disk_stays_busy_with_a_short_queue() {
    for (disk_mib, fsync) in [(4, MS), (40, MS), (40, MS * 20)] {
        let (mib, longest) = run(2_900, disk_mib, fsync, Duration::ZERO);
        assert!(mib * 4 >= disk_mib as usize * 3, "{mib} of {disk_mib} MiB/s");
        assert!(longest <= MS * 40 + fsync * 16, "{longest:?} at {disk_mib} MiB/s");
    }
}

#[test]
fn long_links_and_slow_fsyncs_get_a_large_window() {
    // Without a window, 512 writers would complete 8 MiB in about 160 ms.
    for (fsync, round_trip) in [(MS, MS * 150), (MS * 75, Duration::ZERO)] {
        let (mib, _) = run(512, 1_000, fsync, round_trip);
        assert!(mib >= 47, "{mib} MiB/s with {fsync:?} and {round_trip:?}");
    }
}
