//! The mapping between timestamps and revisions.
//!
//! Gateways commit only at multiples of 2^[`SHIFT`], and a revision counts those multiples. So every
//! commit has its own revision, and every revision is a snapshot.

use quorate_client::Timestamp;

/// The number of low bits that are zero in a commit timestamp.
pub const SHIFT: u32 = 11;
/// The highest revision. Lua's JSON encoder rounds numbers from 10¹⁴, and clients send revision + 1.
pub const MAX_REVISION: i64 = 10_i64.pow(14) - 2;

/// The numbering of revisions since the data was created, imported or reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    /// The first revision, at least 1.
    pub base: i64,
    /// The aligned timestamp of `base`.
    pub origin: Timestamp,
}

impl Revisions {
    /// Returns the newest revision at `at`, or the base if `at` precedes the origin.
    pub fn revision(self, at: Timestamp) -> i64 {
        self.base.saturating_add_unsigned(at.as_u64().saturating_sub(self.origin.as_u64()) >> SHIFT)
    }

    /// Returns the timestamp of `revision`, or the origin if it precedes the base. Saturates.
    pub fn timestamp(self, revision: i64) -> Timestamp {
        let steps = u64::try_from(revision.saturating_sub(self.base)).unwrap_or(0);
        Timestamp::from_u64(self.origin.as_u64().saturating_add(steps.saturating_mul(1 << SHIFT)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_round_down_saturate_and_last_24_years() {
        let origin = Timestamp { physical_ms: 1_800_000_000_000, logical: 70 << SHIFT };
        let revisions = Revisions { base: 500, origin };
        let at = revisions.timestamp(777).as_u64();
        let around = [1, at - 1, at, at + (1 << SHIFT) - 1].map(Timestamp::from_u64);
        assert_eq!(around.map(|at| revisions.revision(at)), [500, 776, 777, 777]);
        assert_eq!(revisions.timestamp(i64::MIN), origin);
        assert_eq!(revisions.timestamp(i64::MAX).as_u64(), u64::MAX);
        let lifetime_ms = revisions.timestamp(MAX_REVISION).physical_ms - origin.physical_ms;
        assert_eq!(lifetime_ms / (365 * 86_400_000), 24);
    }
}
