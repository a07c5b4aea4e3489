//! What the stores have reported to this leader: their regions, their load, and when they last did.
//! This part decides nothing.
//!
//! If a region loses its leader right after a split, only its replicas know that it exists. A
//! leaderless replica queries placement, learns that the region is unknown, and reports it. That
//! report can only fill a gap in the region tree and never replaces a known region, because the
//! replica may be very stale.
//!
//! A quiescent replica does not query placement, so it would never learn that it was removed. Every
//! store therefore lists all replicas that it does not lead, a few per report. Leaderless replicas
//! of regions unknown to placement are sent at once.

mod regions;
mod saved_routes;
mod stores;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement as wire;
use quorate_proto::{Region, RegionId, StoreId, Tso};

use super::clock::Moment;
use super::ids::MAX_PLAUSIBLE_ID;
use crate::core::cluster::heat::TrafficWindows;
use crate::core::cluster::load::Loads;
use crate::core::cluster::report::{HostedReplica, ReceivedReport};
use crate::core::cluster::stores::StoreContacts;
use crate::core::cluster::tree::{InsertResult, RegionStatus, RegionTree};
use crate::core::health::saved_copies::SavedCopies;
use crate::core::replicated::settings::ClusterSettings;
use crate::core::replicated::state::ClusterState;
pub use stores::SILENT;

/// The leader's picture of the regions and stores.
#[derive(Debug)]
pub(crate) struct Reports {
    tree: RegionTree,
    stores: StoreContacts,
    loads: Loads,
    traffic: TrafficWindows,
    /// The stores that may have saved copies of disputed replicas.
    saved_copies: SavedCopies,
    /// Regions whose last reported leader has since reported that it no longer leads, and when.
    stepped_down: BTreeMap<RegionId, Instant>,
    /// Regions whose changed routes have yet to be proposed.
    unsaved_routes: BTreeSet<RegionId>,
    /// The highest region or peer id that a store has reported.
    highest_id: u64,
    /// The timestamp up to which all regions have resolved their locks, as of the last check.
    resolved_ts: Tso,
}

/// What a leader's report of one region has changed.
#[derive(Debug)]
pub(crate) struct RegionUpdate {
    /// Whether the region was not in the tree before.
    pub(crate) was_unknown: bool,
    /// Whether no responsive store had reported that it leads the region.
    pub(crate) was_leaderless: bool,
    /// Whether the region was known with a lower Raft term.
    pub(crate) has_new_term: bool,
    /// What the tree has taken over, or `None` if the report is stale.
    pub(crate) insertion: Option<InsertResult>,
    /// Whether the tree has taken both the epoch and the term. It takes a newer epoch even from a
    /// leader whose term it rejects.
    pub(crate) is_accepted: bool,
}

impl Reports {
    /// Starts from the routes that earlier leaders have saved.
    pub(crate) fn new(state: &ClusterState, moment: Moment) -> Self {
        Self {
            tree: state.saved_regions().clone(),
            stores: StoreContacts::new(moment.now),
            loads: Loads::default(),
            traffic: TrafficWindows::new(moment.now_ms),
            saved_copies: SavedCopies::default(),
            stepped_down: BTreeMap::new(),
            unsaved_routes: BTreeSet::new(),
            highest_id: 0,
            resolved_ts: Tso::ZERO,
        }
    }

    pub(crate) fn tree(&self) -> &RegionTree {
        &self.tree
    }

    pub(crate) fn stores(&self) -> &StoreContacts {
        &self.stores
    }

    pub(crate) fn loads(&self) -> &Loads {
        &self.loads
    }

    pub(crate) fn traffic(&self) -> &TrafficWindows {
        &self.traffic
    }

    pub(crate) fn saved_copies(&self) -> &SavedCopies {
        &self.saved_copies
    }

    /// Returns the regions whose last reported leader no longer leads, with the time of that news.
    pub(crate) fn stepped_down(&self) -> &BTreeMap<RegionId, Instant> {
        &self.stepped_down
    }

    /// Returns the highest region or peer id that a store has reported.
    pub(crate) fn highest_id(&self) -> u64 {
        self.highest_id
    }

    /// Returns the timestamp up to which all regions had resolved their locks at the last check.
    pub(crate) fn resolved_ts(&self) -> Tso {
        self.resolved_ts
    }

    /// Checks whether all regions have resolved their locks beyond [`Self::resolved_ts`].
    pub(crate) fn advance_resolved_ts(&mut self) {
        if let Some(resolved) = self.tree.resolved_beyond(self.resolved_ts) {
            self.resolved_ts = resolved;
        }
    }

    pub(crate) fn apply_settings(&mut self, settings: &ClusterSettings) {
        let suspect_after = Duration::from_millis(settings.store_suspect_ms());
        let down_after = Duration::from_millis(settings.store_down_ms());
        self.stores.set_limits(suspect_after, down_after);
    }

    /// Notes that the leader is running, so that a pause of its own is not blamed on the stores.
    pub(crate) fn tick(&mut self, now: Instant) {
        self.stores.tick(now);
    }

    /// Drops the load of the stores that have stopped reporting.
    pub(crate) fn forget_silent_loads(&mut self, now: Instant) {
        self.loads.forget_silent_stores(now);
    }

    /// Closes the windows of traffic that have ended.
    pub(crate) fn advance_traffic(&mut self, now_ms: u64) {
        self.traffic.advance(now_ms);
    }

    /// Returns the traffic sample of the last complete window.
    pub(crate) fn traffic_sample(&mut self, now_ms: u64) -> Option<&wire::TrafficSample> {
        self.traffic.sample(&self.tree, now_ms)
    }

    /// Records that a store has reported, and what it says of itself.
    pub(crate) fn record_contact(&mut self, report: &ReceivedReport, now: Instant) {
        self.stores.record_report(report, now);
    }

    /// Handles a full report, which lists all regions that `store` leads. Returns the others that
    /// the tree had it leading.
    pub(crate) fn clear_unlisted_leaders(
        &mut self,
        store: StoreId,
        listed: &[RegionStatus],
    ) -> Vec<RegionId> {
        let listed: BTreeSet<RegionId> = listed.iter().map(|info| info.region.id).collect();
        let led = self.tree.led_by(store).map(|info| info.region.id);
        let unlisted: Vec<RegionId> = led.filter(|region| !listed.contains(region)).collect();
        for region in &unlisted {
            self.tree.clear_leader(*region, store);
        }
        unlisted
    }

    /// Records a leader's report of one region, which `is_full` if it is part of a full report.
    pub(crate) fn record_region(
        &mut self,
        info: RegionStatus,
        is_full: bool,
        now: Instant,
    ) -> RegionUpdate {
        let id = info.region.id;
        let term = info.term;
        self.record_ids(ids_of(&info.region));
        let known = self.tree.get(id);
        let was_unknown = known.is_none();
        let was_leaderless = known.is_some_and(|known| {
            known.reported_leader().is_none_or(|leader| self.stores.is_silent(leader, now))
        });
        let has_new_term = known.is_some_and(|known| known.term < term);
        // A region that this leader learns of from a full report need not be new.
        let known_version = known.map(|known| known.region.epoch.version);
        let has_new_range = !is_full && known_version != Some(info.region.epoch.version);
        let has_new_size = !info.stats.is_unmeasured
            && known.is_some_and(|known| magnitude(known) != magnitude(&info));

        let insertion =
            if self.is_former(&info.region) { None } else { self.tree.insert(info).ok() };
        let is_accepted =
            insertion.is_some() && self.tree.get(id).is_some_and(|known| known.term == term);
        if let Some(insertion) = &insertion {
            for evicted in &insertion.evicted {
                self.stepped_down.remove(evicted);
                self.loads.record_eviction(*evicted);
            }
            if insertion.route_changed || has_new_size {
                self.unsaved_routes.insert(id);
            }
            if insertion.route_changed
                && let Some(info) = self.tree.get(id)
            {
                self.loads.record_route(info, has_new_range);
            }
        }
        if is_accepted {
            self.stepped_down.remove(&id);
        }
        RegionUpdate { was_unknown, was_leaderless, has_new_term, insertion, is_accepted }
    }

    /// Records the load and the traffic of a report. Call it after [`Self::record_region`] for each
    /// of the report's regions.
    pub(crate) fn record_load(&mut self, report: &ReceivedReport, moment: Moment) {
        self.loads.record_report(report, &self.tree, moment.now);
        self.traffic.record(&report.traffic, &self.tree, moment.now_ms);
    }

    /// Bounds the number of regions that are remembered after they have lost their keys.
    pub(crate) fn evict_former_regions(&mut self) {
        while self.tree.evict_oldest_former().is_some() {}
    }

    /// Records the region of a replica without a leader. Returns whether it has filled a gap.
    pub(crate) fn record_leaderless(&mut self, info: RegionStatus) -> bool {
        let id = info.region.id;
        self.record_ids(ids_of(&info.region));
        let is_new = self.tree.insert_leaderless(info);
        if is_new {
            self.unsaved_routes.insert(id);
        }
        is_new
    }

    /// Records a replica that `store` hosts but does not lead.
    pub(crate) fn record_hosted(&mut self, store: StoreId, replica: &HostedReplica, now: Instant) {
        self.record_ids([replica.region.0, replica.peer.0]);
        self.record_not_leading(store, replica.region, now);
    }

    fn record_ids(&mut self, ids: impl IntoIterator<Item = u64>) {
        let plausible = ids.into_iter().filter(|id| *id <= MAX_PLAUSIBLE_ID);
        self.highest_id = plausible.fold(self.highest_id, u64::max);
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
