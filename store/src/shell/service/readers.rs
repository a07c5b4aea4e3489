//! The permits of reads that run on blocking threads, and the memory that each reserves.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_budgets::{Budget, Reservation};
use quorate_consensus::shell::clock;
use quorate_proto::limits::MAX_ANSWER_BYTES;

use crate::config::{StoreLimitsConfig, background_tasks};
use crate::core::request::read_depth::{MIN_DEPTH, ReadDepth};

/// The least and the most bytes that are reserved for a value of unknown size.
const MIN_VALUE_BYTES: usize = 32 << 10;
const MAX_VALUE_BYTES: usize = 1 << 20;

/// A store's permits to read from the disk. Each kind has its own, so none waits for another.
pub(crate) struct Readers {
    /// For point reads.
    pub(super) gets: Budget,
    /// For the reads with which transactions check their writes. A get keeps its permit while it
    /// waits for response memory, which must not hold up commits.
    pub(super) checks: Budget,
    /// For the commands of transactions and GC that may scan a whole region. They would keep the
    /// permits of checks for too long.
    pub(super) sweeps: Budget,
    /// For scans.
    pub(super) scans: Budget,
    /// For the slow pass that computes the size of a streamed response.
    pub(super) measurements: Budget,
    throttle: Mutex<Throttle>,
    /// The size of the largest recent value. Concurrent updates may be lost, which is harmless.
    value_bytes: AtomicUsize,
}

/// The allowed depth, and the permits that are withheld to keep it.
struct Throttle {
    depth: ReadDepth,
    gets: Reservation,
    checks: Reservation,
    scans: Reservation,
}

impl Readers {
    pub(super) fn new(limits: &StoreLimitsConfig) -> Self {
        let gets = Budget::new(limits.concurrent_disk_reads);
        let checks = Budget::new(limits.concurrent_disk_reads + MIN_DEPTH);
        let scans = Budget::new(limits.concurrent_scans);
        let mut throttle = Throttle {
            depth: ReadDepth::new(limits.concurrent_disk_reads),
            gets: gets.reservation(),
            checks: checks.reservation(),
            scans: scans.reservation(),
        };
        throttle.apply();
        Self {
            gets,
            checks,
            sweeps: Budget::new(sweeps(limits)),
            scans,
            measurements: Budget::new(limits.concurrent_scans),
            throttle: Mutex::new(throttle),
            value_bytes: AtomicUsize::new(MAX_VALUE_BYTES),
        }
    }

    /// Returns the number of threads that all permits together can occupy.
    pub(crate) fn threads(limits: &StoreLimitsConfig) -> usize {
        2 * limits.concurrent_disk_reads + MIN_DEPTH + 2 * limits.concurrent_scans + sweeps(limits)
    }

    /// Returns the memory to reserve for a read of up to `keys` keys. A response that turns out
    /// larger reserves the rest afterwards.
    pub(super) fn expected_bytes(&self, keys: u64) -> usize {
        let keys = usize::try_from(keys.max(1)).unwrap_or(usize::MAX);
        keys.saturating_mul(self.value_bytes.load(Ordering::Relaxed)).min(MAX_ANSWER_BYTES)
    }

    /// Records the size of the response to a read of up to `keys` keys.
    pub(super) fn on_response(&self, bytes: usize, keys: u64) {
        let per_key = (bytes as u64 / keys.max(1)) as usize;
        let known = self.value_bytes.load(Ordering::Relaxed);
        let expected = per_key.max(known - known / 8).clamp(MIN_VALUE_BYTES, MAX_VALUE_BYTES);
        if expected != known {
            self.value_bytes.store(expected, Ordering::Relaxed);
        }
    }

    /// Records that a get or a check has completed.
    pub(super) fn on_point_read(&self) {
        let now = clock::now();
        let mut throttle = self.throttle.lock();
        throttle.depth.on_read(now);
        throttle.apply();
    }

    /// Records the latency of an fsync.
    pub(crate) fn on_fsync(&self, latency: Duration) {
        let mut throttle = self.throttle.lock();
        let withheld = [&throttle.gets, &throttle.checks, &throttle.scans];
        let running = withheld.iter().map(|it| it.budget().used() - it.amount()).sum();
        throttle.depth.on_fsync(latency, running, clock::now());
        throttle.apply();
    }
}

/// Returns the number of permits for sweeps: those of GC, and as many for clients as for their scans.
fn sweeps(limits: &StoreLimitsConfig) -> usize {
    background_tasks() + limits.concurrent_scans
}

impl Throttle {
    fn apply(&mut self) {
        let allow = |withheld: &mut Reservation, permits: usize| {
            withheld.set(withheld.budget().capacity().saturating_sub(permits));
        };
        allow(&mut self.gets, self.depth.allowed());
        allow(&mut self.checks, self.depth.allowed() + MIN_DEPTH);
        // Scans take long, so their completions say little about the disk.
        let is_limited = self.depth.tolerated() < self.gets.budget().capacity();
        allow(&mut self.scans, if is_limited { self.depth.tolerated() / 2 } else { usize::MAX });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn readers() -> Readers {
        let limits = StoreLimitsConfig {
            concurrent_disk_reads: 256,
            concurrent_scans: 32,
            ..StoreLimitsConfig::default()
        };
        Readers::new(&limits)
    }

    fn take_all(permits: &Budget) -> Vec<Reservation> {
        std::iter::from_fn(|| permits.try_acquire(1)).collect()
    }

    #[test]
    fn slow_fsyncs_take_permits_from_all_kinds_of_reads() {
        let readers = readers();
        let running = take_all(&readers.scans);
        assert_eq!(running.len(), 32);
        readers.on_fsync(Duration::from_secs(1));
        drop(running);
        (0..1_000).for_each(|_| readers.on_point_read());
        let free = [&readers.gets, &readers.checks, &readers.scans].map(|it| take_all(it).len());
        assert_eq!(free, [8, 16, 4]);
    }

    #[test]
    fn reservations_shrink_with_small_values_and_grow_with_the_first_large_one() {
        let readers = readers();
        assert_eq!(readers.expected_bytes(1), 1 << 20);
        (0..30).for_each(|_| readers.on_response(500, 1));
        assert_eq!([1, 4].map(|keys| readers.expected_bytes(keys)), [32 << 10, 128 << 10]);
        assert_eq!(readers.expected_bytes(u64::MAX), MAX_ANSWER_BYTES);
        readers.on_response(600_000, 2);
        assert_eq!(readers.expected_bytes(1), 300_000);
    }
}
