//! Rejects writes that store values while too few of a region's voters have disk space
//! (`docs/design/engine.md#full-disks`). Deletes, locks, commits and rollbacks are still allowed
//! and use the reserved space.

use quorate_proto::{NodeId, Peer, RegionId, Role, StoreId};

use super::ClientRequest;
use super::write::RawWrite;
use crate::core::execution::result::RequestFailure;
use crate::core::format::region_error::RegionError;
use crate::core::state::directory::RegionDirectory;

impl ClientRequest {
    /// Checks that the request would add no data to a store in `full`.
    ///
    /// # Errors
    /// [`RegionError::DiskFull`] if the region has no majority without those stores, and
    /// [`RegionError::NotLeader`] if this store is one of them and is handing the region over.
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
        let Some(local) = local.filter(|local| local.view().is_leader()) else { return Ok(()) };
        let Some(region) = local.region() else { return Ok(()) };
        let is_full = |peer: &Peer| full.contains(&peer.store.into());
        if !region.peers.iter().any(is_full) {
            return Ok(());
        }
        let progress = local.view().replication().map(|it| it.peers).unwrap_or_default();
        let is_stuck = |peer: &Peer| {
            let found = progress.iter().find(|it| it.peer == peer.id);
            found.is_some_and(|it| {
                it.unresponsive_since.is_some() || it.stalled || it.needs_snapshot
            })
        };
        let has_majority = [Role::IncomingVoter, Role::DemotingVoter].into_iter().all(|joint| {
            let voters =
                region.peers.iter().filter(|it| it.role == Role::Voter || it.role == joint);
            voters.clone().filter(|it| !is_full(it) && !is_stuck(it)).count() > voters.count() / 2
        });
        let full_voters = region.peers.iter().filter(|it| it.role != Role::Learner && is_full(it));
        let mut stores: Vec<StoreId> = full_voters.map(|peer| peer.store).collect();
        if !has_majority && !stores.is_empty() {
            stores.sort_unstable();
            return Err(RegionError::DiskFull { region: region.id, full: stores }.into());
        }
        if region.peer(local.view().peer()).is_some_and(is_full) {
            return Err(RegionError::NotLeader { region: region.id, leader: None }.into());
        }
        local.view().set_growing(true);
        Ok(())
    }

    fn region_to_grow(&self) -> Option<RegionId> {
        match self {
            Self::Read(_) | Self::Watch(_) => None,
            Self::Transaction(task) => task.keys_with_values().next().map(|_| task.region()),
            Self::Write(write) => match write.change {
                RawWrite::Put(_)
                | RawWrite::BatchPut(_)
                | RawWrite::CompareAndSwap(..)
                | RawWrite::Increment { .. } => Some(RegionId(write.context.region_id)),
                RawWrite::Delete(_)
                | RawWrite::CompareAndDelete(..)
                | RawWrite::BatchDelete(_)
                | RawWrite::DeleteRange(..)
                | RawWrite::Subscribe(..) => None,
            },
        }
    }
}
