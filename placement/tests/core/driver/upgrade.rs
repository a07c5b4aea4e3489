//! Tests that older binaries block raising `cluster_version`, and cannot join after it is raised.

use quorate_placement::core::driver::MembershipStatus;
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_placement::core::driver::requests::upgrade::CheckUpgrade;
use quorate_placement::core::replicated::command::{CLUSTER_VERSION, Command};
use quorate_proto::NodeId;
use quorate_wire::placement as wire;

use super::TestMember;
use super::leadership::report;

const NEW: u32 = CLUSTER_VERSION;

#[test]
fn cluster_version_waits_for_all_binaries_and_then_bars_older_ones() {
    let mut node = TestMember::of_version(8, MembershipStatus::NoCheckNeeded, 0);
    node.elect(6);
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
    node.request(store(0)).unwrap();
    node.request(heartbeat(8)).unwrap();
    let message = node.request(raise(&[0])).unwrap_err().message;
    let blockers =
        "placement-2 runs an older program, placement-3 does not respond, s1 runs an older";
    assert!(message.contains(blockers), "{message}");
    node.request(raise(&[NEW, NEW])).unwrap_err();
    node.request(heartbeat(NEW)).unwrap();
    node.request(raise(&[NEW, NEW])).unwrap();

    node.state.apply(Command::ChangeSettings(vec![("cluster_version".into(), NEW.to_string())]));
    for refusal in [node.request(store(0)).unwrap_err(), node.request(member(0)).unwrap_err()] {
        assert!(refusal.is_final() && refusal.message.contains("too old"), "{refusal}");
    }
    node.request(store(NEW)).unwrap();
    node.request(member(NEW)).unwrap();
}
