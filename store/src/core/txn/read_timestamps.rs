//! Up to when keys may have been read on this store: CockroachDB's timestamp cache, in a fixed size.
//!
//! Keys share slots, and a scan counts for its whole region. So an answer may be too high, which costs a
//! commit one question to placement, and is never too low.

use std::hash::{BuildHasher, Hash};
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_consensus::hash::FixedState;
use quorate_proto::{RegionId, Tso};

/// Many more than there are reads while one commit is on its way here.
const SLOTS: usize = 4_096;

/// See the module. Whoever uses it orders notes and questions by a lock.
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
    /// That plain key is read.
    pub(in crate::core) fn note_key(&self, key: &[u8], at: Tso) {
        self.note(key, at);
    }

    /// Any key of the region may be read.
    pub(in crate::core) fn note_region(&self, region: RegionId, at: Tso) {
        self.note(region, at);
    }

    /// No read of these plain keys of the region was at a later timestamp.
    pub(in crate::core) fn latest<'a>(
        &self,
        region: RegionId,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Tso {
        let slots = keys.map(|key| self.slot(key)).chain([self.slot(region)]);
        Tso(slots.map(|slot| slot.load(Ordering::Relaxed)).fold(0, u64::max))
    }

    fn note(&self, what: impl Hash, at: Tso) {
        self.slot(what).fetch_max(at.0, Ordering::Relaxed);
    }

    fn slot(&self, what: impl Hash) -> &AtomicU64 {
        &self.slots[(FixedState.hash_one(what) >> 32) as usize % SLOTS]
    }
}
