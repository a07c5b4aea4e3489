//! The route cache, which maps a key to its region and to the peer that should get the request.
//!
//! It is a state machine without IO, clocks or randomness. The caller looks up a route with
//! [`Router::lookup`], sends the request, and reports the response to the router. Each reported
//! error returns a [`RetryAction`], which determines how to retry the request.
//!
//! Invariants: cached ranges never overlap; a known leader is always one of the region's peers; a
//! region descriptor replaces a newer one for the same keys only if it comes from a lookup after
//! that one has failed. The cluster may then have been restored from a copy.
//!
//! Entries deliberately never expire. A descriptor is used until a store rejects it, so requests to
//! cached regions keep working while placement is down.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use bytes::Bytes;
use quorate_proto::{Peer, PeerId, Region, RegionId, Role, StoreId};

mod floor;
pub(crate) mod replica_selector;
pub(crate) mod routers;
#[cfg(test)]
mod tests;

use self::floor::FloorMap;

/// Number of passes over a region's voters after which placement is asked.
const PASSES_PER_LOOKUP: usize = 4;

/// The cached leader of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegionLeader {
    /// The leader, as reported by a store, by placement or by the peer itself.
    Known(Peer),
    /// The leader is unknown, so the voters are tried in turn.
    Unknown {
        /// The index, among the region's voters, of the one to try next.
        next: usize,
        /// Number of voters tried since the leader was last known.
        tried: usize,
    },
}

/// A cached region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The region's descriptor.
    pub region: Arc<Region>,
    /// The peer to try first.
    pub leader: RegionLeader,
}

/// How to retry a request after a routing error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAction {
    /// Look up the route again and retry immediately.
    Now,
    /// Back off before retrying, for example because no voter is the leader.
    Pause,
    /// The cached descriptor is unusable: fetch the region from placement, then retry.
    Ask,
}

impl Route {
    fn new(region: Arc<Region>, leader: Option<PeerId>) -> Self {
        let known = leader.and_then(|id| region.peer(id)).copied();
        let leader = known.map_or(RegionLeader::Unknown { next: 0, tried: 0 }, RegionLeader::Known);
        Self { region, leader }
    }

    /// Returns the peer to send the next request to, or `None` if the region has no voter.
    pub fn target(&self) -> Option<Peer> {
        match self.leader {
            RegionLeader::Known(peer) => Some(peer),
            RegionLeader::Unknown { next, .. } => {
                let voters = self.voters().count();
                (voters > 0).then(|| self.voters().nth(next % voters).copied()).flatten()
            }
        }
    }

    /// Returns the leader, if known.
    pub fn known_leader(&self) -> Option<Peer> {
        match self.leader {
            RegionLeader::Known(peer) => Some(peer),
            RegionLeader::Unknown { .. } => None,
        }
    }

    fn voters(&self) -> impl Iterator<Item = &Peer> {
        self.region.peers.iter().filter(|peer| match peer.role {
            Role::Voter | Role::IncomingVoter | Role::DemotingVoter => true,
            Role::Learner => false,
        })
    }

    /// Stops treating `failed` as the leader, and selects the next voter.
    fn rotate(&mut self, failed: Peer, down: &BTreeSet<StoreId>) -> RetryAction {
        let voters: Vec<Peer> = self.voters().copied().collect();
        if voters.is_empty() {
            return RetryAction::Ask;
        }
        let mut tried = match self.leader {
            RegionLeader::Known(_) => 0,
            RegionLeader::Unknown { tried, .. } => tried,
        } + 1;
        let mut next = voters.iter().position(|peer| peer.id == failed.id).map_or(0, |at| at + 1);
        // Skip stores that are known to be down, up to the end of the pass. The last pass skips
        // none: only a request or a hint makes the client reconnect to a store that is back.
        let is_last_pass = (tried / voters.len() + 1).is_multiple_of(PASSES_PER_LOOKUP);
        while !is_last_pass
            && tried % voters.len() != 0
            && down.contains(&voters[next % voters.len()].store)
        {
            next += 1;
            tried += 1;
        }
        self.leader = RegionLeader::Unknown { next: next % voters.len(), tried };
        // Back off after each pass over all voters, and ask placement after the last one.
        match (tried % voters.len(), tried / voters.len() % PASSES_PER_LOOKUP) {
            (0, 0) => RetryAction::Ask,
            (0, _) => RetryAction::Pause,
            (_, _) => RetryAction::Now,
        }
    }
}

/// A cache of region descriptors and their leaders.
#[derive(Default)]
pub struct Router {
    by_start: FloorMap,
    starts: BTreeMap<RegionId, Bytes>,
    down: BTreeSet<StoreId>,
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router")
            .field("regions", &self.starts.len())
            .field("down", &self.down)
            .finish_non_exhaustive()
    }
}

impl Router {
    /// Returns the cached region that contains `key`.
    pub fn lookup(&self, key: &[u8]) -> Option<&Arc<Route>> {
        self.by_start.containing(key)
    }

    /// Returns the cached region that contains the keys just below `end`. An empty `end` selects
    /// the last region.
    pub fn lookup_below(&self, end: &[u8]) -> Option<&Arc<Route>> {
        let route = self.by_start.last_below(end)?;
        let last = &route.region.range.end;
        (last.is_empty() || (!end.is_empty() && end <= last.as_ref())).then_some(route)
    }

    /// Returns the cached region with this id.
    pub fn by_id(&self, id: RegionId) -> Option<&Arc<Route>> {
        self.by_start.starting_at(self.starts.get(&id)?)
    }

    /// Caches a descriptor from placement or a store, and evicts older ones that overlap it. If
    /// `leader` is `None`, the region keeps its cached leader. Returns false, and changes nothing,
    /// if a newer descriptor is cached.
    pub fn insert(&mut self, region: Region, leader: Option<PeerId>) -> bool {
        let old = self.by_id(region.id).cloned();
        if old.as_ref().is_some_and(|old| region.epoch.is_stale_against(old.region.epoch)) {
            return false;
        }
        let overlapping = self.by_start.overlapping(&region.range);
        let newer = |route: &Arc<Route>| {
            route.region.id != region.id && route.region.epoch.version > region.epoch.version
        };
        if overlapping.iter().any(newer) {
            return false;
        }
        for route in overlapping {
            self.remove(route.region.id);
        }
        self.remove(region.id);
        let mut route = Route::new(Arc::new(region), leader);
        if let (RegionLeader::Unknown { .. }, Some(old)) = (route.leader, old) {
            let kept = old.known_leader().and_then(|peer| route.region.peer(peer.id)).copied();
            match (kept, old.leader) {
                (Some(peer), _) => route.leader = RegionLeader::Known(peer),
                (None, RegionLeader::Unknown { .. }) if old.region.peers == route.region.peers => {
                    route.leader = old.leader;
                }
                (None, RegionLeader::Known(_) | RegionLeader::Unknown { .. }) => {}
            }
        }
        self.starts.insert(route.region.id, route.region.range.start.clone());
        self.by_start.insert(Arc::new(route));
        true
    }

    /// Caches a descriptor from placement, and evicts those that it conflicts with even if they are
    /// newer. If placement merely lags, the stores correct the route again.
    pub(crate) fn overwrite(&mut self, region: Region, leader: Option<PeerId>) {
        if self.insert(region.clone(), leader) {
            return;
        }
        for route in self.by_start.overlapping(&region.range) {
            self.remove(route.region.id);
        }
        self.remove(region.id);
        self.insert(region, leader);
    }

    /// Caches the descriptor that placement returned after a request to `failed` had failed. It
    /// overwrites newer ones, unless the failed route has been replaced in the meantime.
    pub(crate) fn refresh(&mut self, failed: &Region, region: Region, leader: Option<PeerId>) {
        if self.by_id(failed.id).is_some_and(|route| route.region.epoch == failed.epoch) {
            self.overwrite(region, leader);
        } else {
            self.insert(region, leader);
        }
    }

    /// Handles a `NotLeader` error from `from`. `hint` is the leader that it named, if any.
    pub fn not_leader(&mut self, id: RegionId, from: Peer, hint: Option<Peer>) -> RetryAction {
        let down = self.down.clone();
        let Some(route) = self.route_mut(id) else { return RetryAction::Ask };
        if route.target().map(|peer| peer.id) != Some(from.id) {
            // Another request has already updated the route.
            return RetryAction::Now;
        }
        match hint.filter(|hint| hint.id != from.id) {
            Some(hint) => match route.region.peer(hint.id).copied() {
                Some(leader) if !down.contains(&leader.store) => {
                    route.leader = RegionLeader::Known(leader);
                    RetryAction::Now
                }
                // The hint names a store that is down, which its followers have not noticed yet.
                Some(_) => route.rotate(from, &down),
                // The descriptor does not list the leader, so it is stale.
                None => {
                    self.remove(id);
                    RetryAction::Ask
                }
            },
            None => route.rotate(from, &down),
        }
    }

    /// Records `peer` as the leader, after it has served a write or a linearizable read.
    pub fn confirm_leader(&mut self, id: RegionId, peer: Peer) {
        if let Some(route) = self.route_mut(id)
            && route.region.peer(peer.id).is_some()
        {
            route.leader = RegionLeader::Known(peer);
        }
    }

    /// Handles an `EpochNotMatch` error for `refused`. `current` lists the regions that now hold
    /// its keys. `store` returned the error, and is tried first for newly cached regions.
    pub fn epoch_not_match(
        &mut self,
        refused: &Region,
        store: StoreId,
        current: Vec<Region>,
    ) -> RetryAction {
        let reported_epoch =
            current.iter().find(|region| region.id == refused.id).map(|region| region.epoch);
        for region in current {
            let id = region.id;
            let is_new = self.by_id(id).is_none();
            if self.insert(region, None) && is_new {
                self.try_first(id, store);
            }
        }
        match (self.by_id(refused.id), reported_epoch) {
            // This response or an earlier one has updated the cache.
            (Some(cached), Some(_)) if cached.region.epoch != refused.epoch => RetryAction::Now,
            // The store has not applied a change that is already cached, or has lost it.
            (Some(_), Some(epoch)) if epoch.is_stale_against(refused.epoch) => RetryAction::Pause,
            (Some(_), _) => {
                self.remove(refused.id);
                RetryAction::Ask
            }
            // Other regions have replaced it, and may already be cached.
            (None, _) => RetryAction::Now,
        }
    }

    /// Handles a failure to reach the store of `peer`. Another voter may have become the leader.
    pub fn unreachable(&mut self, id: RegionId, peer: Peer) -> RetryAction {
        let down = self.down.clone();
        let Some(route) = self.route_mut(id) else { return RetryAction::Ask };
        if route.target().map(|target| target.id) != Some(peer.id) {
            return RetryAction::Now;
        }
        route.rotate(peer, &down)
    }

    /// Evicts a descriptor that a store rejected (region not found, wrong peer or wrong store),
    /// unless it has been replaced in the meantime.
    pub fn invalidate(&mut self, refused: &Region) -> RetryAction {
        match self.by_id(refused.id) {
            Some(route) if route.region.epoch == refused.epoch => {
                self.remove(refused.id);
                RetryAction::Ask
            }
            Some(_) => RetryAction::Now,
            None => RetryAction::Ask,
        }
    }

    /// Marks `store` as down. Leader hints that name it are ignored until it is up again.
    pub fn store_down(&mut self, store: StoreId) {
        self.down.insert(store);
    }

    /// Marks `store` as reachable again.
    pub fn store_up(&mut self, store: StoreId) {
        self.down.remove(&store);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_start.len()
    }

    /// Makes the voter on `store` the next target, because that store is known to respond.
    pub(crate) fn try_first(&mut self, id: RegionId, store: StoreId) {
        let Some(route) = self.route_mut(id) else { return };
        let position = route.voters().position(|peer| peer.store == store);
        if let Some(next) = position {
            route.leader = RegionLeader::Unknown { next, tried: 0 };
        }
    }

    fn route_mut(&mut self, id: RegionId) -> Option<&mut Route> {
        let start = self.starts.get(&id)?;
        self.by_start.at_mut(start).map(Arc::make_mut)
    }

    fn remove(&mut self, id: RegionId) {
        if let Some(start) = self.starts.remove(&id) {
            self.by_start.remove(&start);
        }
    }
}
