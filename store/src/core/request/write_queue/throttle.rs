//! Paces writes while a store that must apply them is short of flush or compaction capacity.
//!
//! The leader keeps token buckets for each store under
//! [pressure](quorate_consensus::liveness::pressure), including itself. Their rate falls
//! exponentially as the pressure rises. The debt grows while the rate exceeds the engine's capacity
//! and shrinks otherwise, so the rate settles at what the engine sustains.
//!
//! * A write may start if none of its buckets is in debt, so writes of any size make progress.
//! * Small and large writes have separate buckets, so neither waits for the other.
//! * A follower that stalls despite throttling is ignored if the other voters form a quorum. It
//!   then falls behind.

#[cfg(test)]
#[path = "throttle_tests.rs"]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::liveness::pressure::{NodePressures, Pressure, WriteLoad};
use quorate_consensus::time::Instant;
use quorate_proto::rate_limit::{Rate, TokenBucket};
use quorate_proto::{Peer, RegionId, Role, StoreId};

use super::info::WriteInfo;
use crate::core::state::directory::RegionDirectory;

/// The longest time for which one write delays the next. Its remaining debt is then dropped.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// The rate of one bucket as the pressure starts to rise, in bytes per second.
const MAX_RATE: u64 = 128 << 20;
/// The rate is halved this many times up to [`Pressure::STALL`], where it is 2 MiB/s.
const HALVINGS: u64 = 6;
/// A bucket accumulates unused tokens for this long.
const BURST: Duration = Duration::from_millis(100);

/// The stores whose pressure limits the writes to one region.
#[derive(Debug, Default)]
pub struct Pacing(pub(super) Vec<(StoreId, Pressure)>);

/// The token buckets of the regions that one store leads.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// By store and size class, with the time of the last write.
    buckets: BTreeMap<(StoreId, bool), (TokenBucket, Instant)>,
}

impl Pacing {
    /// Returns the pacing of a region. Only its leader has any: other replicas redirect at once.
    pub fn of(
        region: RegionId,
        directory: &RegionDirectory,
        pressures: &NodePressures,
        now: Instant,
    ) -> Self {
        let led = directory.get(region).filter(|local| local.view().is_leader());
        let Some(region) = led.and_then(|local| local.region()) else { return Self::default() };
        Self(pacing_stores(directory.store(), &region.peers, pressures, now))
    }
}

impl Throttle {
    pub(super) fn allows(&self, write: &WriteInfo, pacing: &Pacing, now: Instant) -> bool {
        pacing.0.iter().all(|(store, pressure)| {
            self.buckets.get(&(*store, write.is_small())).is_none_or(|(bucket, charged_at)| {
                bucket.tokens(rate(*pressure), now) >= 0.0 || now.since(*charged_at) >= MAX_DELAY
            })
        })
    }

    pub(super) fn charge(&mut self, write: &WriteInfo, pacing: &Pacing, now: Instant) {
        for (store, pressure) in &pacing.0 {
            let (bucket, charged_at) =
                self.buckets.entry((*store, write.is_small())).or_insert((TokenBucket::FULL, now));
            let dropped_debt = bucket.tokens(rate(*pressure), now).min(0.0);
            bucket.take(rate(*pressure), write.bytes as f64 + dropped_debt, now);
            *charged_at = now;
        }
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
