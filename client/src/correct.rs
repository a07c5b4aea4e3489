//! Error handling between attempts: route cache updates, backoff and the decision to retry.
//!
//! This is off the hot path. Callers box these futures, so that the future of an operation that
//! succeeds at once stays small.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::{Peer, Region, StoreId, key, limits::WHOLE_RAW_SINCE};

use crate::{
    Error, Result,
    backoff::BackoffKind,
    client::Inner,
    execute::{MAX_HOPS, RegionLookup, RequestMode, RetryState},
    lane::Outcome,
    refusal::RegionRefusal,
    router::{RetryAction, Route},
    routers::KeyMode,
};

/// Timeout for asking placement for the leader of a region that has lost its quorum.
const QUORUM_LOOK: Duration = Duration::from_millis(500);
/// Delay before the second and last attempt on such a region.
const QUORUM_PAUSE: Duration = Duration::from_millis(300);
/// Number of regions fetched on a cache miss.
const PREFETCH: usize = 64;

impl RetryState {
    /// Drops the operation id before the next attempt. Fails if an attempt with that id may have
    /// been applied.
    fn give_up_id(&mut self) -> Result<RetryAction> {
        if self.open {
            return Err(self.undetermined(&self.last));
        }
        self.ticket = None;
        Ok(RetryAction::Now)
    }
}

impl Inner {
    /// Returns the route for `place`, from the cache or from placement.
    pub(crate) async fn route(
        &self,
        attempt: &mut RetryState,
        place: &RegionLookup,
    ) -> Result<Arc<Route>> {
        match self.cached(attempt.keys(), place) {
            Some(route) => Ok(route),
            None => self.learn(attempt, place).await,
        }
    }

    /// Returns the region that contains `key`, and its leader.
    pub(crate) async fn find_leader(
        &self,
        attempt: &mut RetryState,
        key: Bytes,
    ) -> Result<(Region, Peer)> {
        let place = RegionLookup::At(key);
        loop {
            let route = self.route(attempt, &place).await?;
            if let Some(leader) = route.known_leader() {
                return Ok((Region::clone(&route.region), leader));
            }
            attempt.last = format!("{} has no leader at the moment", route.region.id);
            self.refresh(&route.region, attempt.keys(), attempt.deadline).await;
            attempt.pause(BackoffKind::Election, Duration::ZERO).await?;
        }
    }

    /// Handles a region error: updates the route cache and backs off if necessary.
    pub(crate) async fn refused(
        &self,
        attempt: &mut RetryState,
        route: &Route,
        peer: Peer,
        ask: RequestMode,
        refusal: RegionRefusal,
    ) -> Result<()> {
        attempt.last = format!("{} on {}: {}", route.region.id, peer.store, refusal.reason());
        attempt.open |= !refusal.is_definite();
        if !attempt.may_repeat() && !refusal.is_definite() {
            return Err(attempt.undetermined(&attempt.last.clone()));
        }
        let id = route.region.id;
        let advice = match refusal {
            RegionRefusal::NotLeader(hint) if ask != RequestMode::Leader => {
                // The replica has no leader to send its ReadIndex request to.
                let _ = hint;
                attempt.replicas_tried += 1;
                RetryAction::Pause
            }
            RegionRefusal::NotLeader(hint) => {
                // Without a leader, another replica may still be fresh enough.
                attempt.replicas_tried += usize::from(hint.is_none());
                // Reconnect to a store marked as down, so that the hint is trusted once it is back.
                hint.iter().for_each(|hint| drop(self.stores.lane(hint.store, 0)));
                self.routers.of(attempt.keys()).write().not_leader(id, peer, hint)
            }
            RegionRefusal::TooOld => {
                attempt.replicas_tried += 1;
                let tried = attempt.replicas_tried % (route.region.peers.len() + 1);
                if tried == 0 { RetryAction::Pause } else { RetryAction::Now }
            }
            RegionRefusal::EpochNotMatch(current) => {
                let keys = attempt.keys();
                let current = current.into_iter().filter_map(|region| keys.seen(region)).collect();
                self.routers.of(keys).write().epoch_not_match(&route.region, peer.store, current)
            }
            RegionRefusal::WrongRegion(_) => {
                self.routers.of(attempt.keys()).write().invalidate(&route.region)
            }
            RegionRefusal::WrongStore => {
                self.stores.drop_lanes(peer.store);
                self.routers.of(attempt.keys()).write().invalidate(&route.region)
            }
            RegionRefusal::OutOfTime(time_ms) => {
                self.tickets.set_time(time_ms);
                attempt.give_up_id()?
            }
            RegionRefusal::NoOperationIds if attempt.name.is_some() => {
                let reason = format!(
                    "named operations need a newer cluster version; upgrade all servers, then run \
                     `quorate settings set cluster_version={WHOLE_RAW_SINCE}`"
                );
                return Err(Error::Refused { operation: attempt.operation, reason });
            }
            RegionRefusal::NoOperationIds => {
                self.tickets.suspend();
                attempt.give_up_id()?
            }
            RegionRefusal::Busy(floor, _) => {
                return attempt.pause(BackoffKind::Ordinary, floor).await;
            }
            RegionRefusal::NoQuorum { reason, silent } => {
                return self.without_quorum(attempt, route, (peer, ask), reason, &silent).await;
            }
            RegionRefusal::NotReady(_) | RegionRefusal::Stale => {
                attempt.replicas_tried += usize::from(ask != RequestMode::Leader);
                RetryAction::Pause
            }
            RegionRefusal::Unknown(_) => {
                attempt.replicas_tried += usize::from(ask != RequestMode::Leader);
                return attempt.pause(BackoffKind::Ordinary, Duration::ZERO).await;
            }
            RegionRefusal::TooLarge(reason) | RegionRefusal::Hopeless(reason) => {
                return Err(Error::Refused { operation: attempt.operation, reason });
            }
        };
        self.follow(attempt, advice, &route.region).await
    }

    /// Handles a store's report that the region has lost its quorum. That store may itself be
    /// partitioned, so this asks placement for the leader and retries once. A second report fails
    /// the operation.
    async fn without_quorum(
        &self,
        attempt: &mut RetryState,
        route: &Route,
        (peer, ask): (Peer, RequestMode),
        reason: String,
        silent: &[StoreId],
    ) -> Result<()> {
        attempt.without_quorum += 1;
        attempt.replicas_tried +=
            usize::from(attempt.is_stale_read() || ask != RequestMode::Leader);
        if attempt.is_stale_read() && attempt.replicas_tried <= route.region.peers.len() + 1 {
            // Another replica may be fresh enough, so try the remaining ones.
            return self.follow(attempt, RetryAction::Now, &route.region).await;
        }
        if attempt.without_quorum > 1 {
            return Err(Error::NoQuorum { operation: attempt.operation, reason });
        }
        let until = attempt.deadline.min(Instant::now() + QUORUM_LOOK);
        self.refresh(&route.region, attempt.keys(), until).await;
        {
            let mut router = self.routers.of(attempt.keys()).write();
            let leader = router.by_id(route.region.id).and_then(|route| route.known_leader());
            let elsewhere = |leader: &Peer| leader.id != peer.id && !silent.contains(&leader.store);
            if !leader.is_some_and(|leader| elsewhere(&leader)) {
                // Avoid stores that are known to be unreachable: a write sent there could end with
                // an unknown outcome.
                router.ask_first(route.region.id, peer.store);
            }
        }
        attempt.pause(BackoffKind::Ordinary, QUORUM_PAUSE).await
    }

    /// Handles a request that got no response.
    pub(crate) async fn unanswered(
        &self,
        attempt: &mut RetryState,
        route: &Route,
        peer: Peer,
        ask: RequestMode,
        outcome: Outcome,
    ) -> Result<()> {
        let (sent, silent, cause) = match outcome {
            Outcome::NotSent(reason) => (false, false, reason.to_string()),
            Outcome::Lost(reason) => (true, false, reason.to_string()),
            Outcome::Expired { sent } => {
                (sent, true, format!("no response from {} in time", peer.store))
            }
            Outcome::Answer(_) => unreachable!("the caller handles responses"),
        };
        attempt.open |= sent;
        if sent && !attempt.may_repeat() {
            // Send the next write to another peer.
            self.routers.of(attempt.keys()).write().unreachable(route.region.id, peer);
            return Err(attempt.undetermined(&cause));
        }
        attempt.last = cause;
        if silent {
            attempt.expired += 1;
            if Instant::now() >= attempt.deadline {
                return Err(attempt.timeout());
            }
            self.gone(attempt, route, peer, ask).await?;
            self.refresh(&route.region, attempt.keys(), attempt.deadline).await;
            return Ok(());
        }
        self.gone(attempt, route, peer, ask).await
    }

    /// Fails over from `peer`, whose store is unreachable or unresponsive.
    async fn gone(
        &self,
        attempt: &mut RetryState,
        route: &Route,
        peer: Peer,
        ask: RequestMode,
    ) -> Result<()> {
        attempt.replicas_tried += 1;
        let advice = if ask != RequestMode::Leader {
            match attempt.replicas_tried % route.region.peers.len().max(1) {
                0 => RetryAction::Pause,
                _ => RetryAction::Now,
            }
        } else {
            self.routers.of(attempt.keys()).write().unreachable(route.region.id, peer)
        };
        self.follow(attempt, advice, &route.region).await
    }

    async fn follow(
        &self,
        attempt: &mut RetryState,
        advice: RetryAction,
        region: &Region,
    ) -> Result<()> {
        attempt.hops += 1;
        match advice {
            RetryAction::Now if attempt.hops < MAX_HOPS => {
                if Instant::now() >= attempt.deadline {
                    Err(attempt.timeout())
                } else {
                    Ok(())
                }
            }
            RetryAction::Now | RetryAction::Pause => {
                attempt.pause(BackoffKind::Election, Duration::ZERO).await
            }
            RetryAction::Ask => {
                self.refresh(region, attempt.keys(), attempt.deadline).await;
                attempt.pause(BackoffKind::Election, Duration::ZERO).await
            }
        }
    }

    /// Looks up the region that now contains the start key of `region`. Does nothing if a lookup is
    /// in flight or placement is down; the caller then backs off and relies on the stores' hints.
    async fn refresh(&self, region: &Region, keys: KeyMode, deadline: Instant) {
        let Some(_asking) = self.refreshing.start(region.id) else { return };
        let deadline = deadline.min(Instant::now() + self.options.connect_timeout);
        if let Ok(found) = self.placement.region_until(keys.start(region), deadline).await {
            let leader = found.leader.map(|peer| peer.id);
            if let Some(region) = keys.seen(found.region) {
                self.routers.of(keys).write().insert(region, leader);
            }
        }
    }

    /// Fetches an uncached region and some of its neighbours from placement.
    pub(crate) fn learn<'a>(
        &'a self,
        attempt: &'a mut RetryState,
        place: &'a RegionLookup,
    ) -> BoxFuture<'a, Result<Arc<Route>>> {
        Box::pin(async move {
            loop {
                // Limit concurrent lookups. Waiters often find the result in the cache.
                let _permit =
                    tokio::time::timeout_at(attempt.deadline.into(), self.learning.acquire())
                        .await
                        .map_err(|_| attempt.timeout())?;
                if let Some(route) = self.cached(attempt.keys(), place) {
                    return Ok(route);
                }
                let found = match place {
                    RegionLookup::At(key) => {
                        let some = self
                            .placement
                            .regions_until(key.clone(), Bytes::new(), PREFETCH, attempt.deadline)
                            .await?;
                        if some.iter().any(|info| info.region.range.contains(key)) {
                            some
                        } else {
                            vec![self.placement.region_until(key.clone(), attempt.deadline).await?]
                        }
                    }
                    RegionLookup::Below(end) => {
                        vec![
                            self.placement
                                .region_below_until(end.clone(), attempt.deadline)
                                .await?,
                        ]
                    }
                };
                {
                    let mut router = self.routers.of(attempt.keys()).write();
                    for info in found {
                        if let Some(region) = attempt.keys().seen(info.region) {
                            router.insert(region, info.leader.map(|peer| peer.id));
                        }
                    }
                }
                if let Some(route) = self.cached(attempt.keys(), place) {
                    return Ok(route);
                }
                // Placement returned a region that lacks the key or is older than the cached one,
                // because it has not yet learned of a split.
                attempt.last = match place {
                    RegionLookup::At(key) => {
                        let key = attempt.keys().plain(key);
                        format!("placement knows no region for {}", key::display(&key))
                    }
                    RegionLookup::Below(end) => {
                        format!("placement knows no region below {}", key::display(end))
                    }
                };
                attempt.pause(BackoffKind::Ordinary, Duration::ZERO).await?;
            }
        })
    }
}
