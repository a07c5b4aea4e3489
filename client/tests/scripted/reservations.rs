//! The renewal of a reservation on slow machines.

use std::time::Duration;

use quorate_client::{Isolation, KeyRange, Transaction};
use quorate_proto::StoreId;
use tokio::time::{Instant, sleep};

use crate::virtual_cluster::VirtualCluster;

/// The time for which any store keeps a reservation without a renewal.
const TTL: Duration = Duration::from_secs(3);

/// Runs a transaction that reserves all keys, and whose body calls `begin` and then takes 20 s.
/// Returns the stores on which the reservation expired before the body ended.
async fn expired_on(cluster: &VirtualCluster, begin: impl Fn()) -> Vec<StoreId> {
    let client = cluster.client().with_deadline(Duration::from_secs(60));
    let client = client.with_isolation(Isolation::Serializable);
    let body = |_: Transaction| async {
        begin();
        sleep(Duration::from_secs(20)).await;
        Ok(Instant::now().into_std())
    };
    let end = client.with_reservation(vec![KeyRange::default()]).transaction(body).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    let state = cluster.state();
    assert!(state.reservations.is_empty(), "not released: {:?}", state.reservations);
    let has_expired = |store: &StoreId| {
        let requests = state.reserve_requests.iter().filter(|it| it.0 == *store && it.1 < end);
        // The first listing finds the regions one after another, and is repeated if it expires.
        let times = Vec::from_iter(requests.map(|it| it.1).chain([end]).skip(1));
        assert!((2..30).contains(&times.len()), "{store} got {} requests", times.len());
        times.windows(2).any(|pair| pair[1] - pair[0] >= TTL)
    };
    [StoreId(1), StoreId(2)].into_iter().filter(has_expired).collect()
}

#[tokio::test(start_paused = true)]
async fn late_responses_do_not_postpone_the_renewals() {
    for stores in [&[1][..], &[2], &[1, 2]] {
        let cluster = VirtualCluster::new(1);
        let delays = stores.iter().map(|id| (StoreId(*id), Duration::from_millis(2_500)));
        cluster.state().response_delays.extend(delays);
        assert_eq!(expired_on(&cluster, || {}).await, [], "slow stores: {stores:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_hangs_does_not_end_the_reservation_on_others() {
    for store in [StoreId(1), StoreId(2)] {
        let cluster = VirtualCluster::new(1);
        let hang = || _ = cluster.state().response_delays.insert(store, Duration::from_secs(9));
        assert_eq!(expired_on(&cluster, hang).await, [store]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_ttl_grows_with_the_age_of_the_reservation() {
    let (cluster, start) = (VirtualCluster::new(1), Instant::now().into_std());
    assert_eq!(expired_on(&cluster, || {}).await, []);
    for (_, at, ttl) in &cluster.state().reserve_requests {
        let expected = (TTL + (*at - start)).min(Duration::from_secs(20));
        assert!(expected.abs_diff(*ttl) < Duration::from_millis(200), "{ttl:?}, not {expected:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_listing_of_locks_is_repeated_if_the_reservation_expires_meanwhile() {
    for (delay, listings) in [(1, 2), (4, 3)] {
        let cluster = VirtualCluster::new(1);
        cluster.state().response_delays.insert(StoreId(2), Duration::from_secs(delay));
        let count_listings = || assert_eq!(cluster.state().reserve_requests.len(), 2 * listings);
        expired_on(&cluster, count_listings).await;
    }
}
