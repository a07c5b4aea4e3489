//! The queue of outgoing snapshots: schedules transfers and decides on retries.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_proto::NodeId;
use quorate_proto::backoff::Backoff;

use super::{DeliveryOutcome, OutgoingSnapshot, SnapshotProgress, SnapshotSource};
use crate::api::{LeaderChange, SnapshotRequest};
use crate::time::Instant;

/// Maximum number of jobs, far more than placement schedules. Further requests fail immediately,
/// and Raft repeats them.
const CAPACITY: usize = 4_096;
/// Backoff between the attempts of an interrupted transfer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// Delay before a failure is reported to Raft, which would otherwise retry in a tight loop.
const FAILURE_REPORT_DELAY: Duration = Duration::from_millis(500);

/// Identifies a job and gives its queue position. Lower values go first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SendTicket(pub u64);

/// The queue of outgoing snapshots. Methods report events, and [`SendQueue::next`] returns tasks.
#[derive(Debug)]
pub struct SendQueue {
    slots: usize,
    resume_timeout: Duration,
    incarnation: u64,
    last_ticket: u64,
    snapshots_taken: u64,
    jobs: BTreeMap<SendTicket, SendJob>,
    /// Busy receivers, and the earliest time to retry each.
    busy_until: BTreeMap<NodeId, Instant>,
    /// Tasks that are ready to be returned.
    tasks: VecDeque<SendTask>,
}

#[derive(Debug)]
struct SendJob {
    request: SnapshotRequest,
    state: SendState,
    /// The snapshot, kept here between attempts.
    snapshot: Option<Box<OutgoingSnapshot>>,
    /// Failed attempts since the last progress.
    attempts: u32,
    /// The time of the last progress, if any.
    last_progress_at: Option<Instant>,
    /// Bytes sent, and the estimated total.
    bytes: (u64, u64),
    /// Number of busy responses from the receiver.
    busy_responses: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum SendState {
    Waiting { until: Instant },
    Running,
}

/// An action for the caller of [`SendQueue::next`] to perform.
#[derive(Debug)]
pub enum SendTask {
    /// Take the snapshot and pass it to [`SendQueue::snapshot_taken`].
    TakeSnapshot(SendTicket, SnapshotRequest),
    /// Send the snapshot, and report the outcome to [`SendQueue::on_call_ended`].
    Call(SendTicket, SnapshotRequest, Box<OutgoingSnapshot>),
    /// Cancel the job's RPC, if there is one.
    Stop(SendTicket),
    /// After the delay, report to Raft whether the snapshot was delivered.
    Report(SnapshotRequest, bool, Duration),
}

impl SendQueue {
    /// Allows `slots` concurrent transfers. An interrupted one fails after `resume_timeout` without
    /// progress. `incarnation` must differ from that of every other run of any process.
    pub fn new(slots: usize, resume_timeout: Duration, incarnation: u64) -> Self {
        Self {
            slots,
            resume_timeout,
            incarnation,
            last_ticket: 0,
            snapshots_taken: 0,
            jobs: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            tasks: VecDeque::new(),
        }
    }

    /// Sets the maximum number of concurrent transfers. Running ones continue.
    pub fn set_slots(&mut self, slots: usize) {
        self.slots = slots;
    }

    /// Queues a request from Raft. It supersedes any earlier one for the same receiver.
    pub fn enqueue(&mut self, request: SnapshotRequest) {
        let before = self.jobs.len();
        self.stop(|job| job.request.group == request.group && job.request.to == request.to);
        if before == self.jobs.len() && before >= CAPACITY {
            return self.tasks.push_back(SendTask::Report(request, false, Duration::ZERO));
        }
        self.last_ticket += 1;
        let job = SendJob {
            request,
            state: SendState::Waiting { until: Instant::default() },
            snapshot: None,
            attempts: 0,
            last_progress_at: None,
            bytes: (0, 0),
            busy_responses: 0,
        };
        self.jobs.insert(SendTicket(self.last_ticket), job);
    }

    /// Cancels a group's jobs of earlier terms, and those of this term if the local leader has
    /// stepped down.
    pub fn leader_changed(&mut self, change: &LeaderChange) {
        let LeaderChange { group, term, is_local, .. } = *change;
        self.stop(|job| {
            job.request.group == group
                && (job.request.term < term || (job.request.term == term && !is_local))
        });
    }

    fn stop(&mut self, should_stop: impl Fn(&SendJob) -> bool) {
        let tasks = &mut self.tasks;
        self.jobs.retain(|ticket, job| {
            let keep = !should_stop(job);
            if !keep && job.state == SendState::Running {
                tasks.push_back(SendTask::Stop(*ticket));
            }
            keep
        });
    }

    /// Supplies the snapshot for a [`SendTask::TakeSnapshot`]. `None` drops the job.
    pub fn snapshot_taken(&mut self, ticket: SendTicket, source: Option<SnapshotSource>) {
        let Some(source) = source else {
            self.jobs.remove(&ticket);
            return;
        };
        // The job may have been superseded meanwhile.
        let Some(job) = self.jobs.get(&ticket) else { return };
        self.snapshots_taken += 1;
        let snapshot =
            OutgoingSnapshot::new(&job.request, self.incarnation, self.snapshots_taken, source);
        self.tasks.push_back(SendTask::Call(ticket, job.request.clone(), Box::new(snapshot)));
    }

    /// Records that the receiver admitted the job or accepted a chunk. `bytes` is (sent, total).
    pub fn record_progress(&mut self, ticket: SendTicket, bytes: (u64, u64), now: Instant) {
        if let Some(job) = self.jobs.get_mut(&ticket) {
            job.attempts = 0;
            job.last_progress_at = Some(now);
            job.bytes = bytes;
        }
    }

    /// Handles the end of an RPC. `snapshot` is the job's snapshot, if it is still available.
    /// Returns true if the job keeps its queue position and will be retried.
    pub fn on_call_ended(
        &mut self,
        ticket: SendTicket,
        outcome: &DeliveryOutcome,
        snapshot: Option<Box<OutgoingSnapshot>>,
        now: Instant,
    ) -> bool {
        // The job was cancelled.
        let Some(job) = self.jobs.get_mut(&ticket) else { return false };
        let is_resumable = job.last_progress_at.map(|at| now.since(at) < self.resume_timeout);
        let wait = match outcome {
            DeliveryOutcome::Busy(wait) => {
                self.busy_until.insert(job.request.node, now + *wait);
                job.busy_responses += 1;
                (is_resumable != Some(false)).then_some(*wait)
            }
            DeliveryOutcome::Interrupted(_) => {
                let wait = BACKOFF.delay(job.attempts);
                job.attempts += 1;
                // If the transfer never started or cannot be resumed, Raft must request it again.
                (is_resumable == Some(true) && snapshot.is_some()).then_some(wait)
            }
            DeliveryOutcome::Delivered | DeliveryOutcome::Refused(_) => None,
        };
        if let Some(wait) = wait {
            job.state = SendState::Waiting { until: now + wait };
            // If the receiver has not admitted the job yet, drop the snapshot, which pins engine
            // data. The retry takes a newer one.
            job.snapshot = snapshot.filter(|_| job.last_progress_at.is_some());
            return true;
        }
        if let Some(SendJob { request, .. }) = self.jobs.remove(&ticket) {
            let delivered = *outcome == DeliveryOutcome::Delivered;
            let wait = if delivered { Duration::ZERO } else { FAILURE_REPORT_DELAY };
            self.tasks.push_back(SendTask::Report(request, delivered, wait));
        }
        false
    }

    /// Returns the next task: pending ones first, then the first due job if a slot is free.
    pub fn next(&mut self, now: Instant) -> Option<SendTask> {
        if let Some(task) = self.tasks.pop_front() {
            return Some(task);
        }
        self.busy_until.retain(|_, until| *until > now);
        if self.running() >= self.slots {
            return None;
        }
        let (ticket, job) = self.jobs.iter_mut().find(|(_, job)| match job.state {
            SendState::Waiting { until } => {
                until <= now && !self.busy_until.contains_key(&job.request.node)
            }
            SendState::Running => false,
        })?;
        job.state = SendState::Running;
        Some(match job.snapshot.take() {
            Some(snapshot) => SendTask::Call(*ticket, job.request.clone(), snapshot),
            None => SendTask::TakeSnapshot(*ticket, job.request.clone()),
        })
    }

    /// Returns when [`SendQueue::next`] may next have a task, or `None` if only an event can cause
    /// one.
    pub fn next_time(&self) -> Option<Instant> {
        if self.running() >= self.slots {
            return None;
        }
        let due_time = |job: &SendJob| match job.state {
            SendState::Waiting { until } => {
                let busy = self.busy_until.get(&job.request.node).copied().unwrap_or_default();
                Some(until.max(busy))
            }
            SendState::Running => None,
        };
        self.jobs.values().filter_map(due_time).min()
    }

    fn running(&self) -> usize {
        self.jobs.values().filter(|job| job.state == SendState::Running).count()
    }

    /// Returns all jobs in queue order.
    pub fn list(&self) -> Vec<SnapshotProgress> {
        let mut ahead = 0_u64;
        let to_progress = |job: &SendJob| {
            let (bytes, total) = job.bytes;
            let queue = ahead.wrapping_add(job.busy_responses);
            ahead = ahead.wrapping_add(bytes).wrapping_add(1);
            SnapshotProgress {
                group: job.request.group,
                peer: job.request.to,
                node: job.request.node,
                sending: true,
                running: job.state == SendState::Running,
                bytes,
                total_bytes: total.max(bytes),
                queue_progress: queue,
            }
        };
        self.jobs.values().map(to_progress).collect()
    }
}

#[cfg(test)]
#[path = "sending_tests.rs"]
mod tests;
