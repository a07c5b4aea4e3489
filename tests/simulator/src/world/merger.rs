//! Drives merges if placement's schedulers are paused. Each poll inspects both regions on their
//! leaders and sends one operator step. Placement rolls back every frozen region that it has no
//! operator for, so each commit races with a rollback.
//!
//! This driver keeps placement's guarantees to the stores:
//! - A source is frozen only after its last configuration is in placement's log.
//! - A merge is committed only after all replicas have the source's log.
//! - Neither region takes part in another merge meanwhile.
//! - A merge ends only when the source is gone or serves at a newer epoch.
//!
//! Otherwise it is adversarial: it cancels merges at random, and requests rollbacks with an
//! arbitrary store's descriptor of the target, which may not prove that the merge cannot commit.

use std::sync::Arc;

use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{
    CommitMergeStep, PrepareMergeStep, RefuseMergeStep, RollbackMergeStep,
};
use quorate_proto::{Epoch, Region, RegionId, StoreId};
use quorate_store::core::LocalRegion;
use quorate_store::core::state::directory::PendingMerge;

use super::World;
use crate::event_queue::MS;
use crate::messages::SimEvent;
use crate::random::{Span, StreamId};

const POLL_INTERVAL: Span = (20 * MS, 400 * MS);
/// The poll interval during a merge, short enough to often precede placement's rollback.
const MERGING_INTERVAL: Span = (5 * MS, 60 * MS);
/// A merge is cancelled, by bumping the source's epoch, if the source is not frozen in this time.
const PREPARE_TIMEOUT: u64 = 2_000 * MS;
/// Maximum number of concurrent merges.
const MAX_MERGES: usize = 2;

/// A merge in progress.
#[derive(Debug, Clone)]
pub(crate) struct PlannedMerge {
    source: RegionId,
    /// The source's epoch when the merge was planned.
    source_epoch: Epoch,
    target: RegionId,
    target_epoch: Epoch,
    since: u64,
}

impl World {
    /// Advances all merges by one step, and sometimes starts another.
    pub(super) fn merge_regions(&mut self) {
        if self.cx.settings.schedulers_run {
            return;
        }
        let interval =
            if self.planned_merges.is_empty() { POLL_INTERVAL } else { MERGING_INTERVAL };
        let next = self.cx.random_in(StreamId::Merger, interval);
        self.cx.schedule_after(next, SimEvent::Merge);
        for merge in std::mem::take(&mut self.planned_merges) {
            if self.advance_merge(&merge) {
                self.planned_merges.push(merge);
            }
        }
        let weight = self.cx.settings.fault_weights.merge as f64;
        let begins = self.cx.net.faulty && self.cx.random_bool(StreamId::Merger, weight * 0.04);
        if begins && self.planned_merges.len() < MAX_MERGES {
            self.begin_merge();
        }
    }

    fn begin_merge(&mut self) {
        let all = self.cx.checks.regions_by_key();
        if all.len() < 2 {
            return;
        }
        let at = self.cx.random_index(StreamId::Merger, all.len() - 1);
        let (left, right) = (&all[at], &all[at + 1]);
        let merges_left = self.cx.random_bool(StreamId::Merger, 0.5);
        let (source, target) = if merges_left { (right, left) } else { (left, right) };
        self.plan_merge(source, target);
    }

    /// Starts a merge, unless either region is already in one.
    pub(super) fn plan_merge(&mut self, source: &Region, target: &Region) {
        let busy =
            |id: RegionId| self.planned_merges.iter().any(|it| it.source == id || it.target == id);
        if busy(source.id) || busy(target.id) {
            return;
        }
        let since = self.cx.now();
        self.planned_merges.push(PlannedMerge {
            source: source.id,
            source_epoch: source.epoch,
            target: target.id,
            target_epoch: target.epoch,
            since,
        });
    }

    /// Orders the next step of a merge. Returns false if it has ended.
    fn advance_merge(&mut self, merge: &PlannedMerge) -> bool {
        if self.cx.checks.is_merged_away(merge.source) {
            return false;
        }
        let Some((store, local)) = self.local_at_leader(merge.source) else { return true };
        if let Some((region, merging)) = local.merging() {
            self.advance_frozen_merge(store, &local, &region, merging);
            return true;
        }
        let Some(region) = local.region() else { return true };
        if merge.source_epoch.is_stale_against(region.epoch) {
            return false;
        }
        let (region_id, epoch) = (region.id.0, Some(region.epoch.into()));
        if self.cx.now() >= merge.since + PREPARE_TIMEOUT {
            self.order(store, Step::RefuseMerge(RefuseMergeStep { region_id, epoch }));
        } else if self.is_saved(&region) {
            let (target_id, target_epoch) = (merge.target.0, Some(merge.target_epoch.into()));
            let step = PrepareMergeStep { region_id, epoch, target_id, target_epoch };
            self.order(store, Step::PrepareMerge(step));
        }
        true
    }

    /// Returns whether placement has persisted the region's current configuration.
    fn is_saved(&self, region: &Region) -> bool {
        let members = self.processes.values().filter_map(|it| it.member());
        let saved = members.filter_map(|member| member.state.saved_regions().get(region.id));
        // After the merge, placement uses this configuration to find leftover replicas that the
        // source had removed. At `conf_ver` 1 there are none, so nothing needs to be persisted.
        saved.map(|info| info.region.epoch.conf_ver).max().unwrap_or(1) >= region.epoch.conf_ver
    }

    fn advance_frozen_merge(
        &mut self,
        store: StoreId,
        source: &LocalRegion,
        region: &Region,
        merging: PendingMerge,
    ) {
        let faulty = self.cx.net.faulty;
        if faulty && self.cx.random_bool(StreamId::Merger, 0.1) {
            self.roll_back_with_random_proof(store, region, merging);
        }
        let Some((target_leader, target)) = self.local_at_leader(merging.target) else { return };
        let Some(target) = target.replicated_region() else { return };
        let (region_id, epoch) = (target.id.0, Some(target.epoch.into()));
        if target.epoch != merging.target_epoch {
            self.roll_back(store, region, merging, &target);
        } else if faulty && self.cx.random_bool(StreamId::Merger, 0.1) {
            self.order(target_leader, Step::RefuseMerge(RefuseMergeStep { region_id, epoch }));
        } else if source.view().lowest_match() >= merging.frozen_index {
            let (source, frozen_index) = (Some(region.into()), merging.frozen_index.0);
            let step = CommitMergeStep { region_id, epoch, source, frozen_index };
            self.order(target_leader, Step::CommitMerge(step));
        }
    }

    /// Orders a rollback with a random store's descriptor of the target, which may be outdated.
    fn roll_back_with_random_proof(
        &mut self,
        store: StoreId,
        region: &Region,
        merging: PendingMerge,
    ) {
        let locals = self.stores().filter_map(|other| other.directory.get(merging.target));
        let known: Vec<_> = locals.filter_map(|local| local.replicated_region()).collect();
        if !known.is_empty() {
            let target = known[self.cx.random_index(StreamId::Merger, known.len())].clone();
            self.roll_back(store, region, merging, &target);
        }
    }

    fn roll_back(
        &mut self,
        store: StoreId,
        region: &Region,
        merging: PendingMerge,
        target: &Region,
    ) {
        let step = RollbackMergeStep {
            region_id: region.id.0,
            epoch: Some(region.epoch.into()),
            frozen_index: merging.frozen_index.0,
            target: Some(target.into()),
        };
        self.order(store, Step::RollbackMerge(step));
    }

    /// Returns the store that leads a region, and that store's replica.
    pub(super) fn local_at_leader(&self, id: RegionId) -> Option<(StoreId, Arc<LocalRegion>)> {
        let leader = self.leader_of(id)?;
        Some((leader.into(), self.store(leader)?.directory.get(id)?))
    }
}
