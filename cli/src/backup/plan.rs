//! The plan of a restore: which chunks go together, and where regions are split for them.

use bytes::Bytes;
use quorate_proto::limits::{MAX_KEY_BYTES, SENTINEL_START};
use quorate_proto::memcomparable;

use super::manifest::{ChunkEntry, DataKind};

/// What a key counts at least: by default stores split at about one key for so many bytes.
const KEY_BYTES: u64 = 100;

/// Runs of chunks of one kind that fill a region of about `region_bytes` each.
pub(super) fn spans(chunks: &[ChunkEntry], region_bytes: u64) -> Vec<&[ChunkEntry]> {
    let (mut spans, mut first, mut bytes) = (Vec::new(), 0, 0_u64);
    for (at, chunk) in chunks.iter().enumerate() {
        bytes = bytes.saturating_add(chunk.bytes.max(chunk.keys.saturating_mul(KEY_BYTES)));
        if bytes >= region_bytes || chunks.get(at + 1).is_none_or(|next| next.kind != chunk.kind) {
            spans.push(&chunks[first..=at]);
            (first, bytes) = (at + 1, 0);
        }
    }
    spans
}

/// Borders between the spans of each kind. Each is a key as stores have it, so that the clients of that key
/// can decode it. The sentinel is left to the stores.
pub(super) fn borders(spans: &[&[ChunkEntry]], prefix: &[u8]) -> Vec<Bytes> {
    let mut borders = Vec::new();
    for pair in spans.windows(2).filter(|pair| pair[0][0].kind == pair[1][0].kind) {
        let chunk = &pair[1][0];
        let key = [prefix, &chunk.first_key].concat();
        let border = match chunk.kind {
            DataKind::Transactional => memcomparable::encode(&key),
            DataKind::Raw => key,
        };
        if (1..=MAX_KEY_BYTES).contains(&border.len()) && border.as_slice() < SENTINEL_START {
            borders.push(Bytes::from(border));
        }
    }
    borders.sort();
    borders.dedup();
    borders
}
