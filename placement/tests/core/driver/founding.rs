//! Tests of the founding of a cluster by a sole member.

use quorate_consensus::time::Instant;
use quorate_placement::core::driver::founding::{Founding, PROBATION, ReceivedCall};
use quorate_placement::core::driver::{MembershipStatus, RefusalKind};
use quorate_proto::footprint::request_type;
use quorate_proto::identity::Recipient;
use quorate_proto::version::KNOWN_VERSION;

use super::TestMember;
use crate::support::store_join_request;

#[test]
fn the_store_of_a_founding_node_joins_first() {
    let own = Some(store_join_request(1).address);
    let mut node = TestMember::with_store(own, KNOWN_VERSION, MembershipStatus::NoCheckNeeded, 0);
    node.elect(6);
    assert_eq!(node.request(store_join_request(2)).unwrap_err().kind, RefusalKind::Unavailable);
    assert_eq!(node.request(store_join_request(1)).unwrap().store_id, 1);
    node.request(store_join_request(2)).unwrap();
}

#[test]
fn only_the_processes_of_an_existing_cluster_prevent_a_founding() {
    let now = Instant::from_millis(1);
    for (path, cluster, prevents, stops) in [
        ("/quorate.peer.Peer/Stream", None, true, false),
        ("/quorate.placement.Clock/ReadWall", None, true, false),
        ("/quorate.placement.Clock/ReadWall", Some(7), true, true),
        ("/quorate.placement.Witness/Observe", Some(7), true, true),
        ("/quorate.placement.Witness/Observe", Some(0), true, false),
        ("/quorate.placement.Placement/JoinPlacement", Some(7), true, false),
        ("/quorate.placement.Placement/JoinPlacement", Some(0), false, false),
        ("/quorate.placement.Placement/Join", Some(0), false, false),
        ("/pdpb.PD/Tso", Some(7), false, false),
    ] {
        assert!(request_type(path).is_some(), "{path} is not an RPC");
        let recipient = cluster.map(Recipient::any_member);
        let call = ReceivedCall { path, recipient, is_to_own_address: true };
        assert_eq!(Founding::Listening.is_survivor(call, 0, now), prevents, "{call:?}");
        let founded = Founding::Founded(now);
        assert_eq!(founded.is_survivor(call, 9, now), stops, "{call:?}");
        assert!(!founded.is_survivor(call, 7, now), "the caller is of the new cluster");
        assert!(!founded.is_survivor(call, 9, now + PROBATION));
        assert!(!founded.is_survivor(ReceivedCall { is_to_own_address: false, ..call }, 9, now));
    }
}
