//! Fills a change feed's in-memory index of locks and commits (`FeedIndex`) from the engine, a page
//! at a time.
//!
//! A scan needs no snapshot: the feed subscribes to the region first, so the applier adds whatever
//! is written to keys that the scan has passed. Locks are scanned before commits, because the
//! opposite order would miss a lock that is committed in between and that the applier has not
//! added to the index yet.
//!
//! Commits have two sources: the regions' key ranges, and the store's `commit_log`. The log is
//! usually far shorter, but not for a narrow feed that starts long ago. So the two take turns of
//! equal cost, and whichever ends first completes a region.

use parking_lot::Mutex;
use quorate_engine::EngineError;
use quorate_proto::{KeyRange, RegionId};

use super::index::FeedIndex;
use super::log_pass::LogPass;
use crate::core::mvcc::history::{HistoryUpdate, PendingChange, scan_commits};
use crate::core::mvcc::{MvccReader, scan_locks};

/// Maximum bytes of records per page. The applier may have to wait while a page is added.
const PAGE_BYTES: usize = 256 << 10;
/// The bytes of the scan budget that one seek or one lock counts for.
pub(super) const LOOKUP_COST: usize = 256;

/// The next step of a region's scan. The ranges are memcomparable.
#[derive(Clone, Debug)]
pub(in crate::core) enum ScanCursor {
    /// Scan the locks of `rest`, and then the commits of `whole`.
    Locks { rest: KeyRange, whole: KeyRange },
    /// Scan the commits of this range.
    Commits(KeyRange),
}

impl ScanCursor {
    pub(in crate::core) fn new(range: &KeyRange) -> Self {
        Self::Locks { rest: range.clone(), whole: range.clone() }
    }
}

/// What a step of a scan has read.
#[derive(Clone, Copy)]
pub(super) struct ScanWork {
    /// In bytes of the scan budget.
    pub(super) cost: usize,
    pub(super) records: usize,
}

/// Continues the index's unfinished scans for about `budget` bytes. Returns the number of records
/// that were read.
pub(in crate::core) fn fill(
    index: &Mutex<FeedIndex>,
    reader: &MvccReader<'_>,
    mut budget: usize,
) -> Result<usize, EngineError> {
    let (mut pass, mut records) = (index.lock().log_pass.take(), 0);
    for of_locks in [true, false] {
        let mut first = RegionId(0);
        while budget > 0 {
            let Some((region, cursor, min_ts)) = index.lock().next_scan(first, of_locks) else {
                break;
            };
            if !of_locks && pass.is_none() {
                pass = Some(LogPass::begin(index, reader.reader, min_ts)?);
            }
            let page_bytes = budget.min(PAGE_BYTES);
            let work = if let Some(pass) = pass.as_mut().filter(|pass| pass.has_turn()) {
                // Each key in the log may also cost a lookup.
                pass.step(index, reader.reader, page_bytes / 4)?
            } else {
                let work = scan_page(index, reader, (region, cursor, min_ts), page_bytes)?;
                pass.iter_mut().for_each(|pass| pass.on_range_scanned(work));
                work
            };
            (first, budget) = (region, budget.saturating_sub(work.cost));
            records += work.records;
        }
    }
    index.lock().log_pass = pass.filter(|_| budget == 0);
    Ok(records)
}

fn scan_page(
    index: &Mutex<FeedIndex>,
    reader: &MvccReader<'_>,
    (region, cursor, min_ts): (RegionId, ScanCursor, u64),
    page_bytes: usize,
) -> Result<ScanWork, EngineError> {
    let (cost, records, found, next) = match cursor {
        ScanCursor::Locks { rest, whole } => {
            let page = scan_locks(reader, &rest, page_bytes.div_ceil(LOOKUP_COST), |_| true)?;
            let found = page
                .locks
                .iter()
                .map(|(key, lock)| HistoryUpdate::Lock(key.user_key(), PendingChange::of(lock)));
            let next = match page.rest {
                Some(rest) => ScanCursor::Locks { rest, whole },
                None => ScanCursor::Commits(whole),
            };
            (page.locks.len() * LOOKUP_COST, page.locks.len(), found.collect(), Some(next))
        }
        ScanCursor::Commits(rest) => {
            let page = scan_commits(reader, &rest, min_ts, page_bytes)?;
            let found = page.positions.into_iter().map(HistoryUpdate::Commit).collect();
            (page.scanned_bytes, page.scanned_records, found, page.rest.map(ScanCursor::Commits))
        }
    };
    index.lock().on_scanned(region, found, next);
    Ok(ScanWork { cost: LOOKUP_COST + cost, records })
}
