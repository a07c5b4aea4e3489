//! The keys of the sweep: eight tables of raw, transactional and etcd keys with long prefixes.
//!
//! The sweep knows a key by its number. Numbers sort like the keys' places among the regions, which
//! this module derives as clients do, without the translation that placement uses.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use quorate_proto::{Region, memcomparable};

/// The number of keys of a table.
pub const TABLE: u64 = 1 << 24;
pub const KEYS: Range<u64> = 0..8 * TABLE;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Raw,
    Transactional,
    Etcd,
}

const TABLES: [(Kind, &str); 8] = [
    (Kind::Etcd, "/registry/events/"),
    (Kind::Etcd, "/registry/secrets/"),
    (Kind::Raw, "customers/eu/"),
    (Kind::Raw, "customers/us/"),
    (Kind::Transactional, "customers/eu/"),
    (Kind::Transactional, "customers/us/"),
    (Kind::Raw, "orders/"),
    (Kind::Transactional, "warehouse/stock/by-article/"),
];

/// The tables that a rule can pin: how the rule names them, and their numbers.
pub const PINS: [(&str, &[u64]); 4] = [
    (r#"from "customers/eu/" to "customers/eu0""#, &[2, 4]),
    (r#"for etcd from "/registry/secrets/" to "/registry/secrets0""#, &[1]),
    (r#"for raw from "orders/" to "orders0""#, &[6]),
    (r#"for txn from "warehouse/stock/by-article/" to "warehouse/stock/by-article0""#, &[7]),
];

pub fn table(number: u64) -> Range<u64> {
    number * TABLE..(number + 1) * TABLE
}

/// Returns whether the deleted keys of a table take space until GC.
pub fn has_versions(table: u64) -> bool {
    TABLES[table as usize].0 != Kind::Raw
}

/// Returns the bytes by which a key is routed.
pub fn key(number: u64) -> Bytes {
    let (kind, prefix) = TABLES[(number / TABLE) as usize];
    let length = 3 - number.trailing_zeros().min(24) as usize / 8;
    let key = [prefix.as_bytes(), &(number as u32).to_be_bytes()[1..=length]].concat();
    match kind {
        Kind::Raw => key.into(),
        Kind::Transactional => memcomparable::encode(&key).into(),
        Kind::Etcd => memcomparable::encode(&[b"__etcd/k/", &key[..]].concat()).into(),
    }
}

/// Returns the first key at or after a region bound.
pub fn number(bound: &Bytes) -> u64 {
    thread_local!(static KNOWN: RefCell<BTreeMap<Bytes, u64>> = RefCell::default());
    let search = || {
        let mut open = KEYS;
        while !open.is_empty() {
            let middle = open.start.midpoint(open.end);
            open = if key(middle) < *bound { middle + 1..open.end } else { open.start..middle };
        }
        open.start
    };
    KNOWN.with_borrow_mut(|known| *known.entry(bound.clone()).or_insert_with(search))
}

pub fn keys_of(region: &Region) -> Range<u64> {
    let range = &region.range;
    number(&range.start)..if range.end.is_empty() { KEYS.end } else { number(&range.end) }
}

pub fn overlap(one: &Range<u64>, other: &Range<u64>) -> u64 {
    one.end.min(other.end).saturating_sub(one.start.max(other.start))
}

#[test]
fn numbers_sort_like_their_keys() {
    let ends = (0..8).map(table).flat_map(|keys| [keys.start, keys.start + 256, keys.end - 1]);
    assert!(ends.clone().map(key).is_sorted());
    assert!(ends.clone().map(|it| number(&key(it))).eq(ends));
}
