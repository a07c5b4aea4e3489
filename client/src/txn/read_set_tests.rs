//! Tests of the read set's comparisons and its size limit.

use super::*;

fn pairs(text: &'static str) -> Vec<(Bytes, Bytes)> {
    let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

fn mutation(op: Op, key: &'static str) -> Mutation {
    Mutation { op: op.into(), key: key.into(), ..Mutation::default() }
}

#[test]
fn every_change_of_a_range_names_its_key() {
    let mut reads = ReadSet::default();
    reads.widen(None, &KeyRange { start: "a".into(), end: "f".into() });
    pairs("b=1 d=").iter().for_each(|(key, value)| reads.record_row(key, Some(value)));
    assert_eq!(Vec::from_iter(reads.rows.keys().cloned()), ["b", "d"]);
    let first_change = |start: &'static str, end: &'static str, now| {
        let now = pairs(now);
        reads.first_change(&start.into(), &end.into(), now.iter().map(|it| (&it.0, &it.1, None)))
    };
    for (now, changed) in [
        ("b=1 d=", None),
        ("a=0 b=1 d=", Some("a")),
        ("b=1 c= d=", Some("c")),
        ("b=1 d= e=5", Some("e")),
        ("b=2 d=", Some("b")),
        ("d=", Some("b")),
        ("b=1", Some("d")),
        ("", Some("b")),
    ] {
        let found = first_change("a", "f", now);
        assert_eq!(found, changed.map(Bytes::from), "{now}");
    }
    // A split divides the range into two pages.
    assert_eq!(first_change("a", "d", "b=1"), None);
    assert_eq!(first_change("d", "f", "d="), None);
}

#[test]
fn only_reads_that_prewrite_does_not_check_are_validated() {
    let needs_validation = |mutations: &[Mutation]| {
        let mut reads = ReadSet::default();
        reads.record_point(b"a", None);
        reads.record_point(b"b", Some(Fingerprint::of_value(b"1")));
        reads.into_unchecked(mutations).unwrap().is_some()
    };
    assert!(needs_validation(&[mutation(Op::Put, "a")]));
    assert!(!needs_validation(&[mutation(Op::Put, "a"), mutation(Op::Del, "b")]));
    assert!(!needs_validation(&[mutation(Op::Put, "a"), mutation(Op::Lock, "b")]));
    assert!(!needs_validation(&[mutation(Op::Lock, "c")]));
}

#[test]
fn the_limit_applies_only_to_transactions_that_write() {
    let with_room_for_one = |keys: [&[u8]; 2]| {
        let mut reads = ReadSet { bytes: MAX_BYTES - ENTRY_BYTES - 1, ..ReadSet::default() };
        keys.into_iter().for_each(|key| reads.record_point(key, None));
        reads
    };
    let put = [mutation(Op::Put, "z")];
    assert!(with_room_for_one([b"a", b"a"]).into_unchecked(&put).unwrap().is_some());
    assert_eq!(with_room_for_one([b"a", b"b"]).points.len(), 0);
    assert!(with_room_for_one([b"a", b"b"]).into_unchecked(&[]).unwrap().is_none());
    let error = with_room_for_one([b"a", b"b"]).into_unchecked(&put).unwrap_err();
    for part in ["at most 128 MiB", "with_isolation(Isolation::Snapshot)", "isolation=\"snapshot\""]
    {
        assert!(error.to_string().contains(part), "{error}");
    }
}
