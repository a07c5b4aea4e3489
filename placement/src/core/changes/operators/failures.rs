//! Backoff for stores that failed to add a replica of a region, so that a retry picks another one.
//!
//! This state is not replicated: a new placement leader rebuilds it from the most recently ended
//! operators, and older failures are forgotten and retried. Beyond [`MAX_FAILURES`] entries, the
//! one whose backoff ends first is evicted.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::backoff::Backoff;
use quorate_proto::{RegionId, StoreId};

use super::{EndedOperator, FAILURE_BACKOFF, OperatorOutcome, millis};

/// Maximum backoff, in milliseconds.
const MAX_BACKOFF_MS: u64 = 600_000;
/// The backoff before another attempt to add a region's replica on the same store.
const BACKOFF: Backoff = Backoff::new(FAILURE_BACKOFF, Duration::from_millis(MAX_BACKOFF_MS));
/// Maximum number of tracked failures.
const MAX_FAILURES: usize = 4_096;

/// The number of consecutive failures of a region on a store, and the end of the backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FailureRecord {
    times: u32,
    until_ms: u64,
}

/// The recent failures, by region and target store.
#[derive(Debug, Default)]
pub(super) struct Failures(BTreeMap<(RegionId, StoreId), FailureRecord>);

impl Failures {
    /// Records an operator's outcome. The backoff doubles with each consecutive failure.
    pub(super) fn record_outcome(&mut self, entry: &EndedOperator) {
        let EndedOperator { operator, outcome: end, at_ms: now_ms } = entry;
        let (_, Some(to)) = operator.goal.moves_replica() else { return };
        let key = (operator.region, to);
        match end {
            OperatorOutcome::Done => {
                self.0.remove(&key);
            }
            OperatorOutcome::Superseded | OperatorOutcome::Cancelled => {}
            OperatorOutcome::TimedOut
            | OperatorOutcome::Refused(_)
            | OperatorOutcome::Failed(_) => {
                let before = self.0.get(&key).map_or(0, |record| record.times);
                let until_ms = *now_ms + millis(BACKOFF.delay(before));
                self.0.insert(key, FailureRecord { times: before.saturating_add(1), until_ms });
                self.forget(*now_ms);
            }
        }
    }

    /// Drops entries whose backoff ended at least the maximum backoff ago, resetting their count.
    fn forget(&mut self, now_ms: u64) {
        self.0.retain(|_, record| now_ms < record.until_ms + MAX_BACKOFF_MS);
        if self.0.len() > MAX_FAILURES {
            let first = self.0.iter().min_by_key(|(_, record)| record.until_ms);
            if let Some(key) = first.map(|(key, _)| *key) {
                self.0.remove(&key);
            }
        }
    }

    /// Returns the entries in backoff, with their failure count and remaining milliseconds.
    pub(super) fn in_backoff(&self, now_ms: u64) -> BTreeMap<(RegionId, StoreId), (u32, u64)> {
        let remaining_ms = |record: &FailureRecord| {
            record.until_ms.checked_sub(now_ms).filter(|remaining_ms| *remaining_ms > 0)
        };
        let in_backoff = self.0.iter().filter_map(|(key, record)| {
            remaining_ms(record).map(|backoff_ms| (*key, (record.times, backoff_ms)))
        });
        in_backoff.collect()
    }
}
