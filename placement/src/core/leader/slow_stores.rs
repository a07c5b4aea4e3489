//! Feeds the detectors of [slow](crate::core::health::slow_stores) and
//! [failing](crate::core::health::faults) stores, and reports their findings.

use std::collections::BTreeSet;

use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, StoreId};
use quorate_wire::placement::{Condition, DiskLatencyReport};
use quorate_wire::version::Feature;

use super::Leader;
use crate::core::changes::operators::{OperatorGoal, OperatorOutcome};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::health::slow_stores::{STORE_FAILING, STORE_SLOW};
use crate::core::replicated::state::ClusterState;

impl Leader {
    /// Records the results of a store's disk probe.
    pub fn report_disk_latency(&mut self, report: &DiskLatencyReport, now: Instant) {
        self.health.slow_stores.record_report(report, now);
    }

    /// Returns the stores that must not lead regions because they have slow disks or keep failing.
    pub fn slow_stores(&self) -> &SlowStores {
        self.health.slow_stores.slow()
    }

    /// Describes the slow and the failing stores.
    pub(super) fn slow_store_conditions(&self) -> impl Iterator<Item = Condition> {
        self.applied_settings.iter().flat_map(move |(settings, _)| {
            self.slow_stores().iter().map(move |(id, slow)| Condition {
                kind: if slow.is_failing() { STORE_FAILING } else { STORE_SLOW }.to_owned(),
                text: self.health.slow_stores.describe(*id, slow, settings.slow_stores()),
                process: id.to_string(),
            })
        })
    }

    /// Records a fault of a region's last leader if it was replaced without a known reason. Call it
    /// before the region's operator sees the report.
    pub(super) fn observe_leader(&mut self, region: RegionId, now_ms: u64) {
        let new = self.tree.get(region).and_then(|info| info.reported_leader());
        if let (Some(old), Some(new)) = (self.health.changes.last_leader(region), new)
            && old != new
            && self.operators.of(region).is_none()
            && !self.operators.in_backoff(region, now_ms)
            && !self.has_full_disk(old)
        {
            self.health.faults.record_lost_leadership(old);
        }
    }

    /// Records a fault of the target of each transfer that has timed out since the last call, unless
    /// the source or the link may be the cause.
    pub(super) fn observe_failed_transfers(&mut self, state: &ClusterState, now: Instant) {
        if !state.allows(Feature::SlowStores) {
            return;
        }
        let now_ms = self.time_ms(now);
        let Some(since_ms) = self.health.faults.examined_until_ms.replace(now_ms) else { return };
        for ended in self.operators.ended().filter(|it| it.at_ms > since_ms && it.at_ms <= now_ms) {
            if let OperatorGoal::TransferLeader { from, to } = ended.operator.goal
                && ended.outcome == OperatorOutcome::TimedOut
                && !self.slow_stores().contains_key(&from)
                && !self.stores.links().is_suspect(from, to)
                && !self.has_full_disk(to)
            {
                self.health.faults.record_failed_transfer(from, to, now);
            }
        }
    }

    fn has_full_disk(&self, store: StoreId) -> bool {
        self.stores.last(store).is_some_and(|it| it.stats.disk_full)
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
                Some(_) => None,
            }
        };
        compared.retain(|id| exemption(*id).is_none());
        // Stores that host only learners may have slower disks on purpose, but must not keep failing.
        let may_vote = |id: &StoreId| {
            state
                .stores()
                .get(id)
                .is_some_and(|it| self.policy.rules.may_use(RuleRole::Voters, &it.labels))
        };
        let marked = self.slow_stores().clone();
        let disk_exemption = |id: StoreId| {
            let is_slow = marked.get(&id).is_some_and(|mark| !mark.is_failing());
            (is_slow && !may_vote(&id)).then_some("the placement rules allow no voters on it")
        };
        let mut events = self
            .health
            .slow_stores
            .forget(|id| exemption(id).or_else(|| disk_exemption(id)), now_ms);
        let (faults, marks) = (&mut self.health.faults, &mut self.health.slow_stores);
        faults.forget(|id| exemption(id).is_some());
        let lists = (marks.slow(), state.drained_stores());
        let verdicts = faults.scan(&self.stores, &compared, lists, now);
        if state.allows(Feature::LeaderEviction) {
            events.extend(marks.apply_verdicts(verdicts, settings, now, now_ms));
        }
        let unsteady = self.tree.unsteady().filter_map(|id| self.tree.get(id));
        let pending = unsteady.flat_map(|info| {
            info.region.peers.iter().filter(|peer| info.pending.contains(&peer.id))
        });
        let behind = BTreeSet::from_iter(pending.map(|peer| peer.store));
        let is_behind = |id: StoreId| behind.contains(&id);
        faults
            .track_catching_up(&self.tree, is_behind, now)
            .into_iter()
            .for_each(|id| marks.excuse(id));
        compared.retain(may_vote);
        events.extend(marks.scan(&compared, faults.is_overloaded(), settings, now, now_ms));
        events.into_iter().for_each(|event| self.batcher.emit(event));
    }
}
