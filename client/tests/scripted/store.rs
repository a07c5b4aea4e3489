//! A mock store that serves the mock cluster's data, validates requests and injects scripted
//! faults.

use std::{ops::Bound, pin::Pin};

use bytes::Bytes;
use futures::Stream;
use quorate_proto::{
    KeyRange, StoreId, limits,
    wire::{
        errorpb, kvrpcpb,
        tikvpb::{
            BatchCommandsRequest, BatchCommandsResponse,
            batch_commands_request::request::Cmd as RequestCmd,
            batch_commands_response::{Response as Entry, response::Cmd as ResponseCmd},
            tikv_server::{Tikv, TikvServer},
        },
    },
};
use tokio::{net::TcpListener, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, transport};

use crate::{
    cluster::{Fault, Shared, State},
    mvcc,
};

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) id: StoreId,
    pub(crate) state: Shared,
}

/// The result of handling one request.
pub(crate) enum Handled {
    Answer(ResponseCmd),
    Nothing,
    Failed(Status),
}

pub(crate) async fn serve(id: StoreId, state: Shared, listener: TcpListener) {
    transport::Server::builder()
        .add_service(
            TikvServer::new(Store { id, state }).max_decoding_message_size(limits::MAX_FRAME_BYTES),
        )
        .serve_with_incoming(
            transport::server::TcpIncoming::from(listener).with_nodelay(Some(true)),
        )
        .await
        .unwrap();
}

impl Store {
    pub(crate) fn handle(&self, command: RequestCmd) -> Handled {
        let mut state = self.state.lock().unwrap();
        state.requests += 1;
        let next = state.faults.get_mut(&self.id).and_then(|faults| faults.pop_front());
        match next {
            None => Handled::Answer(self.serve(&mut state, command)),
            Some(Fault::NoResponse) => Handled::Nothing,
            Some(Fault::Reset) => Handled::Failed(Status::unavailable("reset by the script")),
            Some(Fault::ApplyAndReset) => {
                self.serve(&mut state, command);
                Handled::Failed(Status::unavailable("reset by the script"))
            }
            Some(Fault::Refuse(error)) => Handled::Answer(refuse(&command, error)),
            Some(Fault::Fail(message)) => {
                let error = message.to_owned();
                Handled::Answer(ResponseCmd::RawPut(kvrpcpb::RawPutResponse {
                    region_error: None,
                    error,
                }))
            }
        }
    }

    fn serve(&self, state: &mut State, command: RequestCmd) -> ResponseCmd {
        match self.check(state, &command) {
            Ok(()) => reject_oversized(command.clone(), apply(state, command)),
            Err(error) => refuse(&command, error),
        }
    }

    /// Validates the region, epoch, leader and key range, like a real store.
    fn check(&self, state: &mut State, command: &RequestCmd) -> Result<(), errorpb::Error> {
        let (context, range) = context_and_range(command);
        let target = state.regions.iter().find(|it| it.region.id.0 == context.region_id);
        let Some(target) = target else {
            let region_not_found = Some(errorpb::RegionNotFound { region_id: context.region_id });
            return Err(errorpb::Error { region_not_found, ..Default::default() });
        };
        let local_peer = target.region.peer_on(self.id).unwrap();
        assert_eq!(context.peer.unwrap().id, local_peer.id.0, "sent to the store of another peer");
        if context.stale_read && target.leader != Some(self.id) {
            let age = state.staleness_ms.get(&self.id).copied().unwrap_or(0);
            if age > context.stale_ms {
                let region_id = target.region.id.0;
                let data_is_not_ready = Some(errorpb::DataIsNotReady {
                    region_id,
                    peer_id: local_peer.id.0,
                    safe_ts: 0,
                });
                return Err(errorpb::Error { data_is_not_ready, ..Default::default() });
            }
        } else if target.leader != Some(self.id) && !context.replica_read {
            let leader = target.leader.map(|store| (*target.region.peer_on(store).unwrap()).into());
            let not_leader = Some(errorpb::NotLeader { region_id: target.region.id.0, leader });
            return Err(errorpb::Error { not_leader, ..Default::default() });
        }
        if context.region_epoch != Some(target.region.epoch.into()) {
            let regions = state.regions.iter().map(|it| it.region.clone());
            let current_regions = match mvcc::is_transactional(command) {
                false => regions.map(|region| (&region).into()).collect(),
                true => regions
                    .filter_map(mvcc::round_boundaries)
                    .map(|region| (&region).into())
                    .collect(),
            };
            let epoch_not_match = Some(errorpb::EpochNotMatch { current_regions });
            return Err(errorpb::Error { epoch_not_match, ..Default::default() });
        }
        let region_range = match mvcc::is_transactional(command) {
            false => target.region.range.clone(),
            true => mvcc::round_boundaries(target.region.clone()).unwrap().range,
        };
        assert!(region_range.covers(&range), "{range} is not in {region_range}");
        if context.stale_read {
            *state.stale_reads.entry(self.id).or_default() += 1;
        }
        if context.replica_read {
            *state.replica_reads.entry(self.id).or_default() += 1;
        }
        Ok(())
    }
}

/// Returns the context, and the key range that the region must cover.
fn context_and_range(command: &RequestCmd) -> (kvrpcpb::Context, KeyRange) {
    fn point(key: &Bytes) -> KeyRange {
        let mut end = key.to_vec();
        end.push(0);
        KeyRange::new(key.clone(), end)
    }
    fn covering_range(mut keys: Vec<Bytes>) -> KeyRange {
        keys.sort();
        KeyRange::new(keys[0].clone(), point(keys.last().unwrap()).end)
    }
    let (context, range) = match command {
        RequestCmd::RawGet(m) => (m.context, point(&m.key)),
        RequestCmd::RawPut(m) => (m.context, point(&m.key)),
        RequestCmd::RawDelete(m) => (m.context, point(&m.key)),
        RequestCmd::RawBatchGet(m) => (m.context, covering_range(m.keys.clone())),
        RequestCmd::RawBatchPut(m) => {
            (m.context, covering_range(m.pairs.iter().map(|pair| pair.key.clone()).collect()))
        }
        RequestCmd::RawBatchDelete(m) => (m.context, covering_range(m.keys.clone())),
        RequestCmd::RawScan(m) if m.reverse => {
            (m.context, KeyRange::new(m.end_key.clone(), m.start_key.clone()))
        }
        RequestCmd::RawScan(m) => {
            (m.context, KeyRange::new(m.start_key.clone(), m.end_key.clone()))
        }
        RequestCmd::RawDeleteRange(m) => {
            (m.context, KeyRange::new(m.start_key.clone(), m.end_key.clone()))
        }
        other => return mvcc::context_and_range(other),
    };
    (context.unwrap(), range)
}

fn refuse(command: &RequestCmd, error: errorpb::Error) -> ResponseCmd {
    let region_error = Some(Box::new(error));
    match command {
        RequestCmd::RawGet(_) => {
            ResponseCmd::RawGet(kvrpcpb::RawGetResponse { region_error, ..Default::default() })
        }
        RequestCmd::RawPut(_) => {
            ResponseCmd::RawPut(kvrpcpb::RawPutResponse { region_error, ..Default::default() })
        }
        RequestCmd::RawDelete(_) => ResponseCmd::RawDelete(kvrpcpb::RawDeleteResponse {
            region_error,
            ..Default::default()
        }),
        RequestCmd::RawBatchGet(_) => ResponseCmd::RawBatchGet(kvrpcpb::RawBatchGetResponse {
            region_error,
            ..Default::default()
        }),
        RequestCmd::RawBatchPut(_) => ResponseCmd::RawBatchPut(kvrpcpb::RawBatchPutResponse {
            region_error,
            ..Default::default()
        }),
        RequestCmd::RawBatchDelete(_) => {
            ResponseCmd::RawBatchDelete(kvrpcpb::RawBatchDeleteResponse {
                region_error,
                ..Default::default()
            })
        }
        RequestCmd::RawScan(_) => {
            ResponseCmd::RawScan(kvrpcpb::RawScanResponse { region_error, ..Default::default() })
        }
        RequestCmd::RawDeleteRange(_) => {
            ResponseCmd::RawDeleteRange(kvrpcpb::RawDeleteRangeResponse {
                region_error,
                ..Default::default()
            })
        }
        other => mvcc::refuse(other, region_error),
    }
}

/// Rejects a response that is too large for clients to decode, like a real store. It never
/// truncates one.
fn reject_oversized(command: RequestCmd, response: ResponseCmd) -> ResponseCmd {
    let pairs = match &response {
        ResponseCmd::RawBatchGet(response) => &response.pairs,
        ResponseCmd::RawScan(response) => &response.kvs,
        _ => return response,
    };
    let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
    if bytes <= limits::MAX_ANSWER_BYTES {
        return response;
    }
    let message = "the response is too large; use a smaller limit".to_owned();
    let raft_entry_too_large = Some(errorpb::RaftEntryTooLarge::default());
    refuse(&command, errorpb::Error { message, raft_entry_too_large, ..Default::default() })
}

fn apply(state: &mut State, command: RequestCmd) -> ResponseCmd {
    let pair = |(key, value): (&Bytes, &Bytes)| kvrpcpb::KvPair {
        error: None,
        key: key.clone(),
        value: value.clone(),
        commit_ts: 0,
    };
    fn bounds(start: &Bytes, end: &Bytes) -> (Bound<Bytes>, Bound<Bytes>) {
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.clone()) };
        (Bound::Included(start.clone()), upper)
    }
    match command {
        RequestCmd::RawGet(m) => {
            let value = state.data.get(&m.key).cloned();
            ResponseCmd::RawGet(kvrpcpb::RawGetResponse {
                not_found: value.is_none(),
                value: value.unwrap_or_default(),
                ..Default::default()
            })
        }
        RequestCmd::RawPut(m) => {
            state.applied += 1;
            state.data.insert(m.key, m.value);
            ResponseCmd::RawPut(kvrpcpb::RawPutResponse::default())
        }
        RequestCmd::RawDelete(m) => {
            state.applied += 1;
            state.data.remove(&m.key);
            ResponseCmd::RawDelete(kvrpcpb::RawDeleteResponse::default())
        }
        RequestCmd::RawBatchGet(m) => {
            let found = m.keys.iter().filter_map(|key| state.data.get_key_value(key)).map(pair);
            let pairs = found.collect();
            ResponseCmd::RawBatchGet(kvrpcpb::RawBatchGetResponse { region_error: None, pairs })
        }
        RequestCmd::RawBatchPut(m) => {
            state.applied += 1;
            state.data.extend(m.pairs.into_iter().map(|pair| (pair.key, pair.value)));
            ResponseCmd::RawBatchPut(kvrpcpb::RawBatchPutResponse::default())
        }
        RequestCmd::RawBatchDelete(m) => {
            state.applied += 1;
            m.keys.iter().for_each(|key| drop(state.data.remove(key)));
            ResponseCmd::RawBatchDelete(kvrpcpb::RawBatchDeleteResponse::default())
        }
        RequestCmd::RawScan(m) => {
            let limit = m.limit as usize;
            let mut kvs: Vec<kvrpcpb::KvPair> = match m.reverse {
                false => state
                    .data
                    .range(bounds(&m.start_key, &m.end_key))
                    .take(limit)
                    .map(pair)
                    .collect(),
                true => state
                    .data
                    .range(bounds(&m.end_key, &m.start_key))
                    .rev()
                    .take(limit)
                    .map(pair)
                    .collect(),
            };
            if m.key_only {
                kvs.iter_mut().for_each(|pair| pair.value = Bytes::new());
            }
            ResponseCmd::RawScan(kvrpcpb::RawScanResponse { region_error: None, kvs })
        }
        RequestCmd::RawDeleteRange(m) => {
            state.applied += 1;
            let range = KeyRange::new(m.start_key, m.end_key);
            state.data.retain(|key, _| !range.contains(key));
            ResponseCmd::RawDeleteRange(kvrpcpb::RawDeleteRangeResponse::default())
        }
        other => {
            state.applied += 1;
            state.timestamp += 1;
            let fresh_ts = state.now();
            state.mvcc.serve(other, fresh_ts)
        }
    }
}

/// Implements the service. The client sends none of the listed unary calls.
macro_rules! serve_streams_without {
    ($($call:ident($request:ty) -> $response:ty),* $(,)?) => {
        #[tonic::async_trait]
        impl Tikv for Store {
            $(async fn $call(&self, _: Request<$request>) -> Result<Response<$response>, Status> {
                Err(Status::unimplemented("the client does not send this"))
            })*

            type BatchCommandsStream =
                Pin<Box<dyn Stream<Item = Result<BatchCommandsResponse, Status>> + Send>>;

            async fn batch_commands(
                &self,
                request: Request<Streaming<BatchCommandsRequest>>,
            ) -> Result<Response<Self::BatchCommandsStream>, Status> {
                let mut state = self.state.lock().unwrap();
                if state.unimplemented_streams > 0 {
                    state.unimplemented_streams -= 1;
                    return Err(Status::unimplemented("streams disabled by the script"));
                }
                if state.denies_streams {
                    return Err(Status::permission_denied("denied by the script"));
                }
                let (responses, outgoing) = mpsc::channel(64);
                tokio::spawn(pump(self.clone(), request.into_inner(), responses));
                Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
            }
        }
    };
}

async fn pump(
    store: Store,
    mut messages: Streaming<BatchCommandsRequest>,
    responses: mpsc::Sender<Result<BatchCommandsResponse, Status>>,
) {
    while let Ok(Some(message)) = messages.message().await {
        store.state.lock().unwrap().messages += 1;
        let mut response = BatchCommandsResponse::default();
        for (request, id) in message.requests.into_iter().zip(message.request_ids) {
            if let Some(RequestCmd::Once(once)) = request.cmd {
                // Respond like a store that lacks placement's time, so that the id is dropped.
                let no_operation_ids = Some(errorpb::NoOperationIds {});
                let error = errorpb::Error { no_operation_ids, ..Default::default() };
                let refusal = refuse(&once.write.unwrap().cmd.unwrap(), error);
                response.responses.push(Entry { cmd: Some(refusal) });
                response.request_ids.push(id);
                continue;
            }
            match store.handle(request.cmd.unwrap()) {
                Handled::Answer(cmd) => {
                    response.responses.push(Entry { cmd: Some(cmd) });
                    response.request_ids.push(id);
                }
                Handled::Nothing => {}
                Handled::Failed(status) => {
                    let _ = responses.send(Err(status)).await;
                    return;
                }
            }
        }
        if !response.request_ids.is_empty() && responses.send(Ok(response)).await.is_err() {
            return;
        }
    }
}

serve_streams_without! {
    split_region(kvrpcpb::SplitRegionRequest) -> kvrpcpb::SplitRegionResponse,
    unsafe_destroy_range(kvrpcpb::UnsafeDestroyRangeRequest) -> kvrpcpb::UnsafeDestroyRangeResponse,
    kv_get(kvrpcpb::GetRequest) -> kvrpcpb::GetResponse,
    kv_scan(kvrpcpb::ScanRequest) -> kvrpcpb::ScanResponse,
    kv_prewrite(kvrpcpb::PrewriteRequest) -> kvrpcpb::PrewriteResponse,
    kv_commit(kvrpcpb::CommitRequest) -> kvrpcpb::CommitResponse,
    kv_cleanup(kvrpcpb::CleanupRequest) -> kvrpcpb::CleanupResponse,
    kv_batch_get(kvrpcpb::BatchGetRequest) -> kvrpcpb::BatchGetResponse,
    kv_batch_rollback(kvrpcpb::BatchRollbackRequest) -> kvrpcpb::BatchRollbackResponse,
    kv_scan_lock(kvrpcpb::ScanLockRequest) -> kvrpcpb::ScanLockResponse,
    kv_resolve_lock(kvrpcpb::ResolveLockRequest) -> kvrpcpb::ResolveLockResponse,
    kv_delete_range(kvrpcpb::DeleteRangeRequest) -> kvrpcpb::DeleteRangeResponse,
    kv_pessimistic_lock(kvrpcpb::PessimisticLockRequest) -> kvrpcpb::PessimisticLockResponse,
    kv_pessimistic_rollback(kvrpcpb::PessimisticRollbackRequest) -> kvrpcpb::PessimisticRollbackResponse,
    kv_check_txn_status(kvrpcpb::CheckTxnStatusRequest) -> kvrpcpb::CheckTxnStatusResponse,
    kv_txn_heart_beat(kvrpcpb::TxnHeartBeatRequest) -> kvrpcpb::TxnHeartBeatResponse,
    kv_check_secondary_locks(kvrpcpb::CheckSecondaryLocksRequest) -> kvrpcpb::CheckSecondaryLocksResponse,
    raw_get_key_ttl(kvrpcpb::RawGetKeyTtlRequest) -> kvrpcpb::RawGetKeyTtlResponse,
    raw_compare_and_swap(kvrpcpb::RawCasRequest) -> kvrpcpb::RawCasResponse,
    raw_checksum(kvrpcpb::RawChecksumRequest) -> kvrpcpb::RawChecksumResponse,
    raw_get(kvrpcpb::RawGetRequest) -> kvrpcpb::RawGetResponse,
    raw_batch_get(kvrpcpb::RawBatchGetRequest) -> kvrpcpb::RawBatchGetResponse,
    raw_put(kvrpcpb::RawPutRequest) -> kvrpcpb::RawPutResponse,
    raw_batch_put(kvrpcpb::RawBatchPutRequest) -> kvrpcpb::RawBatchPutResponse,
    raw_delete(kvrpcpb::RawDeleteRequest) -> kvrpcpb::RawDeleteResponse,
    raw_batch_delete(kvrpcpb::RawBatchDeleteRequest) -> kvrpcpb::RawBatchDeleteResponse,
    raw_scan(kvrpcpb::RawScanRequest) -> kvrpcpb::RawScanResponse,
    raw_delete_range(kvrpcpb::RawDeleteRangeRequest) -> kvrpcpb::RawDeleteRangeResponse,
    raw_batch_scan(kvrpcpb::RawBatchScanRequest) -> kvrpcpb::RawBatchScanResponse,
}
