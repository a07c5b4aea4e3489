//! The range of ids reserved for this placement leader.
//!
//! The replicated state records only the last reserved id. A leader reserves a range and allocates
//! from it locally; the remainder is never used after it steps down. An id is therefore unique over
//! the life of the cluster, across leader changes. If the state may come from an older copy, the
//! leader skips the ids that the lost history may have used.

/// Number of ids that a leader reserves at a time. A split uses four (a region and three peers).
pub const IDS_PER_ALLOCATION: u64 = 1_000;

/// Number of ids that are skipped beyond the highest one known, if some history was lost.
pub const LOST_IDS: u64 = 1_000_000;
/// A reported id above this is taken to be invalid, and causes no skip.
pub const MAX_PLAUSIBLE_ID: u64 = 1 << 32;

/// A range of ids that only this leader allocates.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct IdRange {
    next: u64,
    left: u64,
}

impl IdRange {
    /// Creates the range of `count` ids starting at `first`.
    pub fn new(first: u64, count: u64) -> Self {
        Self { next: first, left: count }
    }

    /// Takes `count` ids and returns the first. Returns `None` if too few remain; the caller must
    /// then reserve more.
    pub fn take(&mut self, count: u64) -> Option<u64> {
        if count > self.left {
            return None;
        }
        let first = self.next;
        self.next += count;
        self.left -= count;
        Some(first)
    }

    /// Switches to `range` if it has more ids left. The smaller range is discarded.
    pub fn refill(&mut self, range: IdRange) {
        let end = |range: &IdRange| range.next.saturating_add(range.left);
        let are_disjoint = end(self) <= range.next || end(&range) <= self.next;
        assert!(are_disjoint, "ids were reserved twice: {self:?} and {range:?}");
        if range.left > self.left {
            *self = range;
        }
    }
}
