//! Property test of Raft membership changes: both halves of a joint configuration keep an odd
//! number of voters, every step has a live majority, joint configurations are completed, and
//! healthy learners stay.

use proptest::prelude::*;
use quorate_placement::core::changes::lifecycle::{
    CatchUpProgress, ConfChange, ConfStep, Group, MemberChange, MemberIntent, MemberState,
    MemberStatus, ReplicaRole,
};
use quorate_proto::{LogIndex, NodeId, Role};

use super::World;

/// A random request or fault.
#[derive(Clone, Debug)]
enum Event {
    Begin(MemberChange, bool),
    Cancel,
    Alive(u64, bool),
    TargetVoters(usize),
    ReplicationRate(u64, u64),
    Lead(u64),
    LoseOrdersForSeconds(u64),
    PlacementFailover,
    ResetMatchIndex(u64),
    Seconds(u64),
}

const NODES: u64 = 9;

fn changes() -> impl Strategy<Value = MemberChange> {
    let node = || (1..=NODES).prop_map(NodeId);
    let nodes = || prop::collection::vec(node(), 1..3);
    prop_oneof![
        (node(), any::<bool>()).prop_map(|(to, analytics)| MemberChange::Add {
            to,
            role: if analytics { ReplicaRole::PermanentLearner } else { ReplicaRole::Standard },
        }),
        (node(), node()).prop_map(|(from, to)| MemberChange::Move { from, to }),
        node().prop_map(|from| MemberChange::Remove { from }),
        nodes().prop_map(|nodes| MemberChange::Promote { nodes }),
        nodes().prop_map(|nodes| MemberChange::Demote { nodes }),
    ]
}

fn events() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => (changes(), any::<bool>()).prop_map(|(change, force)| Event::Begin(change, force)),
        1 => Just(Event::Cancel),
        3 => (1..=NODES, any::<bool>()).prop_map(|(node, alive)| Event::Alive(node, alive)),
        1 => prop::sample::select(vec![1usize, 3, 5, 7]).prop_map(Event::TargetVoters),
        2 => (1..=NODES, prop::sample::select(vec![0u64, 50, 100, 100_000]))
            .prop_map(|(node, rate)| Event::ReplicationRate(node, rate)),
        2 => (1..=NODES).prop_map(Event::Lead),
        2 => (1..40u64).prop_map(Event::LoseOrdersForSeconds),
        1 => Just(Event::PlacementFailover),
        1 => (1..=NODES).prop_map(Event::ResetMatchIndex),
        8 => (1..200u64).prop_map(Event::Seconds),
    ]
}

fn has_live_majority<'a>(members: impl Iterator<Item = &'a MemberStatus>) -> bool {
    let (all, alive) =
        members.fold((0, 0), |(all, alive), member| (all + 1, alive + usize::from(member.alive)));
    alive * 2 > all
}

/// Checks the safety of the pending configuration change before it is executed.
fn check(world: &World) {
    let ConfStep::Change(change) = &world.next else { return };
    let before: &Group = &world.group;
    assert!(
        has_live_majority(before.voters()) && has_live_majority(before.outgoing()),
        "{change:?} without a majority"
    );
    match change {
        ConfChange::AddLearner { .. } => {}
        ConfChange::EnterJoint { promote, demote } => {
            assert!(!before.is_joint(), "a joint change in a joint configuration");
            let demotes_the_leader = demote.iter().any(|peer| before.leader == Some(*peer));
            let swaps_the_only_voter = before.voters().count() == 1 && promote.len() == 1;
            assert!(!demotes_the_leader || swaps_the_only_voter, "demotes the leader");
            let after = before.members.iter().filter(|member| {
                (member.role == Role::Voter && !demote.contains(&member.peer))
                    || promote.contains(&member.peer)
            });
            assert!(has_live_majority(after.clone()), "no live majority afterwards");
            assert_eq!(after.count() % 2, 1);
            for peer in promote {
                let member = before.peer(*peer).unwrap();
                assert!(
                    member.silent_ms <= world.limits.contact_ms,
                    "an unresponsive learner is promoted"
                );
            }
        }
        ConfChange::LeaveJoint => {
            assert!(before.is_joint());
            let current_leader = before.leader_member().unwrap();
            assert_ne!(current_leader.role, Role::DemotingVoter, "the leader would be demoted");
        }
        ConfChange::RemoveLearner { peer } => {
            let record = world.records.iter().find(|record| record.peer == *peer).unwrap();
            let standby =
                matches!(record.state, MemberState::StandbyLearner | MemberState::KeepAsLearner);
            let is_leaving = matches!(record.intent, MemberIntent::Leave { .. });
            assert!(is_leaving || !standby, "a healthy learner is removed: {record:?}");
        }
    }
}

fn advance(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        for member in &mut world.group.members {
            member.silent_ms = if member.alive { 100 } else { member.silent_ms + 1_000 };
            member.can_lead = member.alive && member.role != Role::Learner;
        }
        let has_live_leader = world.group.leader_member().is_some_and(|leader| leader.alive);
        let has_quorum =
            has_live_majority(world.group.voters()) && has_live_majority(world.group.outgoing());
        if !has_live_leader {
            // Elect an eligible voter if there is a quorum.
            let successor = world.group.members.iter().find(|m| m.can_lead && has_quorum);
            world.group.leader = successor.map(|member| member.peer);
        }
        let executes_orders = world.executes_orders;
        world.executes_orders = false;
        world.run_second();
        check(world);
        world.executes_orders = executes_orders;
        if executes_orders && has_quorum && world.group.leader.is_some() {
            world.execute_order();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn every_change_is_safe(
        voters in prop::sample::select(vec![1u64, 3, 5]),
        target in prop::sample::select(vec![1usize, 3, 5, 7]),
        script in prop::collection::vec(events(), 1..40),
    ) {
        let mut world = World::new(voters, target);
        world.limits.pairing_ms = 20_000;
        world.limits.promotion_ms = 40_000;
        world.limits.zombie_ms = 60_000;
        let mut operator = 100;
        for event in script {
            match event {
                Event::Begin(change, force) => {
                    operator += 1;
                    let _ = world.try_begin(&change, force, operator);
                }
                Event::Cancel => {
                    if !world.group.is_joint() {
                        world.abort(operator);
                    }
                }
                Event::Alive(node, alive) => {
                    if world.role(node).is_some() {
                        world.member(node).alive = alive;
                    }
                }
                Event::TargetVoters(target) => world.group.target_voters = target,
                Event::ReplicationRate(node, rate) => {
                    world.replication_rates.insert(node, rate);
                }
                Event::Lead(node) => {
                    let is_eligible = world.group.member_on(NodeId(node)).is_some_and(|member| {
                        member.alive && member.role != Role::Learner
                            && member.role != Role::IncomingVoter
                    });
                    if is_eligible {
                        world.group.leader = Some(world.member(node).peer);
                    }
                }
                Event::LoseOrdersForSeconds(seconds) => {
                    world.executes_orders = false;
                    advance(&mut world, seconds);
                    world.executes_orders = true;
                }
                // A placement failover: member records survive, but catch-up progress does not.
                Event::PlacementFailover => {
                    let now_ms = world.now_ms;
                    for record in &mut world.records {
                        record.catch_up = CatchUpProgress::new(now_ms);
                    }
                }
                Event::ResetMatchIndex(node) => {
                    if world.role(node) == Some(Role::Learner) {
                        world.member(node).matched = Some(LogIndex(0));
                    }
                }
                Event::Seconds(seconds) => advance(&mut world, seconds),
            }
        }
        // Heal all faults. The group must settle in a non-joint configuration with nothing to do.
        for node in 1..=NODES {
            world.replication_rates.remove(&node);
            if world.role(node).is_some() {
                world.member(node).alive = true;
            }
        }
        for record in &mut world.records {
            record.held = false;
        }
        advance(&mut world, 300);
        prop_assert!(!world.group.is_joint());
        prop_assert!(
            !matches!(world.next, ConfStep::Change(_) | ConfStep::TransferLeader { .. }),
            "a change is still pending: {:?} {:?}", world.next, world.records
        );
    }
}
