//! Tests of changing a joined member's address. The member requests it with its data id, and may do
//! so only once it has stopped responding at the old address.

use std::time::Duration;

use quorate_placement::core::command::{
    Command, CommandOutcome, JoiningMember, MOVES_SINCE, MemberRefusal,
};
use quorate_placement::core::leader::OWN;
use quorate_proto::{NodeId, Role};

use super::{Group, joining};

const ELSEWHERE: &str = "10.9.9.9:2379";

/// Returns a group of three and the id of one of its two joined members.
fn group() -> (Group, NodeId) {
    let mut group = Group::founded(1);
    let second = group.ask(2);
    group.ask(3);
    group.until("three vote", |group| group.voters().len() == 3);
    group.until("all is settled", |group| group.leader.members().of(OWN).is_empty());
    (group, second)
}

/// Returns the second member's join request from its new address.
fn moved(id: NodeId) -> JoiningMember {
    JoiningMember { id: Some(id), address: ELSEWHERE.to_owned(), ..joining(2) }
}

/// Returns that request as it is replicated. The data id alone identifies the member.
fn command(id: NodeId) -> Command {
    Command::JoinMember(JoiningMember { id: None, ..moved(id) })
}

/// Returns the leader's decision on a join request.
fn asks(group: &Group, joining: &JoiningMember) -> Result<Option<NodeId>, MemberRefusal> {
    let state = &group.machine.state;
    let known = state.may_join_group(joining)?;
    group.leader.may_use_member_address(state, &group.standing(), joining, known)?;
    Ok(known)
}

fn address(group: &Group, id: NodeId) -> String {
    group.machine.state.members()[&id].address.clone()
}

#[test]
fn one_that_joined_moves_once_it_is_not_heard_of_where_it_was() {
    let (mut group, second) = group();
    let there = MemberRefusal::StillThere { member: second, address: "10.0.0.2:2379".to_owned() };
    assert_eq!(asks(&group, &moved(second)), Err(there), "it runs, or its copy does");
    group.dead.insert(second, group.now);
    group.now = group.now + Duration::from_secs(6);
    assert_eq!(asks(&group, &moved(second)), Ok(None));
    let before = group.machine.state.counters();
    let version = before.members_version;
    // Apply it twice, as after a retried proposal.
    for _ in 0..2 {
        let answer = group.machine.apply(command(second));
        assert_eq!(answer, CommandOutcome::MemberJoined(second));
        assert_eq!(address(&group, second), ELSEWHERE);
    }
    assert_eq!(group.machine.state.counters(), before, "no id is taken, and Raft knows no address");
    assert_eq!(group.machine.reloaded().members(), group.machine.state.members());
    assert_eq!(group.machine.reloaded().candidates(), group.machine.state.candidates());
    assert_eq!(asks(&group, &moved(second)), Ok(Some(second)), "it is known there now");
    // The next membership change keeps the new address.
    group.dead.clear();
    group.ask(4);
    group.until("the fourth one is there", |group| group.machine.state.members().len() == 4);
    assert!(group.machine.state.counters().members_version > version);
    assert_eq!(address(&group, second), ELSEWHERE);
}

#[test]
fn nobody_else_says_where_a_member_is() {
    let (mut group, second) = group();
    group.dead.insert(second, group.now);
    group.now = group.now + Duration::from_secs(6);
    // A different data directory, or none.
    for data_id in [103, 7_777, 0] {
        let asks_for = JoiningMember { data_id, ..moved(second) };
        let refused = asks(&group, &asks_for);
        assert_eq!(refused, Err(MemberRefusal::Unknown(second)), "data id {data_id}");
    }
    // A live member has the address.
    let to = JoiningMember { address: "10.0.1.1:2379".to_owned(), ..moved(second) };
    let refused = asks(&group, &to);
    assert!(matches!(refused, Err(MemberRefusal::AddressInUse { .. })), "{refused:?}");
    // The group has no data id for an initial member.
    let first = JoiningMember {
        id: Some(NodeId(1)),
        address: ELSEWHERE.to_owned(),
        ..JoiningMember::default()
    };
    assert_eq!(asks(&group, &first), Ok(Some(NodeId(1))));
    assert_eq!(address(&group, NodeId(1)), "10.0.1.1:2379");
    // A removed member cannot rejoin by changing its address.
    let third = group.voters().into_iter().max().unwrap();
    for roles in [
        &[(second, Role::DemotingVoter), (third, Role::DemotingVoter)][..],
        &[(second, Role::Learner), (third, Role::Learner)],
        &[(third, Role::Learner)],
    ] {
        let version = group.machine.state.counters().members_version;
        let members = roles.iter().copied().chain([(NodeId(1), Role::Voter)]).collect();
        let answer = group.machine.apply(Command::ChangeMembers { version, members });
        assert_eq!(answer, CommandOutcome::MembersChanged);
    }
    assert_eq!(asks(&group, &moved(second)), Err(MemberRefusal::Left(second)));
    let refused = CommandOutcome::MemberRefused(MemberRefusal::Left(second));
    assert_eq!(group.machine.apply(command(second)), refused);
}

#[test]
fn an_older_form_of_the_cluster_moves_nobody() {
    let mut group = Group::founded_at(1, MOVES_SINCE - 1);
    let second = group.ask(2);
    group.until("it is there", |group| group.machine.state.members().contains_key(&second));
    let refused = group.machine.state.may_join_group(&moved(second)).unwrap_err();
    let address_now = "10.0.0.2:2379".to_owned();
    assert_eq!(refused, MemberRefusal::Moved { member: second, address: address_now.clone() });
    let answer = group.machine.apply(command(second));
    assert_eq!(answer, CommandOutcome::MemberRefused(refused));
    assert_eq!(address(&group, second), address_now);
    let change = vec![("cluster_version".to_owned(), MOVES_SINCE.to_string())];
    assert_eq!(group.machine.apply(Command::ChangeSettings(change)), CommandOutcome::Done);
    assert_eq!(group.machine.state.may_join_group(&moved(second)), Ok(None));
}
