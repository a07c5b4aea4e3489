//! The keys whose replicas differ without a majority (`docs/design/damage.md#disputed-keys`).
//!
//! They are recorded as ranges, because a difference outlasts the splits and merges of its region.

use quorate_engine::WriteBatch;
use quorate_proto::wire::placement_state::{DisputeKeys, DisputedKeys};
use quorate_proto::{KeyRange, RangeSet};

use super::ClusterState;
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

/// Maximum number of ranges. Beyond it, the last two are joined with the keys between them.
const MAX_RANGES: usize = 1_024;

impl ClusterState {
    /// Returns the disputed keys.
    pub fn disputed_keys(&self) -> &RangeSet {
        &self.disputed_keys
    }

    /// Returns whether any key of `range` is disputed.
    pub fn is_disputed(&self, range: &KeyRange) -> bool {
        self.disputed_keys.overlaps(range)
    }

    pub(super) fn dispute_keys(
        &mut self,
        change: DisputeKeys,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        let changed = KeyRange::new(change.start_key, change.end_key);
        if change.is_disputed {
            self.disputed_keys.insert(changed);
        } else {
            self.disputed_keys.remove(&changed);
        }
        // Either change adds at most one range, so closing one gap is enough.
        if self.disputed_keys.len() > MAX_RANGES {
            self.close_last_gap();
        }
        let bounds = self.disputed_keys.to_bounds();
        StoredRecord::DisputedKeys(DisputedKeys { bounds }).put(batch);
        CommandOutcome::Done
    }

    pub(super) fn load_disputed_keys(&mut self, stored: &DisputedKeys) {
        self.disputed_keys = RangeSet::from_bounds(&stored.bounds);
    }

    /// Disputes the keys between the last two ranges, which joins them.
    fn close_last_gap(&mut self) {
        let mut from_end = self.disputed_keys.iter().rev();
        let Some(last) = from_end.next() else { return };
        let Some(previous) = from_end.next() else { return };
        let gap = KeyRange::new(previous.end.clone(), last.start.clone());
        drop(from_end);
        self.disputed_keys.insert(gap);
    }
}
