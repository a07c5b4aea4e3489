//! The retry loop of one operation on one region: route, send, and handle the response.
//!
//! A request that was **definitely rejected** or never sent is retried on a corrected route until
//! the deadline. A **read** is retried after any failure. So is a **write** that has an operation
//! id ([`idempotency`]). A write that never gets a response fails with
//! [`Error::Undetermined`], immediately if it has no id. A **transactional** request is retried
//! like a read, because stores deduplicate it by its start timestamp.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::wire::kvrpcpb;
use quorate_proto::wire::raw::OperationId;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{Peer, Region, Role, StoreId};
use tracing::{debug_span, trace};

use super::client::Inner;
use crate::{
    base::{
        backoff::{BackoffKind, RetryDelays},
        error::{Error, RUNTIME_ENDED, Result},
        options::{MAX_TIMEOUT, ReadFrom},
        trace::traced,
    },
    idempotency::{self, OperationIdGuard},
    router::{Route, routers::KeyMode},
    transport::{
        command::{self, RequestMode, StoreResponse},
        io::Io,
        lane::{AttemptDeadline, Outcome},
        region_error::RegionError,
    },
};

/// The kind of an operation, which decides whether a lost request may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationKind {
    /// A raw read, which is always safe to retry.
    Read(ReadFrom),
    /// A raw write, which must not be applied twice.
    Write,
    /// A transactional request, which is idempotent and is retried until there is a response.
    Transactional,
}

/// Identifies the region to route to.
#[derive(Clone, Debug)]
pub(crate) enum RegionLookup {
    /// The region that holds this key.
    At(Bytes),
    /// The region that holds the keys just below this one, or the last region if it is empty.
    Below(Bytes),
}

/// Time reserved before the deadline for a final check of a blocking lock (three round trips).
const LAST_LOCK_CHECK: Duration = Duration::from_millis(200);
/// The upper bound of that time if round trips are slow.
const SLOW_LOCK_CHECK: Duration = Duration::from_secs(2);

/// The deadline of an operation and its state across attempts.
pub(crate) struct RetryState {
    pub(crate) operation: &'static str,
    pub(crate) kind: OperationKind,
    pub(crate) deadline: Instant,
    time_limit: Duration,
    /// Created on the first retry.
    backoff: Option<Box<RetryDelays>>,
    /// Number of replicas that could not serve this read.
    pub(crate) replicas_tried: usize,
    /// The store that got the previous attempt.
    last_store: Option<StoreId>,
    /// Redirects since the last backoff.
    pub(crate) redirects: u32,
    /// The stores that have reported that they cannot reach a quorum of the region.
    pub(crate) stores_without_quorum: Vec<StoreId>,
    /// True if an attempt got no response, and so may have been applied.
    pub(crate) maybe_applied: bool,
    /// Number of attempts that timed out.
    pub(crate) timed_out_attempts: u32,
    /// Number of attempts that a replica refused because it could not serve yet.
    pub(crate) not_ready_attempts: u32,
    /// The operation id of a write, assigned at its first attempt.
    pub(crate) operation_id: Option<OperationIdGuard>,
    /// The id derived from the idempotency key (operation name) that the user gave the write.
    pub(crate) named_operation_id: Option<Box<OperationId>>,
    /// Why the last attempt failed.
    pub(crate) last_error: String,
}

/// Maximum redirects without a backoff. Two stores may name each other as the leader.
pub(crate) const MAX_HOPS: u32 = 6;

impl RetryState {
    pub(crate) fn new(
        operation: &'static str,
        kind: OperationKind,
        time_limit: Duration,
        now: Instant,
    ) -> Self {
        Self {
            operation,
            kind,
            deadline: now + time_limit.min(MAX_TIMEOUT),
            time_limit,
            backoff: None,
            replicas_tried: 0,
            last_store: None,
            redirects: 0,
            stores_without_quorum: Vec::new(),
            maybe_applied: false,
            timed_out_attempts: 0,
            not_ready_attempts: 0,
            operation_id: None,
            named_operation_id: None,
            last_error: String::new(),
        }
    }

    /// Moves the deadline to `end` if that is earlier.
    pub(crate) fn until(mut self, end: Option<Instant>) -> Self {
        self.deadline = end.map_or(self.deadline, |end| end.min(self.deadline));
        self
    }

    /// Returns a fresh state for one part of this operation, with the same deadline.
    pub(crate) fn for_part(&self) -> Self {
        Self {
            time_limit: self.time_limit,
            named_operation_id: self.named_operation_id.clone(),
            ..Self::new(self.operation, self.kind, Duration::ZERO, self.deadline)
        }
    }

    pub(crate) fn timeout_error(&self) -> Error {
        let last_error = match self.last_error.as_str() {
            "" => "no response",
            last_error => last_error,
        };
        Error::Timeout {
            operation: self.operation,
            after: self.time_limit,
            last: last_error.to_owned(),
        }
    }

    pub(crate) fn undetermined_error(&self, cause: &str) -> Error {
        Error::Undetermined { operation: self.operation, cause: cause.to_owned() }
    }

    /// Turns the final error of a write into `Undetermined` if an earlier attempt got no response.
    pub(crate) fn final_error(&self, error: Error) -> Error {
        match self.kind == OperationKind::Write && self.maybe_applied && !error.is_undetermined() {
            true => self
                .undetermined_error(&format!("a response was lost, and then: {}", self.last_error)),
            false => error,
        }
    }

    /// Converts a store's error message to an [`Error`]. The refusal of a retry does not prove that
    /// an earlier attempt failed too: a role may have been revoked since.
    fn store_error(&mut self, reason: String) -> Error {
        self.last_error.clone_from(&reason);
        self.final_error(Error::Refused { operation: self.operation, reason })
    }

    /// Waits before the next attempt.
    pub(crate) async fn pause(
        &mut self,
        io: &Io,
        backoff_kind: BackoffKind,
        min_delay: Duration,
    ) -> Result<()> {
        self.pause_before(io, self.deadline, backoff_kind, min_delay).await
    }

    /// Waits for another transaction's lock. Gives up if the next check might not finish in time,
    /// so that the caller can report the blocking lock instead of a generic timeout.
    /// `check_time` is the duration of the previous check.
    pub(crate) async fn pause_for_lock(&mut self, io: &Io, check_time: Duration) -> Result<()> {
        let end = self.last_check().min(self.deadline - (2 * check_time).min(SLOW_LOCK_CHECK));
        self.pause_before(io, end, BackoffKind::Ordinary, Duration::ZERO).await
    }

    /// Waits for a reservation as for a lock. The delays are short, because a refusal is cheap and
    /// others may in turn be waiting for this transaction's reservation.
    pub(crate) async fn pause_for_reservation(&mut self, io: &Io) -> Result<()> {
        self.pause_before(io, self.last_check(), BackoffKind::Election, Duration::ZERO).await
    }

    /// Returns the time after which the check of a lock may not finish.
    pub(crate) fn last_check(&self) -> Instant {
        self.deadline - (self.time_limit / 2).min(LAST_LOCK_CHECK)
    }

    async fn pause_before(
        &mut self,
        io: &Io,
        end: Instant,
        backoff_kind: BackoffKind,
        min_delay: Duration,
    ) -> Result<()> {
        self.redirects = 0;
        let backoff = self.backoff.get_or_insert_with(|| Box::new(RetryDelays::new(io.random())));
        let wait = backoff.next(backoff_kind, min_delay);
        if io.now() + wait >= end {
            return Err(self.timeout_error());
        }
        io.sleep(wait).await;
        Ok(())
    }

    pub(crate) fn is_stale_read(&self) -> bool {
        match self.kind {
            OperationKind::Read(ReadFrom::Stale(_)) => true,
            OperationKind::Read(ReadFrom::Leader | ReadFrom::Follower | ReadFrom::Learner)
            | OperationKind::Write
            | OperationKind::Transactional => false,
        }
    }

    /// Returns the key mode, which selects the route cache.
    pub(crate) fn key_mode(&self) -> KeyMode {
        match self.kind {
            OperationKind::Read(_) | OperationKind::Write => KeyMode::Raw,
            OperationKind::Transactional => KeyMode::Transactional,
        }
    }

    /// Returns true if a request that got no response may be sent again.
    pub(crate) fn may_retry(&self) -> bool {
        match self.kind {
            OperationKind::Read(_) | OperationKind::Transactional => true,
            OperationKind::Write => self.operation_id.is_some(),
        }
    }
}

/// Builds the request for a region, or returns `None` if its keys are not all in that region.
type RequestBuilder<'a> = dyn Fn(&Region, kvrpcpb::Context) -> Option<RequestCmd> + Sync + 'a;

/// The result of a request to one region.
pub(crate) enum Exchange {
    /// The response, and the route that the request used.
    Response(StoreResponse, Arc<Route>),
    /// The request's keys are no longer all in one region, so they must be partitioned again.
    Moved,
    /// The response would be too large, so the read must be smaller. Holds the store's message.
    TooLarge(String),
}

impl Inner {
    /// Sends a request to the region at `lookup`, retrying until there is a response. `make` builds
    /// the request for a region.
    ///
    /// Like other large futures of this crate it is boxed, because an unboxed future is compiled
    /// again in every crate that awaits it.
    pub(crate) fn send_with_retry<'a>(
        &'a self,
        attempt: &'a mut RetryState,
        lookup: &'a RegionLookup,
        make: &'a RequestBuilder<'a>,
    ) -> BoxFuture<'a, Result<Exchange>> {
        let span = debug_span!("request", operation = attempt.operation);
        let exchange = Box::pin(async move {
            let error = match self.send_with_retries(attempt, lookup, make).await {
                Ok(Exchange::Response(StoreResponse::Failed(message), _)) => {
                    return Err(attempt.store_error(message.into()));
                }
                Ok(exchange) => return Ok(exchange),
                Err(error) => error,
            };
            Err(attempt.final_error(error))
        });
        traced(span, exchange)
    }

    async fn send_with_retries(
        &self,
        attempt: &mut RetryState,
        lookup: &RegionLookup,
        make: &RequestBuilder<'_>,
    ) -> Result<Exchange> {
        loop {
            self.io.check_runtime().inspect_err(|_| attempt.last_error = RUNTIME_ENDED.into())?;
            let route = match self.cached_route(attempt.key_mode(), lookup) {
                Some(route) => route,
                None => self.fetch_route(attempt, lookup).await?,
            };
            let Some((peer, mode)) = self.select_peer(attempt, &route) else {
                attempt.last_error = format!("{} has no peers", route.region.id);
                self.routers.for_mode(attempt.key_mode()).write().invalidate(&route.region);
                Box::pin(attempt.pause(&self.io, BackoffKind::Ordinary, Duration::ZERO)).await?;
                continue;
            };
            attempt.last_store = Some(peer.store);
            let mut context = command::context(&route, peer, mode);
            context.ignores_quotas = self.ignores_quotas;
            let Some(mut request) = make(&route.region, context) else {
                return Ok(Exchange::Moved);
            };
            self.on_behalf.attach(&mut request, || self.io.now());
            // Only a gateway's write needs the time.
            let sent_at = (self.on_behalf.until().is_some()
                && matches!(request, RequestCmd::Prewrite(_)))
            .then(|| self.io.now());
            if attempt.kind == OperationKind::Write
                && attempt.operation_id.is_none()
                && (self.has_operation_ids || attempt.named_operation_id.is_some())
            {
                attempt.operation_id =
                    self.operation_ids.issue(attempt.named_operation_id.as_deref(), self.io.now());
            }
            let request = match &attempt.operation_id {
                Some(operation_id) => idempotency::wrap(&operation_id.id, request),
                None => request,
            };
            let latency_timer = (mode != RequestMode::Leader)
                .then(|| self.replica_selector.begin(peer.store, self.io.now()));
            let bytes = command::size(&request);
            let deadline = AttemptDeadline {
                attempt: self.attempt_deadline(attempt, bytes),
                operation: attempt.deadline,
            };
            trace!(region = %route.region.id, store = %peer.store, bytes, "sending");
            let outcome = self.io.send(peer.store, request, bytes, deadline).await;
            if let Some(latency_timer) = latency_timer {
                latency_timer.end(matches!(outcome, Outcome::Response(_)), self.io.now());
            }
            match outcome {
                Outcome::Response(StoreResponse::Refused(mut refusal)) => {
                    if let Some(sent_at) = sent_at
                        && let RegionError::Busy(backoff, _) = &mut *refusal
                    {
                        self.follow_client(attempt, backoff, sent_at);
                    }
                    if let (true, RegionError::TooLarge(message)) =
                        (attempt.kind != OperationKind::Write, &*refusal)
                    {
                        return Ok(Exchange::TooLarge(message.clone()));
                    }
                    Box::pin(self.on_region_error(attempt, &route, peer, mode, *refusal)).await?;
                }
                Outcome::Response(StoreResponse::Unsupported) => {
                    let store = peer.store;
                    let refusal =
                        RegionError::Permanent(format!("{store} does not support this request"));
                    Box::pin(self.on_region_error(attempt, &route, peer, mode, refusal)).await?;
                }
                Outcome::Response(response) => {
                    if mode == RequestMode::Leader && route.known_leader() != Some(peer) {
                        self.routers
                            .for_mode(attempt.key_mode())
                            .write()
                            .confirm_leader(route.region.id, peer);
                    }
                    return Ok(Exchange::Response(response, route));
                }
                Outcome::NotSent(_) | Outcome::Lost(_) | Outcome::Expired { .. } => {
                    Box::pin(self.on_no_response(attempt, &route, peer, mode, outcome)).await?;
                }
            }
        }
    }

    /// Lets a write that a busy store has refused wait for as long as the gateway's client does. A
    /// refusal with a backoff comes from the store's queue, and so shows that its region is served.
    fn follow_client(&self, attempt: &mut RetryState, backoff: &mut Duration, sent_at: Instant) {
        let now = self.io.now();
        if !self.on_behalf.waits_at(now + *backoff) {
            attempt.deadline = now;
        } else if !backoff.is_zero() {
            attempt.deadline = now + attempt.time_limit.min(MAX_TIMEOUT);
            // The disk must not idle while a whole burst backs off after its wait in the queue.
            *backoff = backoff.saturating_sub(now - sent_at);
        }
    }

    /// Returns the deadline of one attempt with a request of `bytes` bytes.
    fn attempt_deadline(&self, attempt: &RetryState, bytes: usize) -> Instant {
        let timeout_factor = match attempt.kind {
            OperationKind::Write if attempt.operation_id.is_none() => return attempt.deadline,
            // The timeout grows with each MiB and each earlier timeout. Retrying a write that is
            // merely slow would slow it further, and a fixed timeout would fail every attempt while
            // disk writes take longer than the timeout.
            OperationKind::Write | OperationKind::Transactional => {
                (1 + (bytes >> 20) as u32) << attempt.timed_out_attempts.min(8)
            }
            OperationKind::Read(_) => 1,
        };
        attempt
            .deadline
            .min(self.io.now() + self.options.read_attempt.min(MAX_TIMEOUT) * timeout_factor)
    }

    /// Returns the cached route for `lookup`.
    pub(crate) fn cached_route(&self, keys: KeyMode, lookup: &RegionLookup) -> Option<Arc<Route>> {
        let router = self.routers.for_mode(keys).read();
        match lookup {
            RegionLookup::At(key) => router.lookup(key).cloned(),
            RegionLookup::Below(end) => router.lookup_below(end).cloned(),
        }
    }

    /// Selects the peer and the request mode for the next attempt.
    fn select_peer(&self, attempt: &RetryState, route: &Route) -> Option<(Peer, RequestMode)> {
        let leader = route.target();
        let as_leader = leader.map(|peer| (peer, RequestMode::Leader));
        match attempt.kind {
            OperationKind::Write
            | OperationKind::Transactional
            | OperationKind::Read(ReadFrom::Leader) => as_leader,
            OperationKind::Read(ReadFrom::Follower) => {
                self.select_replica(attempt, route, |_| true)
            }
            OperationKind::Read(ReadFrom::Learner) => {
                self.select_replica(attempt, route, |peer| peer.role == Role::Learner)
            }
            // Try one replica, then the leader if that one is too stale, then the other replicas.
            OperationKind::Read(ReadFrom::Stale(bound)) => {
                let order =
                    self.replica_selector.order(&route.region.peers, self.next_round_robin());
                match attempt.replicas_tried % (order.len() + 1) {
                    1 => as_leader,
                    turn => order
                        .get(turn.saturating_sub(1))
                        .map(|peer| (*peer, RequestMode::Stale(bound))),
                }
            }
        }
    }

    /// Selects among the non-leader replicas that `is_eligible` accepts, fastest first. After all
    /// have failed it selects the leader and starts over. If none is accepted, it selects the
    /// leader.
    fn select_replica(
        &self,
        attempt: &RetryState,
        route: &Route,
        is_eligible: impl Fn(&Peer) -> bool,
    ) -> Option<(Peer, RequestMode)> {
        let leader = route.target();
        let is_leader = |peer: &Peer| Some(peer.id) == leader.map(|leader| leader.id);
        let peers = route.region.peers.iter();
        let others: Vec<Peer> =
            peers.filter(|peer| !is_leader(peer) && is_eligible(peer)).copied().collect();
        if others.is_empty() {
            return leader.map(|peer| (peer, RequestMode::Replica));
        }
        let turn = attempt.replicas_tried % (others.len() + 1);
        let mut order = self.replica_selector.order(&others, self.next_round_robin());
        // A slow failure lowers a replica's rank, which must not give it the next turn too.
        if turn > 0 && order.get(turn).is_some_and(|peer| Some(peer.store) == attempt.last_store) {
            order.swap(turn - 1, turn);
        }
        let as_leader = leader.map(|peer| (peer, RequestMode::Leader));
        order.get(turn).map(|peer| (*peer, RequestMode::Replica)).or(as_leader)
    }
}

#[cfg(test)]
#[path = "execute_tests.rs"]
mod tests;
