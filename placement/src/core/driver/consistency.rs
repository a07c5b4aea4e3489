//! Placement's part in consistency checks: when each region is due, and what its own checksum
//! covers.
//!
//! Every region has a fixed phase within the interval, derived from its id, and is due whenever the
//! wall clock passes that phase. Checks are thus spread evenly, and a new leader continues the
//! schedule without any stored state. A region whose phase passes while placement has no leader
//! waits for the next interval.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_consensus::consistency::{ThrottleCallback, checksum};
use quorate_consensus::snapshot::SnapshotSource;
use quorate_engine::EngineError;
use quorate_proto::RegionId;
use quorate_proto::wire::consistency::StateChecksum;

/// Maximum number of scans of the region list per interval.
const SCANS: u64 = 1_000;
/// A late scan covers at most this much of the time that it missed, so that a clock jump does not
/// make every region due at once.
const MAX_DELAY_MS: u64 = 60_000;
/// 2^64 divided by the golden ratio: multiples of it are spread evenly (Fibonacci hashing).
const FIBONACCI_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// The queue of regions that are due. It holds each region at most once.
#[derive(Debug, Default)]
pub struct CheckSchedule {
    scanned_ms: Option<u64>,
    queue: VecDeque<RegionId>,
    queued: BTreeSet<RegionId>,
}

impl CheckSchedule {
    /// Queues the regions that became due since the last scan. An interval of 0 empties the queue.
    pub fn advance(&mut self, now_ms: u64, interval_ms: u64, all: impl Iterator<Item = RegionId>) {
        if interval_ms == 0 {
            *self = Self::default();
            return;
        }
        let (step, scanned) = (interval_ms / SCANS, *self.scanned_ms.get_or_insert(now_ms));
        if (scanned..scanned + step).contains(&now_ms) {
            return;
        }
        self.scanned_ms = Some(now_ms);
        let from_ms = scanned.max(now_ms.saturating_sub(step + MAX_DELAY_MS));
        for region in all {
            let fraction = u128::from(region.0.wrapping_mul(FIBONACCI_MULTIPLIER));
            let phase = ((fraction * u128::from(interval_ms)) >> 64) as u64;
            let is_due = (now_ms + phase) / interval_ms > (from_ms + phase) / interval_ms;
            if is_due && self.queued.insert(region) {
                self.queue.push_back(region);
            }
        }
    }

    /// Takes the region that has waited longest.
    pub fn pop(&mut self) -> Option<RegionId> {
        let region = self.queue.pop_front()?;
        self.queued.remove(&region);
        Some(region)
    }
}

/// Computes the checksum of a member's replicated records.
///
/// Two things are excluded. The saved region descriptors and leaders are a routing cache that
/// different releases prune differently, so healthy members may disagree on them. `source.state`
/// (the member list and cluster version) only duplicates the records.
///
/// # Errors
/// If the engine cannot be read.
pub fn state_checksum(
    source: SnapshotSource,
    throttle: ThrottleCallback<'_>,
) -> Result<Option<StateChecksum>, EngineError> {
    let source = SnapshotSource { state: Bytes::new(), ..source };
    checksum(&source, |key| !key.starts_with(b"region/"), throttle)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;
    const START: u64 = 1_700_000_000_000;

    fn due(schedule: &mut CheckSchedule, now_ms: u64, interval_ms: u64) -> Vec<RegionId> {
        // Region ids are four apart, because each region's three peers use the ids in between.
        schedule.advance(now_ms, interval_ms, (0..1_000).map(|number| RegionId(4 * number)));
        std::iter::from_fn(|| schedule.pop()).collect()
    }

    #[test]
    fn each_region_is_due_once_in_an_interval_and_few_at_a_time() {
        let (mut schedule, mut all) = (CheckSchedule::default(), Vec::new());
        for now_ms in (START..=START + DAY).step_by(43_200) {
            let regions = due(&mut schedule, now_ms, DAY);
            assert!(regions.len() <= 4, "{regions:?} are due at once");
            all.extend(regions);
        }
        assert_eq!((all.len(), BTreeSet::from_iter(all.iter()).len()), (1_000, 1_000));
    }

    #[test]
    fn clock_jumps_cause_no_burst_and_do_not_stop_the_schedule() {
        let mut schedule = CheckSchedule::default();
        for now_ms in [START, START + 10 * DAY, START - DAY] {
            assert!(due(&mut schedule, now_ms, DAY).len() <= 4);
        }
        assert_eq!(due(&mut schedule, START - DAY + 1_000, 1_000).len(), 1_000);
    }

    #[test]
    fn a_backlog_is_bounded_and_is_dropped_when_checks_are_turned_off() {
        let mut schedule = CheckSchedule::default();
        for second in 0..5 {
            schedule.advance(START + second * 1_000, 1, [RegionId(7)].into_iter());
        }
        assert_eq!(schedule.queue, [RegionId(7)]);
        assert_eq!(due(&mut schedule, START + DAY, 0), []);
    }
}
