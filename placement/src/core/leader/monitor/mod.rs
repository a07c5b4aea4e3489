//! The cluster's health: feeds the [detectors](crate::core::health) with reports, turns their
//! findings into events, and answers the status, `quorate may-stop` and `/ready`.
//!
//! This part changes no region. Scheduling takes only one kind of finding from it: which stores
//! should not lead.

pub mod availability;
mod event_scan;
pub mod health_scan;
pub mod readiness;
mod slow_stores;
mod summary;
pub mod zones;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::{
    ConditionReport, DiskLatencyReport, SaturatedStore, Saturation,
};
use quorate_proto::{Peer, RegionId, StoreId};

use super::clock::Moment;
use super::journal::Journal;
use super::reports::Reports;
use crate::core::changes::lifecycle::Group;
use crate::core::cluster::report::ReceivedReport;
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::cluster::stores::StoreContacts;
use crate::core::health::change_detector::ChangeDetector;
use crate::core::health::conditions::ClusterConditions;
use crate::core::health::faults::FaultHistory;
use crate::core::health::holes::Holes;
use crate::core::health::partition::Partitions;
use crate::core::health::responsiveness::LagDetector;
use crate::core::health::slow_stores::SlowStoreDetector;
use crate::core::replicated::state::ClusterState;
pub use summary::StatusCounts;

/// Interval between two scans for events.
pub const EVENT_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The detectors of one term, and how far the scan for events has come.
#[derive(Debug)]
pub(crate) struct HealthMonitor {
    responsiveness: LagDetector,
    faults: FaultHistory,
    slow_stores: SlowStoreDetector,
    partitions: Partitions,
    holes: Holes,
    /// The write queue in the last report of each store.
    saturation: BTreeMap<StoreId, Option<Saturation>>,
    /// Host problems, such as a full disk, reported by stores and placement members.
    conditions: ClusterConditions,
    change_detector: ChangeDetector,
    /// The last region that the event scan has examined.
    scan_cursor: RegionId,
    /// The steps that are left of the current event scan.
    scan_steps: u8,
    /// When the next event scan is due.
    next_scan: Instant,
}

impl HealthMonitor {
    pub(crate) fn new(state: &ClusterState, now: Instant) -> Self {
        Self {
            responsiveness: LagDetector::default(),
            faults: FaultHistory::default(),
            slow_stores: SlowStoreDetector::new(state.slow_stores().clone()),
            partitions: Partitions::default(),
            holes: Holes::default(),
            saturation: BTreeMap::new(),
            conditions: ClusterConditions::default(),
            change_detector: ChangeDetector::new(state),
            scan_cursor: RegionId(0),
            scan_steps: 0,
            next_scan: now,
        }
    }

    pub(crate) fn holes(&self) -> &Holes {
        &self.holes
    }

    /// Returns the stores that must not lead regions because they have slow disks or keep failing.
    pub(crate) fn slow_stores(&self) -> &SlowStores {
        self.slow_stores.slow()
    }

    /// Returns whether a slow or failing store's trouble has stopped for now.
    pub(crate) fn is_recovering(&self, store: StoreId) -> bool {
        self.slow_stores.is_recovering(store)
    }

    /// Returns whether a store was recently too busy to take a leadership, and may still be.
    pub(crate) fn is_too_busy_to_lead(&self, store: StoreId, now: Instant) -> bool {
        self.faults.is_too_busy_to_lead(store, now)
    }

    /// Returns the placement time at which a region last lacked a leader or a quorum.
    pub(crate) fn last_unavailable_ms(&self, region: RegionId) -> Option<u64> {
        self.change_detector.last_unavailable_ms(region)
    }

    /// Returns the host problems that the processes report.
    pub(crate) fn host_conditions(&self) -> &ClusterConditions {
        &self.conditions
    }

    /// Returns whether a new scan for events must begin.
    pub(crate) fn is_scan_due(&self, now: Instant) -> bool {
        now >= self.next_scan
    }

    /// Returns whether a scan for events has begun and not ended.
    pub(crate) fn is_scanning(&self) -> bool {
        self.scan_steps > 0
    }

    /// Handles the start of a store's report. `stores` must still have the store's previous one.
    pub(crate) fn on_report(
        &mut self,
        stores: &StoreContacts,
        store: StoreId,
        report: &ReceivedReport,
        now: Instant,
    ) {
        self.faults.record_report(report, stores, now);
        self.saturation.insert(store, report.saturation.clone());
    }

    /// Handles a report of a region that the tree has taken over. `is_first` says that the reports
    /// before it, if any, show nothing about its followers.
    pub(crate) fn on_region_reported(
        &mut self,
        reports: &Reports,
        region: RegionId,
        has_new_term: bool,
        is_first: bool,
        moment: Moment,
    ) {
        let Moment { now, now_ms } = moment;
        let stores = reports.stores();
        let Some(info) = reports.tree().get(region) else { return };
        let unobserved = |peer: &Peer| {
            is_first || stores.last(peer.store).is_none() || stores.is_silent(peer.store, now)
        };
        let running_time = stores.running_time(now);
        self.responsiveness.region_reported(info, has_new_term, unobserved, now, running_time);
        if info.merging.is_some() {
            self.change_detector.observe_frozen(region, true, now_ms);
        }
        if let Some(leader) = info.leader {
            self.change_detector.leader(region, leader.store, info.term);
        }
    }

    /// Forgets a region that has left the tree.
    pub(crate) fn forget(&mut self, region: RegionId) {
        self.change_detector.forget(region);
        self.responsiveness.forget(region);
    }

    /// Records a process's host faults, such as a stalled disk.
    pub(crate) fn record_conditions(
        &mut self,
        process: &str,
        report: &ConditionReport,
        moment: Moment,
        journal: &mut Journal,
    ) {
        journal.extend(self.conditions.record_report(process, report, moment.now, moment.now_ms));
    }

    /// Records the results of a store's disk probe.
    pub(crate) fn record_disk_latency(&mut self, report: &DiskLatencyReport, now: Instant) {
        self.slow_stores.record_report(report, now);
    }

    /// Records events for placement members that stop responding or recover.
    pub(crate) fn watch_members(&mut self, group: &Group, now_ms: u64, journal: &mut Journal) {
        for member in &group.members {
            journal.extend(self.change_detector.observe_member(member.node, !member.alive, now_ms));
        }
        self.change_detector.retain_members(|member| group.member_on(member).is_some());
    }

    /// Returns the write queues of the stores that are running and saturated.
    pub(crate) fn saturated_stores(&self, reports: &Reports, now: Instant) -> Vec<SaturatedStore> {
        let all = self.saturation.iter();
        all.filter(|(store, queue)| queue.is_some() && !reports.stores().is_silent(**store, now))
            .map(|(store, queue)| SaturatedStore { store_id: store.0, queue: queue.clone() })
            .collect()
    }
}
