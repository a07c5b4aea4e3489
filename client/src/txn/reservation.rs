//! Reserves key ranges at their leaders for one attempt of a starving transaction (ADR 96).
//!
//! A reservation is advisory. If it is lost, or an older store ignores it, the attempt may conflict.

use std::time::Duration;

use bytes::Bytes;
use futures::{
    channel::oneshot,
    future::{BoxFuture, Either, select},
};
use quorate_proto::{KeyRange, Tso};
use quorate_wire::{
    kvrpcpb::{self, LockInfo, ScanLockRequest},
    range_set::RangeSet,
};
use tracing::debug;

use super::{
    call::RegionResponse,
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
    /// Transactions that started up to this timestamp can still write.
    exempt_up_to: Tso,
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
            let mut reservation =
                Reservation { client, plan, id: io.random(), exempt_up_to: Tso::ZERO };
            let ((stop, stopped), (done, released)) = (oneshot::channel(), oneshot::channel());
            let (mut caller, drained) = oneshot::channel();
            // A task of its own renews the reservation even while the transaction's body computes,
            // and releases it even if this future is dropped.
            io.spawn(async move {
                let result = reservation.drain(&mut caller).await;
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
        let inner = &self.client.inner;
        let mut attempt = inner.txn_retry_state("reserve");
        let (mut next_exemption, mut interval) = (inner.io.now(), inner.txn_limits.lock_ttl / 30);
        let (mut exempted, mut quiet_rounds) = (Tso::ZERO, 0);
        while quiet_rounds < QUIET_ROUNDS
            && inner.io.now() < attempt.deadline
            && !caller.is_canceled()
        {
            let locks = self.send(Round::ListLocks).await?;
            if locks.is_empty() {
                quiet_rounds += u32::from(self.exempt_up_to.is_zero());
                self.exempt_up_to = Tso::ZERO;
                continue;
            }
            if inner.io.now() >= next_exemption {
                exempted = inner.io.timestamp().await?;
                next_exemption = inner.io.now() + interval;
                interval *= 2;
            }
            (self.exempt_up_to, quiet_rounds) = (exempted, 0);
            let resolved = self.client.resolve_locks(&mut attempt, locks, LockResolver::Writer);
            match select(resolved, caller.cancellation()).await {
                // The holder may never change the key, so the attempt can still succeed.
                Either::Left((Err(TxnError::Blocked { .. }), _)) | Either::Right(_) => break,
                Either::Left((result, _)) => result?,
            }
        }
        Ok(())
    }

    /// Renews the reservation until it is stopped or has lasted too long, and then releases it.
    async fn hold(mut self, mut stopped: oneshot::Receiver<()>) {
        self.client = self.client.for_cleanup();
        let (io, interval) = (&self.client.inner.io, self.client.inner.txn_limits.lock_ttl / 3);
        let (mut round, end) = (Round::Renew, io.now() + self.plan.max_duration);
        while round == Round::Renew {
            if io.timeout_at(io.now() + interval, &mut stopped).await.is_some() || io.now() >= end {
                round = Round::Release;
            }
            if let Err(error) = self.send(round).await {
                debug!(%error, "failed to renew or release a reservation");
            }
        }
    }

    /// Sends a request to each region with reserved keys, and returns the locks that they list.
    async fn send(&self, round: Round) -> TxnResult<Vec<LockInfo>> {
        let inner = &self.client.inner;
        let (mut cursor, mut locks) = (Bytes::new(), Vec::new());
        while let rest @ [first, ..] = self.plan.keys.ranges_from(&cursor) {
            let key = cursor.max(first.start.clone());
            let make = |end: &Bytes| {
                let inside = rest.partition_point(|range| end.is_empty() || range.start < *end);
                self.request(round, &rest[..inside])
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
            locks.extend(response.locks);
            if region_end.is_empty() {
                break;
            }
            cursor = region_end;
        }
        Ok(locks)
    }

    fn request(&self, round: Round, ranges: &[KeyRange]) -> ScanLockRequest {
        let to_wire = |range: &KeyRange| kvrpcpb::KeyRange {
            start_key: range.start.clone(),
            end_key: range.end.clone(),
        };
        let ttl = self.client.inner.txn_limits.lock_ttl;
        let reservation = kvrpcpb::Reservation {
            id: self.id,
            ranges: ranges.iter().map(to_wire).collect(),
            first_start_ts: self.plan.first_start.0,
            exempt_up_to: self.exempt_up_to.0,
            ttl_ms: if round == Round::Release { 0 } else { ttl.as_millis() as u64 },
            list_locks: round == Round::ListLocks,
        };
        // To a store before 0.1.3, this is a permitted scan of an empty range.
        ScanLockRequest {
            start_key: self.plan.write_key.clone(),
            end_key: self.plan.write_key.clone(),
            reservation: Some(reservation),
            ..ScanLockRequest::default()
        }
    }
}
