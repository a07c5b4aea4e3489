//! What a serializable transaction has read: keys, ranges, and a hash of each value that it found.
//!
//! The set describes the stored data, without the transaction's own writes. Its hashes are
//! cryptographic, so that no choice of values can hide a change.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use blake3::{Hash, hash};
use bytes::Bytes;
use quorate_wire::kvrpcpb::{Mutation, Op};

use crate::{base::error::Error, dispatch::client::KvPair};

/// Maximum size of a read set. Values do not count.
const MAX_BYTES: usize = 128 * 1024 * 1024;
/// The bytes that a key or a range counts for, besides its length.
const ENTRY_BYTES: usize = 100;

/// The reads of one transaction. At its size limit it forgets them all, because a transaction that
/// stays read-only does not need them.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadSet {
    /// The result of each point read.
    pub(super) points: BTreeMap<Bytes, Option<Hash>>,
    /// The start and end of each scanned page. An empty end is unbounded.
    pub(super) ranges: BTreeSet<(Bytes, Bytes)>,
    /// All pairs in `ranges`.
    rows: BTreeMap<Bytes, Hash>,
    bytes: usize,
}

impl ReadSet {
    pub(super) fn record_point(&mut self, key: &[u8], value: Option<&[u8]>) {
        if !self.points.contains_key(key) && self.reserve(key.len()) {
            // Keys are copied, because a slice would keep a whole response in memory.
            self.points.insert(Bytes::copy_from_slice(key), value.map(hash));
        }
    }

    /// Records a scan of `[start, end)`. Ignores the pairs beyond `end`.
    pub(super) fn record_range(&mut self, start: &[u8], end: &[u8], pairs: &[KvPair]) {
        let range = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        if self.ranges.contains(&range) || !self.reserve(start.len() + end.len()) {
            return;
        }
        self.ranges.insert(range);
        for (key, value) in pairs.iter().take_while(|(key, _)| end.is_empty() || &key[..] < end) {
            if !self.rows.contains_key(key) && self.reserve(key.len()) {
                self.rows.insert(Bytes::copy_from_slice(key), hash(value));
            }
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
                 {ENTRY_BYTES} extra bytes for each; split it into smaller ones",
                MAX_BYTES / 1024 / 1024
            )));
        }
        for mutation in mutations {
            self.points.remove(&mutation.key);
        }
        Ok((!self.points.is_empty() || !self.ranges.is_empty()).then_some(self))
    }

    /// Returns the first key that was inserted, changed or deleted in `[start, end)`, which lies in
    /// a recorded range and now holds `pairs`.
    pub(super) fn first_change(
        &self,
        start: &Bytes,
        end: &Bytes,
        pairs: &[KvPair],
    ) -> Option<Bytes> {
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
        let mut before = self.rows.range::<Bytes, _>((Bound::Included(start), upper));
        for (key, value) in pairs {
            match before.next() {
                Some(row) if row == (key, &hash(value)) => {}
                Some((old_key, _)) => return Some(old_key.min(key).clone()),
                None => return Some(key.clone()),
            }
        }
        before.next().map(|(key, _)| key.clone())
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
