//! Keeps the Go client's scans from dropping a locked key whose value is empty.
//!
//! If a *pair* reports a lock, that client gets the key by itself, and takes an empty value for a
//! missing key. If the *response* reports a lock, it resolves the lock and repeats the scan. It then
//! waits for a running transaction instead of bypassing it, so only locks that may hide an empty
//! value are reported that way. The pairs keep their locks, because the Rust and Python clients look
//! nowhere else.

use bytes::Bytes;
use prost::Message as _;
use quorate_engine::EngineError;
use quorate_proto::wire::kvrpcpb::{KeyError, ScanResponse};

use super::responses::{key_error, scan_response};
use crate::core::mvcc::view::ValueLocation;
use crate::core::mvcc::{self, Key, MvccError, MvccReader, ReadAt, Row, TxnFailure, TxnScan};

/// Returns the response to a `Scan` without a page, or `None` if it exceeds `scan.max_bytes`.
///
/// # Errors
/// As [`mvcc::scan()`].
pub fn read_scan(
    view: &MvccReader<'_>,
    at: &ReadAt,
    scan: &TxnScan,
) -> Result<Option<ScanResponse>, TxnFailure> {
    let Some(rows) = mvcc::scan(view, at, scan)? else { return Ok(None) };
    let error = rows.iter().find_map(|row| empty_value_lock(view, at, row)).transpose()?;
    let response = ScanResponse { error, ..scan_response(Ok(rows)) };
    let fits = response.error.is_none() || response.encoded_len() <= scan.max_bytes;
    Ok(fits.then_some(response))
}

/// Returns the error for the whole response if `row` is locked and may have an empty value at `at`.
pub(in crate::core) fn empty_value_lock(
    view: &MvccReader<'_>,
    at: &ReadAt,
    (user_key, row): &Row,
) -> Option<Result<KeyError, EngineError>> {
    let info = row.as_ref().err()?;
    let error = || key_error(MvccError::Locked(info.clone()));
    // The read sees the lock's value if its transaction commits in time, and otherwise the version
    // below it. Empty values are always stored inline.
    if info.lock.value.as_ref().is_some_and(Bytes::is_empty) {
        return Some(Ok(error()));
    }
    match view.version(&Key::new(user_key), at.ts).transpose()? {
        Ok(version) => (version.value == ValueLocation::Inline(Bytes::new())).then(|| Ok(error())),
        Err(failure) => Some(Err(failure)),
    }
}
