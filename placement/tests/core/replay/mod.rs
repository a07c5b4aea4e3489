//! Tests that entries of older logs have the effect that they had in the release that wrote them.
//!
//! The entries are built from protobuf messages, so they do not depend on today's encoder.

use prost::Message;
use quorate_engine::Engine;
use quorate_placement::core::replicated::command::{Command, CommandOutcome};
use quorate_proto::wire::access::RoleChange;
use quorate_proto::wire::metapb::PeerRole;
use quorate_proto::wire::placement::KeyspaceChange;
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement_state::{self as wire, command::Kind};

use crate::support::TestState;

mod gates;
mod records;
mod settings;

impl TestState {
    /// Applies a log entry with the oldest stamp.
    fn replay(&mut self, kind: Kind) -> CommandOutcome {
        let entry = wire::Command { version: 1, kind: Some(kind) }.encode_length_delimited_to_vec();
        let (outcome, batch) = self.state.apply(Command::decode(&mut entry.into()).unwrap());
        self.engine.write(batch).unwrap();
        outcome
    }

    /// Creates a cluster with one member, at any version.
    fn founded_at(version: u32) -> Self {
        let mut machine = Self::default();
        machine.replay(initialize(version));
        machine
    }
}

fn initialize(cluster_version: u32) -> Kind {
    let member = wire::Member { id: 1, name: "p1".into(), address: "p:1".into(), role: 0 };
    Kind::Initialize(wire::Initialize {
        cluster_id: 77,
        members: vec![member],
        initial_stores: 1,
        replicas: 3,
        cluster_version,
    })
}

fn set(name: &str, value: &str) -> Kind {
    let setting = wire::Setting { name: name.into(), value: value.into() };
    Kind::ChangeSettings(wire::ChangeSettings { settings: vec![setting] })
}

fn join_store(data_id: u64, address: &str) -> Kind {
    Kind::JoinStore(wire::JoinStore { data_id, address: address.into(), ..Default::default() })
}

fn join_member(data_id: u64, address: &str) -> Kind {
    Kind::JoinMember(wire::JoinMember { data_id, address: address.into(), ..Default::default() })
}

fn change_members(version: u64, roles: &[(u64, PeerRole)]) -> Kind {
    let member = |(id, role): &(u64, PeerRole)| wire::Member {
        id: *id,
        role: (*role).into(),
        ..Default::default()
    };
    Kind::ChangeMembers(wire::ChangeMembers {
        version,
        members: roles.iter().map(member).collect(),
    })
}

fn change_keyspace(state: State) -> Kind {
    let name = "shop".to_owned();
    Kind::ChangeKeyspace(KeyspaceChange { id: 1, name, state: state.into(), at_ms: 5 })
}

/// Grants the role of an administrator, and one within the keyspace of [`change_keyspace`].
fn grant_roles() -> Kind {
    let binding = |text: &str| (&text.parse::<quorate_proto::access::RoleGrant>().unwrap()).into();
    let grant = ["a=admin", r"s=write:r\x00\x00\x01"].map(binding).to_vec();
    Kind::ChangeRoles(RoleChange { grant, at_ms: 4, ..Default::default() })
}
