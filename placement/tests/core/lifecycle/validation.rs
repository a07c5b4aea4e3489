//! Tests that invalid membership changes are refused with the rule that they violate. Also tests
//! the choice of a *partner*: a second voter that is removed with the requested one, so that the
//! number of voters stays odd.

use quorate_placement::core::changes::lifecycle::{
    MemberChange, MemberIntent, MemberState, ReplicaRole,
};
use quorate_proto::{NodeId, Role};

use super::World;
use crate::support::{adds, demotes, moves, promotes, removes};

fn refusal(world: &mut World, change: &MemberChange, force: bool) -> String {
    let before = world.records.clone();
    let refused = world.try_begin(change, force, 78).unwrap_err().to_string();
    assert_eq!(world.records, before, "a refusal changes nothing");
    refused
}

#[test]
fn refusals_name_the_rule() {
    let mut world = World::new(3, 3);
    let cases = [
        (adds(2), "s2 has a replica of r7 already"),
        (removes(9), "s9 has no replica of r7"),
        (moves(9, 4), "s9 has no replica of r7"),
        (moves(1, 2), "s2 has a replica of r7 already"),
        (
            removes(2),
            "r7 has 3 voters and needs 3: a voter is removed only in exchange for another one, or \
             if the request is forced",
        ),
        (promotes(2), "s2 is not a learner of r7"),
    ];
    for (change, message) in cases {
        assert_eq!(refusal(&mut world, &change, false), message);
    }
    assert_eq!(
        refusal(&mut world, &demotes([1, 2, 3]), true),
        "no voter of r7 would be left: move the last one to another store, or raise `replicas` \
         to 3 first"
    );
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::StandbyLearner);
    for (target, needs) in [(3, "raise `replicas` first"), (5, "add another learner first")] {
        world.group.target_voters = target;
        assert_eq!(
            refusal(&mut world, &promotes(4), false),
            format!(
                "with 3 voters and a target of {target}, 1 learner cannot be promoted: the number \
                 of voters must stay odd, so {needs}"
            )
        );
    }
    assert_eq!(refusal(&mut world, &demotes([4]), true), "s4 is not a voter of r7");
    world.member(2).role = Role::DemotingVoter;
    assert_eq!(
        refusal(&mut world, &adds(5), false),
        "r7 is in a joint configuration; try again once it has left it"
    );
}

#[test]
fn the_only_voter_can_only_be_replaced() {
    let mut world = World::new(1, 1);
    for removal in [removes(1), demotes([1])] {
        let refused = refusal(&mut world, &removal, true);
        assert!(refused.starts_with("no voter of r7 would be left"), "{refused}");
    }
    assert!(world.try_begin(&moves(1, 2), false, 78).is_ok());
}

#[test]
fn changes_are_refused_without_a_live_majority() {
    let mut world = World::new(3, 3);
    world.member(2).alive = false;
    world.member(3).alive = false;
    let add = MemberChange::Add { to: NodeId(4), role: ReplicaRole::PermanentLearner };
    assert_eq!(
        refusal(&mut world, &add, false),
        "only 1 of 3 voters are alive: no majority can agree on a change"
    );
}

#[test]
fn a_forced_removal_prefers_a_dead_partner() {
    let mut world = World::new(5, 5);
    world.member(5).alive = false;
    world.try_begin(&removes(2), true, 77).unwrap();
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 3, 4]);
    assert_eq!(world.group.members.len(), 3);
}

#[test]
fn the_leader_is_removed_after_it_has_handed_over() {
    let mut world = World::new(5, 3);
    world.begin(&removes(1));
    world.run_seconds(10);
    assert_eq!(world.role(1), None);
    assert_eq!(world.voters().len(), 3);
    assert!(world.group.leader_member().is_some_and(|leader| leader.role == Role::Voter));
}

#[test]
fn a_demoted_pair_stays_as_learners() {
    let mut world = World::new(5, 3);
    world.begin(&demotes([4, 5]));
    world.run_seconds(100);
    assert_eq!(world.voters(), [1, 2, 3]);
    assert_eq!(
        (world.state(4), world.state(5)),
        (MemberState::KeepAsLearner, MemberState::KeepAsLearner)
    );
}

#[test]
fn the_partner_shares_a_failure_domain_with_another_voter() {
    let mut world = World::new(5, 3);
    for (node, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "d"), (5, "d")] {
        world.member(node).domain = vec![format!("zone={zone}")];
    }
    world.begin(&removes(2));
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 3, 5], "one of the two voters in zone d is removed");
}

#[test]
fn a_shared_zone_outweighs_a_rack_name_that_recurs_in_other_zones() {
    let mut world = World::new(5, 3);
    for (node, zone, rack) in
        [(1, "a", "1"), (2, "b", "1"), (3, "c", "1"), (4, "d", "2"), (5, "d", "3")]
    {
        world.member(node).domain = vec![zone.to_owned(), rack.to_owned()];
    }
    world.begin(&removes(2));
    world.run_seconds(10);
    assert_eq!(world.voters(), [1, 3, 5]);
}
