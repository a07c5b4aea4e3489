//! A hot range is split by load and spread over the stores, also new ones, and merged once the load
//! has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_client::placement::RegionInfo;
use quorate_client::{Client, PlacementClient};
use quorate_test_support::{Cluster, ClusterShape, eventually};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

use crate::{retried, run_cli};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Reads at most 100 random keys per second. All readers together stay below the merge checker's
/// `MAX_SOURCE_LOAD`, so the test exercises that checker's lower load limit, a quarter of
/// `hot.split_load`.
async fn read(client: Client, seed: u64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    loop {
        let key = |_| Bytes::from(format!("hot/{:04}", rng.random_range(0..10_000)));
        let keys: Vec<Bytes> = (0..4).map(key).collect();
        // A failed read only lowers the load.
        let _ = client.batch_get(keys).await;
        tokio::time::sleep(Duration::from_millis(40)).await;
    }
}

/// Writes at most 100 random keys per second.
async fn write(client: Client, seed: u64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    loop {
        // A failed write only lowers the load.
        let _ = client.put(format!("hot/{:04}", rng.random_range(0..10_000)), "value").await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn parts(placement: &PlacementClient) -> Result<Vec<RegionInfo>, String> {
    let (from, to) = (Bytes::from_static(b"hot/"), Bytes::from_static(b"hot0"));
    placement.scan_regions(from, to, 100).await.map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_range_is_split_spread_and_merged_afterwards() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let placement = cluster.placement().await;
    // Disable merges for now, so that a pause of the readers on a busy machine cannot fail the
    // test.
    for setting in
        ["hot.split_load=12", "hot.split_after_ms=1s", "merge.min_age_ms=0", "merge.at_once=0"]
    {
        run_cli(&cluster, &format!("settings set {setting}")).with_code(0);
    }
    let (client, mut readers) = (cluster.client().await, JoinSet::new());
    for seed in 0..4 {
        readers.spawn(read(client.clone(), seed));
    }
    eventually("every store leads a region of the hot range", TIMEOUT, || async {
        let parts = parts(&placement).await?;
        let stores: BTreeSet<_> = parts.iter().filter_map(|it| Some(it.leader?.store)).collect();
        if stores.len() == 3 { Ok(()) } else { Err(format!("{parts:?}")) }
    })
    .await;
    eventually("the split appears in events and metrics", TIMEOUT, || async {
        let events = run_cli(&cluster, "events -o plain").stdout;
        if !events.contains("was split by load into") {
            return Err(events);
        }
        let leader = &cluster.placements[cluster.placement_leader().await];
        let page = leader.page("/metrics").map_err(|error| error.to_string())?.body;
        let is_exported = page.contains("quorate_placement_load_splits{outcome=\"split\"}");
        let is_counted = page.contains("quorate_placement_events_total{kind=\"load-split\"}");
        if is_exported && is_counted { Ok(()) } else { Err(page) }
    })
    .await;

    let leader = cluster.placement_leader().await;
    cluster.placements[leader].kill();
    eventually("the new placement leader does not merge the parts", TIMEOUT, || async {
        let mut decisions = String::new();
        for part in parts(&placement).await? {
            let explained = placement.explain_region(part.region.id).await;
            decisions += &format!("{:?}", explained.map_err(|error| error.to_string())?.decisions);
        }
        if decisions.contains("it is small, but together with") { Ok(()) } else { Err(decisions) }
    })
    .await;

    readers.shutdown().await;
    let merge = vec![("merge.at_once".to_owned(), "8".to_owned())];
    retried("merges are allowed", TIMEOUT, || placement.change_settings(merge.clone())).await;
    eventually("the parts are merged", TIMEOUT, || async {
        let parts = parts(&placement).await?;
        if parts.len() == 1 { Ok(()) } else { Err(format!("{parts:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_stores_take_their_share_of_the_writes_to_one_region() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let placement = cluster.placement().await;
    // Only the load may move replicas.
    for setting in ["hot.split_load=12", "hot.split_after_ms=1s", "schedule.paused=balance-region"]
    {
        run_cli(&cluster, &format!("settings set {setting}")).with_code(0);
    }
    let (client, mut writers) = (cluster.client().await, JoinSet::new());
    for seed in 0..8 {
        writers.spawn(write(client.clone(), seed));
    }
    for _ in 0..2 {
        cluster.join_store(&[]);
    }
    eventually("five stores each have about three fifths of the keys", TIMEOUT, || async {
        let mut percents: BTreeMap<_, usize> = BTreeMap::new();
        for part in parts(&placement).await? {
            let keys = (0..100).map(|percent| format!("hot/{percent:02}50"));
            let percent = keys.filter(|key| part.region.range.contains(key.as_bytes())).count();
            for peer in &part.region.peers {
                *percents.entry(peer.store).or_default() += percent;
            }
        }
        let is_even = percents.len() == 5 && percents.values().all(|percent| *percent <= 78);
        if is_even { Ok(()) } else { Err(format!("{percents:?}")) }
    })
    .await;
}
