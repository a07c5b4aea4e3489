//! Leadership moves away from a store that shuts down or is paused, and no read is stale.

use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_proto::{Peer, Region};
use quorate_test_support::tikv::{self, TikvConnection};
use quorate_test_support::{Cluster, ClusterShape, until};

use crate::membership::pause_balance;
use crate::{RECOVERY_TIMEOUT, all_prefixes, led_by, retried, running_load};

/// Timeout for a store to transfer its leaders and exit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// A time too short for an election: none can succeed within the test's `raft.vote_promise_ms`.
const BEFORE_ELECTIONS: Duration = Duration::from_secs(2);
/// The duration of a pause, longer than the leader lease and than the time for which followers
/// refuse to vote after hearing from their leader.
const PAUSE: Duration = Duration::from_secs(2);

/// Retries a put until it is acknowledged. Safe because the key has no other writer.
async fn put_until_acknowledged(client: &Client, key: &str, value: &'static str) {
    retried("a put is acknowledged", RECOVERY_TIMEOUT, || client.put(key.to_owned(), value)).await;
}

/// Builds a TiKV request context for `region`, addressed to `peer`.
pub(crate) fn context_of(region: &Region, peer: Peer) -> tikv::Context {
    let epoch = region.epoch;
    tikv::Context {
        region_id: region.id.0,
        region_epoch: Some(tikv::RegionEpoch { conf_ver: epoch.conf_ver, version: epoch.version }),
        peer: Some(tikv::Peer { id: peer.id.0, store_id: peer.store.0, role: 0 }),
        term: 0,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminated_store_transfers_its_leaders_first() {
    let shape = ClusterShape::default()
        .store_flag("--raft-election-ticks=30")
        .store_flag("--raft-vote-promise-ms=3000");
    let mut cluster = Cluster::start(shape).await;
    pause_balance(&cluster.placement().await).await;
    cluster.split_and_spread_leaders().await;
    let all = all_prefixes();
    let load = running_load(&cluster).await;
    let ids = cluster.store_ids();
    for (number, id) in ids.iter().enumerate().take(2) {
        let led = led_by(&cluster, *id).await;
        let (from, started_at) = (load.elapsed(), Instant::now());
        cluster.stores[number].terminate();
        let status = cluster.stores[number].wait_for_exit(DRAIN_TIMEOUT);
        assert_eq!(status.code(), Some(0), "{}", cluster.stores[number].log_text());
        println!("{id} with {} leaders exited after {:?}", led.len(), started_at.elapsed());
        // Leaders were transferred, not re-elected: they move faster than an election could.
        let others: Vec<_> = (0..ids.len()).filter(|other| *other != number).collect();
        let leaders = |other: &usize| cluster.stores[*other].health().unwrap()["leaders"].as_u64();
        until("the others lead all regions", BEFORE_ELECTIONS, || {
            let led: Option<u64> = others.iter().map(leaders).sum();
            // One region for each of the 12 prefixes, plus the empty region at the end of the key
            // space.
            if led == Some(13) { Ok(()) } else { Err(format!("{led:?}")) }
        });
        load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
        let to = load.elapsed();
        cluster.stores[number].start();
        cluster.wait_healthy().await;
        println!("{id} was down from {from:?} to {to:?}");
    }
    load.stop().await.check(500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_serves_no_stale_read() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    pause_balance(&cluster.placement().await).await;
    cluster.split_and_spread_leaders().await;
    let all = all_prefixes();
    let client = cluster.client().await;
    let load = running_load(&cluster).await;
    let ids = cluster.store_ids();
    let mut probed = 0;
    for (number, id) in ids.iter().enumerate().cycle().take(6) {
        if probed == 2 {
            break;
        }
        let letter = *led_by(&cluster, *id).await.first().expect("the store leads no region");
        let key = format!("{}/probe", char::from(letter));
        put_until_acknowledged(&client, &key, "old").await;
        let route = client.locate(key.clone()).await.unwrap();
        let peer = route.region.peers.iter().find(|peer| peer.store == *id).copied().unwrap();
        let context = context_of(&route.region, peer);
        let mut direct = TikvConnection::connect(&cluster.stores[number].address).await.unwrap();
        let request = tikv::RawGetRequest {
            context: Some(context),
            key: key.clone().into_bytes(),
            cf: String::new(),
        };
        let first: tikv::RawGetResponse = direct.kv("RawGet", request.clone()).await.unwrap();
        if first.region_error.is_some() {
            // An election has moved the leader in the meantime.
            continue;
        }
        assert_eq!(first.value, b"old");
        probed += 1;

        cluster.stores[number].pause();
        let paused_at = Instant::now();
        // A new leader acknowledges a write while the old one is paused.
        load.wait_for_progress(&all, 5, RECOVERY_TIMEOUT).await;
        put_until_acknowledged(&client, &key, "new").await;
        // This read waits in the old leader's socket until it resumes.
        let pending_read =
            tokio::spawn(
                async move { direct.kv::<_, tikv::RawGetResponse>("RawGet", request).await },
            );
        tokio::time::sleep(PAUSE.saturating_sub(paused_at.elapsed())).await;
        cluster.stores[number].resume();
        let response = pending_read.await.unwrap().unwrap();
        assert!(
            response.region_error.is_some() || response.value == b"new",
            "the old leader served a stale read: {response:?}"
        );
        load.wait_for_progress(&all, 10, RECOVERY_TIMEOUT).await;
        cluster.wait_healthy().await;
    }
    assert_eq!(probed, 2, "no store led a region for long enough");
    load.stop().await.check(500);
}
