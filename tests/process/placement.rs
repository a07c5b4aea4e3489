//! Placement leader failover: timestamps keep increasing, and routes are available at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{PlacementClient, PlacementOptions, Timestamp};
use quorate_test_support::{Cluster, ClusterShape, eventually, key_prefixes};

use tokio::task::JoinHandle;

use crate::{RECOVERY_TIMEOUT, retried};

/// A timestamp with the times of its request and response.
struct IssuedTimestamp {
    requested: Instant,
    received: Instant,
    timestamp: Timestamp,
}

/// Clients that request timestamps until stopped.
pub(crate) struct TimestampLoad {
    clients: Vec<JoinHandle<Vec<IssuedTimestamp>>>,
    stop: Arc<AtomicBool>,
    issued: Arc<AtomicUsize>,
}

impl TimestampLoad {
    pub(crate) async fn start(cluster: &Cluster, clients: usize) -> TimestampLoad {
        let mut timestamp_load =
            TimestampLoad { clients: Vec::new(), stop: Arc::default(), issued: Arc::default() };
        for _ in 0..clients {
            let client = cluster.placement().await;
            let (stop, issued) =
                (Arc::clone(&timestamp_load.stop), Arc::clone(&timestamp_load.issued));
            timestamp_load.clients.push(tokio::spawn(request_timestamps(client, stop, issued)));
        }
        timestamp_load
    }

    /// Waits for 20 more timestamps, so that every phase of a test is covered.
    pub(crate) async fn await_progress(&self, when: &str) {
        let enough = self.issued.load(Ordering::Relaxed) + 20;
        eventually(&format!("timestamps are issued {when}"), RECOVERY_TIMEOUT, || async {
            let issued = self.issued.load(Ordering::Relaxed);
            if issued >= enough { Ok(()) } else { Err(format!("{issued} of {enough}")) }
        })
        .await;
    }

    /// Stops the clients and checks that their timestamps are unique and ordered.
    pub(crate) async fn check(self) {
        self.stop.store(true, Ordering::Relaxed);
        let mut issued = Vec::new();
        for client in self.clients {
            issued.extend(client.await.unwrap());
        }
        println!("{} timestamps", issued.len());
        check_order(issued);
    }
}

/// Requests timestamps until stopped, ignoring failures.
async fn request_timestamps(
    client: PlacementClient,
    stop: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
) -> Vec<IssuedTimestamp> {
    let mut issued = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let requested = Instant::now();
        if let Ok(timestamp) = client.timestamp().await {
            issued.push(IssuedTimestamp { requested, received: Instant::now(), timestamp });
            count.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    issued
}

/// Asserts that timestamps are unique and consistent with real-time order.
fn check_order(mut issued: Vec<IssuedTimestamp>) {
    let mut all: Vec<Timestamp> = issued.iter().map(|entry| entry.timestamp).collect();
    all.sort_unstable();
    assert!(all.windows(2).all(|pair| pair[0] < pair[1]), "a timestamp was issued twice");
    issued.sort_unstable_by_key(|entry| entry.requested);
    let mut ended: Vec<(Instant, Timestamp)> =
        issued.iter().map(|entry| (entry.received, entry.timestamp)).collect();
    ended.sort_unstable();
    let (mut latest, mut ended) = (None, ended.into_iter().peekable());
    for entry in &issued {
        while let Some((_, timestamp)) = ended.next_if(|(received, _)| *received < entry.requested)
        {
            latest = latest.max(Some(timestamp));
        }
        assert!(Some(entry.timestamp) > latest, "{:?} is not above {latest:?}", entry.timestamp);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_and_routes_survive_leader_kills() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let before = cluster.split_and_spread_leaders().await;
    let timestamp_load = TimestampLoad::start(&cluster, 3).await;
    let long_lived_client = cluster.placement().await;
    retried("timestamps are issued", RECOVERY_TIMEOUT, || long_lived_client.timestamp()).await;
    for _ in 0..2 {
        let leader = cluster.placement_leader().await;
        let last = long_lived_client.timestamp().await.unwrap();
        cluster.placements[leader].kill();
        let killed = Instant::now();
        // A new client with no cached routes, so that the new leader must respond.
        let options =
            PlacementOptions { deadline: RECOVERY_TIMEOUT, ..PlacementOptions::default() };
        let fresh = PlacementClient::connect(&cluster.placement_addresses(), options).await;
        let fresh = fresh.unwrap();
        for letter in key_prefixes() {
            // Routes are available at once, but may predate the last splits, which are persisted
            // asynchronously. A store corrects such a route with `EpochNotMatch`.
            let info = fresh.get_region(Bytes::copy_from_slice(&[letter])).await.unwrap();
            assert!(info.region.range.contains(&[letter]));
            let region_leader =
                info.leader.unwrap_or_else(|| panic!("{} has no known leader", info.region.id));
            assert_eq!(info.region.peers.len(), 3);
            // Leaders may move meanwhile, but only to a known store.
            assert!(before.values().any(|store| *store == region_leader.store));
        }
        for letter in key_prefixes() {
            eventually("placement's route reflects the split", RECOVERY_TIMEOUT, || async {
                let info = fresh.get_region(Bytes::copy_from_slice(&[letter])).await;
                let info = info.map_err(|error| error.to_string())?;
                let start = info.region.range.start.first().copied();
                let is_split = start == (letter > b'a').then_some(letter);
                is_split.then_some(()).ok_or_else(|| format!("{} is not split yet", info.region.id))
            })
            .await;
        }
        println!("routes {:?} after kill -9 of placement-{}", killed.elapsed(), leader + 1);
        let next = fresh.timestamp().await.unwrap();
        assert!(next > last, "{next:?} is not above the earlier timestamp {last:?}");
        let client = cluster.client().await;
        client.put(format!("a/{leader}"), "through the new leader").await.unwrap();
        cluster.placements[leader].start();
        cluster.wait_healthy().await;
        timestamp_load.await_progress("through the new leader").await;
    }
    timestamp_load.check().await;
}
