//! A cluster without a quorum fails requests fast, and recovers when one store returns.

use std::time::Duration;

use quorate_client::{Client, ClientOptions, Error, ReadFrom};
use quorate_proto::StoreId;
use quorate_test_support::{Cluster, ClusterShape, eventually};

use crate::{RECOVERY_TIMEOUT, retried};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_writes_fail_fast_and_stale_reads_succeed() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    // Longer than any wait in this test, so that no error is due to the deadline.
    let options = ClientOptions { deadline: 4 * RECOVERY_TIMEOUT, ..ClientOptions::default() };
    let client = Client::connect(&cluster.placement_addresses(), options).await.unwrap();
    client.put("k", "1").await.unwrap();
    let ids = cluster.store_ids();
    // Keep the leader alive: the stale reads below need the write, which a follower may lack.
    let leader_store = client.locate("k").await.unwrap().leader.store;
    let (survivors, killed): (Vec<usize>, Vec<usize>) =
        (0..3).partition(|index| ids[*index] == leader_store);
    assert_eq!(survivors.len(), 1, "{leader_store} of {ids:?}");
    killed.iter().for_each(|index| cluster.stores[*index].kill());

    // Once the remaining store detects the lost quorum, it returns that as the reason.
    let refused = eventually("a write is refused with the reason", RECOVERY_TIMEOUT, || async {
        match client.put("k", "2").await {
            Err(error @ Error::NoQuorum { .. }) => Ok(error),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let mut killed_ids: Vec<StoreId> = killed.iter().map(|index| ids[*index]).collect();
    killed_ids.sort_unstable();
    let reason =
        format!("2 of its 3 voters are unreachable ({}, {})", killed_ids[0], killed_ids[1]);
    assert!(refused.to_string().contains(&reason), "{refused}");
    cluster
        .quorate(&["kv", "put", "k", "2"])
        .assert_fails(3, &[&reason, "start those stores again"]);
    cluster.quorate(&["kv", "get", "k"]).assert_fails(3, &[&reason]);

    // Stale reads still work.
    let output = cluster.quorate(&["kv", "get", "k", "--read", "stale:3600000"]).with_code(0);
    assert!(["1", "2"].contains(&output.stdout.trim()), "{}", output.stdout);
    let hour = ReadFrom::Stale(Duration::from_secs(3_600));
    assert!(client.with_consistency(hour).get("k").await.unwrap().is_some());

    // One more store restores the quorum.
    cluster.stores[killed[0]].start();
    retried("writes succeed again", RECOVERY_TIMEOUT, || client.put("k", "3")).await;
    assert_eq!(client.get("k").await.unwrap().as_deref(), Some(&b"3"[..]));
}
