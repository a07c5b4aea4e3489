//! Tests that leaders move off a store with a slow disk and return once it recovers, and that brief
//! or cluster-wide slowness moves no leader.

use quorate_placement::core::leader::TransferRefusal;
use quorate_placement::core::replicated::command::{Command, CommandOutcome};
use quorate_proto::wire::placement::DiskLatencyReport;
use quorate_proto::{RegionId, StoreId};

use super::{Cluster, FIRST};

/// The interval between probes and between reports, in milliseconds.
const PROBE_MS: u64 = 250;
const REPORT_MS: u64 = 1_000;
/// The sentinel: the empty last region, which store 1 leads at first.
const SENTINEL: RegionId = RegionId(130);

/// A cluster whose stores probe their disks as real ones do.
struct ProbedCluster {
    cluster: Cluster,
    /// Milliseconds since the start.
    now_ms: u64,
    probes: Vec<Probe>,
}

#[derive(Clone, Default)]
struct Probe {
    completed_us: Vec<u64>,
    /// The start and the end of the running fsync, in milliseconds.
    running: Option<(u64, u64)>,
}

impl ProbedCluster {
    /// Creates a cluster with 30 regions on stores 1 to 3, whose leaders are balanced.
    fn new(stores: u64) -> Self {
        let mut cluster = Cluster::new(stores, 30);
        cluster.set("schedule.paused", "balance-region");
        let probes = vec![Probe::default(); stores as usize];
        let mut probed = Self { cluster, now_ms: 0, probes };
        probed.run(5, |_, _| 1);
        assert_eq!((probed.leaders(), probed.moves()), ([10, 10, 10], 0));
        probed
    }

    /// Runs for `seconds`. `fsync_ms` gets a store and the milliseconds since this call, and
    /// returns the duration of an fsync that starts then.
    fn run(&mut self, seconds: u64, fsync_ms: impl Fn(u64, u64) -> u64) {
        for elapsed in 0..seconds * 1_000 {
            let now = self.now_ms;
            for (store, probe) in (1..).zip(&mut self.probes) {
                if let Some((start, end)) = probe.running.take_if(|(_, end)| *end <= now) {
                    probe.completed_us.push((end - start) * 1_000);
                }
                if probe.running.is_none() && now.is_multiple_of(PROBE_MS) {
                    probe.running = Some((now, now + fsync_ms(store, elapsed)));
                }
                // The stores report at different times.
                if now % REPORT_MS == store * 310 % REPORT_MS && !self.cluster.stores[&store].dead {
                    let report = DiskLatencyReport {
                        store_id: store,
                        fsync_us: std::mem::take(&mut probe.completed_us),
                        running_us: probe.running.map_or(0, |(start, _)| (now - start) * 1_000),
                        ..DiskLatencyReport::default()
                    };
                    self.cluster.leader.report_disk_latency(&report, self.cluster.now);
                }
            }
            self.now_ms += 1;
            if self.now_ms.is_multiple_of(100) {
                self.cluster.tick();
            }
        }
    }

    /// Returns a cluster in which store 1 has lost its leaders because its fsyncs take 100 ms.
    fn with_slow_store() -> Self {
        let mut probed = Self::new(3);
        probed.run(15, first_disk_latency(100));
        assert_eq!(probed.leaders(), [0, 15, 15]);
        probed
    }

    /// Returns the leader counts of stores 1 to 3, without the sentinel region.
    fn leaders(&self) -> [usize; 3] {
        let regions = || self.cluster.regions.values().take(30);
        [1, 2, 3].map(|store| regions().filter(|it| it.leader == StoreId(store)).count())
    }

    /// Returns the number of scheduling commands that stores executed, without those of the
    /// sentinel region.
    fn moves(&self) -> usize {
        self.cluster
            .executed
            .iter()
            .filter(|order| !order.starts_with(&SENTINEL.to_string()))
            .count()
    }

    fn slow(&self) -> Vec<u64> {
        self.cluster.machine.state.slow_stores().keys().map(|store| store.0).collect()
    }

    fn events(&self) -> Vec<String> {
        self.cluster.events().into_iter().filter(|text| text.contains("slow")).collect()
    }
}

/// Returns a latency function: an fsync takes `millis` on store 1, and 1 ms on the others.
fn first_disk_latency(millis: u64) -> impl Fn(u64, u64) -> u64 {
    move |store, _| if store == 1 { millis } else { 1 }
}

/// Returns the duration of an fsync at `at` on a disk that stalls for `stall` in every `period`.
fn fsync_duration(at: u64, stall: u64, period: u64) -> u64 {
    stall.saturating_sub(at % period).max(1)
}

#[test]
fn leaders_leave_a_slow_store_within_15_seconds_and_return_after_its_recovery() {
    for millis in [20, 100, 1_000] {
        let mut probed = ProbedCluster::new(3);
        probed.run(15, first_disk_latency(millis));
        assert_eq!(probed.leaders(), [0, 15, 15], "{millis} ms");
        probed.run(120, first_disk_latency(millis));
        probed.run(25, first_disk_latency(1));
        assert_eq!((probed.slow(), probed.moves()), (vec![1], 10), "{millis} ms");
        probed.run(15, first_disk_latency(1));
        assert_eq!((probed.leaders(), probed.moves()), ([10, 10, 10], 20), "{millis} ms");
        assert_eq!(probed.slow(), [0; 0]);
    }
}

#[test]
fn the_leader_of_the_sentinel_region_leaves_a_slow_store() {
    assert_eq!(ProbedCluster::new(3).cluster.regions[&SENTINEL].leader, StoreId(1));
    assert_ne!(ProbedCluster::with_slow_store().cluster.regions[&SENTINEL].leader, StoreId(1));
}

#[test]
fn a_failed_eviction_is_retried_within_seconds() {
    let mut probed = ProbedCluster::new(3);
    let store = probed.cluster.stores.get_mut(&1).unwrap();
    (store.delays_all_orders, store.held_merge_orders) = (true, Some(Vec::new()));
    let has_failed = (0..30).any(|_| {
        probed.run(1, first_disk_latency(100));
        probed.cluster.leader.operators().ended().next().is_some()
    });
    assert_eq!((has_failed, probed.leaders()), (true, [10, 10, 10]));
    probed.cluster.stores.get_mut(&1).unwrap().delays_all_orders = false;
    probed.run(3, first_disk_latency(100));
    assert_eq!(probed.leaders(), [0, 15, 15]);
}

#[test]
fn a_slow_store_is_explained_and_refused_as_a_target() {
    let mut probed = ProbedCluster::new(3);
    probed.run(15, |store, _| if store == 1 { 100 } else { 2 });
    let events = probed.events();
    assert!(events[0].starts_with("s1 has a slow disk (fsync took "), "{events:?}");
    assert!(events[0].contains("2.0 ms on other stores"), "{events:?}");
    let Cluster { leader, now, .. } = &mut probed.cluster;
    let conditions = leader.conditions(*now);
    let shown: Vec<_> = conditions.iter().map(|it| (&*it.process, &*it.kind)).collect();
    assert_eq!(shown, [("s1", "store-slow")]);
    let refusal = TransferRefusal::SlowStore(StoreId(1));
    assert_eq!(leader.transfer(FIRST, StoreId(1), *now), Err(refusal));
    let decisions = probed.cluster.decisions(FIRST);
    let explains =
        |it: &String| it.starts_with("evict-leader") && it.contains("s1 has a slow disk");
    assert!(decisions.iter().any(explains), "{decisions:?}");
}

#[test]
fn an_intermittent_stall_moves_leaders_once() {
    let mut probed = ProbedCluster::new(3);
    let disks = |store, at| if store == 1 { fsync_duration(at, 500, 3_000) } else { 1 };
    probed.run(18, disks);
    assert_eq!(probed.leaders(), [0, 15, 15]);
    probed.run(300, |store, at| if store == 1 { fsync_duration(at, 500, 8_000) } else { 1 });
    assert_eq!(probed.moves(), 10);
}

#[test]
fn nothing_moves_unless_a_minority_is_slow_for_a_while() {
    type Disks = fn(u64, u64) -> u64;
    let cases: [(&str, Disks); 9] = [
        ("all stall", |_, at| if at < 30_000 { 1_000 } else { 1 }),
        ("all stall, one longer", |store, at| match store {
            1 if at < 36_000 => 1_000,
            2 | 3 if (3_000..33_000).contains(&at) => 1_000,
            _ => 1,
        }),
        ("all stall repeatedly", |_, at| fsync_duration(at, 1_200, 4_300)),
        ("all are slow, unequally", |store, _| 100 * store),
        ("two of three are slow", |store, _| if store == 3 { 1 } else { 100 }),
        ("one is slow and one hangs", |store, _| [100, 50_000, 1][store as usize - 1]),
        (
            "one hangs once",
            |store, at| if store == 1 { fsync_duration(at, 20_000, 99_000) } else { 1 },
        ),
        ("one is briefly slow", |store, at| if store == 1 && at < 3_000 { 100 } else { 1 }),
        ("one is slower, but fast enough", |store, _| if store == 1 { 9 } else { 1 }),
    ];
    for (name, disks) in cases {
        let mut probed = ProbedCluster::new(3);
        probed.run(45, disks);
        assert_eq!((probed.moves(), probed.events()), (0, vec![]), "{name}");
    }
}

#[test]
fn at_most_a_minority_is_slow() {
    let mut probed = ProbedCluster::new(5);
    probed.run(15, |store, _| if store <= 2 { 100 } else { 1 });
    assert_eq!((probed.slow(), probed.leaders()), (vec![1, 2], [0, 0, 30]));
    // Stores 1 and 2 are fast again but still count as slow, so store 3 cannot be marked slow.
    probed.run(20, |store, _| if store == 3 { 100 } else { 1 });
    assert_eq!(probed.slow(), [1, 2]);
}

#[test]
fn an_overload_of_three_disks_marks_none_but_does_not_hide_a_slow_one() {
    let mut probed = ProbedCluster::new(7);
    probed.cluster.stores.get_mut(&1).unwrap().saturated = true;
    probed.run(45, |store, _| if store <= 3 { 100 } else { 1 });
    probed.run(30, |store, _| if store == 2 { 500 } else { 100 });
    assert_eq!(probed.events(), [""; 0]);
    probed.run(20, first_disk_latency(100));
    assert_eq!(probed.slow(), [1]);
}

#[test]
fn a_returning_store_has_as_long_as_its_outage_to_catch_up() {
    let mut probed = ProbedCluster::new(3);
    probed.cluster.stores.get_mut(&1).unwrap().dead = true;
    probed.run(40, first_disk_latency(1));
    probed.cluster.stores.get_mut(&1).unwrap().dead = false;
    probed.run(35, first_disk_latency(500));
    assert_eq!(probed.events(), [""; 0]);
    probed.run(15, first_disk_latency(500));
    assert_eq!(probed.slow(), [1]);
}

#[test]
fn a_store_that_returns_during_an_overload_catches_up_after_it() {
    let mut probed = ProbedCluster::new(3);
    probed.cluster.stores.get_mut(&1).unwrap().dead = true;
    probed.run(20, first_disk_latency(1));
    probed.cluster.stores.get_mut(&1).unwrap().dead = false;
    probed.cluster.stores.get_mut(&2).unwrap().saturated = true;
    probed.run(30, |store, _| if store == 1 { 800 } else { 200 });
    probed.cluster.stores.get_mut(&2).unwrap().saturated = false;
    probed.run(20, first_disk_latency(800));
    assert_eq!(probed.events(), [""; 0]);
    probed.run(25, first_disk_latency(800));
    assert_eq!(probed.slow(), [1]);
}

#[test]
fn the_overload_of_an_unrelated_store_does_not_excuse_one_that_returns() {
    let mut probed = ProbedCluster::new(4);
    probed.cluster.stores.get_mut(&1).unwrap().dead = true;
    probed.run(20, first_disk_latency(1));
    probed.cluster.stores.get_mut(&1).unwrap().dead = false;
    probed.cluster.stores.get_mut(&4).unwrap().saturated = true;
    probed.run(45, first_disk_latency(800));
    assert_eq!(probed.slow(), [1]);
}

#[test]
fn a_silent_store_does_not_count_as_fast() {
    let mut probed = ProbedCluster::new(3);
    probed.cluster.stores.get_mut(&3).unwrap().dead = true;
    probed.run(60, first_disk_latency(100));
    assert_eq!(probed.events(), [""; 0]);
}

#[test]
fn a_slow_store_does_not_count_as_recovered_when_the_others_stall_too() {
    let mut probed = ProbedCluster::with_slow_store();
    probed.run(90, |_, _| 1_000);
    assert_eq!((probed.slow(), probed.moves()), (vec![1], 10));
}

#[test]
fn a_store_near_the_threshold_does_not_flap() {
    let mut probed = ProbedCluster::new(3);
    probed.run(600, |store, at| if store == 1 { [12, 8][(at / 60_000 % 2) as usize] } else { 1 });
    assert_eq!((probed.slow(), probed.moves()), (vec![1], 10));
}

#[test]
fn failovers_neither_return_leaders_nor_repeat_the_warning() {
    let mut probed = ProbedCluster::with_slow_store();
    for _ in 0..3 {
        probed.cluster.failover();
        // Region reports arrive before the first latencies.
        probed.cluster.run_seconds(5);
        probed.run(40, first_disk_latency(100));
    }
    assert_eq!((probed.moves(), probed.events().len()), (10, 1));
    probed.cluster.failover();
    probed.run(40, first_disk_latency(1));
    assert_eq!((probed.leaders(), probed.events().len()), ([10, 10, 10], 2));
}

#[test]
fn becoming_slow_again_doubles_the_recovery_time_even_after_a_failover() {
    let mut probed = ProbedCluster::with_slow_store();
    probed.run(40, first_disk_latency(1));
    probed.run(15, first_disk_latency(100));
    probed.cluster.failover();
    probed.run(55, first_disk_latency(1));
    assert_eq!((probed.slow(), probed.moves()), (vec![1], 30));
    probed.run(15, first_disk_latency(1));
    assert_eq!(probed.leaders(), [10, 10, 10]);
}

#[test]
fn switching_detection_off_returns_the_leaders() {
    let mut probed = ProbedCluster::with_slow_store();
    probed.cluster.set("slow_store.enabled", "off");
    probed.run(30, first_disk_latency(100));
    assert_eq!((probed.leaders(), probed.moves()), ([10, 10, 10], 20));
    assert_eq!(probed.events()[1], "s1 no longer counts as slow: slow_store.enabled is off");
}

#[test]
fn a_slow_store_leads_if_the_others_are_stopping() {
    let mut probed = ProbedCluster::with_slow_store();
    for store in [2, 3] {
        probed.cluster.stores.get_mut(&store).unwrap().stopping = true;
    }
    probed.run(30, first_disk_latency(100));
    assert_eq!((probed.leaders(), probed.moves()), ([30, 0, 0], 40));
}

#[test]
fn extreme_latencies_and_settings_do_not_overflow() {
    let mut probed = ProbedCluster::new(3);
    let extremes = [("ratio", "1000"), ("min_fsync_ms", "60000"), ("recovery_ms", "86400000")];
    let changes = extremes.map(|(name, value)| (format!("slow_store.{name}"), value.to_owned()));
    let outcome = probed.cluster.machine.apply(Command::ChangeSettings(changes.to_vec()));
    assert_eq!(outcome, CommandOutcome::Done);
    let cluster = &mut probed.cluster;
    for _ in 0..20 {
        for (store_id, micros) in [(1, u64::MAX), (2, 1), (3, 1)] {
            let fsync_us = vec![micros; 1_000];
            let report =
                DiskLatencyReport { store_id, fsync_us, running_us: micros, cluster_id: 0 };
            cluster.leader.report_disk_latency(&report, cluster.now);
        }
        cluster.run_seconds(1);
    }
    assert_eq!(probed.slow(), [1]);
}

#[test]
fn a_cluster_settles_while_a_store_stays_slow_but_not_while_it_recovers() {
    let mut probed = ProbedCluster::with_slow_store();
    for (seconds, millis, is_settled) in [(10, 100, true), (6, 1, false), (50, 1, true)] {
        probed.run(seconds, first_disk_latency(millis));
        let reasons = probed.cluster.leader.settling(probed.cluster.now).reasons;
        assert_eq!(reasons.is_empty(), is_settled, "after {seconds} s: {reasons:?}");
    }
    assert_eq!(probed.leaders(), [10, 10, 10]);
}
