//! Processes store reports.

use std::collections::BTreeSet;

use quorate_consensus::time::Instant;
use quorate_proto::limits::OPERATIONS_SINCE;
use quorate_proto::wire::placement::ConditionReport;
use quorate_proto::{RegionId, StoreId};

use super::Leader;
use crate::core::changes::operators::OperatorOutcome;
use crate::core::cluster::report::{OrderRefusal, ReceivedReport};
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::replicated::state::ClusterState;

/// The effects of processing a store's report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportEffects {
    /// Whether any route changed.
    pub routes: bool,
    /// Number of regions that were rejected as stale.
    pub stale: usize,
    /// Whether the store must now be activated through the log.
    pub activate: bool,
}

impl Leader {
    /// Returns the newest active cluster version that every store supports. Stores are sent this
    /// version, so that none sends another a format that it would reject. Returns `None` while a
    /// store that may have replicas has not reported to this leader and may run an older binary;
    /// stores then keep the version that they last received.
    pub fn common_version(&self, state: &ClusterState, now: Instant) -> Option<u32> {
        let mut version = state.cluster().map_or(0, |cluster| cluster.version);
        // From this version on, an older binary is refused when it joins. So do not wait for a
        // store that is down: a new store would have no version in the meantime.
        let bars_older = version >= OPERATIONS_SINCE;
        for store in state.stores().values().filter(|store| !self.stores.is_lost(store, now)) {
            match self.stores.last(store.id) {
                Some(contact) => version = version.min(contact.stats.known_version),
                None if bars_older || store.persisted_state == PersistedStoreState::Joining => {}
                None => return None,
            }
        }
        Some(version)
    }

    /// Processes a store's report.
    pub fn report(
        &mut self,
        store: &StoreInfo,
        report: ReceivedReport,
        now: Instant,
    ) -> ReportEffects {
        let now_ms = self.time_ms(now);
        self.loads.report(&report, now);
        self.stores.last_seen(&report, now);
        let ReceivedReport { regions, full, refusals, leaderless, hosted, unreachable, .. } =
            report;
        self.partitions.reported(store.id, &unreachable, now);
        self.responsiveness.store_reported(store.id, &unreachable, now);
        let mut reported = ReportEffects {
            activate: store.persisted_state == PersistedStoreState::Joining,
            ..ReportEffects::default()
        };
        if full {
            self.operators.resend(store.id);
            let named: BTreeSet<RegionId> = regions.iter().map(|info| info.region.id).collect();
            let led = |leader: Option<quorate_proto::Peer>| {
                leader.is_some_and(|leader| leader.store == store.id)
            };
            let gone: Vec<RegionId> = self
                .tree
                .iter()
                .filter(|info| {
                    info.leader_reported && led(info.leader) && !named.contains(&info.region.id)
                })
                .map(|info| info.region.id)
                .collect();
            for region in gone {
                self.tree.clear_leader(region, store.id);
            }
        }
        for info in regions {
            let id = info.region.id;
            match self.tree.insert(info) {
                Ok(offered) => {
                    for evicted in offered.evicted {
                        self.changes.forget(evicted);
                        self.history.forget(evicted);
                        self.ages.forget(evicted);
                        self.responsiveness.forget(evicted);
                        self.touched.insert(evicted);
                    }
                    if offered.routes {
                        reported.routes = true;
                        self.unsaved.insert(id);
                    }
                    if let Some(info) = self.tree.get(id) {
                        self.ages.observe(info, now_ms);
                        self.responsiveness.region_reported(info, full, now);
                        self.operators.observe(info, now_ms);
                        if let Some(leader) = info.leader {
                            self.changes.leader(id, leader.store, info.term);
                        }
                    }
                    self.touched.insert(id);
                    self.touched.extend(self.operators.sources_of(id));
                }
                Err(_) => reported.stale += 1,
            }
        }
        self.traffic.record(&report.traffic, &self.tree, now_ms);
        while self.tree.forget_surplus().is_some() {}
        reported.routes |= self.learn_leaderless_regions(store.id, leaderless, now_ms);
        self.destroy_stale_replicas(store.id, &hosted);
        for refusal in refusals {
            self.on_order_refused(&refusal, store.id, now_ms);
        }
        reported
    }

    fn on_order_refused(&mut self, refusal: &OrderRefusal, store: StoreId, now_ms: u64) {
        let OrderRefusal { operator, region, reason } = refusal;
        let what = format!("{store} did not carry out operator {operator}: {reason}");
        self.history.record(*region, "store", what, now_ms);
        if let Some(region) = self.operators.refused(*operator, reason, &self.tree, now_ms) {
            let merges =
                self.operators.of(region).is_some_and(|it| it.goal.merge_target().is_some());
            if merges {
                return self.abort_merge(region, OperatorOutcome::Refused(reason.clone()), now_ms);
            }
            self.abort_operator(region, OperatorOutcome::Refused(reason.clone()), now_ms);
        }
    }

    /// Records a process's host conditions. Returns the number of the last event afterwards.
    pub fn report_conditions(
        &mut self,
        process: &str,
        report: &ConditionReport,
        now: Instant,
    ) -> u64 {
        let events = self.conditions.reported(process, report, now, self.time_ms(now));
        events.into_iter().for_each(|events| self.batcher.emit(events));
        self.batcher.last()
    }

    /// Calls [`StoreContacts::note_running`](crate::core::cluster::stores::StoreContacts::note_running).
    pub fn note_running(&mut self, now: Instant) {
        self.stores.note_running(now);
    }

    /// Records that a store's report stream has ended.
    pub fn disconnected(&mut self, store: StoreId) {
        self.stores.disconnected(store);
        self.responsiveness.disconnected(store);
    }
}
