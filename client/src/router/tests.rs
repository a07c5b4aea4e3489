//! Scripted tests of the router, and a comparison with a naive model.

use proptest::prelude::*;
use quorate_proto::{Epoch, KeyRange};

use super::*;

fn peer(store: u64) -> Peer {
    Peer { id: PeerId(100 + store), store: StoreId(store), role: Role::Voter }
}

/// A region on s1, s2 and s3.
fn region(id: u64, start: &str, end: &str, version: u64) -> Region {
    Region {
        id: RegionId(id),
        range: KeyRange::new(start.to_owned(), end.to_owned()),
        epoch: Epoch { conf_ver: 1, version },
        peers: vec![peer(1), peer(2), peer(3)],
    }
}

fn router(regions: &[(u64, &str, &str)]) -> Router {
    let mut router = Router::default();
    for (id, start, end) in regions {
        assert!(router.insert(region(*id, start, end, 1), Some(PeerId(101))));
    }
    router
}

fn found(router: &Router, key: &str) -> Option<u64> {
    router.lookup(key.as_bytes()).map(|route| route.region.id.0)
}

fn target(router: &Router, key: &str) -> u64 {
    router.lookup(key.as_bytes()).unwrap().target().unwrap().store.0
}

#[test]
fn floor_lookup_respects_both_ends_and_gaps() {
    let router = router(&[(1, "", "c"), (2, "c", "f"), (4, "k", "")]);
    let want = [("", 1), ("b", 1), ("c", 2), ("ezz", 2), ("k", 4), ("zz", 4)];
    for (key, id) in want {
        assert_eq!(found(&router, key), Some(id), "{key}");
    }
    assert_eq!(found(&router, "f"), None);
    assert_eq!(found(&router, "j"), None);
}

#[test]
fn lookup_below_finds_the_keys_before_an_end() {
    let router = router(&[(1, "", "c"), (2, "c", "f"), (4, "k", "")]);
    let below = |end: &str| router.lookup_below(end.as_bytes()).map(|route| route.region.id.0);
    assert_eq!(below("c"), Some(1));
    assert_eq!(below("d"), Some(2));
    assert_eq!(below("f"), Some(2));
    assert_eq!(below("g"), None, "the keys just below g are in no cached region");
    assert_eq!(below(""), Some(4));
}

#[test]
fn epoch_not_match_caches_a_split() {
    let mut router = router(&[(1, "a", "z")]);
    let stale_region = region(1, "a", "z", 1);
    let children = vec![region(1, "a", "m", 2), region(7, "m", "z", 2)];
    assert_eq!(router.epoch_not_match(&stale_region, StoreId(2), children), RetryAction::Now);
    assert_eq!((found(&router, "b"), found(&router, "n")), (Some(1), Some(7)));
    assert_eq!(target(&router, "b"), 1, "the parent's leader stays");
    assert_eq!(target(&router, "n"), 2, "the child is first tried on the store that responded");
}

#[test]
fn second_request_with_the_old_epoch_retries_immediately() {
    let mut router = router(&[(1, "a", "z")]);
    let stale_region = region(1, "a", "z", 1);
    let children = || vec![region(1, "a", "m", 2), region(7, "m", "z", 2)];
    router.epoch_not_match(&stale_region, StoreId(2), children());
    assert_eq!(router.epoch_not_match(&stale_region, StoreId(2), children()), RetryAction::Now);
    assert_eq!(router.len(), 2);
}

#[test]
fn stale_epoch_from_a_store_causes_a_backoff() {
    let mut router = Router::default();
    router.insert(region(1, "a", "m", 5), Some(PeerId(101)));
    let action =
        router.epoch_not_match(&region(1, "a", "m", 5), StoreId(1), vec![region(1, "a", "z", 4)]);
    assert_eq!(action, RetryAction::Pause);
    assert_eq!(found(&router, "b"), Some(1), "the newer descriptor stays");
    assert_eq!(found(&router, "n"), None);
}

#[test]
fn epoch_error_without_regions_needs_a_placement_lookup() {
    let mut router = router(&[(1, "a", "z")]);
    let action = router.epoch_not_match(&region(1, "a", "z", 1), StoreId(1), Vec::new());
    assert_eq!(action, RetryAction::Ask);
    assert_eq!(found(&router, "b"), None);
}

#[test]
fn a_merge_evicts_the_source_route() {
    let mut router = router(&[(1, "a", "m"), (2, "m", "z")]);
    assert!(router.insert(region(2, "a", "z", 3), None));
    assert_eq!((found(&router, "b"), found(&router, "n")), (Some(2), Some(2)));
    assert!(!router.insert(region(1, "a", "m", 2), None), "a merged region is not cached again");
    assert_eq!(found(&router, "b"), Some(2));
}

#[test]
fn a_leader_hint_is_followed_and_a_late_one_is_not() {
    let mut router = router(&[(1, "a", "z")]);
    assert_eq!(router.not_leader(RegionId(1), peer(1), Some(peer(3))), RetryAction::Now);
    assert_eq!(target(&router, "b"), 3);
    // This request was sent before the first response arrived, so its hint is outdated.
    assert_eq!(router.not_leader(RegionId(1), peer(1), Some(peer(2))), RetryAction::Now);
    assert_eq!(target(&router, "b"), 3);
}

#[test]
fn without_a_leader_all_voters_are_tried_before_backoff() {
    let mut router = router(&[(1, "a", "z")]);
    let mut tried = Vec::new();
    let mut action = Vec::new();
    for _ in 0..12 {
        let peer = router.lookup(b"b").unwrap().target().unwrap();
        tried.push(peer.store.0);
        action.push(router.not_leader(RegionId(1), peer, None));
    }
    assert_eq!(tried, [1, 2, 3, 1, 2, 3, 1, 2, 3, 1, 2, 3]);
    use RetryAction::{Ask, Now, Pause};
    let want = [Now, Now, Pause, Now, Now, Pause, Now, Now, Pause, Now, Now, Ask];
    assert_eq!(action, want);
    router.confirm_leader(RegionId(1), peer(2));
    assert_eq!(target(&router, "b"), 2);
}

#[test]
fn hints_that_name_a_dead_leader_are_ignored() {
    let mut router = router(&[(1, "a", "z")]);
    router.store_down(StoreId(1));
    assert_eq!(router.unreachable(RegionId(1), peer(1)), RetryAction::Now);
    assert_eq!(target(&router, "b"), 2);
    assert_eq!(router.not_leader(RegionId(1), peer(2), Some(peer(1))), RetryAction::Now);
    assert_eq!(target(&router, "b"), 3);
    assert_eq!(router.not_leader(RegionId(1), peer(3), Some(peer(1))), RetryAction::Pause);
    assert_eq!(router.not_leader(RegionId(1), peer(1), None), RetryAction::Now, "s1 is skipped");
    router.store_up(StoreId(1));
    assert_eq!(target(&router, "b"), 2);
    assert_eq!(router.not_leader(RegionId(1), peer(2), Some(peer(1))), RetryAction::Now);
    assert_eq!(target(&router, "b"), 1);
}

#[test]
fn hint_outside_the_peer_list_evicts_the_descriptor() {
    let mut router = router(&[(1, "a", "z")]);
    assert_eq!(router.not_leader(RegionId(1), peer(1), Some(peer(9))), RetryAction::Ask);
    assert_eq!(found(&router, "b"), None);
}

#[test]
fn learners_are_never_tried_as_leader() {
    let mut router = Router::default();
    let mut mixed = region(1, "a", "z", 1);
    mixed.peers[0].role = Role::Learner;
    router.insert(mixed.clone(), None);
    for _ in 0..4 {
        let tried = router.lookup(b"b").unwrap().target().unwrap();
        assert_ne!(tried.store, StoreId(1));
        router.not_leader(RegionId(1), tried, None);
    }
    mixed.peers.iter_mut().for_each(|peer| peer.role = Role::Learner);
    mixed.epoch.conf_ver = 2;
    router.insert(mixed, None);
    assert!(router.lookup(b"b").unwrap().target().is_none());
}

#[test]
fn invalidation_keeps_a_newer_descriptor() {
    let mut router = router(&[(1, "a", "z")]);
    let old = region(1, "a", "z", 1);
    router.insert(region(1, "a", "m", 2), None);
    assert_eq!(router.invalidate(&old), RetryAction::Now);
    assert_eq!(found(&router, "b"), Some(1));
    assert_eq!(router.invalidate(&region(1, "a", "m", 2)), RetryAction::Ask);
    assert_eq!(found(&router, "b"), None);
}

/// The reference model: a list with linear search.
#[derive(Default)]
struct Naive(Vec<Region>);

impl Naive {
    fn insert(&mut self, region: Region) {
        let older_same =
            |known: &Region| known.id == region.id && region.epoch.is_stale_against(known.epoch);
        let newer_other = |known: &Region| {
            known.id != region.id
                && known.range.overlaps(&region.range)
                && known.epoch.version > region.epoch.version
        };
        if self.0.iter().any(|known| older_same(known) || newer_other(known)) {
            return;
        }
        self.0.retain(|known| known.id != region.id && !known.range.overlaps(&region.range));
        self.0.push(region);
    }
    fn lookup(&self, key: &[u8]) -> Option<&Region> {
        self.0.iter().find(|region| region.range.contains(key))
    }
    fn lookup_below(&self, end: &[u8]) -> Option<&Region> {
        self.0.iter().find(|region| {
            let bound = &region.range.end;
            if end.is_empty() {
                bound.is_empty()
            } else {
                region.range.start.as_ref() < end && (bound.is_empty() || end <= bound.as_ref())
            }
        })
    }
}

/// Maps numbers to keys in the same order: a few short keys, then many with a long common prefix.
fn key_of(number: u8) -> Bytes {
    match number {
        0..4 => Bytes::from(vec![number; usize::from(number)]),
        _ => Bytes::from([b"a-table-with-a-long-name-".as_slice(), &[number, number]].concat()),
    }
}

fn arbitrary_region() -> impl Strategy<Value = Region> {
    (1u64..8, 0u8..12, 1u8..13, 1u64..6, 1u64..4).prop_filter_map(
        "start below end",
        |(id, start, end, version, conf_ver)| {
            let start = key_of(start);
            let end = if end == 12 { Bytes::new() } else { key_of(end) };
            let peers = vec![peer(1), peer(2), peer(3)];
            let epoch = Epoch { conf_ver, version };
            (end.is_empty() || start < end).then(|| Region {
                id: RegionId(id),
                range: KeyRange { start, end },
                epoch,
                peers,
            })
        },
    )
}

proptest! {
    #[test]
    fn router_matches_a_reference_model(regions in prop::collection::vec(arbitrary_region(), 1..60)) {
        let (mut router, mut naive) = (Router::default(), Naive::default());
        for region in regions {
            router.insert(region.clone(), None);
            naive.insert(region);
            prop_assert_eq!(router.len(), naive.0.len());
            prop_assert_eq!(router.starts.len(), router.by_start.len());
            let between = |number: u8| [key_of(number), Bytes::from_static(b"x")].concat().into();
            let keys = (0..13).flat_map(|number| [key_of(number), between(number)]);
            for key in keys.chain([Bytes::from_static(&[255]), Bytes::from_static(b"a-t")]) {
                prop_assert_eq!(router.lookup(&key).map(|r| &*r.region), naive.lookup(&key));
                prop_assert_eq!(
                    router.lookup_below(&key).map(|r| &*r.region),
                    naive.lookup_below(&key)
                );
            }
            prop_assert_eq!(router.lookup_below(b"").map(|r| &*r.region), naive.lookup_below(b""));
        }
    }

    /// For any sequence of hints, the target is a voter of the region and the rotation never gets
    /// stuck.
    #[test]
    fn rotation_reaches_every_voter(
        steps in prop::collection::vec((0u64..4, 0u64..5, any::<bool>()), 1..60)
    ) {
        let mut router = router(&[(1, "a", "z")]);
        for (down, hint, up) in steps {
            if up { router.store_up(StoreId(down)) } else { router.store_down(StoreId(down)) }
            let Some(route) = router.lookup(b"b") else {
                router.insert(region(1, "a", "z", 1), None);
                continue;
            };
            let tried = route.target().unwrap();
            prop_assert!(route.region.peer(tried.id).is_some());
            let hint = (hint > 0).then(|| peer(hint));
            router.not_leader(RegionId(1), tried, hint);
        }
        for store in 0..4 {
            router.store_up(StoreId(store));
        }
        if router.lookup(b"b").is_some() {
            let mut tried = BTreeSet::new();
            for _ in 0..3 {
                let target = router.lookup(b"b").unwrap().target().unwrap();
                tried.insert(target.store);
                router.not_leader(RegionId(1), target, None);
            }
            prop_assert_eq!(tried.len(), 3);
        }
    }
}

#[test]
fn voters_that_are_marked_down_are_tried_before_each_lookup() {
    for down in [&[1, 2, 3][..], &[1, 2], &[2, 3]] {
        let mut router = router(&[(1, "a", "z")]);
        down.iter().for_each(|store| router.store_down(StoreId(*store)));
        let mut tried = BTreeSet::new();
        loop {
            let store = target(&router, "b");
            tried.insert(store);
            if router.unreachable(RegionId(1), peer(store)) == RetryAction::Ask {
                break;
            }
        }
        assert_eq!(tried, BTreeSet::from([1, 2, 3]), "{down:?} are down");
    }
}

#[test]
fn placement_overwrites_a_newer_route_only_if_that_route_has_failed() {
    let (left, right) = (region(7, "a", "m", 2), region(1, "m", "z", 2));
    let (before_split, mut router) = (region(1, "a", "z", 1), Router::default());
    assert!(router.insert(left.clone(), None) && router.insert(right, None));
    router.refresh(&before_split, before_split.clone(), None);
    assert_eq!(found(&router, "b"), Some(7), "the failed route was already replaced");
    router.refresh(&left, before_split, Some(PeerId(102)));
    assert_eq!((found(&router, "b"), target(&router, "n"), router.len()), (Some(1), 2, 1));
}
