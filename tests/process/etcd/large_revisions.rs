//! Watchers get revisions of any size, and a deletion of several revisions outlives its gateway.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use bytes::Bytes;
use prost::Message as _;
use quorate_client::Transaction;
use quorate_etcd::core::{layout, limits::MAX_MESSAGE_BYTES};
use quorate_etcd::pb::{self, event::EventType, request_op::Request};
use quorate_test_support::{Cluster, TestProcess, eventually};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::serving::await_use;
use super::session::{Session, TIMEOUT, call, next, next_keys, put_request};
use super::sizes::{LEASE, fill, start, txn};
use crate::{retried, run_cli};

pub(crate) fn deletion(key: &'static str, range_end: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: true }
}

/// Returns the first events of a watcher that uses JSON.
fn json_events(gateway: &TestProcess, create: &pb::WatchCreateRequest) -> Vec<pb::Event> {
    let mut socket = TcpStream::connect(&gateway.address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let body = json!({ "create_request": create }).to_string();
    let length = body.len();
    write!(socket, "POST /v3/watch HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
    let lines = BufReader::new(socket).lines().map(Result::unwrap);
    let line = lines.filter(|line| line.starts_with('{')).nth(1).unwrap();
    let result = serde_json::from_str::<Value>(&line).unwrap()["result"].take();
    serde_json::from_value::<pb::WatchResponse>(result).unwrap().events
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_get_a_revision_that_exceeds_the_memory_for_events() {
    let (_cluster, gateway, session) = start().await;
    let keys = Vec::from_iter((0..100).map(|number| Bytes::from(format!("k{number:02}"))));
    let mut pairs = fill(&session, &keys, vec![1; 100_000].into(), 10).await;
    let watcher = |key: &'static str, range_end: &'static str, fragment| pb::WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: true,
        fragment,
        ..Default::default()
    };
    let mut one = session.watch_with(watcher("k70", "", false)).await;
    let mut whole = session.watch_with(watcher("k", "l", false)).await;
    let mut fragments = session.watch_with(watcher("k", "l", true)).await;
    let request =
        txn([deletion("k70", "l"), deletion("k", "k70")].map(Request::RequestDeleteRange));
    let revision = session.kv().txn(request).await.unwrap().into_inner().header.unwrap().revision;
    session.put("k70", 0).await;
    pairs.rotate_left(70);
    let expected = Vec::from_iter(pairs.into_iter().map(|pair| pb::Event {
        r#type: EventType::Delete.into(),
        kv: Some(pb::KeyValue {
            key: pair.key.clone(),
            mod_revision: revision,
            ..Default::default()
        }),
        prev_kv: Some(pair),
    }));

    assert!(next(&mut one).await.unwrap().events == expected[..1]);
    let response = next(&mut whole).await.unwrap();
    assert!(response.events == expected && !response.fragment);
    assert_eq!(response.header.unwrap().revision, revision);
    let mut rest = &expected[..];
    while !rest.is_empty() {
        let response = next(&mut fragments).await.unwrap();
        rest = rest.strip_prefix(&response.events[..]).unwrap();
        assert!(response.fragment != rest.is_empty() && response.encoded_len() < MAX_MESSAGE_BYTES);
    }
    for watch in [&mut one, &mut whole, &mut fragments] {
        assert_eq!(next_keys(watch).await, ["k70"]);
    }
    let resumed = pb::WatchCreateRequest { start_revision: revision, ..watcher("k70", "l", false) };
    assert!(json_events(&gateway, &resumed) == expected[..30]);
    await_use(&gateway, "response_bytes", |used| used == 0);
}

/// Returns one of the keys of a deletion that takes about 17 parts.
fn long_key(number: usize) -> String {
    format!("k{number:04}{:7000}", "")
}

pub(crate) async fn fill_long_keys(session: &Session) {
    let keys = Vec::from_iter((0..1_200).map(|number| Bytes::from(long_key(number))));
    fill(session, &keys, "v".into(), 50).await;
}

/// Starts to delete those keys. Returns the request, and a lock that holds up its second part.
async fn hold_deletion(
    cluster: &Cluster,
    session: &Session,
) -> (JoinHandle<tonic::Result<()>>, Transaction) {
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let gate = client.begin().await.unwrap();
    gate.get_for_update(layout::index_key(LEASE, long_key(100).as_bytes())).await.unwrap();
    let mut kv = session.kv();
    let request = tokio::spawn(async move { kv.delete_range(deletion("k", "l")).await.map(drop) });
    eventually("the first part is committed", TIMEOUT, || async {
        let first = pb::RangeRequest { key: long_key(0).into(), ..Default::default() };
        let found = call(async || session.kv().range(first.clone()).await).await.unwrap();
        found.kvs.is_empty().then_some(()).ok_or("the key exists".to_owned())
    })
    .await;
    (request, gate)
}

/// Kills the gateway during such a deletion, and returns the lock.
pub(crate) async fn interrupt_deletion(
    cluster: &Cluster,
    gateway: &mut TestProcess,
    session: &Session,
) -> Transaction {
    let (request, gate) = hold_deletion(cluster, session).await;
    gateway.kill();
    request.await.unwrap().unwrap_err();
    gate
}

async fn await_no_deletions(cluster: &Cluster) {
    let client = cluster.client().await;
    eventually("no deletion is unfinished", TIMEOUT, || async {
        let now = retried("timestamp", TIMEOUT, || client.placement().timestamp()).await;
        let records = client.snapshot(now).count(layout::deletions()).await;
        matches!(records, Ok(0)).then_some(()).ok_or(format!("{records:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_gateway_finishes_a_deletion_and_spares_later_writes() {
    let (cluster, mut gateway, session) = start().await;
    let other = cluster.start_gateway(2, &["--memory-mib=256"]);
    fill_long_keys(&session).await;
    let gate = interrupt_deletion(&cluster, &mut gateway, &session).await;
    let (session, later) = (Session::new(&other), [0, 1_000, 5_000].map(long_key));
    gate.rollback().unwrap();
    let puts = txn(later.iter().map(|key| Request::RequestPut(put_request(key, LEASE))));
    call(async || session.kv().txn(puts.clone()).await).await.unwrap();
    await_no_deletions(&cluster).await;
    assert!(session.list().await.iter().map(|pair| &pair.key).eq(&later));
    assert!(session.lease(LEASE).await.keys == later);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_has_lost_its_deletion_reports_no_count() {
    let (cluster, gateway, session) = start().await;
    let _other = cluster.start_gateway(2, &["--memory-mib=256"]);
    fill_long_keys(&session).await;
    let (request, gate) = hold_deletion(&cluster, &session).await;
    gateway.pause();
    gate.rollback().unwrap();
    await_no_deletions(&cluster).await;
    gateway.resume();
    request.await.unwrap().unwrap_err();
    assert!(session.list().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_finishes_a_deletion_and_spares_restored_keys() {
    let (cluster, mut gateway, session) = start().await;
    session.put("k", 0).await;
    session.put("k9", 0).await;
    let saved = session.list().await;
    run_cli(&cluster, "backup create repo").with_code(0);
    fill_long_keys(&session).await;
    interrupt_deletion(&cluster, &mut gateway, &session).await.rollback().unwrap();
    run_cli(&cluster, "backup restore repo latest --overwrite").with_code(0);
    run_cli(&cluster, "etcd reset --timeout 60").with_code(0);
    await_no_deletions(&cluster).await;
    gateway.start();
    assert!(session.list().await == saved);
}
