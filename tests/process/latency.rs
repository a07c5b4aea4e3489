//! Each cause of latency shows in its histogram, in the slow-request log and on the dashboard.
//!
//! The only durations that are asserted are lower bounds, which an injected delay guarantees.

#![cfg(target_os = "linux")]

use std::cell::Cell;

use quorate_client::{Client, ReadFrom};
use quorate_proto::tls::Dialer;
use quorate_proto::wire::kvrpcpb::{
    Mutation, Op, PessimisticLockRequest, PrewriteRequest, RawPutRequest,
};
use quorate_test_support::{Cluster, ClusterShape, StuckDisk, TestProcess, eventually};
use serde_json::Value;

use crate::conditions::{TIMEOUT, metric};
use crate::fields::Replica;
use crate::prometheus::{Prometheus, lint_metrics};
use crate::run_cli;

const SECRET: &str = "a-secret-value";
/// The delay that [`StuckDisk::set_slow`] adds to each fsync.
const FSYNC_MS: f64 = 400.0;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus: scripts/test.sh --ci"]
async fn local_delays_show_in_histograms_the_log_and_the_dashboard() {
    let shape = ClusterShape::small()
        .store_flag("--engine-memtable-mib=1")
        .store_flag("--log-slow-request-ms=0");
    let (cluster, disks) = start(shape).await;
    let prometheus = Prometheus::start(&cluster).await;
    let (client, store, disk) = (cluster.client().await, &cluster.stores[0], &disks[0]);

    disk.set_slow(true).unwrap();
    client.put("unlogged", SECRET).await.unwrap();
    assert_eq!(metric(store, "quorate_store_slow_requests_total"), 0);
    run_cli(&cluster, "config set placement log.slow_request_ms=1")
        .assert_fails(1, &["no setting"]);
    run_cli(&cluster, "config set s1 log.slow_request_ms=-1").assert_fails(1, &["0 or more"]);
    run_cli(&cluster, "config set s1 log.slow_request_ms=100ms").with_code(0);
    slow_fsyncs(&client, store).await;
    contended_key(&client, store).await;
    one_phase_commit(&client, store).await;
    disk.set_slow(false).unwrap();

    run_cli(&cluster, "config set s1 log.slow_request_ms=1").with_code(0);
    write_stall(&client, store, disk).await;
    eventually("a large scan is logged", TIMEOUT, || async {
        client.scan("bulk", "bulk~", 1_000).await.unwrap();
        find_slow_request(store, "raw_scan", "bulk", "disk_read_ms", 0.0)
    })
    .await;
    assert!(!store.log_text().contains(SECRET));

    prometheus.check_dashboard().await;
    cluster.stores.iter().chain(&cluster.placements).for_each(lint_metrics);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_followers_show_as_quorum_and_read_index_waits() {
    let shape = ClusterShape { stores: 3, ..ClusterShape::small() };
    let (mut cluster, disks) = start(shape.store_flag("--log-slow-request-ms=100")).await;
    let (client, ids) = (cluster.client().await, cluster.store_ids());
    let follower_reads = client.with_consistency(ReadFrom::Follower);
    let lead_on_first_store = async || {
        let region = client.placement().get_region("a").await.unwrap().region.id;
        // Rejected if that store leads already, or while another operator is running.
        let _ = client.placement().transfer_leader(region, ids[0]).await;
    };

    // Writes commit without the slow follower, but its reads wait until it has applied them.
    disks[2].set_slow(true).unwrap();
    eventually("a follower logs a wait for its read index", TIMEOUT, || async {
        lead_on_first_store().await;
        client.put("a", SECRET).await.unwrap();
        follower_reads.get("a").await.unwrap();
        find_slow_request(&cluster.stores[2], "raw_get", "a", "read_index_ms", FSYNC_MS / 4.0)
    })
    .await;

    disks[1].set_slow(true).unwrap();
    let before = over_100_ms(&cluster.stores[0], "quorate_raft_replication_seconds");
    eventually("the leader logs a wait for its followers", TIMEOUT, || async {
        lead_on_first_store().await;
        client.put("b", SECRET).await.unwrap();
        find_slow_request(&cluster.stores[0], "raw_put", "b", "quorum_ms", FSYNC_MS / 2.0)
    })
    .await;
    assert!(over_100_ms(&cluster.stores[0], "quorate_raft_replication_seconds") > before);

    // With one follower left, only that one can complete the quorum.
    cluster.stores[2].kill();
    let line = eventually("the leader waits for the remaining follower", TIMEOUT, || async {
        lead_on_first_store().await;
        client.put("c", SECRET).await.map_err(|error| error.to_string())?;
        let log = cluster.stores[0].log_text();
        let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let line = lines.find(|it| {
            let (span, follower) = (&it["span"], &it["fields"]["follower"]);
            span["key"] == "c" && span["outcome"] == "ok" && follower.is_string()
        });
        line.ok_or(log)
    })
    .await;
    assert_eq!(line["fields"]["follower"], ids[1].to_string());
    assert!(line["span"]["client"].as_str().unwrap().starts_with("127.0.0.1:"), "{line}");
}

async fn slow_fsyncs(client: &Client, store: &TestProcess) {
    let counts = || {
        [
            over_100_ms(store, "quorate_raft_fsync_seconds"),
            over_100_ms(store, "quorate_raft_replication_seconds"),
            metric(store, "quorate_raft_apply_seconds_count"),
        ]
    };
    let before = counts();
    client.put(&b"batched \n\xff"[..], SECRET).await.unwrap();
    wait_logged(store, "raw_put", r"batched\x20\x0a\xff", "fsync_ms", FSYNC_MS).await;

    let mut replica = Replica::find(client, &Dialer::default(), true).await;
    let (context, key, value) = (Some(replica.raw), "unary".into(), SECRET.into());
    replica
        .store
        .raw_put(RawPutRequest { context, key, value, ..Default::default() })
        .await
        .unwrap();
    wait_logged(store, "raw_put", "unary", "fsync_ms", FSYNC_MS).await;
    wait_logged(store, "raw_put", "unary", "apply_ms", 0.0).await;

    let transaction = client.begin().await.unwrap();
    transaction.put("transactional", SECRET).unwrap();
    transaction.commit().await.unwrap();
    wait_logged(store, "kv_prewrite", "transactional", "fsync_ms", FSYNC_MS).await;
    let after = counts();
    assert!(before.iter().zip(&after).all(|(old, new)| old < new), "{before:?}, {after:?}");
}

/// Two transactions lock one key. The second waits for the latch during the fsync of the first, and
/// then for its lock.
async fn contended_key(client: &Client, store: &TestProcess) {
    let histograms = ["quorate_store_latch_wait_seconds", "quorate_store_lock_wait_seconds"];
    let before = histograms.map(|name| over_100_ms(store, name));
    let lock = async |key: &str| {
        let mut replica = Replica::find(client, &Dialer::default(), true).await;
        let (key, start) = (bytes::Bytes::from(key.to_owned()), now(client).await);
        let op = Op::PessimisticLock.into();
        let request = PessimisticLockRequest {
            context: Some(replica.txn),
            mutations: vec![Mutation { op, key: key.clone(), ..Default::default() }],
            primary_lock: key,
            start_version: start,
            for_update_ts: start,
            lock_ttl: 60_000,
            ..Default::default()
        };
        replica.store.kv_pessimistic_lock(request).await.unwrap();
    };
    eventually("two requests contend", TIMEOUT, || async {
        let key = format!("hot/{}", now(client).await);
        tokio::join!(lock(&key), lock(&key));
        // Log lines are written in order, so this put's line follows those of both lock requests.
        client.put(key.clone(), SECRET).await.unwrap();
        wait_logged(store, "raw_put", &key, "total_ms", 0.0).await;
        find_slow_request(store, "kv_pessimistic_lock", &key, "latch_ms", FSYNC_MS / 2.0)?;
        find_slow_request(store, "kv_pessimistic_lock", &key, "lock_ms", FSYNC_MS / 2.0)
    })
    .await;
    for (name, before) in histograms.into_iter().zip(before) {
        assert!(over_100_ms(store, name) > before, "{name}");
    }
}

/// The store fetches the commit timestamp, because this client does not propose one.
async fn one_phase_commit(client: &Client, store: &TestProcess) {
    let before = metric(store, "quorate_store_timestamp_wait_seconds_count");
    let mut replica = Replica::find(client, &Dialer::default(), true).await;
    let request = PrewriteRequest {
        context: Some(replica.txn),
        mutations: vec![Mutation { key: "1pc".into(), value: SECRET.into(), ..Default::default() }],
        primary_lock: "1pc".into(),
        start_version: now(client).await,
        try_one_pc: true,
        ..Default::default()
    };
    replica.store.kv_prewrite(request).await.unwrap();
    wait_logged(store, "kv_prewrite", "1pc", "timestamp_ms", 0.0).await;
    assert!(metric(store, "quorate_store_timestamp_wait_seconds_count") > before);
}

/// Writes without compaction until admission control and then RocksDB delay the writes.
async fn write_stall(client: &Client, store: &TestProcess, disk: &StuckDisk) {
    let stalls = || metric(store, "quorate_engine_write_stall_seconds_count");
    let (before, is_done) = (stalls(), Cell::new(false));
    disk.set_compactions_stuck(true).unwrap();
    let write = async {
        while !is_done.get() {
            client.put("bulk", vec![7; 512 << 10]).await.unwrap();
        }
    };
    let observe = async {
        eventually("RocksDB stalls", TIMEOUT, || async {
            (metric(store, "quorate_engine_write_stalled") == 1).then_some(()).ok_or("no stall")?;
            find_slow_request(store, "raw_put", "bulk", "admission_ms", 0.0)
        })
        .await;
        is_done.set(true);
        disk.set_compactions_stuck(false).unwrap();
    };
    tokio::join!(write, observe);
    assert!(metric(store, "quorate_store_admission_wait_seconds_count") > 0);
    eventually("the stall ends", TIMEOUT, || async {
        let has_ended = stalls() > before && metric(store, "quorate_engine_write_stalled") == 0;
        has_ended.then_some(()).ok_or_else(|| "still stalled".to_owned())
    })
    .await;
}

/// Starts a cluster whose stores log JSON and have controllable disks.
async fn start(shape: ClusterShape) -> (Cluster, Vec<StuckDisk>) {
    let mut cluster = Cluster::start(shape.store_flag("--log-format=json")).await;
    let (home, mut disks) = (cluster.home().to_owned(), Vec::new());
    for store in &mut cluster.stores {
        disks.push(StuckDisk::install(store, &home).unwrap());
        store.kill();
        store.start();
    }
    cluster.wait_healthy().await;
    let client = cluster.client().await;
    client.put("first", "").await.unwrap();
    eventually("placement knows the first region's leader", TIMEOUT, || async {
        let info = client.placement().get_region("a").await.unwrap();
        let is_stable = !info.region.range.end.is_empty() && info.leader.is_some();
        is_stable.then_some(()).ok_or_else(|| format!("{info:?}"))
    })
    .await;
    (cluster, disks)
}

async fn now(client: &Client) -> u64 {
    client.placement().timestamp().await.unwrap().as_u64()
}

/// Returns the number of observations above 100 ms, from two buckets of the same scrape.
fn over_100_ms(node: &TestProcess, histogram: &str) -> u64 {
    let page = node.page("/metrics").unwrap().body;
    let [all, fast] = ["+Inf", "0.1"].map(|bound| {
        let name = format!("{histogram}_bucket{{le=\"{bound}\"}} ");
        page.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok()).unwrap()
    });
    all - fast
}

/// Waits until [`find_slow_request`] succeeds. A store may write a line after it has sent the
/// response.
async fn wait_logged(store: &TestProcess, kind: &str, key: &str, stage: &str, min_ms: f64) {
    eventually("the request is logged", TIMEOUT, || async {
        find_slow_request(store, kind, key, stage, min_ms)
    })
    .await;
}

/// Finds a logged request that spent at least `min_ms` in `stage`, and checks that its stages add
/// up to its total.
fn find_slow_request(
    store: &TestProcess,
    kind: &str,
    key: &str,
    stage: &str,
    min_ms: f64,
) -> Result<(), String> {
    let log = store.log_text();
    let line = log
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|line| line["span"]["kind"] == kind && line["span"]["key"] == key)
        .find(|line| line["fields"][stage].as_f64().is_some_and(|ms| ms >= min_ms))
        .ok_or_else(|| format!("no {kind} of {key} with {stage} >= {min_ms} in\n{log}"))?;
    let fields = line["fields"].as_object().unwrap();
    let stages = fields.iter().filter(|(name, _)| name.ends_with("_ms") && *name != "total_ms");
    let sum: f64 = stages.map(|(_, ms)| ms.as_f64().unwrap()).sum();
    assert!((sum - fields["total_ms"].as_f64().unwrap()).abs() < 0.5, "{line}");
    Ok(())
}
