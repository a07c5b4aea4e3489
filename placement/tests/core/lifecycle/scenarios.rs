//! Scenarios in which members join, wait and leave without faults. The number of voters stays odd,
//! so a member is promoted or removed together with a second one, its *partner*, unless one
//! replaces another.

use quorate_placement::core::changes::lifecycle::{
    ConfChange, ConfStep, MemberChange, MemberIntent, MemberState, ReplicaRole,
};
use quorate_proto::{NodeId, PeerId, Role};

use super::World;
use crate::support::{moves, promotes, removes};

#[test]
fn two_learners_join_pair_and_are_promoted_in_one_joint_change() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.run_seconds(8);
    assert!(matches!(world.state(4), MemberState::Pairing { .. }), "{:?}", world.state(4));
    assert_eq!(world.voters(), [1, 2, 3]);
    assert_eq!(world.next, ConfStep::Wait("s4 waits for a partner".to_owned()));
    world.add(5);
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 2, 3, 4, 5]);
    assert!(world.records.is_empty(), "member records must be deleted after promotion");
    let recorded: Vec<&str> = world.events.iter().map(String::as_str).collect();
    assert_eq!(
        recorded,
        [
            "r7 s4 joined as learner",
            "r7 s4 syncing, match 1300 of 1300",
            "r7 s4 ready, waiting for a partner (voters 3, target 5)",
            "r7 s5 joined as learner",
            "r7 s5 syncing, match 2100 of 2100",
            "r7 s5 ready (voters 3, target 5)",
            "r7 s4+s5 promoted, voters 5",
        ]
    );
    let joint = |change: &&ConfChange| matches!(change, ConfChange::EnterJoint { .. });
    assert_eq!(world.changes.iter().filter(joint).count(), 1);
    assert_eq!(world.changes.last(), Some(&ConfChange::LeaveJoint));
}

#[test]
fn a_lone_learner_waits_stands_by_and_is_promoted_once_a_partner_is_ready() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.run_seconds(8);
    world.run_seconds(world.limits.pairing_ms / 1_000 + 1);
    assert_eq!(world.state(4), MemberState::StandbyLearner);
    assert!(
        world.has_event("r7 s4 is now a standby learner: no second learner became ready in time")
    );
    // A day later the standby learner is still a healthy member.
    world.run_seconds(24 * 3_600);
    assert_eq!(world.state(4), MemberState::StandbyLearner);
    assert_eq!(world.role(4), Some(Role::Learner));
    world.add(5);
    world.run_seconds(15);
    assert_eq!(world.voters(), [1, 2, 3, 4, 5]);
    assert_eq!(world.events.last().unwrap(), "r7 s4+s5 promoted, voters 5");
}

#[test]
fn a_replica_moves_by_one_joint_swap() {
    let mut world = World::new(3, 3);
    world.move_replica(2, 4);
    world.run_seconds(15);
    assert_eq!(world.voters(), [1, 3, 4]);
    assert_eq!(world.role(2), None);
    assert_eq!(world.state(2), MemberState::Removed);
    let peer = world.group.member_on(NodeId(4)).unwrap().peer;
    assert_eq!(
        world.changes,
        [
            ConfChange::AddLearner { node: NodeId(4), peer },
            ConfChange::EnterJoint { promote: vec![peer], demote: vec![PeerId(20)] },
            ConfChange::LeaveJoint,
            ConfChange::RemoveLearner { peer: PeerId(20) },
        ]
    );
    assert!(world.has_event("r7 s4 promoted in place of s2, voters 3"));
    assert!(world.has_event("r7 s2 removed"));
}

#[test]
fn a_leader_hands_over_before_it_is_replaced() {
    let mut world = World::new(3, 3);
    world.move_replica(1, 4);
    for _ in 0..20 {
        world.run_second();
        if let ConfStep::TransferLeader { to, why } = &world.next {
            assert_eq!((to.0, why.as_str()), (2, "s1 leads and is about to be replaced"));
            assert_eq!(world.voters(), [1, 2, 3], "nothing has changed yet");
        }
    }
    assert_eq!(world.group.leader, Some(PeerId(20)));
    assert_eq!(world.voters(), [2, 3, 4]);
    assert_eq!(world.role(1), None);
}

#[test]
fn an_analytics_learner_is_not_promoted() {
    let mut world = World::new(3, 5);
    world.begin(&MemberChange::Add { to: NodeId(4), role: ReplicaRole::PermanentLearner });
    world.run_seconds(10);
    assert_eq!(world.state(4), MemberState::KeepAsLearner);
    // A permanent (analytics) learner is never the second learner of a promoted pair.
    world.add(5);
    world.run_seconds(600);
    assert_eq!(world.voters(), [1, 2, 3]);
    assert_eq!(
        (world.state(4), world.state(5)),
        (MemberState::KeepAsLearner, MemberState::StandbyLearner)
    );
    world.begin(&promotes(4));
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 2, 3, 4, 5], "the learner is promoted on request");
}

#[test]
fn an_analytics_learner_moves_without_touching_a_voter() {
    let mut world = World::new(3, 3);
    world.with_learner(4, MemberIntent::Learn, MemberState::KeepAsLearner);
    world.move_replica(4, 5);
    world.run_seconds(15);
    assert_eq!((world.role(4), world.role(5)), (None, Some(Role::Learner)));
    assert_eq!(world.state(5), MemberState::KeepAsLearner);
    assert!(world.changes.iter().all(|change| !matches!(change, ConfChange::EnterJoint { .. })));
}

#[test]
fn five_voters_become_three_in_one_step() {
    let mut world = World::new(5, 3);
    world.begin(&removes(2));
    world.run_seconds(10);
    assert_eq!(world.voters().len(), 3);
    assert_eq!(world.role(2), None);
    assert_eq!(world.group.members.len(), 3, "a second voter must be removed with s2");
    assert_eq!(world.role(1), Some(Role::Voter), "the leader is never chosen as the partner");
    let joint = |change: &&ConfChange| matches!(change, ConfChange::EnterJoint { .. });
    assert_eq!(world.changes.iter().filter(joint).count(), 1);
}

#[test]
fn a_standby_learner_is_the_first_choice_for_a_lost_voter() {
    let mut world = World::new(3, 3);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::StandbyLearner);
    world.run_seconds(3);
    world.member(3).alive = false;
    world.member(3).silent_ms = 1_800_000;
    world.move_replica(3, 4);
    world.run_seconds(6);
    assert_eq!(world.voters(), [1, 2, 4]);
    assert!(world.changes.iter().all(|change| !matches!(change, ConfChange::AddLearner { .. })));
}

#[test]
fn joins_are_one_at_a_time_first_in_first_out() {
    let mut world = World::new(3, 5);
    world.executes_orders = false;
    world.add(5);
    world.now_ms += 10;
    world.add(4);
    let added = |world: &World| match &world.next {
        ConfStep::Change(ConfChange::AddLearner { node, .. }) => node.0,
        other => panic!("{other:?}"),
    };
    world.run_seconds(2);
    assert_eq!(added(&world), 5);
    world.executes_orders = true;
    world.run_second();
    world.executes_orders = false;
    world.run_second();
    assert_eq!(added(&world), 4);
}

#[test]
fn a_group_that_starts_with_two_voters_grows_to_three() {
    let mut world = World::new(2, 3);
    world.add(3);
    for _ in 0..10 {
        let even = world.group.voters().count().is_multiple_of(2);
        world.executes_orders = !even;
        world.run_second();
        if let (true, ConfStep::Change(change)) = (even, world.next.clone()) {
            world.changes.push(change.clone());
            world.apply_unchecked(change);
        }
    }
    assert_eq!(world.voters(), [1, 2, 3]);
}

#[test]
fn the_only_voter_hands_over_in_the_joint_configuration() {
    let mut world = World::new(1, 1);
    world.move_replica(1, 4);
    let mut changes_before_transfer = Vec::new();
    for _ in 0..20 {
        world.run_second();
        if let ConfStep::TransferLeader { to, why } = &world.next {
            assert_eq!((to.0, why.as_str()), (4, "the joint configuration demotes the leader"));
            assert_eq!(world.role(1), Some(Role::DemotingVoter), "a demoting voter still votes");
            changes_before_transfer.push(world.changes.len());
        }
    }
    let peer = world.group.member_on(NodeId(4)).unwrap().peer;
    assert_eq!(
        changes_before_transfer,
        [2],
        "leadership is transferred once, after the second change"
    );
    assert_eq!(
        world.changes,
        [
            ConfChange::AddLearner { node: NodeId(4), peer },
            ConfChange::EnterJoint { promote: vec![peer], demote: vec![PeerId(10)] },
            ConfChange::LeaveJoint,
            ConfChange::RemoveLearner { peer: PeerId(10) },
        ]
    );
    assert_eq!((world.voters(), world.group.leader), (vec![4], Some(peer)));
    assert!(world.has_event("r7 s4 promoted in place of s1, voters 1"));
    assert!(world.has_event("r7 s1 removed"));
}

#[test]
fn sole_voter_waits_for_an_eligible_successor() {
    let mut world = World::new(1, 1);
    world.move_replica(1, 4);
    while world.role(4) != Some(Role::IncomingVoter) {
        world.run_second();
    }
    // The new voter stops responding. There is no transfer and no `LeaveJoint` until it is back.
    world.member(4).can_lead = false;
    world.member(4).alive = false;
    world.run_seconds(30);
    let wait_reason =
        "the joint configuration demotes the leader, and no other voter is able to lead now";
    assert_eq!(world.next, ConfStep::Wait(wait_reason.to_owned()));
    assert_eq!((world.role(1), world.group.leader), (Some(Role::DemotingVoter), Some(PeerId(10))));
    world.member(4).alive = true;
    world.member(4).can_lead = true;
    world.run_seconds(5);
    assert_eq!(world.voters(), [4]);
    assert_eq!(world.role(1), None);
}

#[test]
fn a_voter_stays_if_its_replacement_goes_on_standby() {
    let mut world = World::new(3, 3);
    let exchange = moves(1, 4);
    world.try_begin(&exchange, false, 0).unwrap();
    for voter in 1..=3 {
        world.member(voter).can_lead = false;
    }
    world.run_seconds(600);
    assert_eq!(world.state(4), MemberState::StandbyLearner);
    assert_eq!(
        world.records.len(),
        1,
        "the leader is no longer being removed: {:?}",
        world.records
    );
    world.member(2).can_lead = true;
    world.run_seconds(60);
    assert_eq!(world.voters(), [1, 2, 3]);
    world.try_begin(&exchange, false, 0).unwrap();
    world.run_seconds(60);
    assert_eq!(world.voters(), [2, 3, 4]);
}

#[test]
fn leaving_voters_lead_until_their_own_removal() {
    let mut world = World::new(3, 3);
    for voter in 1..=3 {
        world.member(voter).is_leaving = true;
    }
    world.move_replica(1, 4);
    while world.voters().contains(&1) {
        world.run_second();
    }
    world.run_seconds(5);
    let leader_of = |world: &World| world.group.leader_member().map(|member| member.node.0);
    assert!(matches!(leader_of(&world), Some(2 | 3)), "{:?}", leader_of(&world));
    // A voter that is not leaving is preferred.
    let leader = leader_of(&world).unwrap();
    world.move_replica(leader, 5);
    while world.voters().contains(&leader) {
        world.run_second();
    }
    assert_eq!(leader_of(&world), Some(4));
}

#[test]
fn sole_voter_stays_if_its_replacement_does_not_catch_up() {
    let mut world = World::new(1, 1);
    world.replication_rates.insert(4, 10);
    world.move_replica(1, 4);
    world.run_seconds(600);
    assert_eq!((world.voters(), world.role(4)), (vec![1], Some(Role::Learner)));
    let joint = |change: &&ConfChange| matches!(change, ConfChange::EnterJoint { .. });
    assert_eq!(world.changes.iter().filter(joint).count(), 0);
}
