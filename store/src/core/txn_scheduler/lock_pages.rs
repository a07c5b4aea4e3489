//! Scans the locks of a region page by page.

use quorate_engine::EngineError;
use quorate_proto::{KeyRange, Tso};

use crate::core::mvcc::{self, Key, LockInfo, MvccReader};

/// Maximum number of locks released by one command.
const PAGE_SIZE: usize = 256;

/// Returns up to `limit` locks of transactions that started at or before `max_ts`.
pub(super) fn scan_locks(
    view: &MvccReader<'_>,
    max_ts: Tso,
    range: &KeyRange,
    limit: usize,
) -> Result<Vec<LockInfo>, EngineError> {
    Ok(mvcc::collect_locks(view, max_ts, range, limit, usize::MAX)?.unwrap_or_default())
}

/// Fills an empty `page` with the next locked keys whose start timestamp is `wanted`.
pub(super) fn fill_page(
    view: &MvccReader<'_>,
    region: &KeyRange,
    rest: &mut Option<KeyRange>,
    page: &mut Vec<Key>,
    wanted: impl Fn(Tso) -> bool,
) -> Result<(), EngineError> {
    while page.is_empty()
        && let Some(range) = rest.clone()
    {
        let range = mvcc::wire::clip_to_region(range, region);
        let found = mvcc::scan_locks(view, &range, PAGE_SIZE, &wanted)?;
        page.extend(found.locks.into_iter().map(|(key, _)| key));
        *rest = found.rest;
    }
    Ok(())
}
