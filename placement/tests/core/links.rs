//! Tests which links of placement's members count as broken, and the search for connected voters.

use std::collections::{BTreeMap, BTreeSet};

use quorate_placement::core::health::links::{self, MemberLinks};
use quorate_proto::wire::placement::{
    LinksResponse, MemberStatus, StatusResponse, StoreReport, StoreStatus,
};
use quorate_proto::{NodeId, StoreId};

/// Returns the view of member `id` of three.
fn view(id: u64, unheard_members: &[u64], unheard_stores: &[u64]) -> (u64, LinksResponse) {
    let heard = (1..=3).filter(|other| *other != id && !unheard_members.contains(other));
    let view = LinksResponse {
        heard_member_ids: heard.collect(),
        unheard_member_ids: unheard_members.to_vec(),
        unheard_store_ids: unheard_stores.to_vec(),
    };
    (id, view)
}

/// Describes the broken links of a cluster in which the calls of s7 to p1 fail.
fn describe<const N: usize>(views: [(u64, LinksResponse); N]) -> String {
    let member = |id| {
        let (name, address) = (format!("p{id}"), format!("host:{id}"));
        MemberStatus { id, name, address, ..MemberStatus::default() }
    };
    let unreachable_members = vec!["host:1".to_owned()];
    let last = Some(StoreReport { store_id: 7, unreachable_members, ..StoreReport::default() });
    let status = StatusResponse {
        members: (1..=3).map(member).collect(),
        stores: vec![StoreStatus { last, ..StoreStatus::default() }],
        ..StatusResponse::default()
    };
    links::condition(&links::of_members(&status, &BTreeMap::from(views))).unwrap_or_default().text
}

#[test]
fn a_link_between_members_is_named_only_if_both_run() {
    let of = |id, unheard: &[u64]| view(id, unheard, &[]);
    assert_eq!(describe([of(1, &[]), of(2, &[3]), of(3, &[2])]), "link p2 ↔ p3 is broken");
    assert_eq!(describe([of(1, &[]), of(2, &[3]), of(3, &[])]), "link p3 → p2 is broken");
    assert_eq!(describe([of(1, &[3]), of(2, &[])]), "link p1 ↔ p3 is broken");
    assert_eq!(describe([of(1, &[3]), of(2, &[3])]), "", "p3 has stopped");
    assert_eq!(describe([of(1, &[3]), of(2, &[3]), of(3, &[])]), "", "p3 is starting");
}

#[test]
fn a_link_between_a_store_and_a_member_is_named_only_if_both_report_it() {
    assert_eq!(describe([view(1, &[], &[7])]), "link s7 → p1 is broken");
    assert_eq!(describe([view(1, &[], &[]), view(2, &[], &[7])]), "");
}

#[test]
fn a_member_reports_only_uninterrupted_silence() {
    let (mut links, none) = (MemberLinks::default(), BTreeSet::new());
    let unheard = |links: &MemberLinks, heard: &BTreeSet<NodeId>| {
        let view = links.view(heard, [StoreId(7)].into_iter());
        (view.unheard_member_ids, view.unheard_store_ids)
    };
    let second = BTreeSet::from([NodeId(2)]);
    for _ in 0..2 {
        links.tick(&none);
        links.record_call(StoreId(7));
        (0..4).for_each(|_| links.tick(&second));
        assert_eq!(unheard(&links, &none), (vec![], vec![]));
    }
    links.tick(&second);
    assert_eq!(unheard(&links, &none), (vec![2], vec![7]));
    links.record_call(StoreId(7));
    assert_eq!(unheard(&links, &second), (vec![], vec![]));
}

#[test]
fn connected_voters_have_no_broken_link_among_them() {
    let largest = |broken: &[(u8, u8)]| {
        links::largest_connected(&[1, 2, 3, 4, 5], &|one, other| broken.contains(&(one, other)))
    };
    assert_eq!(largest(&[]), 5);
    assert_eq!(largest(&[(1, 2), (1, 3), (1, 4)]), 4);
    assert_eq!(largest(&[(1, 5), (2, 5)]), 4);
    assert_eq!(largest(&[(1, 2), (3, 4)]), 3);
    assert_eq!(largest(&[(1, 2), (2, 3), (3, 4), (4, 5), (1, 5)]), 2);
}
