//! Damaged key ranges, and the progress of the scrub (the background checksum verification).

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::KeyRange;

use super::Cf;

/// A key range that a damaged file makes unreadable, in one column family of region data
/// ([`Cf::REGIONAL`]).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The column family.
    pub cf: Cf,
    /// Inclusive start.
    pub start: Bytes,
    /// Exclusive end; empty if unbounded.
    pub end: Bytes,
    /// If set, only these keys of the range are damaged. They are sorted. The keys of a blob file
    /// are scattered among intact ones.
    pub keys: Option<Arc<[Bytes]>>,
    /// A description of the damage, including the file name.
    pub reason: String,
}

impl Damage {
    /// Returns the damage to exactly these sorted keys, or `None` if there are none.
    pub(super) fn of_keys(cf: Cf, keys: Arc<[Bytes]>, reason: String) -> Option<Self> {
        let (start, end) = (keys.first()?.clone(), [&keys.last()?[..], &[0]].concat().into());
        Some(Self { cf, start, end, keys: Some(keys), reason })
    }

    /// Returns true if this key of the column family is damaged.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.keys {
            Some(keys) => keys.binary_search_by(|it| it[..].cmp(key)).is_ok(),
            None => self.range().contains(key),
        }
    }

    /// Returns a range that holds all damaged keys.
    pub fn range(&self) -> KeyRange {
        KeyRange::new(self.start.clone(), self.end.clone())
    }

    /// Returns the part of this damage inside a range of a column family, if any.
    pub fn intersection(&self, cf: Cf, range: &KeyRange) -> Option<Self> {
        self.range().intersection(range).filter(|_| cf == self.cf).and_then(|part| self.part(part))
    }

    /// Returns the parts of this damaged range that lie outside `other`.
    pub(super) fn without(&self, other: &Self) -> Vec<Self> {
        let (range, removed) = (self.range(), (other.cf == self.cf).then(|| other.range()));
        range.holes(&removed).filter_map(|part| self.part(part)).collect()
    }

    /// Returns true if this is a strict subrange of `whole`, with the same family and reason.
    pub(super) fn is_part_of(&self, whole: &Self) -> bool {
        self != whole && whole.intersection(self.cf, &self.range()).as_ref() == Some(self)
    }

    fn part(&self, KeyRange { start, end }: KeyRange) -> Option<Self> {
        let (cf, reason) = (self.cf, self.reason.clone());
        let Some(keys) = &self.keys else {
            return Some(Self { cf, start, end, keys: None, reason });
        };
        let [from, to] = [start, end].map(|bound| keys.partition_point(|key| *key < bound));
        Self::of_keys(cf, keys[from..to].into(), reason)
    }
}

/// Called with the first key of a damaged block of [`Cf::Raft`]; must not block. If the keys of the
/// block are deleted or rewritten within a few seconds, the engine drops the block instead of
/// failing.
pub type LogDamageHandler = Box<dyn Fn(&[u8]) + Send + Sync>;

/// The result of one call of [`Engine::scrub`](super::Engine::scrub).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStep {
    /// Bytes verified by this call.
    pub bytes: u64,
    /// Bytes read in addition, to follow blob references. They count against the budget.
    pub lookup_bytes: u64,
    /// True if this call finished a pass over all files; the next call starts a new pass.
    pub pass_complete: bool,
}
