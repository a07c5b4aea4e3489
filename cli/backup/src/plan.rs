//! Plans a restore: groups the backup's chunks (files of sorted records) into region-sized spans
//! and picks the split keys between them.

use bytes::Bytes;
use quorate_proto::keys::KeyKind;
use quorate_proto::limits::{MAX_KEY_BYTES, SENTINEL_START};

use crate::manifest::{ChunkEntry, DataKind};

/// Minimum size charged per key. Matches the ratio of the stores' default limits on a region's
/// bytes and keys.
const MIN_BYTES_PER_KEY: u64 = 100;

/// Groups consecutive chunks of one kind (raw or transactional) into spans of about `region_bytes`.
pub(crate) fn spans(chunks: &[ChunkEntry], region_bytes: u64) -> Vec<&[ChunkEntry]> {
    let (mut spans, mut first, mut bytes) = (Vec::new(), 0, 0_u64);
    for (at, chunk) in chunks.iter().enumerate() {
        bytes = bytes.saturating_add(chunk.bytes.max(chunk.keys.saturating_mul(MIN_BYTES_PER_KEY)));
        if bytes >= region_bytes || chunks.get(at + 1).is_none_or(|next| next.kind != chunk.kind) {
            spans.push(&chunks[first..=at]);
            (first, bytes) = (at + 1, 0);
        }
    }
    spans
}

/// Returns the split keys between spans of the same kind. Each is a real key in storage encoding,
/// so that clients can decode it. The stores themselves split off the sentinel region (the empty
/// last region).
pub(crate) fn split_keys(spans: &[&[ChunkEntry]], prefix: &[u8]) -> Vec<Bytes> {
    let mut boundaries = Vec::new();
    for pair in spans.windows(2).filter(|pair| pair[0][0].kind == pair[1][0].kind) {
        let chunk = &pair[1][0];
        let key = [prefix, &chunk.first_key].concat();
        let split_key = match chunk.kind {
            DataKind::Transactional => KeyKind::Transactional.bound(&key),
            DataKind::Raw => KeyKind::Raw.bound(&key),
        };
        if (1..=MAX_KEY_BYTES).contains(&split_key.len()) && split_key[..] < *SENTINEL_START {
            boundaries.push(split_key);
        }
    }
    boundaries.sort();
    boundaries.dedup();
    boundaries
}
