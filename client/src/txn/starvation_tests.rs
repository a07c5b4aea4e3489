//! Tests of when and what a starving transaction reserves.

use super::*;
use crate::placement::Timestamp;

fn contention() -> Contention {
    let (first_start, optimistic_for) = (Some(Tso(10)), Some(Duration::from_secs(1)));
    Contention { first_start, optimistic_for, ..Contention::default() }
}

/// Loses an attempt that reads `keys` and writes `sum`. Returns whether the transaction gets extra
/// time, and what it reserves next.
fn lose(contention: &mut Contention, keys: &[String], seconds: u64) -> (bool, Option<RangeSet>) {
    let mut attempt = PendingTxn::default();
    keys.iter().for_each(|key| attempt.reads.record_point(key.as_bytes(), None));
    attempt.writes.delete("sum".into());
    contention.record_keys(&attempt);
    let conflict = TxnError::Conflict { key: keys[0].clone().into() };
    let has_extra_time = contention.on_failure(&conflict, Duration::from_secs(seconds));
    (has_extra_time, contention.next_reservation().map(|plan| plan.keys))
}

fn lose_all<const N: usize>(seconds: [u64; N]) -> [(bool, Option<RangeSet>); N] {
    let mut contention = contention();
    seconds.map(|seconds| lose(&mut contention, &["k".into()], seconds))
}

#[test]
fn a_short_transaction_stays_optimistic_for_a_while() {
    assert_eq!(lose_all([60, 0]).map(|(_, keys)| keys.is_some()), [false, true]);
    assert_eq!(lose_all([0, 0, 0, 1]).iter().position(|(_, keys)| keys.is_some()), Some(3));
    assert_eq!(lose_all([0; 12]).iter().position(|(_, keys)| keys.is_some()), Some(11));
}

#[test]
fn known_ranges_are_reserved_at_once_and_other_keys_after_one_conflict() {
    let mut contention = Contention::default();
    assert!(!contention.lacks_first_start());
    contention.starve(&[KeyRange::new("a", "c")], Duration::from_secs(60));
    assert!(contention.lacks_first_start());
    contention.first_start = Some(Tso(10));
    assert_eq!(contention.next_reservation().unwrap().keys.to_vec(), [KeyRange::new("a", "c")]);
    let keys = lose(&mut contention, &["k".into(), "m".into()], 0).1.unwrap();
    assert!(["b", "k", "m"].iter().all(|key| keys.contains(key.as_bytes())));
}

#[test]
fn a_slow_transaction_gets_extra_time_only_while_a_reservation_may_help() {
    assert_eq!(lose_all([60; 6]).map(|(extra, _)| extra), [true, true, true, true, true, false]);
    for (holder, expected) in [(9, [false, false]), (11, [true, false])] {
        let blocked = TxnError::Blocked { key: "k".into(), by: Timestamp::from_u64(holder) };
        let mut reader = contention();
        assert_eq!(
            [60; 2].map(|it| reader.on_failure(&blocked, Duration::from_secs(it))),
            expected
        );
        assert!(reader.next_reservation().is_none());
    }
}

#[test]
fn a_transaction_whose_keys_keep_changing_reserves_their_prefix() {
    let mut contention = contention();
    let mut after = |key: &str| lose(&mut contention, &[key.into()], 1).1.unwrap_or_default();
    for key in ["job/11", "job/12", "job/12"] {
        assert!(!after(key).contains(b"job/19"));
    }
    assert_eq!(after("job/13").to_vec()[0], KeyRange::with_prefix(b"job/1"));
    assert_eq!(after("job/25").to_vec(), [KeyRange::with_prefix(b"job/"), only("sum")]);
    assert!(!after("other").contains(b"p"));
}

#[test]
fn a_large_read_set_is_covered_by_few_short_ranges() {
    let rows = (0..2_000).flat_map(|number| [format!("a/{number}"), format!("c/{number}")]);
    let keys: Vec<String> = rows.chain(["d".repeat(8_000)]).collect();
    let mut contention = contention();
    lose(&mut contention, &keys, 1);
    let reserved = lose(&mut contention, &keys, 1).1.unwrap();
    assert!(keys.iter().all(|key| reserved.contains(key.as_bytes())) && !reserved.contains(b"b"));
    assert_eq!(reserved.len(), MAX_RANGES);
    assert!(reserved.iter().all(|it| it.start.len().max(it.end.len()) <= MAX_BOUND_BYTES));
}
