//! What a serializable transaction has read: keys, ranges, and a fingerprint of each value.
//!
//! The set describes the stored data, without the transaction's own writes. Its hashes are
//! cryptographic, so that no choice of values can hide a change.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Range},
    ops::Bound,
};

use blake3::{Hash, hash};
use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::wire::kvrpcpb::{Mutation, Op};

use super::versioned::Versioned;
use crate::{base::error::Error, placement::Timestamp};

/// Maximum size of a read set. Values do not count.
const MAX_BYTES: usize = 128 * 1024 * 1024;
/// The bytes that a key or a range counts for, besides its length.
const ENTRY_BYTES: usize = 100;

/// What must be unchanged about a value that was read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fingerprint {
    /// Only the key was read.
    Exists,
    Value {
        hash: Hash,
        bytes: u32,
    },
    /// The commit timestamp, which also determines the value.
    Version {
        at: Timestamp,
        bytes: u32,
    },
}

impl Fingerprint {
    pub(super) fn of_value(value: &[u8]) -> Self {
        Self::Value { hash: hash(value), bytes: value.len() as u32 }
    }

    pub(super) fn of_version(found: &Versioned) -> Self {
        Self::Version { at: found.commit_ts, bytes: found.value.len() as u32 }
    }

    pub(super) fn is_version(&self) -> bool {
        matches!(self, Self::Version { .. })
    }

    pub(super) fn is_hash(&self) -> bool {
        matches!(self, Self::Value { .. })
    }

    /// Returns the length of the value as it was read, which sizes the requests that read it again.
    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Self::Exists => 0,
            Self::Value { bytes, .. } | Self::Version { bytes, .. } => *bytes as usize,
        }
    }

    /// Returns true if a value, with its commit timestamp if that was read, has this fingerprint.
    pub(super) fn matches(&self, value: &[u8], commit_ts: Option<Timestamp>) -> bool {
        match self {
            Self::Exists => true,
            Self::Value { hash: before, .. } => *before == hash(value),
            Self::Version { at, .. } => Some(*at) == commit_ts,
        }
    }
}

/// The reads of one transaction. At its size limit it forgets them all, because a transaction that
/// stays read-only does not need them.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadSet {
    /// The result of each point read.
    pub(super) points: BTreeMap<Bytes, Option<Fingerprint>>,
    /// The start and end of each scanned page. An empty end is unbounded.
    pub(super) ranges: BTreeSet<(Bytes, Bytes)>,
    /// All pairs in `ranges`.
    rows: BTreeMap<Bytes, Fingerprint>,
    bytes: usize,
}

impl ReadSet {
    /// Records a point read. Here and in ranges, a version replaces a hash, because it is stricter.
    pub(super) fn record_point(&mut self, key: &[u8], found: Option<Fingerprint>) {
        if let Some(known) = self.points.get_mut(key) {
            *known = found.filter(Fingerprint::is_version).or(*known);
        } else if self.reserve(key.len()) {
            // Keys are copied, because a slice would keep a whole response in memory.
            self.points.insert(Bytes::copy_from_slice(key), found);
        }
    }

    /// Records a stored key of a recorded range, and its value if that was read.
    pub(super) fn record_row(&mut self, key: &[u8], value: Option<&[u8]>) {
        let fingerprint = || value.map_or(Fingerprint::Exists, Fingerprint::of_value);
        if let Some(known) = self.rows.get_mut(key) {
            if matches!(known, Fingerprint::Exists) {
                *known = fingerprint();
            }
        } else if self.reserve(key.len()) {
            self.rows.insert(Bytes::copy_from_slice(key), fingerprint());
        }
    }

    /// Records `wider` in place of the range `narrower`, which it contains. The caller records the
    /// rows that it adds.
    pub(super) fn widen(&mut self, narrower: Option<KeyRange>, wider: &KeyRange) {
        if let Some(KeyRange { start, end }) = narrower {
            let bytes = start.len() + end.len() + ENTRY_BYTES;
            if self.ranges.remove(&(start, end)) {
                self.bytes -= bytes;
            }
        }
        self.record_bounds(&wider.start, &wider.end);
    }

    /// Records a scan of `[start, end)` that returned commit timestamps.
    pub(super) fn record_versions(
        &mut self,
        start: &[u8],
        end: &[u8],
        rows: &[(Bytes, Versioned)],
    ) {
        self.record_bounds(start, end);
        for (key, found) in rows {
            if self.rows.contains_key(key) || self.reserve(key.len()) {
                self.rows.insert(Bytes::copy_from_slice(key), Fingerprint::of_version(found));
            }
        }
    }

    fn record_bounds(&mut self, start: &[u8], end: &[u8]) {
        let range = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        if !self.ranges.contains(&range) && self.reserve(start.len() + end.len()) {
            self.ranges.insert(range);
        }
    }

    /// Returns the reads that a commit of `mutations` must validate, if any. Prewrite checks the
    /// mutations' own keys, and a transaction that changes nothing is ordered at its snapshot.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the reads are needed, but exceeded the size limit.
    pub(super) fn into_unchecked(mut self, mutations: &[Mutation]) -> Result<Option<Self>, Error> {
        if self.bytes == 0 || mutations.iter().all(|mutation| mutation.op() == Op::Lock) {
            return Ok(None);
        }
        if self.bytes > MAX_BYTES {
            return Err(Error::InvalidArgument(format!(
                "a serializable transaction that writes can read at most {} MiB of keys, counting \
                 {ENTRY_BYTES} extra bytes for each; split it into smaller ones, or ask for snapshot \
                 isolation, which has no such limit but allows write skew: \
                 `client.with_isolation(Isolation::Snapshot)` in Rust, `isolation=\"snapshot\"` in \
                 Python",
                MAX_BYTES / 1024 / 1024
            )));
        }
        for mutation in mutations {
            self.points.remove(&mutation.key);
        }
        Ok((!self.points.is_empty() || !self.ranges.is_empty()).then_some(self))
    }

    /// Returns the first key that was inserted, changed or deleted in `[start, end)`, which lies in
    /// a recorded range and now holds `rows`.
    pub(super) fn first_change<'a>(
        &self,
        start: &Bytes,
        end: &Bytes,
        rows: impl Iterator<Item = (&'a Bytes, &'a Bytes, Option<Timestamp>)>,
    ) -> Option<Bytes> {
        let mut before = self.rows_in(start, end);
        for (key, value, commit_ts) in rows {
            match before.next() {
                Some((old_key, old)) if old_key == key && old.matches(value, commit_ts) => {}
                Some((old_key, _)) => return Some(old_key.min(key).clone()),
                None => return Some(key.clone()),
            }
        }
        before.next().map(|(key, _)| key.clone())
    }

    /// Returns the scanned rows in `[start, end)`.
    pub(super) fn rows_in(&self, start: &Bytes, end: &Bytes) -> Range<'_, Bytes, Fingerprint> {
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
        self.rows.range::<Bytes, _>((Bound::Included(start), upper))
    }

    /// Counts a new entry. Returns false, and empties the set, if it exceeds the limit.
    fn reserve(&mut self, key_bytes: usize) -> bool {
        self.bytes = self.bytes.saturating_add(key_bytes + ENTRY_BYTES);
        if self.bytes > MAX_BYTES {
            *self = Self { bytes: self.bytes, ..Self::default() };
        }
        self.bytes <= MAX_BYTES
    }
}

#[cfg(test)]
#[path = "read_set_tests.rs"]
mod tests;
