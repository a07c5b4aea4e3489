//! Replica selection for follower and stale reads, by observed latency.
//!
//! A store's cost is its recent latency multiplied by its number of requests in flight plus one. An
//! unmeasured store has cost 0. Some reads use plain round-robin order, so that a slow store is
//! measured again after it recovers.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::RwLock;
use quorate_proto::{Peer, StoreId};

/// One in this many reads uses round-robin order.
const ROUND_ROBIN_INTERVAL: usize = 16;
/// A new sample has a weight of `1 / SMOOTHING` in the moving average.
const SMOOTHING: u64 = 8;
/// The minimum latency recorded for a request without a response.
const FAILURE_LATENCY: Duration = Duration::from_secs(1);

/// Ranks replicas by the load of their stores.
#[derive(Default)]
pub(crate) struct ReplicaSelector(RwLock<BTreeMap<StoreId, Arc<StoreLoad>>>);

/// The observed load of one store.
#[derive(Debug, Default)]
struct StoreLoad {
    /// Moving average of the latency in microseconds, or 0 if unmeasured.
    latency_micros: AtomicU64,
    in_flight: AtomicU64,
}

/// A read in flight whose latency is being measured.
pub(crate) struct TimedRead {
    load: Arc<StoreLoad>,
    started_at: Instant,
}

impl ReplicaSelector {
    /// Starts timing a read from `store`.
    pub(crate) fn begin(&self, store: StoreId, now: Instant) -> TimedRead {
        let known = self.0.read().get(&store).cloned();
        let load = known.unwrap_or_else(|| Arc::clone(self.0.write().entry(store).or_default()));
        load.in_flight.fetch_add(1, Ordering::Relaxed);
        TimedRead { load, started_at: now }
    }

    /// Returns the peers in the order in which to try them. The counter `round_robin` breaks ties.
    pub(crate) fn order(&self, peers: &[Peer], round_robin: usize) -> Vec<Peer> {
        let loads = self.0.read();
        let cost = |peer: &Peer| loads.get(&peer.store).map_or(0, |load| load.cost());
        rank(peers.iter().map(|peer| (*peer, cost(peer))).collect(), round_robin)
    }
}

impl StoreLoad {
    fn cost(&self) -> u64 {
        let micros = self.latency_micros.load(Ordering::Relaxed);
        micros.saturating_mul(self.in_flight.load(Ordering::Relaxed) + 1)
    }
}

impl TimedRead {
    /// Records the latency of the read. `responded` is false if it got no response.
    pub(crate) fn end(self, responded: bool, now: Instant) {
        let took = now - self.started_at;
        let took = if responded { took } else { took.max(FAILURE_LATENCY) };
        let took = (took.as_micros() as u64).max(1);
        let old = self.load.latency_micros.load(Ordering::Relaxed);
        let new = match old {
            0 => took,
            old if !responded => took.max(old),
            old => (old * (SMOOTHING - 1) + took).div_ceil(SMOOTHING),
        };
        self.load.latency_micros.store(new, Ordering::Relaxed);
    }
}

impl Drop for TimedRead {
    fn drop(&mut self) {
        self.load.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Sorts peers by cost and breaks ties by round robin. One read in `ROUND_ROBIN_INTERVAL` ignores
/// the cost.
fn rank(mut costs: Vec<(Peer, u64)>, round_robin: usize) -> Vec<Peer> {
    let is_probe = round_robin % ROUND_ROBIN_INTERVAL == ROUND_ROBIN_INTERVAL - 1;
    // Rotate probes by their own count. `round_robin` is odd for every probe, so with an even
    // number of peers it would never put the peers at even positions first.
    let rotation = if is_probe { round_robin / ROUND_ROBIN_INTERVAL } else { round_robin };
    if !costs.is_empty() {
        let first = rotation % costs.len();
        costs.rotate_left(first);
    }
    if !is_probe {
        costs.sort_by_key(|(_, cost)| *cost);
    }
    costs.into_iter().map(|(peer, _)| peer).collect()
}

#[cfg(test)]
#[path = "replica_selector_tests.rs"]
mod tests;
