//! Converts request results to wire responses.

use bytes::Bytes;
use quorate_proto::RegionId;
use quorate_proto::wire::errorpb;
use quorate_proto::wire::kvrpcpb::{
    KeyError, KvPair, RawBatchDeleteResponse, RawBatchGetResponse, RawBatchPutResponse,
    RawBatchScanResponse, RawCasResponse, RawChecksumResponse, RawDeleteRangeResponse,
    RawDeleteResponse, RawGetKeyTtlResponse, RawGetResponse, RawPutResponse, RawScanResponse,
};
use quorate_proto::wire::raw::{IncrementResponse, OperationResponse, WatchResponse};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::{RequestKind, txn_parse};
use crate::core::execution::result::{RequestFailure, RequestOutput, RequestResult};
use crate::core::format::region_error::RegionError;
use crate::core::replica::apply::WriteOutput;

impl WriteOutput {
    /// Converts the output to the request's result.
    ///
    /// # Errors
    /// The output is [`WriteOutput::Failed`].
    pub fn result(self) -> RequestResult {
        let response = match self {
            Self::Compared { swapped, found } => ResponseCmd::RawCas(Box::new(RawCasResponse {
                succeed: swapped,
                previous_not_exist: found.is_none(),
                previous_value: found.unwrap_or_default(),
                ..Default::default()
            })),
            Self::Sum(value) => {
                ResponseCmd::Increment(IncrementResponse { value, ..Default::default() })
            }
            Self::Subscribed(next) => {
                ResponseCmd::Watch(Box::new(WatchResponse { next, ..Default::default() }))
            }
            Self::Failed(message) => return Err(RequestFailure::Invalid(message.to_owned())),
        };
        Ok(response.into())
    }
}

/// Converts a result to its response. A retryable failure is sent as `region_error`. An invalid
/// request is reported in the response's error field, or in its first pair if it has no such field.
/// If some client ignores that field, the response also has a non-retryable region error (see
/// `final_error`).
pub fn to_wire(kind: RequestKind, result: RequestResult) -> ResponseCmd {
    let (mut value, mut not_found, mut pairs) = (Bytes::new(), false, Vec::new());
    let (mut region_error, mut error) = (None, String::new());
    match result {
        Ok(RequestOutput::Done) => {}
        Ok(RequestOutput::Value(Some(found))) => value = found,
        Ok(RequestOutput::Value(None)) => not_found = true,
        Ok(RequestOutput::Pairs(found)) => pairs = found,
        Ok(RequestOutput::Wire(response)) => return *response,
        Err(RequestFailure::Region(refusal)) => region_error = Some(Box::new(refusal.to_wire())),
        Err(RequestFailure::Undetermined(region)) => {
            region_error = Some(Box::new(undetermined(region)))
        }
        Err(RequestFailure::Engine(_)) => {
            let busy = RegionError::Busy("the storage of this store failed");
            region_error = Some(Box::new(busy.to_wire()));
        }
        Err(RequestFailure::Invalid(reason)) => {
            region_error = is_error_ignored(kind).then(|| final_error(reason.clone()));
            let abort = KeyError { abort: reason.clone(), ..KeyError::default() };
            pairs.push(KvPair { error: Some(Box::new(abort)), ..KvPair::default() });
            error = reason;
        }
    }
    macro_rules! failed {
        ($response:ident) => {
            $response { region_error, error, ..Default::default() }
        };
    }
    match kind {
        RequestKind::Get => {
            ResponseCmd::RawGet(RawGetResponse { region_error, error, value, not_found })
        }
        RequestKind::BatchGet => {
            ResponseCmd::RawBatchGet(RawBatchGetResponse { region_error, pairs })
        }
        RequestKind::Scan => ResponseCmd::RawScan(RawScanResponse { region_error, kvs: pairs }),
        RequestKind::BatchScan => {
            ResponseCmd::RawBatchScan(RawBatchScanResponse { region_error, kvs: pairs })
        }
        RequestKind::Put => ResponseCmd::RawPut(RawPutResponse { region_error, error }),
        RequestKind::BatchPut => {
            ResponseCmd::RawBatchPut(RawBatchPutResponse { region_error, error })
        }
        RequestKind::Delete => ResponseCmd::RawDelete(RawDeleteResponse { region_error, error }),
        RequestKind::BatchDelete => {
            ResponseCmd::RawBatchDelete(RawBatchDeleteResponse { region_error, error })
        }
        RequestKind::DeleteRange => {
            ResponseCmd::RawDeleteRange(RawDeleteRangeResponse { region_error, error })
        }
        RequestKind::CompareAndSwap => ResponseCmd::RawCas(Box::new(failed!(RawCasResponse))),
        RequestKind::Ttl => ResponseCmd::RawGetKeyTtl(failed!(RawGetKeyTtlResponse)),
        RequestKind::Checksum => ResponseCmd::RawChecksum(failed!(RawChecksumResponse)),
        RequestKind::Increment => ResponseCmd::Increment(failed!(IncrementResponse)),
        RequestKind::Operation => ResponseCmd::Operation(failed!(OperationResponse)),
        RequestKind::Watch => ResponseCmd::Watch(Box::new(failed!(WatchResponse))),
        kind => txn_parse::error_response(kind, region_error, error),
    }
}

/// Returns true if some TiKV client ignores the error field in a response of this kind, and treats
/// the response as a success.
///
/// The Go and Java clients never read `KvPair.error` of a raw read. The Go client also ignores the
/// error of a checksum, and treats a `CheckSecondaryLocks` response without locks as proof that the
/// transaction was rolled back.
fn is_error_ignored(kind: RequestKind) -> bool {
    matches!(
        kind,
        RequestKind::BatchGet
            | RequestKind::Scan
            | RequestKind::BatchScan
            | RequestKind::Checksum
            | RequestKind::CheckSecondaryLocks
    )
}

/// Returns the only region error that every client reports to its caller without a retry
/// (`docs/design/routing.md#refusals`).
pub(super) fn final_error(message: String) -> Box<errorpb::Error> {
    let raft_entry_too_large = Some(errorpb::RaftEntryTooLarge::default());
    Box::new(errorpb::Error { message, raft_entry_too_large, ..Default::default() })
}

/// Returns the region error for a write whose outcome is unknown. Clients that predate
/// `undetermined_result` see `stale_command`.
fn undetermined(region: RegionId) -> errorpb::Error {
    let message = format!(
        "outcome unknown: this write to {region} may still be applied; read the key before you \
         write it again"
    );
    errorpb::Error {
        undetermined_result: Some(errorpb::UndeterminedResult { message: message.clone() }),
        message,
        stale_command: Some(errorpb::StaleCommand {}),
        ..Default::default()
    }
}
