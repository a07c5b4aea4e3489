//! Tests that a store that keeps failing loses its leaders and earns them back, and that single,
//! planned or shared faults and overload mark no store.

use quorate_placement::core::leader::TransferRefusal;
use quorate_proto::StoreId;

use super::{Cluster, FIRST, ModelStore};

/// Injects a store's fault for the given second.
type Injection = fn(&mut Cluster, u64, u64);

/// Each fault repeats after at most this many seconds, and has ended by then.
const PERIOD: u64 = 10;
const FAULTS: [(&str, Injection); 7] = [
    ("crashes", crash),
    ("restarts", restart),
    ("freezes", |cluster, id, second| store(cluster, id).pauses += u64::from(second % 5 == 1)),
    ("lost or delayed messages", lose_packets),
    ("outages", |cluster, id, second| store(cluster, id).dead = second % PERIOD < 4),
    ("outages", flap),
    ("lost leaderships", lose_a_leadership),
];

fn crash(cluster: &mut Cluster, id: u64, second: u64) {
    if second % PERIOD == 1 {
        start(cluster, id);
    }
}

fn start(cluster: &mut Cluster, id: u64) {
    store(cluster, id).restarts += 1;
    cluster.report_led(id, true);
}

fn restart(cluster: &mut Cluster, id: u64, second: u64) {
    let (store, phase) = (store(cluster, id), second % PERIOD);
    (store.stopping, store.dead) = (phase == 0, (1..5).contains(&phase));
    if phase == 5 {
        start(cluster, id);
    }
}

fn lose_packets(cluster: &mut Cluster, id: u64, _: u64) {
    for other in (1..=3).filter(|other| *other != id) {
        *store(cluster, other).late_heartbeats.entry(StoreId(id)).or_default() += 1;
    }
}

fn flap(cluster: &mut Cluster, id: u64, second: u64) {
    let store = store(cluster, id);
    store.unreachable_stores =
        if second % PERIOD < 3 { store.heard_stores.clone() } else { vec![] };
}

fn lose_a_leadership(cluster: &mut Cluster, id: u64, second: u64) {
    let led = cluster.regions.values_mut().find(|it| it.leader.0 == id);
    if let Some(region) = led.filter(|_| second % PERIOD == id) {
        (region.leader, region.term) = (StoreId(id % 3 + 1), region.term + 1);
    }
}

fn store(cluster: &mut Cluster, id: u64) -> &mut ModelStore {
    cluster.stores.get_mut(&id).unwrap()
}

fn balanced() -> Cluster {
    let mut cluster = Cluster::new(3, 30);
    cluster.set("schedule.paused", "");
    for id in 1..=3 {
        store(&mut cluster, id).heard_stores =
            (1..=3).filter(|it| *it != id).map(StoreId).collect();
    }
    cluster.run_seconds(5);
    cluster
}

fn inject(cluster: &mut Cluster, fault: Injection, stores: &[u64], seconds: u64) {
    for second in 0..seconds {
        stores.iter().for_each(|id| fault(cluster, *id, second));
        cluster.run_seconds(1);
    }
}

fn warnings(cluster: &Cluster) -> Vec<String> {
    cluster.events().into_iter().filter(|it| it.contains("may lead again after")).collect()
}

/// Runs until no store is marked, and returns how many seconds that took.
fn await_recovery(cluster: &mut Cluster) -> u64 {
    let has_recovered = |_: &u64| {
        cluster.run_seconds(1);
        cluster.machine.state.slow_stores().is_empty()
    };
    (1..600).find(has_recovered).unwrap()
}

#[test]
fn each_repeated_fault_costs_a_store_its_leaders_until_it_has_stopped() {
    for (name, fault) in FAULTS {
        let mut cluster = balanced();
        inject(&mut cluster, fault, &[3], 4 * PERIOD);
        assert_eq!(cluster.leader_counts()[2], 0, "{name}");
        let text =
            format!("s3 keeps failing ({name}), and may lead again after 30 s without a fault");
        assert_eq!(warnings(&cluster), [text]);
        let conditions = cluster.leader.conditions(cluster.now);
        let shown: Vec<_> = conditions.iter().map(|it| (&*it.process, &*it.kind)).collect();
        assert_eq!(shown, [("s3", "store-failing")], "{name}");
        let refusal = TransferRefusal::FailingStore(StoreId(3));
        assert_eq!(cluster.leader.transfer(FIRST, StoreId(3), cluster.now), Err(refusal));
        assert!((20..=32).contains(&await_recovery(&mut cluster)), "{name}");
        cluster.run_seconds(10);
        assert_eq!(cluster.leader_counts()[2], 10, "{name}");
    }
}

#[test]
fn a_store_gets_no_leader_while_its_faults_last_even_across_failovers() {
    // A store without leaders cannot show the last fault.
    for (name, fault) in &FAULTS[..FAULTS.len() - 1] {
        let mut cluster = balanced();
        inject(&mut cluster, *fault, &[3], 4 * PERIOD);
        for _ in 0..3 {
            cluster.failover();
            inject(&mut cluster, *fault, &[3], 6 * PERIOD);
            assert_eq!((cluster.leader_counts()[2], warnings(&cluster).len()), (0, 1), "{name}");
        }
    }
}

/// Gives s3's leaderships to the others, whose transfers then time out.
fn fail_transfers_to_s3(cluster: &mut Cluster) {
    for id in [1, 2] {
        let source = store(cluster, id);
        (source.delays_all_orders, source.held_merge_orders) = (true, Some(Vec::new()));
    }
    for (id, region) in cluster.regions.iter_mut().filter(|(_, it)| it.leader.0 == 3) {
        (region.leader, region.term) = (StoreId(1 + id.0 % 2), region.term + 1);
    }
}

#[test]
fn failed_transfers_do_not_count_while_a_store_writes_the_backlog_of_an_overload() {
    for was_overloaded in [true, false] {
        let mut cluster = balanced();
        fail_transfers_to_s3(&mut cluster);
        let region = cluster.regions.values_mut().next().unwrap();
        region.pending = vec![region.region.peer_on(StoreId(3)).unwrap().id];
        store(&mut cluster, 1).saturated = was_overloaded;
        cluster.report_all(true);
        cluster.run_seconds(3);
        store(&mut cluster, 1).saturated = false;
        let blamed_after = (0..400).find(|_| {
            cluster.run_seconds(1);
            warnings(&cluster).iter().any(|it| it.starts_with("s3 keeps failing"))
        });
        assert_eq!(blamed_after.unwrap() > 300, was_overloaded);
    }
}

#[test]
fn transfers_to_an_overloaded_store_back_off_until_the_overload_ends() {
    let mut cluster = balanced();
    fail_transfers_to_s3(&mut cluster);
    store(&mut cluster, 1).saturated = true;
    cluster.report_all(true);
    let attempts = (0..200).filter(|_| {
        cluster.run_seconds(1);
        cluster.leader.operators().transfers_to(StoreId(3)).next().is_some()
    });
    let seconds = attempts.count();
    assert!((10..=28).contains(&seconds), "transfers ran for {seconds} s");
    let reasons = cluster.leader.settling(cluster.now).reasons;
    assert!(reasons[0].ends_with("s3 was too busy to take a leader"), "{reasons:?}");

    for id in [1, 2] {
        let source = store(&mut cluster, id);
        (source.saturated, source.delays_all_orders) = (false, false);
    }
    cluster.run_seconds(15);
    assert!(cluster.leader_counts()[2] >= 9, "{:?}", cluster.leader_counts());
    assert_eq!(warnings(&cluster), [""; 0]);
}

#[test]
fn a_store_to_which_transfers_time_out_is_failing() {
    let mut cluster = balanced();
    fail_transfers_to_s3(&mut cluster);
    cluster.run_seconds(40);
    let warnings = warnings(&cluster);
    assert!(warnings[0].starts_with("s3 keeps failing (failed leader transfers)"), "{warnings:?}");
}

#[test]
fn each_relapse_doubles_the_wait() {
    let mut cluster = balanced();
    for wait in [30, 60, 120] {
        inject(&mut cluster, lose_packets, &[3], PERIOD);
        assert!((wait..=wait + 2).contains(&await_recovery(&mut cluster)), "{wait} s");
    }
}

#[test]
fn faults_that_most_stores_share_mark_none() {
    for (name, fault) in FAULTS {
        for stores in [&[1, 2, 3][..], &[2, 3]] {
            let mut cluster = balanced();
            inject(&mut cluster, fault, stores, 9 * PERIOD);
            assert_eq!(warnings(&cluster), [""; 0], "{name} on {stores:?}");
        }
    }
}

#[test]
fn rolling_restarts_one_crash_and_one_long_outage_mark_no_store() {
    let mut cluster = balanced();
    store(&mut cluster, 3).dead = true;
    cluster.run_seconds(60);
    store(&mut cluster, 3).dead = false;
    inject(&mut cluster, crash, &[3], PERIOD);
    for id in [3, 2, 1].repeat(6) {
        inject(&mut cluster, restart, &[id], PERIOD);
    }
    assert_eq!(warnings(&cluster), [""; 0]);
}

#[test]
fn a_planned_restart_after_a_recovery_is_no_relapse() {
    let mut cluster = balanced();
    inject(&mut cluster, flap, &[3], 4 * PERIOD);
    await_recovery(&mut cluster);
    inject(&mut cluster, restart, &[3], PERIOD);
    assert_eq!(warnings(&cluster).len(), 1);
}

#[test]
fn one_lossy_link_marks_neither_end() {
    let mut cluster = balanced();
    let one_link: Injection =
        |cluster, id, _| *store(cluster, id).late_heartbeats.entry(StoreId(1)).or_default() += 1;
    inject(&mut cluster, one_link, &[3], 60);
    assert_eq!(warnings(&cluster), [""; 0]);
}

#[test]
fn an_overload_explains_stalls_and_elections_but_not_packet_loss() {
    let mut cluster = balanced();
    store(&mut cluster, 3).saturated = true;
    cluster.run_seconds(1);
    inject(&mut cluster, flap, &[3], 9 * PERIOD);
    inject(&mut cluster, lose_a_leadership, &[3], 9 * PERIOD);
    assert_eq!(warnings(&cluster), [""; 0]);
    inject(&mut cluster, lose_packets, &[3], PERIOD);
    assert_eq!(warnings(&cluster).len(), 1);
}

#[test]
fn writes_that_queue_during_an_outage_do_not_excuse_it() {
    let mut cluster = balanced();
    let flap_under_load: Injection = |cluster, id, second| {
        flap(cluster, id, second);
        store(cluster, id).saturated = (1..6).contains(&(second % PERIOD));
    };
    inject(&mut cluster, flap_under_load, &[3], 4 * PERIOD);
    assert_eq!(warnings(&cluster).len(), 1);
}

#[test]
fn the_faults_of_a_drained_store_do_not_count() {
    let mut cluster = balanced();
    cluster.drain(3, true).unwrap();
    for (_, fault) in FAULTS {
        inject(&mut cluster, fault, &[3], 5 * PERIOD);
    }
    assert_eq!(warnings(&cluster), [""; 0]);
}

#[test]
fn a_cluster_settles_while_a_store_loses_packets_but_not_while_it_recovers() {
    let mut cluster = balanced();
    inject(&mut cluster, lose_packets, &[3], 4 * PERIOD);
    assert_eq!(cluster.leader.settling(cluster.now).reasons, [""; 0]);
    cluster.run_seconds(4);
    assert!(cluster.leader.settling(cluster.now).reasons[0].starts_with("s3 keeps failing"));
}
