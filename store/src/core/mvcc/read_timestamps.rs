//! The latest read timestamps of keys on this store: a fixed-size form of CockroachDB's timestamp
//! cache.
//!
//! Keys share slots, and a scan counts for its whole region. So a result may be too high, but is
//! never too low. A commit timestamp that a client proposes is accepted only if it exceeds the
//! result; otherwise the store requests one from placement.

use std::hash::{BuildHasher, Hash};
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_proto::{RegionId, Tso};
use rustc_hash::FxBuildHasher;

/// Number of slots. A collision matters only if the read arrives after the client has obtained its
/// proposed commit timestamp and before the store checks it. There are far fewer such reads than
/// slots.
const SLOTS: usize = 4_096;

/// The timestamp cache. Accesses are relaxed, so callers must order updates and lookups with a
/// lock.
#[derive(Debug)]
pub(in crate::core) struct ReadTimestamps {
    slots: Box<[AtomicU64]>,
}

impl Default for ReadTimestamps {
    fn default() -> Self {
        Self { slots: (0..SLOTS).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl ReadTimestamps {
    /// Records a read of a user key.
    pub(in crate::core) fn record_key(&self, key: &[u8], at: Tso) {
        self.record(key, at);
    }

    /// Records a read of any key in the region.
    pub(in crate::core) fn record_region(&self, region: RegionId, at: Tso) {
        self.record(region, at);
    }

    /// Returns an upper bound of the timestamps at which these user keys of the region were read.
    pub(in crate::core) fn latest<'a>(
        &self,
        region: RegionId,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Tso {
        let slots = keys.map(|key| self.slot(key)).chain([self.slot(region)]);
        Tso(slots.map(|slot| slot.load(Ordering::Relaxed)).fold(0, u64::max))
    }

    fn record(&self, what: impl Hash, at: Tso) {
        self.slot(what).fetch_max(at.0, Ordering::Relaxed);
    }

    fn slot(&self, what: impl Hash) -> &AtomicU64 {
        &self.slots[FxBuildHasher.hash_one(what) as usize % SLOTS]
    }
}
