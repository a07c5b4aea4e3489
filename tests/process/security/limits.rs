//! No caller can use up what all share, and requests within the limits work.

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{Stream, StreamExt as _, stream};
use prost::Message as _;
use quorate_proto::limits::MAX_BATCH_ITEMS;
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::tikvpb::BatchCommandsResponse;
use tonic::codec::{Codec, CompressionEncoding::Gzip, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Code, Status, Streaming, client::Grpc, transport::Channel};

use super::revocation::TlsCluster;
use super::*;
use crate::fields::Replica;

const BATCH: &str = "/tikvpb.Tikv/BatchCommands";

/// A codec for messages that are already encoded.
struct Encoded;

impl Codec for Encoded {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }
    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Nests `content` in length-delimited fields with these tags, the outermost first.
fn nest(tags: &[u32], content: &[u8]) -> Vec<u8> {
    tags.iter().rfold(content.to_vec(), |inner, tag| {
        let mut outer = Vec::new();
        prost::encoding::bytes::encode(*tag, &inner, &mut outer);
        outer
    })
}

/// Returns a `BatchCommands` message with one command.
fn batch_of(tag: u32, command: &[u8]) -> Vec<u8> {
    [nest(&[1, tag], command), nest(&[2], &[1])].concat()
}

/// Returns an unknown field of about this size.
fn padding(bytes: usize) -> Vec<u8> {
    nest(&[999], &vec![0; bytes])
}

async fn dial(client: &Client, process: &TestProcess) -> Grpc<Channel> {
    Grpc::new(client.placement().dialer().dial(&process.address).await.unwrap())
}

async fn open(
    mut grpc: Grpc<Channel>,
    path: &str,
    messages: impl Stream<Item = Vec<u8>> + Send + 'static,
) -> Result<Streaming<Bytes>, Status> {
    grpc.ready().await.unwrap();
    let call = grpc.streaming(tonic::Request::new(messages), path.parse().unwrap(), Encoded);
    Ok(tokio::time::timeout(TIMEOUT, call).await.expect("no response")?.into_inner())
}

async fn call(grpc: &Grpc<Channel>, path: &str, message: Vec<u8>) -> Result<Bytes, Status> {
    open(grpc.clone(), path, stream::iter([message])).await?.next().await.unwrap()
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.err().expect("expected a gRPC error");
    assert!(status.code() == code && status.message().contains(text), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_with_too_many_items_are_refused() {
    let cluster = TlsCluster::start(1).await;
    let store = dial(&cluster.shop, &cluster.store).await;
    let member = dial(&cluster.shop, &cluster.members[0]).await;
    let items = |tag| nest(&[tag], b"").repeat(800_000);
    for (grpc, path, message) in [
        (&store, BATCH, items(1)),
        (&store.clone().send_compressed(Gzip), BATCH, items(1)),
        (&store, BATCH, batch_of(2006, &nest(&[2, 16], &items(2)))),
        (&store, "/tikvpb.Tikv/KvPrewrite", items(2)),
        (&member, "/pdpb.PD/BatchScanRegions", items(3)),
        (&member.clone().send_compressed(Gzip), "/pdpb.PD/QueryRegion", items(4)),
        (&member, "/quorate.access.Access/ChangeRoles", items(3)),
    ] {
        assert_refused(call(grpc, path, message).await, Code::OutOfRange, "too many items");
    }
    // A transactional write takes far more memory for each key than its message does.
    for (name, tag) in [("KvBatchRollback", 3), ("KvResolveLock", 5)] {
        let keys = nest(&[tag], b"k").repeat(400_001);
        let response = call(&store, &format!("/tikvpb.Tikv/{name}"), keys).await;
        assert!(format!("{response:?}").contains("at most 400,000"), "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longest_requests_of_tikv_clients_are_served() {
    let cluster = TlsCluster::start(1).await;
    let store = dial(&cluster.shop, &cluster.store).await;
    // The Go client's 128 requests, each a full `RawBatchPut`, between small and large messages.
    let full = batch_of(16, &nest(&[2, 2], b"k").repeat(MAX_BATCH_ITEMS));
    for (grpc, count) in [(store.clone(), 128), (store.send_compressed(Gzip), 2)] {
        let small = batch_of(255, b"");
        let messages = [small.clone(), full.repeat(count), full.clone(), small];
        let responses = open(grpc, BATCH, stream::iter(messages)).await.unwrap();
        let counts =
            responses.map(|it| BatchCommandsResponse::decode(it.unwrap()).unwrap().responses.len());
        assert_eq!(counts.collect::<Vec<_>>().await.iter().sum::<usize>(), count + 3);
    }

    // The Rust client sends all keys or ranges of a region in one request.
    let placement = cluster.shop.placement();
    let Replica { mut store, raw, txn } =
        Replica::find(&cluster.shop, placement.dialer(), true).await;
    let keys = Vec::from_iter((0..=MAX_BATCH_ITEMS).map(|n| Bytes::from(format!("k{n:05}"))));
    cluster.shop.put(keys[MAX_BATCH_ITEMS].clone(), "v").await.unwrap();
    let get = RawBatchGetRequest { context: Some(raw), keys: keys.clone(), ..Default::default() };
    assert_eq!(store.raw_batch_get(get).await.unwrap().get_ref().pairs[0].value, "v");
    let range = |key: &Bytes| KeyRange { start_key: key.clone(), end_key: "l".into() };
    let ranges = keys.iter().map(range).collect();
    let scan =
        RawBatchScanRequest { context: Some(raw), ranges, each_limit: 1, ..Default::default() };
    assert_eq!(store.raw_batch_scan(scan).await.unwrap().get_ref().kvs.len(), keys.len());

    let (context, start_version) = (Some(txn), placement.timestamp().await.unwrap().as_u64());
    let mutation = |key: &Bytes| Mutation {
        op: Op::PessimisticLock.into(),
        key: key.clone(),
        ..Default::default()
    };
    let lock = PessimisticLockRequest {
        context: context.clone(),
        mutations: keys.iter().map(mutation).collect(),
        primary_lock: keys[0].clone(),
        start_version,
        for_update_ts: start_version,
        ..Default::default()
    };
    let locked = store.kv_pessimistic_lock(lock).await.unwrap().into_inner();
    assert_eq!((locked.region_error, locked.errors), (None, Vec::new()));
    let rollback = BatchRollbackRequest { context, start_version, keys };
    assert_eq!(store.kv_batch_rollback(rollback).await.unwrap().into_inner(), Default::default());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_without_a_role_is_refused_before_its_messages() {
    let cluster = TlsCluster::start(1).await;
    let store = dial(&cluster.shop, &cluster.store).await;
    let (sender, messages) = futures::channel::mpsc::unbounded();
    let mut opened_earlier = open(store.clone(), BATCH, messages).await.unwrap();
    cluster.role("grant admin=admin");
    for path in [BATCH, "/tikvpb.Tikv/RawGet", "/tikvpb.Tikv/SplitRegion"] {
        let response = open(store.clone(), path, stream::pending()).await;
        assert_refused(response, Code::PermissionDenied, "lacks a role");
    }
    sender.unbounded_send(batch_of(255, &padding(1 << 20))).unwrap();
    assert_refused(opened_earlier.message().await, Code::PermissionDenied, "lacks a role");
    // An RPC that needs no role accepts only small messages without one.
    let member = dial(&cluster.shop, &cluster.members[0]).await.send_compressed(Gzip);
    call(&member, "/pdpb.PD/GetMembers", Vec::new()).await.unwrap();
    let response = call(&member, "/pdpb.PD/GetMembers", padding(1 << 20)).await;
    assert_refused(response, Code::PermissionDenied, "lacks a role");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_connections_of_a_caller_have_one_share_of_memory() {
    let cluster = TlsCluster::start(1).await;
    let (member, path, large) = (&cluster.members[0], "/pdpb.PD/GetMembers", padding(4_000_000));
    let unfinished = |message: Vec<u8>| stream::iter([message]).chain(stream::pending());
    // Placement's share fits 16 such messages. An idle stream keeps none of it.
    let (shop, mut idle) = (dial(&cluster.shop, member).await, Vec::new());
    for _ in 0..17 {
        let queries = unfinished(large.clone());
        let mut responses = open(shop.clone(), "/pdpb.PD/QueryRegion", queries).await.unwrap();
        responses.next().await.unwrap().unwrap();
        idle.push(responses);
    }
    // A unary call is not served until its request ends.
    let (mut calls, mut senders) = (tokio::task::JoinSet::new(), Vec::new());
    for _ in 0..17 {
        let (sender, messages) = futures::channel::mpsc::unbounded();
        sender.unbounded_send(large.clone()).unwrap();
        senders.push(sender);
        calls.spawn(open(dial(&cluster.shop, member).await, path, messages));
    }
    assert_refused(calls.join_next().await.unwrap().unwrap(), Code::ResourceExhausted, "64 MiB");
    call(&shop, path, Vec::new()).await.unwrap();
    call(&dial(&cluster.admin, member).await, path, large.clone()).await.unwrap();
    drop(senders);
    assert!(calls.join_all().await.iter().all(Result::is_ok));
    call(&shop, path, large).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unimplemented_call_is_named() {
    let cluster = TlsCluster::start(1).await;
    let store = dial(&cluster.shop, &cluster.store).await;
    let member = dial(&cluster.shop, &cluster.members[0]).await;
    for (grpc, path) in [
        (&store, "/tikvpb.Tikv/KvGC"),
        (&store, "/debugpb.Debug/Get"),
        (&store, "/pdpb.PD/GetMembers"),
        (&member, "/pdpb.PD/AllocID"),
        (&member, "/tikvpb.Tikv/RawGet"),
    ] {
        assert_refused(call(grpc, path, Vec::new()).await, Code::Unimplemented, path);
    }
    for (tag, name) in [
        (5, "KvImport"),
        (11, "KvGC"),
        (22, "Coprocessor"),
        (34, "RawCoprocessor"),
        (35, "KvFlashbackToVersion"),
        (36, "KvPrepareFlashbackToVersion"),
        (37, "KvFlush"),
        (38, "KvBufferBatchGet"),
        (39, "GetHealthFeedback"),
        (40, "BroadcastTxnStatus"),
    ] {
        let response = format!("{:?}", call(&store, BATCH, batch_of(tag, b"")).await.unwrap());
        assert!(response.contains(&format!("does not support {name}")), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_has_a_share_of_the_gc_holds_and_an_administrator_removes_them() {
    let mut cluster = TlsCluster::start(1).await;
    cluster.role("grant admin=admin shop=read");
    let shop = cluster.shop.placement().clone();
    let (now, ttl) = (shop.timestamp().await.unwrap(), Duration::from_secs(600));
    let hold = async |name: &str| shop.hold_safe_point(name, now, ttl).await;
    for number in 0..64 {
        hold(&format!("backup {number}")).await.unwrap();
    }
    cluster.role("grant shop=write shop=monitor");
    cluster.members[0].kill();
    cluster.members[0].start();
    let error = hold("cdc").await.unwrap_err().to_string();
    assert!(error.contains("64 services of \"shop\""), "{error}");
    cluster.admin.placement().hold_safe_point("a\nb", now, ttl).await.unwrap();

    let list = || cluster.run("shop", "gc-hold list").with_code(0).stdout;
    assert_eq!(list().matches("\tshop\t").count(), 64);
    cluster.run("shop", "gc-hold remove --owner shop").assert_fails(1, &["lacks the role admin"]);
    cluster.run("admin", "gc-hold remove --owner shop").with_code(0);
    assert!(list().starts_with("a\\x0ab\t-\t"));
    cluster.run("admin", r"gc-hold remove a\x0ab").with_code(0);
    cluster.run("admin", r"gc-hold remove a\x0ab").assert_fails(1, &["no such hold"]);
    assert_eq!(list(), "");
    hold("cdc").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_txn_commands_need_the_documented_roles() {
    let cluster = TlsCluster::start(1).await;
    cluster.role("grant admin=admin shop=write:shop/");
    let placement = cluster.admin.placement();
    let mut replica = Replica::find(&cluster.admin, placement.dialer(), true).await;
    let start_version = placement.timestamp().await.unwrap().as_u64();
    // Only the primary's TTL shows that the transaction is alive.
    for (key, lock_ttl) in [("bank/primary", 600_000), ("shop/1", 1)] {
        let prewrite = PrewriteRequest {
            context: Some(replica.txn.clone()),
            mutations: vec![Mutation { key: key.into(), value: "v".into(), ..Default::default() }],
            primary_lock: "bank/primary".into(),
            start_version,
            lock_ttl,
            ..Default::default()
        };
        assert_eq!(replica.store.kv_prewrite(prewrite).await.unwrap().get_ref().errors, []);
    }
    assert!(cluster.run("shop", "txn locks shop/ shop0").with_code(0).stdout.contains("alive"));
    assert!(cluster.run("shop", "txn show shop/1").with_code(0).stdout.contains("held"));
    cluster.run("shop", "txn resolve shop/1 --force").assert_fails(1, &["lacks the role read"]);
    assert_eq!(cluster.admin.txn_locks("", "", 9).await.unwrap().len(), 2);
    cluster.role("revoke shop=write:shop/");
    cluster.role("grant shop=read");
    cluster.run("shop", "txn resolve shop/1 --force").with_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_from_another_process_cannot_control_the_terminal() {
    let label = "zone=a\x1b[31m\u{9b}\u{202e}\r\t\nforged";
    let mut cluster = TlsCluster::start(1).await;
    cluster.store.kill();
    cluster.store.replace_flag(&format!("--labels={label}"));
    cluster.store.start();
    await_text("forged", || cluster.run("admin", "config get s1 labels").stdout);
    for line in ["config get s1 labels", "store list", "status", "events", "config get s1 \x1b"] {
        for format in ["table", "plain", "json"] {
            let output = cluster.run("admin", &format!("{line} -o {format}"));
            let text = output.stdout + &output.stderr;
            assert!(!text.contains(['\x1b', '\u{9b}', '\u{202e}', '\r']), "{text:?}");
            assert!(!text.contains("\nforged"), "{text:?}");
        }
    }
    let json = cluster.run("admin", "config get s1 labels -o json").stdout;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert!(json[0]["value"].as_str().unwrap().contains(label), "{json}");
}
