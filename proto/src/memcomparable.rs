//! The memcomparable form M(key) of transactional keys, and what region borders mean to it.
//!
//! A key is cut into groups of 8 bytes, each followed by a marker: `ff` where more follows, else
//! `ff` minus the number of zero bytes that fill the last group up, 1 to 8 of them. So the forms sort
//! as the keys do, and none is the beginning of another one: what is stored behind M(key), such as a
//! timestamp, lies together, apart from everything behind any other key.
//!
//! TiKV's transactional clients ask placement for M(key) and decode the borders of regions. Raw
//! clients use their keys as they are, so a border may be any string. [`up`] reconciles the two: a
//! region `[b1, b2)` holds the raw keys of `[b1, b2)` and the transactional keys of
//! `[up(b1), up(b2))`, and every key is in one region, whichever way it is asked for.

use thiserror::Error;

use crate::region::KeyRange;

/// Bytes of a key in one group.
const GROUP: usize = 8;
/// Bytes of an encoded group.
const ENCODED: usize = GROUP + 1;
/// The marker of a group that another one follows.
const MORE: u8 = 0xff;

/// These bytes are the memcomparable form of no key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "not the memcomparable form of a key: groups of 8 bytes, each with its marker, are expected"
)]
pub struct NotMemcomparable;

/// Length of the form of a key of that many bytes.
pub const fn encoded_len(key: usize) -> usize {
    (key / GROUP + 1) * ENCODED
}

/// M(key).
pub fn encode(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded_len(key.len()));
    let mut groups = key.chunks_exact(GROUP);
    for group in &mut groups {
        out.extend_from_slice(group);
        out.push(MORE);
    }
    put_last(&mut out, groups.remainder());
    out
}

/// The last group, of less than 8 bytes.
fn put_last(out: &mut Vec<u8>, rest: &[u8]) {
    let padding = GROUP - rest.len();
    out.extend_from_slice(rest);
    out.resize(out.len() + padding, 0);
    out.push(MORE - padding as u8);
}

/// The key of a memcomparable form, which must end where `encoded` ends.
///
/// # Errors
/// It is none.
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

/// The smallest memcomparable form at or above a border. Empty for an empty border, which stands for
/// either end of the map.
pub fn up(border: &[u8]) -> Vec<u8> {
    if border.is_empty() {
        return Vec::new();
    }
    // Whole groups that others follow can stand at the beginning of a form as they are.
    let (groups, _) = border.as_chunks::<ENCODED>();
    let kept = groups.iter().take_while(|group| group[GROUP] == MORE).count() * ENCODED;
    let mut out = Vec::with_capacity(kept + 2 * ENCODED);
    out.extend_from_slice(&border[..kept]);
    let rest = &border[kept..];
    let mut group = [0; GROUP];
    let data = rest.len().min(GROUP);
    group[..data].copy_from_slice(&rest[..data]);
    out.extend_from_slice(&group);
    // The least marker that the border leaves: its own where nothing is behind it, else one more.
    let least = match rest.get(GROUP) {
        Some(marker) => marker + u8::from(rest.len() > ENCODED),
        None => 0,
    };
    // The least that the data leaves: as many zeros as there are may be padding.
    let zeros = group.iter().rev().take_while(|byte| **byte == 0).count() as u8;
    let marker = least.max(MORE - zeros);
    out.push(marker);
    if marker == MORE {
        put_last(&mut out, &[]);
    }
    out
}

/// A region's range as transactional clients see it, both borders rounded by [`up`]; `None` where no
/// transactional key lies in the region.
pub fn round(range: &KeyRange) -> Option<KeyRange> {
    let (start, end) = (up(&range.start), up(&range.end));
    // Nothing lies below M("").
    let first = if start.is_empty() { encode(&[]) } else { start.clone() };
    (end.is_empty() || first < end).then(|| KeyRange::new(start, end))
}

#[cfg(test)]
#[path = "memcomparable_tests.rs"]
mod tests;
