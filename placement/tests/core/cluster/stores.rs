//! Tests of store failure, removal and return.

use std::collections::BTreeSet;

use quorate_placement::core::cluster::stores::{PersistedStoreState, StoreState};
use quorate_placement::core::replicated::command::{Command, CommandOutcome, JoinRefusal};
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::{RegionId, Role, StoreId};

use super::moves::move_replica;
use super::{Cluster, FIRST, model};
use crate::support::store_join_request;

/// Starts a store's removal, or cancels it, and returns the store's replica count. `dead` is the
/// CLI's `--dead`: the store will not return.
pub fn remove(cluster: &mut Cluster, store: u64, cancel: bool, dead: bool) -> Result<u64, String> {
    let (state, now) = (&cluster.machine.state, cluster.now);
    let (command, replicas) = cluster
        .leader
        .remove_store(state, StoreId(store), cancel, dead, now)
        .map_err(|refusal| refusal.to_string())?;
    assert_eq!(cluster.machine.apply(command), CommandOutcome::Done);
    Ok(replicas)
}

pub fn state(cluster: &Cluster, store: u64) -> StoreState {
    let known = &cluster.machine.state.stores()[&StoreId(store)];
    cluster.leader.stores().state(known, cluster.now)
}

pub fn removal_blocker(cluster: &Cluster, store: u64) -> String {
    let state = &cluster.machine.state;
    let store = &state.stores()[&StoreId(store)];
    cluster.leader.removal_blocker(state, store, cluster.now).unwrap_or_default()
}

#[test]
fn a_store_that_is_silent_for_long_is_replaced() {
    let mut cluster = Cluster::new(4, 3);
    cluster.set("store.down_ms", "60000");
    cluster.run_seconds(2);
    cluster.stores.get_mut(&2).unwrap().dead = true;
    cluster.run_seconds(30);
    assert_eq!(state(&cluster, 2), StoreState::Suspect);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3], "a suspect store should keep its replicas");
    cluster.run_seconds(60);
    cluster.assert_all_on([1, 3, 4]);
    let events = cluster.events();
    for text in ["s2 is silent", "s2 is down, its replicas are being replaced"] {
        assert!(events.iter().any(|event| event == text), "{text} is not among {events:?}");
    }
    // After it returns, the store is up again.
    cluster.stores.get_mut(&2).unwrap().dead = false;
    cluster.run_seconds(3);
    assert_eq!(state(&cluster, 2), StoreState::Up);
}

#[test]
fn removal_waits_until_saved_replicas_are_collected() {
    use quorate_proto::wire::placement::{Condition, ConditionReport};
    let mut cluster = Cluster::settled(4, 2);
    let text = "has saved a replica".to_owned();
    let saved = Condition { kind: "replica-saved".to_owned(), text, ..Condition::default() };
    let report = ConditionReport { node_id: 1, conditions: vec![saved], ..Default::default() };
    remove(&mut cluster, 1, false, false).unwrap();
    for _ in 0..60 {
        cluster.leader.report_conditions("s1", &report, cluster.now);
        cluster.run_seconds(1);
    }
    assert_eq!(removal_blocker(&cluster, 1), "it has saved a replica");
    let report = ConditionReport { conditions: Vec::new(), ..report };
    cluster.leader.report_conditions("s1", &report, cluster.now);
    cluster.run_seconds(3);
    assert_eq!(state(&cluster, 1), StoreState::Left);
}

#[test]
fn removal_moves_leaders_first_and_rejoining_is_refused() {
    let mut cluster = Cluster::settled(4, 6);
    assert_eq!(removal_blocker(&cluster, 1), "");
    assert_eq!(remove(&mut cluster, 1, false, false), Ok(7));
    assert_eq!(removal_blocker(&cluster, 1), "it still has replicas of regions such as r100");
    cluster.run_seconds(60);
    assert_eq!(removal_blocker(&cluster, 1), "");
    cluster.assert_all_on([2, 3, 4]);
    let first_add = cluster.executed.iter().position(|step| step.contains("add")).unwrap();
    let leaders = cluster.executed.iter().filter(|step| step.contains("leader")).count();
    let before_first_add =
        cluster.executed[..first_add].iter().filter(|step| step.contains("leader")).count();
    // The third transfer is that of the sentinel (the empty last region). The evict-leader
    // scheduler skips it, so its leadership is transferred only when its replica is moved.
    assert_eq!((leaders, before_first_add), (3, 2), "executed steps: {:?}", cluster.executed);
    assert_eq!(state(&cluster, 1), StoreState::Left);
    assert_eq!(cluster.stores[&1].destroyed.len(), 7);
    assert!(cluster.events().iter().any(|event| event == "s1 has left"));
    let rejoin = store_join_request(1);
    let rejoin = quorate_placement::core::replicated::command::StoreJoinRequest {
        store: Some(StoreId(1)),
        ..rejoin
    };
    let refused = cluster.machine.state.may_join(&rejoin);
    assert_eq!(refused, Err(JoinRefusal::Left { store: StoreId(1) }));
    assert!(
        refused.unwrap_err().to_string().contains("start the store with an empty data directory")
    );
    assert_eq!(remove(&mut cluster, 1, true, false), Err("s1 was already removed".to_owned()));
}

#[test]
fn a_removal_that_cannot_finish_is_refused() {
    let mut cluster = Cluster::settled(3, 1);
    assert_eq!(
        remove(&mut cluster, 2, false, false).unwrap_err(),
        "s2 cannot leave: r100 has 3 voters, and no other store is up that could take the one on \
         s2; add a store first"
    );
    assert_eq!(
        remove(&mut cluster, 9, false, false).unwrap_err(),
        "s9 is not known to this cluster; `quorate store list` shows the known stores"
    );
    assert_eq!(
        remove(&mut cluster, 2, true, false).unwrap_err(),
        "s2 is not leaving: there is nothing to cancel"
    );
    let fourth = cluster.join(4);
    assert_eq!(remove(&mut cluster, 2, false, false), Ok(2));
    assert!(remove(&mut cluster, 3, false, false).is_err(), "only one of four stores may leave");
    let error = remove(&mut cluster, fourth, false, false).unwrap_err();
    assert_eq!(
        error,
        format!(
            "s{fourth} cannot leave: the voter of r100 on s2, which is leaving or down, would have no other \
         store to move to; add a store first"
        )
    );
    cluster.join(5);
    assert_eq!(remove(&mut cluster, fourth, false, false), Ok(0));
}

#[test]
fn a_store_counts_as_leaving_once_its_removal_is_approved() {
    let mut cluster = Cluster::settled(4, 1);
    let (state, now) = (&cluster.machine.state, cluster.now);
    // Concurrent requests; neither command is replicated yet.
    assert!(cluster.leader.remove_store(state, StoreId(2), false, false, now).is_ok());
    assert!(cluster.leader.remove_store(state, StoreId(2), false, false, now).is_ok());
    assert!(cluster.leader.remove_store(state, StoreId(3), false, false, now).is_err());
    // The removal of s2 is never replicated, so its approval expires.
    cluster.run_seconds(20);
    assert_eq!(remove(&mut cluster, 3, false, false), Ok(2));
}

#[test]
fn removal_waits_for_an_incoming_replica() {
    let mut cluster = Cluster::settled(5, 1);
    move_replica(&mut cluster, 3, 4);
    remove(&mut cluster, 4, false, false).unwrap();
    cluster.tick();
    assert_eq!(state(&cluster, 4), StoreState::Leaving);
    cluster.run_seconds(120);
    assert_eq!(state(&cluster, 4), StoreState::Left);
    assert!(!cluster.voters(FIRST).contains(&4), "{:?}", cluster.executed);
    assert_eq!(cluster.learners(FIRST), [0; 0]);
}

#[test]
fn removal_waits_while_a_rolled_back_join_may_still_apply() {
    for order_arrives in [true, false] {
        let mut cluster = Cluster::settled(4, 1);
        let model = cluster.stores.get_mut(&1).unwrap();
        (model.delays_all_orders, model.held_merge_orders) = (true, Some(Vec::new()));
        move_replica(&mut cluster, 3, 4);
        cluster.stores.get_mut(&4).unwrap().dead = true;
        cluster.leader.on_disconnected(StoreId(4));
        remove(&mut cluster, 4, false, true).unwrap();
        cluster.run_seconds(35);
        assert!(cluster.events().iter().any(|event| event.contains("rolled back")));
        assert_eq!(state(&cluster, 4), StoreState::Leaving);
        assert_eq!(
            removal_blocker(&cluster, 4),
            "adding a replica of r100 there was rolled back, but the region's leader may already \
             have proposed the addition; waiting until it is applied or the region has had a \
             quorum for lifecycle.join_ms"
        );
        let model = cluster.stores.get_mut(&1).unwrap();
        model.delays_all_orders = false;
        let held = model.held_merge_orders.take().unwrap();
        assert!(!held.is_empty(), "no order was sent");
        if order_arrives {
            held.into_iter().for_each(|order| cluster.deliver(StoreId(1), order));
            assert_eq!(cluster.learners(FIRST), [4]);
            cluster.tick();
            assert_eq!(state(&cluster, 4), StoreState::Leaving);
        }
        cluster.run_seconds(40);
        assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![]));
        assert_eq!(state(&cluster, 4), StoreState::Left);
    }
}

#[test]
fn removal_waits_until_both_halves_of_a_split_are_reported() {
    let mut cluster = Cluster::settled(4, 1);
    let model = cluster.stores.get_mut(&1).unwrap();
    (model.delays_all_orders, model.held_merge_orders) = (true, Some(Vec::new()));
    move_replica(&mut cluster, 3, 4);
    remove(&mut cluster, 4, false, false).unwrap();
    // The region splits, and another store leads the new region. The parent's leader has added the
    // replica but sends no report.
    let mut half = model::region_status(&cluster.regions[&FIRST], &BTreeSet::new());
    half.region.id = RegionId(900);
    half.region.range.end = "k".into();
    half.region.epoch.version += 1;
    half.leader = half.region.peer_on(StoreId(2)).copied();
    let mut report = cluster.make_report(2, &[], false, Vec::new());
    report.regions.push(half);
    cluster.stores.get_mut(&1).unwrap().dead = true;
    cluster.deliver_report(report);
    cluster.run_seconds(10);
    assert_eq!(state(&cluster, 4), StoreState::Leaving);
    assert!(!removal_blocker(&cluster, 4).is_empty());
}

#[test]
fn a_running_move_does_not_block_removal() {
    let mut cluster = Cluster::settled(4, 1);
    move_replica(&mut cluster, 3, 4);
    let is_joint = |cluster: &Cluster| {
        let info = cluster.leader.tree().get(FIRST).unwrap();
        info.region.peers.iter().any(|peer| peer.role == Role::IncomingVoter)
    };
    let mut ticks = 0;
    while !is_joint(&cluster) {
        cluster.tick();
        ticks += 1;
        assert!(
            ticks < 600,
            "the move never reached its joint configuration: {:?}",
            cluster.executed
        );
    }
    // All four stores have a replica now, but the move frees s3, which can then take s1's voter.
    assert_eq!(remove(&mut cluster, 1, false, false), Ok(2));
    cluster.run_seconds(60);
    assert_eq!(cluster.voters(FIRST), [2, 3, 4]);
    assert_eq!(state(&cluster, 1), StoreState::Left);
}

#[test]
fn all_stores_are_exchanged_for_others_at_once() {
    let mut cluster = Cluster::settled(6, 6);
    for store in 1..=3 {
        assert_eq!(remove(&mut cluster, store, false, false), Ok(7));
    }
    // All voters are on leaving stores, and one of them must lead.
    cluster.run_seconds(240);
    cluster.assert_all_on([4, 5, 6]);
    for store in 1..=3 {
        assert_eq!(state(&cluster, store), StoreState::Left);
    }
}

#[test]
fn a_removal_can_be_cancelled() {
    let mut cluster = Cluster::settled(4, 1);
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    remove(&mut cluster, 2, false, false).unwrap();
    cluster.run_seconds(5);
    assert_eq!(state(&cluster, 2), StoreState::Leaving);
    remove(&mut cluster, 2, true, false).unwrap();
    cluster.run_seconds(2);
    assert_eq!(state(&cluster, 2), StoreState::Up);
}

#[test]
fn a_dead_store_is_not_waited_for() {
    let mut cluster = Cluster::settled(4, 2);
    assert_eq!(
        remove(&mut cluster, 2, false, true).unwrap_err(),
        "s2 is alive: stop it first, or remove it without `--dead` so it serves while draining"
    );
    cluster.stores.get_mut(&2).unwrap().dead = true;
    cluster.leader.on_disconnected(StoreId(2));
    remove(&mut cluster, 2, false, true).unwrap();
    cluster.run_seconds(30);
    assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
    assert_eq!(state(&cluster, 2), StoreState::Left);
    let persisted_state = cluster.machine.state.stores()[&StoreId(2)].persisted_state;
    assert_eq!(persisted_state, PersistedStoreState::Left);
    let replaced_by = |loaded: ClusterState| {
        let mut state = cluster.machine.state.clone();
        state.replace(loaded);
        state
    };
    let unchanged = replaced_by(cluster.machine.state.clone());
    assert_eq!(replaced_by(cluster.machine.reloaded()), unchanged);
}

#[test]
fn a_lost_quorum_raises_an_event_and_starts_no_operator() {
    let mut cluster = Cluster::settled(5, 1);
    for store in [2, 3] {
        cluster.stores.get_mut(&store).unwrap().dead = true;
    }
    cluster.run_seconds(40);
    let lost = "r100 lost its quorum: 1 of 3 voters are alive";
    assert!(cluster.events().iter().any(|event| event == lost), "{:?}", cluster.events());
    assert!(cluster.executed.is_empty());
    for store in [2, 3] {
        cluster.stores.get_mut(&store).unwrap().dead = false;
    }
    cluster.run_seconds(5);
    let all_alive = "r100 has a quorum again: 3 of 3 voters are alive";
    let two_alive = "r100 has a quorum again: 2 of 3 voters are alive";
    assert!(cluster.events().iter().any(|event| event == all_alive || event == two_alive));
}

#[test]
fn store_state_transitions_are_validated() {
    let mut cluster = Cluster::new(4, 1);
    let mut change = |store, persisted_state| {
        cluster.machine.apply(Command::ChangeStore { store: StoreId(store), persisted_state })
    };
    let refused = |message: &str| CommandOutcome::Refused(message.to_owned());
    assert_eq!(change(1, PersistedStoreState::Left), refused("s1 is not leaving"));
    assert_eq!(change(9, PersistedStoreState::Left), refused("s9 is not known to this cluster"));
    assert_eq!(
        change(1, PersistedStoreState::Leaving { dead: false, to: None }),
        CommandOutcome::Done
    );
    assert_eq!(change(1, PersistedStoreState::Left), CommandOutcome::Done);
    assert_eq!(change(1, PersistedStoreState::Active), refused("s1 has left and cannot rejoin"));
}

pub fn label(cluster: &mut Cluster, store: u64, labels: &[(&str, &str)]) {
    let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let rejoin = quorate_placement::core::replicated::command::StoreJoinRequest {
        store: Some(StoreId(store)),
        labels: labels.collect(),
        ..store_join_request(store)
    };
    let response = cluster.machine.apply(Command::JoinStore(rejoin));
    assert!(matches!(response, CommandOutcome::Joined(_)), "{response:?}");
}

#[test]
fn removal_is_refused_if_the_rules_allow_no_other_store() {
    let mut cluster = Cluster::new(4, 1);
    for (store, zone) in [(1, "a"), (2, "b"), (3, "b"), (4, "b")] {
        label(&mut cluster, store, &[("zone", zone)]);
    }
    cluster.set("placement.rules", "1 voter where zone=a; 2 voters where zone=b");
    cluster.run_seconds(2);
    assert_eq!(
        remove(&mut cluster, 1, false, false).unwrap_err(),
        "s1 cannot leave: no other store can host its voter of r100 under the placement rules \
         `1 voter where zone=a; 2 voters where zone=b`: s2 has a replica already, s3 has a replica \
         already, s4 does not match the placement rules; add a store that matches the rules, or \
         change them"
    );
    // The voters on the other stores can move to s4.
    assert_eq!(remove(&mut cluster, 2, false, false), Ok(2));
    cluster.run_seconds(60);
    assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
}

#[test]
fn removal_is_refused_if_a_new_rule_needs_the_store() {
    let mut cluster = Cluster::settled(4, 1);
    label(&mut cluster, 1, &[("disk", "ssd")]);
    cluster.set("placement.rules", "1 voter where disk=ssd");
    cluster.tick();
    let refused = remove(&mut cluster, 1, false, false).unwrap_err();
    assert!(refused.contains("s4 does not match the placement rules"), "{refused}");
    assert_eq!(remove(&mut cluster, 2, false, false), Ok(2));
}

#[test]
fn removal_does_not_move_replicas_to_a_full_store() {
    let mut cluster = Cluster::new(4, 1);
    cluster.stores.get_mut(&4).unwrap().full = true;
    cluster.run_seconds(2);
    let refused = remove(&mut cluster, 2, false, false).unwrap_err();
    assert!(refused.contains("s4 has 1 of 1024 MiB free"), "{refused}");
    cluster.stores.get_mut(&4).unwrap().full = false;
    cluster.run_seconds(2);
    assert_eq!(remove(&mut cluster, 2, false, false), Ok(2));
}

#[test]
fn a_leaving_store_drops_its_surplus_voter() {
    let mut cluster = Cluster::new(5, 1);
    cluster.set("replicas", "5");
    cluster.run_seconds(40);
    assert_eq!(cluster.voters(FIRST).len(), 5);
    // No other store can take the voter: all have a replica already.
    let persisted_state = PersistedStoreState::Leaving { dead: false, to: None };
    cluster.machine.apply(Command::ChangeStore { store: StoreId(5), persisted_state });
    cluster.run_seconds(5);
    assert_eq!(cluster.voters(FIRST).len(), 5);
    cluster.set("replicas", "3");
    cluster.run_seconds(60);
    assert_eq!((cluster.voters(FIRST).len(), state(&cluster, 5)), (3, StoreState::Left));
}

#[test]
fn a_delayed_empty_report_does_not_complete_a_removal() {
    let mut cluster = Cluster::settled(4, 1);
    // Delay for minutes a report that says the store is empty.
    let delayed_report = cluster.make_report(4, &[], false, Vec::new());
    move_replica(&mut cluster, 3, 4);
    cluster.run_seconds(60);
    assert_eq!(cluster.voters(FIRST), [1, 2, 4]);
    // One removed replica stays on its disk.
    cluster.stores.get_mut(&4).unwrap().unlisted_replicas = 1;
    remove(&mut cluster, 4, false, false).unwrap();
    cluster.run_seconds(60);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3]);
    let expected_blocker = "it still has 1 replica that no region lists";
    assert_eq!(removal_blocker(&cluster, 4), expected_blocker);
    cluster.deliver_report(delayed_report);
    cluster.replicate();
    assert_eq!(state(&cluster, 4), StoreState::Leaving);
    cluster.stores.get_mut(&4).unwrap().unlisted_replicas = 0;
    cluster.run_seconds(3);
    assert_eq!(state(&cluster, 4), StoreState::Left);
}
