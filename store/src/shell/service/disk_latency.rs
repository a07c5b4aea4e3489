//! Estimates whether point reads that miss the block cache currently have to wait for the disk.
//!
//! A block that is not in the engine's cache may be in the OS page cache. Reading it then takes a
//! few microseconds, and handing the read to another thread takes several times as long. A real
//! disk read takes from a hundred microseconds to many milliseconds, and would block every request
//! on the network thread. The two cases cannot be distinguished in advance, but recent reads
//! predict the next one.
//!
//! Cache misses are therefore read on the network thread as long as their moving average latency is
//! no higher than the cost of a handoff. Averaging the latency weights slow reads by how long they
//! block other requests. The first slow reads still block the network thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Approximate cost of handing a read to another thread and getting its result back.
const HANDOFF_COST: Duration = Duration::from_micros(50);
/// Each read has a weight of `1 / AVERAGE_WINDOW` in the moving average.
const AVERAGE_WINDOW: u64 = 256;
/// Cap on a recorded latency, so that a stall is forgotten after about a thousand reads.
const MAX_LATENCY: Duration = Duration::from_secs(1);

/// The moving average latency of point reads that missed the cache.
#[derive(Debug, Default)]
pub(super) struct DiskLatency {
    /// The average in nanoseconds. Concurrent updates may be lost, which is acceptable here.
    mean: AtomicU64,
}

impl DiskLatency {
    /// Returns true if reading inline is no slower than a handoff to another thread.
    pub(super) fn is_fast(&self) -> bool {
        self.mean.load(Ordering::Relaxed) <= HANDOFF_COST.as_nanos() as u64
    }

    /// Records a read of `keys` keys that took `total` altogether.
    pub(super) fn record(&self, total: Duration, keys: u64) {
        let per_key = (total.min(MAX_LATENCY).as_nanos() as u64) / keys.max(1);
        let mean = self.mean.load(Ordering::Relaxed);
        self.mean.store(mean - mean / AVERAGE_WINDOW + per_key / AVERAGE_WINDOW, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of reads of latency `took` until `is_fast` returns `expected`.
    fn reads_until(disk: &DiskLatency, expected: bool, took: Duration) -> usize {
        let reads = (0..10_000).take_while(|_| disk.is_fast() != expected);
        reads.inspect(|_| disk.record(took, 1)).count()
    }

    #[test]
    fn slow_reads_move_to_the_blocking_pool() {
        let (memory, disk_read) = (Duration::from_micros(6), Duration::from_millis(8));
        let disk = DiskLatency::default();
        assert_eq!(reads_until(&disk, false, disk_read), 2, "two slow reads should suffice");
        assert!((30..300).contains(&reads_until(&disk, true, memory)));
        assert_eq!(reads_until(&disk, false, memory), 10_000, "fast reads should stay inline");
        assert_eq!(reads_until(&disk, false, Duration::from_secs(3_600)), 1);
        assert!(reads_until(&disk, true, memory) < 2_000, "should recover from a long stall");
        // A single slow read takes longer than 99 fast ones together, so it dominates the average.
        for _ in 0..10 {
            disk.record(disk_read, 1);
            (0..99).for_each(|_| disk.record(memory, 1));
        }
        assert!(!disk.is_fast());
        // An occasional pause of the thread does not count as a slow disk.
        for _ in 0..10 {
            (0..1_000).for_each(|_| disk.record(memory, 1));
            assert!(disk.is_fast());
            disk.record(Duration::from_millis(3), 1);
        }
    }

    #[test]
    fn a_batch_read_records_its_latency_per_key() {
        let disk = DiskLatency::default();
        (0..1_000).for_each(|_| disk.record(Duration::from_micros(600), 100));
        assert!(disk.is_fast());
    }
}
