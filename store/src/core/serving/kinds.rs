//! The kinds of requests: what each is called, asks for, does, and gets as its answer on the wire.
//!
//! A new one begins with a line in [`RequestKind`] and one in `store/src/serve/service.rs`, its
//! gRPC method. What else it needs is in this file, and the compiler asks for it.

use bytes::Bytes;
use quorate_proto::RegionId;
use quorate_proto::limits::{self, OutOfBounds};
use quorate_proto::wire::errorpb;
use quorate_proto::wire::kvrpcpb::{
    Context, KeyError, KvPair, RawBatchDeleteResponse, RawBatchGetResponse, RawBatchPutResponse,
    RawBatchScanResponse, RawDeleteRangeResponse, RawDeleteResponse, RawGetResponse,
    RawPutResponse, RawScanResponse,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as Asked;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as Response;

use super::{
    ClientRequest, ReadRequest, RequestFailure, RequestOutput, RequestResult, WriteRequest,
    keyspace, transactional,
};
use crate::core::command::{self, CommandError, Stamp};
use crate::core::read::{AdmittedRead, Effort, RawScan, ReadError, ReadPath, TxnRead};
use crate::core::{Admitted, RegionError};

macro_rules! kinds {
    ($($kind:ident $name:literal $is_read:literal,)*) => {
        /// What a request asks for, as it is counted and answered.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum RequestKind {
            $(#[doc = $name] $kind,)*
        }

        impl RequestKind {
            /// All of them, each at the place of its number.
            pub const ALL: [RequestKind; [$($name),*].len()] = [$(RequestKind::$kind),*];

            /// Its name in metrics.
            pub const fn name(self) -> &'static str {
                match self { $(RequestKind::$kind => $name,)* }
            }

            /// True for what changes nothing.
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
}

impl ClientRequest {
    /// Takes apart what a client has sent. `None`: it asks for nothing, and keeps a stream alive.
    pub fn parse(asked: Asked) -> Option<(RequestKind, Result<Self, RequestFailure>)> {
        Some(match asked {
            Asked::RawGet(ask) => {
                (RequestKind::Get, read(ask.context, &ask.cf, What::Get(ask.key)))
            }
            Asked::RawBatchGet(ask) => {
                (RequestKind::BatchGet, read(ask.context, &ask.cf, What::BatchGet(ask.keys)))
            }
            Asked::RawScan(ask) => {
                (RequestKind::Scan, read(ask.context, &ask.cf, What::Scan(RawScan::from(&ask))))
            }
            Asked::RawBatchScan(ask) => (
                RequestKind::BatchScan,
                read(ask.context, &ask.cf, What::BatchScan(RawScan::batch(&ask))),
            ),
            Asked::RawPut(ask) => {
                let put = RawWrite::Put(ask.key, ask.value);
                (RequestKind::Put, write(ask.context, &ask.cf, ask.ttl, put))
            }
            Asked::RawBatchPut(ask) => {
                let pairs = ask.pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
                let ttl = ask.ttls.into_iter().fold(ask.ttl, u64::max);
                (RequestKind::BatchPut, write(ask.context, &ask.cf, ttl, RawWrite::BatchPut(pairs)))
            }
            Asked::RawDelete(ask) => {
                (RequestKind::Delete, write(ask.context, &ask.cf, 0, RawWrite::Delete(ask.key)))
            }
            Asked::RawBatchDelete(ask) => (
                RequestKind::BatchDelete,
                write(ask.context, &ask.cf, 0, RawWrite::BatchDelete(ask.keys)),
            ),
            Asked::RawDeleteRange(ask) => {
                let range = RawWrite::DeleteRange(ask.start_key, ask.end_key);
                (RequestKind::DeleteRange, write(ask.context, &ask.cf, 0, range))
            }
            Asked::Empty(_) => return None,
            asked => return Some(transactional::parse(asked)),
        })
    }
}

fn read(context: Option<Context>, cf: &str, what: What) -> Result<ClientRequest, RequestFailure> {
    let context = admissible(context, cf, 0)?;
    what.check().map_err(CommandError::from)?;
    Ok(ClientRequest::Read(ReadRequest::new(context, what)))
}

fn write(
    context: Option<Context>,
    cf: &str,
    ttl: u64,
    change: RawWrite,
) -> Result<ClientRequest, RequestFailure> {
    Ok(ClientRequest::Write(WriteRequest { context: admissible(context, cf, ttl)?, change }))
}

/// The context, if the column family and the time to live are something that we serve. `for_cas`
/// needs nothing from us: every write goes through the log, where a compare-and-set is in order
/// with it.
fn admissible(context: Option<Context>, cf: &str, ttl: u64) -> Result<Context, RequestFailure> {
    let context = context.unwrap_or_default();
    keyspace::check_version(context.api_version)?;
    Err(RequestFailure::Invalid(if !matches!(cf, "" | "default") {
        format!("column family {cf:?} is not served: use \"default\", or leave it empty")
    } else if ttl != 0 {
        "time to live is not served: send ttl 0".to_owned()
    } else {
        return Ok(context);
    }))
}

/// What to read.
#[derive(Debug, Clone)]
pub(super) enum What {
    Get(Bytes),
    BatchGet(Vec<Bytes>),
    Scan(RawScan),
    BatchScan(Vec<RawScan>),
    Transactional(TxnRead),
}

impl What {
    /// Whether it can be read at all.
    pub(super) fn check(&self) -> Result<(), OutOfBounds> {
        let check_scan = |scan: &RawScan| {
            limits::check_bound(&scan.start)?;
            limits::check_bound(&scan.end)
        };
        match self {
            What::Get(key) => limits::check_key(key),
            What::BatchGet(keys) => keys.iter().try_for_each(|key| limits::check_key(key)),
            What::Scan(scan) => check_scan(scan),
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
            What::Get(_) => 1,
            What::BatchGet(keys) => keys.len() as u64,
            What::Scan(scan) => u64::from(scan.limit),
            What::BatchScan(scans) => scans.iter().map(|scan| u64::from(scan.limit.max(1))).sum(),
            What::Transactional(read) => read.items(),
        }
    }

    pub(super) fn scans(&self) -> bool {
        match self {
            What::Get(_) | What::BatchGet(_) => false,
            What::Scan(_) | What::BatchScan(_) => true,
            What::Transactional(read) => read.scans(),
        }
    }
}

/// What to write.
#[derive(Debug)]
pub(super) enum RawWrite {
    Put(Bytes, Bytes),
    BatchPut(Vec<(Bytes, Bytes)>),
    Delete(Bytes),
    BatchDelete(Vec<Bytes>),
    DeleteRange(Bytes, Bytes),
}

impl RawWrite {
    /// The command for the log of the region, which must have all that it touches.
    pub(super) fn encode(&self, region: &Admitted, stamp: Stamp) -> Result<Bytes, RequestFailure> {
        let (command, inside): (Result<Bytes, CommandError>, Result<(), RegionError>) = match self {
            RawWrite::Put(key, value) => (command::put(stamp, key, value), region.check_key(key)),
            RawWrite::BatchPut(pairs) => {
                let keys = pairs.iter().map(|(key, _)| key.as_ref());
                (command::put_all(stamp, pairs), region.check_keys(keys))
            }
            RawWrite::Delete(key) => (command::delete(stamp, key), region.check_key(key)),
            RawWrite::BatchDelete(keys) => {
                let inside = region.check_keys(keys.iter().map(Bytes::as_ref));
                (command::delete_all(stamp, keys), inside)
            }
            RawWrite::DeleteRange(start, end) => {
                (command::delete_range(stamp, start, end), region.check_range(start, end))
            }
        };
        let command = command?;
        inside?;
        Ok(command)
    }
}

/// An answer in the words of the wire: a refusal travels as `region_error`, a request that we do not
/// take as the text `error`. The answers of reads of many keys have no such text: there, as TiKV does
/// it, the first pair carries the error.
pub fn to_wire(kind: RequestKind, answer: RequestResult) -> Response {
    let (mut value, mut not_found, mut pairs) = (Bytes::new(), false, Vec::new());
    let (mut region_error, mut error) = (None, String::new());
    match answer {
        Ok(RequestOutput::Done) => {}
        Ok(RequestOutput::Value(Some(found))) => value = found,
        Ok(RequestOutput::Value(None)) => not_found = true,
        Ok(RequestOutput::Pairs(found)) => pairs = found,
        Ok(RequestOutput::Wire(response)) => return *response,
        Err(RequestFailure::Region(refused)) => region_error = Some(Box::new(refused.to_wire())),
        Err(RequestFailure::Undetermined(region)) => {
            region_error = Some(Box::new(undetermined(region)))
        }
        Err(RequestFailure::Engine(_)) => {
            let busy = RegionError::Busy("the storage of this store failed");
            region_error = Some(Box::new(busy.to_wire()));
        }
        Err(RequestFailure::Invalid(reason)) => {
            let abort = KeyError { abort: reason.clone(), ..KeyError::default() };
            pairs.push(KvPair { error: Some(Box::new(abort)), ..KvPair::default() });
            error = reason;
        }
    }
    match kind {
        RequestKind::Get => {
            Response::RawGet(RawGetResponse { region_error, error, value, not_found })
        }
        RequestKind::BatchGet => Response::RawBatchGet(RawBatchGetResponse { region_error, pairs }),
        RequestKind::Scan => Response::RawScan(RawScanResponse { region_error, kvs: pairs }),
        RequestKind::BatchScan => {
            Response::RawBatchScan(RawBatchScanResponse { region_error, kvs: pairs })
        }
        RequestKind::Put => Response::RawPut(RawPutResponse { region_error, error }),
        RequestKind::BatchPut => Response::RawBatchPut(RawBatchPutResponse { region_error, error }),
        RequestKind::Delete => Response::RawDelete(RawDeleteResponse { region_error, error }),
        RequestKind::BatchDelete => {
            Response::RawBatchDelete(RawBatchDeleteResponse { region_error, error })
        }
        RequestKind::DeleteRange => {
            Response::RawDeleteRange(RawDeleteRangeResponse { region_error, error })
        }
        kind => transactional::refusal(kind, region_error, error),
    }
}

/// The region error that leaves open whether a write will be applied.
fn undetermined(region: RegionId) -> errorpb::Error {
    errorpb::Error {
        message: format!(
            "nobody can say whether this write to {region} will be applied: read the key before \
             you write it again"
        ),
        stale_command: Some(errorpb::StaleCommand {}),
        ..Default::default()
    }
}
