//! Gives a busy server more time for each TLS handshake after one has timed out.
//!
//! The kernel completes a TCP handshake for a server that is short of CPU, but a TLS handshake needs
//! the server itself. Callers that abandon it and dial again only add to the server's work, and none
//! ever gets through. A first attempt still fails quickly, so that a hung server delays no failover.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::fork;

/// The longest extra time for a handshake.
pub(super) const MAX_EXTRA: Duration = Duration::from_secs(15);
/// The table is cleared if it has more addresses.
const MAX_ADDRESSES: usize = 1_024;
/// A handshake that takes less than this leaves no record.
const QUICK: Duration = Duration::from_millis(100);

/// The duration of the last handshake with each address, unless it was quick.
static SLOW: Mutex<BTreeMap<String, Duration>> = Mutex::new(BTreeMap::new());

/// Returns the time for a connection to `address`: the connect timeout, or twice what the last one
/// took.
pub(super) fn time_limit(address: &str, timeout: Duration) -> Duration {
    let _no_fork = fork::delay();
    let all = SLOW.lock().unwrap_or_else(PoisonError::into_inner);
    let last = all.get(address).copied().unwrap_or_default();
    (last * 2).clamp(timeout, timeout.saturating_add(MAX_EXTRA))
}

/// Records that a handshake was complete, or abandoned, after `elapsed`.
pub(super) fn record(address: &str, elapsed: Duration) {
    let _no_fork = fork::delay();
    let mut all = SLOW.lock().unwrap_or_else(PoisonError::into_inner);
    if all.len() >= MAX_ADDRESSES {
        all.clear();
    }
    if elapsed < QUICK {
        all.remove(address);
    } else {
        all.insert(address.to_owned(), elapsed);
    }
}
