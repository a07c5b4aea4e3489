//! Tests of aborted membership changes, including those that take effect anyway because they are
//! already in the Raft log.

use quorate_placement::core::changes::lifecycle::{
    ConfChange, ConfStep, MemberIntent, MemberState,
};
use quorate_proto::{NodeId, Role};

use super::{World, member};
use crate::support::{promotes, removes};

/// Runs until the next step is `EnterJoint`, and returns that change without applying it.
fn run_until_enter_joint(world: &mut World) -> ConfChange {
    for _ in 0..60 {
        world.executes_orders = false;
        world.run_second();
        match &world.next {
            ConfStep::Change(change @ ConfChange::EnterJoint { .. }) => return change.clone(),
            ConfStep::Change(_) | ConfStep::TransferLeader { .. } => world.execute_order(),
            ConfStep::Nothing | ConfStep::Wait(_) => {}
        }
    }
    panic!("no joint change was proposed: {:?}", world.next);
}

fn abort(world: &mut World) {
    world.cancel();
    world.run_second();
}

#[test]
fn an_aborted_swap_that_is_already_logged_completes() {
    let mut world = World::new(3, 3);
    world.move_replica(2, 4);
    let enter = run_until_enter_joint(&mut world);
    abort(&mut world);
    assert_eq!(world.record(4).intent, MemberIntent::Leave { replaced_by: None });
    world.apply(enter);
    world.executes_orders = true;
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 3, 4]);
    assert_eq!((world.role(2), world.group.members.len()), (None, 3));
    let unfinished =
        world.records.iter().filter(|record| record.state != MemberState::Removed).count();
    assert_eq!(unfinished, 0, "{:?}", world.records);
}

#[test]
fn an_aborted_promotion_that_is_already_logged_completes() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.add(5);
    let enter = run_until_enter_joint(&mut world);
    abort(&mut world);
    world.apply(enter);
    world.executes_orders = true;
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 2, 3, 4, 5]);
    assert!(world.records.is_empty(), "{:?}", world.records);
}

#[test]
fn an_aborted_demotion_that_is_already_logged_leaves_no_learner() {
    let mut world = World::new(5, 3);
    world.begin(&removes(5));
    let enter = run_until_enter_joint(&mut world);
    abort(&mut world);
    world.apply(enter);
    world.executes_orders = true;
    world.run_seconds(10);
    assert_eq!((world.voters().len(), world.group.members.len()), (3, 3));
}

#[test]
fn a_cancelled_promotion_restores_the_learners_intent() {
    let mut world = World::new(3, 5);
    world.with_learner(4, MemberIntent::Learn, MemberState::KeepAsLearner);
    world.with_learner(5, MemberIntent::Vote { replacing: None }, MemberState::StandbyLearner);
    world.member(5).alive = false;
    world.member(5).silent_ms = 60_000;
    world.begin(&promotes(4));
    assert_eq!(world.record(4).intent, MemberIntent::Vote { replacing: None });
    world.run_second();
    world.cancel();
    world.member(5).alive = true;
    world.member(5).silent_ms = 100;
    world.run_seconds(100);
    assert_eq!(
        (world.record(4).intent, world.state(4)),
        (MemberIntent::Learn, MemberState::KeepAsLearner)
    );
    assert_eq!(world.voters(), [1, 2, 3]);
    assert!(world.changes.is_empty());
}

#[test]
fn a_cancelled_promotion_keeps_an_untracked_learner() {
    let mut world = World::new(3, 5);
    world.group.members.push(member(4, Role::Learner));
    world.with_learner(5, MemberIntent::Vote { replacing: None }, MemberState::StandbyLearner);
    world.member(5).alive = false;
    world.member(5).silent_ms = 60_000;
    world.begin(&promotes(4));
    world.run_second();
    world.cancel();
    world.run_seconds(100);
    assert_eq!(world.role(4), Some(Role::Learner));
    assert!(world.changes.is_empty());
}

#[test]
fn leadership_goes_to_the_voter_with_the_fewest_leaders() {
    let mut world = World::new(5, 5);
    for (node, leaders) in [(2, 9), (3, 7), (4, 2), (5, 2)] {
        world.member(node).leader_count = leaders;
    }
    world.move_replica(1, 6);
    world.run_seconds(6);
    assert_eq!(world.group.leader_member().map(|leader| leader.node), Some(NodeId(4)));
}

#[test]
fn a_join_whose_id_is_reported_on_another_store_is_rolled_back() {
    let mut world = World::new(3, 3);
    world.executes_orders = false;
    world.move_replica(2, 4);
    world.run_seconds(2);
    let ConfStep::Change(ConfChange::AddLearner { peer, .. }) = world.next else { panic!() };
    world.member(3).peer = peer;
    world.run_second();
    assert_eq!(world.next, ConfStep::Wait(format!("{peer} is reported on another store")));
    world.run_seconds(world.limits.join_ms / 1_000);
    assert_eq!(world.record(4).state, MemberState::Removed);
}

#[test]
fn the_late_learner_of_the_first_of_two_rolled_back_joins_is_removed() {
    let mut world = World::new(3, 3);
    world.executes_orders = false;
    let [first, second] = [(); 2].map(|()| {
        world.move_replica(2, 4);
        world.run_seconds(2);
        let ConfStep::Change(addition) = world.next.clone() else { panic!("{:?}", world.next) };
        world.run_seconds(world.limits.join_ms / 1_000 + 1);
        assert_eq!(world.record(4).state, MemberState::Removed);
        addition
    });
    assert_ne!(first, second);
    world.apply(first);
    world.executes_orders = true;
    world.run_seconds(10);
    assert_eq!((world.voters(), world.role(4)), (vec![1, 2, 3], None));
}
