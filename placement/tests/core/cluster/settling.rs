//! Tests that placement reports a cluster as settled exactly if it leaves the cluster alone.

use quorate_placement::core::leader::REGIONS_PER_ROUND;

use super::Cluster;

fn reasons(cluster: &Cluster) -> String {
    cluster.leader.settling(cluster.now).reasons.join("; ")
}

/// Waits as `status --wait-settled` does. Returns the reasons that were given meanwhile.
#[track_caller]
fn wait(cluster: &mut Cluster) -> String {
    let mut seen = std::collections::BTreeSet::new();
    for tick in 0..20_000 {
        let settling = cluster.leader.settling(cluster.now);
        if settling.reasons.is_empty() && settling.age_ms <= tick * 100 {
            return Vec::from_iter(seen).join("\n");
        }
        seen.extend(settling.reasons);
        cluster.tick();
    }
    panic!("not settled: {}", reasons(cluster));
}

/// Like [`wait`], and checks that nothing happens afterwards.
#[track_caller]
fn settle(cluster: &mut Cluster) -> String {
    let (seen, done) = (wait(cluster), cluster.executed.len());
    for _ in 0..200 {
        cluster.run_seconds(1);
        assert_eq!(reasons(cluster), "", "{:?}", &cluster.executed[done..]);
    }
    assert_eq!(cluster.executed.len(), done);
    seen
}

fn scheduled(stores: u64, regions: u64) -> Cluster {
    let mut cluster = Cluster::new(stores, regions);
    cluster.set("schedule.paused", "");
    cluster.regions.values_mut().for_each(|region| region.bytes = 90 << 20);
    cluster.report_all(false);
    cluster
}

#[test]
fn nothing_moves_once_a_cluster_has_settled() {
    for (stores, regions) in [(3, 1), (3, 2), (4, 3), (5, 10), (7, 9), (4, 40)] {
        let mut cluster = scheduled(stores, regions);
        settle(&mut cluster);
        cluster.join(stores + 1);
        settle(&mut cluster);
        cluster.set("replicas", "5");
        assert!(settle(&mut cluster).contains("running"));
    }
}

#[test]
fn a_wait_for_a_second_learner_names_its_setting() {
    let mut cluster = scheduled(4, 1);
    cluster.set("replicas", "5");
    assert!(settle(&mut cluster).contains("awaits a partner for lifecycle.pairing_ms"));
}

#[test]
fn a_wait_for_a_store_limit_is_work() {
    let mut cluster = scheduled(4, 8);
    cluster.set("store_limit.additions", "1");
    assert!(settle(&mut cluster).contains("s4 has reached store_limit.additions"));
    assert_eq!(cluster.executed.iter().filter(|step| step.contains("add")).count(), 6);
}

#[test]
fn a_wait_for_evidence_of_load_is_work() {
    let mut cluster = scheduled(3, 9);
    settle(&mut cluster);
    // The same store leads these regions.
    cluster.writes.extend(["k000001", "k000004", "k000007"].map(|key| (key.into(), 5_000)));
    assert!(settle(&mut cluster).contains("hot-region"));
    assert!(!cluster.executed.is_empty());
}

#[test]
fn a_paused_scheduler_has_no_work() {
    let mut cluster = Cluster::new(4, 8);
    cluster.regions.values_mut().for_each(|region| region.bytes = 90 << 20);
    settle(&mut cluster);
    assert!(cluster.executed.is_empty());
}

#[test]
fn a_silent_store_is_work_until_it_is_down_even_if_it_cannot_be_replaced() {
    for stores in [3, 4] {
        let mut cluster = scheduled(stores, 4);
        cluster.set("store.down_ms", "60000");
        settle(&mut cluster);
        cluster.stores.get_mut(&2).unwrap().dead = true;
        assert!(settle(&mut cluster).contains("s2 does not respond"));
        let is_listed = cluster.regions.keys().any(|id| cluster.voters(*id).contains(&2));
        assert_eq!(is_listed, stores == 3);
    }
}

#[test]
fn a_new_leader_starts_unsettled_and_settles_over_several_rounds() {
    let mut cluster = scheduled(3, REGIONS_PER_ROUND as u64 + 1);
    wait(&mut cluster);
    cluster.failover();
    assert_eq!(reasons(&cluster), "placement has a new leader");
    wait(&mut cluster);
}
