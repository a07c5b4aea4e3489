//! Tests of replacing the only member of a placement group.

use quorate_placement::core::leader::{MemberAction, PLACEMENT_GROUP};
use quorate_placement::core::replicated::command::MemberRefusal;
use quorate_proto::NodeId;

use super::{Group, member_join_request};
use crate::support::{demotes, removes};

const FIRST: NodeId = NodeId(1);

/// Returns a single-member group, and a joined learner that is ready to replace that member.
fn group() -> (Group, NodeId) {
    let mut group = Group::bootstrapped(1);
    let new = group.request_join(2);
    group.run_until("the learner has caught up", |group| group.state_of(new) == Some("Pairing"));
    group.executed.clear();
    (group, new)
}

#[test]
fn a_lone_member_is_replaced_by_the_one_that_joined() {
    let (mut group, new) = group();
    group.replace(FIRST, new.0).unwrap();
    group.run_until("the first member is removed", |group| {
        !group.machine.state.members().contains_key(&FIRST)
    });
    let name = format!("placement-{}", new.0);
    assert_eq!(
        group.executed,
        [
            format!("promote {name} in place of placement-1"),
            format!("lead {}", new.0),
            "leave the joint configuration".to_owned(),
            "remove placement-1".to_owned(),
        ]
    );
    assert_eq!((group.voters(), group.me), ([new].into(), new));
    assert_eq!(group.machine.state.may_join_group(&member_join_request(2)), Ok(Some(new)));
    let rejoin = super::MemberJoinRequest {
        id: Some(FIRST),
        address: "10.0.1.1:2379".to_owned(),
        ..Default::default()
    };
    assert_eq!(group.machine.state.may_join_group(&rejoin), Err(MemberRefusal::Left(FIRST)));
}

#[test]
fn the_lone_member_is_replaced_despite_a_crash_at_any_tick() {
    for crash_at in 0..40 {
        let (mut group, new) = group();
        group.replace(FIRST, new.0).unwrap();
        // Replicate the requested change first, or the crash would lose it.
        group.tick();
        for tick in 0..40 {
            if tick == crash_at {
                group.crash();
            }
            group.tick();
        }
        group.run_until("the first member is removed", |group| {
            !group.machine.state.members().contains_key(&FIRST)
        });
        assert_eq!(group.voters(), [new].into(), "{:?}", group.executed);
    }
}

#[test]
fn a_lone_member_cannot_be_removed() {
    let (mut group, new) = group();
    for removal in [removes(FIRST.0), demotes([FIRST.0])] {
        assert_eq!(
            group.change(FIRST, MemberAction::Change(removal), true).unwrap_err(),
            "no voter of placement would be left: add a member and have it replace the last one, \
             or add two members"
        );
    }
    assert_eq!(group.voters(), [FIRST].into());
    assert!(group.leader.lifecycles().of(PLACEMENT_GROUP).iter().all(|record| record.node == new));
}
