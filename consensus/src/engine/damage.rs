//! Damaged key ranges, and the progress of the scrub that looks for them.

use bytes::Bytes;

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

/// The result of one call of [`Engine::scrub`](super::Engine::scrub).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStep {
    /// Bytes verified by this call.
    pub bytes: u64,
    /// True if this call finished a pass over all files; the next call starts a new pass.
    pub pass_complete: bool,
}
