//! Tests of the identity stored in a data directory.

use quorate_engine::{MemoryEngine, Reader as _};
use quorate_proto::Role;

use super::*;

fn group() -> Vec<PlacementMember> {
    let member = |id| PlacementMember {
        id: NodeId(id),
        name: format!("placement-{id}"),
        address: format!("127.0.0.1:{id}"),
        role: Role::Voter,
    };
    (1..=3).map(member).collect()
}

#[test]
fn fingerprint_depends_on_member_addresses() {
    let mut other = group();
    assert_eq!(fingerprint(&group()), fingerprint(&other));
    other[2].address = "127.0.0.1:4".to_owned();
    assert_ne!(fingerprint(&group()), fingerprint(&other));
}

#[test]
fn joining_member_persists_its_identity_before_the_request() {
    let memory = MemoryEngine::new();
    let (engine, dir): (Arc<dyn Engine>, _) = (Arc::new(memory.clone()), Path::new("folder"));
    let member = JoinedMember {
        data_id: 8,
        fingerprint: fingerprint(&group()),
        name: String::new(),
        address: "127.0.0.1:44".to_owned(),
    };
    init_joining(engine.as_ref(), dir, &member).unwrap();
    assert_eq!(read_identity(engine.as_ref(), dir).unwrap().unwrap().member, NodeId(0));
    save_joined(engine.as_ref(), NodeId(7), &member, &group()).unwrap();
    let engine: Arc<dyn Engine> = Arc::new(memory.crash(|_| 0));
    assert_eq!(load(&engine, dir).unwrap().0, AppliedStatus::empty());
    let reloaded = read_identity(engine.as_ref(), dir).unwrap().unwrap();
    assert_eq!((reloaded.member, reloaded.joined.unwrap().data_id), (NodeId(7), 8));
    assert_eq!(reloaded.initial_members, group());
}

#[test]
fn a_new_address_keeps_the_directory_format() {
    let engine = MemoryEngine::new();
    let member_at = |address: &str| JoinedMember {
        data_id: 8,
        fingerprint: 1,
        name: String::new(),
        address: address.to_owned(),
    };
    save_joined(&engine, NodeId(7), &member_at("old:1"), &group()).unwrap();
    let mut batch = WriteBatch::new();
    require_version(&engine, &mut batch, KNOWN_VERSION).unwrap();
    engine.write_synced(batch).unwrap();
    save_address(&engine, NodeId(7), &member_at("new:1"), &group()).unwrap();
    let stored = wire::Identity::decode(engine.get(Cf::Meta, IDENTITY).unwrap().unwrap()).unwrap();
    assert_eq!((stored.format, stored.address.as_str()), (KNOWN_VERSION, "new:1"));
}
