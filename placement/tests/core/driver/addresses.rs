//! Tests of how processes change their addresses.

use quorate_placement::core::cluster::stores::StoreState;
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_placement::core::driver::{
    DriverEffect, DriverEvent, MemberResponse, MembershipStatus, RefusalKind,
};
use quorate_placement::core::replicated::command::{Command, StoreJoinRequest};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::wire::placement::JoinPlacementRequest;
use quorate_proto::{LogIndex, NodeId, PeerId, Role, StoreId, Term};

use super::TestMember;
use super::leadership::report;
use crate::support::store_join_request;

#[test]
fn a_member_announces_its_address_once_the_leader_confirms_it() {
    let mut node = TestMember::new(MembershipStatus::Unchecked, 5);
    node.advance(20);
    let effects = node.take_effects();
    let [DriverEffect::CheckMembership(number, ..)] = effects[..] else { panic!("{effects:?}") };
    assert_eq!(node.driver.announced_address(), None);
    node.deliver(DriverEvent::MemberResponse(number, MemberResponse::Accepted(LogIndex(12))));
    let at = Whereabouts { address: "m1:1".to_owned(), as_of: 12 };
    assert_eq!(node.driver.announced_address(), Some(at));
}

#[test]
fn an_announced_address_applies_until_the_log_catches_up() {
    let mut node = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
    node.view.set_applied(LogIndex(10));
    let mut announce = |address: &str, as_of| {
        let at = Whereabouts { address: address.to_owned(), as_of };
        node.deliver(DriverEvent::AddressAnnounced(NodeId(2), at));
        node.driver.address(NodeId(2), &node.state).unwrap().to_owned()
    };
    assert_eq!(announce("old:1", 10), "m2:1", "the applied log already covers this index");
    assert_eq!(announce("new:1", 12), "new:1");
    assert_eq!(announce("old:1", 11), "new:1", "an older announcement must be ignored");
    assert_eq!(announce("newer:1", 15), "newer:1");
    node.view.set_applied(LogIndex(15));
    assert_eq!(node.driver.address(NodeId(2), &node.state), Some("m2:1"));
}

/// Returns the membership check of initial member 2, whose directory records the address `from`.
fn moving(from: &str, to: &str) -> JoinPlacementRequest {
    let (known_address, address, known_version) = (from.to_owned(), to.to_owned(), KNOWN_VERSION);
    JoinPlacementRequest {
        cluster_id: 9,
        member_id: 2,
        address,
        known_address,
        known_version,
        ..Default::default()
    }
}

#[test]
fn only_a_member_without_a_leader_confirms_a_new_address() {
    for (leader, from, expected) in [
        (None, "m2:1", "new:1"),
        (Some(PeerId(3)), "m2:1", "m2:1"),
        (None, "left-behind:1", "m2:1"),
    ] {
        let mut node = TestMember::leader(6);
        node.view.set_leader(Term(7), leader);
        let confirmed = node.request(moving(from, "new:1")).unwrap_err().recorded_address;
        assert_eq!(confirmed.as_deref(), Some(expected));
        assert_eq!(node.driver.address(NodeId(2), &node.state), Some(expected));
        // The requester never takes part in Raft.
        node.advance(31_000);
        assert_eq!(node.driver.address(NodeId(2), &node.state), Some("m2:1"));
    }
}

#[test]
fn the_leader_registers_the_address_from_which_a_member_takes_part() {
    let mut node = TestMember::leader(6);
    let announce = |node: &mut TestMember, address: &str| {
        let at = Whereabouts { address: address.to_owned(), as_of: 0 };
        node.deliver(DriverEvent::AddressAnnounced(NodeId(2), at));
    };
    assert_eq!(node.request(moving("m2:1", "m3:1")).unwrap_err().kind, RefusalKind::Unavailable);
    announce(&mut node, "m3:1");
    node.request(moving("m2:1", "m3:1")).unwrap();
    assert_eq!(node.state.members()[&NodeId(2)].address, "m3:1");
    // It moves again before it learns of that. A copy from before the first move is refused.
    announce(&mut node, "new:1");
    let again = moving("m2:1", "new:1");
    assert_eq!(node.request(again.clone()).unwrap_err().kind, RefusalKind::NotFound);
    node.request(JoinPlacementRequest { claimed_addresses: vec!["m3:1".to_owned()], ..again })
        .unwrap();
    assert_eq!(node.state.members()[&NodeId(2)].address, "new:1");
}

#[test]
fn only_a_new_store_at_its_address_makes_a_store_down() {
    for (taker, is_down) in [(2, false), (3, true)] {
        let mut node = TestMember::leader(6);
        let is_first_down = |node: &TestMember| {
            let (leader, store) =
                (node.driver.leader_state().unwrap(), &node.state.stores()[&StoreId(1)]);
            leader.stores().state(store, node.clock.now) == StoreState::Down
        };
        let at = |number, place| StoreJoinRequest {
            address: store_join_request(place).address,
            ..store_join_request(number)
        };
        for request in [at(1, 1), at(2, 2), at(taker, 1)] {
            node.request(request).unwrap();
        }
        assert_eq!(is_first_down(&node), is_down);
        assert_eq!(node.request(at(1, 9)).unwrap().store_id, 1);
        assert!(!is_first_down(&node));
    }
}

#[test]
fn a_moved_store_is_refused_only_if_its_former_process_still_reports() {
    let mut node = TestMember::leader(6);
    let first = StoreJoinRequest { incarnation: report(true).incarnation, ..store_join_request(1) };
    node.request(first.clone()).unwrap();
    let heartbeat = |node: &mut TestMember| {
        node.request(Heartbeat::new(report(true), 1).unwrap()).unwrap();
    };
    heartbeat(&mut node);
    let moved = StoreJoinRequest {
        store: Some(StoreId(1)),
        address: "new:1".to_owned(),
        incarnation: 99,
        ..first
    };
    assert_eq!(
        node.request_with(moved.clone(), heartbeat).unwrap_err().kind,
        RefusalKind::AlreadyExists
    );
    assert_eq!(node.request(moved.clone()).unwrap_err().kind, RefusalKind::Unavailable);
    node.advance(20_000);
    node.request(moved).unwrap();
}

#[test]
fn a_removed_initial_member_is_no_longer_dialed() {
    let mut node = TestMember::leader(6);
    let steps = [&[Role::DemotingVoter; 2][..], &[Role::Learner; 2], &[Role::Learner]];
    for (version, roles) in (0..).zip(steps) {
        assert_eq!(node.driver.address(NodeId(3), &node.state), Some("m3:1"));
        let roles = [Role::Voter].into_iter().chain(roles.iter().copied());
        let members = (1..).map(NodeId).zip(roles).collect();
        node.state.apply(Command::ChangeMembers { version, members });
    }
    assert_eq!(node.driver.address(NodeId(3), &node.state), None);
}
