//! The sender's side: whose turn it is, and what follows from how an attempt ended.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_proto::NodeId;

use super::{DeliveryOutcome, OutgoingSnapshot, SnapshotProgress, SnapshotSource};
use crate::multi_raft::{LeaderChange, MakeSnapshot};
use crate::time::Instant;

/// Jobs that may wait. Placement orders far fewer; beyond, Raft is told at once and asks again.
const CAPACITY: usize = 4_096;
/// Between two attempts of a broken transfer: the first, and the longest.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Raft asks again at once for what was not delivered; this long it is not told.
const COOLING: Duration = Duration::from_millis(500);

/// A job's place in the line: smaller ones go first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SendTicket(pub u64);

/// See the module. What happens goes in; what is to be done comes out of [`SendQueue::next`].
#[derive(Debug)]
pub struct SendQueue {
    places: usize,
    patience: Duration,
    incarnation: u64,
    tickets: u64,
    snapshots: u64,
    jobs: BTreeMap<SendTicket, SendJob>,
    /// Receivers that had no place: not to be asked before then.
    busy: BTreeMap<NodeId, Instant>,
    /// What follows from what has happened.
    tasks: VecDeque<SendTask>,
}

#[derive(Debug)]
struct SendJob {
    make: MakeSnapshot,
    state: SendState,
    /// Kept between two attempts.
    snapshot: Option<Box<OutgoingSnapshot>>,
    /// Attempts since the receiver last took a chunk.
    attempts: u32,
    /// When it last took one; `None` where it never did.
    progress: Option<Instant>,
    /// Bytes that have left, and roughly how many there are.
    bytes: (u64, u64),
    /// How often the receiver has answered that it is busy with others.
    answers: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum SendState {
    Waiting { until: Instant },
    Running,
}

/// What is to be done about a snapshot that is to be sent.
#[derive(Debug)]
pub enum SendTask {
    /// Its turn has come: its data is to be read, for [`SendQueue::snapshot_taken`].
    TakeSnapshot(SendTicket, MakeSnapshot),
    /// Call the receiver and send it this; [`SendQueue::ended`] hears how that ended.
    Call(SendTicket, MakeSnapshot, Box<OutgoingSnapshot>),
    /// Nobody wants it sent any more: its call is to end, if there is one.
    Stop(SendTicket),
    /// Raft is to hear whether it was delivered, once so long has passed.
    Tell(MakeSnapshot, bool, Duration),
}

impl SendQueue {
    /// `patience`: how long a broken transfer may make no progress. `incarnation` differs from that
    /// of every other start of any process.
    pub fn new(places: usize, patience: Duration, incarnation: u64) -> Self {
        Self {
            places,
            patience,
            incarnation,
            tickets: 0,
            snapshots: 0,
            jobs: BTreeMap::new(),
            busy: BTreeMap::new(),
            tasks: VecDeque::new(),
        }
    }

    /// So many at once from now on; those under way go on.
    pub fn set_places(&mut self, places: usize) {
        self.places = places;
    }

    /// Raft wants a snapshot sent. It overtakes one for the same receiver.
    pub fn ask(&mut self, make: MakeSnapshot) {
        let before = self.jobs.len();
        self.stop(|job| job.make.group == make.group && job.make.to == make.to);
        if before == self.jobs.len() && before >= CAPACITY {
            return self.tasks.push_back(SendTask::Tell(make, false, Duration::ZERO));
        }
        self.tickets += 1;
        let job = SendJob {
            make,
            state: SendState::Waiting { until: Instant::default() },
            snapshot: None,
            attempts: 0,
            progress: None,
            bytes: (0, 0),
            answers: 0,
        };
        self.jobs.insert(SendTicket(self.tickets), job);
    }

    /// Leadership of a group changed: what earlier terms wanted sent, or this one where its leader
    /// has stepped down, is not wanted any more.
    pub fn leader_changed(&mut self, change: &LeaderChange) {
        let LeaderChange { group, term, is_local, .. } = *change;
        self.stop(|job| {
            job.make.group == group
                && (job.make.term < term || (job.make.term == term && !is_local))
        });
    }

    fn stop(&mut self, unwanted: impl Fn(&SendJob) -> bool) {
        let tasks = &mut self.tasks;
        self.jobs.retain(|ticket, job| {
            let stays = !unwanted(job);
            if !stays && job.state == SendState::Running {
                tasks.push_back(SendTask::Stop(*ticket));
            }
            stays
        });
    }

    /// The data was read that [`SendTask::TakeSnapshot`] asked for; `None`: there is nothing to
    /// send.
    pub fn snapshot_taken(&mut self, ticket: SendTicket, source: Option<SnapshotSource>) {
        let Some(source) = source else {
            self.jobs.remove(&ticket);
            return;
        };
        // It may have been overtaken meanwhile.
        let Some(job) = self.jobs.get(&ticket) else { return };
        self.snapshots += 1;
        let snapshot = OutgoingSnapshot::new(&job.make, self.incarnation, self.snapshots, source);
        self.tasks.push_back(SendTask::Call(ticket, job.make.clone(), Box::new(snapshot)));
    }

    /// The receiver has given it a place, or took a chunk: so many bytes have left, of about so many.
    pub fn progressed(&mut self, ticket: SendTicket, bytes: (u64, u64), now: Instant) {
        if let Some(job) = self.jobs.get_mut(&ticket) {
            job.attempts = 0;
            job.progress = Some(now);
            job.bytes = bytes;
        }
    }

    /// A call ended. `snapshot`: what it was to deliver, where that is still there. True where the
    /// job keeps its turn and is gone on with.
    pub fn ended(
        &mut self,
        ticket: SendTicket,
        outcome: &DeliveryOutcome,
        snapshot: Option<Box<OutgoingSnapshot>>,
        now: Instant,
    ) -> bool {
        // Nobody waits any more for one that was stopped.
        let Some(job) = self.jobs.get_mut(&ticket) else { return false };
        let is_patient = job.progress.map(|at| now.since(at) < self.patience);
        let wait = match outcome {
            DeliveryOutcome::Busy(wait) => {
                self.busy.insert(job.make.node, now + *wait);
                job.answers += 1;
                Some(*wait).filter(|_| is_patient != Some(false))
            }
            DeliveryOutcome::Broken(_) => {
                let wait = BACKOFF.0 * 2_u32.saturating_pow(job.attempts.min(16));
                job.attempts += 1;
                // One that had not begun, or that cannot be gone on with, is Raft's to ask for again.
                Some(wait.min(BACKOFF.1)).filter(|_| is_patient == Some(true) && snapshot.is_some())
            }
            DeliveryOutcome::Delivered | DeliveryOutcome::Refused(_) => None,
        };
        if let Some(wait) = wait {
            job.state = SendState::Waiting { until: now + wait };
            // Where nothing was received yet a newer one is as good, and this one would hold back
            // the engine meanwhile.
            job.snapshot = snapshot.filter(|_| job.progress.is_some());
            return true;
        }
        if let Some(SendJob { make, .. }) = self.jobs.remove(&ticket) {
            let delivered = *outcome == DeliveryOutcome::Delivered;
            let wait = if delivered { Duration::ZERO } else { COOLING };
            self.tasks.push_back(SendTask::Tell(make, delivered, wait));
        }
        false
    }

    /// What is to be done now: what follows from what has happened, then the jobs for which there is
    /// a place, by turn.
    pub fn next(&mut self, now: Instant) -> Option<SendTask> {
        if let Some(task) = self.tasks.pop_front() {
            return Some(task);
        }
        self.busy.retain(|_, until| *until > now);
        if self.running() >= self.places {
            return None;
        }
        let (ticket, job) = self.jobs.iter_mut().find(|(_, job)| match job.state {
            SendState::Waiting { until } => until <= now && !self.busy.contains_key(&job.make.node),
            SendState::Running => false,
        })?;
        job.state = SendState::Running;
        Some(match job.snapshot.take() {
            Some(snapshot) => SendTask::Call(*ticket, job.make.clone(), snapshot),
            None => SendTask::TakeSnapshot(*ticket, job.make.clone()),
        })
    }

    /// When [`SendQueue::next`] may have something that it has not now; `None`: not before something
    /// happens.
    pub fn next_time(&self) -> Option<Instant> {
        if self.running() >= self.places {
            return None;
        }
        let waits = |job: &SendJob| match job.state {
            SendState::Waiting { until } => {
                let busy = self.busy.get(&job.make.node).copied().unwrap_or_default();
                Some(until.max(busy))
            }
            SendState::Running => None,
        };
        self.jobs.values().filter_map(waits).min()
    }

    fn running(&self) -> usize {
        self.jobs.values().filter(|job| job.state == SendState::Running).count()
    }

    /// All jobs, by turn.
    pub fn list(&self) -> Vec<SnapshotProgress> {
        let mut ahead = 0_u64;
        let shown = |job: &SendJob| {
            let (bytes, total) = job.bytes;
            let queue = ahead.wrapping_add(job.answers);
            ahead = ahead.wrapping_add(bytes).wrapping_add(1);
            SnapshotProgress {
                group: job.make.group,
                peer: job.make.to,
                node: job.make.node,
                sending: true,
                running: job.state == SendState::Running,
                bytes,
                total_bytes: total.max(bytes),
                queue,
            }
        };
        self.jobs.values().map(shown).collect()
    }
}

#[cfg(test)]
#[path = "sending_tests.rs"]
mod tests;
