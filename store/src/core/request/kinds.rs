//! The request kinds, and the parsing of wire requests.
//!
//! To add a request, add a line to [`RequestKind`] and its gRPC method to
//! `store/src/shell/service/tikv.rs`. Compile errors then point to the remaining places.

use quorate_proto::limits::{self, MAX_OPERATION_NAME_BYTES};
use quorate_proto::wire::kvrpcpb::{Context, KvPair, RawBatchPutRequest, RawChecksumRequest};
use quorate_proto::wire::raw::{OperationId, WatchRequest};
use quorate_proto::wire::tikvpb::OnceRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{KeyRange, old_encodings};

use super::read::ReadOp;
use super::unsupported::unsupported_command;
use super::write::{RawPair, RawWrite};
use super::{ClientRequest, ReadRequest, WriteRequest, keyspace, txn_parse};
use crate::core::execution::read::{RawScan, WatchPoll};
use crate::core::execution::result::RequestFailure;
use crate::core::format::command::CommandError;
use crate::core::format::region_error::RegionError;
use crate::core::format::route_tag;

macro_rules! kinds {
    ($($kind:ident $name:literal $is_read:literal,)*) => {
        /// The type of a request, which selects its metric label and its response type.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum RequestKind {
            $(#[doc = $name] $kind,)*
        }

        impl RequestKind {
            /// All kinds, indexed by discriminant.
            pub const ALL: [RequestKind; [$($name),*].len()] = [$(RequestKind::$kind),*];

            /// Returns the kind's label in metrics.
            pub const fn name(self) -> &'static str {
                match self { $(RequestKind::$kind => $name,)* }
            }

            /// Returns true if the request is read-only.
            pub const fn is_read(self) -> bool {
                match self { $(RequestKind::$kind => $is_read,)* }
            }
        }
    };
}

// The columns are the variant, its metric label, and whether it is read-only.
kinds! {
    Get "raw_get" true,
    BatchGet "raw_batch_get" true,
    Put "raw_put" false,
    BatchPut "raw_batch_put" false,
    Delete "raw_delete" false,
    BatchDelete "raw_batch_delete" false,
    DeleteRange "raw_delete_range" false,
    Scan "raw_scan" true,
    BatchScan "raw_batch_scan" true,
    TxnGet "kv_get" true,
    TxnBatchGet "kv_batch_get" true,
    TxnScan "kv_scan" true,
    Prewrite "kv_prewrite" false,
    Commit "kv_commit" false,
    BatchRollback "kv_batch_rollback" false,
    Cleanup "kv_cleanup" false,
    HeartBeat "kv_txn_heart_beat" false,
    CheckTxnStatus "kv_check_txn_status" false,
    CheckSecondaryLocks "kv_check_secondary_locks" false,
    ScanLock "kv_scan_lock" false,
    ResolveLock "kv_resolve_lock" false,
    PessimisticLock "kv_pessimistic_lock" false,
    PessimisticRollback "kv_pessimistic_rollback" false,
    KvDeleteRange "kv_delete_range" false,
    CompareAndSwap "raw_compare_and_swap" false,
    Ttl "raw_get_key_ttl" true,
    Checksum "raw_checksum" true,
    Increment "raw_increment" false,
    Operation "operation_status" true,
    Watch "watch" true,
}

impl ClientRequest {
    /// Parses a wire request. Returns `None` for a keepalive or an unsupported command.
    pub fn parse(cmd: RequestCmd) -> Option<(RequestKind, Result<Self, RequestFailure>)> {
        Some(match cmd {
            RequestCmd::RawGet(req) => {
                (RequestKind::Get, read(req.context, &req.cf, ReadOp::Get(req.key)))
            }
            RequestCmd::RawBatchGet(mut req) => {
                // TiKV accepts the empty key. Here it never has a value.
                req.keys.retain(|key| !key.is_empty());
                (RequestKind::BatchGet, read(req.context, &req.cf, ReadOp::BatchGet(req.keys)))
            }
            RequestCmd::RawScan(req) if req.cf == limits::EXPIRY_CF => {
                (RequestKind::Scan, read(req.context, "", ReadOp::ExpiryScan(RawScan::from(&req))))
            }
            RequestCmd::RawScan(req) => {
                (RequestKind::Scan, read(req.context, &req.cf, ReadOp::Scan(RawScan::from(&req))))
            }
            RequestCmd::RawBatchScan(req) => (
                RequestKind::BatchScan,
                read(req.context, &req.cf, ReadOp::BatchScan(RawScan::batch(&req))),
            ),
            RequestCmd::RawPut(req) => {
                let put = RawWrite::Put(RawPair::new(req.key, req.value, req.ttl));
                (RequestKind::Put, write(req.context, &req.cf, put))
            }
            RequestCmd::RawBatchPut(req) => (RequestKind::BatchPut, batch_put(req)),
            RequestCmd::RawDelete(req) => {
                (RequestKind::Delete, write(req.context, &req.cf, RawWrite::Delete(req.key)))
            }
            RequestCmd::RawBatchDelete(req) => (
                RequestKind::BatchDelete,
                write(req.context, &req.cf, RawWrite::BatchDelete(req.keys)),
            ),
            RequestCmd::RawDeleteRange(req) => {
                let range = RawWrite::DeleteRange(req.start_key, req.end_key);
                (RequestKind::DeleteRange, write(req.context, &req.cf, range))
            }
            RequestCmd::RawCas(req) if req.key.is_empty() => {
                (RequestKind::CompareAndSwap, Err(RegionError::EmptyKey.into()))
            }
            RequestCmd::RawCas(req) if req.delete => {
                let expected = (!req.previous_not_exist).then_some(req.previous_value);
                let delete = RawWrite::CompareAndDelete(req.key, expected);
                (RequestKind::CompareAndSwap, write(req.context, &req.cf, delete))
            }
            RequestCmd::RawCas(req) => {
                let pair = RawPair::new(req.key, req.value, req.ttl);
                let swap = RawWrite::CompareAndSwap(
                    pair,
                    (!req.previous_not_exist).then_some(req.previous_value),
                );
                (RequestKind::CompareAndSwap, write(req.context, &req.cf, swap))
            }
            RequestCmd::Increment(req) | RequestCmd::ExpiringIncrement(req) => (
                RequestKind::Increment,
                write(
                    req.context,
                    "",
                    RawWrite::Increment { key: req.key, by: req.by, ttl: req.ttl },
                ),
            ),
            RequestCmd::RawGetKeyTtl(req) => {
                (RequestKind::Ttl, read(req.context, &req.cf, ReadOp::Ttl(req.key)))
            }
            RequestCmd::RawChecksum(req) => (RequestKind::Checksum, checksum(req)),
            RequestCmd::Operation(req) => {
                let id = OperationId {
                    client: req.client,
                    sequence: req.sequence,
                    ..Default::default()
                };
                (RequestKind::Operation, read(req.context, "", ReadOp::Operation(id)))
            }
            RequestCmd::Watch(req) => (RequestKind::Watch, watch(*req)),
            // `Once` wraps a raw write and adds an operation id.
            RequestCmd::Once(req) => {
                let OnceRequest { id, write } = *req;
                let (kind, write) = Self::parse(write?.cmd?)?;
                (kind, write.and_then(|write| with_operation_id(id.unwrap_or_default(), write)))
            }
            RequestCmd::Empty(_) | unsupported_command!() => return None,
            cmd => return Some(txn_parse::parse(cmd)),
        })
    }
}

fn read(context: Option<Context>, cf: &str, op: ReadOp) -> Result<ClientRequest, RequestFailure> {
    let context = validated_context(context, cf)?;
    op.check().map_err(CommandError::from)?;
    Ok(ClientRequest::Read(ReadRequest::new(context, op)))
}

fn write(
    context: Option<Context>,
    cf: &str,
    change: RawWrite,
) -> Result<ClientRequest, RequestFailure> {
    Ok(ClientRequest::Write(WriteRequest {
        context: validated_context(context, cf)?,
        change,
        operation: None,
    }))
}

fn invalid(message: &str) -> Result<ClientRequest, RequestFailure> {
    Err(RequestFailure::Invalid(message.to_owned()))
}

fn batch_put(req: RawBatchPutRequest) -> Result<ClientRequest, RequestFailure> {
    if req.ttls.len() > 1 && req.ttls.len() != req.pairs.len() {
        return invalid("wrong TTL count: send one time to live for all pairs, or one for each");
    }
    if !req.expires_ms.is_empty() && req.expires_ms.len() != req.pairs.len() {
        return invalid("wrong count of expiry times: send none, or one for each pair");
    }
    let mut expiries = req.expires_ms.into_iter();
    // Some of TiKV's clients set only `ttl`.
    let ttls = req.ttls.iter().copied().cycle().chain(std::iter::repeat(req.ttl));
    let pairs = req.pairs.into_iter().zip(ttls);
    let pairs = pairs.map(|(KvPair { key, value, .. }, ttl)| RawPair {
        key,
        value,
        ttl,
        expires_ms: expiries.next(),
    });
    write(req.context, &req.cf, RawWrite::BatchPut(pairs.collect()))
}

fn checksum(req: RawChecksumRequest) -> Result<ClientRequest, RequestFailure> {
    if req.algorithm != 0 {
        return invalid("the only supported checksum algorithm is Crc64_Xor (0)");
    }
    let ranges = req.ranges.into_iter().map(|range| KeyRange::new(range.start_key, range.end_key));
    let is_v2 = req.context.is_some_and(|context| context.api_version == keyspace::API_V2);
    read(
        req.context,
        "",
        ReadOp::Checksum { ranges: ranges.collect(), is_v2, with_hash: req.with_hash },
    )
}

fn watch(mut req: WatchRequest) -> Result<ClientRequest, RequestFailure> {
    if !old_encodings::decode_watch_request(&mut req) {
        return invalid("this client is too old for a timed watch; upgrade it");
    }
    let WatchRequest { limit_bytes, is_timed, .. } = req;
    let (context, cursor) = (req.context.unwrap_or_default(), req.cursor.unwrap_or_default());
    for bound in [&cursor.start, &cursor.end, &cursor.feed_start, &cursor.feed_end] {
        limits::check_bound(bound).map_err(CommandError::from)?;
    }
    if context.api_version != 0 {
        invalid("watches are supported only in API V1")
    } else if !cursor.end.is_empty() && cursor.start >= cursor.end {
        invalid("the end of the range is not above its start: nothing to watch")
    } else if cursor.revision == 0 {
        write(req.context, "", RawWrite::Subscribe(Box::new(cursor), is_timed))
    } else {
        let poll = WatchPoll::new(context, cursor, limit_bytes, is_timed);
        Ok(ClientRequest::Watch(Box::new(poll)))
    }
}

fn with_operation_id(
    id: OperationId,
    mut request: ClientRequest,
) -> Result<ClientRequest, RequestFailure> {
    let ClientRequest::Write(write) = &mut request else {
        return invalid("unexpected operation id: only raw writes take an operation id");
    };
    // One extra byte distinguishes user-chosen operation names (idempotency keys) from generated
    // client ids.
    if !(1..=MAX_OPERATION_NAME_BYTES + 1).contains(&id.client.len()) {
        return invalid("the client part of an operation id must have 1 to 256 bytes");
    }
    write.operation = Some(id);
    Ok(request)
}

/// Returns the context if its API version and column family are supported. `for_cas` is ignored,
/// because the Raft log already serializes compare-and-swaps with all other writes.
fn validated_context(context: Option<Context>, cf: &str) -> Result<Context, RequestFailure> {
    let context = context.unwrap_or_default();
    keyspace::check_version(context.api_version)?;
    match cf {
        "" | "default" => Ok(route_tag::resolve(context, context.api_version == keyspace::API_V2)),
        _ => Err(RequestFailure::Invalid(format!(
            "column family {cf:?} is not supported: use \"default\", or leave it empty"
        ))),
    }
}
