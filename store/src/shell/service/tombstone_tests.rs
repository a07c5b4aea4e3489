//! Tests that scans over many tombstones move off the network thread.

use std::sync::Arc;

use futures::{FutureExt, StreamExt};
use quorate_engine::{RocksEngine, RocksOptions};
use quorate_proto::wire::kvrpcpb::{KvPair, RawBatchDeleteRequest, RawBatchPutRequest};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::testing::{LEFT, TestStore, ask, context, scan};
use crate::config::StoreLimitsConfig;

/// Far more tombstones than a non-blocking scan may skip.
const DELETED: usize = 5_000;

#[tokio::test]
async fn only_the_scan_over_many_tombstones_moves_to_a_blocking_thread() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), &RocksOptions::default()).unwrap();
    let store = TestStore::on(Arc::new(engine), StoreLimitsConfig::default());
    let keys: Vec<bytes::Bytes> =
        (0..DELETED).map(|number| format!("a{number:06}").into()).collect();
    let last = [bytes::Bytes::from("b")];
    let pairs = keys.iter().chain(&last);
    let pairs =
        pairs.map(|key| KvPair { key: key.clone(), value: "v".into(), ..Default::default() });
    let put =
        RawBatchPutRequest { context: context(LEFT), pairs: pairs.collect(), ..Default::default() };
    let put = ask!(store, RawBatchPut(put));
    assert_eq!((put.region_error, put.error.as_str()), (None, ""));
    let delete = RawBatchDeleteRequest { context: context(LEFT), keys, ..Default::default() };
    let deleted = ask!(store, RawBatchDelete(delete));
    assert_eq!((deleted.region_error, deleted.error.as_str()), (None, ""));

    let mut stream = store.stream(vec![scan("a", 1), scan("b", 1)]);
    let first = stream.next().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(first.request_ids, [2], "only the short scan completes inline");
    let second = stream.next().await.unwrap().unwrap();
    assert_eq!(second.request_ids, [1]);
    let Some(ResponseCmd::RawScan(found)) = &second.responses[0].cmd else { panic!() };
    assert_eq!(found.kvs.iter().map(|pair| &*pair.key).collect::<Vec<_>>(), [b"b"]);
}
