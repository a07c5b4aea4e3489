//! Tests of transactions with lost responses, region splits and the locks of dead clients.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, ClientOptions, Error, Transaction, TxnError};
use quorate_proto::wire::{
    kvrpcpb::{Mutation, Op, PrewriteRequest},
    tikvpb::batch_commands_request::request::Cmd as RequestCmd,
};

use crate::SHORT_DEADLINE;
use crate::cluster::{Fault, MockCluster};

/// One key in each region, given boundaries at `g` and `p`.
const KEYS: [&str; 3] = ["a", "h", "q"];

pub(crate) fn short_attempts() -> ClientOptions {
    ClientOptions { read_attempt: Duration::from_millis(100), ..ClientOptions::default() }
}

pub(crate) async fn write(client: &Client, keys: &[&'static str], value: &'static str) {
    let txn = client.begin().await.unwrap();
    keys.iter().for_each(|key| txn.put(*key, value).unwrap());
    txn.commit().await.unwrap();
}

async fn read(client: &Client, key: &'static str) -> Option<Bytes> {
    client.begin().await.unwrap().get(key).await.unwrap()
}

pub(crate) async fn all(client: &Client) -> String {
    let pairs = client.begin().await.unwrap().scan("", "", 100).await.unwrap();
    let format_pair = |(key, value): &(Bytes, Bytes)| {
        format!("{}={}", str::from_utf8(key).unwrap(), str::from_utf8(value).unwrap())
    };
    pairs.iter().map(format_pair).collect::<Vec<_>>().join(" ")
}

/// Waits until the background release of locks has finished.
pub(crate) async fn wait_until_unlocked(cluster: &MockCluster) {
    let until = Instant::now() + Duration::from_secs(60);
    while !cluster.state().mvcc.locked_keys().is_empty() {
        assert!(Instant::now() < until, "still locked: {:?}", cluster.state().mvcc.locked_keys());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[track_caller]
fn assert_blocked_by(error: &TxnError, start: u64) {
    assert!(matches!(error, TxnError::Blocked { by, .. } if by.as_u64() == start), "{error}");
}

/// Leaves a dead client's locks on `keys`. The first key of `all` is the primary.
pub(crate) fn abandon(
    cluster: &MockCluster,
    all: &[&'static str],
    keys: &[&'static str],
    async_commit: bool,
) -> u64 {
    let mut state = cluster.state();
    state.timestamp += 1;
    let start = state.now();
    let put = |key: &&'static str| Mutation {
        op: Op::Put.into(),
        key: Bytes::from(*key),
        value: Bytes::from("left"),
        ..Mutation::default()
    };
    let request = PrewriteRequest {
        mutations: keys.iter().map(put).collect(),
        primary_lock: Bytes::from(all[0]),
        start_version: start,
        lock_ttl: 3_000,
        min_commit_ts: start + 1,
        use_async_commit: async_commit,
        secondaries: all[1..].iter().map(|key| Bytes::from(*key)).collect(),
        ..PrewriteRequest::default()
    };
    state.timestamp += 1;
    let fresh = state.now();
    state.mvcc.serve(RequestCmd::Prewrite(request.into()), fresh);
    start
}

#[tokio::test]
async fn transaction_sees_a_snapshot_and_its_own_writes() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client().await;
    write(&client, &KEYS, "1").await;
    let txn = client.begin().await.unwrap();
    write(&client, &KEYS, "2").await;
    txn.put("b", "own").unwrap();
    txn.delete("q").unwrap();
    assert_eq!(txn.get("a").await.unwrap().as_deref(), Some(&b"1"[..]));
    assert_eq!(txn.get("q").await.unwrap(), None);
    let seen = txn.scan("", "", 10).await.unwrap();
    let keys: Vec<_> = seen.iter().map(|(key, _)| key.as_ref()).collect();
    assert_eq!(keys, [b"a", b"b", b"h"]);
    assert_eq!(txn.scan("a", "i", 2).await.unwrap().len(), 2);
    txn.rollback().unwrap();
    assert_eq!(all(&client).await, "a=2 h=2 q=2");
}

#[tokio::test]
async fn one_region_uses_1pc_and_several_use_async_commit() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client().await;
    write(&client, &KEYS, "0").await;
    wait_until_unlocked(&cluster).await;
    let before = cluster.state().requests;
    write(&client, &["a", "b", "c"], "1").await;
    assert_eq!(cluster.state().requests - before, 1);
    write(&client, &KEYS, "2").await;
    wait_until_unlocked(&cluster).await;
    assert_eq!(cluster.state().requests - before, 1 + 2 * KEYS.len());
    assert_eq!(all(&client).await, "a=2 b=1 c=1 h=2 q=2");
}

#[tokio::test]
async fn commit_falls_back_to_2pc() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client().await;
    cluster.state().mvcc.falls_back = true;
    write(&client, &["a", "b"], "1").await;
    write(&client, &KEYS, "2").await;
    wait_until_unlocked(&cluster).await;
    assert_eq!(all(&client).await, "a=2 b=1 h=2 q=2");
}

#[tokio::test]
async fn write_conflict_fails_one_transaction_and_is_retried() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client().await;
    let (first, second) = (client.begin().await.unwrap(), client.begin().await.unwrap());
    assert_eq!(first.get("a").await.unwrap(), None);
    first.put("a", "1").unwrap();
    first.put("q", "1").unwrap();
    second.put("a", "2").unwrap();
    second.commit().await.unwrap();
    let error = first.commit().await.unwrap_err();
    assert!(matches!(&error, TxnError::Conflict { key } if key == "a"), "{error}");
    assert!(error.is_retryable());
    wait_until_unlocked(&cluster).await;

    let add = |client: Client| async move {
        let added = client.transaction(|txn| async move {
            let value = txn.get("h").await?.map_or(0, |value| value.len());
            txn.put("h", vec![b'x'; value + 1])?;
            txn.put("q", "x")
        });
        added.await.unwrap();
    };
    let tasks: Vec<_> = (0..8).map(|_| tokio::spawn(add(client.clone()))).collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(read(&client, "h").await.unwrap().len(), 8);
}

#[tokio::test]
async fn a_key_that_is_read_for_update_is_locked_until_the_end() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client().await;
    write(&client, &["a", "h"], "1").await;
    wait_until_unlocked(&cluster).await;
    let (first, second) = (client.begin().await.unwrap(), client.begin().await.unwrap());
    assert_eq!(first.get_for_update("a").await.unwrap().as_deref(), Some(&b"1"[..]));
    assert_eq!(cluster.state().mvcc.locked_keys(), ["a"]);
    first.put("a", "2").unwrap();
    first.put("h", "2").unwrap();
    assert_eq!(
        first.get_for_update("a").await.unwrap().as_deref(),
        Some(&b"2"[..]),
        "the transaction reads its own write"
    );
    // A transaction that has read nothing waits for the lock, then sees the new value.
    let waiter = async {
        let seen = second.get_for_update("a").await.unwrap();
        second.put("a", "3").unwrap();
        second.commit().await.unwrap();
        seen
    };
    let (_, seen) = tokio::join!(first.commit(), waiter);
    assert_eq!(seen.as_deref(), Some(&b"2"[..]));
    wait_until_unlocked(&cluster).await;
    assert_eq!(all(&client).await, "a=3 h=2");

    let late = client.begin().await.unwrap();
    late.get("h").await.unwrap();
    write(&client, &["a"], "4").await;
    let error = late.get_for_update("a").await.unwrap_err();
    assert!(matches!(&error, TxnError::Conflict { .. }) && error.is_retryable(), "{error}");
    drop(late);
    for end_txn in [Transaction::rollback, |_dropped| Ok(())] {
        let txn = client.begin().await.unwrap();
        txn.get_for_update("a").await.unwrap();
        txn.get_for_update("q").await.unwrap();
        end_txn(txn).unwrap();
        wait_until_unlocked(&cluster).await;
    }
    let txn = client.begin().await.unwrap();
    txn.get_for_update("a").await.unwrap();
    txn.insert("a", "5").unwrap();
    let error = txn.commit().await.unwrap_err();
    assert!(matches!(&error, TxnError::AlreadyExists { key } if key == "a"), "{error}");
    wait_until_unlocked(&cluster).await;
    assert_eq!(all(&client).await, "a=4 h=2");
}

#[tokio::test]
async fn an_insert_needs_a_key_without_a_value() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client().await;
    write(&client, &["a"], "1").await;
    for deleted_again in [false, true] {
        let txn = client.begin().await.unwrap();
        txn.insert("a", "2").unwrap();
        txn.put("h", "2").unwrap();
        if deleted_again {
            txn.delete("a").unwrap();
        }
        let error = txn.commit().await.unwrap_err();
        assert!(matches!(&error, TxnError::AlreadyExists { key } if key == "a"), "{error}");
    }
    wait_until_unlocked(&cluster).await;
    assert_eq!(all(&client).await, "a=1");
}

#[tokio::test]
async fn each_attempt_on_a_slow_store_waits_longer() {
    let cluster = MockCluster::new(&[]);
    let options = ClientOptions { deadline: Duration::from_millis(1_500), ..short_attempts() };
    let txn = cluster.client_with(options).await.begin().await.unwrap();
    cluster.inject(1, std::iter::repeat_with(|| Fault::NoResponse).take(100));
    txn.get("a").await.unwrap_err();
    // Attempts of 100, 200, 400 and 800 ms use up the deadline.
    let attempts = 100 - cluster.state().faults.values().map(|left| left.len()).sum::<usize>();
    assert!(attempts <= 4, "{attempts} attempts");
}

#[tokio::test]
async fn commit_survives_lost_responses() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client_with(short_attempts()).await;
    write(&client, &KEYS, "0").await;
    wait_until_unlocked(&cluster).await;
    for keys in [&["a", "b"][..], &KEYS] {
        for lost in [Fault::ApplyAndReset, Fault::Reset, Fault::NoResponse] {
            cluster.inject(1, [lost]);
            let txn = client.begin().await.unwrap();
            keys.iter().for_each(|key| txn.put(*key, "1").unwrap());
            let at = txn.commit().await.unwrap();
            wait_until_unlocked(&cluster).await;
            let version = &client.key_versions("a", 1).await.unwrap()[0];
            assert_eq!(version.committed, at, "commit returns the actual commit timestamp");
        }
    }
    assert_eq!(
        client.key_versions("a", 100).await.unwrap().len(),
        7,
        "each transaction commits once"
    );
}

#[tokio::test]
async fn split_during_a_transaction_is_retried() {
    let cluster = MockCluster::new(&["p"]);
    let client = cluster.client().await;
    write(&client, &["a", "h", "q"], "1").await;
    cluster.state().split("g");
    write(&client, &["a", "h"], "2").await;
    wait_until_unlocked(&cluster).await;
    // This boundary is not a valid memcomparable encoding.
    cluster.state().split("h\u{1}");
    assert_eq!(all(&client).await, "a=2 h=2 q=1");
    write(&client, &["h", "h\u{1}", "h\u{2}"], "3").await;
    assert_eq!(all(&client).await, "a=2 h=3 h\u{1}=3 h\u{2}=3 q=1");
}

#[tokio::test]
async fn locks_of_a_dead_client_are_resolved() {
    // Cases: 2PC locks, all locks of an async commit, and some locks of an async commit.
    let cases: [(&[&str], bool, &str); 3] = [
        (&KEYS, false, "a=1 h=1 q=1"),
        (&KEYS, true, "a=left h=left q=left"),
        (&["a", "h"], true, "a=1 h=1 q=1"),
    ];
    for (locked, async_commit, expected) in cases {
        let cluster = MockCluster::new(&["g", "p"]);
        let client = cluster.client().await;
        write(&client, &KEYS, "1").await;
        wait_until_unlocked(&cluster).await;
        abandon(&cluster, &KEYS, locked, async_commit);
        cluster.state().clock_ms += 3_001;
        assert_eq!(all(&client).await, expected);
        // Readers can bypass the locks of a resolved transaction, but writers must release them.
        write(&client, &KEYS, "2").await;
        wait_until_unlocked(&cluster).await;
        assert_eq!(all(&client).await, "a=2 h=2 q=2");
    }
}

#[tokio::test(start_paused = true)]
async fn a_secondary_without_its_primary_is_rolled_back_once_it_has_expired() {
    let cluster = MockCluster::without_servers(&["g", "p"]);
    let client = cluster.virtual_client(ClientOptions::default()).with_deadline(SHORT_DEADLINE);
    let start = abandon(&cluster, &KEYS, &["h"], false);
    let txn = client.begin().await.unwrap();
    assert_blocked_by(&txn.get("h").await.unwrap_err(), start);
    cluster.state().clock_ms += 3_001;
    assert_eq!(txn.get("h").await.unwrap(), None);
    wait_until_unlocked(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn live_locks_block_writers_but_not_readers() {
    let cluster = MockCluster::without_servers(&["g", "p"]);
    let client = cluster.virtual_client(ClientOptions::default());
    let start = abandon(&cluster, &KEYS, &KEYS, false);
    assert_eq!(all(&client).await, "");
    let txn = client.with_deadline(SHORT_DEADLINE).begin().await.unwrap();
    txn.put("h", "2").unwrap();
    assert_blocked_by(&txn.commit().await.unwrap_err(), start);
    let locks = client.txn_locks("", "", 10).await.unwrap();
    let keys: Vec<_> = locks.iter().map(|lock| (lock.key.as_ref(), lock.expired)).collect();
    assert_eq!(keys, [(&b"a"[..], false), (b"h", false), (b"q", false)]);
    assert_eq!(client.txn_locks("b", "", 1).await.unwrap(), locks[1..2]);
}

#[tokio::test(start_paused = true)]
async fn only_an_unknown_outcome_is_undetermined() {
    let cluster = MockCluster::without_servers(&["g", "p"]);
    let client = cluster.virtual_client(short_attempts());
    write(&client, &KEYS, "1").await;
    wait_until_unlocked(&cluster).await;
    // The commit is applied, and then the store stops responding.
    let txn = client.with_deadline(SHORT_DEADLINE).begin().await.unwrap();
    txn.put("a", "2").unwrap();
    cluster.inject(1, [Fault::ApplyAndReset]);
    cluster.inject(1, std::iter::repeat_with(|| Fault::NoResponse).take(1_000));
    let error = txn.commit().await.unwrap_err();
    assert!(error.is_undetermined() && !error.is_retryable(), "{error}");
    cluster.state().faults.clear();
    assert_eq!(read(&client, "a").await, Some(Bytes::from("2")));
    // The commit is never sent.
    cluster.state().stores_are_unreachable = true;
    let txn = client.with_deadline(SHORT_DEADLINE).begin().await.unwrap();
    txn.get("a").await.unwrap_err();
    txn.put("a", "3").unwrap();
    let error = txn.commit().await.unwrap_err();
    assert!(!error.is_undetermined() && error.is_retryable(), "{error}");
}

#[tokio::test]
async fn transaction_validates_arguments_and_ends_once() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    let txn = client.begin().await.unwrap();
    for refused in [txn.put("", "1"), txn.put("k", vec![0; 64 << 20]), txn.delete("")] {
        let error = refused.unwrap_err();
        assert!(matches!(error, TxnError::Failed(Error::InvalidArgument(_))), "{error}");
    }
    assert!(txn.scan("b", "a", 1).await.is_err());
    let other = txn.clone();
    txn.commit().await.unwrap();
    assert!(matches!(other.put("k", "1"), Err(TxnError::Ended)));
    assert!(matches!(other.get("k").await, Err(TxnError::Ended)));
    assert!(matches!(other.commit().await, Err(TxnError::Ended)));
    let stopped = client.transaction(|txn| async move {
        txn.put("k", "1")?;
        Err::<(), _>(TxnError::stop("no more seats"))
    });
    assert_eq!(stopped.await.unwrap_err().to_string(), "no more seats");
    assert_eq!(read(&client, "k").await, None);
}

#[tokio::test]
async fn versions_with_adjacent_commit_timestamps_are_all_listed() {
    let cluster = MockCluster::new(&[]);
    for commit_ts in [5, 9, 10] {
        cluster.state().mvcc.add_version("a", commit_ts);
    }
    let versions = cluster.client().await.key_versions("a", 100).await.unwrap();
    assert_eq!(Vec::from_iter(versions.iter().map(|it| it.committed.as_u64())), [10, 9, 5]);
}

#[tokio::test]
async fn a_count_asks_every_region_before_the_first_has_responded() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client().await;
    let snapshot = client.snapshot(client.begin().await.unwrap().start());
    (1..=3).for_each(|store| cluster.inject(store, [Fault::NoResponse]));
    let all_are_asked = async {
        while cluster.state().faults.values().any(|faults| !faults.is_empty()) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::select! {
        result = snapshot.count(Default::default()) => panic!("a region was not asked: {result:?}"),
        () = all_are_asked => {}
    }
}

#[tokio::test]
async fn commits_are_aligned_in_one_region_and_in_several() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client().await.with_aligned_commits(11).unwrap();
    assert!(client.with_aligned_commits(12).is_err());
    for keys in [&KEYS[..1], &KEYS] {
        let txn = client.begin().await.unwrap();
        keys.iter().for_each(|key| txn.put(*key, "1").unwrap());
        let at = txn.commit().await.unwrap();
        assert_eq!(at.as_u64() % 2_048, 0);
    }
}

#[tokio::test]
async fn an_aligned_commit_locks_nothing_before_its_primary() {
    let cluster = MockCluster::new(&["g", "p"]);
    let client = cluster.client().await;
    let txn = client.with_aligned_commits(11).unwrap().begin().await.unwrap();
    KEYS.iter().for_each(|key| txn.put(*key, "1").unwrap());
    write(&client, &KEYS[..1], "2").await;
    assert!(matches!(txn.commit().await, Err(TxnError::Conflict { .. })));
    assert!(cluster.state().mvcc.locked_keys().is_empty());
}
