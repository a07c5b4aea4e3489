//! Tests that reads which miss the cache move off the network thread.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use quorate_consensus::engine::{RocksEngine, RocksOptions};
use quorate_wire::kvrpcpb::RawBatchGetRequest;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use crate::config::StoreLimitsConfig;
use crate::testing::{LEFT, TestStore, ask, context, get as get_key, put};

/// A timeout that no step of these tests should reach.
const PATIENCE: Duration = Duration::from_secs(30);

fn key(number: usize) -> String {
    format!("a{number:03}")
}

fn get(number: usize) -> RequestCmd {
    get_key(key(number))
}

/// Returns a store whose values are only on disk, and its engine.
async fn store(values: usize, bytes: usize) -> (TestStore, RocksEngine, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(folder.path(), &RocksOptions::default()).unwrap();
    let store = TestStore::on(Arc::new(engine.clone()), StoreLimitsConfig::default());
    for number in 0..values {
        let put = ask!(store, RawPut = put(key(number), vec![7; bytes]));
        assert_eq!(put.region_error, None);
    }
    engine.flush().unwrap();
    // Simulate a slow disk. About a thousand fast reads would reset the estimate.
    store.serving.disk.took(Duration::from_secs(1), 1);
    (store, engine, folder)
}

#[tokio::test]
async fn a_key_that_is_only_on_disk_holds_up_no_other() {
    // Each value has its own block, so that reading one does not cache another.
    let (store, _engine, _folder) = store(4, 5_000).await;
    let keys = vec![key(1).into(), key(2).into()];
    let batch = RawBatchGetRequest { context: context(LEFT), keys, ..Default::default() };
    store.serving.call(put("b", "fresh")).await;
    let asked = vec![get(0), RequestCmd::RawBatchGet(batch.clone()), get_key("b"), get(3)];
    let mut answers = store.stream(asked);
    // The first poll returns the value that is in memory; the others may take longer.
    let mut message = answers.next().now_or_never().unwrap().unwrap().unwrap();
    assert!(message.request_ids.contains(&3), "{:?}", message.request_ids);
    assert_eq!(store.metrics.disk_reads.load(Ordering::Relaxed), 3);
    let mut answered = Vec::new();
    loop {
        for (id, answer) in message.request_ids.into_iter().zip(message.responses) {
            match answer.cmd.unwrap() {
                ResponseCmd::RawGet(found) => {
                    assert_eq!((found.region_error, found.not_found), (None, false));
                    assert_eq!(found.value.len(), if id == 3 { 5 } else { 5_000 });
                }
                ResponseCmd::RawBatchGet(found) => assert_eq!(found.pairs.len(), 2),
                other => panic!("{other:?}"),
            }
            answered.push(id);
        }
        if answered.len() == 4 {
            break;
        }
        let next = tokio::time::timeout(PATIENCE, answers.next()).await.unwrap();
        message = next.unwrap().unwrap();
    }
    answered.sort_unstable();
    assert_eq!(answered, [1, 2, 3, 4]);

    // Now the values are in the cache.
    let asked = vec![get(0), RequestCmd::RawBatchGet(batch), get(3)];
    let all = store.stream(asked).next().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(all.request_ids, [1, 2, 3]);
    assert_eq!(store.metrics.disk_reads.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn a_key_that_is_not_in_memory_is_read_at_once_where_the_disk_is_quick() {
    let (store, _engine, _folder) = store(2, 5_000).await;
    for _ in 0..3_000 {
        store.serving.disk.took(Duration::from_micros(5), 1);
    }
    let all = store.stream(vec![get(0)]).next().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(all.request_ids, [1]);
    assert_eq!(store.metrics.disk_reads.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_large_value_is_copied_elsewhere_and_makes_no_disk_slow() {
    const VALUE: usize = 4 << 20;
    let (store, _engine, _folder) = store(0, 0).await;
    while !store.serving.disk.is_quick() {
        store.serving.disk.took(Duration::from_micros(5), 1);
    }
    store.serving.call(put(key(0), vec![7; VALUE])).await;
    let before = format!("{:?}", store.serving.disk);
    let mut answers = store.stream(vec![get(0)]);
    assert!(answers.next().now_or_never().is_none(), "a large cached value is not copied inline");
    let message = tokio::time::timeout(PATIENCE, answers.next()).await.unwrap();
    let Some(ResponseCmd::RawGet(found)) = &message.unwrap().unwrap().responses[0].cmd else {
        panic!()
    };
    assert_eq!((&found.region_error, found.value.len()), (&None, VALUE));
    assert_eq!(format!("{:?}", store.serving.disk), before);
}

#[tokio::test]
async fn a_call_for_a_key_on_disk_is_answered_and_without_a_lease_too() {
    let (store, _engine, _folder) = store(2, 5_000).await;
    let found = ask!(store, RawGet = get(0));
    assert_eq!((found.region_error, found.value.len()), (None, 5_000));
    store.revoke(LEFT);
    let found = ask!(store, RawGet = get(1));
    assert_eq!((found.region_error, found.value.len()), (None, 5_000));
    assert_eq!(store.metrics.disk_reads.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn many_large_values_are_read_in_turn_where_a_client_has_no_room_for_all() {
    const VALUE: usize = 6 << 20;
    const ASKED: usize = 12;
    // The values exceed the connection's quota in total, and each exceeds its initial reservation.
    let (store, _engine, _folder) = store(ASKED, VALUE).await;
    let mut answers = store.stream((0..ASKED).map(get).collect());
    let mut answered = 0;
    while answered < ASKED {
        let message = tokio::time::timeout(PATIENCE, answers.next()).await.unwrap();
        for answer in message.unwrap().unwrap().responses {
            let Some(ResponseCmd::RawGet(found)) = answer.cmd else { panic!() };
            assert_eq!((found.region_error, found.value.len()), (None, VALUE));
            answered += 1;
        }
    }
    assert_eq!(store.serving.budget().answer_bytes(), 0);
}
