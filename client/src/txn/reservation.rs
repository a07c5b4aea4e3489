//! Reserves key ranges at their leaders for one attempt of a starving transaction
//! (`docs/design/transactions.md#reservations`).
//!
//! A reservation is advisory. If it is lost, the attempt may conflict.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{
    FutureExt,
    channel::oneshot,
    future::{BoxFuture, Either, Shared, join_all, select},
};
use quorate_proto::wire::kvrpcpb::{self, LockInfo, ScanLockRequest};
use quorate_proto::{KeyRange, RangeSet, Tso};
use tracing::debug;

use super::{
    call::RegionResponse,
    commit_driver::{MAX_EXTRA_INTERVALS, renewal_interval},
    error::{TxnError, TxnResult, from_key_error},
    resolve::LockResolver,
};
use crate::{base::error::Error, dispatch::client::Client};

/// Consecutive rounds without locks after which no write is in flight. One is not enough, because a
/// batch of blind commits can move to the end of its latch queue once.
const QUIET_ROUNDS: u32 = 2;

/// What an attempt reserves.
pub(super) struct ReservationPlan {
    pub(super) keys: RangeSet,
    /// A key that the transaction writes. Stores check that the client may do so.
    pub(super) write_key: Bytes,
    pub(super) first_start: Tso,
    /// The time after which the reservation ends even if the attempt has not.
    pub(super) max_duration: Duration,
}

/// Keeps a reservation alive. Dropping it releases the reservation in the background.
pub(super) struct ReservationGuard {
    stop: oneshot::Sender<()>,
    released: oneshot::Receiver<()>,
}

struct Reservation {
    client: Client,
    plan: ReservationPlan,
    id: u64,
    created_at: Instant,
    /// Transactions that started up to this timestamp can still write.
    exempt_up_to: Tso,
    /// Ranges that together contain all reserved keys. At the last listing, each lay in one region.
    parts: Vec<KeyRange>,
    /// When the last listing began.
    listed_at: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    ListLocks,
    Renew,
    Release,
}

impl Client {
    /// Reserves keys and waits for their current writers, so that a later snapshot stays valid.
    pub(super) fn reserve(
        &self,
        plan: ReservationPlan,
    ) -> BoxFuture<'_, TxnResult<ReservationGuard>> {
        Box::pin(async move {
            let (client, io) = (self.clone(), &self.inner.io);
            let mut reservation = Reservation {
                client,
                plan,
                id: io.random(),
                created_at: io.now(),
                exempt_up_to: Tso::ZERO,
                parts: vec![KeyRange::default()],
                listed_at: io.now(),
            };
            let ((stop, stopped), (done, released)) = (oneshot::channel(), oneshot::channel());
            let (mut caller, drained) = oneshot::channel();
            // A task of its own renews the reservation even while the transaction's body computes,
            // and releases it even if this future is dropped.
            self.inner.spawn_cleanup(async move {
                let result = reservation.drain(&mut caller).await;
                if result.is_err() {
                    reservation.plan.max_duration = Duration::ZERO;
                }
                let _ = caller.send(result);
                reservation.hold(stopped).await;
                drop(done);
            });
            let reason = "the client's runtime has shut down".to_owned();
            drained.await.map_err(|_| Error::Refused { operation: "reserve", reason })??;
            Ok(ReservationGuard { stop, released })
        })
    }
}

impl ReservationGuard {
    /// Releases the reservation. Waits briefly for that if the client's process may exit next.
    pub(super) async fn release(self, client: &Client) {
        drop(self.stop);
        let inner = &client.inner;
        if inner.awaits_lock_release {
            inner.io.timeout_at(inner.io.now() + super::DEADLINE_MARGIN / 2, self.released).await;
        }
    }
}

impl Reservation {
    /// Places the reservation, and waits until its keys have no locks or the deadline passes.
    ///
    /// A lock's holder may need more reserved keys, or wait for a transaction that does. So while
    /// locks remain, all transactions that have started are exempted, at doubling intervals.
    ///
    /// If `caller` stops waiting, this ends between rounds, so that no round follows the release.
    async fn drain(&mut self, caller: &mut oneshot::Sender<TxnResult<()>>) -> TxnResult<()> {
        let client = self.client.clone();
        let inner = &client.inner;
        let mut attempt = inner.txn_retry_state("reserve");
        let (mut next_exemption, mut interval) = (inner.io.now(), inner.txn_limits.lock_ttl / 30);
        let (mut exempted, mut quiet_rounds) = (Tso::ZERO, 0);
        while quiet_rounds < QUIET_ROUNDS
            && inner.io.now() < attempt.deadline
            && !caller.is_canceled()
        {
            let expiry = inner.io.now() + self.ttl();
            let locks = self.list_locks().await?;
            if locks.is_empty() {
                // While a slow region lists its locks, the reservation can expire in the others.
                let is_quiet = self.exempt_up_to.is_zero() && inner.io.now() < expiry;
                quiet_rounds = if is_quiet { quiet_rounds + 1 } else { 0 };
                self.exempt_up_to = Tso::ZERO;
                continue;
            }
            if inner.io.now() >= next_exemption {
                exempted = inner.io.timestamp().await?;
                next_exemption = inner.io.now() + interval;
                interval *= 2;
            }
            (self.exempt_up_to, quiet_rounds) = (exempted, 0);
            let resolved = client.resolve_locks(&mut attempt, locks, LockResolver::Writer);
            match select(resolved, caller.cancellation()).await {
                // The holder may never change the key, so the attempt can still succeed.
                Either::Left((Err(TxnError::Blocked { .. }), _)) | Either::Right(_) => break,
                Either::Left((result, _)) => result?,
            }
        }
        Ok(())
    }

    /// Places the reservation in all its regions, and returns the locks on its keys.
    async fn list_locks(&mut self) -> TxnResult<Vec<LockInfo>> {
        self.listed_at = self.client.inner.io.now();
        let listings = join_all(self.parts.iter().map(|part| self.send(Round::ListLocks, part)));
        let (mut parts, mut locks) = (Vec::new(), Vec::new());
        for listing in listings.await {
            for (part, listed) in listing? {
                parts.push(part);
                locks.extend(listed);
            }
        }
        self.parts = parts;
        Ok(locks)
    }

    /// Renews the reservation until it is stopped or has lasted too long, and then releases it.
    /// Each part has its own schedule, so that a slow region does not let the others expire.
    async fn hold(mut self, stopped: oneshot::Receiver<()>) {
        self.client = self.client.for_cleanup();
        let (stopped, end) =
            (stopped.shared(), self.client.inner.io.now() + self.plan.max_duration);
        join_all(self.parts.iter().map(|part| self.hold_part(part, stopped.clone(), end))).await;
    }

    /// Ends with a release of its own, because its last renewal may follow another part's release.
    /// A former leader gets none, and keeps the reservation until it expires.
    async fn hold_part(
        &self,
        part: &KeyRange,
        mut stopped: Shared<oneshot::Receiver<()>>,
        end: Instant,
    ) {
        let (io, interval) = (&self.client.inner.io, renewal_interval(&self.client));
        let (mut round, mut sent_at) = (Round::Renew, self.listed_at);
        while round == Round::Renew {
            // The TTL runs from a request's arrival, however late its response is.
            if io.timeout_at(sent_at + interval, &mut stopped).await.is_some() || io.now() >= end {
                round = Round::Release;
            }
            sent_at = io.now();
            if let Err(error) = self.send(round, part).await {
                debug!(%error, "failed to renew or release a reservation");
            }
        }
    }

    /// Sends a request to each region with reserved keys in `part`, one after another. Returns each
    /// region's share of `part`, with the locks that it lists.
    async fn send(
        &self,
        round: Round,
        part: &KeyRange,
    ) -> TxnResult<Vec<(KeyRange, Vec<LockInfo>)>> {
        let inner = &self.client.inner;
        let mut cursor = part.start.clone();
        let mut regions = Vec::new();
        while let Some(first) = self.plan.keys.iter_from(&cursor).next()
            && let key = cursor.max(first.start.clone())
            && part.contains(&key)
        {
            let make = |end: &Bytes| {
                let rest = self.plan.keys.iter_from(&key);
                let inside = rest.take_while(|range| end.is_empty() || range.start < *end);
                self.request(round, &inside.cloned().collect::<Vec<_>>())
            };
            let mut attempt = inner.txn_retry_state("reserve");
            let (response, region_end) = match inner.call(&mut attempt, &key, make).await? {
                RegionResponse::Response(response, region_end) => (response, region_end),
                RegionResponse::TooLarge(reason) => {
                    return Err(Error::Refused { operation: "reserve", reason }.into());
                }
            };
            if let Some(error) = response.error {
                return Err(from_key_error("reserve", error));
            }
            if region_end.is_empty() || !part.contains(&region_end) {
                regions.push((KeyRange::new(key, part.end.clone()), response.locks));
                break;
            }
            regions.push((KeyRange::new(key, region_end.clone()), response.locks));
            cursor = region_end;
        }
        Ok(regions)
    }

    /// Returns how long the reservation must last without a renewal. That grows with its age: on an
    /// overloaded machine, the pauses between renewals are longer, and so is the attempt.
    fn ttl(&self) -> Duration {
        let (inner, limit) =
            (&self.client.inner, renewal_interval(&self.client) * MAX_EXTRA_INTERVALS);
        inner.txn_limits.lock_ttl + (inner.io.now() - self.created_at).min(limit)
    }

    fn request(&self, round: Round, ranges: &[KeyRange]) -> ScanLockRequest {
        let to_wire = |range: &KeyRange| kvrpcpb::KeyRange {
            start_key: range.start.clone(),
            end_key: range.end.clone(),
        };
        let reservation = kvrpcpb::Reservation {
            id: self.id,
            ranges: ranges.iter().map(to_wire).collect(),
            first_start_ts: self.plan.first_start.0,
            exempt_up_to: self.exempt_up_to.0,
            ttl_ms: if round == Round::Release { 0 } else { self.ttl().as_millis() as u64 },
            list_locks: round == Round::ListLocks,
        };
        // The store checks the caller's roles for this empty range.
        ScanLockRequest {
            start_key: self.plan.write_key.clone(),
            end_key: self.plan.write_key.clone(),
            reservation: Some(reservation),
            ..ScanLockRequest::default()
        }
    }
}
