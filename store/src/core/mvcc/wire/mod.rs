//! Converts the messages of TiKV's clients to MVCC requests, and results to their responses.
//!
//! This module upholds the conventions that those clients rely on beyond the protobuf schema;
//! otherwise some clients crash or see an empty range. Engine errors never get here: they become
//! region errors earlier.

mod blind;
mod empty_values;
mod page;
mod requests;
mod responses;

pub use self::blind::{blind_commit_response, parse_blind_commit};
pub(in crate::core) use self::empty_values::empty_value_lock;
pub use self::empty_values::read_scan;
pub use self::page::{read_page, read_ranges, span_ranges};
pub use self::requests::{
    check_txn_keys, clip_to_region, parse_check_txn_status, parse_enum, parse_lock_ttl,
    parse_outcomes, parse_pessimistic_lock, parse_prewrite, parse_scan, read_at, region_context,
};
pub use self::responses::{
    COMMIT_TS_BYTES, batch_get_response, check_secondary_locks_response, check_txn_status_response,
    cleanup_response, commit_response, get_response, heart_beat_response, key_error,
    pessimistic_lock_response, prewrite_response, scan_lock_response, scan_response,
};
