//! The once-per-second scan that generates events: store states, regions without a leader or a
//! quorum, network partitions between stores, and summaries of changes too frequent to list singly.

use std::collections::BTreeSet;

use quorate_consensus::time::Instant;
use quorate_proto::RegionId;

use super::Leader;
use super::summary::live_voters;
use crate::core::cluster::stores::StoreState;
use crate::core::replicated::state::ClusterState;

/// Regions per step of a scan, and steps per scan. In a larger cluster, the next scan continues
/// where this one stopped.
const REGIONS_PER_STEP: usize = 5_000;
const STEPS_PER_SCAN: u8 = 10;

impl Leader {
    /// Records events for changes in stores, leaders and quorums.
    pub(super) fn scan_for_events(&mut self, state: &ClusterState, now: Instant) {
        let now_ms = self.time_ms(now);
        let mut events = Vec::new();
        for store in state.stores().values() {
            let store_state = self.stores.state(store, now);
            events.extend(self.health.changes.store(store.id, store_state, now_ms));
        }
        events.extend(self.health.changes.take_election_events(now_ms));
        let unmet = self.rule_conditions(state, now).into_iter();
        let unmet = unmet.map(|rule| format!("{} {}", rule.process, rule.text)).collect();
        events.extend(self.health.changes.observe_unmet_rules(unmet, now_ms));
        let serving = self.serving_stores(state, now);
        let up = serving.into_iter().filter(|id| self.stores.is_alive(*id, now)).collect();
        events.extend(self.health.partitions.scan(&self.stores, &up, now_ms));
        // Before bootstrap there are no regions, so uncovered key ranges are expected.
        if state.initial_regions().is_some() {
            self.health.holes.scan(&self.tree, now);
        }
        events.into_iter().for_each(|event| self.batcher.emit(event));
        self.scan_steps = STEPS_PER_SCAN;
        self.scan_regions(state, now);
    }

    /// Runs one step of the scan of regions.
    pub(super) fn scan_regions(&mut self, state: &ClusterState, now: Instant) {
        let (now_ms, mut events) = (self.time_ms(now), Vec::new());
        let mut serving = self.serving_stores(state, now);
        // The first regions are placed on stores that have not been activated yet.
        let stores = state.stores().values();
        let joining = stores.filter(|store| self.stores.state(store, now) == StoreState::Joining);
        serving.extend(joining.map(|store| store.id));
        // A steady region on serving stores has no event, unless it has just recovered.
        let is_calm = self.tree.stores().all(|(store, _)| serving.contains(&store));
        let after = self.scan_cursor;
        let mut ids: BTreeSet<RegionId> = match is_calm {
            true => {
                let unsteady = self.tree.unsteady_after(after).take(REGIONS_PER_STEP);
                unsteady
                    .chain(self.health.changes.troubled_after(after, REGIONS_PER_STEP))
                    .collect()
            }
            false => self.tree.ids_after(after).take(REGIONS_PER_STEP).collect(),
        };
        self.scan_cursor = ids.iter().nth(REGIONS_PER_STEP - 1).copied().unwrap_or(RegionId(0));
        if self.scan_steps == STEPS_PER_SCAN {
            // Always include the regions with a member in transition (`MemberRecord`) or a pending
            // merge. Otherwise a finished change could appear stuck until the cursor reaches its
            // region.
            let is_partial = (after, self.scan_cursor) != (RegionId(0), RegionId(0));
            ids.extend(is_partial.then(|| self.lifecycles.groups(|_| true)).into_iter().flatten());
            ids.extend(self.health.changes.frozen_regions());
        }
        self.scan_steps = if self.scan_cursor == RegionId(0) { 0 } else { self.scan_steps - 1 };
        let regions = ids.into_iter().filter_map(|region| self.tree.get(region));
        for info in regions {
            let has_leader = info.leader_reported
                && info.leader.is_some_and(|leader| serving.contains(&leader.store));
            let voter_counts = live_voters(info, &serving);
            events.extend(self.health.changes.region(
                info.region.id,
                has_leader,
                voter_counts,
                now_ms,
            ));
            events.extend(self.health.changes.observe_joint(
                info.region.id,
                info.is_joint(),
                now_ms,
            ));
            self.health.changes.observe_frozen(info.region.id, info.merging.is_some(), now_ms);
        }
        events.into_iter().for_each(|event| self.batcher.emit(event));
    }
}
