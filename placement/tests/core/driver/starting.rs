//! Tests of the startup decisions based on the data directory, configuration and address probe.

use quorate_placement::core::driver::starting::{
    AddressVerdict, Displaced, FolderHistory, Occupant, StartPath, StartRefusal,
};
use quorate_proto::NodeId;

#[test]
fn only_an_empty_folder_founds_a_group_and_no_member_joins_twice() {
    let (member, other) = (NodeId(1020), Some(NodeId(2)));
    for (folder, joins, id, path) in [
        (FolderHistory::Empty, false, other, Ok(StartPath::Found)),
        (FolderHistory::Empty, true, None, Ok(StartPath::Join)),
        (FolderHistory::Joining, true, other, Ok(StartPath::Join)),
        (FolderHistory::Joining, false, None, Err(StartRefusal::JoinBegun)),
        (FolderHistory::Founded(member), false, None, Ok(StartPath::Resume)),
        (FolderHistory::Founded(member), true, None, Err(StartRefusal::NotEmpty(member))),
        (FolderHistory::Joined(member), true, None, Ok(StartPath::Reenter(member))),
        (FolderHistory::Joined(member), false, Some(member), Ok(StartPath::Reenter(member))),
        (FolderHistory::Joined(member), true, other, Err(StartRefusal::OtherMember(member))),
    ] {
        assert_eq!(folder.path(joins, id), path, "{folder:?}, joins: {joins}, as {id:?}");
    }
}

/// Returns the only initial member of a group, restarted with a different listen address.
fn displaced(occupant: Occupant) -> Displaced {
    let listens = Some("new:1".to_owned());
    Displaced { occupant, has_joined: false, is_alone: true, advertised: None, listens }
}

#[test]
fn a_copy_never_starts_beside_its_original() {
    for has_joined in [false, true] {
        let copy = Displaced { has_joined, ..displaced(Occupant::Twin) };
        assert_eq!(copy.verdict(), AddressVerdict::RunsElsewhere);
    }
}

#[test]
fn only_a_member_that_is_alone_moves_without_asking() {
    let alone = displaced(Occupant::Nobody);
    assert_eq!(alone.clone().verdict(), AddressVerdict::MovesAlone("new:1".to_owned()));
    let founder = Displaced { is_alone: false, ..alone.clone() };
    assert_eq!(founder.verdict(), AddressVerdict::Misplaced("new:1".to_owned()));
    let joined = Displaced { has_joined: true, is_alone: false, ..alone.clone() };
    assert_eq!(joined.verdict(), AddressVerdict::Stays);
    let listed = Displaced { listens: None, ..alone };
    assert_eq!(listed.verdict(), AddressVerdict::Unreachable);
}

#[test]
fn a_member_behind_a_proxy_moves_only_where_it_is_told_to() {
    let behind = displaced(Occupant::Other);
    assert_eq!(behind.clone().verdict(), AddressVerdict::Stays);
    let told = Displaced { advertised: Some("told:1".to_owned()), ..behind };
    assert_eq!(told.verdict(), AddressVerdict::MovesAlone("told:1".to_owned()));
}
