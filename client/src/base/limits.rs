//! The limits of keys, values and ranges, and the thresholds of the commit protocol.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::{
    key,
    limits::{self, OutOfBounds},
};

use super::error::{Error, Result};

pub(crate) fn check_key(key: &[u8]) -> Result<()> {
    limits::check_key(key).map_err(|why| out_of_bounds_error(key, why))
}

/// Validates a range bound. It may be empty, or one byte longer than the longest key.
pub(crate) fn check_bound(key: &[u8]) -> Result<()> {
    limits::check_bound(key).map_err(|why| out_of_bounds_error(key, why))
}

pub(crate) fn check_range(start: &Bytes, end: &Bytes) -> Result<()> {
    check_bound(start)?;
    check_bound(end)?;
    if !end.is_empty() && start > end {
        return Err(Error::InvalidArgument(format!(
            "the range's start {} is after its end {}; swap them",
            key::display(start),
            key::display(end)
        )));
    }
    Ok(())
}

pub(crate) fn check_pair(key: &[u8], value: &[u8]) -> Result<()> {
    check_key(key)?;
    limits::check_value(value).map_err(|why| out_of_bounds_error(key, why))
}

/// Builds an error that names the key, since a batch has many.
fn out_of_bounds_error(key: &[u8], why: OutOfBounds) -> Error {
    let key_prefix = key::display(&key[..key.len().min(64)]);
    Error::InvalidArgument(match key {
        [] => why.to_string(),
        _ => format!("{key_prefix}: {why}"),
    })
}

/// The default maximum number of keys in an async commit.
pub(crate) const ASYNC_KEYS: usize = 256;

/// Thresholds of the commit protocol. The simulator lowers them, so that its short runs and small
/// transactions exceed them.
#[derive(Clone, Copy, Debug)]
pub struct TxnLimits {
    /// How long locks outlive their client's last heartbeat. Default: 3 s, as in TiKV's clients.
    /// It also scales the longer TTLs of large commits and of reservations.
    pub lock_ttl: Duration,
    /// Maximum keys in an async commit. The primary lock lists them all. Default: 256.
    pub async_keys: usize,
}

impl Default for TxnLimits {
    fn default() -> Self {
        Self { lock_ttl: Duration::from_secs(3), async_keys: ASYNC_KEYS }
    }
}
