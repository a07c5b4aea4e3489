//! The simulator's workload and history checker, on real gateways.

use quorate_test_support::{Cluster, ClusterShape, eventually};
use quorate_tests::etcd::{Activity, GrpcLoad, split_or_merge};

use crate::RECOVERY_TIMEOUT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_are_correct_while_gateways_are_killed_and_regions_split() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let placement = cluster.placement().await;
    let mut gateways = [1, 2].map(|number| cluster.start_gateway(number, &[]));
    let load = GrpcLoad::start(gateways.iter().map(|gateway| &gateway.address));
    load.wait_for(&Activity::ALL).await;
    for turn in 0..6 {
        eventually("a split", RECOVERY_TIMEOUT, || split_or_merge(&placement, turn)).await;
        if turn % 3 == 2 {
            gateways[turn / 3].kill();
            gateways[turn / 3].start();
            load.wait_for_each_gateway().await;
        }
        load.wait_for(&[Activity::Read, Activity::Write, Activity::Watch]).await;
    }
    let coverage = load.finish().await;
    assert!(coverage["resumed watches"] > 0, "{coverage:?}");
}
