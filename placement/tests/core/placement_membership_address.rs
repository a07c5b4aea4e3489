//! Tests of changing a joined member's address. The member requests it with its data directory id,
//! and may do so only once it has stopped responding at the old address.

use std::time::Duration;

use quorate_placement::core::leader::PLACEMENT_GROUP;
use quorate_placement::core::replicated::command::{
    Command, CommandOutcome, MemberJoinRequest, MemberRefusal,
};
use quorate_proto::{NodeId, Role};

use super::{Group, member_join_request};

const ELSEWHERE: &str = "10.9.9.9:2379";

/// Returns a group of three and the id of one of its two joined members.
fn group() -> (Group, NodeId) {
    let mut group = Group::bootstrapped(1);
    let second = group.request_join(2);
    group.request_join(3);
    group.run_until("the group has three voters", |group| group.voters().len() == 3);
    group.run_until("no change is in progress", |group| {
        group.leader.lifecycles().of(PLACEMENT_GROUP).is_empty()
    });
    (group, second)
}

/// Returns the second member's join request from its new address.
fn move_request(id: NodeId) -> MemberJoinRequest {
    MemberJoinRequest { id: Some(id), address: ELSEWHERE.to_owned(), ..member_join_request(2) }
}

/// Returns the [`move_request`] as it is replicated. The data directory id alone identifies the
/// member.
fn command(id: NodeId) -> Command {
    Command::JoinMember(MemberJoinRequest { id: None, ..move_request(id) })
}

/// Returns the leader's decision on a join request.
fn decide(group: &Group, joining: &MemberJoinRequest) -> Result<Option<NodeId>, MemberRefusal> {
    let state = &group.machine.state;
    let known = state.may_join_group(joining)?;
    group.leader.may_use_member_address(state, &group.raft_progress(), joining, known)?;
    Ok(known)
}

fn address(group: &Group, id: NodeId) -> String {
    group.machine.state.members()[&id].address.clone()
}

#[test]
fn a_joined_member_moves_once_its_old_address_is_silent() {
    let (mut group, second) = group();
    let still_running =
        MemberRefusal::StillRunning { member: second, address: "10.0.0.2:2379".to_owned() };
    assert_eq!(
        decide(&group, &move_request(second)),
        Err(still_running),
        "the move should be refused while the old address responds"
    );
    group.dead.insert(second, group.now);
    group.now = group.now + Duration::from_secs(6);
    assert_eq!(decide(&group, &move_request(second)), Ok(None));
    let before = group.machine.state.counters();
    let version = before.members_version;
    // Apply the command twice, as after a retried proposal.
    for _ in 0..2 {
        let response = group.machine.apply(command(second));
        assert_eq!(response, CommandOutcome::MemberJoined(second));
        assert_eq!(address(&group, second), ELSEWHERE);
    }
    assert_eq!(group.machine.state.counters(), before, "the move changed ids or membership");
    assert_eq!(group.machine.reloaded().members(), group.machine.state.members());
    assert_eq!(group.machine.reloaded().candidates(), group.machine.state.candidates());
    assert_eq!(
        decide(&group, &move_request(second)),
        Ok(Some(second)),
        "the new address should be registered"
    );
    // The next membership change keeps the new address.
    group.dead.clear();
    group.request_join(4);
    group.run_until("the fourth member has joined", |group| {
        group.machine.state.members().len() == 4
    });
    assert!(group.machine.state.counters().members_version > version);
    assert_eq!(address(&group, second), ELSEWHERE);
}

#[test]
fn only_the_member_itself_can_change_its_address() {
    let (mut group, second) = group();
    group.dead.insert(second, group.now);
    group.now = group.now + Duration::from_secs(6);
    // A different data directory, or none.
    for data_id in [103, 7_777, 0] {
        let impostor = MemberJoinRequest { data_id, ..move_request(second) };
        let refused = decide(&group, &impostor);
        assert_eq!(refused, Err(MemberRefusal::Unknown(second)), "data id {data_id}");
    }
    // A live member has the address.
    let to = MemberJoinRequest { address: "10.0.1.1:2379".to_owned(), ..move_request(second) };
    let refused = decide(&group, &to);
    assert!(matches!(refused, Err(MemberRefusal::AddressInUse { .. })), "{refused:?}");
    // An initial member that is still running.
    let first = MemberJoinRequest {
        id: Some(NodeId(1)),
        address: ELSEWHERE.to_owned(),
        ..MemberJoinRequest::default()
    };
    assert!(matches!(decide(&group, &first), Err(MemberRefusal::StillRunning { .. })));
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
        let response = group.machine.apply(Command::ChangeMembers { version, members });
        assert_eq!(response, CommandOutcome::MembersChanged);
    }
    assert_eq!(decide(&group, &move_request(second)), Err(MemberRefusal::Left(second)));
    let refused = CommandOutcome::MemberRefused(MemberRefusal::Left(second));
    assert_eq!(group.machine.apply(command(second)), refused);
}
