//! The region tree: which region holds a key, and who leads it, from what stores report.
//!
//! Reports come from many stores, late, twice and out of order. The tree keeps these invariants:
//! * Its regions are disjoint. It may have holes, where what was known proved to be stale.
//! * Of one region it never goes back to an older epoch, and in one epoch never to the leader of
//!   an older term.
//! * A region never replaces one that overlaps it and has the same or a higher version: for any
//!   one key the version of its region strictly increases, so that one knows more.
//!
//! All lookups take logarithmic time; entries are shared, so that a view of the tree is cheap.
//!
//! Of regions that others have taken the place of, the last configuration stays known: a replica that
//! missed its removal and then the end of its region is in no other, and nobody else may be left who
//! could tell it so (`docs/adr/0041`). Once a configuration is known that is without a replica, it stays
//! true that the replica was removed, whatever became of the region.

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

use super::command::SavedRegion;

/// Regions that are gone, of which the last configuration stays known; of more, the oldest is forgotten.
pub const MAX_FORMER: usize = 16_384;

/// What a leader says of its region's size and load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionStats {
    /// Roughly its size, in bytes.
    pub bytes: u64,
    /// Roughly its number of keys.
    pub keys: u64,
    /// Bytes written since the last report.
    pub written_bytes: u64,
    /// Keys written since the last report.
    pub written_keys: u64,
    /// Keys read since the last report.
    pub read_keys: u64,
    /// Its commit index.
    pub commit: LogIndex,
    /// No transaction that began at it or before has a lock there, nor will one get any.
    pub resolved: Tso,
    /// Up to where its old versions are removed.
    pub collected: Tso,
}

/// What a leader knows of one of the other replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// Which one.
    pub peer: PeerId,
    /// Last entry known to be durable there.
    pub matched: LogIndex,
    /// Last entry applied there, as it said last; `None` where it does not say (an older version).
    pub applied: Option<LogIndex>,
    /// Of a snapshot on its way there, in bytes: sent, and all of it.
    pub snapshot: Option<(u64, u64)>,
    /// Changes whenever the queue moves in which the snapshot waits for its turn.
    pub queue: u64,
    /// Since it, or its process, was last heard of.
    pub silent: Duration,
}

/// A region that is stopped, to be merged into its neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedMerge {
    /// The neighbour.
    pub target: RegionId,
    /// At exactly this epoch of the neighbour, or not at all.
    pub target_epoch: Epoch,
    /// The entry that stopped it.
    pub frozen: LogIndex,
    /// Every replica, learners included, durably has its log up to that entry.
    pub on_all: bool,
}

/// What is known of a region.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionStatus {
    /// Range, epoch, peers.
    pub region: Region,
    /// The last known leader, one of the peers.
    pub leader: Option<Peer>,
    /// The term it led in.
    pub term: Term,
    /// Peers the leader has not heard of for long.
    pub down: Vec<PeerId>,
    /// Peers that are behind, or still get their snapshot.
    pub pending: Vec<PeerId>,
    /// What the leader knows of the other replicas: those of a region with a learner, a joint
    /// configuration or a replica that is behind; otherwise none.
    pub progress: Vec<ReplicaProgress>,
    /// The last entry of the leader's log; 0 where it was not told.
    pub last_index: LogIndex,
    /// Where it is stopped for a merge.
    pub merging: Option<ReportedMerge>,
    /// Size and load.
    pub stats: RegionStats,
    /// True where its leader has reported it in this term of placement's leadership and has not
    /// said since that it leads it no more.
    pub led: bool,
}

impl RegionStatus {
    /// What a former leader saved.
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
            led: false,
        }
    }

    /// What the next leader of placement needs to route.
    pub fn to_saved(&self) -> SavedRegion {
        SavedRegion {
            region: self.region.clone(),
            leader: self.leader,
            term: self.term,
            bytes: self.stats.bytes,
            keys: self.stats.keys,
        }
    }

    /// True for the cluster's last region: see [`Region::is_sentinel`].
    pub fn is_sentinel(&self) -> bool {
        self.region.is_sentinel()
    }
    /// True for one that no store merges: the last region, and the one that begins where the first last
    /// region did.
    pub fn never_merges(&self) -> bool {
        self.is_sentinel() || self.region.range.start == SENTINEL_START
    }

    /// True while incoming and outgoing voters differ.
    pub fn is_joint(&self) -> bool {
        self.region.peers.iter().any(|peer| match peer.role {
            Role::IncomingVoter | Role::DemotingVoter => true,
            Role::Voter | Role::Learner => false,
        })
    }

    /// True where leadership can go to `store`: a voter there that is up to date.
    pub fn can_lead_on(&self, store: StoreId) -> bool {
        self.region.peer_on(store).is_some_and(|peer| {
            peer.role == Role::Voter
                && !self.down.contains(&peer.id)
                && !self.pending.contains(&peer.id)
        })
    }
}

/// What a report changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offered {
    /// True where a route changed: range, epoch, leader or term.
    pub routes: bool,
    /// Regions it replaced.
    pub evicted: Vec<RegionId>,
}

/// Why a report was not believed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "each says what it is in its own words")]
pub enum Stale {
    #[error("{0} is known in a newer epoch")]
    Epoch(RegionId),
    #[error("{0} is known to be led in a newer term")]
    Term(RegionId),
    #[error("{region} overlaps {known}, which is at least as new")]
    Overlap { region: RegionId, known: RegionId },
}

/// The first key of the range that none of the regions holds, which are in the order of their keys.
pub fn first_hole<'a>(
    range: &KeyRange,
    regions: impl IntoIterator<Item = &'a Arc<RegionStatus>>,
) -> Option<Bytes> {
    range.first_hole(regions.into_iter().map(|info| &info.region.range))
}

/// The tree. See the module.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RegionTree {
    by_start: BTreeMap<Bytes, RegionId>,
    by_id: BTreeMap<RegionId, Arc<RegionStatus>>,
    /// As they were known last.
    former: BTreeMap<RegionId, Arc<RegionStatus>>,
}

impl RegionTree {
    /// Takes a report into the tree, unless it is stale.
    ///
    /// A report of a newer epoch from an older term is believed in its range and peers, not in its
    /// leader.
    ///
    /// # Errors
    /// Why it is stale; no route is changed.
    pub fn offer(&mut self, mut info: RegionStatus) -> Result<Offered, Stale> {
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
                info.led = known.led;
            } else if info.leader.is_none() && info.term == known.term {
                info.leader = known.leader.and_then(|leader| info.region.peer(leader.id).copied());
            }
            routes = !same_epoch || info.leader != known.leader || info.term != known.term;
            if same_epoch && info.region == known.region {
                self.by_id.insert(id, Arc::new(info));
                return Ok(Offered { routes, evicted: Vec::new() });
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
        self.former.remove(&id);
        // Two regions with one key: clients would write to either.
        let is_free = self.overlapping(&info.region.range).next().is_none();
        assert!(is_free, "{id} {} overlaps another region", info.region.range);
        self.by_start.insert(info.region.range.start.clone(), id);
        self.by_id.insert(id, Arc::new(info));
        Ok(Offered { routes, evicted })
    }

    /// Takes in a region that nobody leads, as one of its replicas knows it. Returns false, and
    /// changes nothing, where anything is known of its id or of its keys: a replica that hears no
    /// leader may be long out of date.
    pub fn learn(&mut self, info: RegionStatus) -> bool {
        let id = info.region.id;
        if self.by_id.contains_key(&id) || self.overlapping(&info.region.range).next().is_some() {
            return false;
        }
        self.by_start.insert(info.region.range.start.clone(), id);
        self.by_id.insert(id, Arc::new(info));
        true
    }

    fn remove(&mut self, id: RegionId) -> Option<Arc<RegionStatus>> {
        let old = self.by_id.remove(&id)?;
        self.by_start.remove(&old.region.range.start);
        Some(old)
    }
    /// Others have the keys of that region.
    pub(super) fn retire(&mut self, old: Arc<RegionStatus>) {
        let conf_ver = old.region.epoch.conf_ver;
        let known = self.former.get(&old.region.id);
        if known.is_none_or(|known| known.region.epoch.conf_ver < conf_ver) {
            self.former.insert(old.region.id, old);
        }
    }
    /// What was known last of a region whose keys others have.
    pub fn former(&self, id: RegionId) -> Option<&Arc<RegionStatus>> {
        self.former.get(&id)
    }
    /// Forgets the oldest region that is gone, where there are too many.
    pub fn forget_surplus(&mut self) -> Option<RegionId> {
        let surplus = self.former.len() > MAX_FORMER;
        surplus.then(|| self.former.pop_first()).flatten().map(|(id, _)| id)
    }
    /// The region that holds `key`.
    pub fn find(&self, key: &[u8]) -> Option<&Arc<RegionStatus>> {
        let (_, id) =
            self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        self.by_id.get(id).filter(|info| info.region.range.contains(key))
    }

    /// The region that ends where the one that holds `key` begins.
    pub fn before(&self, key: &[u8]) -> Option<&Arc<RegionStatus>> {
        let start = &self.find(key)?.region.range.start;
        let below = (Bound::Unbounded, Bound::Excluded(start.as_ref()));
        let (_, id) = self.by_start.range::<[u8], _>(below).next_back()?;
        self.by_id.get(id).filter(|info| info.region.range.end == *start)
    }

    /// The region with that id.
    pub fn get(&self, id: RegionId) -> Option<&Arc<RegionStatus>> {
        self.by_id.get(&id)
    }

    /// Regions with keys in `range`, in the order of their keys. Lazy: take as many as are wanted.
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

    /// True where regions hold every key of the range.
    pub fn covers(&self, range: &KeyRange) -> bool {
        first_hole(range, self.overlapping(range)).is_none()
    }

    /// All regions, in order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<RegionStatus>> {
        self.by_id.values()
    }

    /// The regions with ids beyond one, in order.
    pub fn after(&self, id: RegionId) -> impl Iterator<Item = &Arc<RegionStatus>> {
        self.by_id.range((Bound::Excluded(id), Bound::Unbounded)).map(|(_, info)| info)
    }

    /// Up to where every region has resolved its locks, if that is beyond `known`. Looks no further than to
    /// the first region that is not, or that nobody knows.
    pub fn resolved_beyond(&self, known: Tso) -> Option<Tso> {
        let (all, mut least) = (KeyRange::default(), Tso::MAX);
        let mut covered = Some(Bytes::new());
        for info in self.overlapping(&all) {
            let KeyRange { start, end } = &info.region.range;
            least = least.min(info.stats.resolved);
            if covered.as_ref() != Some(start) || least <= known {
                return None;
            }
            covered = (!end.is_empty()).then(|| end.clone());
        }
        covered.is_none().then_some(least)
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// True without any.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Notes that `store` does not lead the region any more, until somebody reports that it does.
    /// It stays the last known leader.
    pub fn not_led_by(&mut self, region: RegionId, store: StoreId) {
        let led_by_it = |info: &&mut Arc<RegionStatus>| {
            info.led && info.leader.is_some_and(|leader| leader.store == store)
        };
        if let Some(info) = self.by_id.get_mut(&region).filter(led_by_it) {
            Arc::make_mut(info).led = false;
        }
    }
}
