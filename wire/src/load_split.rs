//! The encoding of a split by load, in placement's commands to stores and in replicated operators
//! (ADR 66).
//!
//! Placement knows how many parts it wants, but only the store can choose the keys. The split keys
//! are therefore placeholders: one empty key, which is never a valid split key, per new region.

use prost::bytes::Bytes;

/// The first cluster version with splits by load. Older stores reject the placeholders.
pub const LOAD_SPLITS_SINCE: u32 = 11;

/// Returns the split keys that request up to `parts` parts of equal load.
pub fn placeholders(parts: usize) -> Vec<Bytes> {
    vec![Bytes::new(); parts.saturating_sub(1)]
}

/// Returns the requested number of parts if `keys` are placeholders.
pub fn parts(keys: &[Bytes]) -> Option<usize> {
    (!keys.is_empty() && keys.iter().all(Bytes::is_empty)).then_some(keys.len() + 1)
}
