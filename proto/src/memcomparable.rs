//! The memcomparable encoding M(key) of transactional keys, and the rounding of region boundaries.
//!
//! A key is split into groups of 8 bytes, each followed by a marker. The marker is `ff` if another
//! group follows, and otherwise `ff` minus the number of zero bytes (1 to 8) that pad the last
//! group. Encodings sort in key order, and none is a prefix of another. All records that append a
//! suffix to M(key), such as a timestamp, are therefore contiguous.
//!
//! TiKV's transactional clients look up M(key) in placement and decode the region boundaries. Raw
//! clients use unencoded keys, so a boundary can be any byte string. [`up`] reconciles the two: a
//! region `[b1, b2)` holds the raw keys of `[b1, b2)` and the transactional keys of
//! `[up(b1), up(b2))`, so every key maps to exactly one region under either lookup.

use thiserror::Error;

use crate::region::KeyRange;

/// Bytes of a key in one group.
const GROUP: usize = 8;
/// Bytes of an encoded group.
const ENCODED: usize = GROUP + 1;
/// The marker of every group except the last.
const MORE: u8 = 0xff;

/// The error for bytes that are not a valid memcomparable encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "not the memcomparable form of a key: expected 8-byte groups, each followed by a marker byte"
)]
pub struct NotMemcomparable;

/// Returns the encoded length of a key of `key` bytes.
pub const fn encoded_len(key: usize) -> usize {
    (key / GROUP + 1) * ENCODED
}

/// Returns the memcomparable encoding of `key`.
pub fn encode(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded_len(key.len()));
    let (groups, rest) = key.as_chunks::<GROUP>();
    for group in groups {
        out.extend_from_slice(group);
        out.push(MORE);
    }
    put_last(&mut out, rest);
    out
}

/// Appends the last group, which has fewer than 8 key bytes, with its padding and marker.
fn put_last(out: &mut Vec<u8>, rest: &[u8]) {
    let padding = GROUP - rest.len();
    out.extend_from_slice(rest);
    out.resize(out.len() + padding, 0);
    out.push(MORE - padding as u8);
}

/// Decodes a memcomparable key, which must span all of `encoded`.
///
/// # Errors
/// Fails if the bytes are not a valid encoding.
pub fn decode(encoded: &[u8]) -> Result<Vec<u8>, NotMemcomparable> {
    let (groups, rest) = encoded.as_chunks::<ENCODED>();
    let (Some((last, before)), []) = (groups.split_last(), rest) else {
        return Err(NotMemcomparable);
    };
    let mut key = Vec::with_capacity(groups.len() * GROUP);
    for group in before {
        if group[GROUP] != MORE {
            return Err(NotMemcomparable);
        }
        key.extend_from_slice(&group[..GROUP]);
    }
    let padding = usize::from(MORE - last[GROUP]);
    if !(1..=GROUP).contains(&padding) || last[GROUP - padding..GROUP] != [0; GROUP][..padding] {
        return Err(NotMemcomparable);
    }
    key.extend_from_slice(&last[..GROUP - padding]);
    Ok(key)
}

/// Rounds a region boundary up to the smallest valid encoding at or above it. An empty boundary,
/// which stands for either end of the key space, stays empty.
pub fn up(boundary: &[u8]) -> Vec<u8> {
    if boundary.is_empty() {
        return Vec::new();
    }
    // Leading groups with a continuation marker are already a valid prefix.
    let (groups, _) = boundary.as_chunks::<ENCODED>();
    let kept = groups.iter().take_while(|group| group[GROUP] == MORE).count() * ENCODED;
    let mut out = Vec::with_capacity(kept + 2 * ENCODED);
    out.extend_from_slice(&boundary[..kept]);
    let rest = &boundary[kept..];
    let mut group = [0; GROUP];
    let data = rest.len().min(GROUP);
    group[..data].copy_from_slice(&rest[..data]);
    out.extend_from_slice(&group);
    // The marker must not sort below the boundary. So it is at least the boundary's own marker
    // byte, plus one if more bytes follow that.
    let min_marker = match rest.get(GROUP) {
        Some(marker) => marker + u8::from(rest.len() > ENCODED),
        None => 0,
    };
    // The smallest valid marker for this group treats all trailing zeros as padding.
    let zeros = group.iter().rev().take_while(|byte| **byte == 0).count() as u8;
    let marker = min_marker.max(MORE - zeros);
    out.push(marker);
    if marker == MORE {
        put_last(&mut out, &[]);
    }
    out
}

/// Returns a region's range for transactional clients, with both boundaries rounded by [`up`].
/// Returns `None` if the region can contain no transactional key.
pub fn round(range: &KeyRange) -> Option<KeyRange> {
    let (start, end) = (up(&range.start), up(&range.end));
    // An unbounded range starts at the smallest encoding, which is that of the empty key.
    let first = if start.is_empty() { encode(&[]) } else { start.clone() };
    (end.is_empty() || first < end).then(|| KeyRange::new(start, end))
}

#[cfg(test)]
#[path = "memcomparable_tests.rs"]
mod tests;
