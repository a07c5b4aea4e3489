//! Tests that standbys (spare learners) of the placement group replace lost voters.

use quorate_placement::core::replicated::command::{Command, CommandOutcome};
use quorate_proto::NodeId;

use super::Group;

#[test]
fn a_standby_replaces_a_lost_voter() {
    let mut group = Group::bootstrapped(3);
    let change = vec![("store.down_ms".to_owned(), "60000".to_owned())];
    assert_eq!(group.machine.apply(Command::ChangeSettings(change)), CommandOutcome::Done);
    let new = group.request_join(4);
    group.run_until("the learner is on standby", |group| {
        group.state_of(new) == Some("StandbyLearner")
    });
    group.dead.insert(NodeId(3), group.now);
    group.run_until("the standby is promoted", |group| group.voters().contains(&new));
    group.run_until("the lost member is removed", |group| {
        !group.machine.state.members().contains_key(&NodeId(3))
    });
    // The next replacement does not wait ten minutes for the removed member's record to expire.
    let next = group.request_join(5);
    group.run_until("the learner has caught up", |group| group.state_of(next) == Some("Pairing"));
    group.dead.insert(NodeId(2), group.now);
    for _ in 0..500 {
        group.tick();
    }
    assert!(group.voters().contains(&next), "blocked: {}", group.leader.placement_wait_reason());
}

#[test]
fn a_stale_standby_is_not_chosen_again() {
    let mut group = Group::bootstrapped(3);
    let change = vec![("store.down_ms".to_owned(), "60000".to_owned())];
    assert_eq!(group.machine.apply(Command::ChangeSettings(change)), CommandOutcome::Done);
    let stuck = group.request_join(4);
    group.run_until("the learner is on standby", |group| {
        group.state_of(stuck) == Some("StandbyLearner")
    });
    group.stuck.insert(stuck, group.last_index);
    group.last_index += 100_000;
    group.dead.insert(NodeId(3), group.now);
    group.run_until("the standby is stale", |group| {
        group.events().iter().any(|event| event.contains("is stale"))
    });
    let healthy = group.request_join(5);
    group.run_until("the healthy learner is promoted", |group| group.voters().contains(&healthy));
    assert_eq!(group.voters(), [NodeId(1), NodeId(2), healthy].into());
}
