//! The bandwidth of a simulated disk, and the times of its recent log writes.
//!
//! The disk serves fsyncs in order. Each transfers all that was written since the previous one,
//! including applied entries and snapshots. Flushes and compactions are not modelled.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_consensus::worker::{DiskLoad, worker_index};
use quorate_proto::RegionId;

use crate::event_queue::MS;
use crate::random::Span;

/// The log writes that are remembered for each Raft worker.
const RECENT_WRITES: usize = 64;

/// The disk during one run of a process. Times are virtual.
pub(crate) struct Device {
    /// When all transfers so far will have ended.
    busy_until: u64,
    /// The engine's count of written bytes at the last fsync.
    synced_bytes: u64,
    /// The bytes of the snapshots that were installed since then.
    pub(super) ingested_bytes: u64,
    log_writes: Vec<VecDeque<Span>>,
    /// What the process's Raft workers know about the disk.
    pub(crate) load: Arc<DiskLoad>,
}

impl Device {
    pub(super) fn new(workers: usize, written_bytes: u64, load: Arc<DiskLoad>) -> Self {
        let log_writes = vec![VecDeque::new(); workers];
        Self { busy_until: 0, synced_bytes: written_bytes, ingested_bytes: 0, log_writes, load }
    }

    /// Starts the transfer of an fsync, and returns the time until its end.
    pub(super) fn transfer(&mut self, written_bytes: u64, bandwidth: u64, now: u64) -> u64 {
        let written = written_bytes - std::mem::replace(&mut self.synced_bytes, written_bytes);
        let bytes = written + std::mem::take(&mut self.ingested_bytes);
        self.busy_until = self.busy_until.max(now) + bytes * 1_000 * MS / bandwidth;
        self.backlog(now)
    }

    /// Returns how long a further transfer would wait.
    pub(crate) fn backlog(&self, now: u64) -> u64 {
        self.busy_until.saturating_sub(now)
    }

    pub(super) fn record_log_write(&mut self, worker: usize, span: Span) {
        self.log_writes[worker].truncate(RECENT_WRITES - 1);
        self.log_writes[worker].push_front(span);
    }

    /// Returns the start of the oldest running log write.
    pub(crate) fn writing_since(&self, now: u64) -> Option<u64> {
        let latest = self.log_writes.iter().filter_map(VecDeque::front);
        latest.filter(|(_, end)| *end > now).map(|(start, _)| *start).min()
    }

    /// Returns the end of the first log write that may hold a proposal of this time.
    pub(crate) fn durable_at(&self, region: RegionId, proposed: u64) -> Option<u64> {
        let writes = &self.log_writes[worker_index(region, self.log_writes.len())];
        writes.iter().rfind(|(start, _)| *start >= proposed).map(|(_, end)| *end)
    }
}
