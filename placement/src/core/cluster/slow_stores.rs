//! The stores that must not lead regions because their disks are much slower than their peers'.
//!
//! The list is replicated, so that a new placement leader does not move leaders back to them.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use quorate_proto::StoreId;

/// All slow stores.
pub type SlowStores = BTreeMap<StoreId, SlowStore>;

/// Why a store counts as slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowStore {
    /// Its fsync latency when it was found to be slow.
    pub fsync_latency: Duration,
    /// The fsync latency that a majority of the stores stayed within at that time.
    pub peers_fsync: Duration,
    /// How many times in a row it became slow again soon after a recovery.
    pub relapses: u32,
}

/// Formats a description that follows the store's name.
impl fmt::Display for SlowStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [own, peers] = [self.fsync_latency, self.peers_fsync].map(|it| it.as_secs_f64() * 1e3);
        write!(f, "has a slow disk (fsync took {own:.0} ms, {peers:.1} ms on other stores)")
    }
}
