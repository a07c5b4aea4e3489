//! Tests of how a member's new address reaches the other members.

use quorate_placement::core::driver::{
    DriverEffect, DriverEvent, MemberResponse, MembershipStatus,
};
use quorate_proto::{LogIndex, NodeId};
use quorate_wire::peer::Whereabouts;

use super::TestMember;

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
