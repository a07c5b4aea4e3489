//! Tests that older binaries block raising `cluster_version`, and cannot join after it is raised.

use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::driver::RefusalKind;
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_placement::core::driver::requests::upgrade::CheckUpgrade;
use quorate_placement::core::replicated::command::Command;
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::wire::placement as wire;
use quorate_proto::{NodeId, StoreId};

use super::TestMember;
use super::leadership::report;
use crate::support::store_join_request;

const OLD: u32 = FLOOR_VERSION;
const NEW: u32 = KNOWN_VERSION;

#[test]
fn cluster_version_waits_for_all_binaries_and_then_bars_older_ones() {
    let mut node = TestMember::leader_at_floor();
    let store = |known_version| wire::JoinRequest {
        address: "s1:1".to_owned(),
        incarnation: 1,
        data_id: 1,
        known_version,
        ..Default::default()
    };
    let member = |known_version| wire::JoinPlacementRequest {
        address: "m4:1".to_owned(),
        data_id: 4,
        known_version,
        ..Default::default()
    };
    let heartbeat = |known_version| {
        Heartbeat::new(wire::StoreReport { known_version, ..report(true) }, 1).unwrap()
    };
    let raise = |known: &[u32]| CheckUpgrade {
        version: NEW,
        members: (2..).map(NodeId).zip(known.iter().copied()).collect(),
    };
    node.request(store(OLD)).unwrap();
    node.request(heartbeat(OLD)).unwrap();
    let message = node.request(raise(&[OLD])).unwrap_err().message;
    let blockers =
        "placement-2 runs an older program, placement-3 does not respond, s1 runs an older";
    assert!(message.contains(blockers), "{message}");
    node.request(raise(&[NEW, NEW])).unwrap_err();
    node.request(heartbeat(NEW)).unwrap();
    node.request(raise(&[NEW, NEW])).unwrap();

    node.state.apply(Command::ChangeSettings(vec![("cluster_version".into(), NEW.to_string())]));
    for refusal in [node.request(store(OLD)).unwrap_err(), node.request(member(OLD)).unwrap_err()] {
        assert!(refusal.is_final() && refusal.message.contains("too old"), "{refusal}");
    }
    node.request(store(NEW)).unwrap();
    node.request(member(NEW)).unwrap();
}

#[test]
fn a_store_that_has_replicas_blocks_the_raise_however_long_it_is_silent() {
    let mut node = TestMember::leader_at_floor();
    // The first regions are on s1 alone.
    node.request(store_join_request(1)).unwrap();
    node.request(store_join_request(2)).unwrap();
    let limits = [("store.suspect_ms", "1000"), ("store.down_ms", "2000")];
    node.state.apply(Command::ChangeSettings(limits.map(|(k, v)| (k.into(), v.into())).into()));
    node.advance(3_000);
    let raise =
        || CheckUpgrade { version: NEW, members: [(NodeId(2), NEW), (NodeId(3), NEW)].into() };
    let message = node.request(raise()).unwrap_err().message;
    assert!(message.contains(": s1 does not respond;"), "{message}");

    let persisted_state = PersistedStoreState::Leaving { dead: true, to: None };
    node.state.apply(Command::ChangeStore { store: StoreId(1), persisted_state });
    node.request(raise()).unwrap();
}

#[test]
fn the_version_cannot_be_lowered() {
    let mut node = TestMember::leader(6);
    for value in [OLD, OLD - 1, 1] {
        let setting = wire::Setting {
            name: "cluster_version".to_owned(),
            value: value.to_string(),
            ..Default::default()
        };
        let refusal =
            node.change(wire::ChangeSettingsRequest { settings: vec![setting] }).unwrap_err();
        assert_eq!(refusal.kind, RefusalKind::InvalidArgument);
        assert!(refusal.message.contains(&format!("is {NEW} and cannot be lowered")), "{refusal}");
    }
}
