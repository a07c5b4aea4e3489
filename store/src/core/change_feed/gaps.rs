//! History gaps: key ranges whose transactional data was changed outside MVCC, by a range deletion,
//! an SST ingestion or an unsafe recovery. A change feed (CDC) cannot report such a change, so it
//! must fail.
//!
//! Applying the change adds an *open* gap (one without an end timestamp) to the region's replicated
//! state, and no feed advances in its range. The leader then *closes* the gap with a fresh end
//! timestamp, which is therefore above the position of every feed that has missed the change.

use bytes::Bytes;
use quorate_proto::wire::change_feed::HistoryGap;
use quorate_proto::{KeyRange, StoreId, memcomparable, region::lower_end};

use crate::core::LocalRegion;
use crate::core::txn_scheduler::{MaintenanceTask, TxnTask};

/// The `until_ts` of an open gap.
pub(super) const OPEN: u64 = u64::MAX;
/// Maximum number of gaps of a region. They are rewritten with every applied batch.
const MAX_GAPS: usize = 8;
/// Maximum length of a gap's start and end key. Longer keys are shortened, which widens the gap.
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

/// Sets the end timestamp of all open gaps. `timestamp` must have been issued after they were
/// added.
pub(in crate::core) fn close(gaps: &mut [HistoryGap], timestamp: u64) {
    for gap in gaps.iter_mut().filter(|gap| gap.until_ts == OPEN) {
        gap.until_ts = timestamp;
    }
}

/// Returns the task that sets the end timestamp of a region's open gaps, if it has any.
pub(super) fn closing_task(local: &LocalRegion, store: StoreId) -> Option<TxnTask> {
    let is_needed = local.history_gaps().iter().any(|gap| gap.until_ts == OPEN);
    let region = is_needed.then(|| local.region())??;
    Some(TxnTask::maintenance(&region, store, MaintenanceTask::CloseHistoryGaps))
}

/// Returns the newest gap in a memcomparable range, clipped to it and converted to user keys.
pub(super) fn newest(gaps: &[HistoryGap], range: &KeyRange) -> Option<HistoryGap> {
    // `memcomparable::round` makes every non-empty bound a valid encoding. So only an empty
    // (unbounded) one fails to decode, and it stays empty.
    let user_key = |bound: &[u8]| Bytes::from(memcomparable::decode(bound).unwrap_or_default());
    let clipped = gaps.iter().filter_map(|gap| {
        let common = KeyRange::new(gap.start.clone(), gap.end.clone()).intersection(range)?;
        let KeyRange { start, end } = memcomparable::round(&common)?;
        Some(HistoryGap { start: user_key(&start), end: user_key(&end), until_ts: gap.until_ts })
    });
    clipped.max_by_key(|gap| gap.until_ts)
}
