//! Applies one membership change, atomically with the applied index.
//!
//! A replica that applies its own removal applies nothing further and serves no requests. Its
//! stored state remains `Serving`, with a region that no longer lists it; a store that finds this
//! state at startup resumes the removal ([`Applier::destroy`]). The range stays reserved until its
//! data is deleted, so that the deletion cannot affect a new replica's data.
//!
//! The batch that leaves a joint configuration is fsynced, because the log does not record that the
//! entry is committed. A replica that lost the batch in a crash would need the outgoing voters for
//! a quorum again, and a sole outgoing voter may already have been removed.
//!
//! [`Applier::destroy`]: super::Applier::destroy

use std::sync::Arc;

use quorate_consensus::members::{Reconfigured, check_members, is_joint};
use quorate_proto::wire::command::ChangePeers;
use quorate_proto::{Epoch, Peer, Region, Role};

use super::{AppliedRegion, ApplyBatch, RegionChange};
use crate::core::format::keys;
use crate::core::format::region_error::RegionError;
use crate::core::state::directory::{RegionDirectory, members};

impl<T> ApplyBatch<T> {
    pub(super) fn change_peers(
        &mut self,
        slot: &mut AppliedRegion,
        conf_ver: u64,
        change: ChangePeers,
    ) -> Result<(), RegionError> {
        if conf_ver != slot.region.epoch.conf_ver {
            return Err(RegionError::EpochNotMatch { current: vec![Arc::clone(&slot.region)] });
        }
        let after = Arc::new(region_after(&slot.region, change)?);
        // Without a common voter, the old and new quorums cannot intersect, and each configuration
        // could elect a leader.
        let stays_voter = |old: &Peer| {
            old.role != Role::Learner
                && after.peer(old.id).is_some_and(|it| it.role != Role::Learner)
        };
        assert!(slot.region.peers.iter().any(stays_voter), "{} would keep no old voter", after.id);
        self.must_sync |= is_joint(&members(&slot.region));
        // Store the new peers even if they exclude this replica: that marks it as removed.
        slot.set_region(Arc::clone(&after));
        keys::put_region_state(&mut self.batch, after.id, &slot.state());
        self.changes.push(RegionChange::Peers(after));
        Ok(())
    }
}

/// Returns the region with the new peers and an incremented `conf_ver`.
fn region_after(region: &Region, change: ChangePeers) -> Result<Region, RegionError> {
    let peers: Result<Vec<Peer>, _> = change.peers.into_iter().map(Peer::try_from).collect();
    let peers = peers
        .map_err(|reason| RegionError::BadPeers { region: region.id, reason: reason.to_owned() })?;
    let epoch = Epoch { conf_ver: region.epoch.conf_ver + 1, ..region.epoch };
    let after = Region { id: region.id, range: region.range.clone(), epoch, peers };
    check_members(&members(region), &members(&after))
        .map_err(|rule| RegionError::BadPeers { region: region.id, reason: rule.to_string() })?;
    Ok(after)
}

/// Publishes the new peers to the in-memory `RegionDirectory` and to Raft after their batch is
/// written. Returns false if the local replica was removed.
pub(super) fn publish(
    slot: &AppliedRegion,
    directory: &RegionDirectory,
    region: Arc<Region>,
    reconfigured: &mut Vec<Reconfigured>,
) -> bool {
    let is_still_member = region.peer(slot.local.peer()).is_some();
    reconfigured.push(Reconfigured { group: region.id, members: members(&region) });
    directory.change_peers(&slot.local, region);
    is_still_member
}
