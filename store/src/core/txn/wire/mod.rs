//! Converts the messages of TiKV's clients to MVCC requests, and results to their responses.
//!
//! This module upholds the conventions that those clients rely on beyond the protobuf schema;
//! otherwise some crash or see an empty range. Engine errors never get here: they become region
//! errors earlier.

mod answers;
mod requests;

pub use self::answers::{
    batch_got, checked_secondary_locks, checked_txn_status, cleaned, committed, got, heart_beaten,
    key_error, pessimistic_locked, prewritten, scanned, scanned_locks,
};
pub use self::requests::{
    keys_of, known, lock_ttl_of, outcomes_of, pessimistic_lock_of, prewrite_of, read_at,
    region_context, scan_of, status_of, within,
};
