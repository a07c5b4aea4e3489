//! Lists and deletions that exceed the memory of the smallest gateway.

use std::cell::Cell;
use std::io::Write as _;
use std::net::TcpStream;

use bytes::Bytes;
use futures::TryStreamExt as _;
use quorate_etcd::pb::{self, request_op::Request, response_op::Response};
use quorate_test_support::{Cluster, ClusterShape, TestProcess};
use tonic::Code;

use super::admission::handshake;
use super::serving::{DATA, END_HEADERS, HEADERS, RST_STREAM, WINDOW_UPDATE, await_use};
use super::session::{LONG_TTL, Session, TIMEOUT, call};

pub(crate) const LEASE: i64 = 7;

pub(super) async fn start() -> (Cluster, TestProcess, Session) {
    start_with(&[]).await
}

async fn start_with(flags: &[&str]) -> (Cluster, TestProcess, Session) {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let gateway = cluster.start_gateway(1, &[&["--memory-mib=256"], flags].concat());
    let session = Session::new(&gateway);
    session.grant(LEASE, LONG_TTL).await;
    (cluster, gateway, session)
}

pub(super) fn txn(operations: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn prefix() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

/// Creates leased keys in transactions of `step` keys, and returns their pairs.
pub(super) async fn fill(
    session: &Session,
    keys: &[Bytes],
    value: Bytes,
    step: usize,
) -> Vec<pb::KeyValue> {
    let mut pairs = Vec::new();
    for keys in keys.chunks(step) {
        let put = |key: &Bytes| pb::PutRequest {
            key: key.clone(),
            value: value.clone(),
            lease: LEASE,
            ..Default::default()
        };
        let request = txn(keys.iter().map(put).map(Request::RequestPut));
        let revision =
            session.kv().txn(request).await.unwrap().into_inner().header.unwrap().revision;
        pairs.extend(keys.iter().map(|key| pb::KeyValue {
            key: key.clone(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            value: value.clone(),
            lease: LEASE,
        }));
    }
    pairs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_that_fails_midway_tells_its_client_to_repeat_it() {
    let (mut cluster, gateway, session) = start().await;
    let keys = Vec::from_iter((0..30).map(|number| Bytes::from(format!("k{number:02}"))));
    fill(&session, &keys, vec![1; 500_000].into(), 1).await;
    let mut http = handshake(&gateway);
    let fields = b"\x83\x86\x04\x16/etcdserverpb.KV/Range\x0f\x10\x10application/grpc";
    http.send_frames(HEADERS, END_HEADERS, [1], fields);
    http.send_frames(DATA, 1, [1], b"\0\0\0\0\x06\x0a\x01k\x12\x01l");
    // The client's window holds the list until the store is gone.
    http.await_frame(DATA);
    cluster.stores[0].kill();
    http.send_frames(WINDOW_UPDATE, 0, [0, 1], &(1_u32 << 30).to_be_bytes());
    assert_eq!(http.await_frame(RST_STREAM), [0, 0, 0, 7], "not REFUSED_STREAM");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_may_exceed_the_memory_for_responses() {
    let (_cluster, gateway, session) = start().await;
    let keys = Vec::from_iter((0..70).map(|number| Bytes::from(format!("k{number:02}"))));
    let pairs = fill(&session, &keys, vec![1; 500_000].into(), 1).await;
    let range = async |request| session.kv().range(request).await.unwrap().into_inner();

    let page = range(pb::RangeRequest { limit: 69, ..prefix() }).await;
    assert!(page.kvs == pairs[..69] && page.more && page.count == 70);
    let newest_first = range(pb::RangeRequest { sort_target: 3, sort_order: 2, ..prefix() }).await;
    assert!(newest_first.kvs.iter().eq(pairs.iter().rev()));

    let mut socket = TcpStream::connect(&gateway.address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let body = r#"{"key":"aw==","range_end":"bA==","limit":12}"#;
    let length = body.len();
    write!(socket, "POST /v3/kv/range HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
    let text = std::io::read_to_string(socket).unwrap();
    let page: pb::RangeResponse =
        serde_json::from_str(text.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert!(page.kvs == pairs[..12] && page.more && page.count == 70);

    // A stream keeps its snapshot, and a transaction lists what it then deletes.
    let stream = session.kv().range_stream(prefix()).await.unwrap().into_inner();
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    let request = txn([Request::RequestDeleteRange(delete), Request::RequestRange(prefix())]);
    let responses = session.kv().txn(request).await.unwrap().into_inner().responses;
    let responses = Vec::from_iter(responses.into_iter().flat_map(|it| it.response));
    let [Response::ResponseDeleteRange(deletion), Response::ResponseRange(after)] = &responses[..]
    else {
        panic!("the responses do not match the operations")
    };
    assert!(deletion.prev_kvs == pairs && deletion.deleted == 70 && after.count == 0);
    let chunks: Vec<_> =
        stream.map_ok(|it| it.range_response.unwrap()).try_collect().await.unwrap();
    assert!(chunks.iter().flat_map(|it| &it.kvs).eq(&pairs));
    let (last, others) = chunks.split_last().unwrap();
    assert!(last.header.is_some() && last.count == 70 && !last.more);
    assert!(others.iter().all(|it| it.header.is_none() && it.count == 0));

    let revision = pairs[69].mod_revision;
    assert!(range(pb::RangeRequest { revision, ..prefix() }).await.kvs == pairs);
    let descending =
        session.kv().range_stream(pb::RangeRequest { sort_order: 2, ..prefix() }).await;
    assert_eq!(descending.unwrap_err().code(), Code::Unimplemented);
    await_use(&gateway, "response_bytes", |used| used == 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_deletion_has_one_revision_and_a_larger_one_several() {
    let (_cluster, _gateway, session) = start().await;
    // A large write has room for about 1,170 of these keys.
    let keys =
        Vec::from_iter((0..2_000).map(|number| Bytes::from(format!("k{number:04}{:7000}", ""))));
    let pairs = fill(&session, &keys, "v".into(), 50).await;
    let delete = |end: &'static str| pb::DeleteRangeRequest {
        key: "k".into(),
        range_end: end.into(),
        prev_kv: true,
    };
    let count_at = async |revision| {
        let request = pb::RangeRequest { revision, count_only: true, ..prefix() };
        call(async || session.kv().range(request.clone()).await).await.unwrap().count
    };
    let with_read = |end| {
        let count = pb::RangeRequest { count_only: true, ..prefix() };
        txn([Request::RequestDeleteRange(delete(end)), Request::RequestRange(count)])
    };

    let refusal = session.kv().txn(with_read("l")).await.map(drop).unwrap_err();
    assert_eq!((refusal.code(), count_at(0).await), (Code::ResourceExhausted, 2_000));
    let response = session.kv().txn(with_read("k0700")).await.unwrap().into_inner();
    let revision = response.header.unwrap().revision;
    assert_eq!((count_at(revision - 1).await, count_at(revision).await), (2_000, 1_300));

    let response = session.kv().delete_range(delete("l")).await.unwrap().into_inner();
    assert!(response.deleted == 1_300 && response.prev_kvs == pairs[700..]);
    let revision = response.header.unwrap().revision;
    assert!((1..1_300).contains(&count_at(revision - 1).await));
    assert_eq!(count_at(revision).await, 0);
    assert!(session.lease(LEASE).await.keys.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_deletion_locks_its_keys_only_once_despite_concurrent_puts() {
    let (_cluster, gateway, session) =
        start_with(&["--log-level=info,quorate_client::txn=debug"]).await;
    let keys = (0..1_000).map(|number| Bytes::from(format!("k{number:04}{:7000}", "")));
    fill(&session, &Vec::from_iter(keys), "v".into(), 50).await;
    let is_deleted = Cell::new(false);
    let puts = async {
        while !is_deleted.get() {
            session.put("k1", 0).await;
        }
    };
    let deletion = async {
        let all = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        let deleted = session.kv().delete_range(all).await.unwrap().into_inner().deleted;
        is_deleted.set(true);
        deleted
    };
    assert!(tokio::join!(puts, deletion).1 >= 1_000);
    // The first attempt reserves the keys, and so would any further one.
    let log = gateway.log_text();
    let reservations = Vec::from_iter(log.lines().filter(|line| line.contains("reserving")));
    assert!(
        matches!(reservations[..], [only] if only.contains("attempt{number=1}")),
        "{reservations:#?}"
    );
}
