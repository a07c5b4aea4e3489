//! Error handling between attempts: route cache updates, backoff and the decision to retry.
//!
//! This is off the hot path. Callers box these futures, so that the future of an operation that
//! succeeds at once stays small.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::{BoxFuture, try_join};
use quorate_proto::{Peer, Region, key};
use tracing::debug;

use super::{
    client::Inner,
    execute::{MAX_HOPS, OperationKind, RegionLookup, RetryState},
};
use crate::{
    base::{
        backoff::BackoffKind,
        error::{Error, Result},
        options::ReadFrom,
    },
    router::{RetryAction, Route, routers::KeyMode},
    transport::{command::RequestMode, lane::Outcome, region_error::RegionError},
};

/// Timeout for asking placement for the leader of a region that has lost its quorum.
const QUORUM_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before the other voters are tried, if placement knows no other leader.
const QUORUM_RETRY_DELAY: Duration = Duration::from_millis(300);
/// Number of attempts (about 0.2 s) after which a region that is not ready is looked up again.
const NOT_READY_ATTEMPTS: u32 = 16;

impl RetryState {
    /// Drops the operation id, which stores use to deduplicate a write, before the next attempt.
    /// Fails if an attempt with that id may have been applied.
    fn drop_operation_id(&mut self) -> Result<RetryAction> {
        if self.maybe_applied {
            return Err(self.undetermined_error(&self.last_error));
        }
        self.operation_id = None;
        Ok(RetryAction::Now)
    }

    /// Counts an attempt that a replica could not serve yet. Asks placement now and then, because
    /// the replica may never catch up with the cached route.
    fn wait_for_replica(&mut self) -> RetryAction {
        self.not_ready_attempts += 1;
        let is_due = self.not_ready_attempts.is_multiple_of(NOT_READY_ATTEMPTS);
        if is_due { RetryAction::Ask } else { RetryAction::Pause }
    }
}

impl Inner {
    /// Returns the route for `lookup`, from the cache or from placement.
    pub(crate) async fn route(
        &self,
        attempt: &mut RetryState,
        lookup: &RegionLookup,
    ) -> Result<Arc<Route>> {
        match self.cached_route(attempt.key_mode(), lookup) {
            Some(route) => Ok(route),
            None => self.fetch_route(attempt, lookup).await,
        }
    }

    /// Returns the region that contains `key`, and its leader.
    pub(crate) async fn find_leader(
        &self,
        attempt: &mut RetryState,
        key: Bytes,
    ) -> Result<(Region, Peer)> {
        let lookup = RegionLookup::At(key);
        loop {
            let route = self.route(attempt, &lookup).await?;
            if let Some(leader) = route.known_leader() {
                return Ok((Region::clone(&route.region), leader));
            }
            attempt.last_error = format!("{} has no leader at the moment", route.region.id);
            self.refresh(&route.region, attempt.key_mode(), attempt.deadline).await;
            attempt.pause(&self.io, BackoffKind::Election, Duration::ZERO).await?;
        }
    }

    /// Handles a region error: updates the route cache and backs off if necessary.
    pub(crate) async fn on_region_error(
        &self,
        attempt: &mut RetryState,
        route: &Route,
        peer: Peer,
        mode: RequestMode,
        refusal: RegionError,
    ) -> Result<()> {
        let (region, store) = (route.region.id, peer.store);
        match &refusal {
            RegionError::NotLeader(Some(leader)) => {
                debug!(%region, %store, leader = %leader.store, "redirected");
            }
            other => debug!(%region, %store, reason = %other.reason(), "refused"),
        }
        // Do not record `NoOperationIds` as the last error if the write will be resent at once
        // without its id: that rejection is never the cause of a timeout.
        if !matches!(refusal, RegionError::NoOperationIds) || attempt.maybe_applied {
            attempt.last_error =
                format!("{} on {}: {}", route.region.id, peer.store, refusal.reason());
        }
        attempt.maybe_applied |= !refusal.is_definite();
        if !attempt.may_retry() && !refusal.is_definite() {
            return Err(attempt.undetermined_error(&attempt.last_error.clone()));
        }
        let id = route.region.id;
        let action = match refusal {
            RegionError::NotLeader(hint) if mode != RequestMode::Leader => {
                // The replica has no leader to send its ReadIndex request to.
                let _ = hint;
                attempt.replicas_tried += 1;
                RetryAction::Pause
            }
            RegionError::NotLeader(hint) => {
                if hint.is_none() {
                    // This store does not report a lost quorum, so an election may still succeed.
                    attempt.stores_without_quorum.clear();
                }
                // Without a leader, another replica may still be fresh enough for a stale read.
                attempt.replicas_tried += usize::from(hint.is_none());
                // The router ignores a hint that names a store marked as down. Connect to that
                // store, which clears the mark if the store is up again.
                hint.iter().for_each(|hint| self.io.connect(hint.store));
                self.routers.for_mode(attempt.key_mode()).write().not_leader(id, peer, hint)
            }
            RegionError::DataIsNotReady => {
                attempt.replicas_tried += 1;
                let tried = attempt.replicas_tried % (route.region.peers.len() + 1);
                if tried == 0 { RetryAction::Pause } else { RetryAction::Now }
            }
            RegionError::EpochNotMatch(current) => {
                let keys = attempt.key_mode();
                let current =
                    current.into_iter().filter_map(|region| keys.round_region(region)).collect();
                let mut router = self.routers.for_mode(keys).write();
                match router.epoch_not_match(&route.region, peer.store, current) {
                    RetryAction::Pause => attempt.wait_for_replica(),
                    action @ (RetryAction::Now | RetryAction::Ask) => action,
                }
            }
            RegionError::WrongRegion(_) => {
                self.routers.for_mode(attempt.key_mode()).write().invalidate(&route.region)
            }
            RegionError::WrongStore => {
                self.io.disconnect(peer.store);
                self.routers.for_mode(attempt.key_mode()).write().invalidate(&route.region)
            }
            RegionError::OperationIdOutOfWindow(time_ms) => {
                self.operation_ids.set_time(time_ms, self.io.now());
                attempt.drop_operation_id()?
            }
            RegionError::NoOperationIds => {
                self.operation_ids.suspend(self.io.now());
                attempt.drop_operation_id()?
            }
            RegionError::Busy(min_delay, _) => {
                return attempt.pause(&self.io, BackoffKind::Ordinary, min_delay).await;
            }
            RegionError::Reserved(_) => return attempt.pause_for_reservation(&self.io).await,
            RegionError::NoQuorum(reason) => {
                return self.on_no_quorum(attempt, route, (peer, mode), reason).await;
            }
            RegionError::NotReady(_) | RegionError::StaleCommand => {
                attempt.replicas_tried += usize::from(mode != RequestMode::Leader);
                // An isolated replica stays frozen or uninitialized while the others serve.
                attempt.wait_for_replica()
            }
            RegionError::Unknown(_) => {
                attempt.replicas_tried += usize::from(mode != RequestMode::Leader);
                return attempt.pause(&self.io, BackoffKind::Ordinary, Duration::ZERO).await;
            }
            RegionError::TooLarge(reason) | RegionError::Permanent(reason) => {
                return Err(Error::Refused { operation: attempt.operation, reason });
            }
        };
        self.prepare_retry(attempt, action, &route.region).await
    }

    /// Handles a store's report that it cannot reach a quorum. That store may itself be isolated,
    /// so this tries the leader that placement names, and the other voters. The operation fails if
    /// that search leads back to a store that has already reported.
    async fn on_no_quorum(
        &self,
        attempt: &mut RetryState,
        route: &Route,
        (peer, mode): (Peer, RequestMode),
        reason: String,
    ) -> Result<()> {
        let (region, keys) = (&route.region, attempt.key_mode());
        if attempt.is_stale_read() && attempt.replicas_tried <= region.peers.len() {
            // Another replica may be fresh enough, so try the remaining ones.
            attempt.replicas_tried += 1;
            return self.prepare_retry(attempt, RetryAction::Now, region).await;
        }
        if let OperationKind::Read(from) = &mut attempt.kind {
            *from = ReadFrom::Leader;
        }
        if mode != RequestMode::Leader {
            return self.prepare_retry(attempt, RetryAction::Now, region).await;
        }
        if attempt.stores_without_quorum.contains(&peer.store) {
            return Err(Error::NoQuorum { operation: attempt.operation, reason });
        }
        let router = self.routers.for_mode(keys);
        if attempt.stores_without_quorum.is_empty() {
            let until = attempt.deadline.min(self.io.now() + QUORUM_LOOKUP_TIMEOUT);
            self.refresh(region, keys, until).await;
            let leader = router.read().by_id(region.id).and_then(|route| route.known_leader());
            if leader.is_none_or(|leader| leader.id == peer.id) {
                // The router skips stores that are marked as down. Connecting clears that mark.
                region.peers.iter().for_each(|peer| self.io.connect(peer.store));
                attempt.pause(&self.io, BackoffKind::Ordinary, QUORUM_RETRY_DELAY).await?;
            }
        }
        attempt.stores_without_quorum.push(peer.store);
        router.write().unreachable(region.id, peer);
        self.prepare_retry(attempt, RetryAction::Now, region).await
    }

    /// Handles a request that got no response.
    pub(crate) async fn on_no_response(
        &self,
        attempt: &mut RetryState,
        route: &Route,
        peer: Peer,
        mode: RequestMode,
        outcome: Outcome,
    ) -> Result<()> {
        let (sent, timed_out, cause) = match outcome {
            Outcome::NotSent(reason) => (false, false, reason.to_string()),
            Outcome::Lost(reason) => (true, false, reason.to_string()),
            Outcome::Expired { sent } => {
                (sent, true, format!("no response from {} in time", peer.store))
            }
            Outcome::Response(_) => unreachable!("the caller handles responses"),
        };
        debug!(region = %route.region.id, store = %peer.store, sent, %cause, "no response");
        attempt.maybe_applied |= sent;
        if sent && !attempt.stores_without_quorum.contains(&peer.store) {
            // This store may be a slow leader, so the search has not failed yet.
            attempt.stores_without_quorum.clear();
        }
        if sent && !attempt.may_retry() {
            // Send the next write to another peer.
            self.routers.for_mode(attempt.key_mode()).write().unreachable(route.region.id, peer);
            return Err(attempt.undetermined_error(&cause));
        }
        attempt.last_error = cause;
        if timed_out {
            attempt.timed_out_attempts += 1;
            if self.io.now() >= attempt.deadline {
                return Err(attempt.timeout_error());
            }
            self.fail_over(attempt, route, peer, mode).await?;
            self.refresh(&route.region, attempt.key_mode(), attempt.deadline).await;
            return Ok(());
        }
        self.fail_over(attempt, route, peer, mode).await
    }

    /// Fails over from `peer`, whose store is unreachable or unresponsive.
    async fn fail_over(
        &self,
        attempt: &mut RetryState,
        route: &Route,
        peer: Peer,
        mode: RequestMode,
    ) -> Result<()> {
        attempt.replicas_tried += 1;
        let action = if mode != RequestMode::Leader {
            match attempt.replicas_tried % route.region.peers.len().max(1) {
                0 => RetryAction::Pause,
                _ => RetryAction::Now,
            }
        } else {
            self.routers.for_mode(attempt.key_mode()).write().unreachable(route.region.id, peer)
        };
        self.prepare_retry(attempt, action, &route.region).await
    }

    /// Backs off and refreshes the route, as far as `action` requires it.
    async fn prepare_retry(
        &self,
        attempt: &mut RetryState,
        action: RetryAction,
        region: &Region,
    ) -> Result<()> {
        attempt.redirects += 1;
        match action {
            RetryAction::Now if attempt.redirects < MAX_HOPS => {
                if self.io.now() >= attempt.deadline {
                    Err(attempt.timeout_error())
                } else {
                    Ok(())
                }
            }
            RetryAction::Now | RetryAction::Pause => {
                attempt.pause(&self.io, BackoffKind::Election, Duration::ZERO).await
            }
            RetryAction::Ask => {
                self.refresh(region, attempt.key_mode(), attempt.deadline).await;
                attempt.pause(&self.io, BackoffKind::Election, Duration::ZERO).await
            }
        }
    }

    /// Looks up the region that now contains the start key of `region`. Does nothing if a lookup is
    /// in flight or fails; the caller then backs off and relies on the stores' leader hints.
    async fn refresh(&self, region: &Region, keys: KeyMode, deadline: Instant) {
        let (inner, region) = (self.clone(), region.clone());
        let refresh = async move { inner.refresh_once(&region, keys, deadline).await };
        // The next attempt reports a runtime that has shut down.
        let _ = self.io.detach(Box::pin(refresh)).await;
    }

    /// Keeps others from looking up `region` meanwhile, and so must be detached.
    async fn refresh_once(&self, region: &Region, keys: KeyMode, deadline: Instant) {
        let Some(_guard) = self.pending_lookups.start(region.id) else { return };
        let deadline = deadline.min(self.io.now() + self.options.connect_timeout);
        let lookup = RegionLookup::At(keys.start(region));
        let call = async { self.io.region(keys.start(region), deadline).await.map(|it| vec![it]) };
        let found = self.with_fallback(Box::pin(call), &lookup, &region.peers, deadline).await;
        for found in found.unwrap_or_default() {
            let leader = found.leader.map(|peer| peer.id);
            if let Some(current) = keys.round_region(found.region) {
                self.routers.for_mode(keys).write().refresh(region, current, leader);
            }
        }
    }

    /// Fetches an uncached region, and caches its route.
    pub(crate) fn fetch_route<'a>(
        &'a self,
        attempt: &'a mut RetryState,
        lookup: &'a RegionLookup,
    ) -> BoxFuture<'a, Result<Arc<Route>>> {
        Box::pin(async move {
            let mut is_repeated = false;
            loop {
                let (inner, wanted) = (self.clone(), lookup.clone());
                let mut part = attempt.for_part();
                part.last_error.clone_from(&attempt.last_error);
                let fetch = async move { inner.fetch_once(part, &wanted, is_repeated).await };
                if let Some(route) = self.io.detach(Box::pin(fetch)).await?? {
                    return Ok(route);
                }
                // Placement returned a region that lacks the key or is older than the cached one,
                // because it has not yet learned of a split, or because the split was undone.
                is_repeated = true;
                attempt.last_error = match lookup {
                    RegionLookup::At(key) => {
                        let key = attempt.key_mode().plain_key(key);
                        format!("placement knows no region for {}", key::display(&key))
                    }
                    RegionLookup::Below(end) => {
                        format!("placement knows no region below {}", key::display(end))
                    }
                };
                attempt.pause(&self.io, BackoffKind::Ordinary, Duration::ZERO).await?;
            }
        })
    }

    /// Makes one lookup, and returns the route if it is cached afterwards. This holds a permit, and
    /// so must be detached.
    async fn fetch_once(
        &self,
        attempt: RetryState,
        lookup: &RegionLookup,
        overwrites: bool,
    ) -> Result<Option<Arc<Route>>> {
        let keys = attempt.key_mode();
        // Limit concurrent lookups. Check the cache again after the wait, because another lookup
        // has often fetched the route by then.
        let permit = self.io.timeout_at(attempt.deadline, self.lookup_permits.acquire()).await;
        let _permit = permit.ok_or_else(|| attempt.timeout_error())?;
        if let Some(route) = self.cached_route(keys, lookup) {
            return Ok(Some(route));
        }
        // Every request needs a route, so none is sent before this check has passed.
        let floor = self.io.check_floor(attempt.operation, attempt.deadline);
        let ((), found) =
            try_join(floor, self.find_regions(lookup, keys, attempt.deadline)).await?;
        let mut router = self.routers.for_mode(keys).write();
        for info in found {
            let leader = info.leader.map(|peer| peer.id);
            match keys.round_region(info.region) {
                Some(region) if overwrites => router.overwrite(region, leader),
                Some(region) => _ = router.insert(region, leader),
                None => {}
            }
        }
        drop(router);
        Ok(self.cached_route(keys, lookup))
    }
}
