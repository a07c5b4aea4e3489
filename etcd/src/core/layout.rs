//! The transactional keys that hold etcd's data. Only gateways may write them.
//!
//! | After [`PREFIX`] | Value |
//! |---|---|
//! | `c/` | the compacted revision |
//! | `d/` id | an unfinished deletion |
//! | `d/` id index piece | none: the key has a piece of that record, for a full disk |
//! | `e/` | the epoch: the format and the numbering of revisions |
//! | `e/seal` | the epoch's seal |
//! | `g/` lease | the grant of a lease, which exists as long as the lease does |
//! | `i/` lease key | a marker that the key may be attached to the lease |
//! | `k/` key | a client's key, as a [record](super::record) |
//! | `m/` member | a gateway |
//! | `m/` member `2` | a copy of that record, which releases up to 0.1.8 wrote in layout 1 |
//! | `m/` member `n` | the store of that gateway's node, if any |
//! | `p/` | the pulse, which records outages for the leases |
//! | `q/` id | the quiet watchers of a gateway process |
//! | `r/` lease | the last renewal of a lease |
//!
//! Ids take eight bytes, big-endian.

use std::sync::LazyLock;

use bytes::{Buf, Bytes};
use quorate_proto::KeyRange;
use quorate_proto::keys::{ETCD_PREFIX, KeyKind};

/// The prefix of all stored keys.
pub const PREFIX: &[u8] = ETCD_PREFIX;
/// The version of the values.
pub const FORMAT: u8 = 1;
/// Maximum length of a client's key. It leaves room for the prefixes within the stores' limit.
pub const MAX_KEY_BYTES: usize = 8_000;
/// The value of an index entry. Stores do not accept empty values.
pub const INDEX_VALUE: &[u8] = &[FORMAT];

const COMPACTION: &[u8] = b"c/";
const DELETION: &[u8] = b"d/";
const EPOCH: &[u8] = b"e/";
const GRANT: &[u8] = b"g/";
const INDEX: &[u8] = b"i/";
const DATA: &[u8] = b"k/";
const MEMBER: &[u8] = b"m/";
const PULSE: &[u8] = b"p/";
const QUIET: &[u8] = b"q/";
const RENEWAL: &[u8] = b"r/";
/// Follows the client's key in an order marker. No client key may end like one.
const ORDER: &[u8] = b"\0\xffquorate/order\xff";

/// The meaning of a stored key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoredKey {
    /// A client's key.
    Data(Bytes),
    /// The grant of a lease.
    Grant(i64),
    /// The last renewal of a lease.
    Renewal(i64),
    /// A lease and a key that may be attached to it.
    Index(i64, Bytes),
    /// A gateway.
    Member(u64),
    /// The copy of a gateway's record in data of layout 1. It is deleted once it is outdated.
    Readiness(u64),
    /// The store of a gateway's node.
    MemberStore(u64),
    /// The pulse.
    Pulse,
    /// The quiet watchers of a gateway process.
    Quiet,
    /// The epoch record or its seal.
    Epoch,
    /// The compacted revision.
    Compaction,
    /// An unfinished deletion.
    Deletion(u64),
    /// The arguments of [`deletion_marker`].
    DeletionMarker(u64, u8, Bytes),
}

/// Parses a stored key. Returns `None` if it is not part of the layout.
pub fn parse(stored: &Bytes) -> Option<StoredKey> {
    let (kind, rest) = stored.strip_prefix(PREFIX)?.split_at_checked(DATA.len())?;
    let mut rest = stored.slice_ref(rest);
    Some(match (kind, rest.len()) {
        (DATA, 1..) => StoredKey::Data(rest),
        (GRANT, 8) => StoredKey::Grant(rest.get_i64()),
        (RENEWAL, 8) => StoredKey::Renewal(rest.get_i64()),
        (INDEX, 9..) => StoredKey::Index(rest.get_i64(), rest),
        (MEMBER, 8) => StoredKey::Member(rest.get_u64()),
        (MEMBER, 9) if rest.ends_with(b"n") => StoredKey::MemberStore(rest.get_u64()),
        (MEMBER, 9) => StoredKey::Readiness(rest.get_u64()),
        (PULSE, 0) => StoredKey::Pulse,
        (QUIET, 8) => StoredKey::Quiet,
        (EPOCH, _) => StoredKey::Epoch,
        (COMPACTION, 0) => StoredKey::Compaction,
        (DELETION, 8) => StoredKey::Deletion(rest.get_u64()),
        (DELETION, 10..) => StoredKey::DeletionMarker(rest.get_u64(), rest.get_u8(), rest),
        _ => return None,
    })
}

/// Returns the client keys that a request's `key` and `range_end` select, or `None` if there are none.
pub fn span(key: &Bytes, range_end: &Bytes) -> Option<KeyRange> {
    match range_end[..] {
        [] => Some(KeyRange::inclusive(key.clone(), key)),
        [0] => Some(KeyRange::new(key.clone(), Bytes::new())),
        _ => (key < range_end).then(|| KeyRange::new(key.clone(), range_end.clone())),
    }
}

/// Returns the range of all stored keys.
pub fn all() -> KeyRange {
    KeyRange::with_prefix(PREFIX)
}

/// Returns the stored form of a client's key. A key that is too long to exist is shortened to one
/// that is still too long, which keeps its order among the existing keys.
pub fn data_key(key: &[u8]) -> Bytes {
    KeyKind::Etcd.stored(&key[..key.len().min(MAX_KEY_BYTES + 1)])
}

/// Returns the stored form of a range of client keys.
pub fn data_range(keys: &KeyRange) -> KeyRange {
    let end = if keys.end.is_empty() { section(DATA).end } else { data_key(&keys.end) };
    KeyRange::new(data_key(&keys.start), end)
}

/// Reverses [`data_range`].
pub fn client_range(stored: &KeyRange) -> KeyRange {
    let bound = |bound: &Bytes| bound.slice(bound.len().min(PREFIX.len() + DATA.len())..);
    KeyRange::new(bound(&stored.start), bound(&stored.end))
}

/// Returns the client keys within ranges of stored keys of any kind.
pub fn client_ranges(stored: &[KeyRange]) -> Vec<KeyRange> {
    let data = data_range(&KeyRange::default());
    stored.iter().filter_map(|range| Some(client_range(&range.intersection(&data)?))).collect()
}

/// Returns the marker which says that `key` is in the ascending run `run` of a transaction's writes.
///
/// The change feed sorts a commit by key, but watchers expect the order of its operations. So a
/// transaction deletes this marker for each key after its first run. Markers never have a value, so
/// only the feed sees them, and they lie next to their keys, so they add no region to a commit.
/// A number in each key's record could not give the order, because a deleted key has no record.
pub fn order_key(key: &[u8], run: u16) -> Bytes {
    [PREFIX, DATA, key, ORDER, &run.to_be_bytes()].concat().into()
}

/// Returns the arguments of [`order_key`] if the key of a [`StoredKey::Data`] is a marker.
pub fn parse_order(key: &Bytes) -> Option<(Bytes, u16)> {
    let (rest, run) = key.split_last_chunk()?;
    Some((key.slice_ref(rest.strip_suffix(ORDER)?), u16::from_be_bytes(*run)))
}

/// Returns the key of a lease's grant.
pub fn grant_key(lease: i64) -> Bytes {
    stored(GRANT, &lease.to_be_bytes())
}

/// Returns the range of all grants.
pub fn grants() -> KeyRange {
    section(GRANT)
}

/// Returns the key of a lease's last renewal.
pub fn renewal_key(lease: i64) -> Bytes {
    stored(RENEWAL, &lease.to_be_bytes())
}

/// Returns the range of all renewals.
pub fn renewals() -> KeyRange {
    section(RENEWAL)
}

/// Returns the index entry that lets `key` be attached to `lease`.
pub fn index_key(lease: i64, key: &[u8]) -> Bytes {
    [PREFIX, INDEX, &lease.to_be_bytes(), key].concat().into()
}

/// Returns the range of a lease's index entries.
pub fn index_range(lease: i64) -> KeyRange {
    KeyRange::with_prefix(&index_key(lease, &[]))
}

/// Returns the prefix of all index entries.
pub fn index_prefix() -> &'static [u8] {
    static STORED: LazyLock<Bytes> = LazyLock::new(|| indexes().start);
    &STORED
}

/// Returns the range of all index entries.
pub fn indexes() -> KeyRange {
    section(INDEX)
}

/// Returns the key of a gateway's record.
pub fn member_key(member: u64) -> Bytes {
    stored(MEMBER, &member.to_be_bytes())
}

/// Returns the range of all gateways' records.
pub fn members() -> KeyRange {
    section(MEMBER)
}

/// Returns the key that names the store of a gateway's node.
pub fn member_store_key(member: u64) -> Bytes {
    [&member_key(member)[..], b"n"].concat().into()
}

/// Returns the key of the pulse.
pub fn pulse_key() -> Bytes {
    stored(PULSE, &[])
}

/// Returns the key of a process's quiet watchers.
pub fn quiet_key(process: u64) -> Bytes {
    stored(QUIET, &process.to_be_bytes())
}

/// Returns the range of all records of quiet watchers.
pub fn quiet_records() -> KeyRange {
    section(QUIET)
}

/// Returns the key of an unfinished deletion.
pub fn deletion_key(id: u64) -> Bytes {
    stored(DELETION, &id.to_be_bytes())
}

/// Returns the key that carries a piece of the record of an unfinished deletion.
pub fn deletion_marker(id: u64, index: u8, piece: &[u8]) -> Bytes {
    [PREFIX, DELETION, &id.to_be_bytes(), &[index], piece].concat().into()
}

/// Returns the range of all unfinished deletions.
pub fn deletions() -> KeyRange {
    section(DELETION)
}

/// Returns the key of the epoch record.
pub fn epoch_key() -> Bytes {
    stored(EPOCH, &[])
}

/// Returns the key of the epoch's seal.
pub fn seal_key() -> Bytes {
    stored(EPOCH, b"seal")
}

/// Returns the key of the compacted revision.
pub fn compaction_key() -> Bytes {
    stored(COMPACTION, &[])
}

fn stored(kind: &[u8], rest: &[u8]) -> Bytes {
    [PREFIX, kind, rest].concat().into()
}

fn section(kind: &[u8]) -> KeyRange {
    KeyRange::with_prefix(&stored(kind, &[]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_format_1_are_stable() {
        for (key, bytes, meaning) in [
            (data_key(b"a"), &b"__etcd/k/a"[..], StoredKey::Data("a".into())),
            (grant_key(-2), b"__etcd/g/\xff\xff\xff\xff\xff\xff\xff\xfe", StoredKey::Grant(-2)),
            (renewal_key(1), b"__etcd/r/\0\0\0\0\0\0\0\x01", StoredKey::Renewal(1)),
            (index_key(1, b"z"), b"__etcd/i/\0\0\0\0\0\0\0\x01z", StoredKey::Index(1, "z".into())),
            (member_key(1), b"__etcd/m/\0\0\0\0\0\0\0\x01", StoredKey::Member(1)),
            (epoch_key(), b"__etcd/e/", StoredKey::Epoch),
            (compaction_key(), b"__etcd/c/", StoredKey::Compaction),
            (deletion_key(1), b"__etcd/d/\0\0\0\0\0\0\0\x01", StoredKey::Deletion(1)),
            (
                deletion_marker(1, 2, b"z"),
                b"__etcd/d/\0\0\0\0\0\0\0\x01\x02z",
                StoredKey::DeletionMarker(1, 2, "z".into()),
            ),
            (pulse_key(), b"__etcd/p/", StoredKey::Pulse),
            (quiet_key(1), b"__etcd/q/\0\0\0\0\0\0\0\x01", StoredKey::Quiet),
        ] {
            assert_eq!(key, bytes);
            assert_eq!(parse(&key), Some(meaning));
            assert_eq!(parse(&key.slice(..key.len() - 1)), None);
        }
    }

    #[test]
    fn overlong_bounds_keep_their_order() {
        let (longest, overlong) = (data_key(&[7; MAX_KEY_BYTES]), vec![7; 2 * MAX_KEY_BYTES]);
        assert!(data_range(&KeyRange::new("", overlong.clone())).contains(&longest));
        assert!(!data_range(&KeyRange::new(overlong, "")).contains(&longest));
        assert_eq!(client_range(&data_range(&KeyRange::new("a", ""))), KeyRange::new("a", ""));
    }
}
