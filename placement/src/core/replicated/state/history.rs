//! The timestamp ceiling and the eras of timestamps in the replicated state
//! (`docs/design/damage.md#eras`).

use quorate_engine::WriteBatch;
use quorate_proto::history::{MAX_ERAS, TAGS, TimestampEra, TimestampHistory};
use quorate_proto::wire::placement_state::BeginEra;

use super::ClusterState;
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

impl ClusterState {
    /// Returns the tag of the current era.
    pub fn era_tag(&self) -> Option<u32> {
        self.history.tag()
    }

    /// Returns the current era, and the earlier ones that lasted until `since_ms` or later.
    pub fn history(&self, since_ms: u64, now_ms: u64) -> TimestampHistory {
        let eras = self.history.eras.iter().filter(|era| era.end_ms >= since_ms);
        let ceiling_ms = self.counters.time_ceiling_ms;
        let eras = eras.map(|era| TimestampEra { end_ms: era.end_ms.min(ceiling_ms), ..*era });
        TimestampHistory {
            eras: eras.collect(),
            since_ms: since_ms.max(self.history.since_ms),
            now_ms,
        }
    }

    /// Raises the ceiling. The proposer may issue no timestamp before `start_ms`.
    pub(super) fn extend_time(
        &mut self,
        start_ms: u64,
        ceiling_ms: u64,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        let previous_ms = self.counters.time_ceiling_ms.max(start_ms);
        self.counters.time_ceiling_ms = previous_ms.max(ceiling_ms);
        StoredRecord::Counters(self.counters).put(batch);
        CommandOutcome::Time { previous_ms, ceiling_ms: self.counters.time_ceiling_ms }
    }

    pub(super) fn begin_era(&mut self, era: BeginEra, batch: &mut WriteBatch) -> CommandOutcome {
        let BeginEra { tag, start_ms, ceiling_ms, is_fork, min_epoch_version } = era;
        self.counters.min_epoch_version = self.counters.min_epoch_version.max(min_epoch_version);
        let mut tag = tag % TAGS;
        if self.era_tag() == Some(tag) {
            tag = (tag + 1) % TAGS;
        }
        if is_fork {
            self.history = TimestampHistory::default();
        }
        let TimestampHistory { eras, since_ms, .. } = &mut self.history;
        if let Some(last) = eras.last_mut() {
            last.end_ms = self.counters.time_ceiling_ms;
        }
        // The current era is stored without an end, so that raising the ceiling does not change it.
        eras.push(TimestampEra { tag, start_ms, end_ms: u64::MAX });
        if eras.len() > MAX_ERAS {
            *since_ms = eras.remove(0).end_ms + 1;
        }
        StoredRecord::History(self.history.clone()).put(batch);
        self.extend_time(start_ms, ceiling_ms, batch)
    }
}
