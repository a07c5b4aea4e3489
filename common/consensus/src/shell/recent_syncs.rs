//! The times of a worker's recent log fsyncs, which tell how long a proposal waited for the local
//! disk. This keeps timing out of the Raft groups.

use std::collections::VecDeque;

use crate::time::Instant;

/// Number of fsyncs that are kept.
const CAPACITY: usize = 1_024;

/// The start and end of the last synced log writes of one worker, oldest first.
#[derive(Debug, Default)]
pub struct RecentSyncs {
    syncs: VecDeque<(Instant, Instant)>,
    /// The start of the newest write that is no longer kept.
    last_evicted_start: Instant,
}

impl RecentSyncs {
    pub(super) fn record(&mut self, start: Instant, end: Instant) {
        if self.syncs.len() == CAPACITY
            && let Some((oldest, _)) = self.syncs.pop_front()
        {
            self.last_evicted_start = oldest;
        }
        self.syncs.push_back((start, end));
    }

    /// Returns when an entry that was proposed at `proposed` became durable locally: at the end of
    /// the next write to start. Returns `None` if that write is unfinished or no longer kept.
    pub fn durable_at(&self, proposed: Instant) -> Option<Instant> {
        let next = self.syncs.partition_point(|(start, _)| *start < proposed);
        self.syncs.get(next).filter(|_| proposed > self.last_evicted_start).map(|(_, end)| *end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durable_at_is_the_end_of_the_next_write_if_that_write_is_recorded() {
        let mut syncs = RecentSyncs::default();
        for number in 1..=CAPACITY as u64 + 1 {
            syncs.record(Instant(number * 10), Instant(number * 10 + 5));
        }
        let durable = [9, 11, 20, 22, u64::MAX].map(|at| syncs.durable_at(Instant(at)));
        assert_eq!(durable, [None, Some(25), Some(25), Some(35), None].map(|it| it.map(Instant)));
    }
}
