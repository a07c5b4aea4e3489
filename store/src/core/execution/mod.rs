//! Runs parsed requests against the regions and the engine.
//!
//! * [`read`]: lease, ReadIndex and stale reads.
//! * [`txn_scheduler`]: orders transactional commands with latches, and queues lock waiters.
//! * [`change_feed`]: reads MVCC versions in the order of their commit timestamps.
//! * [`result`]: the output or failure of a request.

pub mod change_feed;
pub mod read;
pub mod result;
pub mod txn_scheduler;
