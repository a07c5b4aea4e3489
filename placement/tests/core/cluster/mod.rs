//! Tests of the placement leader against a small model of stores, with fault injection.

mod admin;
mod balance;
mod chaos;
mod disputed_keys;
mod drains;
mod events;
mod failing_stores;
mod failover;
mod health;
mod hosts;
mod learner_purposes;
mod learner_rules;
mod load_splits;
mod lost_rules;
mod merge_checker;
mod merges;
mod model;
mod moves;
mod nodes;
mod outcomes;
mod patrol;
mod preemption;
mod readiness;
mod replace;
mod safe_steps;
mod saved_copies;
mod scatter;
mod settling;
mod single_voter;
mod slow_stores;
mod stores;
mod sweep;
mod timeouts;
mod unreported;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_placement::core::changes::operators::Order;
use quorate_placement::core::cluster::report::{OrderRefusal, ReceivedReport, StoreStats};
use quorate_placement::core::cluster::tree::ReportedMerge;
use quorate_placement::core::leader::Leader;
use quorate_placement::core::leader::oracle::CEILING_AHEAD_MS;
use quorate_placement::core::replicated::command::{Command, CommandOutcome};
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::{Peer, PeerId, Region, RegionId, Role, StoreId, Term};

use crate::support::{TestState, region, report, seconds, store_join_request};

/// The actual state of a region on its stores.
pub struct ModelRegion {
    pub region: Region,
    pub leader: StoreId,
    pub term: u64,
    /// The last index in the leader's log.
    pub last_index: u64,
    pub matched: BTreeMap<PeerId, u64>,
    /// Set while the region is frozen for a merge.
    pub merging: Option<ReportedMerge>,
    pub bytes: u64,
    /// Keys written per second.
    pub write_rate: u64,
    /// The replicas that its leader reports as lagging.
    pub pending: Vec<PeerId>,
    /// Its leader sends no heartbeats, and so notices no dead follower.
    pub is_quiescent: bool,
}

impl ModelRegion {
    /// Creates an empty region whose replicas are all caught up.
    pub fn new(region: Region, leader: StoreId) -> Self {
        let matched = region.peers.iter().map(|peer| (peer.id, 1_000)).collect();
        Self {
            region,
            leader,
            term: 6,
            last_index: 1_000,
            matched,
            merging: None,
            bytes: 0,
            write_rate: 0,
            pending: Vec::new(),
            is_quiescent: false,
        }
    }

    /// Splits the left part off as r500. Each new peer's match index is `matched`.
    pub fn split_off(&mut self, key: &'static str, matched: u64) -> Self {
        self.region.epoch.version += 1;
        let mut child = Region { id: RegionId(500), ..self.region.clone() };
        child.range.end = key.into();
        self.region.range.start = key.into();
        for peer in &mut child.peers {
            peer.id.0 += 50_000;
        }
        let matched = child.peers.iter().map(|peer| (peer.id, matched)).collect();
        Self { matched, ..Self::new(child, self.leader) }
    }
}

/// The state and injected faults of a store.
#[derive(Default)]
pub struct ModelStore {
    pub dead: bool,
    /// If set, the store refuses all membership changes with this reason.
    pub refusal_reason: Option<String>,
    /// The store drops all orders for membership changes.
    pub drops_changes: bool,
    /// The store's first `EnterJoint` stays uncommitted, and further changes are refused.
    pub holds_enter_joint: bool,
    /// The `EnterJoint` order that `holds_enter_joint` keeps uncommitted.
    pub held_enter_joint: Option<Order>,
    /// Its learners make no progress.
    pub stuck: bool,
    /// If set, `PrepareMerge` orders are delayed in this queue.
    pub held_merge_orders: Option<Vec<Order>>,
    /// All orders are delayed in `held_merge_orders`.
    pub delays_all_orders: bool,
    /// Stores that it cannot reach.
    pub unreachable_stores: Vec<StoreId>,
    /// Stores whose heartbeats it reports to receive.
    pub heard_stores: Vec<StoreId>,
    /// Its learners replicate at half the write rate.
    pub slow: bool,
    /// Its disk is full.
    pub full: bool,
    /// It reports that only its reserve is free.
    pub uses_reserve: bool,
    /// It is shutting down.
    pub stopping: bool,
    /// Its binary supports only the floor version.
    pub runs_old_binary: bool,
    /// Number of its saved copies of disputed replicas.
    pub saved_copies: u32,
    /// Its split threshold in bytes.
    pub split_bytes: u64,
    /// The replicas that the store has destroyed.
    pub destroyed: BTreeSet<PeerId>,
    /// Number of replicas on its disk that no region lists any more.
    pub unlisted_replicas: u32,
    /// Number of reports sent. Each acknowledges the response to the previous one.
    pub reports: u64,
    /// How often its process has restarted, and how often it has frozen.
    pub restarts: u64,
    pub pauses: u64,
    /// The number of late heartbeats from each store.
    pub late_heartbeats: BTreeMap<StoreId, u64>,
    /// Writes queue at it.
    pub saturated: bool,
}

pub struct Cluster {
    /// Placement's replicated state machine.
    pub machine: TestState,
    pub leader: Leader,
    pub now: Instant,
    pub term: u64,
    pub regions: BTreeMap<RegionId, ModelRegion>,
    pub stores: BTreeMap<u64, ModelStore>,
    /// Descriptions of the orders (operator steps) that the stores have executed.
    pub executed: Vec<String>,
    /// If false, placement's proposals fail.
    pub replicates: bool,
    /// If false, `SaveRegions` commands are dropped, so operators are replicated without their
    /// regions' metadata, as in the data of early releases.
    pub saves_routes: bool,
    /// If false, `DisputeKeys` commands are dropped, so only alerts hold disputed regions.
    pub records_disputes: bool,
    /// Each order arrives twice.
    pub duplicates_orders: bool,
    /// Writes per second by key, which stores report as traffic.
    pub writes: BTreeMap<Bytes, u64>,
    /// Like real stores, these report only changed regions, and no progress of healthy voters.
    pub reports_only_changes: bool,
    ticks: u64,
}

/// The first region in key order.
pub const FIRST: RegionId = RegionId(100);

impl Cluster {
    /// Creates a cluster of `stores` stores. All regions are on stores 1 to 3, led round-robin.
    pub fn new(stores: u64, regions: u64) -> Self {
        Self::from_state(TestState::active(stores), stores, regions)
    }

    /// Like `new`, from an existing replicated state.
    pub fn from_state(mut machine: TestState, stores: u64, regions: u64) -> Self {
        // Pause balancing, which would interfere with the scenarios.
        let paused = "balance-leader,balance-region,hot-region".to_owned();
        let change = vec![("schedule.paused".to_owned(), paused)];
        machine.apply(Command::ChangeSettings(change));
        machine.apply(Command::ExtendTime { ceiling_ms: 10_000_000 });
        let key = |n: u64| if n == 0 { String::new() } else { format!("k{n:06}") };
        let mut model_regions = BTreeMap::new();
        for number in 0..=regions {
            let mut descriptor = region(100 + number, &key(number), &key(number + 1), 2);
            if number + 1 == regions {
                descriptor.range.end = SENTINEL_START.into();
            }
            if number == regions {
                descriptor.range.start = SENTINEL_START.into();
                descriptor.range.end = Default::default();
            }
            model_regions
                .insert(descriptor.id, ModelRegion::new(descriptor, StoreId(1 + number % 3)));
        }
        let leader = Leader::new(Term(1), &machine.state, seconds(0));
        let mut cluster = Self {
            machine,
            leader,
            now: seconds(0),
            term: 1,
            regions: model_regions,
            stores: (1..=stores).map(|store| (store, ModelStore::default())).collect(),
            executed: Vec::new(),
            replicates: true,
            saves_routes: true,
            records_disputes: true,
            duplicates_orders: false,
            writes: BTreeMap::new(),
            reports_only_changes: false,
            ticks: 0,
        };
        cluster.report_all(true);
        cluster
    }

    /// Like `new`, after two seconds in which all stores have reported again.
    pub fn settled(stores: u64, regions: u64) -> Self {
        let mut cluster = Self::new(stores, regions);
        cluster.run_seconds(2);
        cluster
    }

    /// Fails over to a new placement leader with the replicated state. The persisted upper bound of
    /// the timestamp oracle is first raised above the time of every former leader.
    pub fn failover(&mut self) {
        let ceiling_ms = self.leader.time_ms(self.now) + CEILING_AHEAD_MS + 1;
        self.machine.apply(Command::ExtendTime { ceiling_ms });
        self.replace_leader();
        self.report_all(true);
    }

    /// Installs a new placement leader that has received no reports yet.
    pub fn replace_leader(&mut self) {
        self.term += 1;
        self.leader = Leader::new(Term(self.term), &self.machine.reloaded(), self.now);
    }

    /// Runs `ticks` ticks, with a failover before tick `at`.
    pub fn run_with_failover(&mut self, ticks: u64, at: u64) {
        (0..at).for_each(|_| self.tick());
        self.failover();
        (at..ticks).for_each(|_| self.tick());
    }

    /// Runs until `step` has been executed.
    pub fn run_until(&mut self, step: &str) {
        for _ in 0..600 {
            if self.executed.iter().any(|done| done == step) {
                return;
            }
            self.tick();
        }
        panic!("timed out waiting for step {step}; executed: {:?}", self.executed);
    }

    /// Advances by 100 ms.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.now = self.now + Duration::from_millis(100);
        if self.ticks.is_multiple_of(10) {
            self.run_second();
        }
        let mut due = self.leader.tick(&self.machine.state, self.now);
        while self.leader.has_steps_left() {
            due = self.leader.tick(&self.machine.state, self.now);
        }
        for store in due {
            for order in self.leader.orders_for(store, 64, self.now) {
                if !self.stores[&store.0].dead {
                    if self.duplicates_orders {
                        self.deliver(store, order.clone());
                    }
                    self.deliver(store, order);
                }
            }
        }
        self.replicate();
    }

    pub fn replicate(&mut self) {
        for command in self.leader.to_propose(&self.machine.state, self.now) {
            if !self.saves_routes && matches!(command, Command::SaveRegions(_)) {
                continue;
            }
            if !self.records_disputes && matches!(command, Command::DisputeKeys(_)) {
                continue;
            }
            match self.replicates {
                true => {
                    let response = self.machine.apply(command);
                    assert_eq!(response, CommandOutcome::Done);
                }
                false => self.leader.on_proposal_failed(),
            }
        }
    }

    pub fn run_seconds(&mut self, count: u64) {
        for _ in 0..count * 10 {
            self.tick();
        }
    }

    /// Simulates one second of writes, replication, elections and reports.
    fn run_second(&mut self) {
        let dead: BTreeSet<u64> = self.dead();
        for model_region in self.regions.values_mut() {
            let is_alive = |peer: &&Peer| !dead.contains(&peer.store.0);
            let voters = model_region.region.peers.iter().filter(|peer| peer.role != Role::Learner);
            let alive = voters.clone().filter(is_alive).count();
            if alive * 2 <= voters.count() {
                continue;
            }
            if dead.contains(&model_region.leader.0) {
                let mut alive_peers = model_region.region.peers.iter().filter(is_alive);
                let successor = alive_peers.find(|peer| peer.role != Role::Learner).unwrap();
                model_region.leader = successor.store;
                model_region.term += 1;
            }
            model_region.last_index += 10;
            for peer in model_region.region.peers.iter().filter(is_alive) {
                let (model, known) = (&self.stores[&peer.store.0], model_region.matched[&peer.id]);
                let matched = match (model.stuck, model.slow) {
                    (true, _) => known,
                    (false, true) => known + 5,
                    (false, false) => model_region.last_index,
                };
                model_region.matched.insert(peer.id, matched);
            }
        }
        self.report_all(false);
    }

    fn dead(&self) -> BTreeSet<u64> {
        self.stores.iter().filter(|(_, store)| store.dead).map(|(id, _)| *id).collect()
    }

    pub fn report_all(&mut self, full: bool) {
        for store in self.stores.keys().copied().collect::<Vec<_>>() {
            if !self.stores[&store].dead {
                self.report_led(store, full);
            }
        }
    }

    /// Sends a report of all regions that the store leads.
    pub fn report_led(&mut self, store: u64, full: bool) {
        let led = self.regions.values().filter(|model_region| model_region.leader.0 == store);
        let led: Vec<RegionId> = led.map(|model_region| model_region.region.id).collect();
        let report = self.make_report(store, &led, full, Vec::new());
        self.deliver_report(ReceivedReport { traffic: self.traffic(&led), ..report });
    }

    fn report(&mut self, store: u64, led: &[RegionId], full: bool, refusals: Vec<OrderRefusal>) {
        let report = self.make_report(store, led, full, refusals);
        self.deliver_report(report);
    }

    /// Delivers a report.
    pub fn deliver_report(&mut self, mut report: ReceivedReport) {
        if self.reports_only_changes {
            report.regions.retain_mut(|info| {
                if info.down.is_empty() && info.voter_count() == info.region.peers.len() {
                    (info.progress, info.last_index) = Default::default();
                }
                report.full || self.leader.tree().get(info.region.id).is_none_or(|it| **it != *info)
            });
        }
        if let Some(known) = self.machine.state.stores().get(&report.store).cloned() {
            self.leader.handle_report(&known, report, self.now);
        }
    }

    pub fn make_report(
        &mut self,
        store: u64,
        led: &[RegionId],
        full: bool,
        refusals: Vec<OrderRefusal>,
    ) -> ReceivedReport {
        let model = self.stores.get_mut(&store).unwrap();
        model.reports += 1;
        let (sequence, unlisted_replicas) = (model.reports, model.unlisted_replicas);
        let regions =
            led.iter().map(|id| model::region_status(&self.regions[id], &self.dead())).collect();
        let is_hosted = |it: &&ModelRegion| it.region.peer_on(StoreId(store)).is_some();
        let capacity_bytes = if self.stores[&store].full { 1 << 30 } else { 0 };
        let stats = StoreStats {
            regions: self.regions.values().filter(is_hosted).count() as u32 + unlisted_replicas,
            capacity_bytes,
            available_bytes: 1 << 20,
            disk_full: self.stores[&store].uses_reserve,
            stopping: self.stores[&store].stopping,
            pauses: self.stores[&store].pauses,
            saturated: self.stores[&store].saturated,
            saved_copies: self.stores[&store].saved_copies,
            split_bytes: self.stores[&store].split_bytes,
            known_version: if self.stores[&store].runs_old_binary {
                FLOOR_VERSION
            } else {
                KNOWN_VERSION
            },
            ..StoreStats::default()
        };
        ReceivedReport {
            stats,
            sequence,
            acked: sequence - 1,
            refusals,
            unreachable: self.stores[&store].unreachable_stores.clone(),
            incarnation: 1 + self.stores[&store].restarts,
            late_heartbeats: self.stores[&store].late_heartbeats.clone(),
            heard: self.stores[&store].heard_stores.clone(),
            ..report(store, full, regions)
        }
    }

    /// Returns the leader counts of stores 1 to 3, including the sentinel region.
    pub fn leader_counts(&self) -> [usize; 3] {
        [1, 2, 3].map(|store| self.regions.values().filter(|it| it.leader.0 == store).count())
    }

    pub fn voters(&self, region: RegionId) -> Vec<u64> {
        let voters =
            self.regions[&region].region.peers.iter().filter(|peer| peer.role == Role::Voter);
        let mut stores: Vec<u64> = voters.map(|peer| peer.store.0).collect();
        stores.sort_unstable();
        stores
    }

    /// Asserts that every region, including the empty last one (the sentinel), has its voters on
    /// these stores.
    #[track_caller]
    pub fn assert_all_on<const N: usize>(&self, stores: [u64; N]) {
        for region in self.regions.keys() {
            assert_eq!(self.voters(*region), stores, "{region}: {:?}", self.executed);
        }
    }

    pub fn learners(&self, region: RegionId) -> Vec<u64> {
        let peers = self.regions[&region].region.peers.iter();
        peers.filter(|peer| peer.role == Role::Learner).map(|peer| peer.store.0).collect()
    }

    /// Returns the texts of all replicated events.
    pub fn events(&self) -> Vec<String> {
        let events = self.machine.state.events().after(0, 0);
        events.into_iter().map(|event| event.content.text).collect()
    }

    pub fn set(&mut self, name: &str, value: &str) {
        let mut change = vec![(name.to_owned(), value.to_owned())];
        self.machine.state.resolve_rules(&mut change).unwrap();
        assert_eq!(self.machine.apply(Command::ChangeSettings(change)), CommandOutcome::Done);
    }

    /// Adds a store and returns its id.
    pub fn join(&mut self, store: u64) -> u64 {
        let response = self.machine.apply(Command::JoinStore(store_join_request(store)));
        let CommandOutcome::Joined(id) = response else { panic!("{response:?}") };
        self.machine.apply(Command::ActivateStore(id));
        self.stores.insert(id.0, ModelStore::default());
        self.report(id.0, &[], true, Vec::new());
        id.0
    }

    pub fn decisions(&self, region: RegionId) -> Vec<String> {
        let decisions = self.leader.history().of(region);
        decisions
            .map(|decision| format!("{}: {}", decision.decided_by, decision.description))
            .collect()
    }
}
