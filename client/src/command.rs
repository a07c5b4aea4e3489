//! Request contexts, request sizes and response parsing, for all request kinds.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::{
    Peer,
    limits::PAIR_OVERHEAD,
    wire::{
        errorpb, kvrpcpb,
        tikvpb::{
            batch_commands_request::request::Cmd as Command,
            batch_commands_response::response::Cmd as Wire,
        },
    },
};

use crate::{execute::RequestMode, refusal::RegionRefusal, router::Route};

/// Builds the context of a request to `peer` of `route`.
pub(crate) fn context(route: &Route, peer: Peer, ask: RequestMode) -> kvrpcpb::Context {
    let stale_ms = match ask {
        // 0 would select the store's default bound.
        RequestMode::Stale(bound) => u64::try_from(bound.as_millis()).unwrap_or(u64::MAX).max(1),
        RequestMode::Leader | RequestMode::Replica => 0,
    };
    kvrpcpb::Context {
        region_id: route.region.id.0,
        region_epoch: Some(route.region.epoch.into()),
        peer: Some(peer.into()),
        term: 0,
        replica_read: ask == RequestMode::Replica,
        stale_read: stale_ms > 0,
        api_version: 0,
        stale_ms,
    }
}

/// Estimates the encoded size of a request in bytes.
pub(crate) fn size(command: &Command) -> usize {
    /// Context, ids and tags.
    const OVERHEAD: usize = 64;
    OVERHEAD
        + match command {
            Command::RawGet(m) => m.key.len(),
            Command::RawBatchGet(m) => m.keys.iter().map(|key| key.len() + 4).sum(),
            Command::RawPut(m) => m.key.len() + m.value.len(),
            Command::RawBatchPut(m) => {
                m.pairs.iter().map(|pair| pair.key.len() + pair.value.len() + PAIR_OVERHEAD).sum()
            }
            Command::RawDelete(m) => m.key.len(),
            Command::RawBatchDelete(m) => m.keys.iter().map(|key| key.len() + 4).sum(),
            Command::RawScan(m) => m.start_key.len() + m.end_key.len(),
            Command::RawDeleteRange(m) => m.start_key.len() + m.end_key.len(),
            Command::RawBatchScan(m) => {
                m.ranges.iter().map(|range| range.start_key.len() + range.end_key.len() + 8).sum()
            }
            Command::Get(m) => m.encoded_len(),
            Command::Scan(m) => m.encoded_len(),
            Command::Prewrite(m) => m.encoded_len(),
            Command::Commit(m) => m.encoded_len(),
            Command::Cleanup(m) => m.encoded_len(),
            Command::BatchGet(m) => m.encoded_len(),
            Command::BatchRollback(m) => m.encoded_len(),
            Command::ScanLock(m) => m.encoded_len(),
            Command::ResolveLock(m) => m.encoded_len(),
            Command::DeleteRange(m) => m.encoded_len(),
            Command::PessimisticLock(m) => m.encoded_len(),
            Command::PessimisticRollback(m) => m.encoded_len(),
            Command::CheckTxnStatus(m) => m.encoded_len(),
            Command::TxnHeartBeat(m) => m.encoded_len(),
            Command::CheckSecondaryLocks(m) => m.encoded_len(),
            Command::RawCas(m) => m.encoded_len(),
            Command::RawGetKeyTtl(m) => m.encoded_len(),
            Command::RawChecksum(m) => m.encoded_len(),
            Command::Increment(m) => m.encoded_len(),
            Command::Operation(m) => m.encoded_len(),
            Command::Watch(m) => m.encoded_len(),
            Command::Once(m) => m.write.as_ref().and_then(|it| it.cmd.as_ref()).map_or(0, size),
            Command::Empty(_) => 0,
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
    Transactional(Box<Wire>),
    /// The complete response to any other raw request.
    Other(Box<Wire>),
    /// The store does not support the request and has not executed it.
    Nothing,
    /// A region error.
    Refused(Box<RegionRefusal>),
    /// A request error, with the store's message.
    Failed(Box<str>),
}

impl StoreResponse {
    pub(crate) fn other(&self) -> Option<&Wire> {
        if let Self::Other(wire) = self { Some(wire) } else { None }
    }

    /// Returns the name of the request kind that this responds to.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Value(_) => "get",
            Self::Done => "write",
            Self::Pairs(_) => "scan or batch get",
            Self::Transactional(_) => "transactional request",
            Self::Other(_) => "request of another kind",
            Self::Nothing => "empty",
            Self::Refused(_) | Self::Failed(_) => "refusal",
        }
    }
}

/// Returns the error message of a multi-pair response, which its first pair carries.
fn refusal(pairs: &[kvrpcpb::KvPair]) -> String {
    pairs
        .first()
        .and_then(|pair| pair.error.as_ref())
        .map(|error| error.abort.clone())
        .unwrap_or_default()
}

impl From<Wire> for StoreResponse {
    fn from(wire: Wire) -> Self {
        fn parse(
            region_error: Option<Box<errorpb::Error>>,
            words: String,
            answer: impl FnOnce() -> StoreResponse,
        ) -> StoreResponse {
            match region_error {
                // A region error that accompanies a message only repeats it for TiKV's clients (ADR
                // 0060).
                _ if !words.is_empty() => StoreResponse::Failed(words.into()),
                Some(error) => StoreResponse::Refused(Box::new((*error).into())),
                None => answer(),
            }
        }
        /// `region_error` has already been taken out of `wire`.
        fn transactional(region_error: Option<Box<errorpb::Error>>, wire: Wire) -> StoreResponse {
            match region_error {
                Some(error) => StoreResponse::Refused(Box::new((*error).into())),
                None => StoreResponse::Transactional(Box::new(wire)),
            }
        }
        macro_rules! other {
            ($kind:ident, $m:ident) => {
                parse($m.region_error.take(), $m.error.clone(), || {
                    Self::Other(Box::new(Wire::$kind($m)))
                })
            };
        }
        let done = || Self::Done;
        match wire {
            Wire::RawGet(m) => {
                parse(m.region_error, m.error, || Self::Value((!m.not_found).then_some(m.value)))
            }
            Wire::RawPut(m) => parse(m.region_error, m.error, done),
            Wire::RawBatchPut(m) => parse(m.region_error, m.error, done),
            Wire::RawDelete(m) => parse(m.region_error, m.error, done),
            Wire::RawBatchDelete(m) => parse(m.region_error, m.error, done),
            Wire::RawDeleteRange(m) => parse(m.region_error, m.error, done),
            Wire::RawBatchGet(m) => {
                parse(m.region_error, refusal(&m.pairs), || Self::Pairs(m.pairs))
            }
            Wire::RawScan(m) => parse(m.region_error, refusal(&m.kvs), || Self::Pairs(m.kvs)),
            Wire::RawBatchScan(m) => parse(m.region_error, refusal(&m.kvs), || Self::Pairs(m.kvs)),
            Wire::Get(mut m) => transactional(m.region_error.take(), Wire::Get(m)),
            Wire::Scan(mut m) => transactional(m.region_error.take(), Wire::Scan(m)),
            Wire::Prewrite(mut m) => transactional(m.region_error.take(), Wire::Prewrite(m)),
            Wire::Commit(mut m) => transactional(m.region_error.take(), Wire::Commit(m)),
            Wire::Cleanup(mut m) => transactional(m.region_error.take(), Wire::Cleanup(m)),
            Wire::BatchGet(mut m) => transactional(m.region_error.take(), Wire::BatchGet(m)),
            Wire::BatchRollback(mut m) => {
                transactional(m.region_error.take(), Wire::BatchRollback(m))
            }
            Wire::ScanLock(mut m) => transactional(m.region_error.take(), Wire::ScanLock(m)),
            Wire::ResolveLock(mut m) => transactional(m.region_error.take(), Wire::ResolveLock(m)),
            Wire::DeleteRange(mut m) => transactional(m.region_error.take(), Wire::DeleteRange(m)),
            Wire::PessimisticLock(mut m) => {
                transactional(m.region_error.take(), Wire::PessimisticLock(m))
            }
            Wire::PessimisticRollback(mut m) => {
                transactional(m.region_error.take(), Wire::PessimisticRollback(m))
            }
            Wire::CheckTxnStatus(mut m) => {
                transactional(m.region_error.take(), Wire::CheckTxnStatus(m))
            }
            Wire::TxnHeartBeat(mut m) => {
                transactional(m.region_error.take(), Wire::TxnHeartBeat(m))
            }
            Wire::CheckSecondaryLocks(mut m) => {
                let region_error = m.region_error.take().filter(|_| m.error.is_none());
                transactional(region_error, Wire::CheckSecondaryLocks(m))
            }
            Wire::RawCas(mut m) => other!(RawCas, m),
            Wire::RawGetKeyTtl(mut m) => other!(RawGetKeyTtl, m),
            Wire::RawChecksum(mut m) => other!(RawChecksum, m),
            Wire::Increment(mut m) => other!(Increment, m),
            Wire::Operation(mut m) => other!(Operation, m),
            Wire::Watch(mut m) => other!(Watch, m),
            Wire::Empty(_) => Self::Nothing,
        }
    }
}
