//! Runs the [detector of slow stores](crate::core::health::slow_stores) and reports its findings.

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;
use quorate_wire::placement::{Condition, DiskLatencyReport};
use quorate_wire::version::Feature;

use super::Leader;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::health::slow_stores::STORE_SLOW;
use crate::core::replicated::state::ClusterState;

impl Leader {
    /// Records the results of a store's disk probe.
    pub fn report_disk_latency(&mut self, report: &DiskLatencyReport, now: Instant) {
        self.health.slow_stores.record_report(report, now);
    }

    /// Returns the stores that must not lead regions because their disks are slow.
    pub fn slow_stores(&self) -> &SlowStores {
        self.health.slow_stores.slow()
    }

    /// Describes the slow stores.
    pub(super) fn slow_store_conditions(&self) -> impl Iterator<Item = Condition> {
        self.slow_stores().iter().map(|(id, slow)| Condition {
            kind: STORE_SLOW.to_owned(),
            text: slow.to_string(),
            process: id.to_string(),
        })
    }

    /// Updates the list of slow stores, and records an event for each change.
    pub(super) fn scan_for_slow_stores(&mut self, state: &ClusterState, now: Instant) {
        if !state.allows(Feature::SlowStores) {
            return;
        }
        let (settings, now_ms) = (state.settings().slow_stores(), self.time_ms(now));
        let mut compared = self.serving_stores(state, now);
        let exemption = |id: StoreId| {
            let store = state.stores().get(&id).filter(|store| !self.stores.is_lost(store, now));
            match store {
                _ if !settings.enabled => Some("slow_store.enabled is off"),
                None => Some("it is down or removed"),
                // Stores that host only learners may have slower disks on purpose.
                Some(store) if !self.policy.rules.may_use(RuleRole::Voters, &store.labels) => {
                    Some("the placement rules allow no voters on it")
                }
                Some(_) => None,
            }
        };
        compared.retain(|id| exemption(*id).is_none());
        let mut events = self.health.slow_stores.forget(exemption, now_ms);
        events.extend(self.health.slow_stores.scan(&compared, settings, now, now_ms));
        events.into_iter().for_each(|event| self.batcher.emit(event));
    }
}
