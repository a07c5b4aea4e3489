//! Tests of the startup decisions based on the data directory, configuration and address probe
//! (which process responds at the member's recorded address).

use quorate_placement::core::driver::startup::{
    AddressCheck, AddressDecision, AddressProbe, DataDirState, StartPath, StartRefusal,
};
use quorate_proto::NodeId;

#[test]
fn only_an_empty_directory_bootstraps_and_no_member_joins_twice() {
    let (member, other) = (NodeId(1020), Some(NodeId(2)));
    for (dir, joins, id, path) in [
        (DataDirState::Empty, false, other, Ok(StartPath::Bootstrap)),
        (DataDirState::Empty, true, None, Ok(StartPath::Join)),
        (DataDirState::Joining, true, other, Ok(StartPath::Join)),
        (DataDirState::Joining, false, None, Err(StartRefusal::JoinIncomplete)),
        (DataDirState::InitialMember(member), false, None, Ok(StartPath::Resume)),
        (DataDirState::InitialMember(member), true, None, Err(StartRefusal::NotEmpty(member))),
        (DataDirState::Joined(member), true, None, Ok(StartPath::Rejoin(member))),
        (DataDirState::Joined(member), false, Some(member), Ok(StartPath::Rejoin(member))),
        (DataDirState::Joined(member), true, other, Err(StartRefusal::OtherMember(member))),
    ] {
        assert_eq!(dir.path(joins, id), path, "{dir:?}, joins: {joins}, as {id:?}");
    }
}

/// Returns the only initial member of a group, restarted with a different listen address.
fn restarted_at_new_address(probe: AddressProbe) -> AddressCheck {
    let new_address = Some("new:1".to_owned());
    AddressCheck {
        probe,
        may_register: false,
        is_alone: true,
        advertised: None,
        listen_address: new_address,
    }
}

#[test]
fn a_copied_member_does_not_start_while_the_original_runs() {
    for may_register in [false, true] {
        let copy =
            AddressCheck { may_register, ..restarted_at_new_address(AddressProbe::SameMember) };
        assert_eq!(copy.decide(), AddressDecision::DuplicateRunning);
    }
}

#[test]
fn only_a_sole_member_changes_its_address_without_confirmation() {
    let alone = restarted_at_new_address(AddressProbe::NoListener);
    assert_eq!(alone.clone().decide(), AddressDecision::UpdateLocally("new:1".to_owned()));
    let initial_member = AddressCheck { is_alone: false, ..alone.clone() };
    assert_eq!(initial_member.decide(), AddressDecision::WrongAddress("new:1".to_owned()));
    let joined = AddressCheck { may_register: true, is_alone: false, ..alone.clone() };
    assert_eq!(joined.decide(), AddressDecision::Register("new:1".to_owned()));
    let without_listen_address = AddressCheck { listen_address: None, ..alone };
    assert_eq!(without_listen_address.decide(), AddressDecision::Unreachable);
}

#[test]
fn a_member_behind_a_proxy_moves_only_to_an_advertised_address() {
    let displaced = restarted_at_new_address(AddressProbe::Other);
    assert_eq!(displaced.decide(), AddressDecision::UpdateLocally("new:1".to_owned()));
    let proxied = restarted_at_new_address(AddressProbe::ThisProcess);
    assert_eq!(proxied.clone().decide(), AddressDecision::Keep);
    let with_advertised = AddressCheck { advertised: Some("proxy:1".to_owned()), ..proxied };
    assert_eq!(with_advertised.decide(), AddressDecision::UpdateLocally("proxy:1".to_owned()));
}
