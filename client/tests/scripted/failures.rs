//! Tests of which requests are retried after region errors, broken connections and lost responses.
//!
//! The mock stores do not support operation ids, so the client cannot retry a write that may have
//! been applied.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{ClientOptions, Error, KvPair, ReadFrom};
use quorate_proto::{StoreId, wire::errorpb};
use quorate_test_support::Proxy;
use tokio::task::JoinHandle;

use crate::{
    NEVER, SHORT_DEADLINE,
    cluster::{Fault, MockCluster},
    completed, until,
};

fn error(set: impl FnOnce(&mut errorpb::Error)) -> Fault {
    let mut error = errorpb::Error::default();
    set(&mut error);
    Fault::Refuse(error)
}

fn merging() -> Fault {
    error(|e| e.proposal_in_merging_mode = Some(errorpb::ProposalInMergingMode::default()))
}

/// Elects `store` after `writer` has been refused many times, and checks that the write then needs
/// only a few attempts. Unit tests bound the delay between attempts.
async fn elect_during<T>(cluster: &MockCluster, store: u64, writer: JoinHandle<T>) -> T {
    let at_start = cluster.state().requests;
    until(|| cluster.state().requests >= at_start + 8 || writer.is_finished()).await;
    assert!(!writer.is_finished());
    cluster.set_leader(1, Some(store));
    let at_election = cluster.state().requests;
    let result = writer.await.unwrap();
    let attempts = cluster.state().requests - at_election;
    assert!(attempts <= 3, "{attempts} attempts after the election");
    result
}

#[tokio::test]
async fn a_leader_hint_is_followed_without_asking_placement() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "1").await.unwrap();
    let lookups = cluster.state().region_lookups;
    cluster.set_leader(1, Some(3));
    client.put("k", "2").await.unwrap();
    assert_eq!(client.get("k").await.unwrap(), Some(Bytes::from("2")));
    assert_eq!(cluster.state().region_lookups, lookups);
    assert_eq!(client.locate("k").await.unwrap().leader.store, StoreId(3));
}

#[tokio::test]
async fn client_finds_the_new_leader_soon_after_an_election() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "1").await.unwrap();
    cluster.set_leader(1, None);
    let writer = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "2").await }
    });
    elect_during(&cluster, 2, writer).await.unwrap();
    assert_eq!(cluster.state().applied, 2, "rejected requests must not be applied");
}

#[tokio::test]
async fn many_operations_wait_for_one_election_together() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "1").await.unwrap();
    cluster.set_leader(1, None);
    cluster.state().delays_lookups = true;
    let lookups = cluster.state().region_lookups;
    let writers: Vec<_> = (0..64)
        .map(|at| {
            let client = client.clone();
            tokio::spawn(async move { client.put(format!("k{at}"), "2").await })
        })
        .collect();
    until(|| cluster.state().requests > 64 * 10).await;
    until(|| cluster.state().region_lookups > lookups).await;
    assert_eq!(cluster.state().applied, 1);
    // One operation at a time queries placement, so a further lookup follows only a timeout.
    let lookups = cluster.state().region_lookups - lookups;
    assert!(lookups < 32, "{lookups} lookups");
    cluster.state().delays_lookups = false;
    cluster.set_leader(1, Some(3));
    for writer in writers {
        writer.await.unwrap().unwrap();
    }
    assert_eq!(cluster.state().applied, 65);
}

#[tokio::test(start_paused = true)]
async fn timeout_names_the_missing_leader() {
    let cluster = MockCluster::without_servers(&[]);
    let client = cluster.virtual_client(ClientOptions::default());
    client.put("k", "1").await.unwrap();
    cluster.set_leader(1, None);
    let error = client.with_deadline(SHORT_DEADLINE).put("k", "2").await.unwrap_err();
    assert!(error.to_string().contains("no leader"), "{error}");
    assert!(matches!(error, Error::Timeout { .. }) && error.is_retryable(), "{error}");
    let error = client.with_deadline(Duration::from_millis(50)).get("k").await.unwrap_err();
    assert!(error.to_string().contains("50ms"), "{error}");
}

#[tokio::test]
async fn routes_are_updated_while_placement_is_down() {
    let mut cluster = MockCluster::new(&["m"]);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    client.put("z", "1").await.unwrap();
    cluster.members.clear();
    cluster.state().split("g");
    cluster.state().split("d");
    cluster.state().split("t");
    cluster.set_leader(2, Some(1));
    for key in ["a", "e", "h", "n", "u", "z"] {
        client.put(key, "2").await.unwrap();
        assert_eq!(client.get(key).await.unwrap(), Some(Bytes::from("2")));
    }
    assert_eq!(client.scan("", "", 100).await.unwrap().len(), 6);
    assert_eq!(client.reverse_scan("", "", 100).await.unwrap().len(), 6);
}

#[tokio::test]
async fn batch_is_repartitioned_after_a_split() {
    let cluster = MockCluster::new(&["m"]);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    for split_key in ["c", "e", "g", "r"] {
        cluster.state().split(split_key);
    }
    let pairs: Vec<KvPair> =
        (b'a'..=b'z').map(|key| (Bytes::from(vec![key]), Bytes::from("2"))).collect();
    client.batch_put(pairs.clone()).await.unwrap();
    assert_eq!(cluster.state().data.len(), 26);
    let keys = pairs.iter().map(|(key, _)| key.clone()).collect();
    let values = client.batch_get(keys).await.unwrap();
    assert!(values.iter().all(|(_, value)| value.as_deref() == Some(b"2")));
}

#[tokio::test]
async fn definite_refusals_are_retried() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "0").await.unwrap();
    cluster.inject(
        1,
        [
            error(|e| e.read_index_not_ready = Some(errorpb::ReadIndexNotReady::default())),
            error(|e| e.proposal_in_merging_mode = Some(errorpb::ProposalInMergingMode::default())),
            error(|e| e.region_not_initialized = Some(errorpb::RegionNotInitialized::default())),
            error(|e| e.region_not_found = Some(errorpb::RegionNotFound { region_id: 1 })),
            error(|e| e.key_not_in_region = Some(errorpb::KeyNotInRegion::default())),
            error(|e| e.mismatch_peer_id = Some(errorpb::MismatchPeerId::default())),
            error(|e| e.epoch_not_match = Some(errorpb::EpochNotMatch::default())),
            error(|e| e.store_not_match = Some(errorpb::StoreNotMatch::default())),
            error(|e| e.max_timestamp_not_synced = Some(errorpb::MaxTimestampNotSynced {})),
        ],
    );
    client.put("k", "1").await.unwrap();
    assert!(cluster.state().faults[&StoreId(1)].is_empty());
    assert_eq!(cluster.state().applied, 2);
}

#[tokio::test]
async fn request_is_retried_during_a_merge() {
    let cluster = MockCluster::new(&["m"]);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    client.put("z", "1").await.unwrap();
    // The region is frozen for a while, then merged.
    let leader = client.locate("a").await.unwrap().leader.store;
    cluster.inject(leader.0, (0..6).map(|_| merging()));
    client.put("a", "2").await.unwrap();
    assert!(cluster.state().faults[&leader].is_empty(), "some injected errors were not consumed");
    cluster.state().merge("m");
    client.put("b", "3").await.unwrap();
    assert_eq!(client.get("a").await.unwrap(), Some(Bytes::from("2")));
    assert_eq!(client.get("z").await.unwrap(), Some(Bytes::from("1")));
    let merged_route = client.locate("a").await.unwrap();
    assert_eq!(merged_route.region.id, client.locate("z").await.unwrap().region.id);
}

#[tokio::test(start_paused = true)]
async fn a_write_to_a_region_that_stays_frozen_fails_at_its_deadline() {
    let cluster = MockCluster::without_servers(&[]);
    let client = cluster.virtual_client(ClientOptions::default());
    client.put("a", "1").await.unwrap();
    cluster.inject(1, (0..10_000).map(|_| merging()));
    let error = client.with_deadline(SHORT_DEADLINE).put("a", "2").await.unwrap_err();
    assert!(error.to_string().contains("merged"), "{error}");
    assert!(matches!(error, Error::Timeout { .. }) && !error.is_undetermined(), "{error}");
    assert_eq!(cluster.state().applied, 1);
}

#[tokio::test]
async fn client_leaves_a_replica_that_never_becomes_ready() {
    let refusals: [fn(&mut errorpb::Error); 2] = [
        |e| e.proposal_in_merging_mode = Some(errorpb::ProposalInMergingMode::default()),
        |e| e.region_not_initialized = Some(errorpb::RegionNotInitialized::default()),
    ];
    for refusal in refusals {
        let cluster = MockCluster::new(&[]);
        let client = cluster.client().await;
        client.put("k", "0").await.unwrap();
        cluster.inject(1, (0..10_000).map(|_| error(refusal)));
        cluster.set_leader(1, Some(2));
        client.put("k", "1").await.unwrap();
        assert!(cluster.state().faults[&StoreId(1)].len() < 10_000, "store 1 never refused");
    }
}

#[tokio::test]
async fn server_is_busy_backoff_is_honoured() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "0").await.unwrap();
    let busy = errorpb::ServerIsBusy { reason: "compaction".to_owned(), backoff_ms: 150 };
    cluster.inject(1, [error(|e| e.server_is_busy = Some(busy))]);
    let started_at = Instant::now();
    client.put("k", "1").await.unwrap();
    assert!(started_at.elapsed() >= Duration::from_millis(150));
}

#[tokio::test]
async fn permanent_errors_are_not_retried() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    let full = errorpb::DiskFull { store_id: vec![1], reason: "96 % of /data".to_owned() };
    cluster.inject(1, [error(|e| e.disk_full = Some(full))]);
    let refused = client.put("k", "1").await.unwrap_err();
    assert!(matches!(refused, Error::Refused { .. }), "{refused}");
    assert!(refused.to_string().contains("96 % of /data"), "{refused}");
    let large = errorpb::RaftEntryTooLarge { region_id: 1, entry_size: 9 };
    cluster.inject(1, [error(|e| e.raft_entry_too_large = Some(large))]);
    let refused = client.put("k", "1").await.unwrap_err();
    assert!(matches!(refused, Error::Refused { .. }) && refused.to_string().contains("9 bytes"));
    cluster.inject(1, [Fault::Fail("value has a bad colour")]);
    let refused = client.put("k", "1").await.unwrap_err();
    assert!(refused.to_string().contains("bad colour") && !refused.is_undetermined());
    assert_eq!(cluster.state().applied, 0);
}

#[tokio::test]
async fn a_write_that_may_have_been_applied_is_undetermined_and_never_sent_again() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "0").await.unwrap();
    let stale = || error(|e| e.stale_command = Some(errorpb::StaleCommand {}));
    let unknown = || error(|e| e.message = "something else".to_owned());
    for (applied, fault) in
        [(2, Fault::ApplyAndReset), (2, Fault::Reset), (2, stale()), (2, unknown())]
    {
        cluster.inject(1, [fault]);
        let error = client.put("k", "1").await.unwrap_err();
        assert!(matches!(error, Error::Undetermined { .. }), "{error}");
        assert!(error.is_undetermined() && !error.is_retryable());
        assert_eq!(cluster.state().applied, applied, "{error}");
    }
    // The next operation reopens the broken connection.
    client.put("k", "2").await.unwrap();
    assert_eq!(client.get("k").await.unwrap(), Some(Bytes::from("2")));
}

#[tokio::test]
async fn reads_are_retried_after_any_transient_failure() {
    let cluster = MockCluster::new(&[]);
    let options =
        ClientOptions { read_attempt: Duration::from_millis(100), ..ClientOptions::default() };
    let client = cluster.client_with(options).await;
    cluster.state().data.insert("k".into(), "v".into());
    let stale = error(|e| e.stale_command = Some(errorpb::StaleCommand {}));
    let unknown = error(|e| e.message = "something else".to_owned());
    cluster.inject(1, [Fault::Reset, stale, Fault::NoResponse, unknown, Fault::ApplyAndReset]);
    assert_eq!(client.get("k").await.unwrap(), Some(Bytes::from("v")));
    assert!(cluster.state().faults[&StoreId(1)].is_empty());
    cluster.inject(1, [Fault::Reset]);
    assert_eq!(client.scan("", "", 5).await.unwrap().len(), 1);
}

#[tokio::test]
async fn write_without_a_response_is_undetermined_at_its_deadline() {
    let cluster = MockCluster::new(&[]);
    let options = ClientOptions { keepalive: NEVER, ..ClientOptions::default() };
    let client = cluster.client_with(options).await;
    client.put("k", "0").await.unwrap();
    cluster.inject(1, [Fault::NoResponse]);
    // Without keepalives, only the deadline can end this wait.
    let hurried = client.without_operation_ids().with_deadline(Duration::from_secs(1));
    let error = completed(hurried.put("k", "1")).await.unwrap_err();
    assert!(error.is_undetermined(), "{error}");
    until(|| cluster.state().faults[&StoreId(1)].is_empty()).await;
    client.put("k", "2").await.unwrap();
}

#[tokio::test]
async fn writes_fail_over_after_the_leader_is_killed() {
    let mut cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "0").await.unwrap();
    cluster.kill(1);
    // Its followers have not noticed yet, and still name it as the leader.
    let writer = tokio::spawn({
        let client = client.clone();
        async move {
            loop {
                match client.put("k", "1").await {
                    Ok(()) => return,
                    // This write was in flight when the connection broke.
                    Err(error) => assert!(error.is_undetermined(), "{error}"),
                }
            }
        }
    });
    elect_during(&cluster, 3, writer).await;
    let values = client.batch_get(vec![Bytes::from("k")]).await.unwrap();
    assert_eq!(values[0].1, Some(Bytes::from("1")));
    let value = client.with_consistency(ReadFrom::Follower).get("k").await.unwrap();
    assert_eq!(value, Some(Bytes::from("1")), "with one replica down, another must respond");
}

#[tokio::test]
async fn a_half_open_connection_is_detected() {
    let cluster = MockCluster::new(&[]);
    let proxy = Proxy::start(cluster.stores[&StoreId(1)].address.to_string());
    cluster.state().addresses.insert(StoreId(1), proxy.address());
    let options = ClientOptions {
        deadline: NEVER,
        keepalive: Duration::from_secs(1),
        read_attempt: Duration::from_millis(200),
        ..ClientOptions::default()
    };
    let client = cluster.client_with(options).await.without_operation_ids();
    client.put("k", "0").await.unwrap();
    proxy.freeze();
    let write = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "1").await }
    });
    let read = tokio::spawn({
        let client = client.clone();
        async move { client.get("k").await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    cluster.set_leader(1, Some(2));
    assert_eq!(completed(read).await.unwrap().unwrap(), Some(Bytes::from("0")));
    let error = completed(write).await.unwrap().unwrap_err();
    assert!(error.is_undetermined(), "{error}");
    client.put("k", "2").await.unwrap();
}

#[tokio::test]
async fn partial_batch_failure_reports_progress() {
    let cluster = MockCluster::new(&["m"]);
    let client = cluster.client().await;
    client
        .batch_put(vec![(Bytes::from("a"), Bytes::new()), (Bytes::from("z"), Bytes::new())])
        .await
        .unwrap();
    cluster.inject(2, [Fault::Reset]);
    let pairs: Vec<KvPair> =
        ["a", "b", "z"].iter().map(|key| (Bytes::from(*key), Bytes::from("1"))).collect();
    let error = client.batch_put(pairs).await.unwrap_err();
    match &error {
        Error::Partial { done: 2, total: 3, first, .. } => assert!(first.is_undetermined()),
        other => panic!("{other}"),
    }
    assert!(error.is_undetermined());

    cluster.inject(2, [Fault::Reset]);
    let error = client.delete_all().await.unwrap_err();
    assert!(error.is_undetermined() && error.to_string().contains("below m"), "{error}");
}

#[tokio::test]
async fn cancelled_request_is_dropped() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "0").await.unwrap();
    cluster.inject(1, [Fault::NoResponse]);
    tokio::select! {
        result = client.put("k", "1") => panic!("unexpected {result:?}"),
        () = until(|| cluster.state().faults[&StoreId(1)].is_empty()) => {}
    }
    client.put("k", "2").await.unwrap();
    assert_eq!(client.get("k").await.unwrap(), Some(Bytes::from("2")));
}

#[tokio::test]
async fn stale_placement_route_is_retried() {
    let cluster = MockCluster::new(&[]);
    let stale_regions: Vec<_> = cluster.state().known_regions();
    cluster.state().split("m");
    cluster.set_leader(2, Some(2));
    cluster.state().stale_regions = Some(stale_regions);
    // Placement returns the old descriptor, and the store corrects it.
    let client = cluster.client().await;
    client.put("z", "1").await.unwrap();
    assert_eq!(client.get("z").await.unwrap(), Some(Bytes::from("1")));
}

#[tokio::test]
async fn a_denied_stream_fails_its_requests_without_a_retry() {
    let cluster = MockCluster::new(&[]);
    cluster.state().denies_streams = true;
    let client = cluster.client().await;
    for error in [client.put("k", "1").await.unwrap_err(), client.get("k").await.unwrap_err()] {
        assert!(matches!(error, Error::Refused { .. }), "{error}");
        assert!(error.to_string().contains("denied by the script"), "{error}");
    }
    // The next request opens a new stream.
    cluster.state().denies_streams = false;
    assert_eq!(client.get("k").await.unwrap(), None);
}

#[tokio::test]
async fn a_write_that_reached_no_store_is_sent_again() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    // The client learns that the stores cannot deduplicate writes, and then loses its stream.
    client.put("k", "0").await.unwrap();
    cluster.inject(1, [Fault::Reset]);
    client.put("k", "1").await.unwrap_err();

    cluster.state().unimplemented_streams = 2;
    client.put("k", "2").await.unwrap();
    assert_eq!(cluster.state().unimplemented_streams, 0);
    assert_eq!(cluster.state().applied, 2);
}
