//! Column families, and the key ranges that a region occupies in each.

use quorate_proto::{KeyRange, memcomparable};

/// A column family: a separate key space that shares the write-ahead log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Cf {
    /// Raft log entries and hard states: written once, read rarely, soon deleted by range.
    Raft,
    /// Region states, applied indexes, the identity of the store. Small.
    Meta,
    /// Raw (non-transactional) data, under the user's keys.
    Data,
    /// Percolator locks, under memcomparable keys. Small.
    Lock,
    /// MVCC commit records, under a memcomparable key plus an 8-byte timestamp that sorts newest
    /// first. Read by seeking to a version.
    Write,
    /// MVCC values too long to be inlined in a lock or commit record, under a memcomparable key
    /// plus an 8-byte timestamp. Lookups are expected to hit.
    Value,
    /// Rollback records, keyed like values. Lookups almost always miss.
    Rollback,
    /// A region's short-lived record of operation ids (which deduplicate retried writes) and of
    /// changes to watched keys, under a memcomparable raw key plus a suffix. Does not count toward
    /// the region's size.
    Journal,
}

impl Cf {
    /// All column families, in the order of [`Cf::index`].
    pub const ALL: [Cf; 8] =
        [Cf::Raft, Cf::Meta, Cf::Data, Cf::Lock, Cf::Write, Cf::Value, Cf::Rollback, Cf::Journal];

    /// The families that hold region data, which is moved and deleted with the region. Snapshots
    /// use this order. The positions are persisted in logs and files and must never change.
    pub const REGIONAL: [Cf; 6] =
        [Cf::Data, Cf::Lock, Cf::Write, Cf::Value, Cf::Rollback, Cf::Journal];

    /// Returns the family's name on disk.
    pub const fn name(self) -> &'static str {
        match self {
            Cf::Raft => "raft",
            Cf::Meta => "meta",
            Cf::Data => "data",
            Cf::Lock => "lock",
            Cf::Write => "write",
            Cf::Value => "value",
            Cf::Rollback => "rollback",
            Cf::Journal => "journal",
        }
    }

    /// Returns the position in [`Cf::ALL`].
    pub const fn index(self) -> usize {
        self as usize
    }

    /// Returns the position in [`Cf::REGIONAL`], which identifies the family in logs and files, or
    /// `None` if the family holds no region data.
    pub fn number(self) -> Option<u8> {
        Cf::REGIONAL.iter().position(|cf| *cf == self).map(|position| position as u8)
    }

    /// Returns the family with this [`Cf::number`], or `None` if this version does not know it.
    pub fn from_number(number: u32) -> Option<Self> {
        Cf::REGIONAL.get(number as usize).copied()
    }

    /// Returns the key ranges of the region `[start, end)` in each family, in the order of
    /// [`Cf::REGIONAL`]. Omits the MVCC families if the region cannot contain any MVCC key.
    pub fn region(start: &[u8], end: &[u8]) -> Vec<(Self, KeyRange)> {
        let encode_bound =
            |key: &[u8]| if key.is_empty() { Vec::new() } else { memcomparable::encode(key) };
        let mut parts = Cf::user_data_ranges(start, end);
        parts.push((Cf::Journal, KeyRange::new(encode_bound(start), encode_bound(end))));
        parts
    }

    /// Returns [`Cf::region`] without the journal, that is, only the ranges of user data.
    pub fn user_data_ranges(start: &[u8], end: &[u8]) -> Vec<(Self, KeyRange)> {
        let range = KeyRange::new(start.to_vec(), end.to_vec());
        let rounded = memcomparable::round(&range);
        let mut parts = Vec::with_capacity(Cf::REGIONAL.len());
        parts.push((Cf::Data, range));
        let transactional = [Cf::Lock, Cf::Write, Cf::Value, Cf::Rollback];
        parts.extend(rounded.iter().flat_map(|range| transactional.map(|cf| (cf, range.clone()))));
        parts
    }
}

/// Returns the timestamp at the end of a key of [`Cf::Write`], or 0 if the key is too short.
pub fn commit_ts_of(key: &[u8]) -> u64 {
    key.last_chunk().map_or(0, |version| !u64::from_be_bytes(*version))
}
