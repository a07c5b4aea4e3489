//! Measures the health of all regions, for the status, the metrics and `quorate may-stop`.
//!
//! Usually the region tree's indexes show that only a few regions can be unhealthy, and one step
//! examines those. After a failover, or if a zone is lost or holds a majority, every region must be
//! examined. The scan then takes many steps of bounded size, between which the leader serves
//! timestamps and other requests.
//!
//! Nothing is cached: each caller runs its own scan. A region that is unhealthy throughout the scan
//! is always counted, and one that changes meanwhile counts as it was when the scan reached it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::wire::placement::{BrokenLink, Condition, NeededStore};
use quorate_proto::{Peer, RegionId, Role, StoreId, Term};

use super::HealthMonitor;
use super::availability::{LiveStores, ReplicaHealth, is_under_replicated, store_conditions};
use super::summary::{StatusCounts, may_have_leader};
use super::zones::{StoreZones, ZoneRisks};
use crate::core::cluster::tree::RegionStatus;
use crate::core::health::links::largest_connected;
use crate::core::leader::facts::Facts;
use crate::core::leader::quorum::{majority, voter_sets};

/// Maximum number of regions that one step examines.
pub const REGIONS_PER_STEP: usize = 10_000;
/// The pause between two steps, in which other requests run.
pub const STEP_PAUSE: Duration = Duration::from_millis(1);

/// The result of a complete scan.
#[derive(Clone, Debug)]
pub struct ClusterHealth {
    /// The counts for the status page.
    pub counts: StatusCounts,
    /// The stores that have stopped reporting, have lost their data, or have unhealthy voters.
    pub store_conditions: Vec<Condition>,
    /// The stores without which some region has no majority of caught-up voters.
    pub needed_stores: Vec<NeededStore>,
    /// The broken links of running stores, except those to single placement members.
    pub broken_links: Vec<BrokenLink>,
    /// The number of regions that have no quorum although a majority of their voters runs.
    pub disconnected_regions: u64,
    /// The number of regions that refuse new data, because too few voters have disk space.
    pub full_regions: u64,
    /// The regions that the loss of a zone could stop.
    pub zone_risks: ZoneRisks,
}

/// A scan in progress; see [`Leader::scan_health`](crate::core::leader::Leader::scan_health).
#[derive(Debug, Default)]
pub struct HealthScan {
    /// The term of the leader that ran the last step, and the last region that it examined.
    cursor: Option<(Term, RegionId)>,
    /// The stores that were live at the last step.
    live: BTreeSet<StoreId>,
    counts: StatusCounts,
    /// The minimum, over the regions examined, of the caught-up voters beyond a majority.
    spare_voters: Option<usize>,
    /// The number of unreachable and of lagging voters on each live store.
    unhealthy_voters: BTreeMap<(StoreId, ReplicaHealth), u64>,
    needed_stores: BTreeMap<StoreId, NeededStore>,
    disconnected_regions: u64,
    full_regions: u64,
    zone_risks: ZoneRisks,
}

impl HealthMonitor {
    /// Runs one step of a scan, and returns the result after the last step. The scan restarts from
    /// the beginning if it was complete, or if the leader changed or a store failed since the
    /// previous step.
    pub(crate) fn scan_health(
        &self,
        facts: &Facts<'_>,
        scan: &mut HealthScan,
    ) -> Option<ClusterHealth> {
        let stores = self.live_stores(facts);
        let cursor = scan
            .cursor
            .filter(|(term, _)| *term == facts.clock.term() && scan.live.is_subset(&stores.live));
        let zones = StoreZones::of(facts.state);
        let zones = zones.as_ref();
        let mut candidates = None;
        if cursor.is_none() {
            *scan = HealthScan::default();
            candidates = self
                .possibly_unhealthy_regions(facts, &stores, REGIONS_PER_STEP)
                .filter(|_| zones.is_none_or(|it| it.are_spread(facts.tree, REGIONS_PER_STEP)));
        }
        scan.live.clone_from(&stores.live);
        if let Some(candidates) = candidates {
            candidates.into_iter().for_each(|info| scan.examine(facts, self, info, &stores, zones));
            for voters in facts.tree.steady_by_voters().keys() {
                scan.record_spare_voters(voters.saturating_sub(majority(*voters)));
            }
        } else {
            let mut rest = facts.tree.iter_after(cursor.map_or(RegionId(0), |(_, region)| region));
            for info in rest.by_ref().take(REGIONS_PER_STEP) {
                scan.examine(facts, self, info, &stores, zones);
                scan.cursor = Some((facts.clock.term(), info.region.id));
            }
            if rest.next().is_some() {
                return None;
            }
        }
        Some(self.finish_scan(facts, std::mem::take(scan), &stores))
    }

    fn finish_scan(
        &self,
        facts: &Facts<'_>,
        scan: HealthScan,
        stores: &LiveStores,
    ) -> ClusterHealth {
        let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        // If some keys have no known region, their replicas are unknown: report that no failure is
        // tolerated.
        let spare_voters = scan.spare_voters.filter(|_| self.holes.condition().is_none());
        let contacts = stores.live.iter().filter_map(|store| facts.stores.last(*store));
        ClusterHealth {
            counts: StatusCounts {
                regions: facts.tree.len() as u64,
                reporting_stores: number(stores.live.len()),
                reported_stores: number(stores.live.len() - stores.unreported.len()),
                tolerated_failures: number(spare_voters.unwrap_or(0)),
                partitions: self.partitions.announced_count() as u64,
                long_frozen: self.change_detector.long_frozen_count(facts.now_ms) as u64,
                operations_per_second: contacts.map(|it| it.operations_per_second).sum(),
                ..scan.counts
            },
            store_conditions: store_conditions(facts, &scan.unhealthy_voters),
            needed_stores: scan.needed_stores.into_values().collect(),
            broken_links: stores.broken_links(),
            disconnected_regions: scan.disconnected_regions,
            full_regions: scan.full_regions,
            zone_risks: scan.zone_risks,
        }
    }
}

impl HealthScan {
    fn examine(
        &mut self,
        facts: &Facts<'_>,
        monitor: &HealthMonitor,
        info: &RegionStatus,
        stores: &LiveStores,
        zones: Option<&StoreZones<'_>>,
    ) {
        let voters = info.region.peers.iter().filter(|peer| peer.role != Role::Learner);
        let voters: Vec<_> =
            voters.map(|peer| (peer, monitor.replica_health(facts, info, peer, stores))).collect();
        let health = |peer: &Peer| {
            let found = voters.iter().find(|(voter, _)| voter.id == peer.id);
            found.map_or(ReplicaHealth::Unreachable, |(_, health)| *health)
        };
        self.counts.under_replicated += u64::from(is_under_replicated(facts, info, health));
        self.full_regions += u64::from(stores.refuses_data(info) && !info.is_sentinel());
        if !monitor.has_quorum(facts, info, stores, health) {
            self.counts.without_quorum += 1;
            self.disconnected_regions += u64::from(stores.has_running_majority(info));
        }
        if !monitor.has_live_leader(facts, info, stores) {
            if may_have_leader(info, &stores.unreported) {
                self.counts.unreported += 1;
            } else {
                self.counts.leaderless += 1;
            }
        }
        for (peer, health) in &voters {
            // A broken link is reported as such, and not as a problem of the follower.
            let is_cut_off =
                info.reported_leader().is_some_and(|it| stores.is_link_broken(it, peer.store));
            if *health <= ReplicaHealth::Lagging && stores.live.contains(&peer.store) && !is_cut_off
            {
                *self.unhealthy_voters.entry((peer.store, *health)).or_default() += 1;
            }
        }
        let is_caught_up = |peer: &Peer| health(peer) == ReplicaHealth::CaughtUp;
        self.record_tolerance(info, stores, is_caught_up);
        if let Some(zones) = zones {
            zones.examine(info, stores, is_caught_up, &mut self.zone_risks);
        }
    }

    /// Records how many voter failures a region tolerates, and the stores that its quorum needs.
    fn record_tolerance(
        &mut self,
        info: &RegionStatus,
        stores: &LiveStores,
        is_caught_up: impl Fn(&Peer) -> bool,
    ) {
        // Outside a joint configuration, the two sets are equal.
        for half in voter_sets(info).into_iter().take(1 + usize::from(info.is_joint())) {
            let voters = half.clone().count();
            let connected_without = |stopped: Option<StoreId>| {
                let rest = half.clone().filter(|it| is_caught_up(it) && Some(it.store) != stopped);
                let rest: Vec<StoreId> = rest.map(|peer| peer.store).collect();
                largest_connected(&rest, &|one, other| stores.is_link_broken(one, other))
            };
            let spare = connected_without(None).saturating_sub(majority(voters));
            self.record_spare_voters(spare);
            if spare > 0 {
                continue;
            }
            for peer in half.clone() {
                let remaining = connected_without(Some(peer.store));
                if remaining < majority(voters)
                    && self.needed_stores.get(&peer.store).is_none_or(|known| known.voters == 1)
                {
                    let entry = NeededStore {
                        store_id: peer.store.0,
                        region_id: info.region.id.0,
                        voters: voters as u32,
                        remaining_voters: remaining as u32,
                    };
                    self.needed_stores.insert(peer.store, entry);
                }
            }
        }
    }

    fn record_spare_voters(&mut self, spare: usize) {
        self.spare_voters = Some(self.spare_voters.map_or(spare, |known| known.min(spare)));
    }
}
