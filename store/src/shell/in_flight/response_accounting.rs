//! Classifies outgoing responses for metrics, and accounts for their memory.

use bytes::Bytes;
use quorate_proto::RegionId;
use quorate_proto::limits::{MAX_FRAME_BYTES, MAX_READ_BYTES, PAIR_OVERHEAD};
use quorate_proto::wire::kvrpcpb::{KeyError, KvPair, LockInfo};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::budget::{InFlight, MemoryPermit, ResponseQuota};
use crate::core::RegionError;
use crate::core::execution::result::{RequestFailure, RequestOutput, RequestResult};
use crate::core::request::{RequestKind, to_wire};
use crate::shell::process::metrics::RequestOutcome;

/// Minimum size of a response that counts against `limits.answer_bytes`, in bytes.
pub(crate) const MIN_CHARGED_BYTES: usize = 16 << 10;
/// The same for the response to a watch. It is lower, because one write can complete thousands of
/// polls at once.
const MIN_CHARGED_WATCH_BYTES: usize = 1 << 10;

/// Upper bound on the framing bytes of a message that holds a single response.
const ENVELOPE_BYTES: usize = 64;

/// Classifies a result for the request metrics.
pub(crate) fn outcome(response: &RequestResult) -> RequestOutcome {
    let region_error = match response {
        Ok(_) => return RequestOutcome::Ok,
        Err(RequestFailure::Invalid(_)) => return RequestOutcome::Invalid,
        Err(RequestFailure::Undetermined(_)) => return RequestOutcome::Undetermined,
        Err(RequestFailure::Engine(_)) => return RequestOutcome::Busy,
        Err(RequestFailure::Region(region_error)) => region_error,
    };
    match region_error {
        RegionError::StoreNotMatch { .. }
        | RegionError::RegionNotFound(_)
        | RegionError::MismatchPeer { .. }
        | RegionError::NotInitialized(_)
        | RegionError::EpochNotMatch { .. }
        | RegionError::KeyNotInRegion { .. }
        | RegionError::NotLeader { .. }
        | RegionError::DataIsNotReady { .. }
        | RegionError::OperationIdOutOfWindow { .. }
        | RegionError::NoOperationIds
        | RegionError::StaleCommand => RequestOutcome::Rerouted,
        RegionError::Busy(_)
        | RegionError::Overloaded { .. }
        | RegionError::Throttled { .. }
        | RegionError::DiskFull { .. }
        | RegionError::NoQuorum { .. }
        | RegionError::ReadNotReady(_)
        | RegionError::Reserved { .. }
        | RegionError::Merging(_) => RequestOutcome::Busy,
        RegionError::EntryTooLarge { .. }
        | RegionError::ResponseTooLarge { .. }
        | RegionError::EmptyKey
        | RegionError::TooManyItems { .. }
        | RegionError::BadSplit { .. }
        | RegionError::BadMerge { .. }
        | RegionError::BadPeers { .. } => RequestOutcome::Invalid,
    }
}

impl InFlight {
    /// Reserves memory for a response until the transport has sent it, or replaces the response by
    /// a busy error if it does not fit.
    ///
    /// A `BatchCommands` stream needs this only for responses that other threads produce. The
    /// stream produces its own responses only when the transport polls it for the next message, so
    /// those cannot accumulate.
    pub(crate) fn charge(&self, response: &mut RequestResult, quota: &ResponseQuota) {
        let bytes = memory_size(response);
        let is_watch = matches!(response, Ok(RequestOutput::Wire(it)) if matches!(**it, ResponseCmd::Watch(_)));
        let min_bytes = if is_watch { MIN_CHARGED_WATCH_BYTES } else { MIN_CHARGED_BYTES };
        if bytes < min_bytes {
            return;
        }
        match self.try_reserve(bytes, quota) {
            Some(reservation) => attach_reservation(response, reservation),
            None => {
                let message = "response buffer limit reached (limits.answer_bytes); retry later";
                *response = Err(RegionError::Busy(message).into());
            }
        }
    }
}

/// Ties `reservation` to the response's bytes, so that it is released when the response has been
/// sent or dropped. A response without keys or values needs no reservation.
pub(crate) fn attach_reservation(reply: &mut RequestResult, reservation: MemoryPermit) {
    let first = match reply {
        Ok(RequestOutput::Value(value)) => value.as_mut(),
        Ok(RequestOutput::Pairs(pairs)) => pairs.first_mut().map(|pair| &mut pair.key),
        Ok(RequestOutput::Wire(response)) => retained_field(response),
        Ok(RequestOutput::Done) | Err(_) => None,
    };
    if let Some(bytes) = first {
        hold_reservation(bytes, reservation);
    }
}

/// Ties `reservation` to one field of a response.
pub(crate) fn hold_reservation(field: &mut Bytes, reservation: MemoryPermit) {
    let data = std::mem::take(field);
    *field = Bytes::from_owner(HeldBytes { data, reservation: Some(reservation) });
}

/// Returns true for an atomic write whose condition was false. It returns a value of any size for a
/// small request. It changed nothing, so it can be rejected if response memory is short.
pub(crate) fn is_mismatch(result: &RequestResult) -> bool {
    let Ok(RequestOutput::Wire(response)) = result else { return false };
    matches!(&**response, ResponseCmd::Prewrite(it) if it.mismatch.is_some())
}

/// Returns a field of a read's response that stays alive until the response is encoded.
fn retained_field(response: &mut ResponseCmd) -> Option<&mut Bytes> {
    let pairs = match response {
        ResponseCmd::Get(reply) => return Some(&mut reply.value),
        ResponseCmd::Prewrite(reply) => return reply.mismatch.as_mut().map(|it| &mut it.value),
        ResponseCmd::RawCas(reply) => return Some(&mut reply.previous_value),
        ResponseCmd::Watch(reply) => {
            return reply.changes.first_mut().map(|change| &mut change.key);
        }
        ResponseCmd::ScanLock(reply) => return reply.locks.first_mut().map(|lock| &mut lock.key),
        ResponseCmd::BatchGet(reply) => &mut reply.pairs,
        ResponseCmd::Scan(reply) => &mut reply.pairs,
        _ => return None,
    };
    pairs.first_mut().map(|pair| &mut pair.key)
}

/// One field of a response, with the memory reservation for the whole response.
struct HeldBytes {
    data: Bytes,
    reservation: Option<MemoryPermit>,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        if let Some(reservation) = self.reservation.take() {
            reservation.transfer_to_frame();
        }
    }
}

impl AsRef<[u8]> for HeldBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Returns about how much memory a response takes, capped at `MAX_READ_BYTES`.
pub(crate) fn memory_size(response: &RequestResult) -> usize {
    response.as_ref().map_or(0, |output| size(output) + row_overhead(output)).min(MAX_READ_BYTES)
}

/// Returns the memory that the rows take besides their keys and values.
fn row_overhead(output: &RequestOutput) -> usize {
    let pairs = match output {
        RequestOutput::Pairs(pairs) => pairs,
        RequestOutput::Wire(response) => match &**response {
            ResponseCmd::BatchGet(reply) => &reply.pairs,
            ResponseCmd::Scan(reply) => &reply.pairs,
            ResponseCmd::ScanLock(reply) => return reply.locks.len() * size_of::<LockInfo>(),
            ResponseCmd::Watch(reply) => return size_of_val(&reply.changes[..]),
            _ => return 0,
        },
        RequestOutput::Value(_) | RequestOutput::Done => return 0,
    };
    let errors = pairs.iter().filter(|pair| pair.error.is_some()).count();
    pairs.len() * size_of::<KvPair>() + errors * size_of::<KeyError>()
}

/// Replaces a response that exceeds the transport's limit by an error. Sending it would end the
/// call, and with a batched stream all other requests on it. Reads stay within the limit by
/// themselves, and so does the response to every applied write; this catches the rest, such as
/// errors that quote a request.
pub(crate) fn within_limit(
    kind: RequestKind,
    region: RegionId,
    response: ResponseCmd,
) -> ResponseCmd {
    if response.encoded_len() <= MAX_FRAME_BYTES - ENVELOPE_BYTES {
        return response;
    }
    to_wire(kind, Err(RegionError::ResponseTooLarge { region, limit: MAX_READ_BYTES }.into()))
}

/// Returns the approximate size of the keys and values in a result, in bytes.
pub(crate) fn size(output: &RequestOutput) -> usize {
    match output {
        RequestOutput::Value(value) => value.as_ref().map_or(0, Bytes::len),
        RequestOutput::Pairs(pairs) => {
            pairs.iter().map(|pair| pair.key.len() + pair.value.len() + PAIR_OVERHEAD).sum()
        }
        RequestOutput::Wire(response) => response.encoded_len(),
        RequestOutput::Done => 0,
    }
}
