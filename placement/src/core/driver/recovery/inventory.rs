//! An inventory of the surviving replicas by region and key, and of the *live* regions: those that
//! still have a quorum.
//!
//! The replicas reflect different points in time, so their ranges may overlap arbitrarily. The key
//! space is cut at every known boundary into *segments*, within which all keys share one history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::wire::recovery::{
    KnownRoute, PrepareResponse, ReplicaId, ReplicaSurvey, StoreSurvey,
};
use quorate_proto::{InvalidRegion, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId};

use super::RecoveryRefusal;

/// A replica with data on a store that is not lost.
pub(super) struct Survivor<'a> {
    pub(super) store: StoreId,
    pub(super) region: Region,
    /// The store's report on this replica, including its log position and pending merges.
    pub(super) survey: &'a ReplicaSurvey,
}

/// A replica's claim to hold the keys of a segment.
#[derive(Clone, Copy)]
struct SegmentClaim {
    /// An index into `Inventory::replicas`.
    replica: usize,
    /// The region version of the claim. Only applied versions count: a log entry may never commit.
    version: u64,
    /// Whether the claim depends on a merge that is in the log but not yet applied. If so,
    /// `version` is that of the merge's source region.
    by_merge: bool,
}

type PeersByStoreRegion = BTreeMap<(StoreId, RegionId), PeerId>;

/// The surviving replicas and placement's last known region descriptors (*routes*), indexed by
/// region and by segment.
#[derive(Default)]
pub(super) struct Inventory<'a> {
    pub(super) replicas: Vec<Survivor<'a>>,
    by_region: BTreeMap<RegionId, Vec<usize>>,
    stores: BTreeSet<StoreId>,
    uninitialized: PeersByStoreRegion,
    tombstones: PeersByStoreRegion,
    routes: BTreeMap<RegionId, (Region, &'a KnownRoute)>,
    /// Per segment: its start key, the replicas that claim it, and the region that it is routed to.
    boundaries: Vec<Bytes>,
    claims: Vec<Vec<SegmentClaim>>,
    routed: Vec<Option<RegionId>>,
    live: BTreeSet<RegionId>,
    /// The live merge targets of each source region.
    targets: BTreeMap<RegionId, BTreeSet<RegionId>>,
}

impl<'a> Inventory<'a> {
    pub(super) fn new(
        known: &'a PrepareResponse,
        surveys: &'a [StoreSurvey],
    ) -> Result<Self, InvalidRegion> {
        let mut inventory = Self::default();
        let mut claims = Vec::new();
        for store_survey in surveys {
            let store = StoreId(store_survey.store_id);
            let replica_key =
                |it: &ReplicaId| ((store, RegionId(it.region_id)), PeerId(it.peer_id));
            inventory.stores.insert(store);
            inventory.uninitialized.extend(store_survey.uninitialized.iter().map(replica_key));
            inventory.tombstones.extend(store_survey.tombstones.iter().map(replica_key));
            for survey in &store_survey.replicas {
                let replica = inventory.replicas.len();
                let claim = |claimed: &Region, by_merge| {
                    (
                        claimed.range.clone(),
                        SegmentClaim { replica, version: claimed.epoch.version, by_merge },
                    )
                };
                let region = Region::try_from(survey.region.clone().unwrap_or_default())?;
                claims.push(claim(&region, false));
                for source in &survey.pending_merges {
                    claims.push(claim(&Region::try_from(source.clone())?, true));
                }
                inventory.by_region.entry(region.id).or_default().push(replica);
                inventory.replicas.push(Survivor { store, region, survey });
            }
        }
        for route in &known.routes {
            let region = Region::try_from(route.region.clone().unwrap_or_default())?;
            inventory.routes.insert(region.id, (region, route));
        }
        inventory.build_segments(&claims);
        inventory.find_live();
        Ok(inventory)
    }

    fn build_segments(&mut self, claims: &[(KeyRange, SegmentClaim)]) {
        let routes = self.routes.values().map(|(region, _)| &region.range);
        let ranges = claims.iter().map(|(range, _)| range).chain(routes);
        let mut boundaries = BTreeSet::from([Bytes::new(), Bytes::from_static(SENTINEL_START)]);
        boundaries.extend(ranges.flat_map(|range| [range.start.clone(), range.end.clone()]));
        self.claims = vec![Vec::new(); boundaries.len()];
        self.routed = vec![None; boundaries.len()];
        self.boundaries = boundaries.into_iter().collect();
        for (range, claim) in claims {
            self.span(range).for_each(|at| self.claims[at].push(*claim));
        }
        for (region, _) in self.routes.values() {
            let span = self.span(&region.range);
            self.routed[span].fill(Some(region.id));
        }
    }

    fn find_live(&mut self) {
        let candidates = self.replicas.iter().filter(|replica| self.can_lead(replica));
        self.live = candidates.map(|replica| replica.region.id).collect();
        // The source of a pending merge rejects all requests until its target commits or refuses
        // the merge, so it is live only if the target is.
        loop {
            let is_stuck = |id: &RegionId| {
                let target = self.newest(*id).survey.merge_target;
                target != 0 && !self.is_live(RegionId(target))
            };
            let stuck: BTreeSet<_> = self.live.iter().copied().filter(is_stuck).collect();
            if stuck.is_empty() {
                break;
            }
            self.live = &self.live - &stuck;
        }
        for replica in self.replicas.iter().filter(|it| self.live.contains(&it.region.id)) {
            let pending = replica.survey.pending_merges.iter().map(|source| &source.id);
            for source in pending.chain(&replica.survey.merged_regions) {
                self.targets.entry(RegionId(*source)).or_default().insert(replica.region.id);
            }
        }
    }

    /// Returns whether a replica is a leader with a quorum or could win an election. A joint
    /// configuration needs a majority of both the incoming and the outgoing voters.
    fn can_lead(&self, candidate: &Survivor<'_>) -> bool {
        let Survivor { region, survey, .. } = candidate;
        let would_vote = |peer: &&Peer| match self.replica(region.id, peer.store) {
            Some(voter) if voter.survey.peer_id != peer.id.0 => false,
            // Stores are asked for their replicas one at a time, so a follower may appear ahead of
            // its leader. A current leader therefore skips the log comparison.
            Some(voter) => survey.leads || voter.survey.log_end() <= survey.log_end(),
            None => self.votes_without_data(region, peer),
        };
        let has_majority = |joint_role| {
            let voters =
                region.peers.iter().filter(|it| [Role::Voter, joint_role].contains(&it.role));
            voters.clone().filter(would_vote).count() * 2 > voters.count()
        };
        let is_voter =
            region.peer(PeerId(survey.peer_id)).is_some_and(|me| me.role != Role::Learner);
        is_voter && has_majority(Role::IncomingVoter) && has_majority(Role::DemotingVoter)
    }

    /// Returns whether a store hosts this peer uninitialized, or would create it on a Raft message.
    fn votes_without_data(&self, region: &Region, peer: &Peer) -> bool {
        let replica_key = (peer.store, region.id);
        if let Some(hosted) = self.uninitialized.get(&replica_key) {
            return *hosted == peer.id;
        }
        let (is_in_route, range) = match self.routes.get(&region.id) {
            Some((known, _)) => (known.peer(peer.id).is_some(), &known.range),
            // Placement learns the region from its replicas if it has no route for those keys.
            None => (self.span(&region.range).all(|at| self.routed[at].is_none()), &region.range),
        };
        is_in_route
            && self.stores.contains(&peer.store)
            && self.tombstones.get(&replica_key) < Some(&peer.id)
            && self.holders(self.span(range)).all(|it| self.replicas[it].store != peer.store)
    }

    pub(super) fn is_live(&self, region: RegionId) -> bool {
        self.live.contains(&region)
    }

    /// Returns whether a live region serves segment `at`.
    ///
    /// # Errors
    /// If a live region's replica has not yet applied the split or merge that moves these keys.
    pub(super) fn is_served(&self, at: usize) -> Result<bool, RecoveryRefusal> {
        let claims = self.claims[at].iter().map(|claim| (claim, &self.replicas[claim.replica]));
        let highest = self.claims[at].iter().map(|claim| claim.version).max();
        let mut unsettled = None;
        for (claim, replica) in claims.filter(|(_, replica)| self.is_live(replica.region.id)) {
            let newest = &self.newest(replica.region.id).region;
            if Some(claim.version) == highest && newest.range.contains(&self.boundaries[at]) {
                return Ok(true);
            }
            unsettled = Some(RecoveryRefusal::Unsettled(newest.id, replica.store));
        }
        unsettled.map_or(Ok(false), Err)
    }

    /// Returns the replica with the newest data for segment `at`.
    pub(super) fn best_replica(&self, at: usize) -> Option<usize> {
        let latest = self.claims[at].iter().max_by_key(|claim| (claim.version, claim.by_merge))?;
        let region = self.replicas[latest.replica].region.id;
        let holders = self.holders(at..at + 1).filter(|it| self.replicas[*it].region.id == region);
        holders.max_by_key(|it| {
            let replica = &self.replicas[*it];
            (replica.survey.log_end(), replica.region.epoch.version, Reverse(replica.store))
        })
    }

    /// Returns whether some keys in `span` are known to have moved from `best`'s region to a region
    /// with no surviving replica.
    pub(super) fn is_outdated(&self, best: &Survivor<'_>, span: Range<usize>) -> bool {
        let newest = &self.newest(best.region.id).region;
        span.into_iter().any(|at| {
            let key = &self.boundaries[at];
            let route = self.routed[at].map(|id| &self.routes[&id].0);
            let is_later =
                |it: &Region| self.claims[at].iter().all(|c| c.version < it.epoch.version);
            route.is_some_and(|route| route.id != newest.id && is_later(route))
                || (best.region.range.contains(key) && !newest.range.contains(key))
        })
    }

    /// Returns a live region whose replica on the same store still needs `source` to apply a merge.
    pub(super) fn needed_by(&self, source: &Survivor<'_>) -> Option<RegionId> {
        let id = source.region.id;
        self.targets.get(&id)?.iter().copied().find(|target| {
            let colocated = self.replica(*target, source.store);
            colocated.is_some_and(|colocated| !colocated.survey.merged_regions.contains(&id.0))
        })
    }

    /// Returns the peers of `regions` that a surviving store could still create, and the
    /// uninitialized peers of regions that are not live.
    pub(super) fn without_data(&self, regions: &BTreeSet<RegionId>) -> PeersByStoreRegion {
        let mut peers = self.uninitialized.clone();
        peers.retain(|(_, region), _| !self.is_live(*region));
        for id in regions {
            let route = self.routes.get(id).map(|(region, _)| region);
            for peer in
                self.replicas_of(*id).map(|it| &it.region).chain(route).flat_map(|it| &it.peers)
            {
                let highest = peers.entry((peer.store, *id)).or_default();
                *highest = peer.id.max(*highest);
            }
        }
        peers.retain(|replica_key @ (store, region), peer| {
            self.stores.contains(store)
                && self.replica(*region, *store).is_none()
                && self.tombstones.get(replica_key) < Some(peer)
        });
        peers
    }

    /// Returns whether the store has or had a replica of the region.
    pub(super) fn has_or_had(&self, region: RegionId, store: StoreId) -> bool {
        self.replica(region, store).is_some() || self.tombstones.contains_key(&(store, region))
    }

    pub(super) fn highest_version(&self) -> u64 {
        let routes = self.routes.values().map(|(region, _)| region.epoch.version);
        self.claims.iter().flatten().map(|claim| claim.version).chain(routes).max().unwrap_or(0)
    }

    pub(super) fn replica(&self, region: RegionId, store: StoreId) -> Option<&Survivor<'a>> {
        self.replicas_of(region).find(|replica| replica.store == store)
    }

    fn replicas_of(&self, region: RegionId) -> impl Iterator<Item = &Survivor<'a>> {
        self.by_region.get(&region).into_iter().flatten().map(|it| &self.replicas[*it])
    }

    fn newest(&self, region: RegionId) -> &Survivor<'a> {
        let newest = self
            .replicas_of(region)
            .max_by_key(|it| (it.region.epoch.version, it.survey.merge_target));
        newest.expect("every inventoried region has a replica")
    }

    pub(super) fn route(&self, at: usize) -> Option<&KnownRoute> {
        self.routed[at].map(|id| self.routes[&id].1)
    }

    pub(super) fn segment_count(&self) -> usize {
        self.boundaries.len()
    }

    /// Returns the segments that overlap `range`.
    pub(super) fn span(&self, range: &KeyRange) -> Range<usize> {
        let first = self.boundaries.partition_point(|boundary| *boundary <= range.start) - 1;
        first
            ..self
                .boundaries
                .partition_point(|boundary| range.end.is_empty() || *boundary < range.end)
    }

    pub(super) fn keys(&self, span: &Range<usize>) -> KeyRange {
        let end = self.boundaries.get(span.end).cloned().unwrap_or_default();
        KeyRange::new(self.boundaries[span.start].clone(), end)
    }

    /// Iterates over the replicas that hold keys of these segments, possibly with repeats.
    pub(super) fn holders(&self, span: Range<usize>) -> impl Iterator<Item = usize> {
        span.flat_map(|at| &self.claims[at]).map(|claim| claim.replica)
    }
}
