//! Removes the only store of single-replica regions, under a workload whose history is verified.

use std::time::Duration;

use quorate_proto::{Role, StoreId};
use quorate_test_support::{Cluster, ClusterShape, VoterMonitor, eventually};

use crate::membership::{
    ALLOW_PROMOTIONS, BLOCK_PROMOTIONS, CHANGE_TIMEOUT, await_removal, change_settings, hold,
    pause_balance, region_of, remove_store_request, wait_for_voters_on,
};
use crate::{RECOVERY_TIMEOUT, all_prefixes, retried, running_load};

/// Returns the number of the workload's regions with a replica on `store`.
async fn replicas_on(placement: &quorate_client::PlacementClient, store: StoreId) -> usize {
    let mut left = 0;
    for letter in all_prefixes() {
        let region = region_of(placement, letter).await;
        left += usize::from(region.peer_on(store).is_some());
    }
    left
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_store_leaves_while_placement_fails_over_and_nothing_is_lost() {
    let mut cluster = Cluster::start(ClusterShape { stores: 1, ..ClusterShape::default() }).await;
    cluster.split_and_spread_leaders().await;
    let placement = cluster.placement().await;
    pause_balance(&placement).await;
    let first = cluster.store_ids()[0];
    let request = remove_store_request(first);
    let refused = placement.remove_store(request).await.unwrap_err().to_string();
    assert!(refused.contains("add a store first"), "{refused}");

    let monitor = VoterMonitor::start(cluster.placement().await);
    let load = running_load(&cluster).await;
    let all = all_prefixes();
    let second = cluster.join_store(&[]);
    change_settings(&placement, &[BLOCK_PROMOTIONS]).await;
    let replicas =
        retried("the removal begins", RECOVERY_TIMEOUT, || placement.remove_store(request)).await;
    // One region for each of the twelve key prefixes, and the empty last region (the sentinel).
    assert_eq!(replicas, 13);
    // Hold one move, so that the removal cannot end before the failover.
    let held = region_of(&placement, b'a').await.id;
    hold(&placement, held, second, true).await;
    change_settings(&placement, &[ALLOW_PROMOTIONS]).await;
    eventually("some replicas have moved", CHANGE_TIMEOUT, || async {
        match replicas_on(&placement, first).await {
            left if left < all.len() => Ok(()),
            left => Err(format!("{left} are left")),
        }
    })
    .await;
    let leader = cluster.placement_leader().await;
    cluster.placements[leader].kill();
    hold(&placement, held, second, false).await;
    await_removal(&placement, first).await;
    cluster.placements[leader].start();
    for letter in all.iter().copied() {
        let region = wait_for_voters_on(&placement, letter, &[second]).await;
        assert_eq!(region.peers[0].role, Role::Voter);
    }
    // The first store is no longer needed.
    let mut removed = cluster.stores.remove(0);
    removed.terminate();
    removed.wait_for_exit(Duration::from_secs(60));
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;

    // Every move's outcome is recorded, including those finished by the former placement leader.
    let ended_operators = placement.operators(0, true).await.unwrap();
    let moves = ended_operators
        .iter()
        .filter(|operator| operator.kind == "move-replica" && operator.ended == "done");
    let mut regions: Vec<u64> = moves.map(|operator| operator.region_id).collect();
    regions.sort_unstable();
    regions.dedup();
    assert_eq!(regions.len(), 13, "{ended_operators:#?}");

    let seen = monitor.stop().await;
    assert!(seen.polls > 0 && seen.even_voter_sets.is_empty(), "{seen:?}");
    load.stop().await.check(300);
}
