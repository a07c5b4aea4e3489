//! Request contexts, request sizes and response parsing, for all request kinds.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::Peer;
use quorate_proto::limits::PAIR_OVERHEAD;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::{errorpb, kvrpcpb};

use super::region_error::RegionError;
use crate::router::Route;

/// How a peer is to serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestMode {
    /// As the leader.
    Leader,
    /// As any replica, by ReadIndex.
    Replica,
    /// As any replica, from local state that is at most this stale.
    Stale(Duration),
}

/// Builds the context of a request to `peer` of `route`.
pub(crate) fn context(route: &Route, peer: Peer, mode: RequestMode) -> kvrpcpb::Context {
    let stale_ms = match mode {
        // 0 would select the store's default bound.
        RequestMode::Stale(bound) => u64::try_from(bound.as_millis()).unwrap_or(u64::MAX).max(1),
        RequestMode::Leader | RequestMode::Replica => 0,
    };
    kvrpcpb::Context {
        region_id: route.region.id.0,
        region_epoch: Some(route.region.epoch.into()),
        peer: Some(peer.into()),
        term: 0,
        replica_read: mode == RequestMode::Replica,
        stale_read: stale_ms > 0,
        api_version: 0,
        stale_ms,
        cluster_id: 0,
        max_execution_duration_ms: 0,
        ignores_quotas: false,
    }
}

/// Tells the store how long the caller still waits for a request, which does not start after that.
/// A shorter time that the request states already is kept.
pub(crate) fn set_timeout(command: &mut RequestCmd, timeout: Duration) {
    let millis = (timeout.as_millis() as u64).max(1);
    macro_rules! set {
        ($($kind:ident),*) => {
            $(if let RequestCmd::$kind(request) = command
                && let Some(context) = &mut request.context
                && !(1..millis).contains(&context.max_execution_duration_ms)
            {
                context.max_execution_duration_ms = millis;
            })*
        };
    }
    set!(RawGet, RawBatchGet, RawScan, Get, BatchGet, Scan);
    set!(
        RawPut,
        RawBatchPut,
        RawDelete,
        RawBatchDelete,
        RawDeleteRange,
        RawCas,
        Increment,
        ExpiringIncrement,
        Prewrite,
        Commit,
        BatchRollback
    );
    if let RequestCmd::Once(once) = command
        && let Some(write) = once.write.as_mut().and_then(|it| it.cmd.as_mut())
    {
        set_timeout(write, timeout);
    }
}

/// Returns true for a prewrite that a gateway sends for one of its clients.
pub(crate) fn is_relayed_write(command: &RequestCmd) -> bool {
    matches!(command, RequestCmd::Prewrite(it)
        if it.context.as_ref().is_some_and(|context| context.named_client.is_some()))
}

/// Estimates the encoded size of a request in bytes.
pub(crate) fn size(command: &RequestCmd) -> usize {
    /// Bytes for the request context, the ids and the protobuf tags.
    const OVERHEAD: usize = 64;
    OVERHEAD
        + match command {
            RequestCmd::RawGet(m) => m.key.len(),
            RequestCmd::RawBatchGet(m) => m.keys.iter().map(|key| key.len() + 4).sum(),
            RequestCmd::RawPut(m) => m.key.len() + m.value.len(),
            RequestCmd::RawBatchPut(m) => {
                m.pairs.iter().map(|pair| pair.key.len() + pair.value.len() + PAIR_OVERHEAD).sum()
            }
            RequestCmd::RawDelete(m) => m.key.len(),
            RequestCmd::RawBatchDelete(m) => m.keys.iter().map(|key| key.len() + 4).sum(),
            RequestCmd::RawScan(m) => m.start_key.len() + m.end_key.len(),
            RequestCmd::RawDeleteRange(m) => m.start_key.len() + m.end_key.len(),
            RequestCmd::RawBatchScan(m) => {
                m.ranges.iter().map(|range| range.start_key.len() + range.end_key.len() + 8).sum()
            }
            RequestCmd::Get(m) => m.encoded_len(),
            RequestCmd::Scan(m) => m.encoded_len(),
            RequestCmd::Prewrite(m) => m.encoded_len(),
            RequestCmd::Commit(m) => m.encoded_len(),
            RequestCmd::Cleanup(m) => m.encoded_len(),
            RequestCmd::BatchGet(m) => m.encoded_len(),
            RequestCmd::BatchRollback(m) => m.encoded_len(),
            RequestCmd::ScanLock(m) => m.encoded_len(),
            RequestCmd::ResolveLock(m) => m.encoded_len(),
            RequestCmd::DeleteRange(m) => m.encoded_len(),
            RequestCmd::PessimisticLock(m) => m.encoded_len(),
            RequestCmd::PessimisticRollback(m) => m.encoded_len(),
            RequestCmd::CheckTxnStatus(m) => m.encoded_len(),
            RequestCmd::TxnHeartBeat(m) => m.encoded_len(),
            RequestCmd::CheckSecondaryLocks(m) => m.encoded_len(),
            RequestCmd::RawCas(m) => m.encoded_len(),
            RequestCmd::RawGetKeyTtl(m) => m.encoded_len(),
            RequestCmd::RawChecksum(m) => m.encoded_len(),
            RequestCmd::Increment(m) | RequestCmd::ExpiringIncrement(m) => m.encoded_len(),
            RequestCmd::Operation(m) => m.encoded_len(),
            RequestCmd::Watch(m) => m.encoded_len(),
            RequestCmd::Once(m) => m.write.as_ref().and_then(|it| it.cmd.as_ref()).map_or(0, size),
            RequestCmd::Empty(_)
            | RequestCmd::Gc(_)
            | RequestCmd::Coprocessor(_)
            | RequestCmd::RawCoprocessor(_)
            | RequestCmd::FlashbackToVersion(_)
            | RequestCmd::PrepareFlashbackToVersion(_)
            | RequestCmd::Flush(_)
            | RequestCmd::BufferBatchGet(_)
            | RequestCmd::Import(_)
            | RequestCmd::GetHealthFeedback(_)
            | RequestCmd::BroadcastTxnStatus(_) => 0,
        }
}

/// A parsed response. It is kept small, because every operation moves it between tasks.
#[derive(Debug)]
pub(crate) enum StoreResponse {
    /// The result of a get.
    Value(Option<Bytes>),
    /// A write was applied.
    Done,
    /// The result of a scan or batch get.
    Pairs(Vec<kvrpcpb::KvPair>),
    /// The complete response to a transactional request.
    Transactional(Box<ResponseCmd>),
    /// The complete response to any other raw request.
    Other(Box<ResponseCmd>),
    /// The store does not support the request and has not executed it.
    Unsupported,
    /// A region error.
    Refused(Box<RegionError>),
    /// A request error, with the store's message.
    Failed(Box<str>),
}

impl StoreResponse {
    /// Returns the protobuf response, if this is [`Self::Other`].
    pub(crate) fn other(&self) -> Option<&ResponseCmd> {
        if let Self::Other(wire) = self { Some(wire) } else { None }
    }

    /// Returns the name of the response's kind, for error messages.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Value(_) => "get",
            Self::Done => "write",
            Self::Pairs(_) => "scan or batch get",
            Self::Transactional(_) => "transactional request",
            Self::Other(_) => "other raw request",
            Self::Unsupported => "empty",
            Self::Refused(_) | Self::Failed(_) => "refusal",
        }
    }
}

/// Returns the error message of a multi-pair response, which its first pair carries.
fn error_message(pairs: &[kvrpcpb::KvPair]) -> String {
    pairs
        .first()
        .and_then(|pair| pair.error.as_ref())
        .map(|error| error.abort.clone())
        .unwrap_or_default()
}

impl From<ResponseCmd> for StoreResponse {
    fn from(wire: ResponseCmd) -> Self {
        fn parse(
            region_error: Option<Box<errorpb::Error>>,
            message: String,
            response: impl FnOnce() -> StoreResponse,
        ) -> StoreResponse {
            match region_error {
                // If both are set, the region error only repeats the message for TiKV's clients,
                // some of which ignore the error field (`docs/design/routing.md#refusals`).
                _ if !message.is_empty() => StoreResponse::Failed(message.into()),
                Some(error) => StoreResponse::Refused(Box::new((*error).into())),
                None => response(),
            }
        }
        /// Wraps a transactional response, or its `region_error`, which the caller has already
        /// taken out of `wire`.
        fn transactional(
            region_error: Option<Box<errorpb::Error>>,
            wire: ResponseCmd,
        ) -> StoreResponse {
            match region_error {
                Some(error) => StoreResponse::Refused(Box::new((*error).into())),
                None => StoreResponse::Transactional(Box::new(wire)),
            }
        }
        macro_rules! other {
            ($kind:ident, $m:ident) => {
                parse($m.region_error.take(), $m.error.clone(), || {
                    Self::Other(Box::new(ResponseCmd::$kind($m)))
                })
            };
        }
        let done = || Self::Done;
        match wire {
            ResponseCmd::RawGet(m) => {
                parse(m.region_error, m.error, || Self::Value((!m.not_found).then_some(m.value)))
            }
            ResponseCmd::RawPut(m) => parse(m.region_error, m.error, done),
            ResponseCmd::RawBatchPut(m) => parse(m.region_error, m.error, done),
            ResponseCmd::RawDelete(m) => parse(m.region_error, m.error, done),
            ResponseCmd::RawBatchDelete(m) => parse(m.region_error, m.error, done),
            ResponseCmd::RawDeleteRange(m) => parse(m.region_error, m.error, done),
            ResponseCmd::RawBatchGet(m) => {
                parse(m.region_error, error_message(&m.pairs), || Self::Pairs(m.pairs))
            }
            ResponseCmd::RawScan(m) => {
                parse(m.region_error, error_message(&m.kvs), || Self::Pairs(m.kvs))
            }
            ResponseCmd::RawBatchScan(m) => {
                parse(m.region_error, error_message(&m.kvs), || Self::Pairs(m.kvs))
            }
            ResponseCmd::Get(mut m) => transactional(m.region_error.take(), ResponseCmd::Get(m)),
            ResponseCmd::Scan(mut m) => transactional(m.region_error.take(), ResponseCmd::Scan(m)),
            ResponseCmd::Prewrite(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::Prewrite(m))
            }
            ResponseCmd::Commit(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::Commit(m))
            }
            ResponseCmd::Cleanup(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::Cleanup(m))
            }
            ResponseCmd::BatchGet(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::BatchGet(m))
            }
            ResponseCmd::BatchRollback(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::BatchRollback(m))
            }
            ResponseCmd::ScanLock(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::ScanLock(m))
            }
            ResponseCmd::ResolveLock(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::ResolveLock(m))
            }
            ResponseCmd::DeleteRange(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::DeleteRange(m))
            }
            ResponseCmd::PessimisticLock(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::PessimisticLock(m))
            }
            ResponseCmd::PessimisticRollback(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::PessimisticRollback(m))
            }
            ResponseCmd::CheckTxnStatus(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::CheckTxnStatus(m))
            }
            ResponseCmd::TxnHeartBeat(mut m) => {
                transactional(m.region_error.take(), ResponseCmd::TxnHeartBeat(m))
            }
            ResponseCmd::CheckSecondaryLocks(mut m) => {
                let region_error = m.region_error.take().filter(|_| m.error.is_none());
                transactional(region_error, ResponseCmd::CheckSecondaryLocks(m))
            }
            ResponseCmd::RawCas(mut m) => other!(RawCas, m),
            ResponseCmd::RawGetKeyTtl(mut m) => other!(RawGetKeyTtl, m),
            ResponseCmd::RawChecksum(mut m) => other!(RawChecksum, m),
            ResponseCmd::Increment(mut m) => other!(Increment, m),
            ResponseCmd::Operation(mut m) => other!(Operation, m),
            ResponseCmd::Watch(mut m) => other!(Watch, m),
            ResponseCmd::Empty(_)
            | ResponseCmd::Gc(_)
            | ResponseCmd::Coprocessor(_)
            | ResponseCmd::RawCoprocessor(_)
            | ResponseCmd::FlashbackToVersion(_)
            | ResponseCmd::PrepareFlashbackToVersion(_)
            | ResponseCmd::Flush(_)
            | ResponseCmd::BufferBatchGet(_)
            | ResponseCmd::Import(_)
            | ResponseCmd::GetHealthFeedback(_)
            | ResponseCmd::BroadcastTxnStatus(_) => Self::Unsupported,
        }
    }
}
