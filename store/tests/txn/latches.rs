//! Tests of the latches that serialize requests for the same keys.

use std::collections::BTreeSet;

use proptest::prelude::*;
use quorate_store::core::mvcc::*;

fn keys(text: &str) -> Vec<Key> {
    text.split_whitespace().map(|key| Key::new(key.as_bytes())).collect()
}

#[test]
fn requests_for_a_key_are_serialized() {
    let mut latches = Latches::default();
    let (first, acquired) = latches.acquire(keys("a b"));
    assert!(acquired);
    let (second, acquired) = latches.acquire(keys("b c"));
    assert!(!acquired);
    let (third, acquired) = latches.acquire(keys("c a"));
    assert!(!acquired, "the request waits for both earlier requests");
    let (other, acquired) = latches.acquire(keys("d"));
    assert!(acquired);
    assert_eq!(latches.release(other), []);
    assert_eq!(latches.release(first), [second]);
    assert_eq!(latches.release(second), [third]);
    assert_eq!(latches.release(third), []);
    assert!(latches.is_empty());
}

#[test]
fn range_and_key_latches_block_each_other() {
    let mut latches = Latches::default();
    let (inside, _) = latches.acquire(keys("b"));
    let (outside, _) = latches.acquire(keys("x"));
    let (range, acquired) = latches.acquire_range(encoded_range(b"a", b"d"));
    assert!(!acquired);
    let (later, acquired) = latches.acquire(keys("c"));
    assert!(!acquired);
    assert!(latches.acquire(keys("d")).1, "the end key is exclusive");
    assert_eq!(latches.release(outside), []);
    assert_eq!(latches.release(inside), [range]);
    let (other, acquired) = latches.acquire_range(encoded_range(b"c", b""));
    assert!(!acquired);
    assert_eq!(latches.release(range), [later]);
    assert_eq!((latches.release(later), latches.len()), (vec![], 2));
    let _ = other;
}

#[test]
#[should_panic(expected = "only a holder")]
fn releasing_an_unacquired_latch_panics() {
    let mut latches = Latches::default();
    latches.acquire(keys("a"));
    let (waiting, _) = latches.acquire(keys("a"));
    latches.release(waiting);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// In any schedule, latches are exclusive, every request eventually acquires its latches, and
    /// requests that share a key acquire it in order of arrival, also if holders take over waiters.
    #[test]
    fn latches_are_exclusive_fifo_and_deadlock_free(
        wanted in prop::collection::vec((prop::collection::btree_set(0_u8..6, 0..4), any::<bool>()), 1..40),
        release_order in prop::collection::vec(any::<prop::sample::Index>(), 200),
        merged_bits in prop_oneof![Just(0), any::<u64>()],
    ) {
        let mut latches = Latches::default();
        let mut active: Vec<(Ticket, BTreeSet<u8>)> = Vec::new();
        let mut waiting: Vec<(Ticket, BTreeSet<u8>)> = Vec::new();
        let mut served = 0;
        let (total, mut wanted) = (wanted.len(), wanted.into_iter());
        let mut merges = (0..64).cycle().map(|bit| (merged_bits >> bit) & 1 == 1);
        for index in release_order {
            if !active.is_empty() && merges.next() == Some(true) {
                let (holder, held) = index.get_mut(&mut active);
                latches.merge_waiters(*holder, |ticket| {
                    let at = waiting.iter().position(|(other, _)| *other == ticket).unwrap();
                    assert!(waiting[..at].iter().all(|(_, it)| it.is_disjoint(&waiting[at].1)));
                    let accepts = merges.next() == Some(true);
                    if accepts {
                        held.extend(waiting.remove(at).1);
                        served += 1;
                    }
                    accepts
                });
            }
            if let Some((set, is_range)) = wanted.next() {
                let span = set.first().zip(set.last()).map(|(first, last)| (*first, *last));
                let (set, (ticket, acquired)) = match (is_range, span) {
                    (true, Some((first, last))) => {
                        let range = encoded_range(&[first], &[last + 1]);
                        ((first..=last).collect(), latches.acquire_range(range))
                    }
                    _ => {
                        let keys = set.iter().map(|key| Key::new(&[*key])).collect();
                        (set, latches.acquire(keys))
                    }
                };
                let queue = if acquired { &mut active } else { &mut waiting };
                queue.push((ticket, set));
            } else if !active.is_empty() {
                let (ticket, _) = active.remove(index.index(active.len()));
                served += 1;
                for next in latches.release(ticket) {
                    let at = waiting.iter().position(|(ticket, _)| *ticket == next).unwrap();
                    let next = waiting.remove(at);
                    let earlier = waiting.iter().filter(|(ticket, _)| *ticket < next.0);
                    for (_, other) in earlier {
                        prop_assert!(other.is_disjoint(&next.1), "FIFO order was violated");
                    }
                    active.push(next);
                }
            }
            for (at, (_, one)) in active.iter().enumerate() {
                prop_assert!(active[at + 1..].iter().all(|(_, other)| one.is_disjoint(other)));
            }
        }
        prop_assert_eq!((served, latches.len()), (total, 0));
    }
}
