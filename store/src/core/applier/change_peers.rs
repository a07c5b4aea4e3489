//! A change of who replicates a region: one step, in the batch that says it is applied.
//!
//! A replica that applies its own removal stops there. Its stored state still says `Serving`, but
//! of a region that it is no peer of: from then on it serves nobody, and a store that finds such a
//! state at its start goes on with the removal ([`Applier::destroy`]). Its range stays taken until
//! its data is gone, so that nothing that comes in meanwhile is removed with it.
//!
//! The end of a joint configuration is synced. The log has the entry, but not that it is committed: a
//! replica that forgot it would wait for the outgoing voters, and the only one of them may be gone.
//!
//! [`Applier::destroy`]: super::Applier::destroy

use std::sync::Arc;

use quorate_consensus::multi_raft::{Reconfigured, check_members, is_joint};
use quorate_proto::{Epoch, Peer, Region, Role};
use quorate_wire::command::ChangePeers;

use super::{AppliedRegion, ApplyBatch, RegionChange};
use crate::core::directory::{RegionDirectory, members};
use crate::core::error::RegionError;
use crate::core::keys;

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
        // Their quorums have to meet: otherwise each configuration could elect a leader.
        let votes_on = |old: &Peer| {
            old.role != Role::Learner
                && after.peer(old.id).is_some_and(|it| it.role != Role::Learner)
        };
        assert!(slot.region.peers.iter().any(votes_on), "{} changes all its voters", after.id);
        self.must_sync |= is_joint(&members(&slot.region));
        // Also where this replica is not among them: see the module.
        slot.become_region(Arc::clone(&after));
        keys::put_region_state(&mut self.batch, after.id, &slot.state());
        self.changes.push(RegionChange::Peers(after));
        Ok(())
    }
}

/// The region with other peers, one configuration later.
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

/// The batch is written: everybody may know. False where the local replica was removed.
pub(super) fn publish(
    slot: &AppliedRegion,
    directory: &RegionDirectory,
    region: Arc<Region>,
    reconfigured: &mut Vec<Reconfigured>,
) -> bool {
    let stays = region.peer(slot.local.peer()).is_some();
    reconfigured.push(Reconfigured { group: region.id, members: members(&region) });
    directory.change_peers(&slot.local, region);
    stays
}
