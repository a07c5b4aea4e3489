//! Keeps the `kv` and `txn` commands apart from etcd's keys, which gateways store as transactional
//! keys under `__etcd/`.
//!
//! A direct write there would stop etcd's API, so none is allowed. A read sees those keys only if
//! its whole range lies within their prefix.

use quorate_etcd::core::layout;
use quorate_proto::KeyRange;

use crate::exit::{CliFailure, CliResult};

/// The reason why a write is refused.
pub(super) const RESERVED: &str =
    "only etcd's gateways may write under __etcd/: change etcd's keys with an etcd client";

/// Returns true if only the gateways may write this transactional key.
pub(super) fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(layout::PREFIX)
}

/// Returns true if the whole range lies within the gateways' prefix.
pub(super) fn is_within(range: &KeyRange) -> bool {
    layout::all().covers(range)
}

/// Checks that a command may write this transactional key.
///
/// # Errors
/// The key belongs to the gateways.
pub(crate) fn check_write(key: &[u8]) -> CliResult {
    if is_reserved(key) { Err(CliFailure::error(RESERVED)) } else { Ok(()) }
}
