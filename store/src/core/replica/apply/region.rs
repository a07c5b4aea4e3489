//! A region's apply state. Readers see its changes in the in-memory `RegionDirectory` only once
//! their batch is written, except for the safe point and `history_gaps`, which they see earlier.

use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::{Cf, WriteBatch};
use quorate_proto::wire::change_feed::HistoryGap;
use quorate_proto::wire::command::{ApplyState, RegionState};
use quorate_proto::{KeyRange, LogIndex, Region, RegionId, Term};

use crate::core::format::keys;
use crate::core::replica::snapshot::replicated_state;
use crate::core::state::directory::{LocalRegion, PendingMerge};
use crate::core::state::feed_cache::subscribers::AppliedWrite;
use crate::core::state::history_gaps;
use crate::core::state::journal::RegionJournal;
use crate::core::state::size::RegionWrites;

/// The apply state of an initialized region.
pub(in crate::core) struct AppliedRegion {
    pub(in crate::core) local: Arc<LocalRegion>,
    /// The region's metadata, including changes that `RegionDirectory` does not show yet.
    pub(in crate::core) region: Arc<Region>,
    /// The prepared merge with this region as its source. `RegionDirectory` may not show it yet.
    pub(in crate::core) merging: Option<PendingMerge>,
    /// Regions merged into this one, directly or transitively, oldest first.
    pub(in crate::core) merged_regions: Vec<RegionId>,
    pub(in crate::core) index: LogIndex,
    pub(in crate::core) term: Term,
    /// The region's clock: the greatest time of any applied command.
    pub(in crate::core) time_ms: u64,
    /// The safe point: older MVCC versions may have been collected.
    pub(in crate::core) safe_point: u64,
    pub(in crate::core) journal: RegionJournal,
    /// The ranges that were changed outside MVCC since the safe point.
    pub(in crate::core) history_gaps: Vec<HistoryGap>,
    /// The lock and commit records in the pending batch, for change feeds and the span cache. They
    /// are collected even without a feed, because one may subscribe before the batch is written.
    pub(super) unpublished: Vec<AppliedWrite>,
    /// The writes in the pending batch. They are recorded only after the batch is written, or a
    /// scan of the region's size could begin in between and miss them.
    pub(super) uncounted: RegionWrites,
    /// The engine key of its [`ApplyState`].
    key: Bytes,
}

impl AppliedRegion {
    pub(in crate::core) fn new(
        local: Arc<LocalRegion>,
        region: Arc<Region>,
        (merging, merged_regions): (Option<PendingMerge>, Vec<RegionId>),
        applied: &ApplyState,
    ) -> Self {
        let key = keys::apply_state(region.id);
        let (index, term) = (LogIndex(applied.index), Term(applied.term));
        let &ApplyState { time_ms, safe_point, .. } = applied;
        local.raise_safe_point(safe_point);
        local.set_history_gaps(applied.history_gaps.clone());
        let mut journal = RegionJournal::new(&region.range, applied.raw.clone());
        local.raw().publish(time_ms, &mut journal);
        Self {
            local,
            region,
            merging,
            merged_regions,
            index,
            term,
            time_ms,
            safe_point,
            journal,
            history_gaps: applied.history_gaps.clone(),
            unpublished: Vec::new(),
            uncounted: RegionWrites::default(),
            key,
        }
    }
    pub(in crate::core) fn apply_state(&self) -> ApplyState {
        let &Self { index, term, time_ms, safe_point, .. } = self;
        let (raw, history_gaps) = (self.journal.state(), self.history_gaps.clone());
        ApplyState { index: index.0, term: term.0, time_ms, safe_point, raw, history_gaps }
    }
    /// Raises the safe point. Readers see the new value before any version is deleted.
    pub(in crate::core) fn raise_safe_point(&mut self, to: u64) {
        if to > self.safe_point {
            self.safe_point = to;
            self.local.raise_safe_point(to);
            self.change_gaps(|all| all.retain(|gap| gap.until_ts > to));
        }
    }
    /// Records that the transactional data of `range` is about to change outside MVCC.
    pub(super) fn open_gap(&mut self, range: &KeyRange) {
        match self.journal.feed.keeps_history {
            true => self.change_gaps(|all| history_gaps::open_exact(all, range)),
            false => {
                self.change_gaps(|all| history_gaps::add(all, vec![history_gaps::open(range)]))
            }
        }
    }
    /// Changes the history gaps. Readers see the change before the batch is written.
    pub(super) fn change_gaps(&mut self, change: impl FnOnce(&mut Vec<HistoryGap>)) {
        change(&mut self.history_gaps);
        self.local.set_history_gaps(self.history_gaps.clone());
    }
    /// Returns the region's state in its stored form.
    pub(in crate::core) fn state(&self) -> RegionState {
        replicated_state(&self.region, self.local.peer(), self.merging, &self.merged_regions)
    }
    /// Replaces the region's metadata. The epoch must increase.
    pub(super) fn set_region(&mut self, after: Arc<Region>) {
        let (before, peer) = (&self.region, self.local.peer());
        assert!(
            before.id == after.id,
            "the region id of {peer} changed from {} to {}",
            before.id,
            after.id
        );
        let is_not_newer =
            after.epoch.is_stale_against(before.epoch) || after.epoch == before.epoch;
        assert!(
            !is_not_newer,
            "the epoch of {} did not advance: {:?} to {:?}",
            after.id, before.epoch, after.epoch
        );
        self.region = after;
    }
    /// Publishes the region's clock, its `RegionJournal` state, its write statistics and the
    /// records for change feeds, once the batch is in the engine.
    pub(super) fn on_written(&mut self) {
        self.local.spans().end_write();
        self.local.record_writes(&std::mem::take(&mut self.uncounted));
        self.local.raw().publish(self.time_ms, &mut self.journal);
        self.local.feeds().publish(&self.region, std::mem::take(&mut self.unpublished));
    }

    pub(super) fn save(&self, batch: &mut WriteBatch) {
        let state = prost::Message::encode_to_vec(&self.apply_state());
        batch.put(Cf::Meta, self.key.clone(), state);
    }
}
