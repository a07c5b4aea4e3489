//! Transaction edge cases: size limits, coexistence with raw data, deadlocks and GC.

use bytes::Bytes;
use quorate_client::{Client, TxnError};
use quorate_proto::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use quorate_test_support::eventually;
use tikv_client::{Config, RawClient, Timestamp, TransactionClient, TransactionOptions};

use super::{RECOVERY_TIMEOUT, account, start};

async fn put(client: &Client, key: impl Into<Bytes>, value: impl Into<Bytes>) {
    let (key, value) = (&key.into(), &value.into());
    client.transaction(|txn| async move { txn.put(key.clone(), value.clone()) }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_pair_and_many_keys_are_committed_and_destroyed() {
    let (cluster, tikv) = start().await;
    let client = cluster.client().await.with_deadline(3 * RECOVERY_TIMEOUT);
    let (key, value) = (vec![b'z'; MAX_KEY_BYTES], vec![b'v'; MAX_VALUE_BYTES]);
    put(&client, key.clone(), value.clone()).await;
    let txn = client.begin().await.unwrap();
    assert!(txn.get_for_update(key.clone()).await.unwrap().unwrap() == value);
    txn.put(key.clone(), value.clone()).unwrap();
    for number in 0..20_000 {
        txn.put(format!("many/{number:05}"), "v").unwrap();
    }
    txn.commit().await.unwrap();
    let all = client.begin().await.unwrap().scan("", "", usize::MAX).await.unwrap();
    assert!(all.len() == 20_001 && all[20_000] == (key.into(), value.into()));

    let options = TransactionOptions::new_optimistic().read_only();
    let now = tikv.current_timestamp().await.unwrap();
    let mut snapshot = tikv.snapshot(now.clone(), options.clone());
    let rows = snapshot.scan("m".to_owned().."n".to_owned(), u32::MAX).await.unwrap();
    assert_eq!(rows.count(), 20_000, "a scan should accept any limit");
    let later = Timestamp { physical: now.physical + 3_600_000, ..now };
    let refused = tikv.snapshot(later, options).get(account(1)).await.unwrap_err();
    assert!(format!("{refused:?}").contains("lies in the future"), "{refused:?}");

    put(&client, account(1), "in the first region").await;
    client.put("many/raw", "stays").await.unwrap();
    tikv.unsafe_destroy_range(..).await.unwrap();
    assert_eq!(client.begin().await.unwrap().scan("", "", 10).await.unwrap().len(), 0);
    assert_eq!(client.get("many/raw").await.unwrap().unwrap(), "stays");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_and_transactional_apis_share_regions_with_any_boundaries() {
    let (cluster, v1) = start().await;
    let boundaries = ["c", "r\0\0\0c", "x\0\0\0c"].map(Bytes::from);
    cluster.split(&cluster.placement().await, boundaries.to_vec()).await;
    let (addresses, config) =
        (cluster.placement_addresses(), Config::default().with_default_keyspace());
    let v2 = TransactionClient::new_with_config(addresses.clone(), config.clone()).await.unwrap();
    let raw_v2 = RawClient::new_with_config(addresses.clone(), config).await.unwrap();
    let raw_v1 = RawClient::new(addresses).await.unwrap();
    let (raws, txns) = ([(raw_v1, "raw 1"), (raw_v2, "raw 2")], [(v1, "txn 1"), (v2, "txn 2")]);
    let keys = ["b", "c", "d, and more than a group"].map(str::to_owned);
    for ((raw, raw_value), (client, txn_value)) in raws.iter().zip(&txns) {
        let mut txn = client.begin_optimistic().await.unwrap();
        for key in &keys {
            raw.put(key.clone(), *raw_value).await.unwrap();
            txn.put(key.clone(), *txn_value).await.unwrap();
        }
        txn.commit().await.unwrap();
    }
    let range = || "b".to_owned().."e".to_owned();
    let pairs = |value: &str| keys.clone().map(|key| tikv_client::KvPair::new(key, value));
    for (raw, value) in &raws {
        assert_eq!(raw.scan(range(), 10).await.unwrap(), pairs(value));
        raw.delete_range(range()).await.unwrap();
        assert_eq!(raw.batch_get(keys.clone()).await.unwrap(), []);
    }
    for (client, value) in &txns {
        let mut txn = client.begin_optimistic().await.unwrap();
        assert_eq!(txn.scan(range(), 10).await.unwrap().collect::<Vec<_>>(), pairs(value));
        txn.commit().await.unwrap();
        client.unsafe_destroy_range(range()).await.unwrap();
        let mut txn = client.begin_optimistic().await.unwrap();
        assert_eq!(txn.scan(range(), 10).await.unwrap().count(), 0);
        txn.commit().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlock_aborts_one_transaction() {
    let (cluster, _) = start().await;
    let client = cluster.client().await;
    let (one, other) = (client.begin().await.unwrap(), client.begin().await.unwrap());
    one.get_for_update(account(0)).await.unwrap();
    other.get_for_update(account(9)).await.unwrap();
    let lock_account = |txn: quorate_client::Transaction, number| async move {
        txn.get_for_update(account(number)).await?;
        txn.commit().await
    };
    match tokio::join!(lock_account(one, 9), lock_account(other, 0)) {
        (Ok(_), Err(TxnError::Deadlock { .. })) | (Err(TxnError::Deadlock { .. }), Ok(_)) => {}
        results => panic!("{results:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gc_removes_old_versions_and_locks() {
    let (cluster, _) = start().await;
    let client = cluster.client().await;
    put(&client, account(1), "old").await;
    let old = client.begin().await.unwrap();
    old.get_for_update(account(9)).await.unwrap();
    put(&client, account(1), "new").await;
    assert_eq!(old.get(account(1)).await.unwrap().unwrap(), "old");
    let written_ms = client.placement().timestamp().await.unwrap().physical_ms;

    cluster.quorate(&["settings", "set", "gc.retention_ms=2000"]).with_code(0);
    eventually("old versions are collected", 2 * RECOVERY_TIMEOUT, || async {
        let status = client.placement().status().await.unwrap().collection.unwrap();
        if status.collected_ms > written_ms { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    cluster.quorate(&["settings", "set", "gc.retention_ms=3600000"]).with_code(0);
    assert!(cluster.quorate(&["status"]).stdout.contains("safe point"));
    assert_eq!(client.txn_locks("", "", 10).await.unwrap(), []);
    let refused = old.get(account(1)).await.unwrap_err();
    assert!(refused.to_string().contains("is too old"), "{refused}");
    assert!(refused.safe_point() > Some(old.start()), "{refused}");
    let refused = old.get_for_update(account(2)).await.unwrap_err();
    assert!(refused.safe_point() > Some(old.start()), "{refused}");
    assert!(!old.commit().await.unwrap_err().is_undetermined());
    assert_eq!(client.begin().await.unwrap().get(account(1)).await.unwrap().unwrap(), "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_of_locks_may_exceed_a_region_a_request_and_a_response() {
    let (cluster, _) = start().await;
    let client = cluster.client().await.with_deadline(3 * RECOVERY_TIMEOUT);
    let large = Bytes::from(vec![b'v'; MAX_VALUE_BYTES]);
    put(&client, "z1", large.clone()).await;
    put(&client, "z2", large.clone()).await;
    let txn = client.begin().await.unwrap();
    // The first request may still move the start past this commit.
    put(&client, account(0), "").await;
    txn.put(account(9), "own").unwrap();
    let mut keys = vec![b"z2".to_vec(), account(9), account(0), b"z1".to_vec(), account(0)];
    keys.extend((0..70).map(|number| format!("y{number}").into_bytes()));
    let mut expected =
        [large.clone(), "own".into(), "".into(), large, "".into()].map(Some).to_vec();
    expected.resize(keys.len(), None);
    assert!(txn.batch_get_for_update(keys).await.unwrap() == expected);
    assert_eq!(client.txn_locks("", "", 100).await.unwrap().len(), 74);
    assert_eq!(txn.batch_get_for_update([""; 0]).await.unwrap(), []);
    txn.commit().await.unwrap();
}
