//! Tests of cancelling a placement member's join, and of events about unresponsive members.

use std::time::Duration;

use quorate_placement::core::leader::MemberAction;
use quorate_proto::NodeId;

use super::Group;
use crate::support::seconds;

#[test]
fn a_manually_cancelled_join_is_not_retried() {
    let mut group = Group::bootstrapped(1);
    let second = group.request_join(2);
    let retry_join_and_tick = |group: &mut Group| {
        group.leader.retry_join(&group.machine.state, second, group.now);
        group.tick();
    };
    // The member is not added yet, and its process keeps retrying.
    group.tick_without_step();
    group.change(second, MemberAction::Cancel, false).unwrap();
    // The cancellation holds an hour later, and across a failover.
    for _ in 0..20 {
        retry_join_and_tick(&mut group);
    }
    group.now = group.now + Duration::from_secs(3_600);
    retry_join_and_tick(&mut group);
    group.crash();
    retry_join_and_tick(&mut group);
    assert_eq!(group.state_of(second), Some("Removed"));
    assert_eq!(group.machine.state.members().len(), 1);
    group.change(second, MemberAction::Release, false).unwrap();
    retry_join_and_tick(&mut group);
    group.run_until("the learner is on standby", |group| {
        group.state_of(second) == Some("StandbyLearner")
    });
}

#[test]
fn a_silent_member_and_its_return_raise_events() {
    let mut group = Group::bootstrapped(3);
    group.run_until("time passes", |group| group.now >= seconds(2));
    group.dead.insert(NodeId(3), group.now);
    group.run_until("the member has been silent for ten seconds", |group| group.now >= seconds(12));
    let silent = "placement-3 is silent";
    assert_eq!(group.events(), [silent]);
    group.dead.clear();
    group.run_until("the member responds again", |group| group.events().len() > 1);
    assert_eq!(group.events(), [silent, "placement-3 is responding again"]);
}
