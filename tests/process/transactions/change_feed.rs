//! The change feed through the SDK, the CLI and gRPC.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use futures::StreamExt as _;
use quorate_client::bulk::{BulkRecord, Ingestion};
use quorate_client::change_feed::{ChangeFeed, Commit, FeedError, FeedEvent, FeedOptions};
use quorate_client::{Client, KeyRange, Timestamp, prefix};
use quorate_proto::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use quorate_proto::wire::change_feed::change_feed_client::ChangeFeedClient;
use quorate_proto::wire::change_feed::{WatchRequest, watch_response::Event};
use quorate_proto::wire::kvrpcpb::{Mutation, PrewriteRequest, TxnContext};
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_test_support::{Cluster, ClusterShape, eventually};
use rustix::process::Signal;
use serde_json::json;
use tikv_client::{CheckLevel, TransactionOptions};
use tonic::Code;

use super::{ACCOUNTS, RECOVERY_TIMEOUT, account, boundary, start};
use crate::interactive::{InteractiveCommand, sh};
use crate::kv::{kv, kv_json};

async fn next_event(feed: &mut ChangeFeed) -> Result<FeedEvent, FeedError> {
    tokio::time::timeout(RECOVERY_TIMEOUT, feed.next()).await.unwrap().unwrap()
}

async fn next_commit(feed: &mut ChangeFeed) -> Result<Commit, FeedError> {
    let commit = async {
        loop {
            if let FeedEvent::Commit(commit) = next_event(feed).await? {
                return Ok(commit);
            }
        }
    };
    tokio::time::timeout(RECOVERY_TIMEOUT, commit).await.unwrap()
}

/// Returns the feed's commits up to the present.
pub(crate) async fn catch_up(client: &Client, feed: &mut ChangeFeed) -> Vec<Commit> {
    let (now, mut commits) = (client.placement().timestamp().await.unwrap(), Vec::new());
    while feed.position() < now {
        let before = feed.position();
        if let FeedEvent::Commit(commit) = next_event(feed).await.unwrap() {
            assert!(commit.commit_ts > before, "{commit:?} is not after {before:?}");
            commits.push(commit);
        }
    }
    commits
}

async fn put_all(client: &Client, pairs: impl IntoIterator<Item = (String, String)>) -> Timestamp {
    let txn = client.begin().await.unwrap();
    pairs.into_iter().for_each(|(key, value)| txn.put(key, value).unwrap());
    txn.commit().await.unwrap()
}

async fn put(client: &Client, key: &str, value: &str) -> Timestamp {
    put_all(client, [(key.to_owned(), value.to_owned())]).await
}

fn after(timestamp: Timestamp) -> FeedOptions {
    FeedOptions::default().after(timestamp).previous_values(true)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_mirrors_all_transactions_through_splits_merges_and_kills() {
    let (mut cluster, tikv) = start().await;
    let (client, stop) = (cluster.client().await, Arc::new(AtomicBool::new(false)));
    let started = client.placement().timestamp().await.unwrap();
    let mut feed = client.change_feed(.., after(started)).await.unwrap();
    // Each transaction writes its number to two accounts. The SDK uses 1PC or async commit,
    // depending on their regions, and TiKV's client uses 2PC.
    let writers = [0, 1, 2].map(|writer: u32| {
        let (client, tikv, stop) = (client.clone(), tikv.clone(), Arc::clone(&stop));
        tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            for number in (writer..).step_by(3).take_while(|_| !stop.load(Relaxed)) {
                let keys = [number, number + 3].map(|it| account(it % ACCOUNTS));
                let is_committed = if writer == 0 {
                    let options = TransactionOptions::new_optimistic().drop_check(CheckLevel::None);
                    let mut txn = tikv.begin_with_options(options).await.unwrap();
                    for key in keys {
                        txn.put(key, number.to_string()).await.unwrap();
                    }
                    txn.commit().await.is_ok()
                } else {
                    let txn = client.begin().await.unwrap();
                    keys.into_iter().for_each(|key| txn.put(key, number.to_string()).unwrap());
                    txn.commit().await.is_ok()
                };
                acknowledged.extend(is_committed.then(|| Bytes::from(number.to_string())));
            }
            acknowledged
        })
    });
    let mut commits = Vec::new();
    for (store, number) in [2, 6, 10].into_iter().enumerate() {
        cluster.split(client.placement(), vec![account(number).into()]).await;
        commits.extend(catch_up(&client, &mut feed).await);
        cluster.stores[store].kill();
        commits.extend(catch_up(&client, &mut feed).await);
        cluster.stores[store].start();
        cluster.wait_healthy().await;
        feed = client.change_feed(.., after(feed.position())).await.unwrap();
        eventually("a merge", RECOVERY_TIMEOUT, || async {
            let source = client.placement().get_region(boundary(&account(5))).await.unwrap();
            let merged = cluster.quorate(&[
                "region",
                "merge",
                &source.region.id.to_string(),
                "--timeout=60",
            ]);
            if merged.code == 0 { Ok(()) } else { Err(merged.stderr) }
        })
        .await;
    }
    stop.store(true, Relaxed);
    let acknowledged = futures::future::try_join_all(writers).await.unwrap();
    commits.extend(catch_up(&client, &mut feed).await);

    let (mut mirror, mut times) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
    for commit in &commits {
        for change in commit.changes.iter().cloned() {
            let value = change.value.unwrap();
            assert_eq!(mirror.insert(change.key, value.clone()), change.previous, "{commit:?}");
            times.entry(value).or_default().push(commit.commit_ts);
        }
    }
    assert!(times.values().all(|at| at.len() == 2 && at[0] == at[1]), "a commit is not atomic");
    for values in acknowledged {
        assert!(!values.is_empty() && values.iter().all(|value| times.contains_key(value)));
    }
    let stored = client.snapshot(feed.position()).scan("", "", 100).await.unwrap();
    assert_eq!(Vec::from_iter(mirror), stored);
    let mut replay = client.change_feed(.., after(started).buffer_bytes(100_000)).await.unwrap();
    assert!(catch_up(&client, &mut replay).await == commits, "the replay differs from the feed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_handles_extreme_data_and_reports_every_gap() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    // No transactional key can lie between the first two boundaries.
    cluster.split(client.placement(), ["l/1", "l/1\0", "m"].map(Bytes::from).into()).await;
    changes_outside_mvcc_are_gaps(&cluster, &client).await;
    the_cli_prints_and_resumes(&cluster, &client).await;
    large_commits_come_in_parts(&cluster, &client).await;
    a_long_lived_lock_is_pushed_or_reported(&client).await;
    a_slow_consumer_falls_behind_the_retention(&cluster, &client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_feeds_stay_within_the_memory_budget_and_block_no_other_feed() {
    let cluster = Cluster::start(ClusterShape::small().store_flag("--memory-mib=512")).await;
    let (client, store) = (cluster.client().await, &cluster.stores[0]);
    let connect = async || {
        let service = ChangeFeedClient::connect(format!("http://{}", store.address)).await;
        service.unwrap().max_decoding_message_size(usize::MAX)
    };
    let request = WatchRequest { previous_values: true, ..WatchRequest::default() };
    let (mut stalled, mut unread) = (connect().await, Vec::new());
    for _ in 0..30 {
        unread.push(stalled.watch(request.clone()).await.unwrap());
    }
    let mut responses = connect().await.watch(request).await.unwrap().into_inner();
    for letter in ["a", "b", "c", "d"] {
        let value = letter.repeat(MAX_VALUE_BYTES);
        put(&client, "key", &value).await;
        loop {
            if let Some(Event::Commit(commit)) = responses.next().await.unwrap().unwrap().event {
                break assert!(commit.changes[0].value == Some(value.into()));
            }
        }
    }
    if cfg!(target_os = "linux") {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", store.pid().unwrap())).unwrap();
        let peak = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
        println!("peak memory: {peak} KiB");
        assert!(peak.parse::<u64>().unwrap() < 512 << 10);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feeds_start_and_fail_over_without_reading_old_data() {
    const OLD_KEYS: u64 = 10_000;
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    let key = |number: u64| format!("k{number:05}");
    let scanned = |cluster: &Cluster| {
        let page = cluster.stores[0].page("/metrics").unwrap().body;
        let name = "quorate_store_change_feed_scanned_records_total ";
        page.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse::<u64>().unwrap()
    };
    let mut ingestion = Ingestion::transactional(&client);
    let record = |it| BulkRecord { key: key(it).into(), value: "v".into(), expires_ms: None };
    ingestion.add((0..OLD_KEYS).map(record).collect()).await.unwrap();
    ingestion.finish().await.unwrap();
    let old = put_all(&client, (0..OLD_KEYS).map(|it| (key(it), "old".to_owned()))).await;
    eventually("the store uses its commit log", RECOVERY_TIMEOUT, || async {
        let before = scanned(&cluster);
        catch_up(&client, &mut client.change_feed(.., FeedOptions::default()).await.unwrap()).await;
        let count = scanned(&cluster) - before;
        if count == 0 { Ok(()) } else { Err(format!("{count} records were read")) }
    })
    .await;

    let mut feed =
        client.change_feed(.., FeedOptions::default().previous_values(true)).await.unwrap();
    let started = feed.position();
    let first = put(&client, &key(10), "new").await;
    cluster.stores[0].kill();
    cluster.stores[0].start();
    cluster.wait_healthy().await;
    cluster.split(client.placement(), vec![key(OLD_KEYS / 2).into()]).await;
    let second = put(&client, &key(OLD_KEYS - 10), "new").await;
    for commit_ts in [first, second] {
        let commit = loop {
            match next_commit(&mut feed).await {
                Err(error) if error.is_retryable() => {}
                commit => break commit.unwrap(),
            }
        };
        assert_eq!(
            (commit.commit_ts, commit.changes[0].previous_commit_ts),
            (commit_ts, Some(old))
        );
    }
    let events = grpc_watch(&cluster, started).await.unwrap();
    assert!(events.any(|event| async move { matches!(event, Event::Commit(_)) }).await);
    kv(&cluster, &format!("watch --txn --after {} --limit 2", started.as_u64()), 0);
    assert!((4..OLD_KEYS / 10).contains(&scanned(&cluster)), "{} records", scanned(&cluster));
}

async fn grpc_watch(
    cluster: &Cluster,
    after: Timestamp,
) -> Result<impl futures::Stream<Item = Event> + use<>, Code> {
    let mut service =
        ChangeFeedClient::connect(format!("http://{}", cluster.stores[0].address)).await.unwrap();
    let request = WatchRequest { after_ts: Some(after.as_u64()), ..WatchRequest::default() };
    let responses = service.watch(request).await.map_err(|status| status.code())?.into_inner();
    Ok(responses.map(|response| response.unwrap().event.unwrap()))
}

async fn changes_outside_mvcc_are_gaps(cluster: &Cluster, client: &Client) {
    let ingest = async || {
        let mut ingestion = Ingestion::transactional(client);
        let record = BulkRecord { key: "g/1".into(), value: "v".into(), expires_ms: None };
        ingestion.add(vec![record]).await?;
        ingestion.finish().await
    };
    let before = put(client, "a", "v").await;
    ingest().await.unwrap();
    let ingested = client.placement().timestamp().await.unwrap();
    assert_eq!(grpc_watch(cluster, before).await.err(), Some(Code::DataLoss));
    let mut feed = client.change_feed(prefix("g/"), after(ingested)).await.unwrap();
    let mut other = client.change_feed(prefix("h/"), after(ingested)).await.unwrap();
    assert!(ingest().await.unwrap_err().to_string().contains("watched"));

    client.destroy_txn_range("f", "g/5").await.unwrap();
    let destroyed = put(client, "h/1", "v").await;
    let error = next_commit(&mut feed).await.unwrap_err();
    let FeedError::HistoryGap { range, until } = error else { panic!("{error}") };
    assert!(range == KeyRange::new("g/", "g/5") && until < destroyed);
    assert_eq!(feed.next().await, None);
    assert_eq!(next_commit(&mut other).await.unwrap().commit_ts, destroyed);
}

async fn the_cli_prints_and_resumes(cluster: &Cluster, client: &Client) {
    let mut watch = InteractiveCommand::piped(cluster, "$Q kv watch --txn --prefix c/ --resolved");
    watch.expect("resolved\t");
    let first = put(client, "c/\t1", "one\n").await.as_u64();
    watch.expect(&format!("put\tc/\\x091\tone\\x0a\ncommit\t{first}\n"));
    watch.expect("resolved\t");
    put(client, "c/0", "last").await;
    watch.expect("last");
    watch.signal(Signal::INT).expect("to resume, pass --after ");
    assert!(
        watch.expect("\n").parse::<u64>().unwrap() >= first && watch.wait_for_exit() == Some(0)
    );

    let txn = client.begin().await.unwrap();
    txn.delete("c/0").and(txn.put("c/2", "")).unwrap();
    let start_ts = txn.start().as_u64().to_string();
    let ts = txn.commit().await.unwrap().as_u64().to_string();
    let line = format!("watch --txn --prefix c/ --after {start_ts} --limit 1 --previous");
    let changes = json!([
        {"key": "c/0", "value": null, "previous": "last", "start_ts": start_ts},
        {"key": "c/2", "value": "", "previous": null, "start_ts": start_ts},
    ]);
    let expected = json!({"event": "commit", "ts": ts, "changes": changes, "partial": false});
    assert_eq!(kv_json(cluster, &line, 0), expected);
    assert_eq!(kv(cluster, &line, 0), format!("delete\tc/0\tlast\nput\tc/2\t\ncommit\t{ts}\n"));

    // Each change has its own encoding, which also covers its previous value.
    let txn = client.begin().await.unwrap();
    txn.put("c/0", r"C:\temp").and(txn.put("c/\t1", &b"\xff"[..])).unwrap();
    let start_ts = txn.start().as_u64().to_string();
    txn.commit().await.unwrap();
    let line = format!("watch --txn --prefix c/ --after {start_ts} --limit 1 --previous");
    let changes = json!([
        {"key": "Yy8JMQ==", "value": "/w==", "previous": "b25lCg==", "encoding": "base64", "start_ts": start_ts},
        {"key": "c/0", "value": r"C:\temp", "previous": null, "start_ts": start_ts},
    ]);
    assert_eq!(kv_json(cluster, &line, 0)["changes"], changes);
    sh(cluster, "$Q kv watch --after 5m").assert_fails(1, &["--txn"]);
    sh(cluster, "$Q kv watch --txn --after 2999-01-01T00:00:00Z").assert_fails(1, &["future"]);
}

async fn large_commits_come_in_parts(cluster: &Cluster, client: &Client) {
    let mut feed = client.change_feed(.., FeedOptions::default()).await.unwrap();
    let mut events = grpc_watch(cluster, feed.position()).await.unwrap();
    assert_eq!(events.next().await, Some(Event::ResolvedTs(feed.position().as_u64())));
    put_all(client, (0..3_000).map(|it| (format!("l/{it:04}"), "v".repeat(2_000)))).await;
    assert_eq!(next_commit(&mut feed).await.unwrap().changes.len(), 3_000);
    let mut received = 0;
    while received < 3_000 {
        match events.next().await.unwrap() {
            Event::Commit(part) => {
                received += part.changes.len();
                assert_eq!(part.is_partial, received < 3_000);
            }
            Event::ResolvedTs(_) => assert_eq!(received, 0),
        }
    }
    drop((feed, events));

    let key = "z".repeat(MAX_KEY_BYTES);
    let [old, new] = ["o", "n"].map(|letter| letter.repeat(MAX_VALUE_BYTES));
    let options = after(put(client, &key, &old).await);
    let mut feed = client.change_feed(quorate_client::only(key.clone()), options).await.unwrap();
    put(client, &key, &new).await;
    let change = next_commit(&mut feed).await.unwrap().changes.remove(0);
    assert!(change.previous.unwrap() == old && change.value.unwrap() == new);
}

async fn a_long_lived_lock_is_pushed_or_reported(client: &Client) {
    // The feed gets past a lock by pushing (raising) its `min_commit_ts`, if the lock has one.
    let abandon = async |key: &'static str, is_pushable: bool| {
        let route = client.locate(key).await.unwrap();
        let region = client.placement().get_region(key).await.unwrap().region;
        let start_version = client.placement().timestamp().await.unwrap().as_u64();
        let request = PrewriteRequest {
            context: Some(TxnContext {
                region_id: region.id.0,
                region_epoch: Some(region.epoch.into()),
                peer: Some(region.peers[0].into()),
                ..TxnContext::default()
            }),
            mutations: vec![Mutation { key: key.into(), ..Mutation::default() }],
            primary_lock: key.into(),
            start_version,
            min_commit_ts: if is_pushable { start_version + 1 } else { 0 },
            lock_ttl: 3_600_000,
            ..PrewriteRequest::default()
        };
        let mut store = TikvClient::connect(format!("http://{}", route.address)).await.unwrap();
        assert_eq!(store.kv_prewrite(request).await.unwrap().into_inner(), Default::default());
    };
    let short_deadline_client = client.with_deadline(std::time::Duration::from_secs(3));
    let mut feed =
        short_deadline_client.change_feed(prefix("d/"), FeedOptions::default()).await.unwrap();
    abandon("d/1", true).await;
    let at = put(client, "d/2", "v").await;
    assert_eq!(next_commit(&mut feed).await.unwrap().commit_ts, at);

    abandon("d/3", false).await;
    let at = put(client, "d/4", "v").await;
    let error = next_commit(&mut feed).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("d/3 is locked"), "{error}");
    for lock in client.txn_locks("d/", "e", 10).await.unwrap() {
        client.resolve_transaction(&lock, true).await.unwrap();
    }
    assert_eq!(next_commit(&mut feed).await.unwrap().commit_ts, at);
}

async fn a_slow_consumer_falls_behind_the_retention(cluster: &Cluster, client: &Client) {
    let mut feed = client.change_feed(prefix("s/"), FeedOptions::default()).await.unwrap();
    cluster.quorate(&["settings", "set", "gc.retention_ms=1000"]).with_code(0);
    // The feed reads one batch ahead, possibly at a timestamp later than the first `at`. Wait
    // twice, so that the safe point also passes that timestamp.
    for _ in 0..2 {
        let at = client.placement().timestamp().await.unwrap();
        eventually("the safe point advances", RECOVERY_TIMEOUT, || async {
            client.snapshot(at).get("s/1").await.err().ok_or_else(String::new)
        })
        .await;
    }
    assert!(matches!(next_commit(&mut feed).await, Err(FeedError::TooOld { .. })));
    assert_eq!(grpc_watch(cluster, feed.position()).await.err(), Some(Code::OutOfRange));
    sh(cluster, "$Q kv watch --txn --after 1h").assert_fails(1, &["gc.retention_ms"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_without_placement_tells_a_feed_to_look_for_other_leaders() {
    use quorate_proto::wire::change_feed::feed_source_client::FeedSourceClient;
    use quorate_proto::wire::change_feed::{ReadRequest, read_response::Result as ReadResult};

    let mut cluster = Cluster::start(ClusterShape::small()).await;
    cluster.placements[0].kill();
    // The store cannot check this timestamp, as when a new placement leader's clock is ahead.
    let mut request = ReadRequest {
        to_ts: u64::MAX / 4,
        regions: vec![Default::default()],
        ..Default::default()
    };
    request.regions[0].id = 7;
    let address = format!("http://{}", cluster.stores[0].address);
    let source = FeedSourceClient::connect(address).await.unwrap();
    let response = eventually("the store responds", RECOVERY_TIMEOUT, || async {
        source.clone().read(request.clone()).await.map_err(|status| status.to_string())
    })
    .await;
    let result = response.into_inner().result;
    assert!(matches!(&result, Some(ReadResult::Retry(it)) if it.region_ids == [7]), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiet_feeds_leave_streams_for_an_active_one() {
    follow_one_of_many_feeds(100, 8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_can_open_all_feeds_that_a_store_allows() {
    follow_one_of_many_feeds(4_096, 1_024).await;
}

/// Checks that one feed gets its commits until all others have advanced, and that none stalls.
async fn follow_one_of_many_feeds(count: usize, streams: usize) {
    let limit = format!("--limits-streams-per-connection={streams}");
    let cluster = Cluster::start(ClusterShape::small().store_flag(&limit)).await;
    let client = cluster.client().await;
    let open =
        |number: usize| client.change_feed(prefix(format!("{number}/")), FeedOptions::default());
    let opening = futures::stream::iter(0..count).map(open).buffered(64);
    let mut quiet: Vec<ChangeFeed> = opening.map(Result::unwrap).collect().await;
    let (mut active, key) = (quiet.pop().unwrap(), format!("{}/key", count - 1));
    let advance = |mut feed: ChangeFeed| async move {
        for _ in 0..3 {
            next_event(&mut feed).await.unwrap();
        }
        feed
    };
    let advanced = tokio::spawn(futures::future::join_all(quiet.into_iter().map(advance)));
    let mut delays = Vec::new();
    while delays.len() < 10 || !advanced.is_finished() {
        let (at, committed_at) = (put(&client, &key, "1").await, std::time::Instant::now());
        assert_eq!(next_commit(&mut active).await.unwrap().commit_ts, at);
        delays.push(committed_at.elapsed());
    }
    let _quiet = advanced.await.unwrap();
    eventually("long polls leave half of all streams free", RECOVERY_TIMEOUT, async || {
        let page = cluster.stores[0].page("/metrics").unwrap().body;
        let value = page.lines().find_map(|line| line.strip_prefix("quorate_store_connections "));
        let open: usize = value.unwrap().parse().unwrap();
        if open * streams >= 2 * count { Ok(()) } else { Err(format!("{open} connections")) }
    })
    .await;
    delays.sort();
    println!("median delay {:?}, longest {:?}", delays[delays.len() / 2], delays[delays.len() - 1]);
}
