//! Aligned commits, sequences, and reads of commit timestamps.

use std::cell::Cell;
use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::join_all;
use quorate_client::{
    Client, Isolation, KeyRange, MAX_SEQUENCE_VALUES, PageOptions, SequenceOutcome, Snapshot,
    Timestamp, TxnError, Versioned, prefix,
};
use quorate_test_support::{Cluster, ClusterShape};

use super::boundary;
use crate::RECOVERY_TIMEOUT;

const SHIFT: u32 = 11;

/// Starts a cluster that is split at `m`, and connects a serializable client with aligned commits.
async fn start(shape: ClusterShape) -> (Cluster, Client) {
    let cluster = Cluster::start(shape).await;
    cluster.split(&cluster.placement().await, vec![boundary(b"m")]).await;
    let client = cluster.client().await.with_deadline(2 * RECOVERY_TIMEOUT);
    (cluster, client.with_isolation(Isolation::Serializable).with_aligned_commits(SHIFT).unwrap())
}

/// Returns a snapshot at the current timestamp, rounded down.
async fn now(client: &Client) -> Snapshot {
    let at = client.io().timestamp().await.unwrap().as_u64();
    client.snapshot(Timestamp::from_u64(at >> SHIFT << SHIFT))
}

async fn put(client: &Client, keys: &[&'static str]) -> Timestamp {
    let commit = client.transaction_with_commit_ts(|txn| async move {
        keys.iter().try_for_each(|key| txn.put(*key, "value"))
    });
    commit.await.unwrap().1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_commit_protocol_is_aligned_unique_and_visible_when_rounded_down() {
    let (_cluster, client) = start(ClusterShape::small()).await;
    put(&client, &["b", "y"]).await;
    // Together, these need more timestamps than one request to placement can return.
    let commit = async |number: usize| {
        let keys = ["a", "z"].map(|region| Bytes::from(format!("{region}{number}")));
        let keys = &keys[..1 + number % 2];
        let commit = client.transaction_with_commit_ts(|txn| async move {
            match number % 5 {
                0 => {}
                1 => drop(txn.get_versioned(keys[0].clone()).await?),
                2 => drop(txn.get_versioned("b").await?),
                3 => drop(txn.get_versioned("y").await?),
                _ => drop(txn.batch_get_for_update(keys.last().cloned()).await?),
            }
            keys.iter().try_for_each(|key| txn.put(key.clone(), ""))
        });
        let ((), at) = commit.await.unwrap();
        assert_eq!(at.as_u64() % (1 << SHIFT), 0, "{number}");
        for found in now(&client).await.batch_get_versioned(keys.to_vec()).await.unwrap() {
            assert_eq!(found.unwrap().commit_ts, at, "{number}");
        }
        at.as_u64()
    };
    // Counts push the commits in flight, and make stores refuse offered timestamps.
    let reader = async { while now(&client).await.count(prefix("a")).await.unwrap() < 200 {} };
    let (commits, ()) = tokio::join!(join_all((0..200).map(commit)), reader);
    assert_eq!(BTreeSet::from_iter(commits).len(), 200);
    assert_eq!(now(&client).await.count(KeyRange::default()).await.unwrap(), 302);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_cover_a_range_and_reads_of_versions_conflict_with_rewrites() {
    let (_cluster, client) = start(ClusterShape::small()).await;
    let keys = ["b", "c", "x", "y"];
    let commit_ts = put(&client, &keys).await;
    let one_row = PageOptions { max_bytes: 1, value_prefix: Some(2), ..PageOptions::default() };
    let mut expected =
        keys.map(|key| (Bytes::from(key), Versioned { value: "va".into(), commit_ts }));
    for reverse in [false, true] {
        let (mut rest, mut rows) = (Some(KeyRange::default()), Vec::new());
        while let Some(range) = rest {
            let options = PageOptions { reverse, ..one_row };
            let page = now(&client).await.scan_versioned(range, options).await.unwrap();
            assert!(page.rows.len() <= 1);
            rows.extend(page.rows);
            rest = page.rest;
        }
        assert_eq!(rows, expected);
        expected.reverse();
    }

    for (reads, rewritten, conflicts) in [
        ("value values", "b", false),
        ("value version", "b", true),
        ("version value", "y", true),
        ("values first", "b", true),
        ("first values", "c", false),
        ("first", "c", false),
        ("last", "y", true),
        ("last", "x", false),
        ("last", "z", true),
    ] {
        let txn = client.begin().await.unwrap();
        for read in reads.split(' ') {
            let options = PageOptions { reverse: read == "last", ..one_row };
            match read {
                "value" => drop(txn.get(rewritten).await.unwrap()),
                "values" => drop(txn.scan("b", "", 9).await.unwrap()),
                "version" => drop(txn.get_versioned(rewritten).await.unwrap()),
                _ => drop(txn.scan_versioned(KeyRange::new("b", "zz"), options).await.unwrap()),
            }
        }
        put(&client, &[rewritten]).await;
        txn.put("a", "").unwrap();
        let result = txn.commit().await;
        let is_conflict = matches!(result, Err(TxnError::Conflict { .. }));
        assert_eq!(is_conflict, conflicts, "{reads}, then {rewritten}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn competing_sequences_number_each_version_once_across_a_failover() {
    let (mut cluster, client) =
        start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    // The values are too long for their commit records.
    let value = |number: usize| Bytes::from(format!("{number:01100}"));
    let append = async |count: usize| -> Vec<(usize, Timestamp)> {
        let (mut expected, mut last) = (None, 0);
        loop {
            let values = (last + 1..=last + count).map(|number| Some(value(number))).collect();
            match client.write_sequence("a", expected, values).await {
                Ok(SequenceOutcome::Committed(all)) => return (last + 1..).zip(all).collect(),
                Ok(SequenceOutcome::Mismatch { found, .. }) => {
                    let found = found.unwrap();
                    expected = Some(found.commit_ts);
                    last = str::from_utf8(&found.value).unwrap().parse().unwrap();
                }
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    };
    let mut versions = append(MAX_SEQUENCE_VALUES).await;
    let leader = client.locate("a").await.unwrap().leader.store;
    let leader = cluster.store_ids().iter().position(|id| *id == leader).unwrap();
    let victim = Cell::new(Some(&mut cluster.stores[leader]));
    let writer = async |count| {
        let versions = append(count).await;
        if let Some(store) = victim.take() {
            store.kill();
        }
        versions
    };
    versions.extend(join_all((1..=8).map(writer)).await.concat());
    versions.sort_unstable();
    for (&(number, commit_ts), expected) in versions.iter().zip(1..) {
        assert_eq!((number, commit_ts.as_u64() % (1 << SHIFT)), (expected, 0));
        let found = client.snapshot(commit_ts).get_versioned("a").await.unwrap();
        assert_eq!(found, Some(Versioned { value: value(number), commit_ts }));
    }
    assert_eq!(now(&client).await.get("a").await.unwrap(), Some(value(versions.len())));
}
