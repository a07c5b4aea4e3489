//! Tests of which requests the write queue delays.

use quorate_consensus::liveness::pressure::Pressure;
use quorate_consensus::shell::clock;
use quorate_proto::wire::raw::OperationId;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::{BatchCommandsRequest, OnceRequest};
use quorate_proto::{NodeId, StoreId};

use super::testing::{LEFT, TestStore, ask, get, put};
use super::tests::{Client, put_response};
use super::transactions_tests::{commit, prewrite, put as mutation};
use crate::config::StoreLimitsConfig;
use crate::core::request::write_queue::RESEND_AGE;

/// A write size that uses up 16 s of the rate limit at the highest write pressure.
const LARGE: usize = 4 << 20;

fn pressured_store() -> TestStore {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.raft.pressures.lock().record(NodeId(1), Pressure::MAX, clock::now());
    store
}

#[tokio::test]
async fn reads_and_small_writes_overtake_a_delayed_write() {
    let store = pressured_store();
    let mut client = Client::new(&store);
    let large = |key| put(key, vec![0; LARGE]);
    client.send(vec![(1, large("a")), (2, large("b")), (3, put("c", "1")), (4, get("d"))]).await;
    let mut first = Vec::new();
    while first.len() < 3 {
        first.extend(client.next().await.request_ids);
    }
    first.sort_unstable();
    assert_eq!(first, [1, 3, 4]);
    assert!(store.handler.budget().bytes() > LARGE as u64, "the delayed write is accounted for");

    let delayed = client.next().await;
    assert_eq!(delayed.request_ids, [2]);
    assert_eq!(put_response(&delayed, 0).region_error, None);
    assert!(store.metrics.writes_delayed.get() > 0);
}

#[tokio::test]
async fn prewrites_are_throttled_but_commits_and_redirects_are_not() {
    let store = pressured_store();
    let keys: Vec<String> = (0..100).map(|number| format!("a{number:0100}")).collect();
    let large = |start, keys: &[String]| {
        let value = "v".repeat(LARGE / keys.len());
        Box::new(prewrite(start, keys.iter().map(|key| mutation(key, &value)).collect()))
    };
    let response = ask!(store, Prewrite(large(10, &keys)));
    assert!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let response = ask!(store, Commit(Box::new(commit(10, 11, &keys))));
    assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");

    store.follow(LEFT, StoreId(2));
    let response = ask!(store, Prewrite(large(12, &["b".to_owned()])));
    assert!(response.region_error.unwrap().not_leader.is_some());
    assert_eq!(store.metrics.writes_delayed.get(), 0);

    store.lead(LEFT);
    assert_eq!(ask!(store, Prewrite(large(12, &["b".to_owned()]))).region_error, None);
    assert_eq!(store.metrics.writes_delayed.get(), 1);
}

/// Lets the write queue's task run until `writes` writes wait.
async fn until_queued(store: &TestStore, writes: usize) {
    while store.handler.budget().writes.lock().waiting().0 != writes {
        tokio::task::yield_now().await;
    }
}

/// Returns a put of `key` that always has the same operation id.
fn once(key: &'static str) -> RequestCmd {
    let id = Some(OperationId { client: "c".into(), sequence: 1, ..OperationId::default() });
    let write = Some(Box::new(Request { cmd: Some(put(key, "1")) }));
    RequestCmd::Once(Box::new(OnceRequest { id, write }))
}

#[tokio::test]
async fn a_copy_that_arrives_after_its_slow_write_was_applied_is_not_proposed() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.raft.hold();
    let mut client = Client::new(&store);
    client.send(vec![(1, once("a"))]).await;
    assert_eq!(client.poll(), None);
    // The write takes this long.
    std::thread::sleep(RESEND_AGE);
    store.raft.take_held().into_iter().for_each(|held| store.raft.finish(held));
    assert_eq!(client.next().await.request_ids, [1]);

    client.send(vec![(2, once("a"))]).await;
    let message = loop {
        assert_eq!(store.raft.count(), 0);
        match client.poll() {
            Some(message) => break message,
            None => tokio::task::yield_now().await,
        }
    };
    assert_eq!(
        (&message.request_ids[..], put_response(&message, 0)),
        (&[2][..], &Default::default())
    );
}

#[tokio::test]
async fn a_resent_write_is_proposed_once_but_another_part_of_its_batch_is_no_copy() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.raft.hold();
    let mut client = Client::new(&store);
    client.send(vec![(1, once("a")), (2, once("a")), (3, once("b"))]).await;
    assert_eq!(client.poll(), None);
    while store.raft.count() < 2 {
        tokio::task::yield_now().await;
    }
    let held = store.raft.take_held();
    assert_eq!(held.len(), 2);
    held.into_iter().for_each(|held| store.raft.finish(held));
    let message = client.next().await;
    assert_eq!(message.request_ids, [2, 1, 3]);
    assert!((0..3).all(|at| *put_response(&message, at) == Default::default()), "{message:?}");
}

#[tokio::test]
async fn queued_writes_end_with_their_client_or_leader_and_commits_pass_them() {
    let store = TestStore::new(StoreLimitsConfig::default());
    ask!(store, Prewrite(Box::new(prewrite(10, vec![mutation("k", "1")]))));
    store.raft.hold();
    let (mut stays, mut leaves) = (Client::new(&store), Client::new(&store));
    let rival = prewrite(12, vec![mutation("k", &"v".repeat(LARGE / 16))]);
    stays.send(vec![(1, put("a", vec![0; LARGE])), (2, put("b", vec![0; LARGE / 16]))]).await;
    leaves.send(vec![(1, RequestCmd::Prewrite(Box::new(rival)))]).await;
    assert_eq!((stays.poll(), leaves.poll()), (None, None));
    until_queued(&store, 2).await;
    let _running = store.raft.take_held();

    stays.send(vec![(3, RequestCmd::Commit(Box::new(commit(10, 11, &["k"]))))]).await;
    while stays.poll().is_none_or(|message| message.request_ids != [3]) {
        store.raft.take_held().into_iter().for_each(|held| store.raft.finish(held));
        tokio::task::yield_now().await;
    }
    drop(leaves);
    until_queued(&store, 1).await;
    store.follow(LEFT, StoreId(2));
    let redirect = stays.next().await;
    assert!(put_response(&redirect, 0).region_error.as_ref().unwrap().not_leader.is_some());
    assert_eq!(store.raft.count(), 0);
}

#[tokio::test]
async fn a_cancelled_write_leaves_the_queue_unless_it_has_started() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.raft.hold();
    let mut client = Client::new(&store);
    client.send(Vec::from_iter((1..=3).map(|id| (id, put("a", vec![0; LARGE]))))).await;
    assert_eq!(client.poll(), None);
    until_queued(&store, 2).await;
    let cancel = BatchCommandsRequest { cancelled_ids: vec![9, 2, 1], ..Default::default() };
    client.requests.try_send(Ok(cancel)).unwrap();
    let refusal = client.next().await;
    assert_eq!(refusal.request_ids, [2]);
    assert!(put_response(&refusal, 0).region_error.as_ref().unwrap().server_is_busy.is_some());
    store.raft.take_held().into_iter().for_each(|held| store.raft.finish(held));
    assert_eq!(*put_response(&client.next().await, 0), Default::default());
}
