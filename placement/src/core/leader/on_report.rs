//! The order in which the leader's parts see what the processes report.

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::{ConditionReport, DiskLatencyReport, NodeReport};
use quorate_proto::{RegionId, StoreId, phrase};

use super::clock::Moment;
use super::damage::ForkInputs;
use super::damage::stale_replicas::destroy_if_removed;
use super::raft_progress::RaftProgress;
use super::{Leader, Parts};
use crate::core::cluster::events::Severity;
use crate::core::cluster::report::ReceivedReport;
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::cluster::tree::RegionStatus;
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;

/// The effects of processing a store's report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportEffects {
    /// Whether any route changed.
    pub routes_changed: bool,
    /// Number of regions that were rejected as stale.
    pub stale: usize,
    /// The regions that the store must report again for as long as it leads them.
    pub to_repeat: Vec<RegionId>,
    /// Whether the store is still joining, so that the caller must propose `ActivateStore`.
    pub needs_activation: bool,
}

impl Leader {
    /// Processes a store's report: the regions that it leads, and the other replicas that it hosts.
    pub fn handle_report(
        &mut self,
        store: &StoreInfo,
        mut report: ReceivedReport,
        now: Instant,
    ) -> ReportEffects {
        let moment = self.clock.moment(now);
        let mut effects = ReportEffects {
            needs_activation: store.persisted_state == PersistedStoreState::Joining,
            ..ReportEffects::default()
        };
        let store = store.id;
        self.health.on_report(self.reports.stores(), store, &report, now);
        self.reports.record_contact(&report, now);
        self.changes.on_report(store, &report);

        let regions = std::mem::take(&mut report.regions);
        if report.full {
            for region in self.reports.clear_unlisted_leaders(store, &regions) {
                self.rounds.on_region_changed(region);
            }
        }
        for info in regions {
            self.handle_led_region(store, info, report.full, moment, &mut effects);
        }
        self.reports.record_load(&report, moment);
        self.reports.evict_former_regions();

        effects.routes_changed |= self.handle_leaderless(store, report.leaderless, moment);
        for replica in &report.hosted {
            self.reports.record_hosted(store, replica, now);
            self.changes.queue_orders(destroy_if_removed(self.reports.tree(), store, replica));
        }
        for refusal in &report.refusals {
            let tree = self.reports.tree();
            self.changes.on_order_refused(tree, refusal, store, moment.now_ms, &mut self.journal);
        }
        effects
    }

    /// Processes a region that `store` reports as its leader.
    fn handle_led_region(
        &mut self,
        store: StoreId,
        info: RegionStatus,
        is_full: bool,
        moment: Moment,
        effects: &mut ReportEffects,
    ) {
        let id = info.region.id;
        let epoch = info.region.epoch;
        // The tree consumes the report, which `forks` needs if it is rejected again.
        let repeated = self.forks.has_claim(id).then(|| info.clone());
        let update = self.reports.record_region(info, is_full, moment.now);
        if update.was_unknown {
            self.rounds.on_new_region();
        }
        if let Some(insertion) = update.insertion {
            insertion.evicted.into_iter().for_each(|region| self.forget_region(region));
            if insertion.route_changed {
                effects.routes_changed = true;
                self.health.observe_leader(
                    &self.reports,
                    self.changes.operators(),
                    id,
                    moment.now_ms,
                );
            }
            let is_first = is_full || update.was_leaderless || repeated.is_some();
            self.health.on_region_reported(
                &self.reports,
                id,
                update.has_new_term,
                is_first,
                moment,
            );
            self.changes.on_region_reported(self.reports.tree(), id, moment.now_ms);
            self.rounds.on_region_reported(self.reports.tree(), id, moment.now_ms);
        } else {
            effects.stale += 1;
        }

        if update.is_accepted {
            self.forks.on_report_accepted(store, id);
            return;
        }
        effects.to_repeat.push(id);
        self.reports.record_not_leading(store, id, moment.now);
        let inputs = ForkInputs { reports: &self.reports, moment };
        let orders = self.forks.on_report_rejected(
            inputs,
            store,
            id,
            epoch,
            repeated.as_ref(),
            &mut self.journal,
        );
        self.changes.queue_orders(orders);
    }

    /// Forgets a region whose keys another has taken.
    fn forget_region(&mut self, region: RegionId) {
        self.health.forget(region);
        self.journal.forget(region);
        self.rounds.forget(region);
        // Its member records pass to the regions that now have its keys.
        self.changes.mark_due(region);
    }

    /// Processes the regions whose replicas on `store` have no leader. Returns whether any of them
    /// has filled a gap in the tree.
    fn handle_leaderless(
        &mut self,
        store: StoreId,
        leaderless: Vec<RegionStatus>,
        moment: Moment,
    ) -> bool {
        let inputs = ForkInputs { reports: &self.reports, moment };
        for info in &leaderless {
            self.changes.queue_orders(inputs.orders_for_leaderless(store, &info.region));
        }
        let mut any_added = false;
        for info in leaderless {
            let id = info.region.id;
            if !self.reports.record_leaderless(info) {
                continue;
            }
            any_added = true;
            self.rounds.on_new_region();
            self.rounds.on_region_changed(id);
            self.changes.mark_due(id);
            let text =
                phrase![id, " was unknown to placement: ", store, " has a leaderless replica"];
            self.journal.record(id, "report", text.text.clone(), moment.now_ms);
            self.journal.emit(Severity::Warning, "region-found", text, id, moment.now_ms);
        }
        any_added
    }

    /// Records a process's host faults, such as a stalled disk. Returns the sequence number of this
    /// term's last event, including any that the report caused.
    pub fn report_conditions(
        &mut self,
        process: &str,
        report: &ConditionReport,
        now: Instant,
    ) -> u64 {
        self.reports.record_conditions(report);
        self.health.record_conditions(process, report, self.clock.moment(now), &mut self.journal);
        self.journal.last_event_number()
    }

    /// Records the results of a store's disk probe.
    pub fn report_disk_latency(&mut self, report: &DiskLatencyReport, now: Instant) {
        self.health.record_disk_latency(report, now);
    }

    /// Records that a store's report stream has ended.
    pub fn on_disconnected(&mut self, store: StoreId) {
        self.reports.record_disconnect(store);
    }

    /// Records the report of a node whose store has joined. Returns a command if the node's
    /// replicated record must change.
    pub fn handle_node_report(
        &mut self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        report: &NodeReport,
        now: Instant,
    ) -> Option<Command> {
        let Parts { facts, journal, membership, .. } = self.parts(state, now);
        membership.handle_node_report(&facts, raft_progress, report, journal)
    }
}
