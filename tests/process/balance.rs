//! Balancing by role, and by the bytes that are read.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::PlacementClient;
use quorate_client::placement::RegionInfo;
use quorate_proto::StoreId;
use quorate_test_support::{Cluster, ClusterShape, eventually};

use crate::{retried, run_cli};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn regions(placement: &PlacementClient) -> Result<Vec<RegionInfo>, String> {
    let (from, to) = (Bytes::new(), Bytes::from_static(b"z"));
    placement.scan_regions(from, to, 100).await.map_err(|error| error.to_string())
}

/// Waits until these stores have these numbers of replicas.
pub(crate) async fn await_replicas<const N: usize>(
    cluster: &Cluster,
    wanted: [(StoreId, usize); N],
) {
    let placement = cluster.placement().await;
    eventually("the stores have their shares", TIMEOUT, || async {
        let regions = regions(&placement).await?;
        let count = |store| regions.iter().filter(|it| it.region.peer_on(store).is_some()).count();
        let found = wanted.map(|(store, _)| (store, count(store)));
        if found == wanted { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_analytics_store_takes_half_of_the_learners() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    run_cli(&cluster, "region split b c d").with_code(0);
    let rules = "placement.rules=1 learner where tier=analytics; 3 voters where tier!=analytics";
    cluster.quorate(&["settings", "set", rules]).with_code(0);
    let first = cluster.join_store(&["--labels=tier=analytics"]);
    await_replicas(&cluster, [(first, 4)]).await;
    let second = cluster.join_store(&["--labels=tier=analytics"]);
    await_replicas(&cluster, [(first, 2), (second, 2)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn few_reads_of_large_values_are_spread() {
    let cluster = Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let (client, placement) = (cluster.client().await, cluster.placement().await);
    let key = |number: u32| format!("image/{}", number % 9);
    for number in 0..9 {
        retried("a value is written", TIMEOUT, || client.put(key(number), vec![7; 128 << 10]))
            .await;
    }
    // By their number alone, the reads have a load of at most 12.5.
    run_cli(&cluster, "settings set hot.split_load=200 hot.split_after_ms=5s").with_code(0);
    let reading = async {
        for number in 0..u32::MAX {
            // A failed read only lowers the load.
            let _ = client.get(key(number)).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let spread = eventually("several stores serve the reads", TIMEOUT, || async {
        let regions = regions(&placement).await?;
        let stores: BTreeSet<_> = regions.iter().filter_map(|it| Some(it.leader?.store)).collect();
        if stores.len() > 1 { Ok(()) } else { Err(format!("{regions:?}")) }
    });
    tokio::select! {
        () = spread => {}
        () = reading => panic!("the reads have ended"),
    }
}
