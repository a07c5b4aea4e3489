//! The regions on this store, indexed by id and by key.
//!
//! Network threads look up a region by id for every request, which takes one short read lock on one
//! of 64 shards. The key index changes only when regions are created, split, merged, installed or
//! removed. Only the applier does that, under its mutex, except that any thread may add an
//! uninitialized replica with [`RegionDirectory::admit_peer`].
//!
//! Invariants: initialized regions are disjoint; a region's epoch only increases; the id of a
//! removed replica is remembered permanently, so that a late message cannot recreate it.

mod checks;
mod index;
mod local;
mod merging;
mod reservations;
mod visits;

use std::collections::HashMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use quorate_consensus::api::NewGroup;
use quorate_consensus::changed::ChangedGroups;
use quorate_consensus::members::GroupMember;
use quorate_consensus::view::GroupView;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::{LogIndex, PeerId, Region, RegionId, StoreId, Term};
use rustc_hash::FxBuildHasher;
use thiserror::Error;

pub use self::checks::{AdmittedRegion, PeerAdmission};
pub(in crate::core) use self::checks::{check_range, key_not_in_region};
use self::index::{RegionIndex, bounds_through};
pub use self::local::{LocalRegion, LocalRegionStats, ReplicaState};
use self::merging::merged_by_snapshot;
pub use self::merging::{MergedRegion, PendingMerge};
use self::visits::Visits;
pub(crate) use self::visits::{Visit, Visitor};
use super::disputes::Disputes;
use super::quotas::Quotas;
use super::size::RegionSize;

/// Number of shards of the id map, enough to make contention between network threads rare.
const SHARDS: usize = 64;

/// All regions of a store.
#[derive(Debug)]
pub struct RegionDirectory {
    store: StoreId,
    by_id: Vec<RwLock<HashMap<RegionId, Arc<LocalRegion>, FxBuildHasher>>>,
    index: RwLock<RegionIndex>,
    changed: Arc<ChangedGroups>,
    /// Locked before `index`.
    visits: Mutex<Visits>,
    /// The cluster version. A store serves only once it has recorded the floor.
    version: AtomicU32,
    cluster_id: AtomicU64,
    disputes: Disputes,
    quotas: Quotas,
    /// Number of expired keys removed since process start.
    pub(crate) expired_keys: AtomicU64,
}

/// The record of a removed replica.
#[derive(Debug)]
pub(in crate::core) struct Tombstone {
    pub(in crate::core) peer: PeerId,
    /// Set if the region itself was merged away.
    pub(in crate::core) merged: Option<MergedRegion>,
}

/// A replica that a snapshot replaces, with its old metadata and its merge record.
pub(in crate::core) type ReplacedReplica = (Arc<LocalRegion>, Arc<Region>, MergedRegion);

/// The reason why a replica or snapshot cannot be accepted on this store.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RegionConflict {
    /// Another local region overlaps the range.
    #[error("{region} overlaps {other} on this store: wait until {other} has split")]
    Overlap {
        /// The rejected region.
        region: RegionId,
        /// The local region that it overlaps.
        other: RegionId,
    },
    /// The replica was removed from this store.
    #[error("{peer} of {region} was permanently removed from this store")]
    Removed {
        /// The region that the peer belonged to.
        region: RegionId,
        /// The removed peer.
        peer: PeerId,
    },
    /// Another replica of the region is here.
    #[error("the peer of {region} on this store is {actual}, not {requested}")]
    OtherPeer {
        /// The region that both peers belong to.
        region: RegionId,
        /// The local peer.
        actual: PeerId,
        /// The rejected peer.
        requested: PeerId,
    },
    /// The region's metadata has no peer on this store, or a different one.
    #[error("{peer} is not in the peer list of {region} for this store")]
    NotMember {
        /// The region whose peer list was checked.
        region: RegionId,
        /// The rejected peer.
        peer: PeerId,
    },
    /// The received metadata is older than the local one.
    #[error("received stale metadata of {region}: this store has a newer epoch")]
    Stale {
        /// The region that the metadata describes.
        region: RegionId,
    },
    /// The region already exists with different metadata.
    #[error("{region} is on this store already, with another range, epoch or peer list")]
    Exists {
        /// The region that already exists.
        region: RegionId,
    },
}

impl RegionDirectory {
    /// Creates an empty directory for `store`.
    pub fn new(store: StoreId) -> Self {
        let by_id = (0..SHARDS).map(|_| RwLock::default()).collect();
        Self {
            store,
            by_id,
            index: RwLock::default(),
            changed: Arc::default(),
            visits: Mutex::default(),
            version: FLOOR_VERSION.into(),
            cluster_id: 0.into(),
            disputes: Disputes::default(),
            quotas: Quotas::default(),
            expired_keys: 0.into(),
        }
    }
    /// Returns the quotas that this store enforces.
    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }
    /// Sets the cluster version to the one that the store has recorded. It never falls.
    pub fn set_cluster_version(&self, version: u32) {
        self.version.fetch_max(version, Ordering::Relaxed);
    }
    /// Returns the cluster version, which is at least [`FLOOR_VERSION`].
    pub fn version(&self) -> u32 {
        self.version.load(Ordering::Relaxed)
    }
    /// Sets the id of the store's cluster.
    pub fn set_cluster_id(&self, id: u64) {
        self.cluster_id.store(id, Ordering::Relaxed);
    }
    /// Returns the id of the store's cluster, or 0 if it is not known.
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Relaxed)
    }
    /// Checks the cluster id of a request; 0 matches any cluster.
    ///
    /// # Errors
    /// The request is for another cluster.
    pub fn check_cluster(&self, requested: u64) -> Result<(), String> {
        let own = self.cluster_id();
        if requested == 0 || requested == own {
            return Ok(());
        }
        Err(format!("the request is for cluster {requested}, but this store is in cluster {own}"))
    }
    /// Returns the disputed keys that this store knows.
    pub fn disputes(&self) -> &Disputes {
        &self.disputes
    }
    /// Returns the id of this store.
    pub fn store(&self) -> StoreId {
        self.store
    }
    /// Returns the replica of `region`, initialized or not.
    pub fn get(&self, region: RegionId) -> Option<Arc<LocalRegion>> {
        self.shard(region).read().get(&region).cloned()
    }
    /// Returns the initialized region that contains `key`.
    pub fn find(&self, key: &[u8]) -> Option<Arc<LocalRegion>> {
        let index = self.index.read();
        let (_, local) = index.ranges.range::<[u8], _>(bounds_through(key)).next_back()?;
        let inside = local.state().region().is_some_and(|region| region.range.contains(key));
        inside.then(|| Arc::clone(local))
    }
    /// Returns the initialized region that contains the keys just below `end`, which is unbounded if
    /// empty.
    pub fn find_below(&self, end: &[u8]) -> Option<Arc<LocalRegion>> {
        let index = self.index.read();
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
        let (_, local) = index.ranges.range::<[u8], _>((Bound::Unbounded, upper)).next_back()?;
        let last = local.state().region()?.range.end.clone();
        (last.is_empty() || (!end.is_empty() && end <= &last[..])).then(|| Arc::clone(local))
    }
    /// Returns all initialized regions, ordered by start key.
    pub fn all(&self) -> Vec<Arc<LocalRegion>> {
        self.index.read().ranges.values().cloned().collect()
    }
    /// Returns all local replicas, initialized or not.
    pub fn hosted(&self) -> Vec<Arc<LocalRegion>> {
        let index = self.index.read();
        index.ranges.values().chain(index.uninitialized.values()).cloned().collect()
    }
    /// Marks all local replicas as replaceable. The lock keeps a split from passing on an old mark.
    pub(crate) fn clear_irreplaceable(&self) {
        let index = self.index.read();
        for local in index.ranges.values().chain(index.uninitialized.values()) {
            local.view().set_irreplaceable(false);
        }
    }
    /// Returns the number of initialized regions.
    pub fn len(&self) -> usize {
        self.index.read().ranges.len()
    }
    /// Returns true if there are no initialized regions.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn shard(
        &self,
        region: RegionId,
    ) -> &RwLock<HashMap<RegionId, Arc<LocalRegion>, FxBuildHasher>> {
        &self.by_id[region.0 as usize % SHARDS]
    }

    /// Checks that no other initialized region overlaps `region`.
    pub(in crate::core) fn check_free(&self, region: &Region) -> Result<(), RegionConflict> {
        self.index.read().check_free(region)
    }

    /// Inserts an initialized region at startup or bootstrap.
    pub(in crate::core) fn insert(
        &self,
        peer: PeerId,
        state: ReplicaState,
    ) -> Result<Arc<LocalRegion>, RegionConflict> {
        let region = state.region().cloned().expect("only initialized replicas are inserted");
        let mut index = self.index.write();
        index.check_free(&region)?;
        if self.get(region.id).is_some() {
            return Err(RegionConflict::Exists { region: region.id });
        }
        let local = LocalRegion::new(GroupView::new(region.id, peer), state, &self.changed);
        index.insert(&local, &region);
        self.shard(region.id).write().insert(region.id, Arc::clone(&local));
        Ok(local)
    }

    /// Inserts a tombstone loaded at startup.
    pub(in crate::core) fn insert_tombstone(
        &self,
        region: RegionId,
        peer: PeerId,
        merged: Option<MergedRegion>,
    ) {
        self.index.write().tombstones.insert(region, Tombstone { peer, merged });
    }

    /// Returns the most recently removed peer of `region`.
    pub(in crate::core) fn tombstone(&self, region: RegionId) -> Option<PeerId> {
        self.index.read().removed_peer(region)
    }

    /// Records a split after it is written to the engine, and returns the new replicas. `children`
    /// are in key order; those that already exist uninitialized keep their `GroupView`.
    pub(in crate::core) fn split(
        &self,
        parent: &Arc<LocalRegion>,
        parent_region: Arc<Region>,
        children: Vec<(Arc<Region>, PeerId)>,
    ) -> Vec<Arc<LocalRegion>> {
        let mut index = self.index.write();
        let old = parent.region().expect("a region that splits has data");
        let (whole, parts) = (parent.size().read().size, children.len() as u64 + 1);
        let share = Some(RegionSize { bytes: whole.bytes / parts, keys: whole.keys / parts });
        index.ranges.remove(&old.range.start);
        // Shrink the parent first, so that lookups by id never find two overlapping regions.
        parent.set(ReplicaState::Serving(Arc::clone(&parent_region)));
        parent.size().discard(share);
        index.insert(parent, &parent_region);
        let mut created = Vec::with_capacity(children.len());
        let quarantined = parent.view().is_quarantined();
        for (region, peer) in children {
            let serving = ReplicaState::Serving(Arc::clone(&region));
            let local = match index.uninitialized.remove(&region.id) {
                Some(local) => {
                    local.view().set_quarantined(quarantined);
                    local.set(serving);
                    local
                }
                None => {
                    let view = GroupView::new(region.id, peer);
                    view.set_quarantined(quarantined);
                    let local = LocalRegion::new(view, serving, &self.changed);
                    self.shard(region.id).write().insert(region.id, Arc::clone(&local));
                    local
                }
            };
            local.view().set_irreplaceable(parent.view().is_disputed());
            if parent.view().is_irreplaceable() {
                local.view().presume_irreplaceable();
            }
            local.size().discard(share);
            index.insert(&local, &region);
            created.push(local);
        }
        created
    }

    /// Marks a replica as installing a snapshot of `region`. Replaces the replicas that the
    /// snapshot makes obsolete with tombstones, and returns them.
    pub(in crate::core) fn begin_install(
        &self,
        local: &Arc<LocalRegion>,
        region: &Arc<Region>,
        merged_regions: &[RegionId],
    ) -> Result<Vec<ReplacedReplica>, RegionConflict> {
        let mut index = self.index.write();
        // Include the merged regions that were found when the snapshot reserved its range. If A was
        // merged into B and B into this region, A is identified as obsolete through B's local
        // replica, which may have been destroyed since the reservation.
        let merged_regions = [merged_regions, index.reservations.replaced_by(region)].concat();
        let obsolete = index.check_snapshot(local, region, &merged_regions)?;
        let mut replaced = Vec::with_capacity(obsolete.len());
        for other in obsolete {
            let Some(old) = other.state().region().cloned() else { continue };
            index.ranges.remove(&old.range.start);
            let merged = other.known_merged().unwrap_or_else(|| merged_by_snapshot(region, &old));
            self.add_tombstone(&mut index, &other, Some(merged.clone()));
            replaced.push((other, old, merged));
        }
        if let Some(old) = local.state().region() {
            index.ranges.remove(&old.range.start);
        }
        index.uninitialized.remove(&region.id);
        local.set(ReplicaState::Installing(Arc::clone(region)));
        index.insert(local, region);
        Ok(replaced)
    }

    /// Records a membership change after it is written to the engine. A removed local replica stops
    /// serving.
    pub(in crate::core) fn change_peers(&self, local: &LocalRegion, region: Arc<Region>) {
        let _index_guard = self.index.write();
        local.set(match region.peer(local.peer()) {
            Some(_) => ReplicaState::Serving(region),
            None => ReplicaState::Removing(region),
        });
    }

    /// Stops serving a region whose data is about to be deleted. Its id and range stay reserved
    /// until [`RegionDirectory::remove`].
    pub(in crate::core) fn retire(&self, local: &LocalRegion) {
        let _index_guard = self.index.write();
        let state = local.state();
        local.set(match state.region() {
            Some(region) => ReplicaState::Removing(Arc::clone(region)),
            None => ReplicaState::Tombstone,
        });
    }

    /// Removes a region, leaving only its tombstone.
    pub(in crate::core) fn remove(&self, local: &Arc<LocalRegion>) {
        let mut index = self.index.write();
        if let Some(old) = local.state().region() {
            index.ranges.remove(&old.range.start);
        }
        self.add_tombstone(&mut index, local, local.known_merged());
    }
}

/// Returns the members of a region's Raft group.
pub(crate) fn members(region: &Region) -> Vec<GroupMember> {
    let member = |peer: &quorate_proto::Peer| GroupMember {
        peer: peer.id,
        node: peer.store.into(),
        role: peer.role,
    };
    region.peers.iter().map(member).collect()
}

/// Describes the Raft group of a local region.
pub(in crate::core) fn new_group(
    local: &LocalRegion,
    region: &Region,
    applied: (LogIndex, Term),
    campaign: bool,
) -> NewGroup {
    NewGroup {
        group: local.id(),
        peer: local.peer(),
        members: members(region),
        applied,
        view: Arc::clone(local.view()),
        campaign,
    }
}
