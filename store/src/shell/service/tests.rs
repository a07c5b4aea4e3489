//! Tests of request handling, on batched streams and as unary calls.

use futures::{SinkExt, StreamExt};
use quorate_consensus::api::RaftRefusal;
use quorate_consensus::members::MembersRefusal;
use quorate_consensus::view::LostQuorum;
use quorate_proto::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use quorate_proto::{NodeId, PeerId, StoreId};
use tonic::Status;

use super::stream::BatchStream;
use super::testing::{HeldRequest, LEFT, RIGHT, TestStore, ask, context, get, put};
use crate::config::StoreLimitsConfig;

/// A client's end of a stream.
pub(super) struct Client {
    pub(super) requests: futures::channel::mpsc::Sender<Result<BatchCommandsRequest, Status>>,
    pub(super) responses: BatchStream,
}

impl Client {
    pub(super) fn new(store: &TestStore) -> Self {
        let (requests, inbound) = futures::channel::mpsc::channel(64);
        Self { requests, responses: BatchStream::new(store.handler.clone(), inbound) }
    }

    pub(super) async fn send(&mut self, requests: Vec<(u64, RequestCmd)>) {
        let (request_ids, requests) =
            requests.into_iter().map(|(id, cmd)| (id, Request { cmd: Some(cmd) })).unzip();
        self.requests
            .send(Ok(BatchCommandsRequest { requests, request_ids, ..Default::default() }))
            .await
            .unwrap();
    }

    pub(super) async fn next(&mut self) -> BatchCommandsResponse {
        self.responses.next().await.unwrap().unwrap()
    }

    /// Returns the next message if one is ready.
    pub(super) fn poll(&mut self) -> Option<BatchCommandsResponse> {
        use futures::FutureExt;
        self.responses.next().now_or_never().map(|message| message.unwrap().unwrap())
    }
}

pub(super) fn get_response(message: &BatchCommandsResponse, at: usize) -> &RawGetResponse {
    match message.responses[at].cmd.as_ref().unwrap() {
        ResponseCmd::RawGet(response) => response,
        other => panic!("expected a get response: {other:?}"),
    }
}

pub(super) fn put_response(message: &BatchCommandsResponse, at: usize) -> &RawPutResponse {
    match message.responses[at].cmd.as_ref().unwrap() {
        ResponseCmd::RawPut(response) => response,
        other => panic!("expected a put response: {other:?}"),
    }
}

#[tokio::test]
async fn ready_responses_share_one_message() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let mut client = Client::new(&store);
    client.send(vec![(7, put("a", "1")), (8, put("b", "2"))]).await;
    let message = client.next().await;
    assert_eq!(message.request_ids, [7, 8]);
    assert_eq!(put_response(&message, 0), &RawPutResponse::default());

    // Two messages in, one message out.
    client.send(vec![(9, get("a"))]).await;
    client.send(vec![(10, get("b")), (11, get("c"))]).await;
    let message = client.next().await;
    assert_eq!(message.request_ids, [9, 10, 11]);
    assert_eq!(get_response(&message, 0).value, "1");
    assert_eq!(get_response(&message, 1).value, "2");
    assert!(get_response(&message, 2).not_found);
    assert!(client.poll().is_none(), "nothing else is ready");
}

#[tokio::test]
async fn read_index_wait_does_not_block_lease_reads() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let mut client = Client::new(&store);
    client.send(vec![(1, put("a", "1"))]).await;
    client.next().await;
    store.revoke_lease(LEFT);
    store.raft.hold();
    let mut right = RawGetRequest { context: context(RIGHT), ..Default::default() };
    right.key = "z".into();
    client.send(vec![(2, get("a")), (3, RequestCmd::RawGet(right))]).await;
    let message = client.next().await;
    assert_eq!(message.request_ids, [3], "the region with a lease responds immediately");
    assert!(client.poll().is_none());

    let mut held = store.raft.take_held();
    assert!(matches!(held[..], [HeldRequest::Read(LEFT, _)]));
    store.raft.finish(held.remove(0));
    let message = client.next().await;
    assert_eq!(message.request_ids, [2]);
    assert_eq!(get_response(&message, 0).value, "1");
}

#[tokio::test]
async fn every_raft_refusal_maps_to_a_region_error() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.revoke_lease(LEFT);
    let leader = Some(PeerId(12));
    for refusal in [
        RaftRefusal::NotLeader { leader },
        RaftRefusal::NotLeader { leader: None },
        RaftRefusal::NoGroup,
        RaftRefusal::NoQuorum(LostQuorum { voters: 3, unreachable: vec![NodeId(2), NodeId(3)] }),
        RaftRefusal::Busy { reason: "full" },
        RaftRefusal::TooLarge { bytes: 9 },
        RaftRefusal::Members(MembersRefusal::Joint),
        RaftRefusal::ReadTimedOut,
        RaftRefusal::Undetermined,
    ] {
        *store.raft.refusal.lock() = Some(refusal.clone());
        let put = ask!(store, RawPut = put("a", "1"));
        let get = ask!(store, RawGet = get("a"));
        let (put, get) = (put.region_error.unwrap(), get.region_error.unwrap());
        assert!(!put.message.is_empty() && !get.message.is_empty());
        match refusal {
            RaftRefusal::NotLeader { leader: Some(_) } => {
                let hint = put.not_leader.unwrap().leader.unwrap();
                assert_eq!((hint.id, hint.store_id), (12, 2));
            }
            RaftRefusal::NotLeader { leader: None } => {
                assert_eq!(put.not_leader.unwrap().leader, None);
            }
            RaftRefusal::NoGroup => assert_eq!(put.region_not_found.unwrap().region_id, 1),
            RaftRefusal::NoQuorum(_) => {
                let (message, lost) = (put.message, put.no_quorum.unwrap());
                assert!(
                    message.contains("2 of its 3 voters are unreachable (s2, s3)"),
                    "{message}"
                );
                assert!(!message.contains("recover"), "{message}");
                assert_eq!(put.not_leader.unwrap().leader, None);
                assert_eq!((lost.region_id, lost.silent_store_ids), (1, vec![2, 3]));
                assert!(put.server_is_busy.is_none() && get.no_quorum.is_some());
            }
            RaftRefusal::Busy { .. } => assert_eq!(put.server_is_busy.unwrap().reason, "full"),
            RaftRefusal::Members(_) => assert!(put.server_is_busy.is_some()),
            RaftRefusal::TooLarge { .. } => {
                assert_eq!(put.raft_entry_too_large.unwrap().entry_size, 9);
            }
            RaftRefusal::ReadTimedOut => assert!(get.read_index_not_ready.is_some()),
            RaftRefusal::Undetermined => {
                assert!(put.stale_command.is_some() && put.message.contains("outcome unknown"));
                assert!(put.undetermined_result.is_some() && get.undetermined_result.is_none());
                assert!(get.stale_command.is_none(), "a read cannot have an unknown outcome");
            }
        }
    }
}

#[tokio::test]
async fn lost_quorum_is_reported_immediately() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.follow(LEFT, StoreId(3));
    let local = store.directory.get(LEFT).unwrap();
    local
        .view()
        .set_lost_quorum(Some(LostQuorum { voters: 3, unreachable: vec![NodeId(2), NodeId(3)] }));
    let response = ask!(store, RawPut = put("a", "2"));
    assert_eq!(response.region_error.unwrap().no_quorum.unwrap().region_id, LEFT.0);
    local.view().set_lost_quorum(None);
    let response = ask!(store, RawPut = put("a", "2"));
    assert!(response.region_error.unwrap().not_leader.is_some());
}

#[tokio::test]
async fn follower_redirects_writes_and_serves_replica_reads() {
    let store = TestStore::new(StoreLimitsConfig::default());
    store.handler.call(put("a", "1")).await;
    store.follow(LEFT, StoreId(3));
    let response = ask!(store, RawPut = put("a", "2"));
    let hint = response.region_error.unwrap().not_leader.unwrap().leader.unwrap();
    assert_eq!(hint.store_id, 3);
    let response = ask!(store, RawGet = get("a"));
    assert!(response.region_error.unwrap().not_leader.is_some());

    let mut context = context(LEFT).unwrap();
    context.replica_read = true;
    let request = RawGetRequest { context: Some(context), key: "a".into(), ..Default::default() };
    let response = ask!(store, RawGet(request));
    assert_eq!((response.region_error, response.value), (None, "1".into()));
}

#[tokio::test]
async fn invalid_requests_get_an_error_message() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let put = RawPutRequest { context: context(LEFT), key: "a".into(), ..Default::default() };
    let modified_put = |change: &dyn Fn(&mut RawPutRequest)| {
        let mut put = put.clone();
        change(&mut put);
        put
    };
    for (bad, word) in [
        (modified_put(&|put| put.key.clear()), "empty key"),
        (modified_put(&|put| put.key = vec![b'a'; MAX_KEY_BYTES + 1].into()), "over the limit"),
        (modified_put(&|put| put.value = vec![0; MAX_VALUE_BYTES + 1].into()), "over the limit"),
        (modified_put(&|put| put.cf = "write".into()), "column family"),
        (modified_put(&|put| put.context.as_mut().unwrap().api_version = 1), "api_version"),
    ] {
        let response = ask!(store, RawPut(bad));
        assert_eq!(response.region_error, None);
        assert!(response.error.contains(word), "{:?} does not say {word:?}", response.error);
    }
    // If the response has no error field, the first pair carries the error.
    let scan = RawScanRequest { context: context(LEFT), cf: "write".into(), ..Default::default() };
    let response = ask!(store, RawScan(scan));
    assert!(response.kvs[0].error.as_ref().unwrap().abort.contains("column family"));
    // A request without a context names no store.
    let stray = RawPutRequest { key: "a".into(), ..Default::default() };
    let response = ask!(store, RawPut(stray));
    assert_eq!(response.region_error.unwrap().store_not_match.unwrap().actual_store_id, 1);
}

#[tokio::test]
async fn all_kinds_of_requests_are_served() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let key = |key: &'static str| bytes::Bytes::from_static(key.as_bytes());
    let pair = |name, value| KvPair { key: key(name), value: key(value), ..KvPair::default() };
    let keys = |pairs: &[KvPair]| -> Vec<String> {
        pairs.iter().map(|pair| String::from_utf8(pair.key.to_vec()).unwrap()).collect()
    };
    let batch_put = RawBatchPutRequest {
        context: context(LEFT),
        pairs: vec![pair("a", "1"), pair("b", "2"), pair("c", "3"), pair("d", "4")],
        ..Default::default()
    };
    let done = store.handler.call(RequestCmd::RawBatchPut(batch_put)).await;
    assert_eq!(done, ResponseCmd::RawBatchPut(RawBatchPutResponse::default()));

    let batch_get = RawBatchGetRequest {
        context: context(LEFT),
        keys: vec![key("d"), key("gone"), key("a")],
        ..Default::default()
    };
    let found = ask!(store, RawBatchGet(batch_get));
    assert_eq!(found.pairs, [pair("d", "4"), pair("a", "1")]);

    let scan = RawScanRequest {
        context: context(LEFT),
        start_key: key("b"),
        limit: 2,
        ..Default::default()
    };
    let found = ask!(store, RawScan(scan));
    assert_eq!(found.kvs, [pair("b", "2"), pair("c", "3")]);

    let reverse = RawScanRequest {
        context: context(LEFT),
        start_key: key("d"),
        end_key: key("b"),
        limit: 10,
        key_only: true,
        reverse: true,
        ..Default::default()
    };
    let found = ask!(store, RawScan(reverse));
    assert_eq!(found.kvs, [pair("c", ""), pair("b", "")]);

    let batch_scan = RawBatchScanRequest {
        context: context(LEFT),
        ranges: vec![
            KeyRange { start_key: key("a"), end_key: key("b") },
            KeyRange { start_key: key("c"), end_key: key("e") },
        ],
        each_limit: 10,
        ..Default::default()
    };
    let found = ask!(store, RawBatchScan(batch_scan));
    assert_eq!(keys(&found.kvs), ["a", "c", "d"]);

    let delete = RawDeleteRequest { context: context(LEFT), key: key("a"), ..Default::default() };
    let done = store.handler.call(RequestCmd::RawDelete(delete)).await;
    assert_eq!(done, ResponseCmd::RawDelete(RawDeleteResponse::default()));
    let batch_delete = RawBatchDeleteRequest {
        context: context(LEFT),
        keys: vec![key("b"), key("gone")],
        ..Default::default()
    };
    let done = store.handler.call(RequestCmd::RawBatchDelete(batch_delete)).await;
    assert_eq!(done, ResponseCmd::RawBatchDelete(RawBatchDeleteResponse::default()));
    let delete_range = RawDeleteRangeRequest {
        context: context(LEFT),
        start_key: key("a"),
        end_key: key("d"),
        ..Default::default()
    };
    let done = store.handler.call(RequestCmd::RawDeleteRange(delete_range)).await;
    assert_eq!(done, ResponseCmd::RawDeleteRange(RawDeleteRangeResponse::default()));
    let scan = RawScanRequest { context: context(LEFT), limit: 10, ..Default::default() };
    let found = ask!(store, RawScan(scan));
    assert_eq!(keys(&found.kvs), ["d"]);
}
