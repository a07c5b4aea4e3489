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
    pub(crate) fn begin(&self, store: StoreId) -> TimedRead {
        let known = self.0.read().get(&store).cloned();
        let load = known.unwrap_or_else(|| Arc::clone(self.0.write().entry(store).or_default()));
        load.in_flight.fetch_add(1, Ordering::Relaxed);
        TimedRead { load, started_at: Instant::now() }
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
    pub(crate) fn end(self, responded: bool) {
        let took = self.started_at.elapsed();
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
mod tests {
    use quorate_proto::{PeerId, Role};

    use super::*;

    fn peer(store: u64) -> Peer {
        Peer { id: PeerId(store * 10), store: StoreId(store), role: Role::Voter }
    }

    fn stores(costs: &[(u64, u64)], round_robin: usize) -> Vec<u64> {
        let costs = costs.iter().map(|(store, cost)| (peer(*store), *cost)).collect();
        rank(costs, round_robin).into_iter().map(|peer| peer.store.0).collect()
    }

    #[test]
    fn fastest_replica_is_preferred_and_ties_rotate() {
        let costs = [(1, 300), (2, 100), (3, 200)];
        assert_eq!(stores(&costs, 0), [2, 3, 1]);
        assert_eq!(stores(&costs, 1), [2, 3, 1]);
        let equal = [(1, 100), (2, 100), (3, 900)];
        assert_eq!(stores(&equal, 0), [1, 2, 3]);
        assert_eq!(stores(&equal, 1), [2, 1, 3]);
        assert_eq!(stores(&[], 5), [0; 0]);
    }

    #[test]
    fn slower_replicas_are_probed_periodically() {
        for replicas in 2..=6 {
            for slow in 1..=replicas {
                let costs: Vec<_> =
                    (1..=replicas).map(|store| (store, u64::from(store == slow))).collect();
                let reads = 0..ROUND_ROBIN_INTERVAL * costs.len();
                let probes = reads.filter(|read| stores(&costs, *read)[0] == slow).count();
                assert_eq!(probes, 1, "replica {slow} of {replicas}");
            }
        }
    }

    #[test]
    fn latency_is_smoothed_and_failures_are_penalized() {
        let selector = ReplicaSelector::default();
        let preferred_store =
            |round_robin| selector.order(&[peer(1), peer(2)], round_robin)[0].store.0;
        selector.begin(StoreId(1)).end(true);
        assert_eq!(preferred_store(0), 2, "an unmeasured store comes first");
        selector.begin(StoreId(2)).end(false);
        assert_eq!((preferred_store(0), preferred_store(1)), (1, 1));
        // More than a second's worth of requests in flight makes the fast store the costlier one.
        selector.0.read()[&StoreId(1)].latency_micros.store(1_000, Ordering::Relaxed);
        let in_flight: Vec<TimedRead> = (0..1_500).map(|_| selector.begin(StoreId(1))).collect();
        assert_eq!(preferred_store(0), 2);
        drop(in_flight);
        assert_eq!(preferred_store(0), 1);
    }
}
