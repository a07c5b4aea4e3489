//! Tests that reads which miss the cache move off the network thread.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use quorate_engine::{Cf, Engine, RocksEngine, RocksOptions, WriteBatch};
use quorate_proto::wire::kvrpcpb::RawBatchGetRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::testing::{LEFT, TestStore, ask, context, get as get_key, put};
use crate::config::StoreLimitsConfig;
use crate::core::format::value;

/// A timeout that no step of these tests should reach.
const TIMEOUT: Duration = Duration::from_secs(30);

fn key(number: usize) -> String {
    format!("a{number:03}")
}

fn get(number: usize) -> RequestCmd {
    get_key(key(number))
}

/// Returns a store whose values are only on disk, and its engine.
async fn store(values: usize, bytes: usize) -> (TestStore, RocksEngine, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let open = || RocksEngine::open(dir.path(), &RocksOptions::default()).unwrap();
    let (engine, mut batch) = (open(), WriteBatch::new());
    for number in 0..values {
        batch.put(Cf::Data, key(number), value::encode(&vec![7; bytes], value::NEVER));
    }
    engine.write(batch).unwrap();
    engine.flush().unwrap();
    // Compact the file now. Otherwise releasing a snapshot would trigger the compaction during the
    // test, and its output would not be cached.
    let mut batch = WriteBatch::new();
    batch.delete(Cf::Data, "a000-absent");
    engine.write(batch).unwrap();
    engine.reclaim_space(&|| 1 << 40);
    // A flush caches large values, so start again with an empty cache.
    drop(engine);
    let engine = open();
    let store = TestStore::on(Arc::new(engine.clone()), StoreLimitsConfig::default());
    // Simulate a slow disk. The latency estimate stays high for about a thousand fast reads, more
    // than a test performs.
    store.handler.disk_latency.record(Duration::from_secs(1), 1);
    (store, engine, dir)
}

#[tokio::test]
async fn disk_read_does_not_block_other_reads() {
    // Each value has its own block, so that reading one does not cache another.
    let (store, _engine, _dir) = store(4, 5_000).await;
    let keys = vec![key(1).into(), key(2).into()];
    let batch = RawBatchGetRequest { context: context(LEFT), keys, ..Default::default() };
    store.handler.call(put("b", "fresh")).await;
    let requests = vec![get(0), RequestCmd::RawBatchGet(batch.clone()), get_key("b"), get(3)];
    let mut responses = store.stream(requests);
    // The first poll returns the value that is in memory; the others may take longer.
    let mut message = responses.next().now_or_never().unwrap().unwrap().unwrap();
    assert!(message.request_ids.contains(&3), "{:?}", message.request_ids);
    assert_eq!(store.metrics.disk_reads.get(), 3);
    let mut completed = Vec::new();
    loop {
        for (id, response) in message.request_ids.into_iter().zip(message.responses) {
            match response.cmd.unwrap() {
                ResponseCmd::RawGet(found) => {
                    assert_eq!((found.region_error, found.not_found), (None, false));
                    assert_eq!(found.value.len(), if id == 3 { 5 } else { 5_000 });
                }
                ResponseCmd::RawBatchGet(found) => assert_eq!(found.pairs.len(), 2),
                other => panic!("{other:?}"),
            }
            completed.push(id);
        }
        if completed.len() == 4 {
            break;
        }
        let next = tokio::time::timeout(TIMEOUT, responses.next()).await.unwrap();
        message = next.unwrap().unwrap();
    }
    completed.sort_unstable();
    assert_eq!(completed, [1, 2, 3, 4]);

    // Now the values are in the cache.
    let requests = vec![get(0), RequestCmd::RawBatchGet(batch), get(3)];
    let all = store.stream(requests).next().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(all.request_ids, [1, 2, 3]);
    assert_eq!(store.metrics.disk_reads.get(), 3);
}

#[tokio::test]
async fn cache_miss_is_read_inline_if_the_disk_is_fast() {
    let (store, _engine, _dir) = store(2, 5_000).await;
    for _ in 0..3_000 {
        store.handler.disk_latency.record(Duration::from_micros(5), 1);
    }
    let all = store.stream(vec![get(0)]).next().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(all.request_ids, [1]);
    assert_eq!(store.metrics.disk_reads.get(), 0);
}

#[tokio::test]
async fn large_value_is_read_on_a_blocking_thread_and_does_not_count_as_disk_latency() {
    const VALUE: usize = 4 << 20;
    let (store, _engine, _dir) = store(0, 0).await;
    while !store.handler.disk_latency.is_fast() {
        store.handler.disk_latency.record(Duration::from_micros(5), 1);
    }
    store.handler.call(put(key(0), vec![7; VALUE])).await;
    let before = format!("{:?}", store.handler.disk_latency);
    let mut responses = store.stream(vec![get(0)]);
    assert!(responses.next().now_or_never().is_none(), "a large cached value was copied inline");
    let message = tokio::time::timeout(TIMEOUT, responses.next()).await.unwrap();
    let Some(ResponseCmd::RawGet(found)) = &message.unwrap().unwrap().responses[0].cmd else {
        panic!()
    };
    assert_eq!((&found.region_error, found.value.len()), (&None, VALUE));
    assert_eq!(format!("{:?}", store.handler.disk_latency), before);
}

#[tokio::test]
async fn unary_call_reads_from_disk_with_and_without_a_lease() {
    let (store, _engine, _dir) = store(2, 5_000).await;
    let found = ask!(store, RawGet = get(0));
    assert_eq!((found.region_error, found.value.len()), (None, 5_000));
    store.revoke_lease(LEFT);
    let found = ask!(store, RawGet = get(1));
    assert_eq!((found.region_error, found.value.len()), (None, 5_000));
    assert_eq!(store.metrics.disk_reads.get(), 2);
}

#[tokio::test]
async fn large_values_beyond_the_quota_are_read_in_turn() {
    const VALUE: usize = 6 << 20;
    const REQUESTS: usize = 12;
    // The values exceed the connection's response memory quota in total, and each exceeds its
    // initial reservation.
    let (store, _engine, _dir) = store(REQUESTS, VALUE).await;
    let mut responses = store.stream((0..REQUESTS).map(get).collect());
    let mut completed = 0;
    while completed < REQUESTS {
        let message = tokio::time::timeout(TIMEOUT, responses.next()).await.unwrap();
        for response in message.unwrap().unwrap().responses {
            let Some(ResponseCmd::RawGet(found)) = response.cmd else { panic!() };
            assert_eq!((found.region_error, found.value.len()), (None, VALUE));
            completed += 1;
        }
    }
    assert_eq!(store.handler.budget().response_bytes(), 0);
}
