//! Table-driven tests of the promotion rules and the safety check.

use quorate_placement::core::changes::lifecycle::{
    MemberIntent, MemberRecord, MemberState, UnsafeChange, check_joint_change, choose, safe_batch,
};
use quorate_proto::{PeerId, Role};

use super::{group, member};

/// `safe_batch(voters, candidates, target)` is the number of learners to promote at once.
#[test]
fn safe_batch_keeps_the_voter_count_odd() {
    for (voters, candidates, batch) in
        [(2, 2, 1), (1, 1, 0), (1, 2, 2), (3, 1, 0), (3, 2, 2), (2, 1, 1)]
    {
        assert_eq!(safe_batch(voters, candidates, 7), batch, "({voters}, {candidates})");
    }
    assert_eq!(safe_batch(3, 100, 5), 2, "capped by the target");
    assert_eq!(safe_batch(1, 100, 5), 4);
    assert_eq!(safe_batch(3, 100, 3), 0);
    assert_eq!(safe_batch(5, 2, 3), 0);
}

#[test]
fn three_voters_and_a_hundred_learners_promote_two() {
    let mut world = super::World::new(3, 5);
    for node in 4..104 {
        world.with_learner(node, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
    }
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 2, 3, 4, 5]);
    world.run_seconds(400);
    assert_eq!(world.voters(), [1, 2, 3, 4, 5]);
    assert_eq!(world.group.members.len(), 103, "no learner is removed");
}

#[test]
fn two_learners_are_promoted_together_and_a_single_one_waits() {
    let mut world = super::World::new(3, 5);
    for node in 4..6 {
        world.with_learner(node, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
    }
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 2, 3, 4, 5]);
    assert_eq!(world.changes.len(), 2, "one joint change: entered and left");

    let mut world = super::World::new(3, 5);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
    world.run_seconds(10_000);
    assert!(world.changes.is_empty(), "a single learner waits and is not removed");
    assert_eq!(world.role(4), Some(Role::Learner));
}

#[test]
fn learners_are_chosen_by_failure_domain_then_by_arrival() {
    let mut group = group(3, 5);
    let zone = |zone: &str| vec![format!("zone={zone}")];
    for (at, name) in ["a", "b", "b"].iter().enumerate() {
        group.members[at].domain = zone(name);
    }
    let initial_group = group.clone();
    let learner = |node: u64, joined_ms: u64, name: &str| {
        let mut learner = member(node, Role::Learner);
        learner.domain = zone(name);
        let intent = MemberIntent::Vote { replacing: None };
        (
            MemberRecord::for_existing(
                &initial_group,
                &learner,
                intent,
                MemberState::StandbyLearner,
                joined_ms,
            ),
            learner,
        )
    };
    let learners =
        [learner(4, 10, "a"), learner(5, 20, "c"), learner(6, 30, "c"), learner(7, 40, "d")];
    let candidates = || learners.iter().map(|(record, member)| (record, member)).collect();
    let chosen = |count| -> Vec<u64> {
        let chosen = choose(&group, candidates(), count);
        chosen.iter().map(|(record, _)| record.node.0).collect()
    };
    assert_eq!(chosen(2), [5, 7], "learners in new zones are preferred to older learners");
    assert_eq!(chosen(4), [5, 7, 4, 6], "the others follow in order of arrival");
}

#[test]
fn unsafe_joint_changes_are_rejected() {
    let peers = |nodes: &[u64]| -> Vec<PeerId> { nodes.iter().map(|n| PeerId(n * 10)).collect() };
    let check_change = |dead: &[u64], promote: &[u64], demote: &[u64]| {
        let mut group = group(3, 5);
        group.members.extend([member(4, Role::Learner), member(5, Role::Learner)]);
        for member in &mut group.members {
            member.alive = !dead.contains(&member.node.0);
        }
        check_joint_change(&group, &peers(promote), &peers(demote))
    };
    assert_eq!(check_change(&[], &[4, 5], &[]), Ok(()));
    assert_eq!(check_change(&[], &[4], &[2]), Ok(()));
    assert_eq!(check_change(&[2], &[4], &[2]), Ok(()), "a dead voter is replaced");
    assert_eq!(check_change(&[], &[4], &[]), Err(UnsafeChange::EvenVoters(4)));
    assert_eq!(check_change(&[], &[], &[2]), Err(UnsafeChange::EvenVoters(2)));
    assert_eq!(check_change(&[], &[4], &[1]), Err(UnsafeChange::DemotesLeader));
    assert_eq!(check_change(&[], &[3], &[]), Err(UnsafeChange::WrongRole(PeerId(30), "learner")));
    assert_eq!(check_change(&[], &[], &[4]), Err(UnsafeChange::WrongRole(PeerId(40), "voter")));
    let lost = UnsafeChange::OldQuorum { alive: 1, voters: 3 };
    assert_eq!(check_change(&[2, 3], &[4], &[2]), Err(lost));
    let lost = UnsafeChange::NewQuorum { alive: 2, voters: 5 };
    assert_eq!(check_change(&[3, 4, 5], &[4, 5], &[]), Err(lost));
    let less_tolerant = UnsafeChange::LessTolerant { before: 1, after: 0 };
    assert_eq!(
        check_change(&[4], &[4], &[2]),
        Err(less_tolerant.clone()),
        "no dead learner is promoted"
    );
    assert_eq!(check_change(&[4, 5], &[4, 5], &[]), Err(less_tolerant));
    let mut joint = group(3, 3);
    joint.members[2].role = Role::DemotingVoter;
    assert_eq!(check_joint_change(&joint, &[], &[]), Err(UnsafeChange::Joint));
}
