//! Tests of placement failovers and region leader changes at every step of an operator.

use std::time::Duration;

use quorate_placement::core::cluster::stores::StoreState;
use quorate_placement::core::replicated::command::Command;
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::{Peer, PeerId, RegionId, Role, StoreId};

use super::moves::move_replica;
use super::stores::{remove, state};
use super::{Cluster, FIRST, ModelRegion};

#[test]
fn whenever_placement_fails_over_a_move_is_finished_once() {
    for at in 0..60 {
        let mut cluster = Cluster::new(4, 1);
        move_replica(&mut cluster, 1, 4);
        cluster.run_with_failover(250, at);
        let context = format!("failover at tick {at}: {:?}", cluster.executed);
        if at == 0 {
            // The operator was not replicated yet, so it is lost.
            assert_eq!(cluster.voters(FIRST), [1, 2, 3], "{context}");
            continue;
        }
        assert_eq!(cluster.voters(FIRST), [2, 3, 4], "{context}");
        assert_eq!(cluster.regions[&FIRST].region.peers.len(), 3, "{context}");
        let adds = cluster.executed.iter().filter(|step| step.contains("add")).count();
        assert_eq!(adds, 1, "{context}");
        assert!(cluster.stores[&1].destroyed.contains(&PeerId(1_001)), "{context}");
        assert!(cluster.machine.state.operators().is_empty(), "{context}");
    }
}

#[test]
fn whenever_placement_fails_over_growth_ends_with_five_voters() {
    for at in (1..100).step_by(7) {
        let mut cluster = Cluster::new(5, 1);
        cluster.set("replicas", "5");
        cluster.run_with_failover(400, at);
        assert_eq!(cluster.voters(FIRST), [1, 2, 3, 4, 5], "failover at tick {at}");
    }
}

#[test]
fn events_are_consecutive_and_recorded_once() {
    let mut cluster = Cluster::new(4, 1);
    move_replica(&mut cluster, 2, 4);
    for _ in 0..10 {
        cluster.run_seconds(5);
        cluster.failover();
    }
    let events = cluster.machine.state.events().after(0, 0);
    let numbers: Vec<u64> = events.iter().map(|event| event.sequence).collect();
    assert_eq!(numbers, (1..=events.len() as u64).collect::<Vec<_>>());
    let promoted = |text: &&String| text.as_str() == "r100 s4 promoted in place of s2, voters 3";
    assert_eq!(cluster.events().iter().filter(promoted).count(), 1);
    assert_eq!(cluster.machine.reloaded().events(), cluster.machine.state.events());
}

#[test]
fn decision_history_survives_a_failover() {
    let mut cluster = Cluster::new(4, 1);
    move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(60);
    assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
    move_replica(&mut cluster, 4, 2);
    cluster.run_seconds(1);
    cluster.failover();
    let decisions: Vec<_> = cluster.leader.history().of(FIRST).collect();
    assert!(decisions.is_sorted_by_key(|decision| decision.at_ms), "{decisions:?}");
    let has_decision =
        |what: &str| decisions.iter().any(|decision| decision.description.contains(what));
    assert!(has_decision("s4 promoted in place of s2, voters 3"), "{decisions:?}");
    assert!(has_decision("move a replica from s4 to s2: on request"), "{decisions:?}");
}

#[test]
fn a_move_completes_despite_frequent_leader_changes() {
    let mut cluster = Cluster::new(4, 1);
    move_replica(&mut cluster, 2, 4);
    for tick in 0..600 {
        if tick % 7 == 0 {
            let hosted = cluster.regions.get_mut(&FIRST).unwrap();
            let can_take_over =
                |peer: &&Peer| peer.role == Role::Voter && peer.store != hosted.leader;
            let next =
                hosted.region.peers.iter().filter(can_take_over).nth(tick / 7 % 2).unwrap().store;
            hosted.leader = next;
            hosted.term += 1;
            cluster.report_all(false);
        }
        cluster.tick();
    }
    assert_eq!(cluster.voters(FIRST), [1, 3, 4], "{:?}", cluster.executed);
}

#[test]
fn a_joint_configuration_without_an_operator_is_completed() {
    let mut cluster = Cluster::new(4, 1);
    let hosted = cluster.regions.get_mut(&FIRST).unwrap();
    let store = StoreId(4);
    hosted.region.peers.push(Peer { id: PeerId(9_999), store, role: Role::IncomingVoter });
    hosted.region.peers[1].role = Role::DemotingVoter;
    hosted.region.epoch.conf_ver += 2;
    hosted.matched.insert(PeerId(9_999), 1_000);
    cluster.report_all(true);
    cluster.run_seconds(20);
    assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
    assert_eq!(cluster.executed[0], "r100 leave");
    // The demoted voter was replaced and placement tracks no membership change for it, so it is
    // removed.
    assert_eq!(cluster.learners(FIRST), [0; 0]);
    let context = cluster.decisions(FIRST);
    assert!(context.iter().any(|why| why.starts_with("joint-checker")), "{context:?}");
}

#[test]
fn a_split_during_a_stalled_move_does_not_block_store_removal() {
    let mut cluster = Cluster::new(4, 1);
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    remove(&mut cluster, 2, false, false).unwrap();
    cluster.run_seconds(5);
    assert_eq!(cluster.learners(FIRST), [4]);
    let id = split_off(&mut cluster);
    // The learners of both regions are marked stale for lack of progress, and later catch up.
    cluster.run_seconds(120);
    for region in [FIRST, id] {
        let stale = format!("{region} s4 is stale");
        assert!(cluster.events().iter().any(|event| event.starts_with(&stale)), "{stale}");
    }
    cluster.stores.get_mut(&4).unwrap().stuck = false;
    cluster.run_seconds(200);
    for region in [FIRST, id] {
        assert_eq!((cluster.voters(region), cluster.learners(region)), (vec![1, 3, 4], vec![]));
    }
    assert_eq!(state(&cluster, 2), StoreState::Left);
}

/// Splits the first region. The new region has a very short log.
fn split_off(cluster: &mut Cluster) -> RegionId {
    let child = cluster.regions.get_mut(&FIRST).unwrap().split_off("h", 0);
    let child = ModelRegion { term: 5, last_index: 10, ..child };
    let id = child.region.id;
    cluster.regions.insert(id, child);
    cluster.report_all(false);
    id
}

#[test]
fn a_split_in_the_middle_of_a_move_moves_both_halves() {
    let mut cluster = Cluster::new(4, 1);
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(5);
    assert_eq!(cluster.learners(FIRST), [4]);
    let id = split_off(&mut cluster);
    cluster.stores.get_mut(&4).unwrap().stuck = false;
    cluster.run_seconds(60);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 3, 4], vec![]));
    assert_eq!((cluster.voters(id), cluster.learners(id)), (vec![1, 3, 4], vec![]));
}

#[test]
fn stale_saved_routes_destroy_no_replica() {
    let mut cluster = Cluster::new(4, 1);
    cluster.saves_routes = false;
    cluster.run_seconds(2);
    // The region descriptor that placement persists predates the learner.
    let saved = cluster.leader.to_save(100);
    cluster.machine.apply(Command::SaveRegions(saved));
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(5);
    assert_eq!(cluster.learners(FIRST), [4]);
    failover_in_silence(&mut cluster);
    cluster.stores.get_mut(&4).unwrap().stuck = false;
    cluster.report_all(true);
    cluster.run_seconds(20);
    assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
    assert!(cluster.stores[&4].destroyed.is_empty());
}

/// Fails over to a placement leader that has only the persisted region descriptors and gets no
/// reports for a while.
fn failover_in_silence(cluster: &mut Cluster) {
    cluster.replace_leader();
    for _ in 0..20 {
        cluster.now = cluster.now + Duration::from_millis(100);
        assert!(cluster.leader.tick(&cluster.machine.state, cluster.now).is_empty());
        cluster.replicate();
    }
}

#[test]
fn routes_saved_before_a_joint_change_undo_nothing() {
    for removed in [false, true] {
        let mut cluster = Cluster::new(4, 1);
        cluster.saves_routes = false;
        move_replica(&mut cluster, 2, 4);
        while cluster.learners(FIRST) != [4] {
            cluster.tick();
        }
        let saved = cluster.leader.to_save(100);
        assert_eq!(saved[0].region.peer_on(StoreId(4)).unwrap().role, Role::Learner);
        cluster.machine.apply(Command::SaveRegions(saved));
        let wanted: &[u64] = if removed { &[] } else { &[2] };
        while cluster.voters(FIRST) != [1, 3, 4] || cluster.learners(FIRST) != wanted {
            cluster.tick();
        }
        // Replicate the members' new states without sending the next step.
        cluster.leader.tick(&cluster.machine.state, cluster.now);
        cluster.replicate();
        failover_in_silence(&mut cluster);
        cluster.report_all(true);
        cluster.run_seconds(20);
        assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
        assert!(cluster.learners(FIRST).is_empty(), "{:?}", cluster.executed);
        let events = cluster.events();
        let promoted = events.iter().filter(|text| text.contains("promoted")).count();
        assert_eq!(promoted, 1, "{events:?}");
        assert!(events.iter().all(|text| !text.contains("given up")), "{events:?}");
    }
}

#[test]
fn a_rolled_back_join_is_not_destroyed_while_it_may_still_apply() {
    let mut cluster = Cluster::new(4, 1);
    cluster.stores.get_mut(&1).unwrap().refusal_reason = Some("busy".to_owned());
    move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(60);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3]);
    assert!(cluster.stores[&4].destroyed.is_empty(), "the peer was never in a configuration");
}

/// Returns the cluster version that is sent to stores.
fn store_version(cluster: &Cluster) -> u32 {
    cluster.leader.common_version(&cluster.machine.state, cluster.now)
}

#[test]
fn stores_get_the_newest_version_that_all_support() {
    let mut cluster = Cluster::new(4, 2);
    cluster.report_all(true);
    assert_eq!(store_version(&cluster), KNOWN_VERSION);
    cluster.stores.get_mut(&4).unwrap().runs_old_binary = true;
    cluster.report_all(true);
    assert_eq!(store_version(&cluster), FLOOR_VERSION);
    cluster.stores.get_mut(&4).unwrap().runs_old_binary = false;
    cluster.report_all(true);
    assert_eq!(store_version(&cluster), KNOWN_VERSION);
}

#[test]
fn the_version_is_sent_while_a_store_is_down() {
    let mut cluster = Cluster::new(4, 2);
    cluster.stores.get_mut(&4).unwrap().dead = true;
    cluster.failover();
    assert_eq!(store_version(&cluster), KNOWN_VERSION);
}
