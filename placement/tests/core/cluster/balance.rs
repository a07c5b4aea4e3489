//! Tests that schedulers, checkers and membership changes together balance a cluster and then stop.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use quorate_placement::core::changes::operators::{Operator, OperatorGoal};
use quorate_placement::core::cluster::stores::{PersistedStoreState, StoreState};
use quorate_placement::core::leader::Leader;
use quorate_proto::{RegionId, StoreId, Term};

use super::Cluster;
use super::stores::{remove, state};

/// Returns each store's replica and leader counts, excluding the sentinel (the empty last region).
fn counts(cluster: &Cluster) -> BTreeMap<u64, (usize, usize)> {
    let stores = cluster.machine.state.stores().values();
    let active_stores = stores.filter(|store| store.persisted_state == PersistedStoreState::Active);
    let mut counts: BTreeMap<u64, (usize, usize)> =
        active_stores.map(|store| (store.id.0, (0, 0))).collect();
    let last = *cluster.regions.last_key_value().unwrap().0;
    for hosted in cluster.regions.values().filter(|hosted| hosted.region.id != last) {
        for peer in &hosted.region.peers {
            counts.entry(peer.store.0).or_default().0 += 1;
        }
        counts.entry(hosted.leader.0).or_default().1 += 1;
    }
    counts
}

/// Returns (max - min) / mean for the replica counts and for the leader counts.
fn skews(cluster: &Cluster) -> (f64, f64) {
    let counts = counts(cluster);
    let skew = |values: Vec<usize>| {
        let mean = values.iter().sum::<usize>() as f64 / values.len() as f64;
        (values.iter().max().unwrap() - values.iter().min().unwrap()) as f64 / mean
    };
    let replicas = counts.values().map(|count| count.0).collect();
    (skew(replicas), skew(counts.values().map(|count| count.1).collect()))
}

fn assert_balanced_and_stable(cluster: &mut Cluster) {
    let (replicas, leaders) = skews(cluster);
    assert!(replicas <= 0.10 && leaders <= 0.10, "{:?}", counts(cluster));
    let done = cluster.executed.len();
    cluster.run_seconds(300);
    assert_eq!(cluster.executed.len(), done, "{:?}", &cluster.executed[done..]);
    assert_eq!(cluster.leader.operators().iter().count(), 0);
}

#[test]
fn a_fourth_store_gets_its_share_of_two_hundred_regions() {
    let mut cluster = Cluster::new(3, 200);
    cluster.set("schedule.paused", "");
    cluster.run_seconds(20);
    assert_eq!(cluster.executed.len(), 0);
    let new = cluster.join(4);
    cluster.run_seconds(240);
    assert_balanced_and_stable(&mut cluster);
    let adds = cluster.executed.iter().filter(|step| step.contains("add")).count();
    assert!(counts(&cluster)[&new].0 >= 140 && adds <= 150, "{adds} replicas were copied");
    let moves = cluster
        .leader
        .schedulers()
        .list()
        .iter()
        .find(|scheduler| scheduler.name == "balance-region");
    assert_eq!(moves.unwrap().operators_started, adds as u64);
    let transfers = cluster.executed.iter().filter(|step| step.contains("leader")).count();
    assert!(transfers <= 120, "{transfers} transfers, but the optimum is 50");
    let (last, _) = cluster.regions.last_key_value().unwrap();
    assert_eq!(cluster.voters(*last), [1, 2, 3], "the sentinel region must not move");
}

#[test]
fn balancing_continues_across_failovers() {
    let mut cluster = Cluster::new(4, 60);
    cluster.set("schedule.paused", "");
    for _ in 0..6 {
        cluster.run_seconds(3);
        cluster.failover();
    }
    cluster.run_seconds(120);
    assert_balanced_and_stable(&mut cluster);
    let adds = cluster.executed.iter().filter(|step| step.contains("add")).count();
    assert!(adds <= 47, "{adds} replicas were copied, but the optimum is 45");
}

#[test]
fn replicas_of_a_leaving_store_are_spread_over_the_others() {
    let mut cluster = Cluster::new(5, 80);
    cluster.set("schedule.paused", "");
    cluster.run_seconds(150);
    assert_balanced_and_stable(&mut cluster);
    let before = cluster.executed.len();
    let hosted = counts(&cluster)[&2].0 as u64;
    let last = *cluster.regions.last_key_value().unwrap().0;
    let sentinel = u64::from(cluster.voters(last).contains(&2));
    assert_eq!(remove(&mut cluster, 2, false, false), Ok(hosted + sentinel));
    cluster.run_seconds(150);
    assert_eq!(state(&cluster, 2), StoreState::Left);
    assert_balanced_and_stable(&mut cluster);
    assert!(!counts(&cluster).contains_key(&2));
    // No replica moved to the removed store, and barely more replicas were copied than that store
    // hosted.
    let adds = cluster.executed[before..].iter().filter(|step| step.contains("add"));
    assert!(adds.clone().all(|step| !step.ends_with("add s2")));
    assert!(adds.count() as u64 <= hosted + sentinel + 12);
    let known = &cluster.machine.state.stores()[&StoreId(2)];
    assert_eq!(known.persisted_state, PersistedStoreState::Left);
}

/// Returns three stores whose regions have the given leaders. Store 1 leads the sentinel region.
fn led_by(leaders: &[u64]) -> Cluster {
    let mut cluster = Cluster::new(3, leaders.len() as u64);
    for (hosted, leader) in cluster.regions.values_mut().zip(leaders.iter().chain([&1])) {
        (hosted.leader, hosted.term) = (StoreId(*leader), 7);
    }
    cluster.report_all(true);
    cluster.set("schedule.paused", "");
    cluster
}

/// Returns the leader counts of the stores, in ascending order.
fn leaders(cluster: &Cluster) -> Vec<usize> {
    let mut leaders: Vec<usize> = counts(cluster).values().map(|count| count.1).collect();
    leaders.sort_unstable();
    leaders
}

/// Advances time without any reports, and returns the stores that have scheduling commands waiting.
fn stores_with_orders(cluster: &mut Cluster, millis: u64) -> Vec<StoreId> {
    cluster.now = cluster.now + Duration::from_millis(millis);
    cluster.leader.tick(&cluster.machine.state, cluster.now).into_iter().collect()
}

#[test]
fn a_hundred_leaders_on_one_store_are_balanced_quickly_and_then_stop_moving() {
    let mut cluster = led_by(&[1; 100]);
    cluster.run_seconds(5);
    assert_eq!(leaders(&cluster), [33, 33, 34]);
    assert_eq!(cluster.executed.len(), 66, "no leader may move twice");
    let (_, sentinel) = cluster.regions.last_key_value().unwrap();
    assert_eq!(sentinel.leader, StoreId(1), "the sentinel region must keep its leader");
    assert_balanced_and_stable(&mut cluster);
}

#[test]
fn no_leader_moves_to_a_store_that_has_not_reported() {
    let mut cluster = led_by(&[1; 6]);
    // The new placement leader has a report from only one store.
    cluster.leader = Leader::new(Term(2), &cluster.machine.state, cluster.now);
    cluster.report_led(1, true);
    for _ in 0..10 {
        assert_eq!(stores_with_orders(&mut cluster, 500), []);
        cluster.report_led(1, false);
    }
    cluster.report_led(2, true);
    assert_eq!(stores_with_orders(&mut cluster, 500), [StoreId(1)]);
    let to_second = |operator: &Operator| matches!(operator.goal, OperatorGoal::TransferLeader { to, .. } if to == StoreId(2));
    assert!(cluster.leader.operators().iter().all(to_second), "store 3 has not reported");
}

#[test]
fn silent_and_stopping_stores_get_no_leaders() {
    let mut cluster = led_by(&[1; 30]);
    cluster.stores.get_mut(&3).unwrap().stopping = true;
    cluster.report_led(3, true);
    // Store 2 stays silent for longer than the others.
    cluster.now = cluster.now + Duration::from_secs(25);
    cluster.report_led(1, true);
    assert_eq!(stores_with_orders(&mut cluster, 1_000), []);
    cluster.report_led(2, true);
    assert_eq!(stores_with_orders(&mut cluster, 1_000), [StoreId(1)]);
}

#[test]
fn a_lagging_peer_receives_no_leadership() {
    let mut cluster = led_by(&[1; 6]);
    let led: Vec<RegionId> = cluster.regions.keys().copied().collect();
    let mut report = cluster.make_report(1, &led, true, Vec::new());
    for info in &mut report.regions {
        info.pending = vec![info.region.peer_on(StoreId(2)).unwrap().id];
        info.down = vec![info.region.peer_on(StoreId(3)).unwrap().id];
    }
    cluster.deliver_report(report);
    assert_eq!(stores_with_orders(&mut cluster, 500), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn any_leader_distribution_converges(
        led in proptest::collection::vec(1u64..=3, 1..300),
    ) {
        let mut cluster = led_by(&led);
        let tolerated = (led.len() as f64 / 3.0 * 0.04) as usize;
        cluster.run_seconds(15);
        let counts = leaders(&cluster);
        prop_assert!(counts[2] - counts[0] <= tolerated.max(1), "{counts:?}");
        let moves = cluster.executed.len();
        prop_assert!(moves <= led.len(), "no leader may move twice");
        cluster.run_seconds(30);
        prop_assert_eq!(cluster.executed.len(), moves, "scheduling did not converge");
    }
}

#[test]
fn voters_and_learners_are_each_shared_with_new_stores() {
    let mut cluster = Cluster::settled(4, 24);
    cluster.set("placement.rules", "3 voters; 1 learner");
    cluster.run_seconds(30);
    for store in 5..=8 {
        cluster.join(store);
    }
    cluster.set("schedule.paused", "");
    cluster.run_seconds(120);
    for &store in cluster.stores.keys() {
        let regions = || cluster.regions.keys().take(24);
        let voters = regions().filter(|id| cluster.voters(**id).contains(&store)).count();
        let learners = regions().filter(|id| cluster.learners(**id).contains(&store)).count();
        assert_eq!((voters, learners), (9, 3), "s{store}");
    }
    assert_balanced_and_stable(&mut cluster);
}
