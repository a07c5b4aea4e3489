//! Tests that the checkers leave unchanged regions alone, and still notice every need at once.

use quorate_placement::core::leader::{REGIONS_PER_ROUND, SCHEDULE_INTERVAL};
use quorate_proto::RegionId;

use super::Cluster;

/// The sweep needs half a minute for these.
const REGIONS: u64 = 1_500;

fn at_rest(stores: u64) -> Cluster {
    let mut cluster = Cluster::new(stores, REGIONS);
    cluster.reports_only_changes = true;
    cluster.set("merge.min_age_ms", "20000");
    cluster.set("store.suspect_ms", "10000");
    cluster.set("store.down_ms", "20000");
    for region in cluster.regions.values_mut() {
        (region.bytes, region.is_quiescent) = (90 << 20, true);
    }
    cluster.run_seconds(3);
    cluster
}

fn checks_in(cluster: &mut Cluster, seconds: u64) -> u64 {
    let before = cluster.leader.checkers().checked_regions;
    cluster.run_seconds(seconds);
    cluster.leader.checkers().checked_regions - before
}

fn resize(cluster: &mut Cluster, region: u64, mib: u64) {
    cluster.regions.get_mut(&RegionId(region)).unwrap().bytes = mib << 20;
}

#[test]
fn a_cluster_at_rest_is_only_swept_and_a_setting_starts_one_pass() {
    let mut cluster = at_rest(3);
    assert!((30..80).contains(&checks_in(&mut cluster, 1)));
    cluster.set("merge.max_keys", "1000");
    assert!((REGIONS..REGIONS + 200).contains(&checks_in(&mut cluster, 2)));
    assert_eq!(cluster.leader.settling(cluster.now).reasons, [""; 0]);
}

#[test]
fn small_regions_wait_for_their_age_without_checks_and_then_merge() {
    let mut cluster = at_rest(3);
    (1_000..1_100).for_each(|region| resize(&mut cluster, region, 1));
    cluster.run_seconds(2);
    assert!(checks_in(&mut cluster, 12) < 1_000);
    assert_eq!(cluster.executed, [""; 0]);
    cluster.run_seconds(5);
    assert!(!cluster.executed.is_empty());
}

#[test]
fn a_region_merges_into_a_neighbour_that_has_shrunk() {
    let mut cluster = at_rest(3);
    resize(&mut cluster, 1_590, 1);
    cluster.run_seconds(20);
    assert_eq!(cluster.executed, [""; 0]);
    resize(&mut cluster, 1_591, 30);
    cluster.run_seconds(2);
    assert!(cluster.executed.iter().any(|step| step.contains("r1590")), "{:?}", cluster.executed);
}

#[test]
fn a_lost_store_is_replaced_although_its_quiescent_regions_are_not_reported() {
    let mut cluster = at_rest(4);
    for region in cluster.regions.values_mut() {
        (region.leader, region.term) = (region.region.peers[0].store, region.term + 1);
    }
    cluster.run_seconds(2);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(22);
    let is_noticed = |region: &RegionId| !cluster.decisions(*region).is_empty();
    let noticed = cluster.regions.keys().filter(|it| is_noticed(it)).count();
    assert!(noticed > 500, "{noticed}");
}

#[test]
fn a_long_round_is_cut_into_steps() {
    let mut cluster = Cluster::new(3, 2 * REGIONS_PER_ROUND as u64);
    let (mut checked, now) = (vec![0], cluster.now + SCHEDULE_INTERVAL);
    while checked.len() == 1 || cluster.leader.has_steps_left() {
        cluster.leader.tick(&cluster.machine.state, now);
        checked.push(cluster.leader.checkers().checked_regions);
    }
    assert_eq!(checked.last(), Some(&(REGIONS_PER_ROUND as u64)));
    assert!(checked.windows(2).all(|it| it[1] - it[0] <= 400), "{checked:?}");
}
