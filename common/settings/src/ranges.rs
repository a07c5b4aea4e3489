//! The valid ranges of a process's numeric settings.
//!
//! A minimum excludes values at which the process makes no progress, such as a size or a time
//! written in the wrong unit. A maximum keeps arithmetic and allocations from overflowing.

use std::ops::RangeInclusive;

/// The maximum for a setting that needs no upper bound, because it is used only in comparisons.
pub const UNLIMITED: u64 = u64::MAX;
/// Maximum number of threads of one kind.
pub const MAX_THREADS: u64 = 1_024;
/// A tebibyte, in MiB.
pub const TEBIBYTE_MIB: u64 = 1 << 20;
/// An hour, in milliseconds.
pub const HOUR_MS: u64 = 3_600_000;
/// A day, in milliseconds.
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// The range of one setting of the configuration `C`.
#[derive(Debug)]
pub struct SettingRange<C> {
    /// The setting's key, such as `raft.tick_ms`.
    pub key: &'static str,
    /// The smallest value.
    pub min: u64,
    /// The largest value.
    pub max: u64,
    /// Reads the value.
    pub get: fn(&C) -> u64,
}

impl<C> SettingRange<C> {
    /// Describes the setting `key`, which `get` reads.
    pub const fn new(key: &'static str, range: RangeInclusive<u64>, get: fn(&C) -> u64) -> Self {
        Self { key, min: *range.start(), max: *range.end(), get }
    }

    /// Checks this setting of `config`.
    ///
    /// # Errors
    /// Fails if the value is out of range. The message names the key, the value and the bound.
    pub fn check(&self, config: &C) -> Result<(), String> {
        let Self { key, min, max, get } = self;
        match get(config) {
            value if value < *min => Err(format!("{key} is {value}; set it to {min} or more")),
            value if value > *max => Err(format!("{key} is {value}; set it to {max} or less")),
            _ => Ok(()),
        }
    }
}

// Deriving these would require `C: Copy`.
impl<C> Copy for SettingRange<C> {}

impl<C> Clone for SettingRange<C> {
    fn clone(&self) -> Self {
        *self
    }
}
