//! Damaged key ranges, and the progress of the scrub that looks for them.

use bytes::Bytes;
use quorate_proto::KeyRange;

use super::Cf;

/// A key range of one column family of [`Cf::REGIONAL`] that a damaged file covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The column family.
    pub cf: Cf,
    /// Inclusive start.
    pub start: Bytes,
    /// Exclusive end; empty if unbounded.
    pub end: Bytes,
    /// What is wrong, with the name of the file.
    pub reason: String,
}

impl Damage {
    /// Returns the damaged keys.
    pub fn range(&self) -> KeyRange {
        KeyRange::new(self.start.clone(), self.end.clone())
    }

    /// Returns the part of this damage inside a range of a column family, if any.
    pub fn inside(&self, cf: Cf, range: &KeyRange) -> Option<Self> {
        self.range().intersection(range).filter(|_| cf == self.cf).map(|part| self.part(part))
    }

    /// Returns what remains of this damage without the keys of `other`.
    pub(super) fn without(&self, other: &Self) -> Vec<Self> {
        let (range, removed) = (self.range(), (other.cf == self.cf).then(|| other.range()));
        range.holes(&removed).map(|part| self.part(part)).collect()
    }

    /// Returns true if this was cut out of `whole`, and is smaller.
    pub(super) fn is_part_of(&self, whole: &Self) -> bool {
        self != whole && whole.inside(self.cf, &self.range()).as_ref() == Some(self)
    }

    fn part(&self, KeyRange { start, end }: KeyRange) -> Self {
        Self { cf: self.cf, start, end, reason: self.reason.clone() }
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
    /// True if this call finished a pass over all files; the next call starts a new pass.
    pub pass_complete: bool,
}
