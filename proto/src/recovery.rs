//! What stores and the planner both ask of the messages of a recovery.

use crate::wire::recovery::{RecoveredRange, ReplicaSurvey};
use crate::{KeyRange, RegionId, StoreId};

impl ReplicaSurvey {
    /// Its region.
    pub fn region_id(&self) -> RegionId {
        RegionId(self.region.as_ref().map_or(0, |region| region.id))
    }

    /// Where its log ends. Of two replicas of a region, the greater is the more up to date.
    pub fn log_end(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }

    /// True for the same replica with the same log and description.
    pub fn is_same(&self, other: &Self) -> bool {
        (self.peer_id, self.log_end(), &self.region)
            == (other.peer_id, other.log_end(), &other.region)
    }
}

impl RecoveredRange {
    /// The new region.
    pub fn region_id(&self) -> RegionId {
        RegionId(self.region.as_ref().map_or(0, |region| region.id))
    }

    /// Where it begins.
    pub fn store(&self) -> StoreId {
        let voter = self.region.as_ref().and_then(|region| region.peers.first());
        StoreId(voter.map_or(0, |peer| peer.store_id))
    }

    /// Its keys.
    pub fn keys(&self) -> KeyRange {
        let region = self.region.clone().unwrap_or_default();
        KeyRange::new(region.start_key, region.end_key)
    }
}
