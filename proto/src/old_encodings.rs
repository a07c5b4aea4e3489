//! Reads the encodings that 0.1.8 still sends in place of named fields, or beside them.
//!
//! A `decode_*` function moves the old encoding into the named fields, and leaves a message without
//! one unchanged. 0.1.8 reads the named fields, so no message is sent in an old encoding.
//!
//! | Named field | Old encoding | 0.1.8 sends it |
//! |---|---|---|
//! | `Beat.support`, `write_pressure`, `sync_number` | times of reserved nodes | to unknown peers |
//! | `Envelope.support_epoch` | `merged_into` | to unknown peers |
//! | `SplitStep.load_parts` | empty split keys | while it knows no common version |
//! | `WatchRequest.is_timed` | a tag in `limit_bytes` | always |
//!
//! The empty split keys are also the stored form of a split by load.

use prost::bytes::Bytes;

use crate::wire::peer::{Beat, Envelope, Vouch};
use crate::wire::placement::SplitStep;
use crate::wire::raw::WatchRequest;

/// The reserved node ids in `Beat.vouches`.
const EPOCH: u64 = 1 << 62;
const INCARNATION: u64 = EPOCH + 1;
const SEQUENCE: u64 = EPOCH + 2;
const PRESSURE: u64 = u64::MAX - 64;
const SYNC_NUMBER: u64 = 0;
/// The only `Envelope.kind` in which `merged_into` is a region id.
const MERGED: u32 = 103;
/// The tag in the upper 32 bits of `WatchRequest.limit_bytes`. It spells `TIME` in ASCII.
const TIMED_WATCH_TAG: u64 = 0x5449_4d45 << 32;

/// Moves the entries of the reserved nodes into a liveness heartbeat's fields.
pub fn decode_beat(beat: &mut Beat) {
    beat.vouches.retain(|&Vouch { node, time_ms: value }| {
        match node {
            EPOCH => beat.support.get_or_insert_default().epoch = value,
            INCARNATION => beat.support.get_or_insert_default().incarnation = value,
            SEQUENCE => beat.support.get_or_insert_default().sequence = value,
            PRESSURE => beat.write_pressure = value,
            SYNC_NUMBER => beat.sync_number = value,
            _ => return true,
        }
        false
    });
}

/// Moves a support epoch out of `merged_into`.
pub fn decode_envelope(envelope: &mut Envelope) {
    if envelope.kind != MERGED && envelope.merged_into != 0 {
        envelope.support_epoch = std::mem::take(&mut envelope.merged_into);
    }
}

/// Replaces the empty keys of a split by load with `load_parts`.
pub fn decode_split(step: &mut SplitStep) {
    if let Some(parts) = load_split_parts(&step.keys) {
        (step.load_parts, step.keys) = (parts as u32, Vec::new());
    }
}

/// Removes the tag of a timed watch. Returns false if the client sent the tag without `is_timed`:
/// such a client is older than 0.1.8, and cannot read the times in the response.
#[must_use]
pub fn decode_watch_request(request: &mut WatchRequest) -> bool {
    if request.limit_bytes >> 32 != TIMED_WATCH_TAG >> 32 {
        return true;
    }
    request.limit_bytes -= TIMED_WATCH_TAG;
    request.is_timed
}

/// Returns the split keys that stand for a split by load: one empty key, which is never a valid
/// split key, per new region. Placement's stored operators keep this form, because members of
/// different releases must write identical records.
pub fn load_split_keys(parts: usize) -> Vec<Bytes> {
    vec![Bytes::new(); parts.saturating_sub(1)]
}

/// Returns the number of parts if `keys` stand for a split by load.
pub fn load_split_parts(keys: &[Bytes]) -> Option<usize> {
    (!keys.is_empty() && keys.iter().all(Bytes::is_empty)).then_some(keys.len() + 1)
}

#[cfg(test)]
#[path = "old_encodings_tests.rs"]
mod tests;
