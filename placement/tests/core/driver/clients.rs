//! Calls and error texts that TiKV's current clients depend on.

use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::driver::requests::key_lookup::{EncodingHints, KeyEncoding, Lookup};
use quorate_placement::core::driver::requests::routes::Previous;
use quorate_placement::core::driver::{MembershipStatus, RefusalKind};
use quorate_placement::core::replicated::command::Command;
use quorate_proto::memcomparable::encode;
use quorate_proto::wire::pdpb::{self, ErrorType, OperatorStatus};
use quorate_proto::{PeerId, StoreId, Term};

use super::TestMember;
use super::key_lookup::with_boundaries;
use crate::support::store_join_request;

fn error(header: Option<pdpb::ResponseHeader>) -> pdpb::Error {
    header.unwrap().error.unwrap()
}

#[test]
fn query_region_agrees_with_the_single_lookups() {
    let mut node = with_boundaries(&[b"a".to_vec(), encode(b"b"), b"c".to_vec(), b"c\0".to_vec()]);
    let plain = [&b""[..], b"c", b"a", b"zz", b"b", b"c"];
    let hints = EncodingHints { memcomparable: true, ..EncodingHints::default() };
    for encoding in [KeyEncoding::Plain, KeyEncoding::Guessed(hints)] {
        let key =
            |key: &[u8]| if encoding == KeyEncoding::Plain { key.to_vec() } else { encode(key) };
        let keys: Vec<bytes::Bytes> = plain.map(|it| key(it).into()).into();
        let (prev_keys, ids) = (keys.clone(), vec![101, 999]);
        let request = pdpb::QueryRegionRequest { header: None, ids, keys: keys.clone(), prev_keys };
        let all =
            pdpb::QueryRegionResponse::from(node.request(Lookup { request, encoding }).unwrap());
        let listed = |id: u64| all.regions_by_id.get(&id).map(|it| (it.region.clone(), it.leader));
        let single =
            |it: pdpb::GetRegionResponse| it.region.is_some().then_some((it.region, it.leader));
        for (at, region_key) in keys.into_iter().enumerate() {
            let request = pdpb::GetRegionRequest { header: None, region_key };
            let before =
                node.request(Lookup { request: Previous(request.clone()), encoding }).unwrap();
            assert_eq!(listed(all.prev_key_id_map[at]), single(before));
            let found = node.request(Lookup { request, encoding }).unwrap();
            assert_eq!(listed(all.key_id_map[at]), Some(single(found).unwrap()));
        }
        assert_eq!((all.prev_key_id_map[0], listed(999)), (0, None));
        assert!(listed(101).is_some());
    }
    let request = pdpb::QueryRegionRequest { ids: vec![100; 16_385], ..Default::default() };
    let refused = node.request(Lookup { request, encoding: KeyEncoding::Plain }).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::InvalidArgument);
}

#[test]
fn get_operator_reports_a_scatter_as_soon_as_it_is_requested() {
    let mut node = with_boundaries(&[b"a".to_vec(), b"b".to_vec()]);
    let operator = pdpb::GetOperatorRequest { header: None, region_id: 100 };
    assert_eq!(error(node.request(operator).unwrap().header).r#type(), ErrorType::RegionNotFound);

    let request = pdpb::ScatterRegionRequest { regions_id: vec![100, 999], ..Default::default() };
    let accepted = node.request(request).unwrap();
    assert_eq!((accepted.finished_percentage, accepted.failed_regions_id), (50, vec![999]));
    let running = node.request(operator).unwrap();
    assert_eq!(
        (&running.desc[..], running.status()),
        (&b"scatter-region"[..], OperatorStatus::Running)
    );
    node.advance(1_000);
    assert_eq!(node.request(operator).unwrap().status(), OperatorStatus::Success);

    let single = |region_id| pdpb::ScatterRegionRequest { region_id, ..Default::default() };
    assert_eq!(node.request(single(101)).unwrap().finished_percentage, 100);
    assert_eq!(
        error(node.request(single(999)).unwrap().header).r#type(),
        ErrorType::RegionNotFound
    );
    assert_eq!(node.request(single(0)).unwrap_err().kind, RefusalKind::InvalidArgument);
}

#[test]
fn stores_that_have_left_can_be_excluded() {
    let mut node = with_boundaries(&[]);
    let store = StoreId(node.request(store_join_request(2)).unwrap().store_id);
    for persisted_state in
        [PersistedStoreState::Leaving { dead: true, to: None }, PersistedStoreState::Left]
    {
        node.state.apply(Command::ChangeStore { store, persisted_state });
    }
    for (exclude_tombstone_stores, count) in [(false, 2), (true, 1)] {
        let request = pdpb::GetAllStoresRequest { header: None, exclude_tombstone_stores };
        assert_eq!(node.request(request).unwrap().stores.len(), count);
    }
}

#[test]
fn errors_contain_what_the_go_client_looks_for() {
    let mut node = with_boundaries(&[]);
    let mut message = |cluster_id, store_id| {
        let header = Some(pdpb::RequestHeader { cluster_id });
        error(node.request(pdpb::GetStoreRequest { header, store_id }).unwrap().header).message
    };
    assert!(message(9, 99).contains("invalid store ID 99, not found"));
    assert!(message(8, 1).contains("mismatch cluster id"));

    let mut follower = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
    let request = pdpb::GetMinTsRequest::default();
    assert!(follower.request(request).unwrap_err().message.contains("no leader"));
    follower.view.set_leader(Term(3), Some(PeerId(2)));
    assert!(follower.request(request).unwrap_err().message.contains("not leader"));
}

#[test]
fn a_follower_forwards_only_to_the_leader_that_it_knows() {
    let node = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
    let target = |requested_leader| node.driver.forwarding_target(requested_leader, &node.state);
    assert_eq!(target("http://m2:1"), None, "no leader is known");
    node.view.set_leader(Term(3), Some(PeerId(2)));
    for requested_leader in ["http://m2:1", "https://m3:1", "http://stranger:1", ""] {
        assert_eq!(target(requested_leader).as_deref(), Some("m2:1"));
    }
    assert_eq!(target("http://m1:1"), None, "the client named this member as the leader");
    node.view.set_leader(Term(4), Some(PeerId(1)));
    assert_eq!(target("http://m2:1"), None, "this member leads");
}
