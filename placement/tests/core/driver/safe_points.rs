//! Tests of the safe point requests of older clients (`UpdateGCSafePoint`) and newer clients
//! (`AdvanceTxnSafePoint`, then `AdvanceGCSafePoint`).

use quorate_placement::core::cluster::safe_points::{
    MAX_HOLDS_PER_OWNER, MAX_OWNED_HOLDS, MAX_SERVICES,
};
use quorate_placement::core::driver::requests::gc_holds::OwnedHold;
use quorate_proto::Tso;
use quorate_proto::wire::pdpb;
use quorate_proto::wire::placement::{ListGcHoldsRequest, RemoveGcHoldRequest};

use super::{START_MS, TestMember};

/// Returns the timestamp `ms` milliseconds after [`START_MS`].
fn at(ms: u64) -> u64 {
    Tso::of_ms(START_MS + ms).0
}

fn service(name: &str, safe_point: u64, ttl: i64) -> pdpb::UpdateServiceGcSafePointRequest {
    let service_id = name.as_bytes().to_vec().into();
    pdpb::UpdateServiceGcSafePointRequest { header: None, service_id, ttl, safe_point }
}

fn advance_txn(target: u64) -> pdpb::AdvanceTxnSafePointRequest {
    pdpb::AdvanceTxnSafePointRequest { header: None, keyspace_scope: None, target }
}

fn advance_gc(target: u64) -> pdpb::AdvanceGcSafePointRequest {
    pdpb::AdvanceGcSafePointRequest { header: None, keyspace_scope: None, target }
}

fn refusal(header: Option<pdpb::ResponseHeader>) -> String {
    header.unwrap().error.unwrap().message
}

/// Returns a leader that has run for ten seconds, with a retention of one hour.
fn running_leader() -> TestMember {
    let mut node = TestMember::leader(7);
    node.advance(10_000);
    node
}

#[test]
fn newer_clients_advance_the_txn_safe_point_first() {
    let mut node = running_leader();
    let old = node.state.safe_points().txn.0;
    let txn = node.request(advance_txn(at(2_000))).unwrap();
    assert_eq!((txn.old_txn_safe_point, txn.new_txn_safe_point), (old, at(2_000)));
    let state = node.request(pdpb::GetGcStateRequest::default()).unwrap().gc_state.unwrap();
    assert_eq!((state.txn_safe_point, state.gc_safe_point), (at(2_000), old));
    assert!(
        refusal(node.request(advance_gc(at(2_001))).unwrap().header).contains("advance that one")
    );
    let gc = node.request(advance_gc(at(1_000))).unwrap();
    assert_eq!((gc.old_gc_safe_point, gc.new_gc_safe_point), (old, at(1_000)));
    // Placement advances both safe points itself, so a client's older target is not an error.
    let gc = node.request(advance_gc(at(999))).unwrap();
    assert_eq!((gc.header.unwrap().error, gc.new_gc_safe_point), (None, at(1_000)));
    let txn = node.request(advance_txn(at(1_999))).unwrap();
    assert_eq!((txn.header.unwrap().error, txn.new_txn_safe_point), (None, at(2_000)));
    assert_eq!(node.request(pdpb::GetGcSafePointRequest::default()).unwrap().safe_point, at(1_000));
    // A request for one keyspace must not move the cluster's safe points.
    let scope = |keyspace_id| Some(pdpb::KeyspaceScope { keyspace_id });
    let mut txn = advance_txn(at(3_000));
    txn.keyspace_scope = scope(0);
    assert!(refusal(node.request(txn).unwrap().header).contains("no safe point of its own"));
    let mut gc = advance_gc(at(1_500));
    gc.keyspace_scope = scope(7);
    assert!(refusal(node.request(gc).unwrap().header).contains("no safe point of its own"));
    gc.keyspace_scope = scope(u32::MAX);
    assert_eq!(node.request(gc).unwrap().new_gc_safe_point, at(1_500));
    // A safe point in the future would keep every transaction from starting.
    let ahead = node.request(advance_txn(at(60_000))).unwrap();
    assert!(refusal(ahead.header).contains("ahead of placement's clock"));
    let safe_point = u64::MAX;
    let ahead = pdpb::UpdateGcSafePointRequest { header: None, safe_point };
    assert!(refusal(node.request(ahead).unwrap().header).contains("ahead of placement's clock"));
    assert_eq!(node.state.safe_points().txn.0, at(2_000));
}

#[test]
fn services_hold_safe_points_back_until_they_expire() {
    let mut node = running_leader();
    let response = node.request(service("backup", at(1_000), 5)).unwrap();
    assert_eq!(
        (response.header.unwrap().error, &response.service_id[..]),
        (None, &b"gc_worker"[..])
    );
    assert!(response.min_safe_point <= at(1_000), "the service's versions are retained");
    node.request(service("cdc", at(3_000), i64::MAX)).unwrap();

    let update = |safe_point| pdpb::UpdateGcSafePointRequest { header: None, safe_point };
    assert_eq!(node.request(update(at(4_000))).unwrap().new_safe_point, at(1_000));
    assert_eq!(node.request(advance_txn(at(4_000))).unwrap().new_txn_safe_point, at(1_000));
    let collector = node.request(service("gc_worker", at(4_000), i64::MAX)).unwrap();
    assert_eq!((collector.min_safe_point, &collector.service_id[..]), (at(1_000), &b"backup"[..]));

    node.advance(5_000);
    let collector = node.request(service("gc_worker", at(4_000), i64::MAX)).unwrap();
    assert_eq!((collector.min_safe_point, &collector.service_id[..]), (at(3_000), &b"cdc"[..]));
    // A service safe point below the transaction safe point is ignored.
    let too_old = node.request(service("backup", at(1_000), 5)).unwrap();
    assert_eq!(too_old.min_safe_point, at(3_000));
    assert_eq!(node.state.service_safe_points().0.len(), 1);
    node.request(service("cdc", 0, 0)).unwrap();
    assert_eq!(node.request(update(at(4_000))).unwrap().new_safe_point, at(4_000));
    assert!(node.state.service_safe_points().0.is_empty());

    for name in ["", &"x".repeat(257)] {
        assert!(
            refusal(node.request(service(name, at(5_000), 5)).unwrap().header).contains("bytes")
        );
    }
    for number in 0..MAX_SERVICES {
        node.request(service(&format!("s{number}"), at(5_000), 60)).unwrap();
    }
    let refused = node.request(service("one more", at(5_000), 60)).unwrap_err();
    assert!(refused.message.contains("remove one of them first"), "{refused}");
    node.request(service("s7", at(6_000), 60)).unwrap();
}

fn leader_after_ten_seconds() -> TestMember {
    let mut node = TestMember::leader(6);
    node.advance(10_000);
    node
}

fn owned(name: impl ToString, owner: impl ToString) -> OwnedHold {
    OwnedHold { request: service(&name.to_string(), at(1_000), 60), owner: Some(owner.to_string()) }
}

#[test]
fn clients_get_a_share_of_the_holds_and_leave_room_for_administrators() {
    let mut node = leader_after_ten_seconds();
    for number in 0..MAX_OWNED_HOLDS {
        node.request(owned(number, number / MAX_HOLDS_PER_OWNER)).unwrap();
    }
    node.request(service("backup", at(500), i64::MAX)).unwrap();
    // A renewal takes no room, but taking over another's hold does.
    node.request(owned(0, 0)).unwrap();
    for name in ["new", "backup", "700"] {
        assert!(node.request(owned(name, 0)).unwrap_err().message.contains("services of \"0\""));
    }
    assert!(node.request(owned("new", "late")).unwrap_err().message.contains("role admin"));
    node.change(RemoveGcHoldRequest { name: "0".into() }).unwrap();
    node.request(owned("new", 0)).unwrap();

    node.advance(60_000);
    let holds = node.request(ListGcHoldsRequest {}).unwrap().holds;
    assert_eq!(
        Vec::from_iter(holds.iter().map(|it| (&*it.name, it.expires_ms))),
        [("backup", None)]
    );
    node.request(owned("after expiry", 0)).unwrap();
}

#[test]
fn a_refused_hold_changes_nothing() {
    let mut node = leader_after_ten_seconds();
    for number in 0..MAX_HOLDS_PER_OWNER {
        node.request(owned(number, "shop")).unwrap();
    }
    node.request(service("expires", at(500), 1)).unwrap();
    node.advance(2_000);
    let stored = node.state.service_safe_points().clone();
    node.request(owned("new", "shop")).unwrap_err();
    assert_eq!(*node.state.service_safe_points(), stored);
}
