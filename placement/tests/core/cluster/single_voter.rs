//! Tests of single-voter regions, whose leadership is transferred in the middle of a move.

use quorate_placement::core::cluster::stores::StoreState;
use quorate_proto::{Peer, RegionId, Role, StoreId};

use super::moves::{move_replica, request};
use super::stores::{remove, state};
use super::{Cluster, FIRST};
use crate::support::removes;

/// Returns a cluster with one voter per region, and an empty list of executed steps.
fn cluster(stores: u64, regions: u64) -> Cluster {
    let mut cluster = Cluster::new(stores, regions);
    cluster.set("replicas", "1");
    let all_have_one_voter = |cluster: &Cluster| {
        let mut all = cluster.regions.values();
        all.all(|hosted| hosted.region.peers.len() == 1)
            && cluster.leader.operators().iter().count() == 0
    };
    for _ in 0..1_200 {
        if all_have_one_voter(&cluster) {
            break;
        }
        cluster.tick();
    }
    assert!(all_have_one_voter(&cluster), "{:?}", cluster.executed);
    cluster.run_seconds(1);
    cluster.executed.clear();
    cluster
}

fn sole_voter_store(cluster: &Cluster) -> u64 {
    let [store] = cluster.voters(FIRST)[..] else { panic!("{:?}", cluster.voters(FIRST)) };
    store
}

fn assert_moved(cluster: &Cluster, from: u64, to: u64, context: &str) {
    let context = format!("{context}: {:?}", cluster.executed);
    assert_eq!(cluster.voters(FIRST), [to], "{context}");
    assert_eq!(cluster.regions[&FIRST].region.peers.len(), 1, "{context}");
    assert_eq!(cluster.regions[&FIRST].leader.0, to, "{context}");
    let destroys = format!("r100 s{from} destroys");
    assert!(cluster.executed.iter().any(|step| step.starts_with(&destroys)), "{context}");
    let adds = cluster.executed.iter().filter(|step| step.contains("r100 add")).count();
    assert_eq!(adds, 1, "{context}");
    assert!(cluster.machine.state.operators().is_empty(), "{context}");
}

#[test]
fn sole_voter_moves_on_request_step_by_step() {
    let mut cluster = cluster(4, 1);
    let from = sole_voter_store(&cluster);
    move_replica(&mut cluster, from, 4);
    cluster.run_seconds(20);
    let steps = ["r100 add s4", "r100 enter +1 -1", "r100 leader s4", "r100 leave", "r100 remove"];
    assert_eq!(cluster.executed[..5], steps);
    assert_moved(&cluster, from, 4, "on request");
    let promoted = format!("r100 s4 promoted in place of s{from}, voters 1");
    assert!(cluster.events().contains(&promoted), "{:?}", cluster.events());
}

#[test]
fn a_store_with_only_sole_voters_is_removed() {
    let mut cluster = cluster(4, 6);
    let leaving = sole_voter_store(&cluster);
    let hosts = |cluster: &Cluster| {
        let regions = cluster.regions.values();
        regions.filter(|hosted| hosted.region.peer_on(StoreId(leaving)).is_some()).count()
    };
    let replicas = hosts(&cluster) as u64;
    assert_eq!(remove(&mut cluster, leaving, false, false), Ok(replicas));
    cluster.run_seconds(180);
    assert_eq!((hosts(&cluster), state(&cluster, leaving)), (0, StoreState::Left));
    for region in 100..=106 {
        assert_eq!(cluster.voters(RegionId(region)).len(), 1, "r{region}");
    }
}

#[test]
fn sole_voter_stays_if_there_is_no_other_store() {
    let mut cluster = cluster(3, 1);
    let from = sole_voter_store(&cluster);
    for store in (1..=3).filter(|store| *store != from) {
        cluster.stores.get_mut(&store).unwrap().dead = true;
    }
    cluster.set("store.down_ms", "60000");
    cluster.run_seconds(120);
    let refused = remove(&mut cluster, from, false, false).unwrap_err();
    assert!(refused.contains("no other store is up that could take the one on"), "{refused}");
    let refused = request(&mut cluster, removes(from)).unwrap_err();
    assert!(refused.starts_with("no voter of r100 would be left"), "{refused}");
}

#[test]
fn a_lost_sole_voter_is_not_replaced() {
    let mut cluster = cluster(4, 1);
    let from = sole_voter_store(&cluster);
    cluster.stores.get_mut(&from).unwrap().dead = true;
    cluster.run_seconds(4_000);
    assert!(
        cluster.executed.iter().all(|step| !step.starts_with("r100")),
        "{:?}",
        cluster.executed
    );
    assert_eq!(cluster.voters(FIRST), [from]);
}

#[test]
fn sole_voter_moves_exactly_once_whenever_placement_fails_over() {
    for at in 1..80 {
        let mut cluster = cluster(4, 1);
        let from = sole_voter_store(&cluster);
        move_replica(&mut cluster, from, 4);
        cluster.run_with_failover(300, at);
        assert_moved(&cluster, from, 4, &format!("failover at tick {at}"));
    }
}

#[test]
fn sole_voter_moves_despite_a_failover_at_every_step() {
    let mut cluster = cluster(4, 1);
    let from = sole_voter_store(&cluster);
    move_replica(&mut cluster, from, 4);
    // Each new placement leader resends the order to destroy the removed replica, so do not count
    // it.
    let steps = |cluster: &Cluster| {
        cluster.executed.iter().filter(|step| !step.contains("destroys")).count()
    };
    let mut seen = 0;
    for _ in 0..600 {
        cluster.tick();
        if steps(&cluster) > seen {
            seen = steps(&cluster);
            cluster.failover();
        }
    }
    assert_eq!(seen, 5, "{:?}", cluster.executed);
    assert_moved(&cluster, from, 4, "failover at every step");
}

/// Leadership alternates between the two voters of the joint configuration.
#[test]
fn sole_voter_moves_despite_alternating_leaders() {
    let mut cluster = cluster(4, 1);
    let from = sole_voter_store(&cluster);
    move_replica(&mut cluster, from, 4);
    for tick in 0..600 {
        let hosted = cluster.regions.get_mut(&FIRST).unwrap();
        let can_take_over =
            |peer: &&Peer| peer.role != Role::Learner && peer.store != hosted.leader;
        if tick % 11 == 0
            && let Some(next) = hosted.region.peers.iter().find(can_take_over)
        {
            hosted.leader = next.store;
            hosted.term += 1;
            cluster.report_all(false);
        }
        cluster.tick();
    }
    assert_moved(&cluster, from, 4, "alternating leaders");
}

/// Either store dies as soon as the joint configuration takes effect. The move waits for it, and
/// completes once it is back.
#[test]
fn joint_configuration_waits_for_either_store() {
    for victim in ["the old store", "the new store"] {
        let mut cluster = cluster(4, 1);
        let from = sole_voter_store(&cluster);
        move_replica(&mut cluster, from, 4);
        cluster.run_until("r100 enter +1 -1");
        let dead = if victim == "the old store" { from } else { 4 };
        cluster.stores.get_mut(&dead).unwrap().dead = true;
        let steps = cluster.executed.len();
        cluster.run_seconds(300);
        assert_eq!(cluster.executed.len(), steps, "{victim}: {:?}", cluster.executed);
        cluster.stores.get_mut(&dead).unwrap().dead = false;
        cluster.run_seconds(60);
        assert_moved(&cluster, from, 4, victim);
    }
}
