//! The validation of many keys and ranges: its requests, and the changes that it finds.

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use quorate_client::{Client, PageOptions, Transaction, TxnError, prefix};
use quorate_test_support::{Cluster, ClusterShape};

use super::{RECOVERY_TIMEOUT, boundary};

/// Number of keys of each kind of read. The first half lies in another region than the second.
const KEYS: u32 = 200;
/// The kinds of reads, which end the names of their keys.
const KINDS: [&str; 5] = ["get", "version", "range", "keys", "page"];

fn key(number: u32, kind: &str) -> String {
    format!("{number:03}/{kind}")
}

/// Begins a transaction that reads every key on its own, and writes one.
async fn read_all(client: &Client) -> Transaction {
    let txn = client.begin().await.unwrap();
    let read = async |number| {
        txn.batch_get([key(number, "get"), key(number, "absent")]).await?;
        txn.get_versioned(key(number, "version")).await?;
        txn.range(prefix(key(number, "range"))).try_collect::<Vec<_>>().await?;
        txn.range(prefix(key(number, "keys"))).keys().try_collect::<Vec<_>>().await?;
        txn.scan_versioned(prefix(key(number, "page")), PageOptions::default()).await
    };
    try_join_all((0..KEYS).map(read)).await.unwrap();
    txn.put("total", "1").unwrap();
    txn
}

/// Returns the number of transactional reads that the stores have served.
fn served_reads(cluster: &Cluster) -> u64 {
    let pages = cluster.stores.iter().map(|store| store.page("/metrics").unwrap().body);
    let pages = pages.collect::<String>();
    let is_read = |line: &&str| {
        let prefix = |kind| format!("quorate_store_requests_total{{kind=\"{kind}\"");
        ["kv_get", "kv_batch_get", "kv_scan"].into_iter().any(|it| line.starts_with(&prefix(it)))
    };
    let count = |line: &str| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    pages.lines().filter(is_read).map(count).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn few_requests_find_every_change_of_many_keys_and_ranges() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    cluster.split(&cluster.placement().await, vec![boundary(b"100")]).await;
    let client = cluster.client().await.with_deadline(RECOVERY_TIMEOUT).awaiting_lock_release();
    let write = async |key: &str, value: Option<&'static str>| {
        client.write_blind(&[(key.to_owned().into(), value.map(Bytes::from))]).await.unwrap();
    };
    let keys = (0..KEYS).flat_map(|number| KINDS.map(|kind| key(number, kind)));
    let rows = Vec::from_iter(keys.map(|key| (key.into(), Some("old".into()))));
    client.write_blind(&rows).await.unwrap();

    let txn = read_all(&client).await;
    write("050/gap", Some("new")).await;
    write("150/keys", Some("new")).await;
    write("150/range", Some("old")).await;
    let before = served_reads(&cluster);
    txn.commit().await.unwrap();
    // Each region has three batches. A fallback to 2PC, or a new leader, repeats them.
    let requests = served_reads(&cluster) - before;
    assert!((6..40).contains(&requests), "{requests} requests");

    for (changed, value) in [
        ("199/get", None),
        ("000/absent", Some("")),
        ("120/version", Some("old")),
        ("099/range", Some("new")),
        ("010/range/2", Some("new")),
        ("199/keys", None),
        ("101/page", Some("old")),
    ] {
        let txn = read_all(&client).await;
        write(changed, value).await;
        let result = txn.commit().await;
        assert!(matches!(&result, Err(TxnError::Conflict { key }) if key == changed), "{result:?}");
    }

    // A range that a split has divided is still read to its end.
    let txn = read_all(&client).await;
    cluster.split(&cluster.placement().await, vec![boundary(b"020/range/1")]).await;
    write("020/range/2", Some("new")).await;
    let result = txn.commit().await;
    assert!(
        matches!(&result, Err(TxnError::Conflict { key }) if key == "020/range/2"),
        "{result:?}"
    );
}
