//! The once-per-second scan that generates events: store states, regions without a leader or a
//! quorum, network partitions between stores, and summaries of changes too frequent to list singly.

use quorate_consensus::time::Instant;
use quorate_proto::RegionId;

use super::Leader;
use super::summary::live_voters;
use crate::core::cluster::stores::StoreState;
use crate::core::replicated::state::ClusterState;

/// Regions per scan. In a larger cluster, the next scan continues where this one stopped.
const REGIONS_PER_SCAN: usize = 50_000;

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
        let mut serving = self.serving_stores(state, now);
        let up = serving.iter().copied().filter(|id| self.stores.is_alive(*id, now)).collect();
        events.extend(self.health.partitions.scan(&self.stores, &up, now_ms));
        // The first regions are placed on stores that have not been activated yet.
        let stores = state.stores().values();
        let joining = stores.filter(|store| self.stores.state(store, now) == StoreState::Joining);
        serving.extend(joining.map(|store| store.id));
        let mut regions: Vec<_> =
            self.tree.iter_after(self.scan_cursor).take(REGIONS_PER_SCAN).collect();
        let last = regions.get(REGIONS_PER_SCAN - 1).map(|info| info.region.id);
        self.scan_cursor = last.unwrap_or(RegionId(0));
        if regions.len() < self.tree.len() {
            // Always include the regions with a member in transition (`MemberRecord`) or a pending
            // merge. Otherwise a finished change could appear stuck until the cursor reaches its
            // region.
            let changing =
                self.lifecycles.groups(|_| true).chain(self.health.changes.frozen_regions());
            regions.extend(changing.filter_map(|region| self.tree.get(region)));
        }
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
        // Before bootstrap there are no regions, so uncovered key ranges are expected.
        if state.initial_regions().is_some() {
            self.health.holes.scan(&self.tree, now);
        }
        events.into_iter().for_each(|event| self.batcher.emit(event));
    }
}
