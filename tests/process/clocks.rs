//! Tests a wall clock that jumps ahead and is corrected while the cluster serves requests.

use std::time::Duration;

use quorate_proto::wire::kvrpcpb;
use quorate_tests::process::tikv::TikvConnection;
use quorate_tests::process::{Cluster, ClusterShape, WallClock, eventually};

use crate::RECOVERY_TIMEOUT;
use crate::conditions::{await_event, metric};
use crate::placement::TimestampLoad;

const HOUR: Duration = Duration::from_secs(3_600);

/// Checks that each replica serves a stale read with a two-second bound locally.
async fn replicas_serve(cluster: &Cluster, when: &str) {
    let client = cluster.client().await;
    client.put("k", when.to_owned()).await.unwrap();
    for (node, id) in cluster.stores.iter().zip(cluster.store_ids()) {
        eventually(
            &format!("{} serves stale reads ({when})", node.name),
            RECOVERY_TIMEOUT,
            || async {
                let region = client.locate("k").await.map_err(|error| error.to_string())?.region;
                let context = kvrpcpb::Context {
                    region_id: region.id.0,
                    region_epoch: Some(region.epoch.into()),
                    peer: region.peer_on(id).copied().map(Into::into),
                    stale_read: true,
                    stale_ms: 2_000,
                    ..Default::default()
                };
                let key = "k".into();
                let request =
                    kvrpcpb::RawGetRequest { context: Some(context), key, ..Default::default() };
                let mut store = TikvConnection::connect(&node.address)
                    .await
                    .map_err(|error| error.to_string())?;
                let response = store.kv::<_, kvrpcpb::RawGetResponse>("RawGet", request).await;
                let response = response.map_err(|error| error.to_string())?;
                match response.region_error {
                    None => Ok(()),
                    Some(error) => Err(format!("{error:?}")),
                }
            },
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_stay_monotonic_when_a_fast_wall_clock_is_corrected() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let clock = match WallClock::new(cluster.home()) {
        Ok(clock) => clock,
        Err(error) => return crate::skip(error),
    };
    // Give one member the fake clock, and later make it the leader.
    let skewed_member = (cluster.placement_leader().await + 1) % 3;
    clock.install(&mut cluster.placements[skewed_member]);
    cluster.placements[skewed_member].kill();
    cluster.placements[skewed_member].start();
    cluster.wait_healthy().await;
    let timestamp_load = TimestampLoad::start(&cluster, 2).await;
    let placement = cluster.placement().await;
    let before_skew = placement.timestamp().await.unwrap();
    clock.set_ahead(HOUR).unwrap();
    placement.transfer_placement_leader(skewed_member as u64 + 1).await.unwrap();
    let ahead = eventually("time is an hour ahead", RECOVERY_TIMEOUT, || async {
        let now = placement.timestamp().await.map_err(|error| error.to_string())?;
        let ahead = now.physical_ms - before_skew.physical_ms;
        if ahead >= 3_500_000 { Ok(now) } else { Err(format!("{ahead} ms")) }
    })
    .await;
    timestamp_load.await_progress("with a clock an hour ahead").await;
    replicas_serve(&cluster, "an hour ahead").await;

    let name = cluster.placements[skewed_member].name.clone();
    await_event(&cluster, "clock-jumped", &[&name, "ahead by 3600 s"]).await;

    // Correct the clock by an hour. Timestamps must not go back.
    clock.set_ahead(Duration::ZERO).unwrap();
    let after = placement.timestamp().await.unwrap();
    assert!(after > ahead, "timestamp {after:?} is not after {ahead:?}");
    timestamp_load.await_progress("after the clock is corrected").await;
    replicas_serve(&cluster, "corrected").await;
    await_event(&cluster, "clock-jumped", &[&name, "back by 3600 s"]).await;
    assert_eq!(metric(&cluster.placements[skewed_member], "quorate_clock_jumps_total"), 2);
    assert_eq!(metric(&cluster.stores[0], "quorate_clock_jumps_total"), 0);
    // Restart a store and change the leader, so that processes that never saw the wrong clock
    // take over.
    cluster.stores[0].kill();
    cluster.stores[0].start();
    cluster.placements[skewed_member].kill();
    eventually("another member leads", RECOVERY_TIMEOUT, || async {
        let now = placement.timestamp().await.map_err(|error| error.to_string())?;
        if now > after { Ok(()) } else { Err(format!("{now:?} is not after {after:?}")) }
    })
    .await;
    cluster.placements[skewed_member].start();
    cluster.wait_healthy().await;
    replicas_serve(&cluster, "another leader").await;
    timestamp_load.await_progress("from another leader").await;
    timestamp_load.check().await;
}
