//! The estimate of the disk: the fixed cost of an fsync, and the time for each byte. It also records
//! when the disk last completed an fsync, which tells a busy disk from a hung one.
//!
//! All workers of a node share one estimate, because they share one WAL: an fsync also writes the
//! other workers' entries, and everything that was applied since the previous fsync.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;

use crate::time::Instant;

/// The disk is *behind* if the bytes that are not durable yet would take this long.
pub const BEHIND: Duration = Duration::from_secs(1);
/// An fsync of fewer bytes says little about the disk's bandwidth.
const MIN_SAMPLE_BYTES: u64 = 128 << 10;
/// The highest estimate, which is about 256 KiB/s. A slower fsync is taken for a stall.
const MAX_NANOS_PER_KIB: u64 = 4_000_000;
/// The longest time that is expected of a disk without a measurement, which may well be fast.
const MAX_UNMEASURED: Duration = Duration::from_secs(4);
/// A write that shares the disk with other files may take this many times as long as expected.
const BUSY_FACTOR: u32 = 3;
/// A probe that takes this long has waited behind other writes.
const SLOW_PROBE: Duration = Duration::from_millis(100);
/// Number of recent probes of which the fastest shows the fixed cost.
const PROBES: usize = 8;
/// By how much that may exceed the fastest probe ever, and still count in full.
const TRUSTED_RISE: Duration = Duration::from_millis(10);
/// A further rise of up to this counts only for [`DOUBTED_SHARE`]. On a disk that serves requests in
/// order, it is a wait behind the log, and would otherwise justify a longer log queue.
const DOUBTED_RISE: Duration = Duration::from_millis(200);
/// The share of a doubted rise that counts as fixed cost. It must stay below a quarter.
///
/// Suppose that the log's queue takes the time `q`. A probe waits for half of it on average, so
/// the fixed cost appears to rise by `share * q / 2`. A store's write window aims at a queue of
/// eight fixed costs, so its target rises by `4 * share * q`. With a share of a quarter or more,
/// that is at least `q`, and a long queue would justify itself. With 3/16 it is `3/4 * q`, so the
/// queue shrinks again.
const DOUBTED_SHARE: f64 = 3.0 / 16.0;

/// Counts the bytes that a node's workers write, and measures how fast they become durable.
#[derive(Debug, Default)]
pub struct DiskLoad {
    /// The bytes of queued log writes and of running applies.
    queued_bytes: AtomicU64,
    written_bytes: AtomicU64,
    synced_bytes: AtomicU64,
    /// Zero until it has been measured.
    nanos_per_kib: AtomicU64,
    /// The slowest recent sample. The average can be too low for a tight limit, because an fsync
    /// may find its bytes already written by the previous one.
    peak_nanos_per_kib: AtomicU64,
    /// When the disk last completed an fsync of any file.
    progress_at: AtomicU64,
    slow_probe_at: AtomicU64,
    probes: Mutex<Probes>,
    /// Workers with deferred appends take tickets, and are served in their order.
    issued_tickets: AtomicU64,
    served_tickets: AtomicU64,
}

#[derive(Debug, Default)]
struct Probes {
    recent: VecDeque<Duration>,
    fastest: Option<Duration>,
}

/// The counts of a [`DiskLoad`] at the start of a log write.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct LoadMark {
    written_bytes: u64,
    synced_bytes: u64,
}

impl DiskLoad {
    /// Records that the disk has completed a tiny fsync of a file other than the log.
    pub fn record_probe(&self, latency: Duration, now: Instant) {
        if latency >= SLOW_PROBE {
            self.slow_probe_at.store(now.0, Relaxed);
        }
        self.record_progress(now);
        let mut probes = self.probes.lock();
        probes.recent.truncate(PROBES - 1);
        probes.recent.push_front(latency);
        probes.fastest = Some(probes.fastest.map_or(latency, |fastest| fastest.min(latency)));
    }

    /// Returns the time that an fsync takes however few bytes it writes.
    pub fn fixed_cost(&self) -> Duration {
        let probes = self.probes.lock();
        let recent = probes.recent.iter().min().copied().unwrap_or_default();
        let trusted = recent.min(probes.fastest.unwrap_or_default() + TRUSTED_RISE);
        trusted + (recent - trusted).min(DOUBTED_RISE).mul_f64(DOUBTED_SHARE)
    }

    /// Records that the disk has completed an fsync.
    pub(super) fn record_progress(&self, now: Instant) {
        self.progress_at.fetch_max(now.0, Relaxed);
    }

    pub(super) fn progress_at(&self) -> Instant {
        Instant(self.progress_at.load(Relaxed))
    }

    /// Returns true if the disk is behind, or if appends still wait because it was.
    pub fn has_backlog(&self) -> bool {
        self.is_behind(0) || self.has_waiting_appends()
    }

    fn has_waiting_appends(&self) -> bool {
        !self.is_next(self.issued_tickets.load(Relaxed))
    }

    /// Returns the backlog at which the disk is behind. Waiting appends get half of [`BEHIND`],
    /// because applying them takes as long again.
    fn max_backlog(&self) -> Duration {
        if self.has_waiting_appends() { BEHIND / 2 } else { BEHIND }
    }

    /// Returns true if the disk is [behind](BEHIND), counting `more_bytes` too.
    pub(super) fn is_behind(&self, more_bytes: usize) -> bool {
        let bytes = self.unsynced_bytes() + self.queued_bytes.load(Relaxed) + more_bytes as u64;
        self.time_for(bytes) >= self.max_backlog()
    }

    /// Returns true if the disk stays behind until the next fsync.
    pub(super) fn needs_sync(&self) -> bool {
        self.time_for(self.unsynced_bytes()) >= self.max_backlog()
    }

    pub(super) fn take_ticket(&self) -> u64 {
        self.issued_tickets.fetch_add(1, Relaxed)
    }

    pub(super) fn is_next(&self, ticket: u64) -> bool {
        self.served_tickets.load(Relaxed) >= ticket
    }

    /// Lets the holder of the ticket after this one proceed.
    pub(super) fn pass_on(&self, ticket: u64) {
        self.served_tickets.fetch_max(ticket + 1, Relaxed);
    }

    /// Counts bytes that are about to be written.
    pub(super) fn record_queued(&self, bytes: usize) {
        self.queued_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Moves queued bytes to those that the next fsync must write.
    pub(super) fn record_written(&self, bytes: usize) -> LoadMark {
        let synced_bytes = self.synced_bytes.load(Relaxed);
        let written_bytes = self.written_bytes.fetch_add(bytes as u64, Relaxed) + bytes as u64;
        self.queued_bytes.fetch_sub(bytes as u64, Relaxed);
        LoadMark { written_bytes, synced_bytes }
    }

    /// Records the end of the fsync that began at `mark`.
    pub(super) fn record_sync(&self, mark: LoadMark, took: Duration) {
        let synced_before = self.synced_bytes.fetch_max(mark.written_bytes, Relaxed);
        let bytes = mark.written_bytes.saturating_sub(mark.synced_bytes);
        if bytes >= MIN_SAMPLE_BYTES {
            let sample = (took.as_nanos() as u64 / (bytes >> 10)).clamp(1, MAX_NANOS_PER_KIB);
            let before = Some(self.nanos_per_kib.load(Relaxed)).filter(|it| *it > 0);
            self.nanos_per_kib.store(sample.midpoint(before.unwrap_or(sample)), Relaxed);
            // A small write that waited for the end of another worker's fsync only seems fast.
            let has_own_bytes = mark.written_bytes >= synced_before + MIN_SAMPLE_BYTES;
            let peak = self.peak_nanos_per_kib.load(Relaxed);
            let decay = if has_own_bytes { peak / 8 } else { 0 };
            self.peak_nanos_per_kib.store(sample.max(peak - decay), Relaxed);
        }
    }

    fn unsynced_bytes(&self) -> u64 {
        self.written_bytes.load(Relaxed).saturating_sub(self.synced_bytes.load(Relaxed))
    }

    /// Returns the time that `bytes` take at the average bandwidth.
    pub(super) fn time_for(&self, bytes: u64) -> Duration {
        transfer_time(bytes, self.nanos_per_kib.load(Relaxed))
    }

    /// Returns the time that `bytes` take, if the bandwidth has been measured.
    pub fn measured_time_for(&self, bytes: u64) -> Option<Duration> {
        (self.nanos_per_kib.load(Relaxed) > 0).then(|| self.time_for(bytes))
    }

    /// Returns the longest time that the size of the write that began at `mark` and `start` can
    /// explain. If the probes find no queue, nothing competes with the write, so its margin is small.
    pub(super) fn allowed_time(&self, mark: LoadMark, start: Instant) -> Duration {
        let bytes = self.written_bytes.load(Relaxed).saturating_sub(mark.synced_bytes);
        let peak = self.peak_nanos_per_kib.load(Relaxed);
        let limit = if peak == 0 { MAX_UNMEASURED } else { Duration::MAX };
        let if_busy = self.time_for(bytes).min(limit) * BUSY_FACTOR;
        let is_busy = self.slow_probe_at.load(Relaxed) > start.0;
        if is_busy { if_busy } else { if_busy.min(transfer_time(bytes, peak) * 3 / 2) }
    }
}

/// Returns the time that `bytes` take. A disk that has not been measured is assumed to write 1 MB/s.
fn transfer_time(bytes: u64, nanos_per_kib: u64) -> Duration {
    match nanos_per_kib {
        0 => Duration::from_micros(bytes),
        nanos => Duration::from_nanos(nanos.saturating_mul(bytes >> 10)),
    }
}
