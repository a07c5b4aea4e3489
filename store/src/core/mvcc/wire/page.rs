//! Scans that the store may end early, because their response says where: pages and counts.

use bytes::Bytes;
use quorate_proto::limits::{MAX_ANSWER_BYTES, MAX_SCAN_LIMIT};
use quorate_wire::kvrpcpb::{ScanPage, ScanPageEnd, ScanResponse};

use super::responses::{COMMIT_TS_BYTES, pairs};
use crate::core::mvcc::count::count_rows;
use crate::core::mvcc::{MvccReader, ReadAt, Row, TxnFailure, TxnScan, row_bytes, visit_rows};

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
        return Ok(page_response(count.locked, ScanPageEnd { count: count.rows as u64, last_key }));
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

fn page_response(rows: Vec<Row>, end: ScanPageEnd) -> ScanResponse {
    let (pairs, error) = pairs(Ok(rows), true);
    ScanResponse { region_error: None, pairs, error, page: Some(end) }
}
