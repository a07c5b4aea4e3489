//! Processes store reports: the regions that a store leads, and the other replicas that it hosts.
//! The latter reveal regions unknown to placement, and stale replicas that missed their removal.
//!
//! If a region loses its leader right after a split, only its replicas know that it exists. A
//! leaderless replica queries placement, learns that the region is unknown, and reports it. That
//! report can only fill a gap in the region tree and never replaces a known region, because the
//! replica may be very stale.
//!
//! A quiescent replica does not query placement, so it would never learn that it was removed. Every
//! store therefore lists all replicas that it does not lead, a few per report. Leaderless replicas
//! of regions unknown to placement are sent at once.

use std::collections::BTreeSet;

use quorate_consensus::host::conditions::DATA_LOST;
use quorate_consensus::time::Instant;
use quorate_proto::{Peer, Region, RegionId, StoreId};
use quorate_wire::phrase;
use quorate_wire::placement::{ConditionReport, SaturatedStore};
use quorate_wire::version::{Feature, allows};

use super::Leader;
use super::ids::MAX_PLAUSIBLE_ID;
use crate::core::changes::operators::OperatorOutcome;
use crate::core::cluster::events::Severity;
use crate::core::cluster::report::{OrderRefusal, ReceivedReport};
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::cluster::tree::{RegionStatus, Stale};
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
    /// Returns the write queues of the stores that are running and saturated.
    pub fn saturated_stores(&self, now: Instant) -> Vec<SaturatedStore> {
        let all = self.health.saturation.iter();
        all.filter(|(store, queue)| queue.is_some() && !self.is_silent(**store, now))
            .map(|(store, queue)| SaturatedStore { store_id: store.0, queue: queue.clone() })
            .collect()
    }

    /// Returns the ids of the stores that lack `require_encryption`, if another has it.
    pub fn unguarded_stores(&self, state: &ClusterState) -> Vec<u64> {
        let present = state.stores().values().filter(|it| !it.persisted_state.is_gone());
        let settings = present
            .filter_map(|it| Some((it.id.0, self.stores.last(it.id)?.stats.requires_encryption)));
        let (guarded, others): (Vec<_>, Vec<_>) = settings.partition(|(_, is_set)| *is_set);
        others.into_iter().map(|(id, _)| id).filter(|_| !guarded.is_empty()).collect()
    }

    /// Returns the newest active cluster version that every store supports. Stores are sent this
    /// version, so that no store sends a format that the receiving store would reject. Returns
    /// `None` while a store that may have replicas has not reported to this leader and may run an
    /// older binary; stores then keep the version that they last received.
    pub fn common_version(&self, state: &ClusterState, now: Instant) -> Option<u32> {
        let mut version = state.cluster().map_or(0, |cluster| cluster.version);
        // From `Feature::RolesAndRestore` on, older binaries cannot join, so there is no need to
        // wait for a store that has not reported. Waiting would leave a new store without a
        // version.
        let rejects_older = allows(version, Feature::RolesAndRestore);
        for store in state.stores().values().filter(|store| !self.stores.is_lost(store, now)) {
            match self.stores.last(store.id) {
                Some(contact) => version = version.min(contact.stats.known_version),
                None if rejects_older || store.persisted_state == PersistedStoreState::Joining => {}
                None => return None,
            }
        }
        Some(version)
    }

    /// Processes a store's report.
    pub fn handle_report(
        &mut self,
        store: &StoreInfo,
        mut report: ReceivedReport,
        now: Instant,
    ) -> ReportEffects {
        let now_ms = self.time_ms(now);
        self.health.faults.record_report(&report, &self.stores, now);
        self.stores.record_report(&report, now);
        self.limits.set_scale(store.id, report.stats.scale);
        self.health.saturation.insert(store.id, report.saturation.take());
        let (regions, full) = (std::mem::take(&mut report.regions), report.full);
        let mut effects = ReportEffects {
            needs_activation: store.persisted_state == PersistedStoreState::Joining,
            ..ReportEffects::default()
        };
        if full {
            self.operators.mark_for_resend(store.id);
            let reported_ids: BTreeSet<RegionId> =
                regions.iter().map(|info| info.region.id).collect();
            let led = self.tree.led_by(store.id).map(|info| info.region.id);
            let no_longer_led: Vec<RegionId> =
                led.filter(|region| !reported_ids.contains(region)).collect();
            for region in no_longer_led {
                self.tree.clear_leader(region, store.id);
                self.patrol.on_change(region);
            }
        }
        for info in regions {
            let (id, epoch, term) = (info.region.id, info.region.epoch, info.term);
            self.record_ids(ids_of(&info.region));
            let disputed = self.forks.disputes.contains_key(&id).then(|| info.clone());
            let known = self.tree.get(id);
            // A region that this leader learns of from a full report need not be new.
            let known_version = known.map(|known| known.region.epoch.version);
            let was_leaderless = known.is_some_and(|known| {
                known.reported_leader().is_none_or(|leader| self.is_silent(leader, now))
            });
            if known.is_none() {
                self.patrol.on_new_region();
            }
            let has_new_term = known.is_some_and(|known| known.term < term);
            let has_new_range = !full && known_version != Some(epoch.version);
            let has_new_size = !info.stats.is_unmeasured
                && known.is_some_and(|known| magnitude(known) != magnitude(&info));
            let insertion = match self.is_former(&info.region) {
                true => Err(Stale::Epoch(id)),
                false => self.tree.insert(info),
            };
            // The tree takes a newer epoch even from a leader whose term it rejects.
            let is_accepted =
                insertion.is_ok() && self.tree.get(id).is_some_and(|known| known.term == term);
            match insertion {
                Ok(insertion) => {
                    for evicted in insertion.evicted {
                        self.forks.stepped_down.remove(&evicted);
                        self.health.changes.forget(evicted);
                        self.history.forget(evicted);
                        self.ages.forget(evicted);
                        self.loads.record_eviction(evicted);
                        self.health.responsiveness.forget(evicted);
                        self.regions_to_advance.insert(evicted);
                    }
                    if insertion.route_changed {
                        effects.routes_changed = true;
                        self.observe_leader(id, now_ms);
                    }
                    if insertion.route_changed || has_new_size {
                        self.unsaved_routes.insert(id);
                    }
                    if let Some(info) = self.tree.get(id) {
                        if insertion.route_changed {
                            self.loads.record_route(info, has_new_range);
                        }
                        self.ages.observe(info, now_ms);
                        let is_first = full || was_leaderless || disputed.is_some();
                        let unobserved = |peer: &Peer| {
                            is_first
                                || self.stores.last(peer.store).is_none()
                                || self.stores.is_silent(peer.store, now)
                        };
                        self.health.responsiveness.region_reported(
                            info,
                            has_new_term,
                            unobserved,
                            now,
                            self.stores.running_time(now),
                        );
                        self.operators.observe(info, now_ms);
                        if info.merging.is_some() {
                            self.health.changes.observe_frozen(id, true, now_ms);
                        }
                        if let Some(leader) = info.leader {
                            self.health.changes.leader(id, leader.store, info.term);
                        }
                    }
                    self.patrol.on_change(id);
                    self.regions_to_advance.insert(id);
                    self.regions_to_advance.extend(self.operators.sources_of(id));
                }
                Err(_) => effects.stale += 1,
            }
            if is_accepted {
                self.on_report_accepted(store.id, id);
            } else {
                effects.to_repeat.push(id);
                self.on_report_rejected(store.id, (id, epoch), disputed.as_ref(), now);
            }
        }
        self.loads.record_report(&report, &self.tree, now);
        self.traffic.record(&report.traffic, &self.tree, now_ms);
        let ReceivedReport { refusals, leaderless, hosted, .. } = report;
        while self.tree.evict_oldest_former().is_some() {}
        for info in &leaderless {
            self.record_ids(ids_of(&info.region));
            self.destroy_if_discarded(store.id, &info.region, now);
            self.outrank_leaderless(&info.region, now);
        }
        effects.routes_changed |= self.learn_leaderless_regions(store.id, leaderless, now_ms);
        for replica in &hosted {
            self.record_ids([replica.region.0, replica.peer.0]);
            self.record_not_leading(store.id, replica.region, now);
            self.destroy_if_removed(store.id, replica);
        }
        for refusal in refusals {
            self.on_order_refused(&refusal, store.id, now_ms);
        }
        effects
    }

    fn record_ids(&mut self, ids: impl IntoIterator<Item = u64>) {
        let plausible = ids.into_iter().filter(|id| *id <= MAX_PLAUSIBLE_ID);
        self.forks.highest_reported_id = plausible.fold(self.forks.highest_reported_id, u64::max);
    }

    fn on_order_refused(&mut self, refusal: &OrderRefusal, store: StoreId, now_ms: u64) {
        let OrderRefusal { operator, region, reason } = refusal;
        let what = format!("{store} did not carry out operator {operator}: {reason}");
        self.history.record(*region, "store", what, now_ms);
        if let Some(region) = self.operators.record_refusal(*operator, reason, &self.tree, now_ms) {
            let is_merging =
                self.operators.of(region).is_some_and(|it| it.goal.merge_target().is_some());
            if is_merging {
                return self.abort_merge(region, OperatorOutcome::Refused(reason.clone()), now_ms);
            }
            self.abort_operator(region, OperatorOutcome::Refused(reason.clone()), now_ms);
        }
    }

    /// Records a process's host faults, such as a stalled disk. Returns the sequence number of this
    /// term's last event, including any that the report caused.
    pub fn report_conditions(
        &mut self,
        process: &str,
        report: &ConditionReport,
        now: Instant,
    ) -> u64 {
        if !report.placement && report.incidents.iter().any(|it| it.kind == DATA_LOST) {
            self.stores.record_older_copy(StoreId(report.node_id), report.incarnation);
        }
        let events = self.health.conditions.record_report(process, report, now, self.time_ms(now));
        events.into_iter().for_each(|event| self.batcher.emit(event));
        self.batcher.last_event_number()
    }

    /// Records that a store's report stream has ended.
    pub fn on_disconnected(&mut self, store: StoreId) {
        self.stores.record_disconnect(store);
    }

    /// Adds the leaderless regions that are not yet known. Returns whether any was added.
    fn learn_leaderless_regions(
        &mut self,
        store: StoreId,
        leaderless: Vec<RegionStatus>,
        now_ms: u64,
    ) -> bool {
        let mut any_added = false;
        for info in leaderless {
            let id = info.region.id;
            if !self.tree.insert_leaderless(info) {
                continue;
            }
            any_added = true;
            self.unsaved_routes.insert(id);
            self.patrol.on_new_region();
            self.patrol.on_change(id);
            self.regions_to_advance.insert(id);
            let text =
                phrase![id, " was unknown to placement: ", store, " has a leaderless replica"];
            self.history.record(id, "report", text.text.clone(), now_ms);
            self.emit(Severity::Warning, "region-found", text, id, now_ms);
        }
        any_added
    }
}

fn ids_of(region: &Region) -> impl Iterator<Item = u64> {
    region.peers.iter().map(|peer| peer.id.0).chain([region.id.0])
}

/// Returns the power of two of a region's size in MiB. A region is saved when that changes, because
/// the saved size is used after a restart of the cluster, until the region has been measured.
fn magnitude(info: &RegionStatus) -> Option<u32> {
    (info.stats.bytes >> 20).checked_ilog2()
}
