//! Transactions on real processes, with TiKV's unmodified Rust client and with the SDK.

mod anomalies;
mod bank;
mod cancelled;
pub(crate) mod change_feed;
mod checked;
mod crashed_clients;
mod destroy;
mod edge_cases;
mod erased_attempts;
mod failed_calls;
mod hot_keys;
mod missing_primary;
pub(crate) mod serializable;
mod validation;
mod versions;

use bytes::Bytes;
use quorate_client::Transaction;
use quorate_proto::memcomparable;
use quorate_test_support::{Cluster, ClusterShape, eventually};
use tikv_client::{KvPair, TransactionClient};

use super::RECOVERY_TIMEOUT;

/// Number of account keys. They initially span three regions.
const ACCOUNTS: u32 = 12;

fn account(number: u32) -> Vec<u8> {
    format!("account{number:02}").into_bytes()
}

/// Returns a split key in memcomparable form, so that all clients see the same boundary.
fn boundary(key: &[u8]) -> Bytes {
    memcomparable::encode(key).into()
}

/// Starts a cluster with accounts in three regions, and connects TiKV's client.
async fn start() -> (Cluster, TransactionClient) {
    let cluster = Cluster::start(ClusterShape::default()).await;
    let boundaries = [4, 8].map(|number| boundary(&account(number)));
    cluster.split(&cluster.placement().await, boundaries.to_vec()).await;
    let client = TransactionClient::new(cluster.placement_addresses()).await.unwrap();
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tikv_transactional_client_reads_writes_and_conflicts() {
    let (cluster, client) = start().await;
    let mut first = client.begin_optimistic().await.unwrap();
    for number in 0..ACCOUNTS {
        first.put(account(number), number.to_string()).await.unwrap();
    }
    first.put("long".to_owned(), vec![b'x'; 100_000]).await.unwrap();
    first.commit().await.unwrap();

    let mut old = client.begin_optimistic().await.unwrap();
    let mut new = client.begin_optimistic().await.unwrap();
    assert_eq!(old.get(account(1)).await.unwrap().unwrap(), b"1");
    new.put(account(1), "new").await.unwrap();
    new.delete(account(2)).await.unwrap();
    new.commit().await.unwrap();
    assert_eq!(
        old.get(account(2)).await.unwrap().unwrap(),
        b"2",
        "a snapshot ignores later commits"
    );
    old.put(account(1), "lost").await.unwrap();
    let conflict = old.commit().await.unwrap_err();
    assert!(format!("{conflict:?}").contains("conflict"), "{conflict:?}");
    old.rollback().await.unwrap();

    let mut reader = client.begin_optimistic().await.unwrap();
    assert_eq!(reader.get("long".to_owned()).await.unwrap().unwrap().len(), 100_000);
    let rows: Vec<KvPair> =
        reader.scan(account(0)..account(ACCOUNTS), 100).await.unwrap().collect();
    assert_eq!(rows.len(), ACCOUNTS as usize - 1, "the scan omits only the deleted key");
    assert_eq!(rows[1].value(), b"new");
    let backwards = reader.scan_keys_reverse(account(0)..account(ACCOUNTS), 3).await.unwrap();
    assert_eq!(Vec::<u8>::from(backwards.last().unwrap()), account(9));
    let found = reader.batch_get([account(0), account(2), account(9)]).await.unwrap();
    assert_eq!(found.count(), 2);
    reader.commit().await.unwrap();

    let mut pessimistic = client.begin_pessimistic().await.unwrap();
    assert_eq!(pessimistic.get_for_update(account(3)).await.unwrap().unwrap(), b"3");
    pessimistic.put(account(3), "locked").await.unwrap();
    pessimistic.commit().await.unwrap();
    let mut last = client.begin_optimistic().await.unwrap();
    assert_eq!(last.get(account(3)).await.unwrap().unwrap(), b"locked");
    assert!(last.insert(account(3), "again").await.is_err() || last.commit().await.is_err());
    last.rollback().await.unwrap();
    lock_waiters_are_listed(&cluster, &client).await;
}

/// Checks that `quorate txn locks` shows the waiter for a key, which then gets the lock.
async fn lock_waiters_are_listed(cluster: &Cluster, client: &TransactionClient) {
    let mut holder = client.begin_pessimistic().await.unwrap();
    holder.put(account(5), "held").await.unwrap();
    let waiter = cluster.client().await.begin().await.unwrap();
    let name = waiter.start().as_u64().to_string();
    let lock_task = tokio::spawn(async move { waiter.get_for_update(account(5)).await });
    eventually("`txn locks` lists the waiter", RECOVERY_TIMEOUT, || async {
        let locks = cluster.quorate(&["txn", "locks", "-o", "plain"]).with_code(0).stdout;
        let is_seen = |line: &str| line.starts_with("account05\t") && line.ends_with(&name);
        if locks.lines().any(is_seen) { Ok(()) } else { Err(locks) }
    })
    .await;
    holder.rollback().await.unwrap();
    assert_eq!(lock_task.await.unwrap().unwrap().unwrap(), "5");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_only_closure_uses_its_prefetched_commit_timestamp() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    // A leader's first commit, and the first after a read at the maximum timestamp, fetch a
    // timestamp from placement.
    eventually("a store uses the offered timestamp", RECOVERY_TIMEOUT, || async {
        let put = |txn: Transaction| async move { txn.put("k", "old").map(|()| txn.start()) };
        client.transaction(put).await.unwrap();
        let start = client.transaction(put).await.unwrap().as_u64();
        let committed = client.key_versions("k", 1).await.unwrap()[0].committed.as_u64();
        // The SDK prefetches `start + 2` with the start timestamp, and offers it for the commit.
        (committed == start + 2).then_some(()).ok_or(format!("from {start} to {committed}"))
    })
    .await;

    // A reader that began before `commit`, or while the closure was suspended, sees no new write.
    for key in ["a", "b", "c"] {
        let writer = client.begin().await.unwrap();
        writer.put(key, "new").unwrap();
        let reader = client.begin().await.unwrap();
        writer.commit().await.unwrap();
        assert_eq!(reader.get(key).await.unwrap(), None);
        let client = &client;
        let suspending_delete = |txn: Transaction| async move {
            txn.delete(key)?;
            // Force a suspension: `begin` could complete on its first poll, and a closure that
            // never suspends commits at the prefetched timestamp.
            tokio::task::yield_now().await;
            client.begin().await
        };
        let reader = client.transaction(suspending_delete).await.unwrap();
        assert_eq!(reader.get(key).await.unwrap().unwrap(), "new");
    }
}
