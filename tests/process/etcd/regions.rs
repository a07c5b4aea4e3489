//! An unavailable region stops only the watches and leases of its own keys.

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use quorate_etcd::core::{layout, limits::MIN_MEMORY_MIB};
use quorate_etcd::pb;
use quorate_proto::memcomparable;
use quorate_proto::wire::kvrpcpb::{Mutation, PrewriteRequest, TxnContext};
use quorate_proto::wire::{metapb, tikvpb::tikv_client::TikvClient};
use quorate_test_support::{Cluster, ClusterShape, TestProcess, until};

use super::session::{
    LONG_TTL, Session, TIMEOUT, await_index_entries, call, next, next_keys, put_request, split_at,
};
use crate::run_cli;

/// Starts a cluster whose second store has the only replica of the keys `m/…`.
async fn start() -> (Cluster, TestProcess, Session) {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    run_cli(&cluster, "settings set schedule.paused=balance-region,hot-region").with_code(0);
    let gateway = cluster.start_gateway(1, &[]);
    let session = Session::new(&gateway);
    split_at(&cluster, &["m/", "m0"]).await;
    let (first, second) = (cluster.store_ids()[0], cluster.join_store(&[]));
    let region = cluster.covering_regions().await[1].region.id;
    until("the region moves", TIMEOUT, || {
        let output = run_cli(&cluster, &format!("region move-replica {region} {first} {second}"));
        let log = cluster.stores[0].log_text();
        log.contains("removed a replica").then_some(()).ok_or(output.stderr)
    });
    (cluster, gateway, session)
}

/// Locks `key` on the first store, as an unfinished transaction with that primary key would.
async fn leave_lock(cluster: &Cluster, key: &str, primary: &str) {
    let (placement, key) = (cluster.placement().await, layout::data_key(key.as_bytes()));
    let region = placement.get_region(memcomparable::encode(&key)).await.unwrap().region;
    let metapb::Region { id: region_id, region_epoch, peers, .. } = (&region).into();
    let peer = Some(peers[0]);
    let request = PrewriteRequest {
        context: Some(TxnContext { region_id, region_epoch, peer, ..Default::default() }),
        mutations: vec![Mutation { key, value: "v".into(), ..Default::default() }],
        primary_lock: layout::data_key(primary.as_bytes()),
        start_version: placement.timestamp().await.unwrap().as_u64(),
        lock_ttl: 3_000,
        ..Default::default()
    };
    let mut store = TikvClient::new(super::channel_to(&cluster.stores[0].address));
    assert_eq!(store.kv_prewrite(request).await.unwrap().into_inner(), Default::default());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_that_only_the_lost_region_can_resolve_stops_only_the_watchers_of_its_key() {
    let (mut cluster, _gateway, session) = start().await;
    let mut healthy = session.watch_keys("y/", "y0", 0).await;
    let mut affected = session.watch_keys("z/", "z0", 0).await;
    cluster.stores[1].kill();
    // The first key of a region is also the one that a probe would read.
    for key in ["m0", "z/locked"] {
        leave_lock(&cluster, key, "m/primary").await;
    }
    session.put("z/1", 0).await;
    for key in ["y/1", "y/2"] {
        session.put(key, 0).await;
        assert_eq!(next_keys(&mut healthy).await, [key]);
    }
    // So many locks are skipped together with the keys between them, whose leases must still end.
    for at in 0..40 {
        leave_lock(&cluster, &format!("x/{at:02}"), "m/primary").await;
    }
    session.put("y/3", 0).await;
    assert_eq!(next_keys(&mut healthy).await, ["y/3"]);
    session.put_with_short_lease("x/00+", 1).await;
    session.await_end(1).await;

    cluster.stores[1].start();
    assert_eq!(next_keys(&mut affected).await, ["z/1"]);
    session.put("z/locked", 0).await;
    assert_eq!(next_keys(&mut affected).await, ["z/locked"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_leases_with_keys_in_the_lost_region_wait_for_it() {
    let (mut cluster, _gateway, session) = start().await;
    let mut healthy = session.watch_keys("z/", "z0", 0).await;
    // On a slow machine, a lease may expire before it has its key.
    let session = &session;
    let attach = async |id: i64| {
        session.grant(id, 5).await;
        session.kv().put(put_request(&format!("m/{id}"), id)).await.is_ok()
    };
    assert!(join_all((1..=100).map(attach)).await.contains(&true));
    cluster.stores[1].kill();
    session.grant(-1, LONG_TTL).await;
    session.put("z/lock", -1).await;
    assert_eq!(next_keys(&mut healthy).await, ["z/lock"]);

    session.kv().put(put_request("m/new", -1)).await.unwrap_err();
    session.revoke(-1).await;
    assert_eq!(next_keys(&mut healthy).await, ["z/lock"]);
    cluster.stores[1].start();
    join_all((1..=100).map(|id| session.await_end(id))).await;
    assert_eq!(session.list().await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_create_that_has_lost_does_not_tie_its_lease_to_the_region() {
    let (mut cluster, _gateway, session) = start().await;
    session.grant(1, LONG_TTL).await;
    for (key, lease) in [("z/own", 1), ("m/taken", 0)] {
        // The gateway does not cache so large a value, and so announces the key as if it were absent.
        let large = pb::PutRequest { value: vec![7; 1 << 20].into(), ..put_request(key, lease) };
        call(async || session.kv().put(large.clone()).await).await.unwrap();
        let put = pb::request_op::Request::RequestPut(put_request(key, 1));
        let create = pb::TxnRequest {
            compare: vec![pb::Compare { key: key.into(), ..Default::default() }],
            success: vec![pb::RequestOp { request: Some(put) }],
            ..Default::default()
        };
        assert!(!call(async || session.kv().txn(create.clone()).await).await.unwrap().succeeded);
    }
    await_index_entries(&cluster, 1).await;

    cluster.stores[1].kill();
    session.revoke(1).await;
    cluster.stores[1].start();
    assert_eq!(Vec::from_iter(session.list().await.into_iter().map(|kv| kv.key)), ["m/taken"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_from_before_a_reset_does_not_make_its_stream_wait_for_the_region() {
    let (mut cluster, mut gateway, session) = start().await;
    let written = session.put("m/old", 0).await;
    gateway.kill();
    run_cli(&cluster, "etcd reset --force --timeout 60").with_code(0);
    gateway.start();
    let mut healthy = session.watch_keys("z/", "z0", 0).await;
    cluster.stores[1].kill();
    session.put("z/1", 0).await;
    assert_eq!(next_keys(&mut healthy).await, ["z/1"]);

    // A stream handles its next request only after this response.
    let created = tokio::time::timeout(TIMEOUT, session.watch_keys("m/old", "", written)).await;
    assert!(next(&mut created.unwrap()).await.unwrap().compact_revision > written);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_of_the_lost_region_do_not_hold_up_other_lists() {
    let (mut cluster, _, _) = start().await;
    let gateway = cluster.start_gateway(2, &[&format!("--memory-mib={MIN_MEMORY_MIB}")]);
    let session = Session::new(&gateway);
    let mut healthy = session.watch_keys("z/", "z0", 0).await;
    cluster.stores[1].kill();
    session.put("z/1", 0).await;
    assert_eq!(next_keys(&mut healthy).await, ["z/1"]);

    let list = async |key: &'static str, end: &'static str| {
        let (key, range_end) = (key.into(), end.into());
        session.kv().range(pb::RangeRequest { key, range_end, ..Default::default() }).await
    };
    // A list that queued behind these would return only after the first of them have timed out.
    let mut lost = FuturesUnordered::from_iter((0..500).map(|_| list("m/", "m0")));
    let served = async {
        for _ in 0..3 {
            assert_eq!(list("z/", "z0").await.unwrap().into_inner().count, 1);
        }
    };
    tokio::select! {
        biased;
        ended = lost.next() => panic!("a list of the lost region ended first: {ended:?}"),
        () = served => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_and_leases_depend_only_on_the_regions_of_their_keys() {
    let (mut cluster, mut gateway, session) = start().await;
    let before = session.put("m/old", 0).await;
    let mut healthy = session.watch_keys("z/", "z0", 0).await;
    let mut affected = session.watch_keys("m/", "z0", before + 1).await;

    cluster.stores[1].kill();
    let written = session.put("z/1", 0).await;
    assert_eq!(next_keys(&mut healthy).await, ["z/1"]);
    session.put_with_short_lease("z/lock", 1).await;
    for _ in ["put", "deletion"] {
        assert_eq!(next_keys(&mut healthy).await, ["z/lock"]);
    }

    // A gateway also starts meanwhile, and serves watchers on both sides of the region.
    let late = cluster.start_gateway(2, &[]);
    let last = Session::new(&late).put("a", 0).await;
    let mut resumed = Session::new(&late).watch_keys("z/1", "z/2", written).await;
    assert_eq!(next_keys(&mut resumed).await, ["z/1"]);
    assert_eq!(next_keys(&mut Session::new(&late).watch_keys("a", "b", last).await).await, ["a"]);

    cluster.stores[1].start();
    Session::new(&late).put("m/new", 0).await;
    let mut keys = Vec::new();
    while keys.len() < 4 {
        keys.extend(next_keys(&mut affected).await);
    }
    assert_eq!(keys, ["z/1", "z/lock", "z/lock", "m/new"]);
    assert!(!gateway.has_exited());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_that_wait_for_the_region_do_not_stop_other_writers_of_their_shared_key() {
    let (mut cluster, _gateway, session) = start().await;
    cluster.stores[1].kill();
    let write = async |number| {
        let puts = [put_request(&format!("m/{number}"), 0), put_request("z", 0)];
        let puts = puts.map(pb::request_op::Request::RequestPut);
        let success = puts.map(|it| pb::RequestOp { request: Some(it) }).into();
        session.kv().txn(pb::TxnRequest { success, ..Default::default() }).await
    };
    let mut stalled = FuturesUnordered::from_iter((0..8).map(write));
    for _ in 0..10 {
        tokio::select! {
            biased;
            result = stalled.next() => panic!("a put has waited for {result:?}"),
            _ = session.put("z", 0) => {}
        }
    }
}
