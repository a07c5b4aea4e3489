//! The encodings that releases before 0.1.2 use in place of named fields.
//!
//! All other code reads and writes the named fields. An `encode_*` function adds the old encoding
//! to a message for a receiver that may be older. A `decode_*` function moves the old encoding into
//! the named fields, and leaves a message without one unchanged.
//!
//! | Named field | Old encoding | Written |
//! |---|---|---|
//! | `Beat.support`, `write_pressure`, `sync_number` | times of reserved nodes | to older peers |
//! | `Envelope.support_epoch` | `merged_into` | to older peers |
//! | `SplitStep.load_parts` | empty split keys | below [`Feature::NamedFields`], and on disk |
//! | `WatchRequest.is_timed` | a tag in `limit_bytes` | always: the store's release is unknown |
//! | `WatchResponse.times` | an extra last change | to older clients |

use crate::limits::TIMED_WATCH_TAG;
use prost::Message as _;
use prost::bytes::Bytes;

use crate::version::{Feature, allows};
use crate::wire::peer::{Beat, Envelope, Vouch};
use crate::wire::placement::order::Step;
use crate::wire::placement::{SplitStep, StoreOrders};
use crate::wire::raw::{Change, WatchRequest, WatchResponse, WatchTimes};

/// The reserved node ids in `Beat.vouches`.
const EPOCH: u64 = 1 << 62;
const INCARNATION: u64 = EPOCH + 1;
const SEQUENCE: u64 = EPOCH + 2;
const PRESSURE: u64 = u64::MAX - 64;
const SYNC_NUMBER: u64 = 0;
/// The only `Envelope.kind` in which `merged_into` is a region id.
const MERGED: u32 = 103;

/// Adds the entries of the reserved nodes to a liveness heartbeat.
pub fn encode_beat(beat: &mut Beat) {
    let entries = [
        (EPOCH, beat.support.map(|echo| echo.epoch)),
        (INCARNATION, beat.support.map(|echo| echo.incarnation)),
        (SEQUENCE, beat.support.map(|echo| echo.sequence)),
        (PRESSURE, (beat.write_pressure > 0).then_some(beat.write_pressure)),
        // Older releases find this entry only if it is the last.
        (SYNC_NUMBER, beat.sync_number),
    ];
    let vouch = |(node, value): (u64, Option<u64>)| Some(Vouch { node, time_ms: value? });
    beat.vouches.extend(entries.into_iter().filter_map(vouch));
}

/// Moves the entries of the reserved nodes into a liveness heartbeat's fields.
pub fn decode_beat(beat: &mut Beat) {
    beat.vouches.retain(|&Vouch { node, time_ms: value }| {
        match node {
            EPOCH => beat.support.get_or_insert_default().epoch = value,
            INCARNATION => beat.support.get_or_insert_default().incarnation = value,
            SEQUENCE => beat.support.get_or_insert_default().sequence = value,
            PRESSURE => beat.write_pressure = value,
            SYNC_NUMBER => beat.sync_number = Some(value),
            _ => return true,
        }
        false
    });
}

/// Copies a response's support epoch into `merged_into`.
pub fn encode_envelope(envelope: &mut Envelope) {
    if envelope.support_epoch != 0 {
        envelope.merged_into = envelope.support_epoch;
    }
}

/// Moves a support epoch out of `merged_into`.
pub fn decode_envelope(envelope: &mut Envelope) {
    if envelope.kind != MERGED && envelope.merged_into != 0 {
        envelope.support_epoch = std::mem::take(&mut envelope.merged_into);
    }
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

/// Adds empty keys to splits by load, unless every store is known to read `load_parts`.
pub fn encode_orders(orders: &mut StoreOrders) {
    if orders.cluster_version.is_some_and(|version| allows(version, Feature::NamedFields)) {
        return;
    }
    for order in &mut orders.orders {
        if let Some(Step::Split(step)) = &mut order.step
            && step.load_parts > 0
        {
            step.keys = load_split_keys(step.load_parts as usize);
        }
    }
}

/// Replaces the empty keys of a split by load with `load_parts`.
pub fn decode_split(step: &mut SplitStep) {
    if let Some(parts) = load_split_parts(&step.keys) {
        (step.load_parts, step.keys) = (parts as u32, Vec::new());
    }
}

/// Tags the limit of a timed watch.
pub fn encode_watch_request(request: &mut WatchRequest) {
    if request.is_timed {
        request.limit_bytes = TIMED_WATCH_TAG | request.limit_bytes.min(u32::MAX.into());
    }
}

/// Replaces the tag of a timed watch with `is_timed`. Returns true if the client sent only the tag,
/// and so needs [`encode_watch_response`].
pub fn decode_watch_request(request: &mut WatchRequest) -> bool {
    if request.limit_bytes >> 32 != TIMED_WATCH_TAG >> 32 {
        return false;
    }
    request.limit_bytes -= TIMED_WATCH_TAG;
    !std::mem::replace(&mut request.is_timed, true)
}

/// Moves the times into an extra last change, which has revision 0.
pub fn encode_watch_response(response: &mut WatchResponse) {
    if let Some(times) = response.times.take() {
        response.changes.push(Change { value: times.encode_to_vec().into(), ..Change::default() });
    }
}

/// Moves the times out of an extra last change.
pub fn decode_watch_response(response: &mut WatchResponse) {
    if let Some(trailer) = response.changes.pop_if(|last| last.revision == 0) {
        response.times = WatchTimes::decode(trailer.value).ok();
    }
}

#[cfg(test)]
#[path = "legacy_tests.rs"]
mod tests;
