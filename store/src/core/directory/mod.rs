//! Which regions this store has, by id and by key.
//!
//! Network threads look a region up by id on every request: one short read lock of one of
//! sixty-four maps, then no lock at all. The order by key changes only where regions are created,
//! split, installed or removed. Only the applier does that, on one thread, except that any thread
//! may [`RegionDirectory::admit_peer`] a replica that has no data yet.
//!
//! Invariants: regions with data are disjoint; a region's epoch only grows; the id of a removed
//! replica is remembered for good, so that a late message cannot create it again.

mod admit;
mod index;
mod local;
mod merging;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::RwLock;
use quorate_consensus::hash::FixedState;
use quorate_consensus::multi_raft::{GroupMember, NewGroup};
use quorate_consensus::view::GroupView;
use quorate_proto::limits::SizeLimits;
use quorate_proto::{LogIndex, PeerId, Region, RegionId, StoreId, Term};
use thiserror::Error;

pub use self::admit::{Admitted, PeerAdmission};
pub(super) use self::admit::{check_range, outside};
use self::index::{RegionIndex, up_to};
pub(super) use self::local::RegionWrites;
pub use self::local::{LocalRegion, LocalRegionStats, ReplicaState};
use self::merging::named_gone;
pub use self::merging::{Gone, PendingMerge};

/// Maps by id: enough that network threads rarely meet.
const MAPS: usize = 64;

/// All regions of a store.
#[derive(Debug)]
pub struct RegionDirectory {
    store: StoreId,
    by_id: Vec<RwLock<HashMap<RegionId, Arc<LocalRegion>, FixedState>>>,
    order: RwLock<RegionIndex>,
    version: AtomicU32,
    cluster_id: AtomicU64,
    /// Keys that were removed here since the start because their time was over.
    pub(crate) expired_keys: AtomicU64,
}

/// What is remembered of a removed replica.
#[derive(Debug)]
pub(super) struct Tombstone {
    pub(super) peer: PeerId,
    /// Where the whole region is gone.
    pub(super) gone: Option<Gone>,
}

/// A replica whose place a snapshot takes, what it was, and what is remembered of it.
pub(super) type Replaced = (Arc<LocalRegion>, Arc<Region>, Gone);

/// Why a region cannot be merged.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Conflict {
    /// Another region has a part of its range.
    #[error("{region} overlaps {other} on this store: wait until {other} has split")]
    Overlap {
        /// The refused one.
        region: RegionId,
        /// The one in its way.
        other: RegionId,
    },
    /// The replica was removed from this store.
    #[error("{peer} of {region} was removed from this store for good")]
    Removed {
        /// The region.
        region: RegionId,
        /// The replica.
        peer: PeerId,
    },
    /// Another replica of the region is here.
    #[error("{region} is {actual} on this store, not {asked}")]
    OtherPeer {
        /// The region.
        region: RegionId,
        /// The replica here.
        actual: PeerId,
        /// The refused one.
        asked: PeerId,
    },
    /// The description does not name this store, or another replica on it.
    #[error("{peer} is not in the peer list of {region} for this store")]
    NotMember {
        /// The region.
        region: RegionId,
        /// The replica.
        peer: PeerId,
    },
    /// The description is older than what is here.
    #[error("{region} is newer on this store than the description received")]
    Stale {
        /// The region.
        region: RegionId,
    },
    /// The region is here already, as something else.
    #[error("{region} is on this store already, with another range, epoch or peer list")]
    Exists {
        /// The region.
        region: RegionId,
    },
}

impl RegionDirectory {
    /// The empty directory of a store.
    pub fn new(store: StoreId) -> Self {
        let by_id = (0..MAPS).map(|_| RwLock::default()).collect();
        Self {
            store,
            by_id,
            order: RwLock::default(),
            version: 0.into(),
            cluster_id: 0.into(),
            expired_keys: 0.into(),
        }
    }
    /// Placement says which `cluster_version` holds.
    pub fn learn_version(&self, version: u32) {
        self.version.store(version, Ordering::Relaxed);
    }
    /// Which one holds; 0: placement has not said yet.
    pub fn version(&self) -> u32 {
        self.version.load(Ordering::Relaxed)
    }
    /// Sets the id of the store's cluster.
    pub fn learn_cluster_id(&self, id: u64) {
        self.cluster_id.store(id, Ordering::Relaxed);
    }
    /// The id of the store's cluster; 0 if it is not known.
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Relaxed)
    }
    /// Checks the cluster id of a request; 0 matches any cluster.
    ///
    /// # Errors
    /// The request is for another cluster.
    pub fn check_cluster(&self, asked: u64) -> Result<(), String> {
        let own = self.cluster_id();
        if asked == 0 || asked == own {
            return Ok(());
        }
        Err(format!("the request is for cluster {asked}, but this store is in cluster {own}"))
    }
    /// How large what is written may be: what every store takes, as far as is known here.
    pub fn bounds(&self) -> SizeLimits {
        SizeLimits::of(self.version())
    }
    /// The store.
    pub fn store(&self) -> StoreId {
        self.store
    }
    /// The region with that id, with or without data.
    pub fn get(&self, region: RegionId) -> Option<Arc<LocalRegion>> {
        self.map(region).read().get(&region).cloned()
    }
    /// The region with data whose range has the key.
    pub fn find(&self, key: &[u8]) -> Option<Arc<LocalRegion>> {
        let order = self.order.read();
        let (_, local) = order.ranges.range::<[u8], _>(up_to(key)).next_back()?;
        let inside = local.state().region().is_some_and(|region| region.range.contains(key));
        inside.then(|| Arc::clone(local))
    }
    /// All regions with data, by start key.
    pub fn all(&self) -> Vec<Arc<LocalRegion>> {
        self.order.read().ranges.values().cloned().collect()
    }
    /// All replicas that are here, with or without data.
    pub fn hosted(&self) -> Vec<Arc<LocalRegion>> {
        let order = self.order.read();
        order.ranges.values().chain(order.waiting.values()).cloned().collect()
    }
    /// How many regions have data.
    pub fn len(&self) -> usize {
        self.order.read().ranges.len()
    }
    /// True without regions.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn map(&self, region: RegionId) -> &RwLock<HashMap<RegionId, Arc<LocalRegion>, FixedState>> {
        &self.by_id[region.0 as usize % MAPS]
    }

    /// Whether no region with data is in the way of this one.
    pub(super) fn check_free(&self, region: &Region) -> Result<(), Conflict> {
        self.order.read().check_free(region)
    }

    /// Takes in a region with data: found at start, or one of the first.
    pub(super) fn insert(
        &self,
        peer: PeerId,
        state: ReplicaState,
    ) -> Result<Arc<LocalRegion>, Conflict> {
        let region = state.region().cloned().expect("what is inserted has a region");
        let mut order = self.order.write();
        order.check_free(&region)?;
        if self.get(region.id).is_some() {
            return Err(Conflict::Exists { region: region.id });
        }
        let local = LocalRegion::new(region.id, peer, GroupView::new(region.id, peer), state);
        order.place(&local, &region);
        self.map(region.id).write().insert(region.id, Arc::clone(&local));
        Ok(local)
    }

    /// Remembers a removed replica found at start.
    pub(super) fn insert_tombstone(&self, region: RegionId, peer: PeerId, gone: Option<Gone>) {
        self.order.write().tombstones.insert(region, Tombstone { peer, gone });
    }

    /// The last removed replica of a region.
    pub(super) fn tombstone(&self, region: RegionId) -> Option<PeerId> {
        self.order.read().removed(region)
    }

    /// Puts a split into effect whose state is written. `children` are ascending; those that
    /// waited for a snapshot keep their view. Returns them.
    pub(super) fn split(
        &self,
        parent: &Arc<LocalRegion>,
        rest: Arc<Region>,
        children: Vec<(Arc<Region>, PeerId)>,
    ) -> Vec<Arc<LocalRegion>> {
        let mut order = self.order.write();
        let old = parent.region().expect("a region that splits has data");
        let share = parent.stats().share(children.len() as u64 + 1);
        order.ranges.remove(&old.range.start);
        // Narrow the parent first: a lookup by id never finds two regions with one key.
        parent.set(ReplicaState::Serving(Arc::clone(&rest)));
        parent.stats().estimate(share);
        order.place(parent, &rest);
        let mut created = Vec::with_capacity(children.len());
        let quarantined = parent.view().is_quarantined();
        for (region, peer) in children {
            let serving = ReplicaState::Serving(Arc::clone(&region));
            let local = match order.waiting.remove(&region.id) {
                Some(local) => {
                    local.view().set_quarantined(quarantined);
                    local.set(serving);
                    local
                }
                None => {
                    let view = GroupView::new(region.id, peer);
                    view.set_quarantined(quarantined);
                    let local = LocalRegion::new(region.id, peer, view, serving);
                    self.map(region.id).write().insert(region.id, Arc::clone(&local));
                    local
                }
            };
            local.stats().estimate(share);
            order.place(&local, &region);
            created.push(local);
        }
        created
    }

    /// Marks a region as being replaced by a snapshot of `region`. Returns the replicas whose place
    /// it takes, with what they were; they are gone.
    pub(super) fn begin_install(
        &self,
        local: &Arc<LocalRegion>,
        region: &Arc<Region>,
        merged_regions: &[RegionId],
    ) -> Result<Vec<Replaced>, Conflict> {
        let mut order = self.order.write();
        let needless = order.check_snapshot(local, region, merged_regions)?;
        let mut replaced = Vec::with_capacity(needless.len());
        for other in needless {
            let Some(old) = other.state().region().cloned() else { continue };
            order.ranges.remove(&old.range.start);
            let gone = other.known_gone().unwrap_or_else(|| named_gone(region, &old));
            self.bury(&mut order, &other, Some(gone.clone()));
            replaced.push((other, old, gone));
        }
        if let Some(old) = local.state().region() {
            order.ranges.remove(&old.range.start);
        }
        order.waiting.remove(&region.id);
        local.set(ReplicaState::Installing(Arc::clone(region)));
        order.place(local, region);
        Ok(replaced)
    }

    /// Puts a change of peers into effect whose state is written. Where the local replica is not
    /// among them, it serves no more.
    pub(super) fn change_peers(&self, local: &LocalRegion, region: Arc<Region>) {
        let _order = self.order.write();
        local.set(match region.peer(local.peer()) {
            Some(_) => ReplicaState::Serving(region),
            None => ReplicaState::Removing(region),
        });
    }

    /// Ends the service of a region whose data is about to go. Until [`RegionDirectory::remove`],
    /// its id and its range stay taken.
    pub(super) fn retire(&self, local: &LocalRegion) {
        let _order = self.order.write();
        let state = local.state();
        local.set(match state.region() {
            Some(region) => ReplicaState::Removing(Arc::clone(region)),
            None => ReplicaState::Tombstone,
        });
    }

    /// Forgets a region but for its id.
    pub(super) fn remove(&self, local: &Arc<LocalRegion>) {
        let mut order = self.order.write();
        if let Some(old) = local.state().region() {
            order.ranges.remove(&old.range.start);
        }
        self.bury(&mut order, local, local.known_gone());
    }
}

/// The members of a region's group.
pub(crate) fn members(region: &Region) -> Vec<GroupMember> {
    let member = |peer: &quorate_proto::Peer| GroupMember {
        peer: peer.id,
        node: peer.store.into(),
        role: peer.role,
    };
    region.peers.iter().map(member).collect()
}

/// The group of a local region.
pub(super) fn new_group(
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
