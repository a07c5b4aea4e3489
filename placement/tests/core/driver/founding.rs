//! Tests of which calls keep a sole member from founding a cluster.

use quorate_consensus::time::Instant;
use quorate_placement::core::driver::founding::{Founding, PROBATION, ReceivedCall};
use quorate_wire::footprint::request_type;
use quorate_wire::identity::Recipient;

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
