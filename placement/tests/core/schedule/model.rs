//! A model cluster for scheduler tests, in virtual time.
//!
//! It simulates everything around the schedulers: it executes operators with delays, sends store
//! reports and repairs lost replicas. It records every operator and asserts the invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_placement::core::changes::limit::{LimitRates, StoreLimits};
use quorate_placement::core::changes::operators::{OperatorCandidate, OperatorGoal};
use quorate_placement::core::cluster::heat::KeyTraffic;
use quorate_placement::core::cluster::load::Loads;
use quorate_placement::core::cluster::policy::{HotSettings, Policy};
use quorate_placement::core::cluster::report::{ReceivedReport, StoreStats};
use quorate_placement::core::cluster::stores::{StoreContacts, StoreInfo, StoreState};
use quorate_placement::core::cluster::tree::{RegionStats, RegionStatus, RegionTree};
use quorate_placement::core::replicated::command::{Command, CommandOutcome, StoreJoinRequest};
use quorate_placement::core::scheduling::schedulers::{Schedulers, select_target};
use quorate_placement::core::scheduling::space::{self, Reclaims};
use quorate_placement::core::scheduling::view::{ClusterView, Sources};
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::wire::placement::{RegionTraffic, TrafficCounts};
use quorate_proto::{Epoch, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId};

use super::disks::Disks;
use super::potential;
use crate::support::{TestState, report, seconds, status_led_by, store_join_request};

pub const MIB: u64 = 1024 * 1024;
pub const SENTINEL: RegionId = RegionId(1);

/// The actual state of a region.
#[derive(Clone, Debug)]
pub struct ModelRegion {
    pub region: Region,
    pub leader: StoreId,
    pub term: u64,
    pub bytes: u64,
    /// Keys written and read per second.
    pub writes: u64,
    pub reads: u64,
    /// Learners that do not have the data yet.
    pub pending: Vec<PeerId>,
    /// Whether it has changed since its last report.
    pub changed: bool,
}

/// The progress of a running operator.
#[derive(Clone, Debug)]
pub struct RunningOperator {
    pub goal: OperatorGoal,
    /// The number of steps executed.
    pub steps_done: usize,
    /// When the next step is due.
    pub next: Instant,
}

/// An operator that was started.
#[derive(Clone, Debug)]
pub struct StartedOperator {
    pub at: Instant,
    pub candidate: OperatorCandidate,
}

pub struct Model {
    pub now: Instant,
    /// The actual regions, which placement learns about only from reports.
    pub actual_regions: BTreeMap<RegionId, ModelRegion>,
    pub schedulers: Schedulers,
    pub policy: Arc<Policy>,
    pub limits: StoreLimits,
    pub started: Vec<StartedOperator>,
    /// Stores that do not report any more.
    pub dead: BTreeSet<StoreId>,
    pub stores: BTreeMap<StoreId, Arc<StoreInfo>>,
    machine: TestState,
    tree: RegionTree,
    contacts: StoreContacts,
    loads: Loads,
    pub running: BTreeMap<RegionId, RunningOperator>,
    /// Whether the load is constant, so that placement knows it and each operator must lower the
    /// potential.
    pub has_constant_load: bool,
    /// The size of each write and read.
    pub value_bytes: u64,
    /// Whether the stores report that they are saturated.
    pub is_saturated: bool,
    pub disks: Disks,
    reclaims: Reclaims,
    reported_at: Instant,
    /// Stores that have sent a report of all the regions that they lead.
    fully_reported: BTreeSet<StoreId>,
    pub next_peer: u64,
    rng_state: u64,
}

impl Model {
    /// Creates one store per label set, with no region but the sentinel (the last region, which is
    /// kept empty).
    pub fn new(labels: &[&[(&str, &str)]]) -> Self {
        let start = seconds(0);
        let mut model = Model {
            now: start,
            actual_regions: BTreeMap::new(),
            schedulers: Schedulers::default(),
            policy: Arc::new(Policy::of_replicas(3).unwrap()),
            limits: StoreLimits::new(LimitRates::default()),
            started: Vec::new(),
            dead: BTreeSet::new(),
            stores: BTreeMap::new(),
            machine: TestState::cluster(labels.len() as u32, 0),
            tree: RegionTree::default(),
            contacts: StoreContacts::new(start),
            loads: Loads::default(),
            running: BTreeMap::new(),
            has_constant_load: true,
            value_bytes: 0,
            is_saturated: true,
            disks: Disks::default(),
            reclaims: Reclaims::default(),
            reported_at: start,
            fully_reported: BTreeSet::new(),
            next_peer: 1_000_000,
            rng_state: 0x9e37_79b9_7f4a_7c15,
        };
        // The model cannot split regions; `cluster::load_splits` tests that.
        model.policy = Policy {
            hot: HotSettings { split_load: 0.0, ..model.policy.hot },
            ..(*model.policy).clone()
        }
        .into();
        for labels in labels {
            model.add_store(labels);
        }
        let range = KeyRange::new(SENTINEL_START, &b""[..]);
        model.add_region(SENTINEL, range, &[1, 2, 3], 0);
        model
    }

    /// Creates stores without labels.
    pub fn without_labels(stores: usize) -> Self {
        Self::new(&vec![&[][..]; stores])
    }

    pub fn add_store(&mut self, labels: &[(&str, &str)]) -> StoreId {
        let number = self.stores.len() as u64 + 1;
        let labels = labels.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        let joining = StoreJoinRequest { labels: labels.collect(), ..store_join_request(number) };
        let CommandOutcome::Joined(id) = self.machine.apply(Command::JoinStore(joining)) else {
            panic!()
        };
        self.machine.apply(Command::ActivateStore(id));
        self.stores = self.machine.state.stores().clone();
        assert_eq!(id, StoreId(number));
        id
    }

    fn add_region(&mut self, id: RegionId, range: KeyRange, stores: &[u64], bytes: u64) {
        let peers = stores.iter().map(|store| {
            self.next_peer += 1;
            Peer { id: PeerId(self.next_peer), store: StoreId(*store), role: Role::Voter }
        });
        let region =
            Region { id, range, epoch: Epoch { conf_ver: 1, version: 1 }, peers: peers.collect() };
        let leader = region.peers[0].store;
        let truth = ModelRegion {
            region,
            leader,
            term: 6,
            bytes,
            writes: 0,
            reads: 0,
            pending: Vec::new(),
            changed: true,
        };
        self.actual_regions.insert(id, truth);
    }

    /// Fills the key space with regions of the given stores and sizes. Each region's first store is
    /// its leader. Call it only once.
    pub fn fill(&mut self, regions: &[(Vec<u64>, u64)]) {
        let key = |n: usize| if n == 0 { Vec::new() } else { format!("k{n:06}").into_bytes() };
        for (number, (stores, bytes)) in regions.iter().enumerate() {
            let last = number + 1 == regions.len();
            let end = if last { SENTINEL_START.to_vec() } else { key(number + 1) };
            let range = KeyRange::new(key(number), end);
            self.add_region(RegionId(number as u64 + 100), range, stores, *bytes);
        }
    }

    /// Returns a deterministic pseudo-random number below `bound`.
    pub fn random_below(&mut self, bound: u64) -> u64 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        self.rng_state % bound
    }

    pub fn view(&self) -> ClusterView {
        let sources = Sources {
            tree: &self.tree,
            stores: &self.stores,
            contacts: &self.contacts,
            loads: &self.loads,
            limits: &self.limits,
            policy: &self.policy,
        };
        let in_progress = self.running.iter().map(|(region, running)| (*region, &running.goal));
        ClusterView::of(sources, in_progress, self.running.keys().copied().collect(), self.now)
    }

    /// Returns each region's stores and leader as they will be once all running operators finish.
    pub fn expected(&self) -> BTreeMap<RegionId, potential::ExpectedRegion> {
        let mut expected: BTreeMap<RegionId, potential::ExpectedRegion> = BTreeMap::new();
        for (id, truth) in self.actual_regions.iter().filter(|(id, _)| **id != SENTINEL) {
            let stores = truth.region.peers.iter().map(|peer| peer.store).collect();
            let leader = Some(truth.leader).filter(|leader| !self.dead.contains(leader));
            expected.insert(*id, potential::ExpectedRegion { stores, leader, bytes: truth.bytes });
        }
        for (id, running) in &self.running {
            expected.get_mut(id).unwrap().follow(&running.goal);
        }
        expected
    }

    /// Advances time: operators make progress, and stores report once per second.
    pub fn observe(&mut self, time: Duration) {
        self.now = self.now + time;
        self.advance();
        self.report();
    }

    /// Like [`Model::observe`], followed by a scheduling round.
    pub fn step(&mut self, time: Duration) {
        self.observe(time);
        let mut view = self.view();
        self.reclaims.update(&mut view, self.now);
        for candidate in repair(&view) {
            view.begin(&candidate);
            self.begin(candidate);
        }
        let free_slots = 256 - self.running.len();
        let candidates = self.schedulers.plan(&view, free_slots, self.now);
        assert!(candidates.len() <= free_slots);
        let has_load = self.actual_regions.values().any(|truth| truth.writes + truth.reads > 0);
        let knows_load = self.has_constant_load && view.stores.values().all(|it| it.is_measured);
        if self.disks.are_equal() && (!has_load || knows_load) {
            potential::assert_decreases(self, &view, &candidates);
        }
        for candidate in candidates {
            assert!(!view.busy.contains(&candidate.region), "{candidate:?} is for a busy region");
            self.begin(candidate);
        }
    }

    pub fn run(&mut self, minutes: u64, step: Duration) {
        let end = self.now + Duration::from_secs(minutes * 60);
        while self.now < end {
            self.step(step);
        }
    }

    fn begin(&mut self, candidate: OperatorCandidate) {
        let truth = &self.actual_regions[&candidate.region];
        assert_ne!(candidate.region, SENTINEL, "the sentinel region must not be scheduled");
        assert_eq!(candidate.epoch, truth.region.epoch);
        assert!(!candidate.reason.is_empty());
        self.limits.consume(&candidate.goal, truth.bytes, self.now);
        let next = self.now + Duration::from_millis(200 + self.random_below(800));
        let running = RunningOperator { goal: candidate.goal.clone(), steps_done: 0, next };
        assert!(
            self.running.insert(candidate.region, running).is_none(),
            "the region already has a running operator"
        );
        self.started.push(StartedOperator { at: self.now, candidate });
    }

    /// Kills a store and moves its leaders to other voters.
    pub fn kill(&mut self, store: StoreId) {
        self.dead.insert(store);
        for truth in self.actual_regions.values_mut() {
            if truth.leader == store {
                let mut others =
                    truth.region.peers.iter().filter(|peer| {
                        peer.role == Role::Voter && !self.dead.contains(&peer.store)
                    });
                truth.leader = others.next().unwrap().store;
                truth.term += 1;
            }
            truth.changed = true;
        }
    }

    fn report(&mut self) {
        if self.fully_reported.is_empty() {
            self.reported_at = self.now;
        }
        let elapsed = self.now.since(self.reported_at);
        let seconds = elapsed.as_secs();
        let periodic = seconds >= 1;
        if periodic {
            self.reported_at = self.now;
        }
        let mut reports: BTreeMap<StoreId, Vec<RegionStatus>> = BTreeMap::new();
        let mut traffic: BTreeMap<StoreId, Vec<(RegionId, KeyTraffic)>> = BTreeMap::new();
        for truth in self.actual_regions.values_mut() {
            if periodic && truth.writes + truth.reads > 0 {
                let (written_keys, read_keys) = (truth.writes * seconds, truth.reads * seconds);
                let written_bytes = written_keys * self.value_bytes;
                let counts = TrafficCounts { written_keys, read_keys, written_bytes };
                let (region_id, read_bytes) = (truth.region.id.0, read_keys * self.value_bytes);
                let counts = RegionTraffic { region_id, counts: Some(counts), read_bytes };
                traffic.entry(truth.leader).or_default().push((truth.region.id, counts.into()));
            }
            if !std::mem::take(&mut truth.changed) {
                continue;
            }
            let mut info = status_led_by(&truth.region, truth.leader.0, truth.term);
            info.pending = truth.pending.clone();
            let down = truth.region.peers.iter().filter(|peer| self.dead.contains(&peer.store));
            info.down = down.map(|peer| peer.id).collect();
            info.stats = RegionStats { bytes: truth.bytes, ..RegionStats::default() };
            reports.entry(truth.leader).or_default().push(info);
        }
        let stores: Vec<Arc<StoreInfo>> = self.stores.values().cloned().collect();
        for store in stores {
            let regions = reports.remove(&store.id).unwrap_or_default();
            let is_due =
                !regions.is_empty() || periodic || !self.fully_reported.contains(&store.id);
            if self.dead.contains(&store.id) || !is_due {
                continue;
            }
            let stats = StoreStats { saturated: self.is_saturated, ..self.disk_stats(store.id) };
            let full = self.fully_reported.insert(store.id);
            let traffic = traffic.remove(&store.id).unwrap_or_default();
            let report = ReceivedReport { stats, traffic, ..report(store.id.0, full, regions) };
            self.contacts.record_report(&report, self.now);
            for info in &report.regions {
                self.tree.insert(info.clone()).unwrap();
                self.loads.record_route(info, false);
            }
            self.loads.record_report(&report, &self.tree, self.now);
        }
    }
}

/// A minimal replica checker: replaces the replicas on stores that are down, and the excess of disks.
fn repair(view: &ClusterView) -> Vec<OperatorCandidate> {
    let mut candidates = Vec::new();
    let mut view = view.clone();
    let sources: Vec<StoreId> = view
        .stores
        .iter()
        .filter(|(_, store)| store.state == StoreState::Down || store.stats.disk_id != 0)
        .map(|(id, _)| *id)
        .collect();
    for from in sources {
        let infos: Vec<Arc<RegionStatus>> =
            view.tree().hosted_by(from).filter(|info| !info.is_sentinel()).cloned().collect();
        for info in infos.iter().filter(|info| info.leader_reported) {
            if view.busy.contains(&info.region.id) || view.busy.len() >= 64 {
                continue;
            }
            let is_down = view.stores[&from].state == StoreState::Down;
            if !is_down && !space::is_excess(&view, info, from) {
                continue;
            }
            let Ok(to) = select_target(&view, info, Some(from)) else { continue };
            if !is_down && !space::relieves(&view, from, to, info.stats.bytes) {
                continue;
            }
            let candidate = OperatorCandidate {
                region: info.region.id,
                epoch: info.region.epoch,
                goal: OperatorGoal::move_replica(from, to),
                proposer: "replica-checker",
                reason: format!("{from} is down or short of space"),
            };
            view.begin(&candidate);
            candidates.push(candidate);
        }
    }
    candidates
}
