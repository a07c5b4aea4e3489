//! The keys whose replicas differ without a majority (`docs/design/damage.md#disputed-keys`).
//!
//! They are recorded as ranges, because a difference outlasts the splits and merges of its region.

use quorate_engine::WriteBatch;
use quorate_proto::KeyRange;
use quorate_wire::placement_state::{DisputeKeys, DisputedKeys};

use super::ClusterState;
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

/// Maximum number of ranges. Beyond it, the last two are joined with the keys between them.
const MAX_RANGES: usize = 1_024;

impl ClusterState {
    /// Returns the disputed ranges, which are disjoint and in key order.
    pub fn disputed_keys(&self) -> &[KeyRange] {
        &self.disputed_keys
    }

    /// Returns whether any key of `range` is disputed.
    pub fn is_disputed(&self, range: &KeyRange) -> bool {
        let all = &self.disputed_keys;
        let first = all.partition_point(|it| !it.end.is_empty() && it.end <= range.start);
        all.get(first).is_some_and(|it| it.overlaps(range))
    }

    pub(super) fn dispute_keys(
        &mut self,
        change: DisputeKeys,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        let (changed, mut ranges) = (KeyRange::new(change.start_key, change.end_key), Vec::new());
        for old in std::mem::take(&mut self.disputed_keys) {
            ranges.extend(old.holes([&changed]));
        }
        ranges.extend(change.is_disputed.then_some(changed));
        ranges.sort_by(|one, other| one.start.cmp(&other.start));
        for range in ranges {
            let is_full = self.disputed_keys.len() == MAX_RANGES;
            match self.disputed_keys.last_mut() {
                Some(last) if is_full || last.end == range.start => last.end = range.end,
                Some(_) | None => self.disputed_keys.push(range),
            }
        }
        let bounds = self.disputed_keys.iter().flat_map(|it| [it.start.clone(), it.end.clone()]);
        StoredRecord::DisputedKeys(DisputedKeys { bounds: bounds.collect() }).put(batch);
        CommandOutcome::Done
    }

    pub(super) fn load_disputed_keys(&mut self, stored: &DisputedKeys) {
        let pairs = stored.bounds.as_chunks::<2>().0.iter().cloned();
        self.disputed_keys = pairs.map(|[start, end]| KeyRange::new(start, end)).collect();
    }
}
