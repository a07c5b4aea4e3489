//! Tests of limits, timeouts and shutdown for streams and unary calls.

use std::time::Duration;

use futures::{SinkExt, StreamExt};
use quorate_proto::StoreId;
use quorate_proto::limits::MAX_ANSWER_BYTES;
use quorate_proto::wire::kvrpcpb::{RawBatchGetRequest, RawPutResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::Request;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::{BatchCommandsEmptyRequest, BatchCommandsRequest};
use tonic::Code;

use super::StreamShutdown;
use super::testing::{LEFT, TestStore, ask, context, get, put, scan};
use super::tests::{Client, get_response, put_response};
use crate::config::StoreLimitsConfig;

#[tokio::test]
async fn stream_at_its_in_flight_limit_is_not_read() {
    const LARGE: usize = 100_000;
    let limits = StoreLimitsConfig { requests_per_stream: 2, ..StoreLimitsConfig::default() };
    let store = TestStore::new(limits);
    store.raft.hold();
    let mut client = Client::new(&store);
    let large = put("c", vec![0; LARGE]);
    client.send(vec![(1, put("a", "1")), (2, put("b", "1")), (3, large)]).await;
    client.send(vec![(4, put("d", "1"))]).await;
    assert!(client.poll().is_none());
    assert_eq!(store.raft.count(), 2, "the other requests should wait for a slot");
    let charged_bytes = store.handler.budget().bytes();
    assert!(
        charged_bytes > LARGE as u64,
        "only {charged_bytes} bytes are charged; queued requests should count against the budget"
    );

    let mut held = store.raft.take_held();
    store.raft.finish(held.remove(0));
    assert_eq!(client.next().await.request_ids, [1]);
    assert!(client.poll().is_none());
    assert_eq!(store.raft.count(), 1, "one free slot should admit one request");
    held.extend(store.raft.take_held());
    held.into_iter().for_each(|held| store.raft.finish(held));
    let mut seen = client.next().await.request_ids;
    assert!(client.poll().is_none());
    store.raft.take_held().into_iter().for_each(|held| store.raft.finish(held));
    seen.extend(client.next().await.request_ids);
    seen.sort_unstable();
    assert_eq!(seen, [2, 3, 4]);
}

#[tokio::test]
async fn waiting_batch_reads_are_limited_without_blocking_other_requests() {
    let store = TestStore::new(StoreLimitsConfig { write_bytes: 64 << 10, ..Default::default() });
    store.raft.hold();
    store.revoke_lease(LEFT);
    let batch = |count| {
        let (context, keys) = (context(LEFT), vec![vec![b'a'; 1_000].into(); count]);
        RequestCmd::RawBatchGet(RawBatchGetRequest { context, keys, ..Default::default() })
    };
    let mut client = Client::new(&store);
    client.send(vec![(1, batch(70)), (2, batch(70)), (3, batch(2)), (4, put("a", "1"))]).await;
    let refused = client.next().await;
    assert_eq!(refused.request_ids, [2]);
    assert!(format!("{refused:?}").contains("too many large batch reads"), "{refused:?}");

    store.lead(LEFT);
    let mut completed = 0;
    while completed < 3 {
        store.raft.take_held().into_iter().for_each(|held| store.raft.finish(held));
        completed += client.next().await.request_ids.len();
    }
    client.send(vec![(5, batch(70))]).await;
    let Some(ResponseCmd::RawBatchGet(read)) = client.next().await.responses.remove(0).cmd else {
        panic!("not a response to the batch");
    };
    assert_eq!(read.region_error, None, "completed reads should release their bytes");
}

#[tokio::test(start_paused = true)]
async fn pending_requests_time_out() {
    // The stream uses the real clock; only the runtime's timer is paused.
    let limits = StoreLimitsConfig { request_timeout_ms: 1, ..StoreLimitsConfig::default() };
    let store = TestStore::new(limits);
    store.raft.hold();
    store.revoke_lease(LEFT);
    let mut client = Client::new(&store);
    client.send(vec![(1, put("a", "1")), (2, get("a"))]).await;
    let mut responses = Vec::new();
    while responses.len() < 2 {
        let message = client.next().await;
        responses.extend(message.request_ids.into_iter().zip(message.responses));
    }
    responses.sort_by_key(|(id, _)| *id);
    let (Some(ResponseCmd::RawPut(write)), Some(ResponseCmd::RawGet(read))) =
        (&responses[0].1.cmd, &responses[1].1.cmd)
    else {
        panic!("{responses:?}")
    };
    assert!(write.region_error.as_ref().unwrap().stale_command.is_some());
    assert!(read.region_error.as_ref().unwrap().read_index_not_ready.is_some());

    // Late results are discarded, and the stream keeps working.
    store.raft.take_held().into_iter().for_each(|held| store.raft.finish(held));
    store.lead(LEFT);
    client.send(vec![(3, get("a"))]).await;
    let message = client.next().await;
    assert_eq!(message.request_ids, [3]);
    assert_eq!(get_response(&message, 0).value, "1", "the timed-out write should be applied");
}

#[tokio::test]
async fn dropped_request_still_gets_a_response() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.raft.hold();
    let mut client = Client::new(&store);
    client.send(vec![(1, put("a", "1"))]).await;
    assert!(client.poll().is_none());
    assert_eq!(store.handler.budget().requests(), 1);
    drop(store.raft.take_held());
    let message = client.next().await;
    assert!(put_response(&message, 0).region_error.as_ref().unwrap().stale_command.is_some());
    assert_eq!(store.handler.budget().requests(), 0);
}

#[tokio::test]
async fn no_message_is_larger_than_clients_decode() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.handler.call(put("a", vec![7; MAX_ANSWER_BYTES / 3])).await;
    let mut client = Client::new(&store);
    client.send((0..20).map(|id| (id, get("a"))).collect()).await;
    let mut seen = Vec::new();
    while seen.len() < 20 {
        let message = client.next().await;
        let bytes: usize =
            (0..message.responses.len()).map(|at| get_response(&message, at).value.len()).sum();
        assert!(bytes <= MAX_ANSWER_BYTES, "{bytes}");
        seen.extend(message.request_ids);
    }
    seen.sort_unstable();
    assert_eq!(seen, (0..20).collect::<Vec<u64>>());
}

#[tokio::test]
async fn a_large_scan_runs_on_a_blocking_thread() {
    let limits = StoreLimitsConfig { inline_scan_pairs: 1, ..StoreLimitsConfig::default() };
    let store = TestStore::new(limits);
    store.handler.call(put("a", "1")).await;
    store.handler.call(put("b", "2")).await;
    let mut client = Client::new(&store);
    client.send(vec![(1, scan("", 10)), (2, scan("", 1))]).await;
    let first = client.next().await;
    assert_eq!(first.request_ids, [2], "the small scan should complete inline");
    let second = client.next().await;
    let Some(ResponseCmd::RawScan(found)) = &second.responses[0].cmd else { panic!() };
    assert_eq!((second.request_ids[0], found.kvs.len()), (1, 2));

    // The same without a lease, through ReadIndex.
    store.revoke_lease(LEFT);
    let found = ask!(store, RawScan = scan("", 10));
    assert_eq!(found.kvs.len(), 2);
    client.send(vec![(3, scan("", 10))]).await;
    let third = client.next().await;
    let Some(ResponseCmd::RawScan(found)) = &third.responses[0].cmd else { panic!() };
    assert_eq!(found.kvs.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn stopping_store_completes_accepted_requests_and_closes_the_stream() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.raft.hold();
    let mut client = Client::new(&store);
    client.send(vec![(1, put("a", "1"))]).await;
    assert!(client.poll().is_none());
    store.handler.close_streams(StreamShutdown::All);
    client.send(vec![(2, put("b", "1"))]).await;
    assert!(client.poll().is_none());
    store.raft.take_held().into_iter().for_each(|held| store.raft.finish(held));
    assert_eq!(client.next().await.request_ids, [1]);
    assert!(client.responses.next().await.is_none(), "the second request should not be read");
}

#[tokio::test(start_paused = true)]
async fn active_client_is_redirected_before_its_stream_closes() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let mut client = Client::new(&store);
    client.send(vec![(1, put("a", "1"))]).await;
    client.next().await;
    store.follow(LEFT, StoreId(2));
    store.handler.close_streams(StreamShutdown::Idle);
    assert!(client.poll().is_none(), "the stream should stay open until its idle timeout");
    tokio::time::advance(Duration::from_millis(90)).await;
    client.send(vec![(2, put("a", "2"))]).await;
    let message = client.next().await;
    let error = put_response(&message, 0).region_error.as_ref().unwrap();
    assert!(error.not_leader.is_some(), "expected NotLeader, which the client can safely retry");
    tokio::time::advance(Duration::from_millis(90)).await;
    assert!(client.poll().is_none(), "idle time should count from the last request");
    assert!(client.responses.next().await.is_none());
}

#[tokio::test]
async fn malformed_message_closes_the_stream_but_unknown_command_does_not() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let mut client = Client::new(&store);
    let empty = RequestCmd::Empty(BatchCommandsEmptyRequest { test_id: 5, delay_time: 0 });
    client.send(vec![(1, empty)]).await;
    let unknown = BatchCommandsRequest {
        requests: vec![Request { cmd: None }],
        request_ids: vec![2],
        ..Default::default()
    };
    client.requests.send(Ok(unknown)).await.unwrap();
    let message = client.next().await;
    assert_eq!(message.request_ids, [1, 2]);
    assert!(
        matches!(&message.responses[0].cmd, Some(ResponseCmd::Empty(empty)) if empty.test_id == 5)
    );
    assert_eq!(message.responses[1].cmd, None);

    let malformed =
        BatchCommandsRequest { requests: Vec::new(), request_ids: vec![3], ..Default::default() };
    client.requests.send(Ok(malformed)).await.unwrap();
    let status = client.responses.next().await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(client.responses.next().await.is_none());
}

#[tokio::test]
async fn call_beyond_the_budget_gets_server_is_busy() {
    let limits = StoreLimitsConfig { requests: 1, ..StoreLimitsConfig::default() };
    let store = TestStore::new(limits);
    store.raft.hold();
    let waiting = tokio::spawn({
        let handler = store.handler.clone();
        async move { handler.call(put("a", "1")).await }
    });
    while store.raft.count() == 0 {
        tokio::task::yield_now().await;
    }
    let response = ask!(store, RawPut = put("b", "1"));
    assert!(response.region_error.unwrap().server_is_busy.is_some());
    store.raft.take_held().into_iter().for_each(|held| store.raft.finish(held));
    let response = tokio::time::timeout(Duration::from_secs(10), waiting).await.unwrap().unwrap();
    assert_eq!(response, ResponseCmd::RawPut(RawPutResponse::default()));
}

#[tokio::test]
async fn a_long_run_of_scans_yields_to_other_tasks() {
    const SCANS: usize = 4_000;
    let store = TestStore::new(StoreLimitsConfig::default());
    for number in 0..100 {
        store.handler.call(put(format!("a{number}"), "1")).await;
    }
    let (mut stream, mut completed) = (store.stream(vec![scan("", 100); SCANS]), 0);
    let heartbeat = tokio::spawn(async {});
    while !heartbeat.is_finished() {
        completed += stream.next().await.unwrap().unwrap().responses.len();
        assert!(completed < SCANS, "no other task has run");
    }
}

#[tokio::test]
async fn requests_are_read_while_large_responses_fill_every_message() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.handler.call(put("a", vec![7; 300_000])).await;
    store.raft.hold();
    store.revoke_lease(LEFT);
    let mut client = Client::new(&store);
    client.send((0..10).map(|id| (id, get("a"))).collect()).await;
    assert!(client.poll().is_none());
    store.lead(LEFT);
    store.raft.take_held().into_iter().for_each(|held| store.raft.finish(held));
    client.send(vec![(10, get("b"))]).await;
    assert_eq!(client.next().await.request_ids, [0]);
    assert_eq!(client.next().await.request_ids, [10, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_scan_is_refused_before_its_deadline() {
    let store = TestStore::new(StoreLimitsConfig { concurrent_scans: 1, ..Default::default() });
    let _running = store.handler.readers.scans.try_acquire(1).unwrap();
    let RequestCmd::RawScan(mut hurried) = scan("", 1_000) else { panic!() };
    hurried.context.as_mut().unwrap().max_execution_duration_ms = 1_000;
    let mut client = Client::new(&store);
    client.send(vec![(1, scan("", 1_000)), (2, RequestCmd::RawScan(hurried))]).await;
    let refusal = tokio::time::timeout(Duration::from_secs(1), client.next()).await.unwrap();
    assert_eq!(refusal.request_ids, [2]);
    assert!(format!("{refusal:?}").contains("read threads are busy"), "{refusal:?}");
}

#[tokio::test]
async fn small_requests_pass_a_byte_limit_that_large_writes_have_reached() {
    let store = TestStore::new(StoreLimitsConfig { write_bytes: 64 << 10, ..Default::default() });
    let _large_writes = store.handler.budget().take(64 << 10);
    assert_eq!(ask!(store, RawPut = put("a", "1")).region_error, None);
    assert!(ask!(store, RawPut = put("a", vec![0; 8_192])).region_error.is_some());
    store.raft.hold();
    let mut client = Client::new(&store);
    client.send((0..10).map(|id| (id, put("a", "1"))).collect()).await;
    assert_eq!((client.poll(), store.raft.count()), (None, 10));
}
