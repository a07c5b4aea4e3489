//! From the messages of TiKV's clients to requests, and back to their answers.
//!
//! What these clients rely on, beyond the numbers of fields, is kept here: some crash, or take a range
//! for empty, where it is not so. An error of the engine is no answer: it becomes a region error
//! before it comes here.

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
