//! Tests of Raft membership changes under faults. A *record* is placement's persisted state of a
//! member that is being added, promoted or removed.

use quorate_placement::core::changes::lifecycle::{
    ConfChange, ConfStep, MemberIntent, MemberState,
};
use quorate_proto::{LogIndex, NodeId, PeerId, Role};

use super::{World, member};

#[test]
fn a_ready_record_does_not_promote_a_lagging_learner() {
    let mut world = World::new(3, 5);
    for node in [4, 5] {
        // The record says ready, but the group leader's measurements do not.
        let ready = MemberState::Ready { ready_ms: world.now_ms };
        world.with_learner(node, MemberIntent::Vote { replacing: None }, ready);
        world.member(node).matched = Some(LogIndex(1));
        world.replication_rates.insert(node, 1);
    }
    world.run_seconds(30);
    assert_eq!(world.voters(), [1, 2, 3]);
    assert_eq!((world.state(4), world.state(5)), (MemberState::Syncing, MemberState::Syncing));
    assert!(world.changes.is_empty());
}

#[test]
fn readiness_uses_absolute_lag() {
    let mut world = World::new(3, 5);
    world.group.last_index = LogIndex(10_000_000);
    for node in [4, 5] {
        world.with_learner(node, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
        world.member(node).matched = Some(LogIndex(9_000_000));
        world.replication_rates.insert(node, world.writes);
    }
    world.run_seconds(50);
    assert_eq!((world.state(4), world.state(5)), (MemberState::Syncing, MemberState::Syncing));
}

#[test]
fn a_learner_that_makes_no_progress_is_reported_as_stale() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.replication_rates.insert(4, 0);
    world.run_seconds(world.limits.stall_ms / 1_000 - 2);
    assert_eq!(world.state(4), MemberState::Syncing);
    world.run_seconds(4);
    assert_eq!(world.state(4), MemberState::StandbyLearner);
    let stale = |event: &&String| event.starts_with("r7 s4 is stale, no progress for");
    assert_eq!(world.events.iter().filter(stale).count(), 1, "expected exactly one event");
}

#[test]
fn an_advancing_snapshot_is_progress_however_long_it_takes() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.replication_rates.insert(4, 0);
    world.run_seconds(2);
    for sent in 1..=600 {
        world.member(4).snapshot_progress = Some((sent * 1_000, 1_000_000));
        world.run_second();
    }
    assert_eq!(world.state(4), MemberState::Syncing);
    assert!(world.record(4).reason.starts_with("receiving a snapshot, 600000 of 1000000"));
}

#[test]
fn a_learner_falls_behind_and_is_checked_again_before_the_joint_change() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.run_seconds(8);
    world.add(5);
    world.executes_orders = false;
    world.run_seconds(1);
    world.executes_orders = true;
    world.run_second();
    world.executes_orders = false;
    world.run_seconds(4);
    assert!(matches!(world.next, ConfStep::Change(ConfChange::EnterJoint { .. })));
    assert!(matches!(world.state(4), MemberState::Promoting { .. }));
    // The `EnterJoint` request was lost, and meanwhile the learner becomes unreachable.
    world.replication_rates.insert(4, 0);
    world.member(4).silent_ms = 9_000;
    world.executes_orders = true;
    world.run_second();
    assert_eq!(world.state(4), MemberState::Syncing);
    assert!(matches!(world.state(5), MemberState::Pairing { .. } | MemberState::Ready { .. }));
    assert_eq!(world.voters(), [1, 2, 3]);
}

#[test]
fn a_join_that_times_out_is_fully_rolled_back() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.executes_orders = false;
    world.run_seconds(world.limits.join_ms / 1_000);
    assert_eq!(world.state(4), MemberState::Removed);
    assert!(world.has_event("r7 s4 did not join in time, rolled back"));
    // The `AddLearner` entry was in the log all along, and is applied now.
    let peer = world.record(4).peer;
    world.apply(ConfChange::AddLearner { node: NodeId(4), peer });
    world.executes_orders = true;
    world.run_seconds(2);
    assert_eq!(world.role(4), None);
    assert_eq!(world.changes, [ConfChange::RemoveLearner { peer }]);
    // The record is eventually dropped.
    world.run_seconds(700);
    assert!(world.records.is_empty());
}

#[test]
fn an_uncommitted_join_without_a_quorum_is_remembered() {
    for leaderless in [false, true] {
        let mut world = World::new(3, 5);
        world.add(4);
        world.executes_orders = false;
        world.run_seconds(world.limits.join_ms / 1_000);
        assert_eq!(world.state(4), MemberState::Removed);
        let leader = world.group.leader;
        for voter in [2, 3] {
            world.member(voter).alive = leaderless;
        }
        world.group.leader = leader.filter(|_| !leaderless);
        world.run_seconds(3_000);
        for voter in [2, 3] {
            world.member(voter).alive = true;
        }
        world.group.leader = leader;
        world.run_second();
        let peer = world.record(4).peer;
        world.apply(ConfChange::AddLearner { node: NodeId(4), peer });
        world.executes_orders = true;
        world.run_seconds(2);
        assert_eq!(world.changes, [ConfChange::RemoveLearner { peer }]);
        world.run_seconds(700);
        assert!(world.records.is_empty());
    }
}

#[test]
fn a_join_that_was_applied_just_in_time_is_kept() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.executes_orders = false;
    world.run_seconds(world.limits.join_ms / 1_000 - 1);
    let peer = world.record(4).peer;
    world.apply(ConfChange::AddLearner { node: NodeId(4), peer });
    world.run_seconds(5);
    assert!(matches!(world.state(4), MemberState::Ready { .. } | MemberState::Pairing { .. }));
}

#[test]
fn unreachable_learners_are_removed_unless_they_return_in_time() {
    let mut world = World::new(3, 3);
    world.with_learner(4, MemberIntent::Learn, MemberState::KeepAsLearner);
    world.with_learner(5, MemberIntent::Vote { replacing: None }, MemberState::StandbyLearner);
    for node in [4, 5] {
        world.member(node).silent_ms = world.limits.zombie_ms;
        world.member(node).alive = false;
    }
    // Without a majority nothing is removed.
    for node in [2, 3] {
        world.member(node).alive = false;
    }
    world.run_seconds(3);
    assert_eq!((world.state(4), world.state(5)), (MemberState::Zombie, MemberState::Zombie));
    assert!(world.changes.is_empty());
    world.member(5).silent_ms = 100;
    world.member(2).alive = true;
    world.run_seconds(3);
    assert_eq!((world.role(4), world.role(5)), (None, Some(Role::Learner)));
    assert!(world.has_event("r7 s4 has been unreachable for too long and will be removed"));
    assert!(world.has_event("r7 s5 is back before removal"));
}

#[test]
fn silence_before_joining_does_not_mark_a_learner_for_removal() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.replication_rates.insert(4, 0);
    world.run_seconds(2);
    // The leader's store had no contact with s4 for an hour, because they shared no group.
    world.member(4).silent_ms = 3_600_000;
    world.run_seconds(3);
    assert_eq!(world.state(4), MemberState::Syncing);
    world.run_seconds(world.limits.stall_ms / 1_000 + 5);
    assert!(world.has_event("r7 s4 has been unreachable for too long and will be removed"));
}

#[test]
fn a_replacement_for_a_removed_voter_goes_on_standby() {
    let mut world = World::new(3, 3);
    // The learner is meant to replace a voter that has already left, as can happen after a split.
    let intent = MemberIntent::Vote { replacing: Some(NodeId(9)) };
    world.with_learner(4, intent, MemberState::StandbyLearner);
    world.run_second();
    assert_eq!(world.record(4).intent, MemberIntent::Vote { replacing: None });
    // The standby learner can replace another voter.
    world.move_replica(2, 4);
    world.run_seconds(30);
    assert_eq!(world.voters(), [1, 3, 4]);
}

#[test]
fn a_learner_held_by_an_administrator_is_neither_promoted_nor_removed() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.run_seconds(8);
    world.records[0].held = true;
    world.add(5);
    world.run_seconds(1_000);
    assert!(matches!(world.state(4), MemberState::Pairing { .. }));
    assert_eq!(world.voters(), [1, 2, 3]);
    world.member(4).silent_ms = 10_000_000;
    world.run_seconds(10);
    assert_eq!(world.role(4), Some(Role::Learner));
    world.member(4).silent_ms = 100;
    let held = world.records.iter_mut().find(|record| record.node == NodeId(4)).unwrap();
    held.held = false;
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 2, 3, 4, 5]);
}

#[test]
fn a_joint_configuration_without_records_is_completed() {
    let mut world = World::new(3, 3);
    world.group.members.push(member(4, Role::IncomingVoter));
    world.member(3).role = Role::DemotingVoter;
    // There is no record of this joint change.
    assert!(world.records.is_empty());
    // Both majorities are needed: 2 of {1, 2, 3} and 2 of {1, 2, 4}.
    world.member(2).alive = false;
    world.member(4).alive = false;
    world.run_seconds(100);
    match &world.next {
        ConfStep::Wait(why) => {
            assert!(why.contains("only 1 of the 3 resulting voters"), "{why}")
        }
        other => panic!("{other:?}"),
    }
    world.member(4).alive = true;
    world.run_second();
    assert_eq!(world.changes, [ConfChange::LeaveJoint]);
    assert_eq!(world.voters(), [1, 2, 4]);
}

#[test]
fn a_leader_that_is_being_demoted_hands_over_before_the_joint_configuration_is_left() {
    let mut world = World::new(3, 3);
    world.group.members.push(member(4, Role::IncomingVoter));
    world.member(1).role = Role::DemotingVoter;
    world.run_second();
    assert_eq!(world.group.leader, Some(PeerId(20)));
    world.run_second();
    assert_eq!(world.voters(), [2, 3, 4]);
}

#[test]
fn a_cancelled_move_removes_its_new_learner() {
    let mut world = World::new(3, 3);
    world.move_replica(2, 4);
    world.replication_rates.insert(4, 1);
    world.run_seconds(5);
    assert_eq!(world.role(4), Some(Role::Learner));
    world.cancel();
    world.run_seconds(3);
    assert_eq!(world.voters(), [1, 2, 3]);
    assert_eq!(world.group.members.len(), 3);
    assert_eq!(world.record(4).state, MemberState::Removed);
}

#[test]
fn a_cancelled_move_keeps_a_standby_learner() {
    let mut world = World::new(3, 3);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::StandbyLearner);
    world.move_replica(2, 4);
    world.cancel();
    world.run_seconds(10);
    assert_eq!(world.state(4), MemberState::StandbyLearner);
    assert_eq!(world.record(4).intent, MemberIntent::Vote { replacing: None });
    assert_eq!(world.voters(), [1, 2, 3]);
}

#[test]
fn after_the_swap_a_cancelled_move_is_finished() {
    let mut world = World::new(3, 3);
    world.move_replica(2, 4);
    while world.role(4) != Some(Role::Voter) {
        world.run_second();
    }
    assert_eq!(world.role(2), Some(Role::Learner));
    world.cancel();
    world.run_seconds(3);
    assert_eq!(world.voters(), [1, 3, 4]);
    assert_eq!(world.role(2), None);
}

#[test]
fn without_a_leader_or_a_majority_everything_waits() {
    let mut world = World::new(3, 3);
    world.move_replica(2, 4);
    world.group.leader = None;
    world.run_seconds(5);
    assert_eq!(world.next, ConfStep::Wait("the group has no reporting leader".to_owned()));
    world.group.leader = Some(PeerId(10));
    world.member(2).alive = false;
    world.member(3).alive = false;
    world.run_second();
    assert!(matches!(&world.next, ConfStep::Wait(why) if why.contains("only 1 of 3 voters")));
}

#[test]
fn externally_removed_member_is_detected() {
    let mut world = World::new(3, 5);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::StandbyLearner);
    world.group.members.pop().unwrap();
    world.run_second();
    assert_eq!(
        world.state(4),
        MemberState::StandbyLearner,
        "an unchanged conf_ver does not prove a removal"
    );
    world.group.conf_ver += 1;
    world.run_second();
    assert_eq!(world.state(4), MemberState::Removed);
    assert_eq!(world.record(4).reason, "by an external change");
}

#[test]
fn a_stale_configuration_is_ignored() {
    let mut world = World::new(3, 3);
    let before = world.group.clone();
    world.move_replica(2, 4);
    world.replication_rates.insert(4, 1);
    world.run_seconds(4);
    assert_eq!(world.state(4), MemberState::Syncing);
    // A new placement leader has a stale persisted descriptor, or a report from a deposed
    // region leader.
    let newest = std::mem::replace(&mut world.group, before);
    let records = world.records.clone();
    world.step_lifecycle();
    assert_eq!(world.records, records);
    assert_eq!(
        world.next,
        ConfStep::Wait("its newest configuration is not reported yet".to_owned())
    );
    world.group = newest;
    world.replication_rates.remove(&4);
    world.run_seconds(15);
    assert_eq!(world.voters(), [1, 3, 4]);
}

#[test]
fn absence_from_a_saved_route_is_not_a_removal() {
    let mut world = World::new(3, 5);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
    let learner = world.group.members.pop().unwrap();
    // A new placement leader has only the persisted region descriptor, which predates the learner.
    world.group.leader = None;
    world.run_second();
    assert_eq!(world.state(4), MemberState::Syncing);
    world.group.members.push(learner);
    world.group.leader = Some(PeerId(10));
    world.run_second();
    assert_eq!(world.state(4), MemberState::Syncing);
    assert!(world.changes.is_empty(), "expected no configuration change");
}
