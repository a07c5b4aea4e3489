//! Benchmarks the schedulers: 10,000 regions on three stores, plus a fourth, empty store.
//!
//! `cargo run --release -p quorate-placement --example plan [REGIONS [STORES]]` prints the median
//! and maximum time to build a cluster view and to plan from it, and the memory used by the
//! regions, their load rates and one view.
#![allow(clippy::unwrap_used)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant as Clock};

use quorate_consensus::time::Instant;
use quorate_placement::core::changes::limit::{LimitRates, StoreLimits};
use quorate_placement::core::changes::operators::{OperatorCandidate, OperatorGoal};
use quorate_placement::core::cluster::load::Loads;
use quorate_placement::core::cluster::policy::Policy;
use quorate_placement::core::cluster::report::{ReceivedReport, StoreStats};
use quorate_placement::core::cluster::rule::RuleSet;
use quorate_placement::core::cluster::stores::{PersistedStoreState, StoreContacts, StoreInfo};
use quorate_placement::core::cluster::tree::{RegionStats, RegionStatus, RegionTree};
use quorate_placement::core::scheduling::schedulers::Schedulers;
use quorate_placement::core::scheduling::view::{ClusterView, Sources};
use quorate_proto::wire::placement::TrafficCounts;
use quorate_proto::{Epoch, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId, Term};

/// The system allocator, wrapped to count the bytes in use.
struct CountingAllocator;

static IN_USE: AtomicUsize = AtomicUsize::new(0);

// SAFETY: everything is handed to the system's allocator unchanged.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        IN_USE.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: as promised by the caller.
        unsafe { System.alloc(layout) }
    }
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        IN_USE.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: as promised by the caller.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn in_use() -> usize {
    IN_USE.load(Ordering::Relaxed)
}

fn main() {
    let mut arguments = std::env::args().skip(1).map(|argument| argument.parse::<u64>().unwrap());
    let regions = arguments.next().unwrap_or(10_000);
    let stores = arguments.next().unwrap_or(4).max(4);
    println!("{regions} regions, {stores} stores, of which the last one is new");

    let now = Instant::from_millis(1_000_000);
    let known: BTreeMap<StoreId, Arc<StoreInfo>> =
        (1..=stores).map(|id| (StoreId(id), Arc::new(store(id)))).collect();
    let policy = Arc::new(Policy::of_replicas(3).unwrap());
    let limits = StoreLimits::new(LimitRates::default());
    let (mut alive, mut loads, mut tree) =
        (StoreContacts::new(now), Loads::default(), RegionTree::default());

    let before = in_use();
    for number in 0..regions {
        tree.insert(region(number, regions, stores - 1)).unwrap();
    }
    let tree_bytes = in_use() - before;
    let before = in_use();
    for round in 0..2 {
        let at = now + Duration::from_secs(10 * round);
        for id in 1..=stores {
            let report = report(StoreId(id), &tree);
            alive.record_report(&report, at);
            loads.record_report(&ReceivedReport { full: false, ..report }, &tree, at);
        }
    }
    println!("regions {} KiB, rates {} KiB", tree_bytes / 1_024, (in_use() - before) / 1_024);

    let now = now + Duration::from_secs(11);
    let sources = Sources {
        tree: &tree,
        stores: &known,
        contacts: &alive,
        loads: &loads,
        limits: &limits,
        policy: &policy,
    };
    let build_view = |running: &BTreeMap<RegionId, OperatorGoal>| {
        let busy: BTreeSet<RegionId> = running.keys().copied().collect();
        ClusterView::of(sources, running.iter().map(|(id, goal)| (*id, goal)), busy, now)
    };
    let before = in_use();
    let view = build_view(&BTreeMap::new());
    println!("a view {} KiB", (in_use() - before) / 1_024);
    drop(view);

    let (mut view_times, mut plan_times, mut planned) = (Vec::new(), Vec::new(), 0);
    for _ in 0..200 {
        let mut schedulers = Schedulers::default();
        let start = Clock::now();
        let view = build_view(&BTreeMap::new());
        view_times.push(start.elapsed());
        let start = Clock::now();
        planned = schedulers.plan(&view, 256, now).len();
        plan_times.push(start.elapsed());
    }
    print("to build a view", view_times);
    print(&format!("to plan {planned} moves"), plan_times);

    // The worst case: the stores are unbalanced, but the rules forbid every move. The new store is
    // eligible for a key range that has no regions, so the schedulers consider it but can move
    // nothing to it.
    let text = format!("3 voters where host!=h{stores}; 1 voter from \"zzz\" where host=h{stores}");
    let rules = RuleSet::parse(&text, 3).unwrap();
    let policy = Arc::new(Policy { rules, ..Policy::of_replicas(3).unwrap() });
    let (mut no_move_times, mut cached_times) = (Vec::new(), Vec::new());
    for _ in 0..50 {
        let mut schedulers = Schedulers::default();
        let mut view = build_view(&BTreeMap::new());
        view.policy = Arc::clone(&policy);
        let start = Clock::now();
        let candidates = schedulers.plan(&view, 256, now);
        no_move_times.push(start.elapsed());
        let start = Clock::now();
        schedulers.plan(&view, 256, now + Duration::from_millis(250));
        cached_times.push(start.elapsed());
        let uses_new = |candidate: &OperatorCandidate| {
            candidate.goal.moves_replica().1 == Some(StoreId(stores))
        };
        assert!(!candidates.iter().any(uses_new));
    }
    print("to find that nothing may move", no_move_times);
    print("to plan again from the cached result", cached_times);
}

fn print(what: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let millis = |time: Duration| time.as_secs_f64() * 1_000.0;
    let (median, max) = (times[times.len() / 2], times[times.len() - 1]);
    println!("{what}: median {:.2} ms, maximum {:.2} ms", millis(median), millis(max));
}

fn store(id: u64) -> StoreInfo {
    StoreInfo {
        id: StoreId(id),
        address: format!("127.0.0.1:{}", 20_000 + id),
        has_moved: false,
        status_address: String::new(),
        labels: BTreeMap::from([("host".to_owned(), format!("h{id}"))]),
        version: String::new(),
        incarnation: 1,
        data_id: id,
        persisted_state: PersistedStoreState::Active,
    }
}

/// Returns a region with three replicas, none of them on the new store.
fn region(number: u64, regions: u64, stores: u64) -> RegionStatus {
    let key = |n: u64| if n == 0 { Vec::new() } else { format!("key{n:012}").into_bytes() };
    let end = if number + 1 == regions { Vec::new() } else { key(number + 1) };
    let id = 10 + number;
    let peers: Vec<Peer> = (0..3)
        .map(|k| Peer {
            id: PeerId(id * 4 + k),
            store: StoreId((number + k) % stores + 1),
            role: Role::Voter,
        })
        .collect();
    RegionStatus {
        leader: Some(peers[0]),
        region: Region {
            id: RegionId(id),
            range: KeyRange::new(key(number), end),
            epoch: Epoch { conf_ver: 1, version: 1 },
            peers,
        },
        term: Term(6),
        down: Vec::new(),
        pending: Vec::new(),
        progress: Vec::new(),
        last_index: Default::default(),
        merging: None,
        stats: RegionStats {
            bytes: 50 * 1024 * 1024 + number % 97 * 1024 * 512,
            ..RegionStats::default()
        },
        leader_reported: true,
    }
}

fn report(store: StoreId, tree: &RegionTree) -> ReceivedReport {
    let led: Vec<&Arc<RegionStatus>> = tree.led_by(store).collect();
    let traffic = led.iter().map(|info| {
        let id = info.region.id;
        let (written_keys, read_keys) = (id.0 % 13 * 10, id.0 % 7 * 100);
        (id, TrafficCounts { written_keys, read_keys, written_bytes: 0 }.into())
    });
    ReceivedReport {
        store,
        traffic: traffic.collect(),
        incarnation: 1,
        stats: StoreStats::default(),
        regions: led.iter().map(|info| info.as_ref().clone()).collect(),
        full: true,
        sequence: 1,
        acked: 0,
        refusals: Vec::new(),
        leaderless: Vec::new(),
        hosted: Vec::new(),
        unreachable: Vec::new(),
        heard: Vec::new(),
        late_heartbeats: Default::default(),
        unconnected: Vec::new(),
        unreachable_members: Vec::new(),
        saturation: None,
    }
}
