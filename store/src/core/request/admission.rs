//! Admission control: paces writes while a store that must apply them is short of flush or
//! compaction capacity (`docs/design/overload.md`).
//!
//! The leader keeps token buckets for each store under
//! [pressure](quorate_consensus::liveness::pressure), including itself. Pressure is flush and
//! compaction debt, in percent of the level at which writes stall. The buckets' rate falls
//! exponentially as the pressure rises. The debt grows while the rate exceeds the engine's capacity
//! and shrinks otherwise, so the rate settles at what the engine sustains, without an estimate of
//! its capacity.
//!
//! * A write reserves its bytes on all such stores of its region, and is delayed until the refill
//!   covers the earlier reservations. There is no queue here: the caller holds the write meanwhile.
//! * The delay is bounded. A write that would have to wait longer is rejected, unless no other
//!   write is waiting. Writes of any size therefore make progress at any pressure.
//! * Small and large writes have separate buckets, so neither waits for the other.
//! * A follower that stalls despite throttling is ignored if the other voters form a quorum. It
//!   then falls behind.
//! * Reads, commits, rollbacks, pessimistic locks and internal commands are never throttled.
//!   They are small, and most of them release resources.

#[cfg(test)]
#[path = "admission_tests.rs"]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::liveness::pressure::{NodePressures, Pressure, WriteLoad};
use quorate_consensus::time::Instant;
use quorate_proto::rate_limit::{Rate, TokenBucket};
use quorate_proto::{Peer, RegionId, Role, StoreId};

use crate::core::format::region_error::RegionError;
use crate::core::state::directory::RegionDirectory;

/// The longest delay of a write: half of the time after which the SDK repeats an attempt.
pub const MAX_DELAY: Duration = Duration::from_secs(1);
/// Writes of up to this many bytes are small.
pub(super) const SMALL_WRITE_BYTES: usize = 4 << 10;
/// The rate of one bucket as the pressure starts to rise, in bytes per second.
const MAX_RATE: u64 = 128 << 20;
/// The rate is halved this many times up to [`Pressure::STALL`], where it is 2 MiB/s.
const HALVINGS: u64 = 6;
/// A bucket accumulates unused tokens for this long.
const BURST: Duration = Duration::from_millis(100);

/// The token buckets of the regions that one store leads.
#[derive(Debug, Default)]
pub struct WriteAdmission {
    /// At most two entries for each store under pressure.
    limiters: BTreeMap<(StoreId, SizeClass), Limiter>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SizeClass {
    Small,
    Large,
}

/// The writes of one size class to one store.
#[derive(Debug, Clone, Copy)]
struct Limiter {
    bucket: TokenBucket,
    /// When the last write that waits for this bucket starts.
    waiting_until: Instant,
}

/// A write that asks for admission.
#[derive(Debug, Clone, Copy)]
pub struct WriteDemand {
    /// The region that it writes to.
    pub region: RegionId,
    /// Its size.
    pub bytes: usize,
    /// The longest delay that it can accept, at most [`MAX_DELAY`].
    pub max_delay: Duration,
}

impl WriteAdmission {
    /// Admits a write, and returns how long it must wait before it starts.
    ///
    /// # Errors
    /// [`RegionError::Busy`] if the waiting writes already take up the maximum delay.
    pub fn admit(
        &mut self,
        write: WriteDemand,
        directory: &RegionDirectory,
        pressures: &NodePressures,
        now: Instant,
    ) -> Result<Duration, RegionError> {
        // Only the leader delays a write. Any other replica must redirect the client at once.
        let led = directory.get(write.region).filter(|local| local.view().is_leader());
        let Some(region) = led.and_then(|local| local.region()) else { return Ok(Duration::ZERO) };
        self.limiters.retain(|(store, _), _| pressures.last((*store).into()) != Pressure::NONE);
        self.reserve(write, &pacing_stores(directory.store(), &region.peers, pressures, now), now)
    }

    /// Reserves a write's bytes on all of `stores`, or on none if it is rejected.
    fn reserve(
        &mut self,
        write: WriteDemand,
        stores: &[(StoreId, Pressure)],
        now: Instant,
    ) -> Result<Duration, RegionError> {
        let class =
            if write.bytes <= SMALL_WRITE_BYTES { SizeClass::Small } else { SizeClass::Large };
        for (store, pressure) in stores {
            if let Some(limiter) = self.limiters.get(&(*store, class))
                && now < limiter.waiting_until
                && limiter.backlog(rate(*pressure), now) > write.max_delay
            {
                return Err(RegionError::Busy(
                    "writes are throttled until compaction catches up; retry later",
                ));
            }
        }
        let mut delay = Duration::ZERO;
        for (store, pressure) in stores {
            let limiter = self.limiters.entry((*store, class)).or_insert(Limiter::IDLE);
            delay = delay.max(limiter.reserve(write, rate(*pressure), now));
        }
        Ok(delay)
    }
}

impl Limiter {
    const IDLE: Self = Self { bucket: TokenBucket::FULL, waiting_until: Instant(0) };

    /// Returns the time until the bucket's refill covers the earlier reservations.
    fn backlog(&self, rate: Rate, now: Instant) -> Duration {
        Duration::from_secs_f64((-self.bucket.tokens(rate, now)).max(0.0) / rate.per_second)
    }

    /// Takes the tokens of a write and returns its delay. Token debt beyond the maximum delay is
    /// dropped, so that it cannot accumulate under a writer whose writes are each larger than the
    /// refill during that delay.
    fn reserve(&mut self, write: WriteDemand, rate: Rate, now: Instant) -> Duration {
        let backlog = self.backlog(rate, now);
        let delay = backlog.min(write.max_delay);
        let dropped = (backlog - delay).as_secs_f64() * rate.per_second;
        self.bucket.take(rate, write.bytes as f64 - dropped, now);
        self.waiting_until = self.waiting_until.max(now + delay);
        delay
    }
}

/// Returns the stores whose pressure limits the writes to a region that `leader` leads.
fn pacing_stores(
    leader: StoreId,
    peers: &[Peer],
    pressures: &NodePressures,
    now: Instant,
) -> Vec<(StoreId, Pressure)> {
    let load = |peer: &Peer| match peer.store == leader {
        // The leader must apply every write, so its pressure is never ignored.
        true => WriteLoad::Paced(pressures.last(leader.into())),
        false => pressures.load(peer.store.into(), now),
    };
    let voters = || peers.iter().filter(|peer| peer.role != Role::Learner);
    let healthy = voters().filter(|peer| matches!(load(peer), WriteLoad::Paced(_))).count();
    let has_quorum = 2 * healthy > voters().count();
    let pacing = |peer: &Peer| match load(peer) {
        WriteLoad::Unknown | WriteLoad::Paced(Pressure::NONE) => None,
        WriteLoad::Overloaded(_) if has_quorum || peer.role == Role::Learner => None,
        WriteLoad::Paced(pressure) | WriteLoad::Overloaded(pressure) => {
            Some((peer.store, pressure))
        }
    };
    peers.iter().filter_map(pacing).collect()
}

/// Returns the rate of one bucket, interpolated linearly between the halvings.
fn rate(pressure: Pressure) -> Rate {
    let hundredths = u64::from(pressure.percent()) * HALVINGS;
    let upper = MAX_RATE >> (hundredths / 100);
    let per_second = (upper - upper / 2 * (hundredths % 100) / 100) as f64;
    Rate { per_second, burst: per_second * BURST.as_secs_f64() }
}
