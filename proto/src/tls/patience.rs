//! Gives a busy server more time for each TLS handshake after one has timed out.
//!
//! The kernel completes a TCP handshake for a server that is short of CPU, but a TLS handshake needs
//! the server itself. Callers that abandon it and dial again only add to the server's work, and none
//! ever gets through. A first attempt still fails quickly, so that a hung server delays no failover.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The longest extra time for a handshake.
pub(super) const MAX_EXTRA: Duration = Duration::from_secs(15);
/// The table is cleared if it has more addresses.
const MAX_ADDRESSES: usize = 1_024;

/// The extra time for each address whose last handshake was late.
static EXTRA: Mutex<BTreeMap<String, Duration>> = Mutex::new(BTreeMap::new());

/// Returns the time that a handshake with `address` gets beyond the connect timeout.
pub(super) fn extra_time(address: &str) -> Duration {
    let all = EXTRA.lock().unwrap_or_else(PoisonError::into_inner);
    all.get(address).copied().unwrap_or_default()
}

/// Records that a handshake was complete, or abandoned, after `elapsed`. `timeout` is the connect
/// timeout. The next one gets twice as long if this one was late.
pub(super) fn record(address: &str, elapsed: Duration, timeout: Duration) {
    let mut all = EXTRA.lock().unwrap_or_else(PoisonError::into_inner);
    if all.len() >= MAX_ADDRESSES {
        all.clear();
    }
    match elapsed < timeout {
        true => all.remove(address),
        false => {
            all.insert(address.to_owned(), (elapsed * 2).saturating_sub(timeout).min(MAX_EXTRA))
        }
    };
}
