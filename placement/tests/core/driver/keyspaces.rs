//! Tests of the keyspace requests of API V2 clients.

use quorate_proto::wire::keyspacepb::{GetAllKeyspacesRequest, KeyspaceState, LoadKeyspaceRequest};
use quorate_proto::wire::placement::KeyspaceChange;
use quorate_proto::wire::placement::keyspace_entry::State;

use super::{START_MS, TestMember};

fn change(name: &str, id: u32, state: State) -> KeyspaceChange {
    KeyspaceChange { id, name: name.to_owned(), state: state.into(), at_ms: 0 }
}

/// Returns the id, or the error in the header.
fn load(node: &mut TestMember, name: &str) -> Result<u32, String> {
    let response =
        node.request(LoadKeyspaceRequest { header: None, name: name.to_owned() }).unwrap();
    response.keyspace.map(|it| it.id).ok_or_else(|| response.header.unwrap().error.unwrap().message)
}

#[test]
fn only_enabled_keyspaces_are_loaded() {
    let node = &mut TestMember::leader(6);
    assert_eq!(load(node, "DEFAULT"), Ok(0));
    for (name, id) in [("a", 1), ("b", 2), ("c", 3), ("d", 4)] {
        node.change(change(name, id, State::Enabled)).unwrap();
    }
    for (name, id, state) in
        [("b", 2, State::Removing), ("b", 2, State::Removed), ("c", 3, State::Removing)]
    {
        node.change(change(name, id, state)).unwrap();
    }
    assert_eq!(load(node, "a"), Ok(1));
    assert!(load(node, "b").unwrap_err().contains("does not exist"));
    assert!(load(node, "c").unwrap_err().contains("being removed"));
    assert!(load(node, &"n".repeat(1 << 20)).unwrap_err().len() < 200);

    let mut page = |start_id, limit| {
        node.request(GetAllKeyspacesRequest { header: None, start_id, limit }).unwrap().keyspaces
    };
    assert_eq!(page(0, 0).iter().map(|it| it.id).collect::<Vec<_>>(), [0, 1, 3, 4]);
    assert_eq!(page(u32::MAX, u32::MAX), []);
    let [archived] = &page(2, 1)[..] else { panic!("expected exactly one keyspace") };
    assert_eq!((archived.id, archived.state()), (3, KeyspaceState::Archived));
    assert!((0..60).contains(&(archived.created_at - (START_MS / 1_000).cast_signed())));
}
