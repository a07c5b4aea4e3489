//! Accessors for unsafe recovery messages, shared by stores and the recovery planner.

use crate::wire::recovery::{RecoveredRange, ReplicaSurvey};
use crate::{KeyRange, RegionId, StoreId};

impl ReplicaSurvey {
    /// Returns the id of the replica's region.
    pub fn region_id(&self) -> RegionId {
        RegionId(self.region.as_ref().map_or(0, |region| region.id))
    }

    /// Returns the last log term and index. The replica with the greater pair is more up to date.
    pub fn log_end(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }

    /// Returns true if both describe the same replica with the same log end and region descriptor.
    pub fn is_same(&self, other: &Self) -> bool {
        (self.peer_id, self.log_end(), &self.region)
            == (other.peer_id, other.log_end(), &other.region)
    }
}

impl RecoveredRange {
    /// Returns the id of the new region.
    pub fn region_id(&self) -> RegionId {
        RegionId(self.region.as_ref().map_or(0, |region| region.id))
    }

    /// Returns the store of the new region's first voter.
    pub fn store(&self) -> StoreId {
        let voter = self.region.as_ref().and_then(|region| region.peers.first());
        StoreId(voter.map_or(0, |peer| peer.store_id))
    }

    /// Returns the new region's key range.
    pub fn keys(&self) -> KeyRange {
        let region = self.region.clone().unwrap_or_default();
        KeyRange::new(region.start_key, region.end_key)
    }
}
