//! Tests of grouping the requested split keys by region.

use bytes::Bytes;
use quorate_placement::core::changes::operators::OperatorGoal;
use quorate_placement::core::cluster::tree::RegionTree;
use quorate_placement::core::scheduling::split::{
    MAX_KEYS_PER_SPLIT, MAX_SPLIT_KEYS, SplitRefusal, check_keys, halve, plan,
};
use quorate_proto::RegionId;
use quorate_proto::limits::{OutOfBounds, SENTINEL_START};

use crate::support::{region, status_led_by};

fn tree() -> RegionTree {
    let mut tree = RegionTree::default();
    tree.insert(status_led_by(&region(1, "", "m", 1), 1, 6)).unwrap();
    let mut second = region(2, "m", "", 1);
    second.range.end = SENTINEL_START.into();
    tree.insert(status_led_by(&second, 2, 6)).unwrap();
    let mut sentinel = region(3, "", "", 1);
    sentinel.range.start = SENTINEL_START.into();
    tree.insert(status_led_by(&sentinel, 3, 6)).unwrap();
    tree
}

fn keys(keys: &[&'static str]) -> Vec<Bytes> {
    keys.iter().map(|key| Bytes::from_static(key.as_bytes())).collect()
}

#[test]
fn keys_are_grouped_by_region_and_existing_boundaries_are_skipped() {
    let wanted = check_keys(&keys(&["x", "c", "m", "f", "c"])).unwrap();
    let candidates = plan(&tree(), &wanted).unwrap();
    assert_eq!(candidates.len(), 2);
    assert_eq!(candidates[0].region, RegionId(1));
    assert_eq!(candidates[0].goal, OperatorGoal::Split { keys: keys(&["c", "f"]) });
    assert_eq!(candidates[1].region, RegionId(2));
    assert_eq!(candidates[1].goal, OperatorGoal::Split { keys: keys(&["x"]) });
    assert_eq!(plan(&tree(), &check_keys(&keys(&["m"])).unwrap()), Ok(Vec::new()));
}

#[test]
fn the_last_region_is_split_like_any_other() {
    let in_last_region = check_keys(&[Bytes::from_static(&[0xff, 0xff])]).unwrap();
    let candidates = plan(&tree(), &in_last_region).unwrap();
    assert_eq!((candidates.len(), candidates[0].region), (1, RegionId(3)));
    assert_eq!(halve(&tree(), RegionId(3)).unwrap().region, RegionId(3));
}

#[test]
fn a_long_key_list_is_split_in_several_steps() {
    let many: Vec<Bytes> = (0..200).map(|number| format!("a{number:04}").into()).collect();
    let candidates = plan(&tree(), &check_keys(&many).unwrap()).unwrap();
    let OperatorGoal::Split { keys } = &candidates[0].goal else { panic!("not a split") };
    assert_eq!((candidates.len(), keys.len()), (1, MAX_KEYS_PER_SPLIT));
}

#[test]
fn invalid_requests_are_refused() {
    assert_eq!(check_keys(&[]), Err(SplitRefusal::Nothing));
    assert_eq!(check_keys(&keys(&["a", ""])), Err(SplitRefusal::EmptyKey));
    let long = Bytes::from(vec![b'a'; 9_000]);
    assert_eq!(check_keys(&[long]), Err(SplitRefusal::LongKey(OutOfBounds::LongKey(9_000))));
    let many = vec![Bytes::from_static(b"a"); MAX_SPLIT_KEYS + 1];
    assert_eq!(check_keys(&many), Err(SplitRefusal::TooManyKeys(MAX_SPLIT_KEYS + 1)));
    let valid_keys = check_keys(&keys(&["a"])).unwrap();
    assert!(matches!(plan(&RegionTree::default(), &valid_keys), Err(SplitRefusal::NoRegion(_))));
    assert_eq!(halve(&tree(), RegionId(9)), Err(SplitRefusal::UnknownRegion(RegionId(9))));
    assert_eq!(halve(&tree(), RegionId(2)).unwrap().region, RegionId(2));
}
