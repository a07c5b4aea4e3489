//! One operation on one region: route, send, learn from the answer, and decide.
//!
//! The rule for trying again: a **definite** refusal, and whatever was never sent, is tried again
//! on a corrected route until the operation's deadline. A **read** is tried again whatever
//! happened. So is a **write**, under its id ([`once`](crate::once)); one that was sent and is
//! never answered ends as [`Error::Undetermined`], at once if it has no id.
//! A **transactional** request is sent again like a read: stores tell
//! repeats from first attempts by the transaction's start.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::{
    Peer, Region, Role,
    access::AccessDenial,
    wire::{kvrpcpb, raw::OperationId, tikvpb::batch_commands_request::request::Cmd as Command},
};

use crate::{
    Error, ReadFrom, Result,
    backoff::{Backoff, BackoffKind},
    client::Inner,
    command::{self, StoreResponse},
    lane::{AttemptDeadline, Outcome},
    once::{self, WriteTicket},
    refusal::RegionRefusal,
    router::Route,
    routers::KeyMode,
};

/// Whether a lost request may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationKind {
    /// It changes nothing.
    Read(ReadFrom),
    /// It must not be applied twice.
    Write,
    /// A store tells a repeated one from the first: sent again until it is answered.
    Transactional,
}

/// What a peer is asked as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestMode {
    /// The leader.
    Leader,
    /// A replica, which asks its leader up to where to read.
    Replica,
    /// A replica that asks nobody, if it is not older than this.
    Stale(Duration),
}

/// How a region is found.
#[derive(Clone, Debug)]
pub(crate) enum RegionLookup {
    /// The region that holds this key.
    At(Bytes),
    /// The region that holds the keys just below this one; empty: the last region.
    Below(Bytes),
}

/// What is left for the last look at a lock: three round trips.
const LAST_LOOK: Duration = Duration::from_millis(200);
/// As good as for ever: a clock cannot show a later time than it has numbers for.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3_600);

/// One operation as a whole: its deadline and its memory over all attempts.
pub(crate) struct RetryState {
    pub(crate) operation: &'static str,
    pub(crate) kind: OperationKind,
    pub(crate) deadline: Instant,
    allowed: Duration,
    /// Made only once it is needed.
    backoff: Option<Box<Backoff>>,
    /// Peers that could not serve a read which another may serve.
    pub(crate) replicas_tried: usize,
    /// Moves without a pause since the last one.
    pub(crate) hops: u32,
    /// Answers that the region has lost its quorum.
    pub(crate) without_quorum: usize,
    /// An attempt was sent and not answered: it may have been carried out.
    pub(crate) open: bool,
    /// Attempts that were not answered in time.
    pub(crate) expired: u32,
    /// The id of a write, from its first attempt on.
    pub(crate) ticket: Option<WriteTicket>,
    /// What the user calls the write.
    pub(crate) name: Option<Box<OperationId>>,
    /// Why the last attempt failed.
    pub(crate) last: String,
}

/// Moves without a pause before one is forced: two stores may name each other as the leader.
pub(crate) const MAX_HOPS: u32 = 6;

impl RetryState {
    pub(crate) fn new(operation: &'static str, kind: OperationKind, allowed: Duration) -> Self {
        Self {
            operation,
            kind,
            deadline: Instant::now() + allowed.min(LONGEST),
            allowed,
            backoff: None,
            replicas_tried: 0,
            hops: 0,
            without_quorum: 0,
            open: false,
            expired: 0,
            ticket: None,
            name: None,
            last: String::new(),
        }
    }

    /// A part of this operation that goes its own way, under the same deadline.
    pub(crate) fn part(&self) -> Self {
        Self { deadline: self.deadline, ..Self::new(self.operation, self.kind, self.allowed) }
    }

    pub(crate) fn timeout(&self) -> Error {
        let last = match self.last.as_str() {
            "" => "no answer",
            last => last,
        };
        Error::Timeout { operation: self.operation, after: self.allowed, last: last.to_owned() }
    }

    pub(crate) fn undetermined(&self, cause: &str) -> Error {
        Error::Undetermined { operation: self.operation, cause: cause.to_owned() }
    }

    /// Whatever ends a write says nothing about an earlier attempt that was never answered.
    pub(crate) fn conclude(&self, error: Error) -> Error {
        match self.kind == OperationKind::Write && self.open && !error.is_undetermined() {
            true => self.undetermined(&format!("an answer was lost, and then: {}", self.last)),
            false => error,
        }
    }

    /// A store's refusal in words. Every copy of a write gets the same one, unless it is for a missing
    /// right: that may have been there for an earlier copy.
    fn failed(&mut self, reason: String) -> Error {
        if !AccessDenial::is_told_by(&reason) {
            return Error::Refused { operation: self.operation, reason };
        }
        self.last.clone_from(&reason);
        self.conclude(Error::Refused { operation: self.operation, reason })
    }

    /// Waits before the next attempt.
    pub(crate) async fn pause(&mut self, pace: BackoffKind, floor: Duration) -> Result<()> {
        self.pause_before(self.deadline, pace, floor).await
    }

    /// Waits for somebody's lock. Gives up where the next look at it might not end in time: that would be a
    /// time-out that names no lock.
    pub(crate) async fn pause_for_lock(&mut self) -> Result<()> {
        let look = (self.allowed / 2).min(LAST_LOOK);
        self.pause_before(self.deadline - look, BackoffKind::Ordinary, Duration::ZERO).await
    }

    async fn pause_before(
        &mut self,
        end: Instant,
        pace: BackoffKind,
        floor: Duration,
    ) -> Result<()> {
        self.hops = 0;
        let backoff = self.backoff.get_or_insert_with(|| Box::new(Backoff::new(rand::random())));
        let wait = backoff.next(pace, floor);
        if Instant::now() + wait >= end {
            return Err(self.timeout());
        }
        tokio::time::sleep(wait).await;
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

    /// Which map it is routed by.
    pub(crate) fn keys(&self) -> KeyMode {
        match self.kind {
            OperationKind::Read(_) | OperationKind::Write => KeyMode::Raw,
            OperationKind::Transactional => KeyMode::Transactional,
        }
    }

    /// Whether it is sent again after it was sent and not answered.
    pub(crate) fn may_repeat(&self) -> bool {
        match self.kind {
            OperationKind::Read(_) | OperationKind::Transactional => true,
            OperationKind::Write => self.ticket.is_some(),
        }
    }
}

/// Builds a request for a region; none where it does not fit that one.
type RequestMaker<'a> = dyn Fn(&Region, kvrpcpb::Context) -> Option<Command> + Sync + 'a;

/// What one region had to say.
pub(crate) enum Exchange {
    /// The answer, and the route it came by.
    Answered(StoreResponse, Arc<Route>),
    /// The region at that place does not fit the request any more: cut it anew.
    Moved,
    /// The answer to this read would be too large, in the store's words: ask for less.
    TooLarge(String),
}

impl Inner {
    /// Sends one request to the region at `place`, until it is answered. `make` builds it for a
    /// region, or says that it does not fit that region.
    ///
    /// Boxed, as are other large futures of this crate: an `async fn` is compiled anew, with all that it
    /// awaits, by every crate that awaits it.
    pub(crate) fn exchange<'a>(
        &'a self,
        attempt: &'a mut RetryState,
        place: &'a RegionLookup,
        make: &'a RequestMaker<'a>,
    ) -> BoxFuture<'a, Result<Exchange>> {
        Box::pin(async move {
            let error = match self.ask(attempt, place, make).await {
                Ok(Exchange::Answered(StoreResponse::Failed(words), _)) => {
                    return Err(attempt.failed(words.into()));
                }
                Ok(exchange) => return Ok(exchange),
                Err(error) => error,
            };
            Err(attempt.conclude(error))
        })
    }

    async fn ask(
        &self,
        attempt: &mut RetryState,
        place: &RegionLookup,
        make: &RequestMaker<'_>,
    ) -> Result<Exchange> {
        loop {
            let route = match self.cached(attempt.keys(), place) {
                Some(route) => route,
                None => self.learn(attempt, place).await?,
            };
            let Some((peer, ask)) = self.choose(attempt, &route) else {
                attempt.last = format!("{} has no peers", route.region.id);
                self.routers.of(attempt.keys()).write().invalidate(&route.region);
                Box::pin(attempt.pause(BackoffKind::Ordinary, Duration::ZERO)).await?;
                continue;
            };
            let context = command::context(&route, peer, ask);
            let Some(request) = make(&route.region, context) else { return Ok(Exchange::Moved) };
            if attempt.kind == OperationKind::Write
                && attempt.ticket.is_none()
                && (self.has_operation_ids || attempt.name.is_some())
            {
                attempt.ticket = self.tickets.issue(attempt.name.as_deref());
            }
            let request = match &attempt.ticket {
                Some(ticket) => once::wrap(&ticket.id, request),
                None => request,
            };
            let timed = (ask != RequestMode::Leader).then(|| self.nearby.begin(peer.store));
            let bytes = command::size(&request);
            let outcome = match self.stores.lane(peer.store, bytes) {
                Ok(lane) => {
                    let deadline = AttemptDeadline {
                        attempt: self.attempt_deadline(attempt, bytes),
                        operation: attempt.deadline,
                    };
                    match lane.send(request, bytes, deadline) {
                        Ok(outcome) => outcome.await.unwrap_or_else(|_| Outcome::runtime_ended()),
                        Err(held) => lane.send_later(held).await,
                    }
                }
                Err(why) => Outcome::NotSent(why),
            };
            if let Some(timed) = timed {
                timed.end(matches!(outcome, Outcome::Answer(_)));
            }
            match outcome {
                Outcome::Answer(StoreResponse::Refused(refusal)) => {
                    if let (true, RegionRefusal::TooLarge(words)) =
                        (attempt.kind != OperationKind::Write, &*refusal)
                    {
                        return Ok(Exchange::TooLarge(words.clone()));
                    }
                    Box::pin(self.refused(attempt, &route, peer, ask, *refusal)).await?;
                }
                Outcome::Answer(StoreResponse::Nothing) => {
                    let refusal = match (&attempt.ticket, &attempt.name) {
                        (Some(_), None) => RegionRefusal::NoOperationIds,
                        _ => RegionRefusal::Hopeless(format!(
                            "{} does not know this request: upgrade the cluster",
                            peer.store
                        )),
                    };
                    Box::pin(self.refused(attempt, &route, peer, ask, refusal)).await?;
                }
                Outcome::Answer(answer) => {
                    if ask == RequestMode::Leader && route.known_leader() != Some(peer) {
                        self.routers.of(attempt.keys()).write().answered(route.region.id, peer);
                    }
                    return Ok(Exchange::Answered(answer, route));
                }
                Outcome::NotSent(_) | Outcome::Lost(_) | Outcome::Expired { .. } => {
                    Box::pin(self.unanswered(attempt, &route, peer, ask, outcome)).await?;
                }
            }
        }
    }

    /// Until when one attempt of so many bytes is waited for.
    fn attempt_deadline(&self, attempt: &RetryState, bytes: usize) -> Instant {
        let times = match attempt.kind {
            OperationKind::Write if attempt.ticket.is_none() => return attempt.deadline,
            // Copies of what is merely slow would make it slower.
            OperationKind::Write => (1 + (bytes >> 20) as u32) << attempt.expired.min(8),
            OperationKind::Read(_) | OperationKind::Transactional => 1,
        };
        attempt.deadline.min(Instant::now() + self.options.read_attempt.min(LONGEST) * times)
    }

    /// The cached region at `place`.
    pub(crate) fn cached(&self, keys: KeyMode, place: &RegionLookup) -> Option<Arc<Route>> {
        let router = self.routers.of(keys).read();
        match place {
            RegionLookup::At(key) => router.lookup(key).cloned(),
            RegionLookup::Below(end) => router.lookup_below(end).cloned(),
        }
    }

    /// Which peer to ask, and as what.
    fn choose(&self, attempt: &RetryState, route: &Route) -> Option<(Peer, RequestMode)> {
        let leader = route.target();
        let as_leader = leader.map(|peer| (peer, RequestMode::Leader));
        match attempt.kind {
            OperationKind::Write
            | OperationKind::Transactional
            | OperationKind::Read(ReadFrom::Leader) => as_leader,
            OperationKind::Read(ReadFrom::Follower) => self.replica(attempt, route, |_| true),
            OperationKind::Read(ReadFrom::Learner) => {
                self.replica(attempt, route, |peer| peer.role == Role::Learner)
            }
            // A replica, the leader where that one is too old, then the other replicas.
            OperationKind::Read(ReadFrom::Stale(bound)) => {
                let order = self.nearby.order(&route.region.peers, self.replica_turn());
                match attempt.replicas_tried % (order.len() + 1) {
                    1 => as_leader,
                    turn => order
                        .get(turn.saturating_sub(1))
                        .map(|peer| (*peer, RequestMode::Stale(bound))),
                }
            }
        }
    }

    /// One of the replicas that count, the quickest first; once all of them have refused, the
    /// leader, then they again. The leader where there is none.
    fn replica(
        &self,
        attempt: &RetryState,
        route: &Route,
        counts: impl Fn(&Peer) -> bool,
    ) -> Option<(Peer, RequestMode)> {
        let leader = route.target();
        let is_leader = |peer: &Peer| Some(peer.id) == leader.map(|leader| leader.id);
        let peers = route.region.peers.iter();
        let others: Vec<Peer> =
            peers.filter(|peer| !is_leader(peer) && counts(peer)).copied().collect();
        if others.is_empty() {
            return leader.map(|peer| (peer, RequestMode::Replica));
        }
        let turn = attempt.replicas_tried % (others.len() + 1);
        let order = self.nearby.order(&others, self.replica_turn());
        let as_leader = leader.map(|peer| (peer, RequestMode::Leader));
        order.get(turn).map(|peer| (*peer, RequestMode::Replica)).or(as_leader)
    }
}

#[cfg(test)]
#[path = "execute_tests.rs"]
mod tests;
