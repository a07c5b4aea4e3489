//! Memory locks of all regions, as readers see them.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use quorate_proto::{RegionId, Tso};

use super::scheduler::Leadership;
use crate::core::txn::{MemoryLocks, Publication, ReadTimestamps, Undated};

/// See [`MemoryLocks`]. Those of another leadership than the reader's are no obstacle: what they stood
/// for was applied before he was admitted, or never will be.
#[derive(Debug, Default)]
pub struct Published {
    regions: RwLock<BTreeMap<RegionId, (Leadership, MemoryLocks)>>,
    /// A read is noted before it looks at the locks, and a commit asks once its locks are there: one of the two
    /// meets the other.
    pub(in crate::core) reads: ReadTimestamps,
}

impl Published {
    /// Whether a read meets what is about to be applied.
    pub(in crate::core) fn is_in_the_way(
        &self,
        region: RegionId,
        leadership: Leadership,
        look: impl FnOnce(&MemoryLocks) -> bool,
    ) -> bool {
        match self.regions.read().get(&region) {
            Some((known, locks)) if *known == leadership => !locks.is_empty() && look(locks),
            Some(_) | None => false,
        }
    }

    /// Before it looks at the locks.
    pub(in crate::core) fn note_newest_read(&self, region: RegionId) {
        if let Some((_, locks)) = self.regions.read().get(&region) {
            locks.note_newest_read();
        }
    }

    pub(super) fn open(&self, region: RegionId, leadership: Leadership) {
        self.regions.write().insert(region, (leadership, MemoryLocks::default()));
    }

    pub(super) fn forget(&self, region: RegionId) {
        self.regions.write().remove(&region);
    }

    /// Also returns the timestamp that its client has offered, if no read that has missed it was that late.
    pub(super) fn publish(
        &self,
        region: RegionId,
        leadership: Leadership,
        undated: &Undated,
    ) -> Option<(Publication, Option<Tso>)> {
        let mut published = None;
        self.change(region, leadership, |locks| {
            let publication = locks.publish(undated);
            let taken = undated.offered().filter(|at| {
                locks.floor().is_some_and(|floor| *at > floor)
                    && *at > self.reads.latest(region, undated.plain_keys())
            });
            published = Some((publication, taken));
        });
        published
    }

    pub(super) fn change(
        &self,
        region: RegionId,
        leadership: Leadership,
        change: impl FnOnce(&mut MemoryLocks),
    ) {
        if let Some((known, locks)) = self.regions.write().get_mut(&region)
            && *known == leadership
        {
            change(locks);
        }
    }
}
