//! Scans that the store may end early, because their response says where: pages, counts and
//! batches of ranges.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::limits::{MAX_ANSWER_BYTES, MAX_BATCH_ITEMS, MAX_SCAN_LIMIT};
use quorate_proto::wire::kvrpcpb::{self, ScanPage, ScanPageEnd, ScanRequest, ScanResponse};

use super::responses::{COMMIT_TS_BYTES, pairs};
use crate::core::mvcc::count::count_rows;
use crate::core::mvcc::{
    MvccError, MvccReader, ReadAt, Row, TxnFailure, TxnScan, encoded_range, row_bytes, visit_rows,
};

/// Maximum keys that one request counts.
const MAX_COUNTED_KEYS: usize = 65_536;
/// The bytes of values after which a page of their prefixes ends.
const MAX_READ_VALUE_BYTES: usize = 16 << 20;

/// Reads one page. `page` bounds its size instead of [`TxnScan::max_bytes`].
///
/// # Errors
/// As [`visit_rows`].
pub fn read_page(
    view: &MvccReader<'_>,
    at: &ReadAt,
    mut scan: TxnScan,
    page: ScanPage,
) -> Result<ScanResponse, TxnFailure> {
    let (max_rows, max_bytes) = match page.count_only {
        true => (MAX_COUNTED_KEYS, MAX_ANSWER_BYTES),
        false => (MAX_SCAN_LIMIT as usize, MAX_ANSWER_BYTES.min(page.max_bytes as usize)),
    };
    let prefix = page.value_prefix.map_or(usize::MAX, |bytes| bytes as usize);
    scan.limit = scan.limit.min(max_rows);
    scan.key_only |= page.count_only || prefix == 0;
    // Unusual counts go through the rows.
    if page.count_only && !scan.reverse && scan.sample_step <= 1 && !at.rejects_newer {
        let count = count_rows(view, at, &TxnScan { max_bytes, ..scan })?;
        let last_key = count.last.map(|key| key.user_key());
        let end = ScanPageEnd { count: count.rows as u64, last_key, range_pairs: Vec::new() };
        return Ok(page_response(count.locked, end));
    }
    let (mut rows, mut end) = (Vec::new(), ScanPageEnd::default());
    let (mut bytes, mut read_bytes) = (0, 0);
    let is_complete = visit_rows(view, at, &scan, &mut |mut row| {
        if let Ok(found) = &mut row.1
            && found.value.len() > prefix
        {
            read_bytes += found.value.len();
            // A slice would keep the whole value in memory.
            found.value = Bytes::copy_from_slice(&found.value[..prefix]);
        }
        if page.count_only && row.1.is_ok() {
            end.last_key = Some(row.0);
        } else {
            bytes += row_bytes(&row) + COMMIT_TS_BYTES;
            if bytes > max_bytes && !rows.is_empty() {
                return false;
            }
            end.last_key = Some(row.0.clone());
            rows.push(row);
        }
        end.count += 1;
        end.count < scan.limit as u64 && read_bytes < MAX_READ_VALUE_BYTES
    })?;
    end.last_key.take_if(|_| is_complete);
    Ok(page_response(rows, end))
}

/// Checks a request that has `ranges`, and makes its own bounds span them all. The check for
/// in-memory locks and the barrier of a follower read use those bounds.
///
/// # Errors
/// The request has too many ranges, or an option that [`read_ranges`] does not support.
pub fn span_ranges(request: &mut ScanRequest) -> Result<(), MvccError> {
    let ranges = &request.ranges;
    let Some(start) = ranges.iter().map(|range| &range.start_key).min() else { return Ok(()) };
    if ranges.len() > MAX_BATCH_ITEMS {
        return Err(MvccError::Exceeds { what: "the number of ranges", max: MAX_BATCH_ITEMS });
    }
    let is_plain = |page: ScanPage| !page.count_only && page.value_prefix.unwrap_or(0) == 0;
    if request.reverse || request.sample_step > 1 || !request.page.is_some_and(is_plain) {
        return Err(MvccError::Invalid("ranges need a forward page of keys or whole values"));
    }
    let ends = ranges.iter().map(|range| &range.end_key);
    request.end_key = ends.max_by_key(|end| (end.is_empty(), *end)).cloned().unwrap_or_default();
    request.start_key = start.clone();
    Ok(())
}

/// Reads `ranges` in order, as one page. It ends before the first range that exceeds the page's
/// limits or `span.range`, which is the part of their span in the region.
///
/// # Errors
/// As [`visit_rows`].
pub fn read_ranges(
    view: &MvccReader<'_>,
    at: &ReadAt,
    span: &TxnScan,
    ranges: &[kvrpcpb::KeyRange],
    page: ScanPage,
) -> Result<ScanResponse, TxnFailure> {
    let mut pairs = Vec::new();
    let mut end = ScanPageEnd::default();
    let mut max_bytes = page.max_bytes.min(MAX_ANSWER_BYTES as u32);
    for range in ranges {
        let range = encoded_range(&range.start_key, &range.end_key);
        let is_inside = span.range.intersection(&range).is_some_and(|part| part == range);
        let limit = span.limit.min(MAX_SCAN_LIMIT as usize) - pairs.len();
        if !is_inside || limit == 0 || max_bytes == 0 {
            break;
        }
        let scan = TxnScan { range, limit, ..*span };
        let found = read_page(view, at, scan, ScanPage { max_bytes, ..page })?;
        max_bytes = max_bytes.saturating_sub(found.encoded_len() as u32);
        if found.page.is_some_and(|end| end.last_key.is_some()) {
            break;
        }
        end.range_pairs.push(found.pairs.len() as u32);
        pairs.extend(found.pairs);
    }
    end.count = pairs.len() as u64;
    Ok(ScanResponse { region_error: None, pairs, error: None, page: Some(end) })
}

fn page_response(rows: Vec<Row>, end: ScanPageEnd) -> ScanResponse {
    let (pairs, error) = pairs(Ok(rows), true);
    ScanResponse { region_error: None, pairs, error, page: Some(end) }
}
