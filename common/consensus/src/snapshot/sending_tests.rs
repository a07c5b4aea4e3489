//! Tests the sender's scheduling and retries.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_engine::{Engine, MemoryEngine};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Term};

use super::{DeliveryOutcome, OutgoingSnapshot, SendQueue, SendTask, SendTicket, SnapshotSource};
use crate::api::{LeaderChange, SnapshotRequest};
use crate::time::Instant;

const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

/// Returns a request for a snapshot of `group` to its peer on `node`.
fn request(group: u64, node: u64, term: u64) -> SnapshotRequest {
    SnapshotRequest {
        group: RegionId(group),
        from: PeerId(1),
        to: PeerId(node),
        node: NodeId(node),
        term: Term(term),
        min_index: LogIndex(7),
        is_needed: false,
    }
}

fn source() -> SnapshotSource {
    SnapshotSource {
        index: LogIndex(40),
        term: Term(6),
        members: Vec::new(),
        start: Bytes::new(),
        end: Bytes::new(),
        state: Bytes::new(),
        local_state: Bytes::new(),
        reader: MemoryEngine::new().snapshot(),
    }
}

/// A fake sender that drives a [`SendQueue`].
struct Sender {
    queue: SendQueue,
    snapshots: BTreeMap<u64, Box<OutgoingSnapshot>>,
}

impl Sender {
    /// Creates a sender with a request for each (group, node).
    fn new(slots: usize, wanted: &[(u64, u64)]) -> Self {
        let mut queue = SendQueue::new(slots, RESUME_TIMEOUT, 0x2a);
        wanted.iter().for_each(|(group, node)| queue.enqueue(request(*group, *node, 6)));
        Self { queue, snapshots: BTreeMap::new() }
    }

    /// Executes the tasks due at `millis` and describes them. `r1 #2` means that group 1 sends the
    /// second snapshot that this sender took, so a repeated number means the same snapshot.
    fn work(&mut self, millis: u64) -> String {
        let mut descriptions = Vec::new();
        while let Some(task) = self.queue.next(at(millis)) {
            descriptions.push(match task {
                SendTask::TakeSnapshot(ticket, _) => {
                    self.queue.snapshot_taken(ticket, Some(source()));
                    continue;
                }
                SendTask::Call(ticket, request, snapshot) => {
                    let id = snapshot.message.snapshot.as_ref().unwrap().id.clone();
                    self.snapshots.insert(ticket.0, snapshot);
                    format!("{} #{}", request.group, id.rsplit_once('-').unwrap().1)
                }
                SendTask::Stop(ticket) => format!("stop {}", ticket.0),
                SendTask::Report(request, true, _) => format!("{} delivered", request.group),
                SendTask::Report(request, false, wait) => {
                    format!("{} not delivered, reported after {}", request.group, wait.as_millis())
                }
            });
        }
        descriptions.join(", ")
    }

    /// Ends the RPC of a ticket. Returns true if it will be retried.
    fn end(&mut self, ticket: u64, outcome: &DeliveryOutcome, millis: u64) -> bool {
        let snapshot = self.snapshots.remove(&ticket);
        self.queue.on_call_ended(SendTicket(ticket), outcome, snapshot, at(millis))
    }

    fn record_progress(&mut self, ticket: u64, millis: u64) {
        self.queue.record_progress(SendTicket(ticket), (100, 1_000), at(millis));
    }
}

fn busy() -> DeliveryOutcome {
    DeliveryOutcome::Busy(Duration::from_millis(500))
}

fn interrupted() -> DeliveryOutcome {
    DeliveryOutcome::Interrupted("cut".to_owned())
}

#[test]
fn two_transfers_run_concurrently_and_the_rest_queue() {
    let mut sender = Sender::new(2, &[(1, 4), (2, 5), (3, 4), (4, 5)]);
    assert_eq!(sender.work(0), "r1 #1, r2 #2");
    assert_eq!(sender.queue.next_time(), None, "no slot is free");
    sender.end(2, &DeliveryOutcome::Delivered, 0);
    assert_eq!(sender.work(0), "r2 delivered, r3 #3");
    sender.end(1, &DeliveryOutcome::Refused("no member".to_owned()), 0);
    assert_eq!(sender.work(0), "r1 not delivered, reported after 500, r4 #4");
}

#[test]
fn a_rejected_job_keeps_its_place_in_the_queue() {
    let mut sender = Sender::new(2, &[(1, 4), (2, 4), (3, 5), (4, 5)]);
    assert_eq!(sender.work(1_000), "r1 #1, r2 #2");
    // Node 4 is busy. Its snapshots wait while the others proceed.
    assert!(sender.end(1, &busy(), 1_000));
    assert_eq!(sender.work(1_000), "r3 #3");
    assert!(sender.end(2, &busy(), 1_100));
    let queue_counters: Vec<u64> =
        sender.queue.list().iter().map(|transfer| transfer.queue_progress).collect();
    assert_eq!(queue_counters, [1, 2, 2, 3], "a busy response must change `queue_progress`");
    assert_eq!(sender.work(1_100), "r4 #4");
    sender.end(3, &DeliveryOutcome::Delivered, 1_200);
    assert_eq!(sender.work(1_500), "r3 delivered", "node 4 was still busy at 1100 ms");
    assert_eq!(sender.queue.next_time(), Some(at(1_600)));
    // The first job is still first, although others were queued since. The receiver has no chunk of
    // the first snapshot, so there is nothing to resume and the sender takes a new snapshot.
    sender.queue.enqueue(request(5, 5, 6));
    sender.end(4, &DeliveryOutcome::Delivered, 1_600);
    assert_eq!(sender.work(1_600), "r4 delivered, r1 #5, r2 #6");
}

#[test]
fn an_interrupted_transfer_backs_off_until_it_times_out() {
    let mut sender = Sender::new(1, &[(1, 4), (2, 5)]);
    assert_eq!(sender.work(0), "r1 #1");
    sender.record_progress(1, 1_000);
    assert!(sender.end(1, &interrupted(), 2_000));
    // Meanwhile another job uses the slot.
    assert_eq!(sender.work(2_000), "r2 #2");
    assert_eq!(sender.work(2_100), "");
    sender.end(2, &DeliveryOutcome::Delivered, 2_100);
    assert_eq!(sender.work(2_099), "r2 delivered");
    let (mut now, mut waits) = (2_000, Vec::new());
    loop {
        let due = sender.queue.next_time().unwrap().0 / 1_000_000;
        waits.push(due - now);
        now = due;
        assert_eq!(sender.work(now), "r1 #1", "every attempt sends the same snapshot");
        if !sender.end(1, &interrupted(), now) {
            break;
        }
    }
    assert_eq!(waits[..6], [100, 200, 400, 800, 1_600, 2_000]);
    assert!((61_000..63_000).contains(&now), "given up at {now}");
    assert_eq!(sender.work(now), "r1 not delivered, reported after 500");
    assert_eq!(sender.queue.next_time(), None);
}

#[test]
fn progress_resets_the_timeout() {
    let mut sender = Sender::new(1, &[(1, 4)]);
    for minute in 0..10 {
        let now = minute * 59_000;
        assert_eq!(sender.work(now), "r1 #1");
        sender.record_progress(1, now);
        assert!(sender.end(1, &interrupted(), now + 10));
        assert_eq!(sender.queue.next_time(), Some(at(now + 110)), "the backoff is reset");
    }
    assert_eq!(sender.work(600_000), "r1 #1");
    assert!(!sender.end(1, &busy(), 700_000), "a busy response must not extend the timeout");
}

#[test]
fn a_transfer_that_cannot_resume_is_reported_to_raft() {
    let mut sender = Sender::new(1, &[(1, 4), (2, 4)]);
    assert_eq!(sender.work(0), "r1 #1");
    assert!(!sender.end(1, &interrupted(), 10), "an unstarted transfer must not be retried");
    assert_eq!(sender.work(10), "r1 not delivered, reported after 500, r2 #2");
    sender.record_progress(2, 20);
    sender.snapshots.clear();
    assert!(!sender.end(2, &interrupted(), 30), "a job without its snapshot must not be retried");
    assert_eq!(sender.work(30), "r2 not delivered, reported after 500");
}

#[test]
fn a_newer_request_supersedes_the_old_one() {
    let mut sender = Sender::new(1, &[(1, 4), (2, 5)]);
    assert_eq!(sender.work(0), "r1 #1");
    sender.queue.enqueue(request(1, 4, 7));
    // It is a new transfer, at the end of the queue.
    assert_eq!(sender.work(0), "stop 1, r2 #2");
    // The old transfer's outcome is ignored.
    assert!(!sender.end(1, &DeliveryOutcome::Delivered, 0));
    assert_eq!(sender.work(0), "");
    sender.end(2, &DeliveryOutcome::Delivered, 0);
    assert_eq!(sender.work(0), "r2 delivered, r1 #3");
}

#[test]
fn a_deposed_leader_sends_no_snapshots() {
    let mut sender = Sender::new(2, &[(1, 4), (1, 5), (2, 4)]);
    assert_eq!(sender.work(0), "r1 #1, r1 #2");
    let mut change = |group, term, is_local| {
        let (group, term) = (RegionId(group), Term(term));
        sender.queue.leader_changed(&LeaderChange { group, term, leader: None, is_local });
        sender.work(0)
    };
    assert_eq!(change(1, 6, true), "", "the sender's own election cancels nothing");
    assert_eq!(change(2, 8, false), "", "a queued job has no RPC to cancel");
    assert_eq!(change(1, 6, false), "stop 1, stop 2");
    assert!(sender.queue.list().is_empty());
}

#[test]
fn a_job_ends_if_no_snapshot_is_taken() {
    let mut sender = Sender::new(1, &[(1, 4), (2, 4)]);
    let Some(SendTask::TakeSnapshot(ticket, _)) = sender.queue.next(at(0)) else { panic!() };
    sender.queue.snapshot_taken(ticket, None);
    assert_eq!(sender.work(0), "r2 #1");
}

#[test]
fn requests_beyond_the_queue_limit_are_rejected() {
    let mut sender = Sender::new(0, &[]);
    (0..4_096).for_each(|group| sender.queue.enqueue(request(group, 4, 6)));
    assert_eq!(sender.work(0), "");
    sender.queue.enqueue(request(9_999, 4, 6));
    assert_eq!(sender.work(0), "r9999 not delivered, reported after 0");
    sender.queue.enqueue(request(5, 4, 6));
    assert_eq!(sender.work(0), "", "a queued request may be replaced");
}

#[test]
fn no_two_transfers_have_the_same_name() {
    let name = |incarnation, number| {
        let snapshot = OutgoingSnapshot::new(&request(7, 9, 6), incarnation, number, source());
        let message = snapshot.message;
        assert_eq!((message.group, message.from_peer, message.to_peer, message.term), (7, 1, 9, 6));
        message.snapshot.unwrap().id
    };
    assert_eq!(name(0x2a, 1), "r7-p9-40-2a-1");
    assert_ne!(name(0x2a, 2), name(0x2a, 1));
    assert_ne!(name(0x2b, 1), name(0x2a, 1));
}
