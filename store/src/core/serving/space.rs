//! What a full disk refuses: whatever stores a value. Deletes, locks, and all that ends a transaction go
//! on, out of the reserve.

use quorate_proto::{NodeId, RegionId, StoreId};

use super::write::RawWrite;
use super::{ClientRequest, RequestFailure};
use crate::core::{RegionDirectory, RegionError};

impl ClientRequest {
    /// Lets it pass, unless it would add data on one of the stores whose disks are `full`.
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
        // Any other replica may be out of date, and sends the client on.
        let local = self.adds_to().and_then(|region| directory.get(region));
        let led = local.filter(|local| local.view().is_leader()).and_then(|local| local.region());
        let Some(region) = led else { return Ok(()) };
        let full = full.iter().copied().map(StoreId::from);
        let stores: Vec<_> = full.filter(|store| region.peer_on(*store).is_some()).collect();
        match stores.is_empty() {
            true => Ok(()),
            false => Err(RegionError::DiskFull { region: region.id, full: stores }.into()),
        }
    }

    fn adds_to(&self) -> Option<RegionId> {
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
                | RawWrite::Subscribe(_) => None,
            },
        }
    }
}
