//! Feeds the detectors of [slow](crate::core::health::slow_stores) and
//! [failing](crate::core::health::faults) stores, and reports their findings.

use std::collections::BTreeSet;

use quorate_proto::wire::placement::Condition;
use quorate_proto::{RegionId, StoreId};

use super::HealthMonitor;
use crate::core::changes::operators::{OperatorController, OperatorGoal, OperatorOutcome};
use crate::core::cluster::policy::Policy;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::slow_stores::SlowStore;
use crate::core::health::slow_stores::{STORE_FAILING, STORE_SLOW};
use crate::core::leader::clock::Moment;
use crate::core::leader::journal::Journal;
use crate::core::leader::reports::Reports;
use crate::core::replicated::settings::ClusterSettings;
use crate::core::replicated::state::ClusterState;

impl HealthMonitor {
    /// Describes the slow and the failing stores.
    pub(crate) fn slow_store_conditions(&self, settings: &ClusterSettings) -> Vec<Condition> {
        let condition = |(id, slow): (&StoreId, &SlowStore)| Condition {
            kind: if slow.is_failing() { STORE_FAILING } else { STORE_SLOW }.to_owned(),
            text: self.slow_stores.describe(*id, slow, settings.slow_stores()),
            process: id.to_string(),
        };
        self.slow_stores().iter().map(condition).collect()
    }

    /// Records a fault of a region's last leader if it was replaced without a known reason. Call it
    /// before the region's operator sees the report.
    pub(crate) fn observe_leader(
        &mut self,
        reports: &Reports,
        operators: &OperatorController,
        region: RegionId,
        now_ms: u64,
    ) {
        let new = reports.tree().get(region).and_then(|info| info.reported_leader());
        if let (Some(old), Some(new)) = (self.change_detector.last_leader(region), new)
            && old != new
            && operators.of(region).is_none()
            && !operators.in_backoff(region, now_ms)
            && !reports.has_full_disk(old)
        {
            self.faults.record_lost_leadership(old);
        }
    }

    /// Records a fault of the target of each transfer that has timed out since the last call, unless
    /// the source or the link may be the cause.
    pub(crate) fn observe_failed_transfers(
        &mut self,
        reports: &Reports,
        operators: &OperatorController,
        moment: Moment,
    ) {
        let Moment { now, now_ms } = moment;
        let Some(since_ms) = self.faults.examined_until_ms.replace(now_ms) else { return };
        for ended in operators.ended().filter(|it| it.at_ms > since_ms && it.at_ms <= now_ms) {
            if let OperatorGoal::TransferLeader { from, to } = ended.operator.goal
                && ended.outcome == OperatorOutcome::TimedOut
                && !self.slow_stores.slow().contains_key(&from)
                && !reports.stores().links().is_suspect(from, to)
                && !reports.has_full_disk(to)
            {
                self.faults.record_failed_transfer(from, to, now);
            }
        }
    }

    /// Updates the list of slow stores, and records an event for each change.
    pub(crate) fn scan_for_slow_stores(
        &mut self,
        reports: &Reports,
        policy: &Policy,
        state: &ClusterState,
        moment: Moment,
        journal: &mut Journal,
    ) {
        let Moment { now, now_ms } = moment;
        let settings = state.settings().slow_stores();
        let mut compared = reports.serving_stores(state, now);
        let exemption = |id: StoreId| {
            let store =
                state.stores().get(&id).filter(|store| !reports.stores().is_lost(store, now));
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
                .is_some_and(|it| policy.rules.may_use(RuleRole::Voters, &it.labels))
        };
        let marked = self.slow_stores.slow().clone();
        let disk_exemption = |id: StoreId| {
            let is_slow = marked.get(&id).is_some_and(|mark| !mark.is_failing());
            (is_slow && !may_vote(&id)).then_some("the placement rules allow no voters on it")
        };
        let mut events =
            self.slow_stores.forget(|id| exemption(id).or_else(|| disk_exemption(id)), now_ms);
        let faults = &mut self.faults;
        let marks = &mut self.slow_stores;
        faults.forget(|id| exemption(id).is_some());
        let lists = (marks.slow(), state.drained_stores());
        let verdicts = faults.scan(reports.stores(), &compared, lists, now);
        events.extend(marks.apply_verdicts(verdicts, settings, now, now_ms));
        let unsteady = reports.tree().unsteady().filter_map(|id| reports.tree().get(id));
        let pending = unsteady.flat_map(|info| {
            info.region.peers.iter().filter(|peer| info.pending.contains(&peer.id))
        });
        let behind = BTreeSet::from_iter(pending.map(|peer| peer.store));
        let is_behind = |id: StoreId| behind.contains(&id);
        faults
            .track_catching_up(reports.tree(), is_behind, now)
            .into_iter()
            .for_each(|id| marks.excuse(id));
        compared.retain(may_vote);
        events.extend(marks.scan(&compared, faults.is_overloaded(), settings, now, now_ms));
        journal.extend(events);
    }
}
