//! Replica moves and store removal on real processes, under load.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::PlacementClient;
use quorate_proto::wire::placement as wire;
use quorate_proto::{Region, RegionId, Role, StoreId};
use quorate_test_support::{Cluster, ClusterShape, eventually};

use crate::{RECOVERY_TIMEOUT, all_prefixes, retried, running_load};

/// Timeout of a membership change on a busy machine.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);
/// A setting under which learners catch up, but none is ready for promotion.
pub(crate) const BLOCK_PROMOTIONS: (&str, &str) = ("lifecycle.stable_ms", "86400000");
/// Ends [`BLOCK_PROMOTIONS`].
pub(crate) const ALLOW_PROMOTIONS: (&str, &str) = ("lifecycle.stable_ms", "300");

pub(crate) async fn region_of(placement: &PlacementClient, letter: u8) -> Region {
    let find = || placement.get_region(Bytes::copy_from_slice(&[letter]));
    retried("a region is known", RECOVERY_TIMEOUT, find).await.region
}

async fn leader_of(placement: &PlacementClient, letter: u8) -> StoreId {
    eventually("a region has a leader", RECOVERY_TIMEOUT, || async {
        let found = placement.get_region(Bytes::copy_from_slice(&[letter])).await;
        let info = found.map_err(|error| error.to_string())?;
        info.leader.map(|leader| leader.store).ok_or_else(|| "none".to_owned())
    })
    .await
}

/// Requests a replica change, retrying until placement accepts it.
pub(crate) async fn change_replicas(
    placement: &PlacementClient,
    request: wire::ChangeReplicaRequest,
) -> u64 {
    retried("a change of replicas begins", RECOVERY_TIMEOUT, || placement.change_replica(request))
        .await
}

/// Waits until a region has voters on exactly these stores, and no other peers.
pub(crate) async fn wait_for_voters_on(
    placement: &PlacementClient,
    letter: u8,
    stores: &[StoreId],
) -> Region {
    let mut wanted = stores.to_vec();
    wanted.sort_unstable();
    let wanted = &wanted;
    eventually("the replicas are where they should be", CHANGE_TIMEOUT, || async {
        let region = region_of(placement, letter).await;
        let mut peer_stores: Vec<StoreId> = region.peers.iter().map(|peer| peer.store).collect();
        peer_stores.sort_unstable();
        let only_voters = region.peers.iter().all(|peer| peer.role == Role::Voter);
        if peer_stores == *wanted && only_voters {
            return Ok(region);
        }
        let why = placement.explain_region(region.id).await.map_err(|error| error.to_string())?;
        Err(format!("{region:?}: {:?} {:?}", why.operator, why.decisions.last()))
    })
    .await
}

/// Changes settings of the cluster, once placement has a leader.
pub(crate) async fn change_settings(placement: &PlacementClient, settings: &[(&str, &str)]) {
    let owned = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let changes: Vec<(String, String)> = owned.collect();
    let change = || placement.change_settings(changes.clone());
    retried("settings are changed", RECOVERY_TIMEOUT, change).await;
}

/// Waits until a member is joining on `store`, and pauses (*holds*) or resumes its promotion.
pub(crate) async fn hold(
    placement: &PlacementClient,
    region: RegionId,
    store: StoreId,
    held: bool,
) {
    use wire::change_member_request::Action;
    let action = if held { Action::Hold } else { Action::Release };
    let request = wire::ChangeMemberRequest {
        region_id: region.0,
        node_id: store.0,
        action: action.into(),
        with_node_id: 0,
        force: false,
        preview: false,
    };
    retried("a member is held or released", CHANGE_TIMEOUT, || placement.change_member(request))
        .await;
}

/// Pauses the schedulers that move or split the regions of healthy stores.
pub(crate) async fn pause_balance(placement: &PlacementClient) {
    for name in ["balance-region", "balance-leader", "hot-region", "load-split"] {
        placement.set_scheduler(name, true).await.unwrap();
    }
}

pub(crate) fn with_replacement(
    stores: &[StoreId],
    removed_store: StoreId,
    new: StoreId,
) -> Vec<StoreId> {
    let mut stores: Vec<StoreId> =
        stores.iter().copied().filter(|store| *store != removed_store).collect();
    stores.push(new);
    stores.sort_unstable();
    stores
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_move_to_a_fourth_store_while_placement_fails_over() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    cluster.split_and_spread_leaders().await;
    let placement = cluster.placement().await;
    pause_balance(&placement).await;
    let initial_stores = cluster.store_ids();
    let load = running_load(&cluster).await;
    let all = all_prefixes();
    let fourth = cluster.join_store(&[]);

    // Moving the leader's replica transfers leadership first.
    let region = region_of(&placement, b'a').await;
    let from = leader_of(&placement, b'a').await;
    let request = wire::ChangeReplicaRequest {
        region_id: region.id.0,
        add_store_id: fourth.0,
        remove_store_id: from.0,
        analytics: false,
    };
    let id = change_replicas(&placement, request).await;
    let moved =
        wait_for_voters_on(&placement, b'a', &with_replacement(&initial_stores, from, fourth))
            .await;
    // Add the learner, enter joint, leave joint, remove the old peer.
    assert_eq!(moved.epoch.conf_ver, region.epoch.conf_ver + 4);
    let ended = eventually("the operator has ended", RECOVERY_TIMEOUT, || async {
        let listed = placement.operators(id, true).await.map_err(|error| error.to_string())?;
        let operator = listed.first().cloned().ok_or("unknown")?;
        if operator.ended.is_empty() { Err(format!("{operator:?}")) } else { Ok(operator) }
    })
    .await;
    assert_eq!(ended.ended, "done", "{ended:?}");
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;

    // Move another replica while placement's leader is killed.
    let region = region_of(&placement, b'b').await;
    let from = *initial_stores.iter().find(|store| region.peer_on(**store).is_some()).unwrap();
    let request =
        wire::ChangeReplicaRequest { region_id: region.id.0, remove_store_id: from.0, ..request };
    change_settings(&placement, &[BLOCK_PROMOTIONS]).await;
    change_replicas(&placement, request).await;
    let leader = cluster.placement_leader().await;
    cluster.placements[leader].kill();
    change_settings(&placement, &[ALLOW_PROMOTIONS]).await;
    wait_for_voters_on(&placement, b'b', &with_replacement(&initial_stores, from, fourth)).await;
    cluster.placements[leader].start();
    cluster.wait_healthy().await;
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;

    // Add a permanent analytics learner, then remove it.
    let region = region_of(&placement, b'c').await;
    let add = wire::ChangeReplicaRequest {
        region_id: region.id.0,
        add_store_id: fourth.0,
        remove_store_id: 0,
        analytics: true,
    };
    change_replicas(&placement, add).await;
    eventually("the learner becomes permanent", CHANGE_TIMEOUT, || async {
        let request = wire::MembersRequest { region_id: region.id.0, placement: false };
        let listed = placement.lifecycles(request).await;
        let listed = listed.map_err(|error| error.to_string())?;
        let learner = listed.iter().find(|it| it.node_id == fourth.0).ok_or("not a member")?;
        if learner.state == "KeepAsLearner" { Ok(()) } else { Err(format!("{learner:?}")) }
    })
    .await;
    let remove = wire::ChangeReplicaRequest { add_store_id: 0, remove_store_id: fourth.0, ..add };
    change_replicas(&placement, remove).await;
    wait_for_voters_on(&placement, b'c', &initial_stores).await;

    let events = placement.events(wire::EventsRequest::default()).await;
    let mut events = events.unwrap();
    let mut listed = Vec::new();
    while let Some(event) = events.message().await.unwrap() {
        listed.push(event.text);
    }
    let region = region_of(&placement, b'a').await;
    let promoted = listed
        .iter()
        .find(|text| text.starts_with(&format!("{} {fourth} promoted in place of", region.id)));
    assert!(promoted.is_some(), "{listed:#?}");
    load.stop().await.check(300);
}

pub(crate) fn remove_store_request(store: StoreId) -> wire::RemoveStoreRequest {
    wire::RemoveStoreRequest { store_id: store.0, ..Default::default() }
}

pub(crate) async fn await_removal(placement: &PlacementClient, leaving: StoreId) {
    eventually("the store has left", CHANGE_TIMEOUT * 2, || async {
        let status = placement.status().await.map_err(|error| error.to_string())?;
        let mut stores = status.stores.iter();
        let store = stores.find(|it| it.store.as_ref().is_some_and(|it| it.id == leaving.0));
        match store.ok_or("unknown")? {
            store if store.state == "Left" => Ok(()),
            store => Err(format!("{}: {}", store.state, store.not_left_because)),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_leaves_and_does_not_come_back() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    cluster.split_and_spread_leaders().await;
    let placement = cluster.placement().await;
    pause_balance(&placement).await;
    let initial_stores = cluster.store_ids();
    let leaving = initial_stores[0];
    let request = remove_store_request(leaving);
    let refused = placement.remove_store(request).await.unwrap_err().to_string();
    assert!(refused.trim_end().ends_with("add a store first"), "{refused}");

    let load = running_load(&cluster).await;
    let all = all_prefixes();
    let fourth = cluster.join_store(&[]);
    let replicas =
        retried("the removal begins", RECOVERY_TIMEOUT, || placement.remove_store(request)).await;
    // One region for each of the twelve key prefixes, plus the sentinel (the empty last region).
    assert_eq!(replicas, 13);
    await_removal(&placement, leaving).await;
    let wanted = with_replacement(&initial_stores, leaving, fourth);
    for letter in all.iter().copied() {
        wait_for_voters_on(&placement, letter, &wanted).await;
    }
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
    let mut removed_store = cluster.stores.remove(0);
    removed_store.terminate();
    removed_store.wait_for_exit(Duration::from_secs(60));
    removed_store.start();
    removed_store.assert_exits_with_error(
        RECOVERY_TIMEOUT,
        &["was removed from this cluster", "empty data directory"],
    );
    load.stop().await.check(300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_stores_are_exchanged_for_others_at_once() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    cluster.split_and_spread_leaders().await;
    let placement = cluster.placement().await;
    let old = cluster.store_ids();
    let load = running_load(&cluster).await;
    let all = all_prefixes();
    let new: Vec<StoreId> = old.iter().map(|_| cluster.join_store(&[])).collect();
    for store in &old {
        retried("the removal begins", RECOVERY_TIMEOUT, || {
            placement.remove_store(remove_store_request(*store))
        })
        .await;
    }
    for store in &old {
        await_removal(&placement, *store).await;
    }
    for letter in all.iter().copied() {
        wait_for_voters_on(&placement, letter, &new).await;
    }
    for mut removed_store in cluster.stores.drain(..old.len()) {
        removed_store.terminate();
        removed_store.wait_for_exit(Duration::from_secs(60));
    }
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
    load.stop().await.check(300);
}
