//! Commit timestamps that are multiples of a power of two
//! (`docs/design/transactions.md#aligned-commits`).
//!
//! Any 2^shift consecutive timestamps contain exactly one multiple of 2^shift. Whoever allocates
//! such a block from placement therefore owns an aligned timestamp.

use crate::Tso;
use crate::history::OVERFLOW_START;

/// Maximum timestamps in one request to placement. More would not fit into the part of a
/// millisecond that all eras share (`docs/design/damage.md#eras`).
pub const MAX_TIMESTAMPS: u32 = 130_000;
/// The smallest request for timestamps that counts as a *block* by its size alone. Every commit with
/// the largest alignment needs one, so none lies above the last block that placement has allocated.
pub const BLOCK_TIMESTAMPS: u32 = 1 << Alignment::MAX_SHIFT;
/// Maximum values in a sequence of writes. Their timestamps fit into one request to placement.
pub const MAX_SEQUENCE_VALUES: usize = 63;
/// Maximum total bytes of a sequence of several values.
pub const MAX_SEQUENCE_BYTES: usize = 4 << 20;

const _: () = {
    assert!(OVERFLOW_START + (MAX_TIMESTAMPS as u64) < Tso::of_ms(1).0);
    assert!(MAX_SEQUENCE_VALUES * ((1 << Alignment::MAX_SHIFT) + 1) < MAX_TIMESTAMPS as usize);
};

/// The power of two that divides a commit timestamp. The default allows every timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Alignment {
    shift: u32,
}

impl Alignment {
    /// The largest exponent.
    pub const MAX_SHIFT: u32 = 11;
    /// The smallest exponent whose requests for timestamps are marked as blocks. Their size could
    /// not identify them, because a busy client's ordinary requests are as large.
    pub const MIN_BLOCK_SHIFT: u32 = 7;

    /// Returns the alignment to 2^`shift`, or `None` if `shift` exceeds [`Self::MAX_SHIFT`].
    pub fn new(shift: u32) -> Option<Self> {
        (shift <= Self::MAX_SHIFT).then_some(Self { shift })
    }

    /// Returns the exponent.
    pub fn shift(self) -> u32 {
        self.shift
    }

    /// Returns true unless every timestamp is aligned.
    pub fn is_required(self) -> bool {
        self.shift > 0
    }

    /// Returns true if the timestamps of such a commit must be requested as a block.
    pub fn needs_block(self) -> bool {
        self.shift >= Self::MIN_BLOCK_SHIFT
    }

    /// Returns the number of consecutive timestamps that contain one aligned timestamp.
    pub fn block(self) -> u32 {
        1 << self.shift
    }

    /// Returns true if `at` is aligned.
    pub fn allows(self, at: Tso) -> bool {
        at.0.trailing_zeros() >= self.shift
    }

    /// Returns the first aligned timestamp at or after `from`.
    pub fn round_up(self, from: Tso) -> Tso {
        self.nth(from, 0)
    }

    /// Returns aligned timestamp number `index`, counting from 0, at or after `from`. Saturates.
    pub fn nth(self, from: Tso, index: u32) -> Tso {
        let block = u64::from(self.block());
        Tso(from.0.div_ceil(block).saturating_add(index.into()).saturating_mul(block))
    }
}
