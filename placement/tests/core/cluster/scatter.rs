//! Tests of scattering regions at a client's request. A request names a *group*: the set of regions
//! to spread evenly over the stores.

use std::ops::Range;

use quorate_placement::core::changes::operators::OperatorOutcome;
use quorate_placement::core::scheduling::schedulers::scatter::{DEADLINE, ScatterStatus};
use quorate_proto::{RegionId, StoreId};

use super::Cluster;

/// Regions 100 and up, all on stores 1 to 3 and led by store 1, as after a split.
fn after_split(stores: u64, regions: u64) -> Cluster {
    let mut cluster = Cluster::new(stores, regions);
    for hosted in cluster.regions.values_mut() {
        (hosted.leader, hosted.term) = (StoreId(1), hosted.term + 1);
    }
    cluster.run_seconds(2);
    cluster
}

fn request(cluster: &mut Cluster, ids: Range<u64>, group: &str) {
    ids.for_each(|id| assert!(cluster.leader.scatter(RegionId(id), group, cluster.now)));
}

fn status(cluster: &Cluster, id: u64) -> ScatterStatus {
    cluster.leader.schedulers().scatter.status(RegionId(id)).unwrap()
}

/// Requests that the regions be scattered, and runs until all of them are.
fn scatter(cluster: &mut Cluster, ids: Range<u64>, group: &str) {
    request(cluster, ids.clone(), group);
    for _ in 0..3_000 {
        if ids.clone().all(|id| status(cluster, id) == ScatterStatus::Ended(OperatorOutcome::Done))
        {
            assert_eq!(cluster.leader.operators().iter().count(), 0);
            return;
        }
        cluster.tick();
    }
    panic!("not scattered: {:?}", cluster.executed);
}

/// Returns each store's voter count and leader count among these regions.
fn counts(cluster: &Cluster, ids: Range<u64>) -> (Vec<usize>, Vec<usize>) {
    let count = |predicate: &dyn Fn(RegionId, u64) -> bool| {
        let count_on =
            |store: &u64| ids.clone().filter(|id| predicate(RegionId(*id), *store)).count();
        cluster.stores.keys().map(count_on).collect()
    };
    let voters = count(&|region, store| cluster.voters(region).contains(&store));
    (voters, count(&|region, store| cluster.regions[&region].leader.0 == store))
}

#[track_caller]
fn assert_spread(cluster: &Cluster, ids: Range<u64>) {
    let (voters, leaders) = counts(cluster, ids);
    let spread = |counts: &[usize]| counts.iter().max().unwrap() - counts.iter().min().unwrap();
    assert!(spread(&voters) <= 1 && spread(&leaders) <= 2, "{voters:?} {leaders:?}");
}

#[test]
fn scatter_spreads_its_group_and_moves_no_other_region() {
    let mut cluster = after_split(6, 40);
    scatter(&mut cluster, 100..130, "t1");
    assert_spread(&cluster, 100..130);
    assert_eq!(counts(&cluster, 130..140), (vec![10, 10, 10, 0, 0, 0], vec![10, 0, 0, 0, 0, 0]));
    let decisions = cluster.decisions(RegionId(100)).join("\n");
    assert!(decisions.contains("in group \"t1\", s3 has 20 replicas, s5 has 10"), "{decisions}");
    assert!(decisions.ends_with("scatter-region: no allowed move spreads group \"t1\" further"));

    // Another group is spread on its own, one request at a time as the Go client sends them.
    (130..140).for_each(|id| scatter(&mut cluster, id..id + 1, "t2"));
    assert_spread(&cluster, 130..140);
}

#[test]
fn scattering_a_balanced_group_moves_nothing() {
    let mut cluster = after_split(3, 9);
    scatter(&mut cluster, 100..109, "");
    assert_eq!(counts(&cluster, 100..109).1, [3, 3, 3]);
    assert_eq!(cluster.executed.len(), 6, "{:?}", cluster.executed);
    scatter(&mut cluster, 100..109, "");
    assert_eq!(cluster.executed.len(), 6);
}

#[test]
fn a_dead_or_full_store_gets_nothing_and_delays_nothing() {
    let mut cluster = after_split(5, 6);
    cluster.stores.get_mut(&4).unwrap().full = true;
    cluster.stores.get_mut(&5).unwrap().dead = true;
    cluster.run_seconds(30);
    scatter(&mut cluster, 100..106, "");
    assert_eq!(counts(&cluster, 100..106), (vec![6, 6, 6, 0, 0], vec![2, 2, 2, 0, 0]));

    let mut cluster = after_split(4, 6);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(30);
    scatter(&mut cluster, 100..106, "");
    assert_eq!(counts(&cluster, 100..106), (vec![6, 6, 6, 0], vec![3, 3, 0, 0]));
}

#[test]
fn a_scatter_can_be_cancelled_and_has_a_deadline() {
    let mut cluster = after_split(4, 8);
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    assert!(!cluster.leader.scatter(RegionId(999), "", cluster.now));
    request(&mut cluster, 100..108, "");
    cluster.run_until("r100 add s4");
    let operator = cluster.leader.operators().of(RegionId(100)).unwrap().id;
    cluster.leader.cancel(operator, cluster.now).unwrap();
    cluster.run_seconds(20);
    assert_eq!(status(&cluster, 100), ScatterStatus::Ended(OperatorOutcome::Cancelled));
    assert_eq!(cluster.executed.iter().filter(|step| *step == "r100 add s4").count(), 1);
    assert_eq!(status(&cluster, 101), ScatterStatus::Running);
    cluster.run_seconds(DEADLINE.as_secs());
    let scatter = &cluster.leader.schedulers().scatter;
    assert!((100..108).all(|id| scatter.status(RegionId(id)) != Some(ScatterStatus::Running)));
}
