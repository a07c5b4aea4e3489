//! Rejects writes that store values while a disk is full. Deletes, locks, commits and rollbacks are
//! still allowed and use the reserved space.

use quorate_proto::{NodeId, RegionId, StoreId};

use super::ClientRequest;
use super::write::RawWrite;
use crate::core::execution::result::RequestFailure;
use crate::core::format::region_error::RegionError;
use crate::core::state::directory::RegionDirectory;

impl ClientRequest {
    /// Checks that the request would add no data to a store in `full`.
    ///
    /// # Errors
    /// [`RegionError::DiskFull`].
    pub fn check_space(
        &self,
        directory: &RegionDirectory,
        full: &[NodeId],
    ) -> Result<(), RequestFailure> {
        if full.is_empty() {
            return Ok(());
        }
        // Only the leader checks: other replicas may be stale, and redirect the client anyway.
        let local = self.region_to_grow().and_then(|region| directory.get(region));
        let led = local.filter(|local| local.view().is_leader()).and_then(|local| local.region());
        let Some(region) = led else { return Ok(()) };
        let full = full.iter().copied().map(StoreId::from);
        let stores: Vec<_> = full.filter(|store| region.peer_on(*store).is_some()).collect();
        match stores.is_empty() {
            true => Ok(()),
            false => Err(RegionError::DiskFull { region: region.id, full: stores }.into()),
        }
    }

    fn region_to_grow(&self) -> Option<RegionId> {
        match self {
            Self::Read(_) | Self::Watch(_) => None,
            Self::Transaction(task) => task.stores_values().then(|| task.region()),
            Self::Write(write) => match write.change {
                RawWrite::Put(_)
                | RawWrite::BatchPut(_)
                | RawWrite::CompareAndSwap(..)
                | RawWrite::Increment(..) => Some(RegionId(write.context.region_id)),
                RawWrite::Delete(_)
                | RawWrite::CompareAndDelete(..)
                | RawWrite::BatchDelete(_)
                | RawWrite::DeleteRange(..)
                | RawWrite::Subscribe(..) => None,
            },
        }
    }
}
