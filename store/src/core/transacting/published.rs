//! Memory locks of all regions, as readers see them.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use quorate_proto::RegionId;

use super::scheduler::Leadership;
use crate::core::txn::{MemoryLocks, Publication, Undated};

/// See [`MemoryLocks`]. Those of another leadership than the reader's are no obstacle: what they stood
/// for was applied before he was admitted, or never will be.
#[derive(Debug, Default)]
pub struct Published {
    regions: RwLock<BTreeMap<RegionId, (Leadership, MemoryLocks)>>,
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

    pub(super) fn open(&self, region: RegionId, leadership: Leadership) {
        self.regions.write().insert(region, (leadership, MemoryLocks::default()));
    }

    pub(super) fn forget(&self, region: RegionId) {
        self.regions.write().remove(&region);
    }

    pub(super) fn publish(
        &self,
        region: RegionId,
        leadership: Leadership,
        undated: &Undated,
    ) -> Option<Publication> {
        let mut publication = None;
        self.change(region, leadership, |locks| publication = Some(locks.publish(undated)));
        publication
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
