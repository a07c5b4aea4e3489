//! The queued disk jobs of a worker, and the rules for when each may start.
//!
//! All log writes that are queued during a write are merged into one batch: this is the group
//! commit. Merging is also needed for safety. While an entry is being written, one leader may
//! overwrite it and the next may restore it. raft-rs compares only index and term, so it considers
//! the entry durable when the first write finishes. If the other two writes were separate, a crash
//! between them would lose the entry.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::WriteBatch;
use quorate_proto::RegionId;

use super::disk_job::{DiskJob, Lane};
use super::disk_load::{BEHIND, DiskLoad, LoadMark};
use crate::api::{ApplyTask, PersistTask};
use crate::time::Instant;

/// A write of this many bytes is not postponed, because its size dominates its cost.
const LARGE_WRITE_BYTES: usize = 64 << 10;
/// An entry that yields to log writes does so for at most this many times its own write time.
const YIELD_FACTOR: u32 = 2;

/// A queued job of the state machine. These start in order, except that applies overtake the jobs
/// that wait for an installation.
struct MachineJob<T> {
    job: DiskJob<T>,
    /// The log write that must be durable before the job starts.
    after_write: u64,
    /// Whether clients are waiting for the job.
    has_waiting_clients: bool,
}

/// Returns true if a task may be applied during an installation, which is always of another group.
/// A membership change would only wait for it, and block the lane. Rarer entries, such as splits,
/// do so, because only the state machine can recognise them.
fn runs_beside_install<T>(task: &ApplyTask<T>) -> bool {
    !task.entries.iter().any(|entry| entry.changes_members)
}

pub(super) struct DiskQueue<T> {
    /// The merged log writes that have not started, and the number of entries that each of their
    /// truncations removes.
    next_write: Option<(PersistTask, Vec<u64>)>,
    /// Whether `next_write` was postponed.
    is_postponed: bool,
    machine_jobs: VecDeque<MachineJob<T>>,
    /// The applies that yield to log writes, and until when.
    yielding: VecDeque<(ApplyTask<T>, Instant)>,
    /// The groups that this node leads. Their applies never yield, because all requests follow them.
    led_groups: BTreeSet<RegionId>,
    /// The numbers of the last queued and the last durable write.
    last_write: u64,
    written: u64,
    /// When the running job of each lane started.
    log_busy_since: Option<Instant>,
    machine_busy_since: Option<Instant>,
    install_busy_since: Option<Instant>,
    /// Bytes of log queued since the running job of the state machine started.
    bytes_during_machine_job: usize,
    pub(super) load: Arc<DiskLoad>,
    /// The load at the start of the running log write, and whether that write is synced.
    running_write: (LoadMark, bool),
    /// The bytes of the entries that are being applied.
    applying_bytes: usize,
    /// Whether this worker has written anything since its last fsync began.
    has_unsynced: bool,
}

impl<T> DiskQueue<T> {
    pub(super) fn new() -> Self {
        Self {
            next_write: None,
            is_postponed: false,
            machine_jobs: VecDeque::new(),
            yielding: VecDeque::new(),
            led_groups: BTreeSet::new(),
            last_write: 0,
            written: 0,
            log_busy_since: None,
            machine_busy_since: None,
            install_busy_since: None,
            bytes_during_machine_job: 0,
            load: Arc::default(),
            running_write: Default::default(),
            applying_bytes: 0,
            has_unsynced: false,
        }
    }

    pub(super) fn push_write(&mut self, persist: PersistTask, truncated: Vec<u64>) {
        assert_eq!(persist.number, self.last_write + 1, "a write was queued out of order");
        self.last_write = persist.number;
        self.load.record_queued(persist.batch.bytes());
        if self.machine_busy_since.is_some() {
            self.bytes_during_machine_job += persist.batch.bytes();
        }
        match &mut self.next_write {
            Some((queued, queued_truncated)) => {
                queued.number = persist.number;
                queued.sync |= persist.sync;
                queued.batch.append(persist.batch);
                queued_truncated.extend(truncated);
            }
            None => self.next_write = Some((persist, truncated)),
        }
    }

    /// Queues entries to apply. They are added to a queued apply batch with the same
    /// `has_waiting_clients`, unless another kind of job is queued after it. They may thus overtake
    /// other apply batches, which is safe because each group has at most one apply task queued or
    /// running.
    pub(super) fn push_apply(&mut self, tasks: Vec<ApplyTask<T>>, has_waiting_clients: bool) {
        if tasks.is_empty() {
            return;
        }
        for queued in self.machine_jobs.iter_mut().rev() {
            let DiskJob::Apply(batch) = &mut queued.job else { break };
            if queued.has_waiting_clients == has_waiting_clients {
                return batch.extend(tasks);
            }
        }
        let job = DiskJob::Apply(tasks);
        self.machine_jobs.push_back(MachineJob { job, after_write: 0, has_waiting_clients });
    }

    /// Queues entries that no client waits for. One that alone puts the disk behind yields to the
    /// disk's backlog, because the next fsync would have to write it before the appends that
    /// leaders are waiting for.
    pub(super) fn push_unawaited_apply(&mut self, mut tasks: Vec<ApplyTask<T>>, now: Instant) {
        let write_time = |task: &ApplyTask<T>| {
            let largest = task.entries.iter().map(|entry| entry.data.len()).max();
            self.load.time_for(largest.unwrap_or(0) as u64)
        };
        let yields = |task: &mut ApplyTask<T>| {
            write_time(task) >= BEHIND && !self.led_groups.contains(&task.group)
        };
        for task in tasks.extract_if(.., yields) {
            let until = now + write_time(&task) * YIELD_FACTOR;
            self.yielding.push_back((task, until));
        }
        self.push_apply(tasks, false);
    }

    /// Records whether this node leads a group.
    pub(super) fn set_leading(&mut self, group: RegionId, is_leading: bool) {
        match is_leading {
            true => self.led_groups.insert(group),
            false => self.led_groups.remove(&group),
        };
    }

    /// Queues a yielding apply that must not wait any longer, or the oldest if the disk has time.
    fn end_yield(&mut self, now: Instant) {
        if self.yielding.is_empty() {
            return;
        }
        let is_lane_idle = self.machine_busy_since.is_none() && self.machine_jobs.is_empty();
        let is_due = |(task, until): &(ApplyTask<T>, Instant)| {
            now >= *until || self.led_groups.contains(&task.group)
        };
        let due = self.yielding.iter().position(is_due);
        let next = due.or((is_lane_idle && !self.load.has_backlog()).then_some(0));
        if let Some((task, _)) = next.and_then(|at| self.yielding.remove(at)) {
            self.push_apply(vec![task], false);
        }
    }

    /// Queues a job of the state machine that does not depend on the log.
    pub(super) fn push(&mut self, job: DiskJob<T>) {
        self.push_after_applies(job, 0);
    }

    /// Queues a job of the state machine that rewrites Raft records. It starts after all earlier
    /// log writes are durable, so that none of them can overwrite its result.
    pub(super) fn push_after_writes(&mut self, job: DiskJob<T>) {
        self.push_after_applies(job, self.last_write);
    }

    fn push_after_applies(&mut self, job: DiskJob<T>, after_write: u64) {
        let yielding = self.yielding.drain(..).map(|(task, _)| task).collect();
        self.push_apply(yielding, false);
        self.machine_jobs.push_back(MachineJob { job, after_write, has_waiting_clients: false });
    }

    /// Cancels the queued removal of a received snapshot's staged file.
    pub(super) fn keep_staged(&mut self, id: &str) {
        self.machine_jobs.retain(|queued| !matches!(&queued.job, DiskJob::Discard(it) if it == id));
    }

    /// Returns the position of the state machine's job that may start now, or of which a part may.
    fn startable_machine_job(&self) -> Option<usize> {
        if self.machine_busy_since.is_some() {
            return None;
        }
        if self.install_busy_since.is_none() {
            return (self.machine_jobs.front()?.after_write <= self.written).then_some(0);
        }
        self.machine_jobs.iter().position(|queued| {
            matches!(&queued.job, DiskJob::Apply(tasks) if tasks.iter().any(runs_beside_install))
        })
    }

    fn take_machine_job(&mut self) -> Option<DiskJob<T>> {
        let at = self.startable_machine_job()?;
        if self.install_busy_since.is_some()
            && let DiskJob::Apply(tasks) = &mut self.machine_jobs[at].job
            && !tasks.iter().all(runs_beside_install)
        {
            return Some(DiskJob::Apply(
                tasks.extract_if(.., |it| runs_beside_install(it)).collect(),
            ));
        }
        self.machine_jobs.remove(at).map(|queued| queued.job)
    }

    fn may_start_write(&self) -> bool {
        self.log_busy_since.is_none()
            && !self
                .startable_machine_job()
                .is_some_and(|at| self.machine_jobs[at].has_waiting_clients)
    }

    /// See [`Worker::try_postpone_sync`](super::Worker::try_postpone_sync).
    pub(super) fn try_postpone_sync(&mut self) -> bool {
        let Some((write, _)) = &self.next_write else { return false };
        let may_wait = write.sync
            && write.batch.bytes() < LARGE_WRITE_BYTES
            && !self.is_postponed
            && self.may_start_write();
        self.is_postponed |= may_wait;
        may_wait
    }

    /// Starts the most urgent job that may run now: one that clients are waiting for, then the log
    /// write, then any other.
    pub(super) fn take(&mut self, now: Instant) -> Option<DiskJob<T>> {
        self.end_yield(now);
        if self.may_start_write()
            && let Some((persist, truncated)) = self.next_write.take().or_else(|| self.bare_sync())
        {
            self.log_busy_since = Some(now);
            self.is_postponed = false;
            self.has_unsynced = !persist.sync;
            self.running_write = (self.load.record_written(persist.batch.bytes()), persist.sync);
            return Some(DiskJob::Write(persist, truncated));
        }
        let job = self.take_machine_job()?;
        match job {
            DiskJob::Install(_) => self.install_busy_since = Some(now),
            _ => self.machine_busy_since = Some(now),
        }
        if let DiskJob::Apply(tasks) = &job {
            let entries = tasks.iter().flat_map(|task| &task.entries);
            self.applying_bytes = entries.map(|entry| entry.data.len()).sum();
            self.load.record_queued(self.applying_bytes);
        }
        Some(job)
    }

    /// Returns an empty write if applied entries keep the disk behind. Otherwise it would be idle
    /// until the next log write, which would then have to wait for them.
    fn bare_sync(&self) -> Option<(PersistTask, Vec<u64>)> {
        let sync = || PersistTask { number: self.written, batch: WriteBatch::new(), sync: true };
        (self.has_unsynced && self.load.needs_sync()).then(|| (sync(), Vec::new()))
    }

    /// Ends the running log write. Returns false if it was only an fsync.
    pub(super) fn finish_write(&mut self, number: u64, now: Instant) -> bool {
        let start = self.log_busy_since.take().expect("a write finished but never started");
        if let (mark, true) = self.running_write {
            self.load.record_sync(mark, now.since(start));
            self.load.record_progress(now);
        }
        std::mem::replace(&mut self.written, number) < number
    }

    pub(super) fn finish_machine_job(&mut self) {
        assert!(self.machine_busy_since.take().is_some(), "a job finished but never started");
        self.bytes_during_machine_job = 0;
        self.has_unsynced |= self.applying_bytes > 0;
        self.load.record_written(std::mem::take(&mut self.applying_bytes));
    }

    pub(super) fn finish_install(&mut self) {
        assert!(self.install_busy_since.take().is_some(), "a job finished but never started");
    }

    /// Returns the start time of a lane's running job.
    pub(super) fn busy_since(&self, lane: Lane) -> Option<Instant> {
        match lane {
            Lane::Log => self.log_busy_since,
            Lane::Machine => self.machine_busy_since,
            Lane::Install => self.install_busy_since,
        }
    }

    /// Returns the longest time that the size of the running log write can explain.
    pub(super) fn allowed_write_time(&self) -> Duration {
        let allowed = |start| self.load.allowed_time(self.running_write.0, start);
        self.log_busy_since.map_or(Duration::ZERO, allowed)
    }

    /// Returns the bytes of log that have accumulated behind the running jobs.
    pub(super) fn backlog_bytes(&self) -> usize {
        let unwritten = self.next_write.as_ref().map_or(0, |(persist, _)| persist.batch.bytes());
        unwritten.max(self.bytes_during_machine_job)
    }

    /// Returns true if no job is queued or running.
    pub(super) fn is_idle(&self) -> bool {
        self.written == self.last_write
            && self.log_busy_since.is_none()
            && self.machine_jobs.is_empty()
            && self.yielding.is_empty()
            && self.machine_busy_since.is_none()
            && self.install_busy_since.is_none()
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::Cf;
    use quorate_proto::{LogIndex, PeerId, Term};

    use super::*;
    use crate::api::{CommittedEntry, SnapshotInstall};

    const NOW: Instant = Instant(1);

    fn write(queue: &mut DiskQueue<()>, number: u64, sync: bool) {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raft, vec![1], vec![0; 99]);
        queue.push_write(PersistTask { number, batch, sync }, Vec::new());
    }

    fn tasks(group: u64) -> Vec<ApplyTask<()>> {
        vec![ApplyTask { group: RegionId(group), entries: Vec::new() }]
    }

    fn take(queue: &mut DiskQueue<()>) -> String {
        match queue.take(NOW) {
            Some(DiskJob::Write(it, _)) => {
                format!("write {}: {} ops, sync {}", it.number, it.batch.len(), it.sync)
            }
            Some(DiskJob::Apply(tasks)) => {
                format!("apply {:?}", tasks.iter().map(|it| it.group.0).collect::<Vec<_>>())
            }
            Some(DiskJob::Destroy(..)) => "destroy".to_owned(),
            Some(DiskJob::Install(it)) => format!("install {}", it.group.0),
            Some(other) => format!("{other:?}"),
            None => "nothing".to_owned(),
        }
    }

    #[test]
    fn writes_queued_during_a_write_share_the_next_one() {
        let mut queue = DiskQueue::new();
        write(&mut queue, 1, false);
        assert_eq!(take(&mut queue), "write 1: 1 ops, sync false");
        write(&mut queue, 2, true);
        write(&mut queue, 3, false);
        assert_eq!((take(&mut queue).as_str(), queue.backlog_bytes()), ("nothing", 200));
        queue.finish_write(1, NOW);
        assert_eq!(take(&mut queue), "write 3: 2 ops, sync true");
        assert!(!queue.is_idle());
        queue.finish_write(3, NOW);
        assert!(queue.is_idle());
    }

    #[test]
    fn large_writes_are_judged_by_the_bandwidth_that_all_workers_have_measured() {
        let write_mib = |queue: &mut DiskQueue<()>, number, mib: usize| {
            let mut batch = WriteBatch::new();
            batch.put(Cf::Raft, vec![1], vec![0; mib << 20]);
            queue.push_write(PersistTask { number, batch, sync: true }, Vec::new());
        };
        for (millis_per_mib, allowed_seconds) in [(2, 0), (900, 10)] {
            let (mut queue, mut other) = (DiskQueue::new(), DiskQueue::new());
            other.load = Arc::clone(&queue.load);
            write_mib(&mut queue, 1, 1);
            take(&mut queue);
            queue.finish_write(1, NOW + Duration::from_millis(millis_per_mib));
            write_mib(&mut queue, 2, 8);
            assert_eq!(other.load.has_backlog(), allowed_seconds > 0);
            take(&mut queue);
            write(&mut other, 1, true);
            take(&mut other);
            assert_eq!(other.allowed_write_time().as_secs(), allowed_seconds);

            // The small write ends with the large one, which does not make the disk faster.
            queue.finish_write(2, NOW + Duration::from_millis(8 * millis_per_mib));
            other.finish_write(1, NOW);
            write_mib(&mut queue, 3, 8);
            take(&mut queue);
            assert_eq!(queue.allowed_write_time().as_secs(), allowed_seconds);
        }
    }

    #[test]
    fn a_large_apply_yields_until_its_own_deadline_or_an_election() {
        let mut queue = DiskQueue::new();
        queue.load.record_queued(8 << 20);
        let push = |queue: &mut DiskQueue<()>, group, megabytes: usize| {
            let (index, term, data) = (LogIndex(9), Term(9), vec![0; megabytes * 1_000_000].into());
            let entry =
                CommittedEntry { index, term, data, changes_members: false, tokens: Vec::new() };
            queue.push_unawaited_apply(
                vec![ApplyTask { group: RegionId(group), entries: vec![entry] }],
                NOW,
            );
        };
        [(1, 8), (2, 1), (3, 8)]
            .into_iter()
            .for_each(|(group, size)| push(&mut queue, group, size));
        assert_eq!(take(&mut queue), "nothing");
        queue.end_yield(NOW + BEHIND * YIELD_FACTOR);
        queue.set_leading(RegionId(3), true);
        queue.set_leading(RegionId(4), true);
        push(&mut queue, 4, 8);
        assert_eq!(take(&mut queue), "apply [2, 4, 3]");
    }

    #[test]
    fn each_sync_is_postponed_once() {
        let mut queue = DiskQueue::new();
        for first in [1, 6] {
            for number in first..first + 5 {
                write(&mut queue, number, true);
                assert_eq!(queue.try_postpone_sync(), number == first);
            }
            assert_eq!(take(&mut queue), format!("write {}: 5 ops, sync true", first + 4));
            queue.finish_write(first + 4, NOW);
        }
    }

    #[test]
    fn only_a_small_sync_is_postponed() {
        let mut queue = DiskQueue::new();
        write(&mut queue, 1, false);
        assert!(!queue.try_postpone_sync());
        write(&mut queue, 2, true);
        queue.push_apply(tasks(1), true);
        assert!(!queue.try_postpone_sync(), "clients are waiting for the apply");
        take(&mut queue);
        assert!(queue.try_postpone_sync());
        take(&mut queue);
        queue.finish_write(2, NOW);
        (3..1_000).for_each(|number| write(&mut queue, number, true));
        assert!(!queue.try_postpone_sync());
    }

    #[test]
    fn entries_are_applied_during_a_write_but_a_deletion_waits_for_it() {
        let mut queue = DiskQueue::new();
        write(&mut queue, 1, true);
        queue.push_apply(tasks(1), false);
        queue.push_apply(tasks(2), false);
        queue.push_after_writes(DiskJob::Destroy(RegionId(1), PeerId(1)));
        queue.push_apply(tasks(3), false);
        assert_eq!(take(&mut queue), "write 1: 1 ops, sync true");
        assert_eq!(take(&mut queue), "apply [1, 2]");
        queue.finish_machine_job();
        assert_eq!(take(&mut queue), "nothing");
        queue.finish_write(1, NOW);
        assert_eq!(take(&mut queue), "destroy");
        queue.finish_machine_job();
        assert_eq!(take(&mut queue), "apply [3]");
    }

    #[test]
    fn only_applies_without_a_membership_change_run_beside_an_installation() {
        let (index, term) = (LogIndex(9), Term(9));
        let install = |group| {
            let (id, state, batch) = Default::default();
            let group = RegionId(group);
            DiskJob::Install(SnapshotInstall { group, id, index, term, state, batch })
        };
        let (data, tokens) = Default::default();
        let entries = vec![CommittedEntry { index, term, data, changes_members: true, tokens }];
        let mut queue = DiskQueue::new();
        queue.push_apply(tasks(1), true);
        queue.push_after_writes(install(1));
        queue.push_after_writes(install(2));
        queue.push_after_writes(DiskJob::Destroy(RegionId(3), PeerId(3)));
        queue.push_apply(vec![ApplyTask { group: RegionId(4), entries }], true);
        queue.push_apply(tasks(5), true);
        let startable = |queue: &mut DiskQueue<()>| {
            Vec::from_iter(std::iter::repeat_with(|| take(queue)).take_while(|it| it != "nothing"))
        };
        assert_eq!(startable(&mut queue), ["apply [1]"]);
        queue.finish_machine_job();
        assert_eq!(startable(&mut queue), ["install 1", "apply [5]"]);
        queue.finish_machine_job();
        assert_eq!(take(&mut queue), "nothing");
        queue.finish_install();
        assert_eq!(startable(&mut queue), ["install 2"]);
        queue.finish_install();
        assert_eq!(startable(&mut queue), ["destroy"]);
        queue.finish_machine_job();
        assert_eq!(startable(&mut queue), ["apply [4]"]);
    }

    #[test]
    fn log_written_during_a_long_apply_counts_as_backlog() {
        let mut queue = DiskQueue::new();
        queue.push_apply(tasks(1), true);
        assert_eq!(take(&mut queue), "apply [1]");
        for number in 1..=3 {
            write(&mut queue, number, true);
            take(&mut queue);
            queue.finish_write(number, NOW);
        }
        assert_eq!(queue.backlog_bytes(), 300);
        queue.finish_machine_job();
        assert_eq!(queue.backlog_bytes(), 0);
    }
}
