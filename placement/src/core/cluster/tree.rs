//! The region tree: maps each key to its region and leader, based on store reports.
//!
//! Reports come from many stores and may be late, duplicated or reordered. The invariants are:
//! * Regions are disjoint. The tree may have holes where an entry turned out to be stale.
//! * A region never goes back to an older epoch, nor, within an epoch, to an older term's leader.
//! * A region never replaces an overlapping one with the same or a higher epoch version. The
//!   version of the region that holds a key strictly increases, so the higher version is the newer
//!   one.
//!
//! All lookups take logarithmic time. The tree is copy-on-write: a clone takes constant time, and
//! only a change while the clone exists copies it.
//!
//! The tree also keeps the last configuration of **former** regions, whose keys now belong to other
//! regions. A replica may miss both its own removal and the merge of its region; then only
//! placement can tell its store to destroy it
//! (`docs/design/regions.md#missing-and-leftover-replicas`). Any newer configuration that lacks the
//! replica proves its removal, whatever happens to the region later.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::{
    Epoch, KeyRange, LogIndex, Peer, PeerId, Region, RegionId, Role, StoreId, Term, Tso,
};
use thiserror::Error;

pub use super::tree_index::StoreRegions;
use super::tree_index::{TreeIndex, Update};

/// Maximum number of former regions whose last configuration is kept. The one with the lowest id is
/// evicted.
pub const MAX_FORMER: usize = 16_384;

/// A region as last seen by the placement leader. It is persisted asynchronously.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedRegion {
    /// Range, epoch, peers.
    pub region: Region,
    /// The region's last known leader.
    pub leader: Option<Peer>,
    /// That leader's term.
    pub term: Term,
    /// Approximate size in bytes.
    pub bytes: u64,
    /// Approximate number of keys.
    pub keys: u64,
}

/// A region's size and load, as reported by its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionStats {
    /// Approximate size in bytes.
    pub bytes: u64,
    /// Approximate number of keys.
    pub keys: u64,
    /// Whether the leader has yet to measure the region. The size is then an earlier leader's, or
    /// a guess if the range is new.
    pub is_unmeasured: bool,
    /// Whether the region is too large, but nearly all of it belongs to its first key.
    pub cannot_split: bool,
    /// How far `bytes` may be from the exact size, which the last scan found.
    pub unconfirmed_bytes: u64,
    /// Approximate size of the newest versions of the keys that exist, if a quota covers them.
    pub live_bytes: u64,
    /// How far `live_bytes` may be from the exact size, or `None` if the leader has yet to measure
    /// it. It is then an earlier leader's, or 0 if the range is new.
    pub unconfirmed_live_bytes: Option<u64>,
    /// Its commit index.
    pub commit: LogIndex,
    /// No transaction that started at or before this timestamp has or can acquire a lock here.
    pub resolved_ts: Tso,
    /// The timestamp up to which its old versions have been garbage-collected.
    pub collected_ts: Tso,
}

/// The replication progress of a follower or learner, as reported by the region's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// The replica's peer id.
    pub peer: PeerId,
    /// The last index known to be durable on the replica.
    pub matched: LogIndex,
    /// Its last reported applied index; `None` if it runs a version that reports none.
    pub applied: Option<LogIndex>,
    /// The bytes sent and the total bytes of a snapshot in flight to it.
    pub snapshot_progress: Option<(u64, u64)>,
    /// While its snapshot is queued behind others, a counter that changes as that queue advances.
    pub queue_progress: u64,
    /// Time since the last contact with it or its process.
    pub silent_for: Duration,
    /// Whether broken links make it a worse leader than the current one.
    pub poorly_connected: bool,
}

/// The merge state of a source region that is frozen, which means it has applied `PrepareMerge`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedMerge {
    /// The target region.
    pub target: RegionId,
    /// The merge commits only at exactly this epoch of the target.
    pub target_epoch: Epoch,
    /// The index of the log entry that froze the source.
    pub frozen_index: LogIndex,
    /// Whether every replica, including learners, has durably stored the log up to that entry.
    pub replicated_to_all: bool,
}

/// Placement's knowledge of a region.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionStatus {
    /// Range, epoch, peers.
    pub region: Region,
    /// The last known leader, one of the peers.
    pub leader: Option<Peer>,
    /// That leader's term.
    pub term: Term,
    /// Peers that have not responded to the leader for a long time.
    pub down: Vec<PeerId>,
    /// Peers that are lagging or still receiving a snapshot.
    pub pending: Vec<PeerId>,
    /// The progress of the other replicas. Empty unless the region has a learner, a joint
    /// configuration, or a lagging or poorly connected replica.
    pub progress: Vec<ReplicaProgress>,
    /// The last index in the leader's log; 0 if not reported.
    pub last_index: LogIndex,
    /// Its merge state, if it is frozen for a merge.
    pub merging: Option<ReportedMerge>,
    /// Size and load.
    pub stats: RegionStats,
    /// Whether its leader has reported it to this placement leader, and has not since reported
    /// losing the leadership.
    pub leader_reported: bool,
}

impl RegionStatus {
    /// Creates the status from a region that a previous placement leader saved.
    pub fn from_saved(saved: SavedRegion) -> Self {
        let SavedRegion { region, leader, term, bytes, keys } = saved;
        let stats = RegionStats { bytes, keys, ..RegionStats::default() };
        Self {
            region,
            leader,
            term,
            down: Vec::new(),
            pending: Vec::new(),
            progress: Vec::new(),
            last_index: LogIndex(0),
            merging: None,
            stats,
            leader_reported: false,
        }
    }

    /// Returns the part that the next placement leader needs for routing.
    pub fn to_saved(&self) -> SavedRegion {
        SavedRegion {
            region: self.region.clone(),
            leader: self.leader,
            term: self.term,
            bytes: self.stats.bytes,
            keys: self.stats.keys,
        }
    }

    /// Returns whether this is the empty last region; see [`Region::is_sentinel`].
    pub fn is_sentinel(&self) -> bool {
        self.region.is_sentinel()
    }
    /// Returns whether stores refuse to merge this region: it is the sentinel (the empty last
    /// region), or starts at [`SENTINEL_START`], the boundary created at bootstrap.
    pub fn never_merges(&self) -> bool {
        self.is_sentinel() || self.region.range.start == SENTINEL_START
    }

    /// Returns whether the region is in a joint configuration.
    pub fn is_joint(&self) -> bool {
        self.region.peers.iter().any(|peer| match peer.role {
            Role::IncomingVoter | Role::DemotingVoter => true,
            Role::Voter | Role::Learner => false,
        })
    }

    /// Returns the store of the region's leader, if that leader has reported it.
    pub fn reported_leader(&self) -> Option<StoreId> {
        self.leader.filter(|_| self.leader_reported).map(|leader| leader.store)
    }

    /// Returns the number of voters, without those that a joint configuration adds or demotes.
    pub fn voter_count(&self) -> usize {
        self.region.peers.iter().filter(|peer| peer.role == Role::Voter).count()
    }

    /// Returns whether the last report shows nothing in progress: the region has a leader, has
    /// committed its whole log, and has no lagging replica or joint configuration. The health of
    /// such a region depends only on its stores. The sentinel is never steady.
    pub fn is_steady(&self) -> bool {
        self.reported_leader().is_some()
            && self.down.is_empty()
            && self.pending.is_empty()
            && self.progress.is_empty()
            && self.stats.commit >= self.last_index
            && !self.is_joint()
            && !self.is_sentinel()
    }

    /// Returns whether the replica on `store` would hand leadership back because of broken links.
    pub fn is_poorly_connected(&self, store: StoreId) -> bool {
        let mut poor = self.progress.iter().filter(|progress| progress.poorly_connected);
        poor.any(|progress| self.region.peer(progress.peer).is_some_and(|peer| peer.store == store))
    }

    /// Returns whether `store` has an up-to-date, well-connected voter that can take over
    /// leadership.
    pub fn can_lead_on(&self, store: StoreId) -> bool {
        self.region.peer_on(store).is_some_and(|peer| {
            peer.role == Role::Voter
                && !self.down.contains(&peer.id)
                && !self.pending.contains(&peer.id)
                && !self.is_poorly_connected(store)
        })
    }
}

/// The changes that a report made to the tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InsertResult {
    /// Whether the route changed: its range, epoch, leader or term.
    pub route_changed: bool,
    /// The regions that it replaced.
    pub evicted: Vec<RegionId>,
}

/// The reason why a report was rejected as stale.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum Stale {
    #[error("{0} already has a newer epoch")]
    Epoch(RegionId),
    #[error("{0} already has a leader in a newer term")]
    Term(RegionId),
    #[error("{region} overlaps {known}, whose epoch version is at least as new")]
    Overlap { region: RegionId, known: RegionId },
}

/// Returns the first key in `range` that no region covers. `regions` must be in key order.
pub fn first_hole<'a>(
    range: &KeyRange,
    regions: impl IntoIterator<Item = &'a Arc<RegionStatus>>,
) -> Option<Bytes> {
    range.first_hole(regions.into_iter().map(|info| &info.region.range))
}

/// The known regions, indexed by start key and by id.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RegionTree {
    by_start: Arc<BTreeMap<Bytes, RegionId>>,
    by_id: Arc<BTreeMap<RegionId, Arc<RegionStatus>>>,
    index: Arc<TreeIndex>,
    /// The last known state of regions that no longer exist.
    former: Arc<BTreeMap<RegionId, Arc<RegionStatus>>>,
}

impl RegionTree {
    /// Inserts a reported region, unless the report is stale.
    ///
    /// From a report with a newer epoch but an older term, the range and peers are accepted, but
    /// the leader is not.
    ///
    /// # Errors
    /// If the report is stale. No route changes in that case.
    pub fn insert(&mut self, mut info: RegionStatus) -> Result<InsertResult, Stale> {
        let id = info.region.id;
        let known = self.by_id.get(&id);
        let mut routes = true;
        if let Some(known) = known {
            if info.region.epoch.is_stale_against(known.region.epoch) {
                return Err(Stale::Epoch(id));
            }
            let same_epoch = info.region.epoch == known.region.epoch;
            if info.term < known.term {
                if same_epoch {
                    return Err(Stale::Term(id));
                }
                info.leader = known.leader.and_then(|leader| info.region.peer(leader.id).copied());
                info.term = known.term;
                info.leader_reported = known.leader_reported;
            } else if info.leader.is_none() && info.term == known.term {
                info.leader = known.leader.and_then(|leader| info.region.peer(leader.id).copied());
            }
            if info.stats.is_unmeasured && info.region.range == known.region.range {
                let RegionStats { bytes, keys, cannot_split, .. } = known.stats;
                info.stats = RegionStats { bytes, keys, cannot_split, ..info.stats };
            }
            if info.stats.unconfirmed_live_bytes.is_none()
                && info.region.range == known.region.range
            {
                info.stats.live_bytes = known.stats.live_bytes;
            }
            routes = !same_epoch || info.leader != known.leader || info.term != known.term;
            if same_epoch && info.region == known.region {
                self.replace(info);
                return Ok(InsertResult { route_changed: routes, evicted: Vec::new() });
            }
        }
        let others: Vec<&Region> = self
            .overlapping(&info.region.range)
            .map(|other| &other.region)
            .filter(|other| other.id != id)
            .collect();
        let newer = others.iter().find(|other| other.epoch.version >= info.region.epoch.version);
        if let Some(known) = newer.map(|newer| newer.id) {
            if !self.by_id.contains_key(&id) {
                self.retire(Arc::new(info));
            }
            return Err(Stale::Overlap { region: id, known });
        }
        let evicted: Vec<RegionId> = others.into_iter().map(|other| other.id).collect();
        for old in &evicted {
            if let Some(old) = self.remove(*old) {
                self.retire(old);
            }
        }
        self.remove(id);
        Arc::make_mut(&mut self.former).remove(&id);
        // If two regions held the same key, clients could write to either.
        let is_free = self.overlapping(&info.region.range).next().is_none();
        assert!(is_free, "{id} {} overlaps another region", info.region.range);
        self.add(info);
        Ok(InsertResult { route_changed: routes, evicted })
    }

    /// Inserts a leaderless region as reported by one of its replicas. Returns false and changes
    /// nothing if its id or any of its keys is known, since such a replica may be very stale.
    pub fn insert_leaderless(&mut self, info: RegionStatus) -> bool {
        let id = info.region.id;
        if self.by_id.contains_key(&id) || self.overlapping(&info.region.range).next().is_some() {
            return false;
        }
        self.add(info);
        true
    }

    fn add(&mut self, info: RegionStatus) {
        let id = info.region.id;
        Arc::make_mut(&mut self.index).update(&info, Update::Add);
        Arc::make_mut(&mut self.by_start).insert(info.region.range.start.clone(), id);
        Arc::make_mut(&mut self.by_id).insert(id, Arc::new(info));
    }

    /// Replaces the status of a known region whose range and peers are unchanged.
    fn replace(&mut self, mut info: RegionStatus) {
        if let Some(known) = Arc::make_mut(&mut self.by_id).get_mut(&info.region.id) {
            // Share the keys with the indexes instead of keeping the report's buffer alive.
            info.region.range = known.region.range.clone();
            Arc::make_mut(&mut self.index).replace(known, &info);
            *known = Arc::new(info);
        }
    }

    fn remove(&mut self, id: RegionId) -> Option<Arc<RegionStatus>> {
        let old = Arc::make_mut(&mut self.by_id).remove(&id)?;
        Arc::make_mut(&mut self.by_start).remove(&old.region.range.start);
        Arc::make_mut(&mut self.index).update(&old, Update::Remove);
        Some(old)
    }

    /// Keeps the last configuration of a region whose keys now belong to other regions.
    pub(crate) fn retire(&mut self, old: Arc<RegionStatus>) {
        let conf_ver = old.region.epoch.conf_ver;
        let known = self.former.get(&old.region.id);
        if known.is_none_or(|known| known.region.epoch.conf_ver < conf_ver) {
            Arc::make_mut(&mut self.former).insert(old.region.id, old);
        }
    }
    /// Returns the last known state of a region whose keys now belong to other regions.
    pub fn former(&self, id: RegionId) -> Option<&Arc<RegionStatus>> {
        self.former.get(&id)
    }
    /// Iterates over the former regions that had keys in `range` which no known region has now.
    pub fn former_in_holes<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = &'a Arc<RegionStatus>> {
        let all = (!self.covers(range)).then(|| self.former.values()).into_iter().flatten();
        all.filter(move |it| it.region.range.overlaps(range) && !self.covers(&it.region.range))
    }
    /// Evicts the former region with the lowest id if there are too many, and returns its id.
    pub fn evict_oldest_former(&mut self) -> Option<RegionId> {
        let surplus = self.former.len() > MAX_FORMER;
        surplus.then(|| Arc::make_mut(&mut self.former).pop_first()).flatten().map(|(id, _)| id)
    }
    /// Returns the region that contains `key`.
    pub fn find(&self, key: &[u8]) -> Option<&Arc<RegionStatus>> {
        let (_, id) =
            self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        self.by_id.get(id).filter(|info| info.region.range.contains(key))
    }

    /// Returns the left neighbour of the region that contains `key`.
    pub fn left_neighbour(&self, key: &[u8]) -> Option<&Arc<RegionStatus>> {
        let start = &self.find(key)?.region.range.start;
        let below = (Bound::Unbounded, Bound::Excluded(start.as_ref()));
        let (_, id) = self.by_start.range::<[u8], _>(below).next_back()?;
        self.by_id.get(id).filter(|info| info.region.range.end == *start)
    }

    /// Returns the region with this id.
    pub fn get(&self, id: RegionId) -> Option<&Arc<RegionStatus>> {
        self.by_id.get(&id)
    }

    /// Iterates lazily over the regions that overlap `range`, in key order.
    pub fn overlapping<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = &'a Arc<RegionStatus>> {
        let first = self.find(&range.start).map_or(&range.start, |info| &info.region.range.start);
        let from = (Bound::Included(first.as_ref()), Bound::Unbounded);
        self.by_start
            .range::<[u8], _>(from)
            .map_while(|(_, id)| self.by_id.get(id))
            .take_while(move |info| info.region.range.overlaps(range))
    }

    /// Returns whether known regions cover every key in `range`.
    pub fn covers(&self, range: &KeyRange) -> bool {
        first_hole(range, self.overlapping(range)).is_none()
    }

    /// Returns the bytes and the keys of all regions. Scans no regions.
    pub fn total_size(&self) -> (u64, u64) {
        (self.index.bytes, self.index.keys)
    }

    /// Iterates over the regions that are too large and cannot split.
    pub fn unsplittable(&self) -> impl Iterator<Item = &Arc<RegionStatus>> {
        self.index.unsplittable.keys().filter_map(|id| self.by_id.get(id))
    }

    /// Returns the key ranges that no region covers, in key order. Scans no regions.
    pub fn holes(&self) -> Vec<KeyRange> {
        let mut holes = Vec::new();
        let mut hole_start = self.find(b"").is_none().then(Bytes::new);
        for edge in &self.index.hole_boundaries {
            match hole_start.take() {
                Some(start) => holes.push(KeyRange { start, end: edge.clone() }),
                None => hole_start = Some(edge.clone()),
            }
        }
        holes.extend(hole_start.map(|start| KeyRange { start, end: Bytes::new() }));
        holes
    }

    /// Returns whether known regions cover the whole key space.
    pub fn is_complete(&self) -> bool {
        !self.is_empty() && self.index.hole_boundaries.is_empty()
    }

    /// Returns the sentinel (the empty last region), if it is known.
    pub fn sentinel(&self) -> Option<&Arc<RegionStatus>> {
        let (_, last) = self.by_start.last_key_value()?;
        self.get(*last).filter(|info| info.is_sentinel())
    }

    /// Iterates over the start keys of all regions except the sentinel, in key order.
    pub fn start_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.by_start.keys().take(self.len() - usize::from(self.sentinel().is_some()))
    }

    /// Iterates over the stores that have replicas, with their regions except the sentinel.
    pub fn stores(&self) -> impl Iterator<Item = (StoreId, &StoreRegions)> {
        self.index.stores.iter().map(|(id, regions)| (*id, regions))
    }

    /// Returns a store's regions except the sentinel; `None` if it has none.
    pub fn store(&self, store: StoreId) -> Option<&StoreRegions> {
        self.index.stores.get(&store)
    }

    /// Iterates over the regions with a replica on `store`, including the sentinel, in id order.
    pub fn hosted_by(&self, store: StoreId) -> impl Iterator<Item = &Arc<RegionStatus>> {
        let sentinel = self.sentinel().filter(|info| info.region.peer_on(store).is_some());
        let sentinel = sentinel.map(|info| info.region.id);
        let ids = self.store(store).map_or(&[][..], |regions| &regions.replicas);
        let (low, high) = ids.split_at(ids.partition_point(|id| Some(*id) < sentinel));
        let ids = low.iter().copied().chain(sentinel).chain(high.iter().copied());
        ids.filter_map(move |id| self.get(id))
    }

    /// Iterates over the regions that `store` has reported leading, including the sentinel.
    pub fn led_by(&self, store: StoreId) -> impl Iterator<Item = &Arc<RegionStatus>> {
        let sentinel = self.sentinel().filter(|info| info.reported_leader() == Some(store));
        let ids = self.store(store).map_or(&[][..], |regions| &regions.led_regions);
        ids.iter().filter_map(move |id| self.get(*id)).chain(sentinel)
    }

    /// Iterates over the regions that are not [steady](RegionStatus::is_steady), in id order.
    pub fn unsteady(&self) -> impl Iterator<Item = RegionId> {
        self.index.unsteady.iter().copied()
    }

    /// Iterates over those of them whose ids are greater than `id`.
    pub fn unsteady_after(&self, id: RegionId) -> impl Iterator<Item = RegionId> {
        self.index.unsteady.range((Bound::Excluded(id), Bound::Unbounded)).copied()
    }

    /// Returns the number of [steady](RegionStatus::is_steady) regions, by their number of voters.
    pub fn steady_by_voters(&self) -> &BTreeMap<usize, usize> {
        &self.index.steady_counts
    }

    /// Iterates over the distinct sets of stores that hold the voters of a region. Omits joint
    /// configurations.
    pub fn voter_layouts(&self) -> impl ExactSizeIterator<Item = &[StoreId]> {
        self.index.voter_layouts.keys().map(Vec::as_slice)
    }

    /// Iterates over all regions in id order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<RegionStatus>> {
        self.by_id.values()
    }

    /// Iterates over the regions with ids greater than `id`, in id order.
    pub fn iter_after(&self, id: RegionId) -> impl Iterator<Item = &Arc<RegionStatus>> {
        self.by_id.range((Bound::Excluded(id), Bound::Unbounded)).map(|(_, info)| info)
    }

    /// Iterates over the ids of those regions.
    pub fn ids_after(&self, id: RegionId) -> impl Iterator<Item = RegionId> {
        self.by_id.range((Bound::Excluded(id), Bound::Unbounded)).map(|(id, _)| *id)
    }

    /// Returns the timestamp up to which all regions have resolved their locks, if it exceeds
    /// `known`. Returns `None` if the tree has a hole.
    pub fn resolved_beyond(&self, known: Tso) -> Option<Tso> {
        if !self.is_complete() {
            return None;
        }
        let mut resolved = self.iter().map(|info| info.stats.resolved_ts);
        resolved.try_fold(Tso::MAX, |min, ts| (ts > known).then_some(min.min(ts)))
    }

    /// Returns the timestamp up to which all known regions are garbage-collected.
    pub fn min_collected_ts(&self) -> Tso {
        self.index.counts_by_gc_timestamp.keys().next().copied().unwrap_or_default()
    }

    /// Returns the number of regions.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether the tree has no regions.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Records that `store` no longer leads the region, until a report says otherwise. It remains
    /// the last known leader.
    pub fn clear_leader(&mut self, region: RegionId, store: StoreId) {
        if let Some(info) = self.get(region).filter(|info| info.reported_leader() == Some(store)) {
            let cleared = RegionStatus { leader_reported: false, ..info.as_ref().clone() };
            self.replace(cleared);
        }
    }
}
