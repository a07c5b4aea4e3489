//! Which old versions are still needed.
//!
//! Two timestamps, which only grow. Below the **transaction safe point** nobody reads any more, so that the
//! locks of older transactions can be resolved; up to the **GC safe point**, which is never above it, versions
//! that no later read needs may be removed. Services such as a backup hold both back: each names the oldest
//! timestamp that it reads at, and until when that counts. Time comes with each change, so that all
//! members agree on what has expired; what expired once does not count again.

use std::collections::BTreeMap;

use quorate_proto::Tso;

/// Services that may hold safe points back at once.
pub const MAX_SERVICES: usize = 1_024;
/// Longest name of one, in bytes.
pub const MAX_SERVICE_NAME: usize = 256;

/// Both of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SafePoints {
    /// Reads below it are refused.
    pub txn: Tso,
    /// Versions that no read at it or later needs may be removed.
    pub gc: Tso,
}

/// What a service still reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceSafePoint {
    /// It reads at that timestamp or later.
    pub safe_point: Tso,
    /// Until then, in milliseconds since the Unix epoch; `u64::MAX`: until it says otherwise.
    pub until_ms: u64,
}

/// A change of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafePointChange {
    /// By placement's clock, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// Where the safe points shall be. They rise as far as services let them.
    pub to: SafePoints,
    /// What a service reads from now on; nothing where its time is over already.
    pub service: Option<(String, ServiceSafePoint)>,
}

/// What services still read, by their names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceSafePoints(pub BTreeMap<String, ServiceSafePoint>);

impl ServiceSafePoints {
    /// Whoever reads at the oldest timestamp.
    pub fn oldest(&self, now_ms: u64) -> Option<(&str, ServiceSafePoint)> {
        let lasting = self.0.iter().filter(|(_, service)| service.until_ms > now_ms);
        let oldest = lasting.min_by_key(|(_, service)| service.safe_point);
        oldest.map(|(name, service)| (name.as_str(), *service))
    }

    /// Makes a change. Safe points that are beyond what a service wants never go back for it.
    ///
    /// # Errors
    /// There are too many services.
    pub(super) fn change(
        &mut self,
        now: SafePoints,
        change: SafePointChange,
    ) -> Result<SafePoints, String> {
        let SafePointChange { now_ms, to, service } = change;
        self.0.retain(|_, service| service.until_ms > now_ms);
        if let Some((name, service)) = service {
            if service.until_ms <= now_ms {
                self.0.remove(&name);
            } else if service.safe_point >= now.txn {
                if self.0.len() >= MAX_SERVICES && !self.0.contains_key(&name) {
                    return Err(format!(
                        "{MAX_SERVICES} services hold back the safe point already; let one of them go first"
                    ));
                }
                self.0.insert(name, service);
            }
        }
        let bound = self.oldest(now_ms).map_or(Tso::MAX, |(_, service)| service.safe_point);
        let txn = now.txn.max(to.txn.min(bound));
        let gc = now.gc.max(to.gc.min(txn));
        assert!(gc <= txn, "versions are removed that may still be read");
        Ok(SafePoints { txn, gc })
    }
}
