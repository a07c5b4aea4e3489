//! The machines of the sweep's stores: their faults, and what the stores report about them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_placement::core::cluster::heat::KeyTraffic;
use quorate_placement::core::cluster::policy::FULL_REGION_BYTES;
use quorate_placement::core::cluster::report::{OrderRefusal, ReceivedReport, StoreStats};
use quorate_placement::core::cluster::tree::RegionStatus;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::{Region, RegionId, Role, StoreId};
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;

use super::{MIB, Run};
use crate::cluster::model::region_status;
use crate::support::report;

/// A leader reports a replica as down after this long.
const DOWN_SECONDS: u64 = 10;

#[derive(Default)]
pub struct Host {
    pub zone: String,
    pub is_for_analytics: bool,
    pub disk_bytes: u64,
    pub fault: Option<Fault>,
    pub is_drained: bool,
    pub is_removed: bool,
    pub outage: Option<Outage>,
    pub restarts: u64,
    /// Since its last restart: its freezes, and the heartbeats to it that the network has delayed.
    pub pauses: u64,
    pub late_heartbeats: BTreeMap<StoreId, u64>,
    /// The number of reports on its current stream to placement. The first is a full one.
    pub reports: u64,
    pub used_bytes: u64,
    pub replicas: u32,
    pub leaders: u32,
    /// The number of snapshots that it is receiving, and the bytes of all so far.
    pub snapshots: u32,
    pub received_bytes: u64,
    pub cpu_us: u64,
    /// The traffic since its last periodic report.
    pub traffic: Vec<(RegionId, KeyTraffic)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Packet loss stalls its connections for a second or two, every few seconds.
    Lossy,
    /// It freezes for a few seconds in each period of this many.
    Freezing(u64),
    /// It crashes and restarts in each period of this many seconds.
    Crashing(u64),
    Dead,
}

/// The seconds in which nothing hears a store.
#[derive(Clone, Copy)]
pub struct Outage {
    since: u64,
    until: u64,
}

impl Host {
    pub fn is_reachable(&self) -> bool {
        self.outage.is_none()
    }

    /// Returns the size of the disk without the default of `engine.reserve_mib`.
    pub fn usable_bytes(&self) -> u64 {
        self.disk_bytes - (1024 * MIB).min(self.disk_bytes / 4)
    }

    pub fn is_full(&self) -> bool {
        self.used_bytes >= self.usable_bytes()
    }
}

impl Run {
    /// Starts and ends outages, and elects new leaders in place of unreachable ones.
    pub fn inject_faults(&mut self) {
        let (now, mut affected) = (self.second, Vec::new());
        for (id, host) in &mut self.hosts {
            let has_returned = host.outage.take_if(|outage| outage.until <= now).is_some();
            let seconds = match host.fault.filter(|_| host.is_reachable() && !has_returned) {
                Some(Fault::Lossy) if self.rng.random_ratio(1, 4) => self.rng.random_range(1..=2),
                Some(Fault::Freezing(period) | Fault::Crashing(period))
                    if now.is_multiple_of(period) =>
                {
                    self.rng.random_range(3..=6)
                }
                Some(Fault::Dead) => u64::MAX - now,
                Some(_) | None => 0,
            };
            if seconds > 0 {
                host.outage = Some(Outage { since: now, until: now + seconds });
                host.pauses += u64::from(matches!(host.fault, Some(Fault::Freezing(_))));
                if matches!(host.fault, Some(Fault::Crashing(_) | Fault::Dead)) {
                    (host.pauses, host.late_heartbeats) = (0, BTreeMap::new());
                    (host.restarts, host.reports, host.cpu_us) = (host.restarts + 1, 0, 0);
                    self.cluster.leader.on_disconnected(StoreId(*id));
                }
            }
            if host.replicas > 0 && (has_returned || !host.is_reachable()) {
                affected.push(StoreId(*id));
            }
        }
        self.delay_heartbeats();
        for store in affected {
            let hosted =
                self.cluster.regions.iter().filter(|it| it.1.region.peer_on(store).is_some());
            for id in Vec::from_iter(hosted.map(|(id, _)| *id)) {
                self.changed.insert(id);
                self.elect(id);
            }
        }
    }

    fn delay_heartbeats(&mut self) {
        let Some((&lossy, _)) = self.hosts.iter().find(|it| it.1.fault == Some(Fault::Lossy))
        else {
            return;
        };
        for other in Vec::from_iter(self.peers_of(lossy)) {
            for (from, to) in [(lossy, other.0), (other.0, lossy)] {
                let counts = &mut self.hosts.get_mut(&to).unwrap().late_heartbeats;
                *counts.entry(StoreId(from)).or_default() += self.rng.random_range(0..=2);
            }
        }
    }

    /// Returns the stores with which a store exchanges heartbeats.
    fn peers_of(&self, store: u64) -> impl Iterator<Item = StoreId> {
        let has_replicas = self.hosts[&store].replicas > 0;
        let others = self.hosts.iter().filter(move |(id, _)| has_replicas && **id != store);
        others.filter(|(_, host)| host.replicas > 0).map(|(id, _)| StoreId(*id))
    }

    fn elect(&mut self, id: RegionId) {
        let hosted = &self.cluster.regions[&id];
        if self.silent_seconds(hosted.leader) < 2 || !self.has_quorum(&hosted.region) {
            return;
        }
        let hosted = self.cluster.regions.get_mut(&id).unwrap();
        let candidates = hosted.region.peers.iter().filter(|peer| {
            matches!(peer.role, Role::Voter | Role::IncomingVoter)
                && self.hosts[&peer.store.0].is_reachable()
        });
        hosted.leader = candidates.choose(&mut self.rng).unwrap().store;
        hosted.term += 1;
    }

    pub fn has_quorum(&self, region: &Region) -> bool {
        [Role::IncomingVoter, Role::DemotingVoter].into_iter().all(|half| {
            let voters = region.peers.iter().filter(|it| it.role == Role::Voter || it.role == half);
            let reachable = voters.clone().filter(|it| self.hosts[&it.store.0].is_reachable());
            reachable.count() * 2 > voters.count()
        })
    }

    fn silent_seconds(&self, store: StoreId) -> u64 {
        self.hosts[&store.0].outage.map_or(0, |outage| self.second + 1 - outage.since)
    }

    /// Sends the report of each reachable store, with the regions that have changed.
    pub fn send_periodic_reports(&mut self) {
        let regions = self.cluster.regions.values();
        let leaders = Vec::from_iter(regions.map(|hosted| (hosted.leader.0, hosted.region.id)));
        for store in Vec::from_iter(self.hosts.keys().copied()) {
            let host = self.hosts.get_mut(&store).unwrap();
            if !host.is_reachable() {
                continue;
            }
            let mut due = Vec::from_iter(leaders.iter().filter(|it| it.0 == store).map(|it| it.1));
            host.leaders = due.len() as u32;
            due.retain(|id| self.changed.remove(id) || host.reports == 0);
            let traffic = std::mem::take(&mut host.traffic);
            let report = self.next_report(store, &due);
            self.deliver(ReceivedReport { traffic, ..report });
        }
    }

    /// Reports changed regions or a refusal between two periodic reports.
    pub fn report_now(&mut self, store: u64, regions: &[RegionId], refusals: Vec<OrderRefusal>) {
        if self.hosts[&store].reports > 0 {
            let report = self.next_report(store, regions);
            self.deliver(ReceivedReport { refusals, ..report });
        }
    }

    fn deliver(&mut self, report: ReceivedReport) {
        let frozen = report.regions.iter().filter(|status| status.merging.is_some());
        self.changed.extend(frozen.map(|status| status.region.id));
        let store = &self.cluster.machine.state.stores()[&report.store];
        self.changed
            .extend(self.cluster.leader.handle_report(store, report, self.cluster.now).to_repeat);
    }

    fn next_report(&mut self, store: u64, regions: &[RegionId]) -> ReceivedReport {
        self.hosts.get_mut(&store).unwrap().reports += 1;
        let host = &self.hosts[&store];
        let stats = StoreStats {
            capacity_bytes: host.disk_bytes,
            available_bytes: host.disk_bytes.saturating_sub(host.used_bytes),
            used_bytes: host.used_bytes,
            reserved_bytes: host.disk_bytes - host.usable_bytes(),
            disk_full: host.is_full(),
            regions: host.replicas,
            leaders: host.leaders,
            cpu_us: host.cpu_us,
            pauses: host.pauses,
            snapshots_receiving: host.snapshots,
            split_bytes: FULL_REGION_BYTES,
            known_version: KNOWN_VERSION,
            ..StoreStats::default()
        };
        let (heard, unreachable) =
            self.peers_of(store).partition(|id| self.hosts[&id.0].is_reachable());
        ReceivedReport {
            stats,
            incarnation: 1 + host.restarts,
            sequence: host.reports,
            acked: host.reports - 1,
            late_heartbeats: host.late_heartbeats.clone(),
            heard,
            unreachable,
            ..report(store, host.reports == 1, regions.iter().map(|id| self.status(*id)).collect())
        }
    }

    fn status(&self, id: RegionId) -> RegionStatus {
        let hosted = &self.cluster.regions[&id];
        let mut status = region_status(hosted, &BTreeSet::new());
        (status.stats.commit, status.stats.keys) = (status.last_index, hosted.bytes / 1_024);
        for progress in &mut status.progress {
            let store = hosted.region.peer(progress.peer).unwrap().store;
            let silent_seconds = self.silent_seconds(store);
            progress.silent_for = Duration::from_secs(silent_seconds);
            if silent_seconds >= DOWN_SECONDS {
                status.down.push(progress.peer);
            }
            if progress.matched.0 == 0 {
                let received = self.snapshots.get(&progress.peer).copied().unwrap_or(0);
                progress.snapshot_progress = Some((received, hosted.bytes));
                progress.queue_progress = self.hosts[&store.0].received_bytes;
                status.pending.push(progress.peer);
            }
        }
        // A store reports no progress for a region in a steady state.
        if hosted.region.peers.iter().all(|peer| peer.role == Role::Voter)
            && status.progress.iter().all(|progress| progress.silent_for.is_zero())
        {
            status.progress.clear();
        }
        status
    }
}
