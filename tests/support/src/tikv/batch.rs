//! The `BatchCommands` stream as TiKV's Go client uses it: up to 128 mixed requests per message,
//! with responses in any order and in any number of messages.

#![allow(missing_docs)]

use std::collections::BTreeMap;

use prost::{Message, Oneof};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::{
    Context, KvPair, RawDeleteRequest, RawDeleteResponse, RawGetRequest, RawGetResponse,
    RawPutRequest, RawPutResponse, RawScanRequest, RawScanResponse, RegionError, TikvConnection,
};

/// Maximum number of requests per message in the Go client.
pub const MAX_BATCH_SIZE: usize = 128;

messages! {
    RawBatchGetRequest {
        #[prost(message, optional, tag = "1")] context: Option<Context>,
        #[prost(bytes = "vec", repeated, tag = "2")] keys: Vec<Vec<u8>>,
        #[prost(string, tag = "3")] cf: String,
    }
    RawBatchGetResponse {
        #[prost(message, optional, tag = "1")] region_error: Option<RegionError>,
        #[prost(message, repeated, tag = "2")] pairs: Vec<KvPair>,
    }
    RawBatchPutRequest {
        #[prost(message, optional, tag = "1")] context: Option<Context>,
        #[prost(message, repeated, tag = "2")] pairs: Vec<KvPair>,
        #[prost(string, tag = "3")] cf: String,
    }
    RawBatchDeleteRequest {
        #[prost(message, optional, tag = "1")] context: Option<Context>,
        #[prost(bytes = "vec", repeated, tag = "2")] keys: Vec<Vec<u8>>,
        #[prost(string, tag = "3")] cf: String,
    }
    RawDeleteRangeRequest {
        #[prost(message, optional, tag = "1")] context: Option<Context>,
        #[prost(bytes = "vec", tag = "2")] start_key: Vec<u8>,
        #[prost(bytes = "vec", tag = "3")] end_key: Vec<u8>,
        #[prost(string, tag = "4")] cf: String,
    }
    KeyRange {
        #[prost(bytes = "vec", tag = "1")] start_key: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")] end_key: Vec<u8>,
    }
    RawBatchScanRequest {
        #[prost(message, optional, tag = "1")] context: Option<Context>,
        #[prost(message, repeated, tag = "2")] ranges: Vec<KeyRange>,
        #[prost(uint32, tag = "3")] each_limit: u32,
    }
    Empty { #[prost(uint64, tag = "1")] test_id: u64, }
    BatchRequest {
        #[prost(oneof = "RawRequest", tags = "13, 14, 15, 16, 17, 18, 19, 20, 21, 255")] cmd: Option<RawRequest>,
    }
    BatchCommandsRequest {
        #[prost(message, repeated, tag = "1")] requests: Vec<BatchRequest>,
        #[prost(uint64, repeated, tag = "2")] request_ids: Vec<u64>,
    }
    BatchResponse {
        #[prost(oneof = "RawResponse", tags = "13, 14, 15, 16, 17, 18, 19, 20, 21, 255")]
        cmd: Option<RawResponse>,
    }
    BatchCommandsResponse {
        #[prost(message, repeated, tag = "1")] responses: Vec<BatchResponse>,
        #[prost(uint64, repeated, tag = "2")] request_ids: Vec<u64>,
    }
}

/// One request in a `BatchCommands` message.
#[derive(Clone, PartialEq, Oneof)]
pub enum RawRequest {
    #[prost(message, tag = "13")]
    Get(RawGetRequest),
    #[prost(message, tag = "14")]
    BatchGet(RawBatchGetRequest),
    #[prost(message, tag = "15")]
    Put(RawPutRequest),
    #[prost(message, tag = "16")]
    BatchPut(RawBatchPutRequest),
    #[prost(message, tag = "17")]
    Delete(RawDeleteRequest),
    #[prost(message, tag = "18")]
    BatchDelete(RawBatchDeleteRequest),
    #[prost(message, tag = "19")]
    Scan(RawScanRequest),
    #[prost(message, tag = "20")]
    DeleteRange(RawDeleteRangeRequest),
    #[prost(message, tag = "21")]
    BatchScan(RawBatchScanRequest),
    #[prost(message, tag = "255")]
    Empty(Empty),
}

/// One response. Writes share a message layout, as do scans.
#[derive(Clone, PartialEq, Oneof)]
pub enum RawResponse {
    #[prost(message, tag = "13")]
    Get(RawGetResponse),
    #[prost(message, tag = "14")]
    BatchGet(RawBatchGetResponse),
    #[prost(message, tag = "15")]
    Put(RawPutResponse),
    #[prost(message, tag = "16")]
    BatchPut(RawPutResponse),
    #[prost(message, tag = "17")]
    Delete(RawDeleteResponse),
    #[prost(message, tag = "18")]
    BatchDelete(RawDeleteResponse),
    #[prost(message, tag = "19")]
    Scan(RawScanResponse),
    #[prost(message, tag = "20")]
    DeleteRange(RawDeleteResponse),
    #[prost(message, tag = "21")]
    BatchScan(RawScanResponse),
    #[prost(message, tag = "255")]
    Empty(Empty),
}

/// A batched stream to one store.
pub struct BatchStream {
    sender: futures::channel::mpsc::UnboundedSender<BatchCommandsRequest>,
    responses: Streaming<BatchCommandsResponse>,
    next: u64,
    sent: BTreeMap<u64, &'static str>,
}

impl TikvConnection {
    /// Opens a batched stream.
    ///
    /// # Errors
    /// Returns the gRPC status if the RPC fails.
    pub async fn open_batch_stream(&mut self) -> Result<BatchStream, Status> {
        self.ready().await?;
        let path = PathAndQuery::from_static("/tikvpb.Tikv/BatchCommands");
        let codec = ProstCodec::<BatchCommandsRequest, BatchCommandsResponse>::default();
        let (sender, requests) = futures::channel::mpsc::unbounded();
        let response = self.grpc.streaming(Request::new(requests), path, codec).await?;
        Ok(BatchStream { sender, responses: response.into_inner(), next: 1, sent: BTreeMap::new() })
    }
}

impl BatchStream {
    /// Sends one message and returns its request ids, in order.
    ///
    /// # Panics
    /// If there are more than [`MAX_BATCH_SIZE`] requests or the stream is closed.
    pub fn send(&mut self, commands: Vec<RawRequest>) -> Vec<u64> {
        assert!(commands.len() <= MAX_BATCH_SIZE, "too many requests: {}", commands.len());
        let ids: Vec<u64> = (self.next..).take(commands.len()).collect();
        self.next += commands.len() as u64;
        self.sent.extend(ids.iter().copied().zip(commands.iter().map(RawRequest::kind)));
        let requests =
            commands.into_iter().map(|command| BatchRequest { cmd: Some(command) }).collect();
        let message = BatchCommandsRequest { requests, request_ids: ids.clone() };
        self.sender.unbounded_send(message).unwrap_or_else(|error| panic!("{error}"));
        ids
    }

    /// Waits for all outstanding responses and returns them by request id.
    ///
    /// # Errors
    /// Returns the gRPC status if the stream fails or ends.
    ///
    /// # Panics
    /// If a response is empty, duplicated, unrequested or of the wrong kind.
    pub async fn responses(&mut self) -> Result<BTreeMap<u64, RawResponse>, Status> {
        let mut found = BTreeMap::new();
        while !self.sent.is_empty() {
            let message = self.responses.message().await?;
            let message = message.ok_or_else(|| Status::cancelled("the stream has ended"))?;
            assert_eq!(message.responses.len(), message.request_ids.len(), "one id per response");
            for (id, response) in message.request_ids.into_iter().zip(message.responses) {
                let reply = response.cmd.unwrap_or_else(|| panic!("empty response to {id}"));
                let expected_kind = self.sent.remove(&id);
                let expected_kind = expected_kind
                    .unwrap_or_else(|| panic!("duplicate response to {id}: {reply:?}"));
                assert_eq!(expected_kind, reply.kind(), "wrong kind of response to request {id}");
                found.insert(id, reply);
            }
        }
        Ok(found)
    }
}

impl RawRequest {
    fn kind(&self) -> &'static str {
        match self {
            RawRequest::Get(_) => "get",
            RawRequest::BatchGet(_) => "batch get",
            RawRequest::Put(_) => "put",
            RawRequest::BatchPut(_) => "batch put",
            RawRequest::Delete(_) => "delete",
            RawRequest::BatchDelete(_) => "batch delete",
            RawRequest::Scan(_) => "scan",
            RawRequest::DeleteRange(_) => "delete range",
            RawRequest::BatchScan(_) => "batch scan",
            RawRequest::Empty(_) => "empty",
        }
    }
}

impl RawResponse {
    fn kind(&self) -> &'static str {
        match self {
            RawResponse::Get(_) => "get",
            RawResponse::BatchGet(_) => "batch get",
            RawResponse::Put(_) => "put",
            RawResponse::BatchPut(_) => "batch put",
            RawResponse::Delete(_) => "delete",
            RawResponse::BatchDelete(_) => "batch delete",
            RawResponse::Scan(_) => "scan",
            RawResponse::DeleteRange(_) => "delete range",
            RawResponse::BatchScan(_) => "batch scan",
            RawResponse::Empty(_) => "empty",
        }
    }
}
