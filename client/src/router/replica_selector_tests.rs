//! Tests of replica ranking.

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
    let (selector, now) = (ReplicaSelector::default(), Instant::now());
    let preferred_store = |round_robin| selector.order(&[peer(1), peer(2)], round_robin)[0].store.0;
    selector.begin(StoreId(1), now).end(true, now);
    assert_eq!(preferred_store(0), 2, "an unmeasured store comes first");
    selector.begin(StoreId(2), now).end(false, now);
    assert_eq!((preferred_store(0), preferred_store(1)), (1, 1));
    // More than a second's worth of requests in flight makes the fast store the costlier one.
    selector.0.read()[&StoreId(1)].latency_micros.store(1_000, Ordering::Relaxed);
    let in_flight: Vec<TimedRead> = (0..1_500).map(|_| selector.begin(StoreId(1), now)).collect();
    assert_eq!(preferred_store(0), 2);
    drop(in_flight);
    assert_eq!(preferred_store(0), 1);
}
