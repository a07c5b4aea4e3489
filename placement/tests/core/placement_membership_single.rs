//! Tests of replacing the only member of a placement group.

use quorate_placement::core::command::MemberRefusal;
use quorate_placement::core::leader::{MemberAction, OWN};
use quorate_proto::NodeId;

use super::{Group, joining};
use crate::support::{demotes, removes};

const FIRST: NodeId = NodeId(1);

/// Returns a single-member group, and a joined learner that is ready to replace that member.
fn group() -> (Group, NodeId) {
    let mut group = Group::founded(1);
    let new = group.ask(2);
    group.until("it is ready", |group| group.state_of(new) == Some("Pairing"));
    group.done.clear();
    (group, new)
}

#[test]
fn a_lone_member_is_replaced_by_the_one_that_joined() {
    let (mut group, new) = group();
    group.replace(FIRST, new.0).unwrap();
    group
        .until("the first one is out", |group| !group.machine.state.members().contains_key(&FIRST));
    let name = format!("placement-{}", new.0);
    assert_eq!(
        group.done,
        [
            format!("promote {name} in place of placement-1"),
            format!("lead {}", new.0),
            "leave the joint configuration".to_owned(),
            "remove placement-1".to_owned(),
        ]
    );
    assert_eq!((group.voters(), group.me), ([new].into(), new));
    assert_eq!(group.machine.state.may_join_group(&joining(2)), Ok(Some(new)));
    let back = super::JoiningMember {
        id: Some(FIRST),
        address: "10.0.1.1:2379".to_owned(),
        ..Default::default()
    };
    assert_eq!(group.machine.state.may_join_group(&back), Err(MemberRefusal::Left(FIRST)));
}

#[test]
fn whoever_leads_at_whatever_look_the_lone_member_is_replaced() {
    for crash_at in 0..40 {
        let (mut group, new) = group();
        group.replace(FIRST, new.0).unwrap();
        // Replicate the plan first, or the crash would lose it.
        group.look();
        for look in 0..40 {
            if look == crash_at {
                group.crash();
            }
            group.look();
        }
        group.until("the first one is out", |group| {
            !group.machine.state.members().contains_key(&FIRST)
        });
        assert_eq!(group.voters(), [new].into(), "{:?}", group.done);
    }
}

#[test]
fn a_lone_member_does_not_just_go() {
    let (mut group, new) = group();
    for goes in [removes(FIRST.0), demotes([FIRST.0])] {
        assert_eq!(
            group.change(FIRST, MemberAction::Change(goes), true).unwrap_err(),
            "no voter of placement would be left: add a member and have it replace the last one, \
             or add two members"
        );
    }
    assert_eq!(group.voters(), [FIRST].into());
    assert!(group.leader.members().of(OWN).iter().all(|record| record.node == new));
}
