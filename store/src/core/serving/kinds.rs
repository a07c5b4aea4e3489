//! The request kinds, and the parsing of wire requests.
//!
//! To add a request, add a line to [`RequestKind`] and its gRPC method to
//! `store/src/serve/service.rs`. Compile errors then point to the remaining places.

use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::limits::{self, MAX_OPERATION_NAME_BYTES, OutOfBounds};
use quorate_wire::kvrpcpb::{Context, KvPair, RawBatchPutRequest, RawChecksumRequest};
use quorate_wire::raw::{OperationId, WatchRequest};
use quorate_wire::tikvpb::OnceRequest;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use super::unsupported::unsupported_command;
use super::write::{RawPair, RawWrite};
use super::{
    ClientRequest, ReadRequest, RequestFailure, RequestOutput, WriteRequest, keyspace, route,
    transactional,
};
use crate::core::command::CommandError;
use crate::core::read::{
    AdmittedRead, Effort, FeedPoll, LockScan, RawScan, ReadError, ReadPath, TxnRead,
};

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
    pub fn parse(asked: RequestCmd) -> Option<(RequestKind, Result<Self, RequestFailure>)> {
        Some(match asked {
            RequestCmd::RawGet(ask) if ask.key.is_empty() => {
                (RequestKind::Get, get_of_empty_key(ask.context, &ask.cf))
            }
            RequestCmd::RawGet(ask) => {
                (RequestKind::Get, read(ask.context, &ask.cf, What::Get(ask.key)))
            }
            RequestCmd::RawBatchGet(mut ask) => {
                // TiKV accepts the empty key. Here it never has a value.
                ask.keys.retain(|key| !key.is_empty());
                (RequestKind::BatchGet, read(ask.context, &ask.cf, What::BatchGet(ask.keys)))
            }
            RequestCmd::RawScan(ask) if ask.cf == limits::EXPIRY_CF => {
                (RequestKind::Scan, read(ask.context, "", What::ExpiryScan(RawScan::from(&ask))))
            }
            RequestCmd::RawScan(ask) => {
                (RequestKind::Scan, read(ask.context, &ask.cf, What::Scan(RawScan::from(&ask))))
            }
            RequestCmd::RawBatchScan(ask) => (
                RequestKind::BatchScan,
                read(ask.context, &ask.cf, What::BatchScan(RawScan::batch(&ask))),
            ),
            RequestCmd::RawPut(ask) => {
                let put = RawWrite::Put(RawPair { key: ask.key, value: ask.value, ttl: ask.ttl });
                (RequestKind::Put, write(ask.context, &ask.cf, put))
            }
            RequestCmd::RawBatchPut(ask) => (RequestKind::BatchPut, batch_put(ask)),
            RequestCmd::RawDelete(ask) => {
                (RequestKind::Delete, write(ask.context, &ask.cf, RawWrite::Delete(ask.key)))
            }
            RequestCmd::RawBatchDelete(ask) => (
                RequestKind::BatchDelete,
                write(ask.context, &ask.cf, RawWrite::BatchDelete(ask.keys)),
            ),
            RequestCmd::RawDeleteRange(ask) => {
                let range = RawWrite::DeleteRange(ask.start_key, ask.end_key);
                (RequestKind::DeleteRange, write(ask.context, &ask.cf, range))
            }
            RequestCmd::RawCas(ask) if ask.delete => {
                let expected = (!ask.previous_not_exist).then_some(ask.previous_value);
                let delete = RawWrite::CompareAndDelete(ask.key, expected);
                (RequestKind::CompareAndSwap, write(ask.context, &ask.cf, delete))
            }
            RequestCmd::RawCas(ask) => {
                let pair = RawPair { key: ask.key, value: ask.value, ttl: ask.ttl };
                let swap = RawWrite::CompareAndSwap(
                    pair,
                    (!ask.previous_not_exist).then_some(ask.previous_value),
                );
                (RequestKind::CompareAndSwap, write(ask.context, &ask.cf, swap))
            }
            RequestCmd::Increment(ask) => (
                RequestKind::Increment,
                write(ask.context, "", RawWrite::Increment(ask.key, ask.by)),
            ),
            RequestCmd::RawGetKeyTtl(ask) => {
                (RequestKind::Ttl, read(ask.context, &ask.cf, What::Ttl(ask.key)))
            }
            RequestCmd::RawChecksum(ask) => (RequestKind::Checksum, checksum(ask)),
            RequestCmd::Operation(ask) => {
                let id = OperationId {
                    client: ask.client,
                    sequence: ask.sequence,
                    ..Default::default()
                };
                (RequestKind::Operation, read(ask.context, "", What::Operation(id)))
            }
            RequestCmd::Watch(ask) => (RequestKind::Watch, watch(*ask)),
            RequestCmd::Once(ask) => {
                let OnceRequest { id, write } = *ask;
                let (kind, write) = Self::parse(write?.cmd?)?;
                (kind, write.and_then(|write| once(id.unwrap_or_default(), write)))
            }
            RequestCmd::Empty(_) | unsupported_command!() => return None,
            asked => return Some(transactional::parse(asked)),
        })
    }
}

fn read(context: Option<Context>, cf: &str, what: What) -> Result<ClientRequest, RequestFailure> {
    let context = admissible(context, cf)?;
    what.check().map_err(CommandError::from)?;
    Ok(ClientRequest::Read(ReadRequest::new(context, what)))
}

fn get_of_empty_key(context: Option<Context>, cf: &str) -> Result<ClientRequest, RequestFailure> {
    let read = ReadRequest::new(admissible(context, cf)?, What::Get(Bytes::new()));
    read.refused_by_leader(CommandError::from(OutOfBounds::EmptyKey).to_string())
}

fn write(
    context: Option<Context>,
    cf: &str,
    change: RawWrite,
) -> Result<ClientRequest, RequestFailure> {
    Ok(ClientRequest::Write(WriteRequest {
        context: admissible(context, cf)?,
        change,
        operation: None,
    }))
}

fn invalid(words: &str) -> Result<ClientRequest, RequestFailure> {
    Err(RequestFailure::Invalid(words.to_owned()))
}

fn batch_put(ask: RawBatchPutRequest) -> Result<ClientRequest, RequestFailure> {
    if ask.ttls.len() > 1 && ask.ttls.len() != ask.pairs.len() {
        return invalid("send one time to live for all pairs, or one for each");
    }
    // Older clients set only `ttl`.
    let ttls = ask.ttls.iter().copied().cycle().chain(std::iter::repeat(ask.ttl));
    let pairs = ask.pairs.into_iter().zip(ttls);
    let pairs = pairs.map(|(KvPair { key, value, .. }, ttl)| RawPair { key, value, ttl });
    write(ask.context, &ask.cf, RawWrite::BatchPut(pairs.collect()))
}

fn checksum(ask: RawChecksumRequest) -> Result<ClientRequest, RequestFailure> {
    if ask.algorithm != 0 {
        return invalid("the only supported checksum algorithm is Crc64_Xor (0)");
    }
    let ranges = ask.ranges.into_iter().map(|range| KeyRange::new(range.start_key, range.end_key));
    let is_v2 = ask.context.is_some_and(|context| context.api_version == keyspace::API_V2);
    read(ask.context, "", What::Checksum { ranges: ranges.collect(), is_v2 })
}

fn watch(ask: WatchRequest) -> Result<ClientRequest, RequestFailure> {
    let (context, cursor) = (ask.context.unwrap_or_default(), ask.cursor.unwrap_or_default());
    for bound in [&cursor.start, &cursor.end, &cursor.feed_start, &cursor.feed_end] {
        limits::check_bound(bound).map_err(CommandError::from)?;
    }
    if context.api_version != 0 {
        invalid("watches are supported only in API V1")
    } else if !cursor.end.is_empty() && cursor.start >= cursor.end {
        invalid("the end of the range is not above its start: nothing to watch")
    } else if cursor.revision == 0 {
        write(ask.context, "", RawWrite::Subscribe(Box::new(cursor)))
    } else {
        Ok(ClientRequest::Watch(Box::new(FeedPoll::new(context, cursor, ask.limit_bytes))))
    }
}

fn once(id: OperationId, mut request: ClientRequest) -> Result<ClientRequest, RequestFailure> {
    let ClientRequest::Write(write) = &mut request else {
        return invalid("only raw writes take an operation id");
    };
    // One extra byte distinguishes user-chosen names from generated client ids.
    if !(1..=MAX_OPERATION_NAME_BYTES + 1).contains(&id.client.len()) {
        return invalid("the client part of an operation id must have 1 to 256 bytes");
    }
    write.operation = Some(id);
    Ok(request)
}

/// Returns the context if its API version and column family are supported. `for_cas` is ignored,
/// because the log already orders every write with compare-and-swaps.
fn admissible(context: Option<Context>, cf: &str) -> Result<Context, RequestFailure> {
    let context = context.unwrap_or_default();
    keyspace::check_version(context.api_version)?;
    match cf {
        "" | "default" => Ok(route::resolve(context, context.api_version == keyspace::API_V2)),
        _ => Err(RequestFailure::Invalid(format!(
            "column family {cf:?} is not supported: use \"default\", or leave it empty"
        ))),
    }
}

/// A read operation and its arguments.
#[derive(Debug, Clone)]
pub(super) enum What {
    Get(Bytes),
    BatchGet(Vec<Bytes>),
    Scan(RawScan),
    ExpiryScan(RawScan),
    BatchScan(Vec<RawScan>),
    Ttl(Bytes),
    Checksum { ranges: Vec<KeyRange>, is_v2: bool },
    Operation(OperationId),
    Transactional(TxnRead),
    Locks(LockScan),
}

impl What {
    /// Checks the keys and bounds against the size limits.
    pub(super) fn check(&self) -> Result<(), OutOfBounds> {
        let check_scan = |scan: &RawScan| {
            limits::check_bound(&scan.start)?;
            limits::check_bound(&scan.end)
        };
        match self {
            What::Get(key) | What::Ttl(key) => limits::check_key(key),
            What::Checksum { ranges, .. } => ranges.iter().try_for_each(|range| {
                limits::check_bound(&range.start).and(limits::check_bound(&range.end))
            }),
            What::Operation(_) | What::Locks(_) => Ok(()),
            What::BatchGet(keys) => keys.iter().try_for_each(|key| limits::check_key(key)),
            What::Scan(scan) | What::ExpiryScan(scan) => check_scan(scan),
            What::BatchScan(scans) => scans.iter().try_for_each(check_scan),
            What::Transactional(read) => read.check(),
        }
    }

    pub(super) fn look(
        &self,
        reads: &ReadPath,
        pass: &AdmittedRead,
        effort: Effort,
    ) -> Result<RequestOutput, ReadError> {
        match self {
            What::Get(key) => reads.get(pass, key, effort).map(RequestOutput::Value),
            What::BatchGet(keys) => reads.batch_get(pass, keys, effort).map(RequestOutput::Pairs),
            What::Ttl(key) => reads.ttl(pass, key, effort).map(Into::into),
            What::Checksum { ranges, is_v2 } => {
                reads.checksum(pass, ranges, *is_v2).map(Into::into)
            }
            What::Operation(id) => reads.operation(pass, id).map(Into::into),
            What::Locks(scan) => reads.locks(pass, scan).map(Into::into),
            What::ExpiryScan(scan) => {
                reads.scan_with_expiry(pass, scan, effort).map(RequestOutput::Pairs)
            }
            What::Scan(scan) => reads.scan(pass, scan, effort).map(RequestOutput::Pairs),
            What::BatchScan(scans) => {
                reads.batch_scan(pass, scans, effort).map(RequestOutput::Pairs)
            }
            What::Transactional(read) => {
                reads.transactional(pass, read, effort).map(Box::new).map(RequestOutput::Wire)
            }
        }
    }

    pub(super) fn items(&self) -> u64 {
        match self {
            What::Get(_) | What::Ttl(_) => 1,
            What::Checksum { .. } | What::Operation(_) | What::Locks(_) => u64::MAX,
            What::BatchGet(keys) => keys.len() as u64,
            What::Scan(scan) | What::ExpiryScan(scan) => u64::from(scan.limit),
            What::BatchScan(scans) => scans.iter().map(|scan| u64::from(scan.limit.max(1))).sum(),
            What::Transactional(read) => read.items(),
        }
    }

    pub(super) fn scans(&self) -> bool {
        match self {
            What::Get(_) | What::BatchGet(_) | What::Ttl(_) => false,
            What::Scan(_)
            | What::ExpiryScan(_)
            | What::BatchScan(_)
            | What::Checksum { .. }
            | What::Locks(_)
            | What::Operation(_) => true,
            What::Transactional(read) => read.scans(),
        }
    }
}
