//! Responses beyond 16 MiB: TiKV's clients get them whole, our SDK gets them in pages, and a client
//! that does not read them blocks no other client.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quorate_client::{Client, Dialer};
use quorate_proto::limits::{MAX_FRAME_BYTES, MAX_KEY_BYTES};
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::tikvpb::batch_commands_request::{Request, request::Cmd as RequestCmd};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_proto::wire::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use quorate_test_support::{Cluster, ClusterShape, eventually};
use tonic::Streaming;
use tonic::transport::Channel;

use crate::RECOVERY_TIMEOUT;

/// This many values of [`VALUE_BYTES`] exceed [`MAX_FRAME_BYTES`].
const ROWS: usize = 280;
const VALUE_BYTES: usize = 64 << 10;

/// A TiKV client's connection to the only store, with request contexts for its first region.
struct StoreConnection {
    rpc: TikvClient<Channel>,
    raw: Option<Context>,
    txn: Option<TxnContext>,
}

impl StoreConnection {
    async fn open(cluster: &Cluster, sdk: &Client) -> Self {
        let region = sdk.placement().get_region("k").await.unwrap().region;
        let (region_id, region_epoch) = (region.id.0, Some(region.epoch.into()));
        let peer = Some(region.peers[0].into());
        let channel = Dialer::default().dial(&cluster.stores[0].address).await.unwrap();
        Self {
            rpc: TikvClient::new(channel).max_decoding_message_size(usize::MAX),
            raw: Some(Context { region_id, region_epoch, peer, ..Default::default() }),
            txn: Some(TxnContext { region_id, region_epoch, peer, ..Default::default() }),
        }
    }

    fn raw_scan(&self, limit: u32) -> RawScanRequest {
        RawScanRequest { context: self.raw, start_key: "k".into(), limit, ..Default::default() }
    }

    /// Sends the requests in one message, with ids from 0, and leaves the stream open.
    async fn send(&mut self, commands: Vec<RequestCmd>) -> Streaming<BatchCommandsResponse> {
        let request_ids = (0..commands.len() as u64).collect();
        let requests = commands.into_iter().map(|cmd| Request { cmd: Some(cmd) }).collect();
        let message =
            stream::iter([BatchCommandsRequest { requests, request_ids, ..Default::default() }]);
        self.rpc.batch_commands(message.chain(stream::pending())).await.unwrap().into_inner()
    }

    /// Returns the responses in the order of the requests.
    async fn batch(&mut self, commands: Vec<RequestCmd>) -> Vec<ResponseCmd> {
        let (count, mut responses) = (commands.len(), BTreeMap::new());
        let mut stream = self.send(commands).await;
        while responses.len() < count {
            let message = stream.message().await.unwrap().unwrap();
            assert_eq!(message.request_ids.len(), message.responses.len());
            for (id, response) in message.request_ids.into_iter().zip(message.responses) {
                assert!(responses.insert(id, response.cmd.unwrap()).is_none(), "duplicate id {id}");
            }
        }
        responses.into_values().collect()
    }

    async fn prewrite(&mut self, rows: &[KvPair], primary_lock: Bytes, start: u64, one_pc: bool) {
        let mutation = |row: &KvPair| Mutation {
            key: row.key.clone(),
            value: row.value.clone(),
            ..Default::default()
        };
        let request = PrewriteRequest {
            context: self.txn.clone(),
            mutations: rows.iter().map(mutation).collect(),
            primary_lock,
            start_version: start,
            lock_ttl: 600_000,
            try_one_pc: one_pc,
            ..Default::default()
        };
        let response = self.rpc.kv_prewrite(request).await.unwrap().into_inner();
        assert_eq!((response.region_error, response.errors), (None, Vec::new()));
    }
}

fn rows(prefix: &str, count: usize, value_bytes: usize) -> Vec<KvPair> {
    let row = |number: usize| KvPair {
        error: None,
        commit_ts: 0,
        key: format!("{prefix}{number:05}").into(),
        value: vec![number as u8; value_bytes].into(),
    };
    (0..count).map(row).collect()
}

/// Starts a cluster with the raw keys `k00000`, `k00001` and so on.
async fn start_loaded_cluster(shape: ClusterShape) -> (Cluster, Client, Vec<KvPair>) {
    let cluster = Cluster::start(shape).await;
    let (sdk, rows) = (
        cluster.client().await.with_deadline(3 * crate::RECOVERY_TIMEOUT),
        rows("k", ROWS, VALUE_BYTES),
    );
    let pairs = rows.iter().map(|row| (row.key.clone(), row.value.clone()));
    sdk.batch_put(pairs.collect()).await.unwrap();
    (cluster, sdk, rows)
}

async fn now(sdk: &Client) -> u64 {
    sdk.placement().timestamp().await.unwrap().as_u64()
}

/// Waits until the bytes that the store holds for responses satisfy `wanted`.
async fn await_buffered_bytes(cluster: &Cluster, wanted: impl Fn(u64) -> bool) {
    eventually(
        "the buffered response bytes reach the expected level",
        RECOVERY_TIMEOUT,
        || async {
            let page = cluster.stores[0].page("/metrics").unwrap().body;
            let metric =
                |line: &str| line.strip_prefix("quorate_store_answer_bytes_waiting ")?.parse().ok();
            let bytes = page.lines().find_map(metric).unwrap();
            if wanted(bytes) { Ok(()) } else { Err(format!("{bytes} bytes")) }
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_large_read_is_served_whole() {
    let (cluster, sdk, rows) = start_loaded_cluster(ClusterShape::small()).await;
    let mut store = StoreConnection::open(&cluster, &sdk).await;
    for part in rows.chunks(100) {
        store.prewrite(part, part[0].key.clone(), now(&sdk).await, true).await;
    }
    // Each lock includes the maximum-length primary key, so 2,100 locks make a large response.
    let (locked, start) = (self::rows("l", 2_100, 1), now(&sdk).await);
    for part in locked.chunks(700) {
        store.prewrite(part, vec![b'p'; MAX_KEY_BYTES].into(), start, false).await;
    }
    let (context, txn, version) = (store.raw, store.txn.clone(), now(&sdk).await);
    let keys: Vec<Bytes> = rows.iter().map(|row| row.key.clone()).collect();
    let scan = ScanRequest {
        context: txn.clone(),
        start_key: "k".into(),
        limit: u32::MAX,
        version,
        ..Default::default()
    };

    let unary = store.rpc.raw_scan(store.raw_scan(u32::MAX)).await.unwrap().into_inner();
    assert!(unary.kvs == rows, "{:?}", unary.region_error);

    let ranges = vec![KeyRange { start_key: "k".into(), end_key: Bytes::new() }];
    let raw = vec![
        RequestCmd::RawScan(RawScanRequest {
            start_key: "l".into(),
            reverse: true,
            ..store.raw_scan(ROWS as u32 - 1)
        }),
        RequestCmd::RawBatchScan(RawBatchScanRequest {
            context,
            ranges,
            each_limit: 10_240,
            ..Default::default()
        }),
        RequestCmd::RawBatchGet(RawBatchGetRequest {
            context,
            keys: keys.clone(),
            ..Default::default()
        }),
        RequestCmd::RawGet(RawGetRequest { context, key: keys[1].clone(), ..Default::default() }),
    ];
    let [
        ResponseCmd::RawScan(reverse),
        ResponseCmd::RawBatchScan(scans),
        ResponseCmd::RawBatchGet(got),
        ResponseCmd::RawGet(one),
    ] = &store.batch(raw).await[..]
    else {
        panic!("unexpected response types");
    };
    assert!(reverse.kvs.iter().eq(rows[1..].iter().rev()), "{:?}", reverse.region_error);
    assert!(scans.kvs == rows, "{:?}", scans.region_error);
    assert!(got.pairs == rows, "{:?}", got.region_error);
    assert!(one.value == rows[1].value);

    let transactional = vec![
        RequestCmd::Scan(scan.into()),
        RequestCmd::BatchGet(
            BatchGetRequest { context: txn.clone(), keys, version, need_commit_ts: false }.into(),
        ),
        RequestCmd::ScanLock(
            ScanLockRequest { context: txn, max_version: version, ..Default::default() }.into(),
        ),
        // The error quotes the column family name, and escapes each character as five bytes.
        RequestCmd::RawGet(RawGetRequest {
            context,
            key: "k".into(),
            cf: "\u{1}".repeat(MAX_FRAME_BYTES / 5 + 1),
        }),
    ];
    let [
        ResponseCmd::Scan(scanned),
        ResponseCmd::BatchGet(got),
        ResponseCmd::ScanLock(listed),
        ResponseCmd::RawGet(refused),
    ] = &store.batch(transactional).await[..]
    else {
        panic!("unexpected response types");
    };
    assert_eq!(scanned.pairs.len(), ROWS + locked.len(), "{:?}", scanned.region_error);
    assert!(scanned.pairs[..ROWS] == rows);
    let found_locks = scanned.pairs[ROWS..].iter().map(|row| row.error.as_ref()?.locked.as_ref());
    assert!(found_locks.eq(listed.locks.iter().map(Some)), "{:?}", listed.region_error);
    assert!(listed.locks.iter().map(|lock| &lock.key).eq(locked.iter().map(|row| &row.key)));
    assert!(got.pairs == rows, "{:?}", got.region_error);
    assert!(refused.region_error.is_some() || !refused.error.is_empty());

    // A client with the SDK's user agent gets `raft_entry_too_large` instead of a large response.
    // The SDK relies on that error to keep its pages small.
    let endpoint = quorate_proto::tls::endpoint(&cluster.stores[0].address).unwrap();
    let channel = endpoint.user_agent(quorate_proto::USER_AGENT).unwrap().connect().await.unwrap();
    let response = TikvClient::new(channel).raw_scan(store.raw_scan(10_240)).await.unwrap();
    assert!(response.into_inner().region_error.unwrap().raft_entry_too_large.is_some());
    assert_eq!(sdk.scan("k", "l", 10_240).await.unwrap().len(), ROWS);
    assert_eq!(sdk.txn_locks("l", "m", 10_240).await.unwrap().len(), locked.len());
    await_buffered_bytes(&cluster, |bytes| bytes == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_clients_do_not_block_others() {
    // The minimum limit, which allows two streamed responses at a time.
    let shape = ClusterShape::small().store_flag("--limits-answer-bytes=16777216");
    let (cluster, sdk, rows) = start_loaded_cluster(shape).await;
    let mut stalled = StoreConnection::open(&cluster, &sdk).await;
    let mut unread = stalled.send(vec![RequestCmd::RawScan(stalled.raw_scan(10_240)); 20]).await;
    await_buffered_bytes(&cluster, |bytes| bytes > 0).await;

    let other = StoreConnection::open(&cluster, &sdk).await;
    let scan = |limit| {
        let (mut rpc, request) = (other.rpc.clone(), other.raw_scan(limit));
        async move {
            let response = rpc.raw_scan(request).await.unwrap().into_inner();
            let Some(error) = response.region_error else { return Ok(response.kvs) };
            assert!(
                error.server_is_busy.is_some() || error.read_index_not_ready.is_some(),
                "{error:?}"
            );
            Err(error.message)
        }
    };
    assert!(eventually("a small scan", RECOVERY_TIMEOUT, || scan(30)).await == rows[..30]);
    eventually("the end of the stalled connection", RECOVERY_TIMEOUT, || async {
        assert!(scan(10_240).await? == rows);
        let is_closed = cluster.stores[0].log_text().contains("does not read its responses");
        if is_closed { Ok(()) } else { Err("the connection is still open".to_owned()) }
    })
    .await;
    let ended = async { while unread.message().await.is_ok_and(|message| message.is_some()) {} };
    tokio::time::timeout(RECOVERY_TIMEOUT, ended).await.unwrap();
    await_buffered_bytes(&cluster, |bytes| bytes == 0).await;
}
