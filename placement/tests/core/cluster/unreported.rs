//! Tests that a store's removal waits for unreported regions that may have a replica on it.

use quorate_placement::core::cluster::stores::StoreState;
use quorate_placement::core::replicated::command::Command;
use quorate_proto::{RegionId, StoreId};

use super::moves::move_replica;
use super::stores::{removal_blocker, remove, state};
use super::{Cluster, FIRST};

/// Fails over while the first region has no leader, and declares s4 dead. Its removal must be
/// blocked with `reason` until the region reports.
fn leaves_once_reported(mut cluster: Cluster, reason: &str) {
    let leaderless = cluster.regions.remove(&FIRST).unwrap();
    cluster.failover();
    cluster.stores.get_mut(&4).unwrap().dead = true;
    cluster.leader.on_disconnected(StoreId(4));
    remove(&mut cluster, 4, false, true).unwrap();
    cluster.run_seconds(10);
    assert_eq!(state(&cluster, 4), StoreState::Leaving);
    let text = removal_blocker(&cluster, 4);
    assert!(text.contains(reason), "{text}");
    cluster.regions.insert(FIRST, leaderless);
    cluster.run_seconds(180);
    assert_eq!(state(&cluster, 4), StoreState::Left);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![]));
}

#[test]
fn the_next_leader_knows_where_a_replica_has_moved() {
    let mut cluster = Cluster::new(4, 1);
    cluster.machine.apply(Command::SaveRegions(cluster.leader.to_save(usize::MAX)));
    move_replica(&mut cluster, 3, 4);
    cluster.run_seconds(600);
    assert_eq!(cluster.voters(FIRST), [1, 2, 4]);
    leaves_once_reported(cluster, "such as r100");
}

#[test]
fn an_operator_is_kept_for_a_region_whose_route_was_never_saved() {
    let mut cluster = Cluster::new(4, 1);
    cluster.saves_routes = false;
    // Save only the route of the parent from which the region was split.
    let mut routes = cluster.leader.to_save(usize::MAX);
    routes[0].region.id = RegionId(99);
    routes[0].region.epoch.version -= 1;
    cluster.machine.apply(Command::SaveRegions(routes));
    move_replica(&mut cluster, 3, 4);
    cluster.replicate();
    leaves_once_reported(cluster, "of r100 is running");
}

#[test]
fn a_hole_in_the_region_tree_blocks_removal() {
    leaves_once_reported(Cluster::new(4, 2), "a region has not reported yet");
}
