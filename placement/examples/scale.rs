//! Benchmarks the placement leader's IO-free core with 1,000,000 regions on 500 stores in three
//! zones.
//!
//! Run `cargo run --release -p quorate-placement --example scale [REGIONS [STORES]]`.
//!
//! The core runs on one thread and in virtual time, without a network, disk or Raft. Each scenario
//! starts with a failover. Stores then report 1 % of their regions per second, with load, but
//! execute no scheduling commands. The figures are the real time spent in the core. Requests other
//! than those for timestamps wait during a step (one call into the core), so the longest step is the
//! delay that a client can see.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant as Clock};

use quorate_consensus::time::Instant;
use quorate_placement::core::cluster::report::ReceivedReport;
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::cluster::tree::SavedRegion;
use quorate_placement::core::leader::health_scan::HealthScan;
use quorate_placement::core::leader::{Leader, REGIONS_PER_ROUND, SCHEDULE_INTERVAL};
use quorate_placement::core::replicated::command::{
    Command, CommandOutcome, PlacementMember, StoreJoinRequest,
};
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::placement::{RegionReport, RegionTraffic, StoreReport, TrafficCounts};
use quorate_proto::{Epoch, KeyRange, NodeId, Peer, PeerId, Region, RegionId, Role, StoreId, Term};

const ZONES: u64 = 3;
/// Scheduling rounds per second.
const ROUNDS_PER_SECOND: u64 = 1_000 / SCHEDULE_INTERVAL.as_millis() as u64;
/// Each region is reported once in this many seconds.
const REPORT_PERIOD: usize = 100;
/// Number of scheduling rounds in each scenario after the first.
const ROUNDS: u64 = 40;

fn main() -> ExitCode {
    let arguments: Result<Vec<u64>, _> = std::env::args().skip(1).map(|it| it.parse()).collect();
    let (regions, stores) = match arguments.as_deref() {
        Ok([]) => (1_000_000, 500),
        Ok([regions @ 1..=10_000_000]) => (*regions, 500),
        Ok([regions @ 1..=10_000_000, stores @ 6..=5_000]) => (*regions, *stores),
        Ok(_) | Err(_) => {
            eprintln!(
                "usage: scale [REGIONS [STORES]], with 1 to 10000000 regions and 6 to 5000 stores"
            );
            return ExitCode::from(2);
        }
    };
    println!("{regions} regions on {stores} stores");
    let mut cluster = Cluster::new(regions, stores);
    println!("resident memory of a follower: {}", resident_memory());

    println!("all stores are up");
    cluster.run(regions.div_ceil(REGIONS_PER_ROUND as u64));
    println!("resident memory of the leader: {}", resident_memory());

    println!("an empty store has joined");
    cluster.add_store(stores + 1);
    cluster.run(ROUNDS);

    println!("one store is dead");
    cluster.kill(1);
    cluster.run(ROUNDS);

    println!("one zone is dead");
    (1..=stores + 1).step_by(ZONES as usize).skip(1).for_each(|store| cluster.kill(store));
    cluster.run(ROUNDS);
    ExitCode::SUCCESS
}

/// Placement's replicated state, and a model of the stores.
struct Cluster {
    state: ClusterState,
    regions: u64,
    /// The number of stores that have replicas.
    stores: u64,
    /// The indexes of the regions that each live store leads.
    led: BTreeMap<StoreId, Vec<u64>>,
    term: u64,
    now: Instant,
}

impl Cluster {
    fn new(regions: u64, stores: u64) -> Self {
        let (state, now) = (ClusterState::default(), Instant::from_millis(1_000));
        let mut cluster = Self { state, regions, stores, led: BTreeMap::new(), term: 0, now };
        let member = PlacementMember {
            id: NodeId(1),
            name: "placement-1".to_owned(),
            address: "placement-1:2379".to_owned(),
            role: Role::Voter,
        };
        cluster.apply(Command::Initialize {
            cluster_id: 1,
            members: vec![member],
            initial_stores: 3,
            replicas: 3,
            version: KNOWN_VERSION,
        });
        cluster.apply(Command::ExtendTime { ceiling_ms: 10_000_000 });
        (1..=stores + 1).for_each(|store| cluster.join(store));
        (1..=stores).for_each(|store| cluster.add_store(store));
        cluster.apply(Command::Bootstrap);
        cluster.apply(Command::AllocateIds { count: 100_000 + regions * 4 });
        for number in 0..regions {
            let region = cluster.region(number);
            let leader = cluster.leader_of(&region, number);
            let saved = SavedRegion { region, leader, term: Term(6), bytes: size(number), keys: 0 };
            cluster.apply(Command::SaveRegions(vec![saved]));
        }
        cluster
    }

    fn apply(&mut self, command: Command) -> CommandOutcome {
        self.state.apply(command).0
    }

    /// Registers a store. It sends no reports until `add_store` activates it.
    fn join(&mut self, store: u64) {
        let labels = [("zone", store % ZONES), ("host", store)];
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_string()));
        let joined = self.apply(Command::JoinStore(StoreJoinRequest {
            address: format!("store-{store}:20160"),
            labels: labels.into(),
            incarnation: 1,
            data_id: store,
            ..StoreJoinRequest::default()
        }));
        assert_eq!(joined, CommandOutcome::Joined(StoreId(store)));
    }

    fn add_store(&mut self, store: u64) {
        self.apply(Command::ActivateStore(StoreId(store)));
        self.led.insert(StoreId(store), Vec::new());
    }

    fn kill(&mut self, store: u64) {
        let persisted_state = PersistedStoreState::Leaving { dead: true, to: None };
        let store = StoreId(store);
        assert_eq!(
            self.apply(Command::ChangeStore { store, persisted_state }),
            CommandOutcome::Done
        );
        self.led.remove(&store);
    }

    /// Returns a region with 32-byte boundaries and a replica on a random store of each zone.
    fn region(&self, number: u64) -> Region {
        let key = |number: u64| match number % self.regions {
            0 => Vec::new(),
            number => format!("key{number:029}").into_bytes(),
        };
        let id = 100_000 + number * 4;
        let peer = |zone: u64| {
            let in_zone = (self.stores - zone).div_ceil(ZONES);
            let store = StoreId(1 + zone + hash(id + zone) % in_zone * ZONES);
            Peer { id: PeerId(id + 1 + zone), store, role: Role::Voter }
        };
        Region {
            id: RegionId(id),
            range: KeyRange::new(key(number), key(number + 1)),
            epoch: Epoch { conf_ver: 1, version: 2 },
            peers: (0..ZONES).map(peer).collect(),
        }
    }

    fn leader_of(&self, region: &Region, number: u64) -> Option<Peer> {
        let live = region.peers.iter().filter(|peer| self.led.contains_key(&peer.store));
        live.cycle().nth(number as usize % 6).copied()
    }

    /// Fails over to a new leader, and runs it for this many scheduling rounds.
    fn run(&mut self, rounds: u64) {
        let mut leader = self.fail_over();
        let (mut ticks, mut reports) = (Steps::default(), Steps::default());
        for round in 0..rounds {
            if round % ROUNDS_PER_SECOND == 0 {
                let second = (round / ROUNDS_PER_SECOND) as usize % REPORT_PERIOD;
                for (store, led) in &self.led {
                    let due = led.iter().skip(second).step_by(REPORT_PERIOD);
                    self.report(&mut leader, *store, due, false, &mut reports);
                }
            }
            self.tick(&mut leader, &mut ticks);
        }
        let seconds = (SCHEDULE_INTERVAL * rounds as u32).as_secs_f64();
        ticks.print(&format!("{rounds} scheduling rounds in {seconds} s"));
        reports.print("reports in that time");
        self.status(&leader).print("status");
        println!("  running operators: {}", leader.operators().iter().count());
    }

    /// Starts a leader from the persisted region metadata, and delivers a full report from every
    /// store.
    fn fail_over(&mut self) -> Leader {
        self.term += 1;
        self.led.values_mut().for_each(Vec::clear);
        for number in 0..self.regions {
            if let Some(leader) = self.leader_of(&self.region(number), number) {
                self.led.entry(leader.store).or_default().push(number);
            }
        }
        let mut steps = Steps::default();
        let mut leader = steps.time(|| Leader::new(Term(self.term), &self.state, self.now));
        steps.print("failover, until region lookups are served");
        self.status(&leader).print("status before any report");
        let stores: Vec<StoreId> = self.led.keys().copied().collect();
        for batch in stores.chunks(stores.len().div_ceil(16)) {
            for store in batch {
                self.report(&mut leader, *store, self.led[store].iter(), true, &mut steps);
            }
            self.tick(&mut leader, &mut steps);
        }
        steps.print("failover, until all stores have reported");
        assert_eq!(leader.tree().len() as u64, self.regions);
        assert_eq!(leader.tree().unsteady().count(), 0);
        leader
    }

    /// Runs one scheduling round and applies the commands that it proposes.
    fn tick(&mut self, leader: &mut Leader, steps: &mut Steps) {
        self.now = self.now + SCHEDULE_INTERVAL;
        loop {
            let commands = steps.time(|| {
                leader.tick(&self.state, self.now);
                leader.to_propose(&self.state, self.now)
            });
            for command in commands {
                self.apply(command);
            }
            if !leader.has_steps_left() {
                return;
            }
        }
    }

    fn report<'a>(
        &self,
        leader: &mut Leader,
        store: StoreId,
        numbers: impl Iterator<Item = &'a u64>,
        full: bool,
        steps: &mut Steps,
    ) {
        let regions = numbers.map(|number| {
            let region = self.region(*number);
            RegionReport {
                region: Some((&region).into()),
                leader: region.peer_on(store).map(|peer| (*peer).into()),
                term: 6 + self.term,
                approximate_bytes: size(*number),
                ..RegionReport::default()
            }
        });
        let regions: Vec<RegionReport> = regions.collect();
        let traffic = regions.iter().filter(|_| !full).map(|report| {
            let region_id = report.region.as_ref().map_or(0, |region| region.id);
            let (written_keys, read_keys) = (region_id % 13 * 10, region_id % 7 * 100);
            let counts = TrafficCounts { written_keys, read_keys, written_bytes: 0 };
            RegionTraffic { region_id, counts: Some(counts), read_bytes: 0 }
        });
        let report = StoreReport {
            traffic: traffic.collect(),
            store_id: store.0,
            incarnation: 1,
            known_version: KNOWN_VERSION,
            regions,
            full,
            ..StoreReport::default()
        };
        let report =
            ReceivedReport::try_from(report).expect("a store leads at most 50,000 regions");
        steps.time(|| leader.handle_report(&self.state.stores()[&store], report, self.now));
    }

    /// Computes the parts of `quorate status` that depend on the regions' health.
    fn status(&self, leader: &Leader) -> Steps {
        let mut steps = Steps::default();
        let mut scan = HealthScan::default();
        while steps.time(|| leader.scan_health(&mut scan, &self.state, self.now)).is_none() {}
        steps
    }
}

/// The durations of a series of steps of the core.
#[derive(Default)]
struct Steps(Vec<Duration>);

impl Steps {
    fn time<R>(&mut self, step: impl FnOnce() -> R) -> R {
        let start = Clock::now();
        let result = step();
        self.0.push(start.elapsed());
        result
    }

    fn print(&mut self, what: &str) {
        self.0.sort_unstable();
        let total: Duration = self.0.iter().sum();
        match self.0.as_slice() {
            [] | [_] => println!("  {what}: {total:.1?}"),
            all @ [.., longest] => {
                let median = all[all.len() / 2];
                println!("  {what}: {total:.1?}; median step {median:.1?}, longest {longest:.1?}");
            }
        }
    }
}

/// Returns a region's size: 48 to 96 MiB, too large to merge.
fn size(number: u64) -> u64 {
    (48 + number % 49) << 20
}

/// The finalizer of SplitMix64.
fn hash(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

fn resident_memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.map_or("unknown on this system".to_owned(), |kib| format!("{} MiB", kib / 1_024))
}
