//! Expiry times in the files of `kv export` and `kv import`.
//!
//! Each record carries its own mark, and no header announces it. A stream can therefore start
//! before its first expiring key is known, and a file without such keys has no trace of the feature.
//! Every mark is invalid in releases before 0.2.0, which report the line instead of storing a
//! permanent key. For the same reason, no column of a valid file can be mistaken for a mark.

use super::as_of::{AsOf, parse_rfc3339};
use super::lines::BadLine;

/// Precedes the time in the last cell of a TSV line. `\e` is no escape, so no value begins like this.
pub(super) const TSV_MARK: &str = "\\expires=";
/// Precedes the time in CSV's column `encoding`. A column of its own would have to be in the header.
pub(super) const CSV_MARK: &str = "expires=";
/// The end of the year 9999, which is the last time that RFC 3339 can express.
const LAST_MS: u64 = 253_402_300_799_999;

/// Formats an expiry time as RFC 3339 in UTC, with milliseconds.
pub(super) fn format_time(expires_ms: u64) -> String {
    AsOf::Time(expires_ms.min(LAST_MS)).to_string()
}

/// Parses an expiry time into Unix milliseconds.
pub(super) fn parse_time(text: &str) -> Result<u64, BadLine> {
    parse_rfc3339(text.trim()).ok_or(BadLine::Expiry)
}

/// Returns the end of a TSV line, which is empty for a permanent key.
pub(super) fn tsv_suffix(expires_ms: Option<u64>) -> String {
    expires_ms.map_or_else(String::new, |ms| format!("\t{TSV_MARK}{}", format_time(ms)))
}
