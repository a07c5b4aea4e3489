//! History gaps: key ranges whose transactional data was changed outside MVCC, by a range deletion,
//! an SST ingestion or an unsafe recovery. A change feed (CDC) cannot report such a change, so it
//! must fail. A prewrite cannot tell whether it repeats an earlier attempt, so it is refused.
//!
//! Applying the change adds an *open* gap (one without an end timestamp) to the region's replicated
//! state, and no feed advances in its range. The leader then *closes* the gap with a fresh end
//! timestamp, which is therefore above the position of every feed that has missed the change.
//!
//! Gaps are *exact*: they cover no key outside the changed ranges. Those of old log entries, which
//! lack `keeps_history`, may be wider, and so may all others until a command has set that flag.

use bytes::Bytes;
use prost::Message;
use quorate_proto::region::lower_end;
use quorate_proto::wire::change_feed::HistoryGap;
use quorate_proto::{KeyRange, memcomparable};

/// The `until_ts` of an open gap.
pub(in crate::core) const OPEN: u64 = u64::MAX;
/// Size of a region's gaps from which range deletions add no more, and delete key by key instead.
/// The gaps are rewritten with every applied batch.
const FULL_BYTES: usize = 4 << 10;
/// Size of a merged region's gaps above which adjacent ones are joined.
const JOIN_BYTES: usize = 4 * FULL_BYTES;
/// Maximum number of gaps of a region, unless they are exact.
const MAX_GAPS: usize = 8;
/// Maximum length of the bounds of a gap that is not exact. Longer keys are shortened, which widens
/// the gap.
const MAX_BOUND_BYTES: usize = 128;

/// Returns an open gap that covers a range of memcomparable keys.
pub(in crate::core) fn open(KeyRange { start, end }: &KeyRange) -> HistoryGap {
    let end = match end.len() > MAX_BOUND_BYTES {
        true => KeyRange::with_prefix(&end[..MAX_BOUND_BYTES]).end,
        false => Bytes::copy_from_slice(end),
    };
    let start = Bytes::copy_from_slice(&start[..start.len().min(MAX_BOUND_BYTES)]);
    HistoryGap { start, end, until_ts: OPEN }
}

/// Adds gaps to a region's list. If there are too many, the oldest are joined into one that covers
/// them.
pub(in crate::core) fn add(gaps: &mut Vec<HistoryGap>, added: Vec<HistoryGap>) {
    gaps.extend(added);
    gaps.sort_by_key(|gap| gap.until_ts);
    gaps.dedup();
    while gaps.len() > MAX_GAPS {
        let oldest = gaps.remove(0);
        let joined = &mut gaps[0];
        if *lower_end(&oldest.end, &joined.end) == joined.end {
            joined.end = oldest.end;
        }
        joined.start = oldest.start.min(joined.start.clone());
    }
}

/// Adds an open gap of exactly `range`, in place of the gaps that it covers.
pub(in crate::core) fn open_exact(gaps: &mut Vec<HistoryGap>, range: &KeyRange) {
    gaps.retain(|gap| !range.covers(&range_of(gap)));
    // Copy the keys, or they would keep the whole log entry in memory.
    let [start, end] = [&range.start, &range.end].map(|key| Bytes::copy_from_slice(key));
    gaps.push(HistoryGap { start, end, until_ts: OPEN });
}

/// Adds the gaps of a merged region. If there are very many, as after the deletion of hundreds of
/// regions, joins the adjacent gaps that are closest in time.
pub(in crate::core) fn add_exact(gaps: &mut Vec<HistoryGap>, added: Vec<HistoryGap>) {
    gaps.extend(added);
    gaps.sort_by(|one, other| one.start.cmp(&other.start));
    while size(gaps) > JOIN_BYTES {
        let distances = gaps.windows(2).enumerate().filter_map(|(at, pair)| {
            let (left, right) = (&pair[0], &pair[1]);
            let can_join = !left.end.is_empty()
                && memcomparable::up(&left.end) == memcomparable::up(&right.start)
                && left.until_ts.max(right.until_ts) != OPEN;
            can_join.then(|| (left.until_ts.abs_diff(right.until_ts), at))
        });
        let Some((_, at)) = distances.min() else { break };
        let right = gaps.remove(at + 1);
        gaps[at].end = right.end;
        gaps[at].until_ts = gaps[at].until_ts.max(right.until_ts);
    }
}

/// Keeps only the parts of the gaps that lie in a region's `range`.
pub(in crate::core) fn clip(gaps: &mut Vec<HistoryGap>, range: &KeyRange) {
    let inside = gaps.iter().filter_map(|gap| {
        let KeyRange { start, end } = range_of(gap).intersection(range)?;
        Some(HistoryGap { start, end, until_ts: gap.until_ts })
    });
    *gaps = inside.collect();
}

/// Returns true if a range deletion must not add another gap.
pub(in crate::core) fn is_full(gaps: &[HistoryGap]) -> bool {
    size(gaps) >= FULL_BYTES
}

fn size(gaps: &[HistoryGap]) -> usize {
    gaps.iter().map(Message::encoded_len).sum()
}

fn range_of(gap: &HistoryGap) -> KeyRange {
    KeyRange::new(gap.start.clone(), gap.end.clone())
}

/// Sets the end timestamp of all open gaps. `timestamp` must have been issued after they were
/// added.
pub(in crate::core) fn close(gaps: &mut [HistoryGap], timestamp: u64) {
    for gap in gaps.iter_mut().filter(|gap| gap.until_ts == OPEN) {
        gap.until_ts = timestamp;
    }
}

/// Returns the newest gap in a memcomparable range, clipped to it and converted to user keys.
pub(in crate::core) fn newest(gaps: &[HistoryGap], range: &KeyRange) -> Option<HistoryGap> {
    // `memcomparable::round` makes every non-empty bound a valid encoding. So only an empty
    // (unbounded) one fails to decode, and it stays empty.
    let user_key = |bound: &[u8]| Bytes::from(memcomparable::decode(bound).unwrap_or_default());
    let clipped = gaps.iter().filter_map(|gap| {
        let common = range_of(gap).intersection(range)?;
        let KeyRange { start, end } = memcomparable::round(&common)?;
        Some(HistoryGap { start: user_key(&start), end: user_key(&end), until_ts: gap.until_ts })
    });
    clipped.max_by_key(|gap| gap.until_ts)
}
