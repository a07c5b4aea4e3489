//! The mapping between timestamps and revisions.
//!
//! Gateways commit only at multiples of a power of two, the [`Spacing`], and a revision counts those
//! multiples. So every commit has its own revision, and every revision is a snapshot.

use quorate_client::Timestamp;
use quorate_proto::alignment::Alignment;

/// How many timestamps lie between two revisions (`docs/design/etcd.md#revisions`).
///
/// A commit that is aligned for the default spacing is aligned for the fine one too. So a writer that
/// does not know the spacing can use the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Spacing {
    /// A cluster can use 63,000 revisions a second, and they stay small enough for every client.
    #[default]
    Default,
    /// A cluster can use 16 times as many.
    Fine,
}

impl Spacing {
    /// Returns the number of low bits that are zero in a commit timestamp.
    pub const fn shift(self) -> u32 {
        match self {
            Self::Default => Alignment::MAX_SHIFT,
            Self::Fine => Alignment::MIN_BLOCK_SHIFT,
        }
    }

    /// Returns the highest revision. Clients send revision + 1, which must be exact too.
    pub const fn max_revision(self) -> i64 {
        match self {
            // Lua's JSON encoder rounds numbers from 10¹⁴.
            Self::Default => 10_i64.pow(14) - 2,
            // JavaScript rounds numbers from 2⁵³.
            Self::Fine => (1 << 53) - 2,
        }
    }

    /// Returns the highest revision at which an operator may continue, which leaves a tenth of all.
    pub const fn max_start(self) -> i64 {
        self.max_revision() / 10 * 9
    }

    /// Returns true if a gateway may have committed at `at`.
    pub fn is_aligned(self, at: Timestamp) -> bool {
        at.as_u64().trailing_zeros() >= self.shift()
    }
}

/// The numbering of revisions since the data was created, imported or reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    /// The first revision, at least 1.
    pub base: i64,
    /// The aligned timestamp of `base`.
    pub origin: Timestamp,
    /// The distance between two revisions.
    pub spacing: Spacing,
}

impl Revisions {
    /// Returns the newest revision at `at`, or the base if `at` precedes the origin.
    pub fn revision(self, at: Timestamp) -> i64 {
        let elapsed = at.as_u64().saturating_sub(self.origin.as_u64());
        self.base.saturating_add_unsigned(elapsed >> self.spacing.shift())
    }

    /// Returns the timestamp of `revision`, or the origin if it precedes the base. Saturates.
    pub fn timestamp(self, revision: i64) -> Timestamp {
        let steps = u64::try_from(revision.saturating_sub(self.base)).unwrap_or(0);
        let elapsed = steps.saturating_mul(1 << self.spacing.shift());
        Timestamp::from_u64(self.origin.as_u64().saturating_add(elapsed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_round_down_saturate_and_last_for_decades() {
        for (spacing, years) in [(Spacing::Default, 24), (Spacing::Fine, 139)] {
            let origin = Timestamp { physical_ms: 1_800_000_000_000, logical: 70 << 11 };
            let revisions = Revisions { base: 500, origin, spacing };
            let at = revisions.timestamp(777).as_u64();
            let next = at + (1 << spacing.shift());
            let around = [1, at - 1, at, next - 1, next].map(Timestamp::from_u64);
            assert_eq!(around.map(|at| revisions.revision(at)), [500, 776, 777, 777, 778]);
            assert_eq!(revisions.timestamp(i64::MIN), origin);
            assert_eq!(revisions.timestamp(i64::MAX).as_u64(), u64::MAX);
            let end = revisions.timestamp(spacing.max_revision());
            assert_eq!((end.physical_ms - origin.physical_ms) / (365 * 86_400_000), years);
        }
    }
}
