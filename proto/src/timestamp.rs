//! A moment of placement's clock as transactions count it.

use std::fmt;

/// Bits that count within one millisecond.
const LOGICAL_BITS: u32 = 18;

/// A timestamp of placement as one number, as it travels and is stored: milliseconds since the Unix
/// epoch, then 18 bits that count within the millisecond. Each is handed out once.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tso(pub u64);

impl Tso {
    /// Before all others; on the wire and in records: none.
    pub const ZERO: Self = Self(0);
    /// Behind all others. Who reads at it wants the newest.
    pub const MAX: Self = Self(u64::MAX);

    /// The first one of a millisecond.
    pub const fn of_ms(physical_ms: u64) -> Self {
        Self(physical_ms << LOGICAL_BITS)
    }
    /// Milliseconds since the Unix epoch.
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
    /// The next one; that of [`Tso::MAX`] is itself.
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
    /// The one before; that of [`Tso::ZERO`] is itself.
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
