//! The once-per-second scan that generates events: store states, regions without a leader or a
//! quorum, network partitions between stores, and summaries of changes too frequent to list singly.

use std::collections::BTreeSet;

use quorate_proto::RegionId;

use super::availability::rule_conditions;
use super::summary::live_voters;
use super::{EVENT_SCAN_INTERVAL, HealthMonitor};
use crate::core::cluster::policy::Policy;
use crate::core::cluster::stores::StoreState;
use crate::core::leader::clock::Moment;
use crate::core::leader::journal::Journal;
use crate::core::leader::reports::Reports;
use crate::core::leader::running::lifecycle_records::Lifecycles;
use crate::core::replicated::state::ClusterState;

/// Regions per step of a scan, and steps per scan. In a larger cluster, the next scan continues
/// where this one stopped.
const REGIONS_PER_STEP: usize = 5_000;
const STEPS_PER_SCAN: u8 = 10;

impl HealthMonitor {
    /// Records events for changes in stores, leaders and quorums.
    pub(crate) fn scan_for_events(
        &mut self,
        reports: &Reports,
        policy: &Policy,
        lifecycles: &Lifecycles,
        state: &ClusterState,
        moment: Moment,
        journal: &mut Journal,
    ) {
        let Moment { now, now_ms } = moment;
        self.next_scan = now + EVENT_SCAN_INTERVAL;
        let mut events = Vec::new();
        for store in state.stores().values() {
            let store_state = reports.stores().state(store, now);
            events.extend(self.change_detector.store(store.id, store_state, now_ms));
        }
        events.extend(self.change_detector.take_election_events(now_ms));
        let unmet = rule_conditions(reports, policy, state, now).into_iter();
        let unmet = unmet.map(|rule| format!("{} {}", rule.process, rule.text)).collect();
        events.extend(self.change_detector.observe_unmet_rules(unmet, now_ms));
        let serving = reports.serving_stores(state, now);
        let up = serving.into_iter().filter(|id| reports.stores().is_alive(*id, now)).collect();
        events.extend(self.partitions.scan(reports.stores(), &up, now_ms));
        // Before bootstrap there are no regions, so uncovered key ranges are expected.
        if state.initial_regions().is_some() {
            self.holes.scan(reports.tree(), now);
        }
        journal.extend(events);
        self.scan_steps = STEPS_PER_SCAN;
        self.scan_regions(reports, lifecycles, state, moment, journal);
    }

    /// Runs one step of the scan of regions.
    pub(crate) fn scan_regions(
        &mut self,
        reports: &Reports,
        lifecycles: &Lifecycles,
        state: &ClusterState,
        moment: Moment,
        journal: &mut Journal,
    ) {
        let Moment { now, now_ms } = moment;
        let mut events = Vec::new();
        let mut serving = reports.serving_stores(state, now);
        // The first regions are placed on stores that have not been activated yet.
        let stores = state.stores().values();
        let joining =
            stores.filter(|store| reports.stores().state(store, now) == StoreState::Joining);
        serving.extend(joining.map(|store| store.id));
        // A steady region on serving stores has no event, unless it has just recovered.
        let is_calm = reports.tree().stores().all(|(store, _)| serving.contains(&store));
        let after = self.scan_cursor;
        let mut ids: BTreeSet<RegionId> = if is_calm {
            let unsteady = reports.tree().unsteady_after(after).take(REGIONS_PER_STEP);
            unsteady.chain(self.change_detector.troubled_after(after, REGIONS_PER_STEP)).collect()
        } else {
            reports.tree().ids_after(after).take(REGIONS_PER_STEP).collect()
        };
        self.scan_cursor = ids.iter().nth(REGIONS_PER_STEP - 1).copied().unwrap_or(RegionId(0));
        if self.scan_steps == STEPS_PER_SCAN {
            // Always include the regions with a member in transition (`MemberRecord`) or a pending
            // merge. Otherwise a finished change could appear stuck until the cursor reaches its
            // region.
            let is_partial = (after, self.scan_cursor) != (RegionId(0), RegionId(0));
            ids.extend(is_partial.then(|| lifecycles.groups(|_| true)).into_iter().flatten());
            ids.extend(self.change_detector.frozen_regions());
        }
        self.scan_steps = if self.scan_cursor == RegionId(0) { 0 } else { self.scan_steps - 1 };
        let regions = ids.into_iter().filter_map(|region| reports.tree().get(region));
        for info in regions {
            let has_leader = info.leader_reported
                && info.leader.is_some_and(|leader| serving.contains(&leader.store));
            let voter_counts = live_voters(info, &serving);
            events.extend(self.change_detector.region(
                info.region.id,
                has_leader,
                voter_counts,
                now_ms,
            ));
            events.extend(self.change_detector.observe_joint(
                info.region.id,
                info.is_joint(),
                now_ms,
            ));
            self.change_detector.observe_frozen(info.region.id, info.merging.is_some(), now_ms);
        }
        journal.extend(events);
    }
}
