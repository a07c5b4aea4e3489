//! Transaction timestamps from placement's timestamp oracle (TSO).

use std::fmt;

/// Width of the logical counter within one millisecond.
const LOGICAL_BITS: u32 = 18;

/// A timestamp in its wire and storage form: milliseconds since the Unix epoch, followed by an
/// 18-bit logical counter. Placement allocates each timestamp at most once.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tso(pub u64);

impl Tso {
    /// The smallest timestamp. In messages and records it means no timestamp.
    pub const ZERO: Self = Self(0);
    /// The largest timestamp. A read at it returns the newest version.
    pub const MAX: Self = Self(u64::MAX);

    /// Returns the first timestamp of a millisecond.
    pub const fn of_ms(physical_ms: u64) -> Self {
        Self(physical_ms << LOGICAL_BITS)
    }
    /// Returns the milliseconds since the Unix epoch.
    pub const fn physical_ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }
    /// True for [`Tso::ZERO`].
    pub const fn is_zero(self) -> bool {
        self.0 == 0
    }
    /// True for [`Tso::MAX`].
    pub const fn is_max(self) -> bool {
        self.0 == u64::MAX
    }
    /// Returns the next timestamp, saturating at [`Tso::MAX`].
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
    /// Returns the previous timestamp, saturating at [`Tso::ZERO`].
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Tso {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for Tso {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{}", self.0)
    }
}

impl From<u64> for Tso {
    fn from(number: u64) -> Self {
        Self(number)
    }
}
