//! Checking requests, new replicas and snapshots against `RegionDirectory`, the in-memory index of
//! this store's replicas.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::api::NewGroup;
use quorate_consensus::view::GroupView;
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::{LogIndex, Peer, PeerId, Region, RegionId, StoreId, Term};

use super::merging::merged_by_snapshot;
use super::{LocalRegion, RegionConflict, RegionDirectory, ReplicaState};
use crate::core::format::command::Stamp;
use crate::core::format::region_error::RegionError;

/// Maximum number of sibling regions returned with `EpochNotMatch`.
const MAX_SIBLINGS: u64 = 32;

/// A local replica and the region metadata that a request was validated against.
#[derive(Debug, Clone)]
pub struct AdmittedRegion {
    /// The local replica.
    pub local: Arc<LocalRegion>,
    /// The region's metadata at the time of admission.
    pub region: Arc<Region>,
}

/// How to handle a Raft message for a replica that may not exist yet.
#[derive(Debug)]
pub enum PeerAdmission {
    /// The replica exists: deliver the message.
    Exists,
    /// Create this Raft group, then deliver the message. The group has no members and no data until
    /// it receives a snapshot.
    Create(Box<NewGroup>),
    /// A local region still covers the range and has yet to split. Buffer the message briefly or
    /// drop it; the sender retries.
    Hold,
    /// Drop the message.
    Refuse(RegionConflict),
}

impl RegionDirectory {
    /// Validates the store, region, peer, epoch and term in a request's context. As in TiKV, only
    /// the epoch's `version` is compared, because membership does not affect a range's contents.
    ///
    /// # Errors
    /// Returns a region error that tells the client which routing information to refresh.
    pub fn admit(&self, context: &Context) -> Result<AdmittedRegion, RegionError> {
        let (peer, store) = context.peer.map_or((0, 0), |peer| (peer.id, peer.store_id));
        if StoreId(store) != self.store {
            let requested = StoreId(store);
            return Err(RegionError::StoreNotMatch { requested, actual: self.store });
        }
        let id = RegionId(context.region_id);
        let local = self.get(id).ok_or(RegionError::RegionNotFound(id))?;
        if local.peer() != PeerId(peer) {
            let requested = PeerId(peer);
            return Err(RegionError::MismatchPeer { requested, actual: local.peer() });
        }
        let Some(region) = local.region().filter(|_| !local.view().is_quarantined()) else {
            return Err(unavailable_error(&local, context.replica_read || context.stale_read));
        };
        let version = context.region_epoch.map_or(0, |epoch| epoch.version);
        if version > region.epoch.version && !local.view().is_leader() {
            // After `EpochNotMatch`, clients would wait for this replica, which may be cut off.
            return Err(RegionError::NotLeader { region: id, leader: local.leader() });
        }
        if version != region.epoch.version {
            return Err(self.epoch_not_match(&region, version));
        }
        if context.term != 0 && local.view().term().0 > context.term.saturating_add(1) {
            return Err(RegionError::StaleCommand);
        }
        Ok(AdmittedRegion { local, region })
    }

    /// Builds `EpochNotMatch` for a request at `version`: the current region, then the local
    /// regions split off since, nearest first. A split keeps the right end under the old id and
    /// raises the version by one per child, so these are the regions directly to its left.
    pub fn epoch_not_match(&self, region: &Arc<Region>, version: u64) -> RegionError {
        let mut current = vec![Arc::clone(region)];
        let max_siblings = region.epoch.version.saturating_sub(version).min(MAX_SIBLINGS);
        let index = self.index.read();
        let mut start = region.range.start.clone();
        for (_, local) in index.ranges.range::<Bytes, _>(..&region.range.start).rev() {
            let state = local.state();
            let Some(sibling) = state.region() else { break };
            if current.len() as u64 > max_siblings || sibling.range.end != start {
                break;
            }
            start = sibling.range.start.clone();
            current.push(Arc::clone(sibling));
        }
        RegionError::EpochNotMatch { current }
    }

    /// Decides how to handle a message for peer `to` of `region`: deliver it, create an
    /// uninitialized replica, buffer it or drop it. Callable from any thread.
    pub fn admit_peer(&self, region: &Region, to: PeerId) -> PeerAdmission {
        let mut index = self.index.write();
        if let Some(peer) = index.removed_peer(region.id).filter(|peer| to <= *peer) {
            let peer = peer.max(to);
            return PeerAdmission::Refuse(RegionConflict::Removed { region: region.id, peer });
        }
        if let Some(local) = self.get(region.id) {
            if local.peer() == to {
                return PeerAdmission::Exists;
            }
            let (region, actual) = (region.id, local.peer());
            return PeerAdmission::Refuse(RegionConflict::OtherPeer {
                region,
                actual,
                requested: to,
            });
        }
        if region.peer_on(self.store).is_none_or(|peer| peer.id != to) {
            return PeerAdmission::Refuse(RegionConflict::NotMember {
                region: region.id,
                peer: to,
            });
        }
        if index.check_free(region).is_err() {
            return PeerAdmission::Hold;
        }
        let view = GroupView::new(region.id, to);
        let state = ReplicaState::Uninitialized { since: region.epoch };
        let local = LocalRegion::new(Arc::clone(&view), state, &self.changed);
        index.uninitialized.insert(region.id, Arc::clone(&local));
        self.shard(region.id).write().insert(region.id, local);
        PeerAdmission::Create(Box::new(NewGroup {
            group: region.id,
            peer: to,
            members: Vec::new(),
            applied: (LogIndex(0), Term(0)),
            view,
            campaign: false,
        }))
    }

    /// Checks whether peer `to` may receive a snapshot of `region`. If so, reserves its range
    /// until the replica is removed or reaches the snapshot's epoch version. Local replicas of
    /// `merged_regions`, which were merged into `region`, do not count as conflicts.
    ///
    /// # Errors
    /// Returns the conflict, to be passed to the sender, which retries.
    pub fn admit_snapshot(
        &self,
        region: Arc<Region>,
        merged_regions: &[RegionId],
        to: PeerId,
    ) -> Result<(), RegionConflict> {
        let mut index = self.index.write();
        let Some(local) = self.get(region.id) else {
            return Err(match index.tombstones.get(&region.id) {
                Some(_) => RegionConflict::Removed { region: region.id, peer: to },
                None => RegionConflict::NotMember { region: region.id, peer: to },
            });
        };
        if local.peer() != to {
            let (region, actual) = (region.id, local.peer());
            return Err(RegionConflict::OtherPeer { region, actual, requested: to });
        }
        let replaced = index.check_snapshot(&local, &region, merged_regions)?;
        // Reject the snapshot if a replica that it replaces is applying entries: a split among them
        // would create a region inside the snapshot's range.
        let mut paused = Vec::with_capacity(replaced.len());
        for other in &replaced {
            let conflict = RegionConflict::Overlap { region: region.id, other: other.id() };
            paused.push(other.apply_lock.try_lock().ok_or(conflict)?);
        }
        index.reservations.reserve(&local, &region, replaced.iter().map(|it| it.id()).collect())?;
        // Stop the merged replicas from applying entries, so that their ranges stay fixed.
        for other in &replaced {
            if let Some(old) = other.state().region() {
                other.mark_merged(merged_by_snapshot(&region, old));
            }
        }
        match &*local.state() {
            ReplicaState::Uninitialized { .. } => {
                local.set(ReplicaState::Uninitialized { since: region.epoch });
            }
            ReplicaState::Serving(_)
            | ReplicaState::Merging(..)
            | ReplicaState::Installing(_)
            | ReplicaState::Removing(_)
            | ReplicaState::Tombstone => {}
        }
        Ok(())
    }
}

/// Returns the error for a replica that cannot serve: it redirects leader requests to the leader
/// and replica reads to another replica.
fn unavailable_error(local: &LocalRegion, any_replica: bool) -> RegionError {
    let region = local.id();
    match &*local.state() {
        ReplicaState::Removing(_) | ReplicaState::Tombstone => {
            return RegionError::RegionNotFound(region);
        }
        // A follower that is cut off never learns how the merge has ended.
        ReplicaState::Merging(..) if local.view().unresponsive_since().is_some() => {
            return RegionError::NotLeader { region, leader: None };
        }
        ReplicaState::Merging(..) => return RegionError::Merging(region),
        ReplicaState::Uninitialized { .. }
        | ReplicaState::Installing(_)
        | ReplicaState::Serving(_) => {}
    }
    if local.view().is_quarantined() && local.view().is_leader() {
        return RegionError::Busy("the leader's replica of this region is damaged");
    }
    match local.leader() {
        Some(leader) if !any_replica => RegionError::NotLeader { region, leader: Some(leader) },
        Some(_) | None => RegionError::NotInitialized(region),
    }
}

impl AdmittedRegion {
    /// Checks that the local replica is the leader.
    ///
    /// # Errors
    /// Returns [`RegionError::NotLeader`], with the leader if known, or [`RegionError::NoQuorum`]
    /// if the region has lost its quorum.
    pub fn check_leader(&self) -> Result<(), RegionError> {
        let view = self.local.view();
        if view.is_leader() {
            return Ok(());
        }
        Err(match view.lost_quorum() {
            Some(lost) => RegionError::no_quorum(self.region.id, &lost),
            None => self.not_leader(self.leader()),
        })
    }
    /// Returns the region's leader, if known.
    pub fn leader(&self) -> Option<Peer> {
        self.region.peer(self.local.view().leader()?).copied()
    }
    /// Returns the error that redirects the client to `leader`.
    pub fn not_leader(&self, leader: Option<Peer>) -> RegionError {
        RegionError::NotLeader { region: self.region.id, leader }
    }
    /// Checks that the region contains `key`.
    ///
    /// # Errors
    /// [`RegionError::KeyNotInRegion`].
    pub fn check_key(&self, key: &[u8]) -> Result<(), RegionError> {
        if self.region.range.contains(key) { Ok(()) } else { Err(self.key_not_in_region(key)) }
    }
    /// Checks that the region contains all of `keys`.
    ///
    /// # Errors
    /// [`RegionError::KeyNotInRegion`] for the first key outside the region.
    pub fn check_keys<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<(), RegionError> {
        keys.into_iter().try_for_each(|key| self.check_key(key))
    }
    /// Checks that the region contains `[start, end)`; an empty `end` is unbounded.
    ///
    /// # Errors
    /// [`RegionError::KeyNotInRegion`] for the bound outside the region.
    pub fn check_range(&self, start: &[u8], end: &[u8]) -> Result<(), RegionError> {
        check_range(&self.region, start, end)
    }
    /// Returns the epoch and time to attach to a command that was validated against this region.
    pub fn stamp(&self, time_ms: u64) -> Stamp {
        Stamp::of(&self.region, time_ms)
    }
    /// Returns true if the replica still serves the region with the same metadata as at admission,
    /// and is not quarantined.
    pub fn is_unchanged(&self) -> bool {
        self.local.is_serving(&self.region)
    }
    pub(in crate::core) fn key_not_in_region(&self, key: &[u8]) -> RegionError {
        key_not_in_region(&self.region, key)
    }
}

pub(in crate::core) fn key_not_in_region(region: &Arc<Region>, key: &[u8]) -> RegionError {
    RegionError::KeyNotInRegion { key: Bytes::copy_from_slice(key), region: Arc::clone(region) }
}

pub(in crate::core) fn check_range(
    region: &Arc<Region>,
    start: &[u8],
    end: &[u8],
) -> Result<(), RegionError> {
    let range = &region.range;
    if !range.contains(start) {
        return Err(key_not_in_region(region, start));
    }
    let inside = range.end.is_empty() || (!end.is_empty() && end <= range.end.as_ref());
    if inside { Ok(()) } else { Err(key_not_in_region(region, end)) }
}
