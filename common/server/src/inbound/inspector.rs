//! Follows the gRPC framing of a request, and checks each message against the limits.

use std::io::Write as _;
use std::sync::Arc;

use flate2::write::GzDecoder;
use quorate_budgets::Reservation;
use quorate_proto::access::Requirement;
use quorate_proto::footprint::{FootprintError, FootprintMeter, RequestType};
use quorate_proto::limits::{MAX_FRAME_BYTES, MAX_RECOVERY_BYTES, MAX_REQUEST_BYTES};
use tonic::Status;

use super::shares::MemoryShares;
use crate::listen::Caller;
use crate::security::require;

/// A message that takes more memory than this is *large*: it counts against its caller's share, and
/// needs a role even on an RPC that needs none, or on a stream that was opened before a revocation.
const LARGE_BYTES: usize = 64 << 10;
/// A message starts with a compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;

/// The limits of one message, in bytes.
#[derive(Clone, Copy)]
pub(super) struct MessageLimits {
    /// The encoded size, both before and after decompression.
    pub(super) encoded: usize,
    footprint: usize,
}

impl MessageLimits {
    fn of(path: &str) -> Self {
        let (encoded, footprint_mib) = match path.rsplit_once('/').unwrap_or_default() {
            // The Go client sends up to 128 requests at once, and each may be a full batch.
            ("/tikvpb.Tikv", _) => (MAX_REQUEST_BYTES, 192),
            ("/quorate.peer.Peer", _) => (2 * MAX_FRAME_BYTES, 192),
            ("/quorate.placement.Placement", "Heartbeat") => (MAX_FRAME_BYTES, 192),
            ("/quorate.placement.Placement" | "/quorate.ingest.Ingest", _) => (MAX_FRAME_BYTES, 32),
            ("/quorate.recovery.StoreRecovery" | "/quorate.recovery.PlacementRecovery", _) => {
                (MAX_RECOVERY_BYTES, 512)
            }
            _ => (4 << 20, 32),
        };
        Self { encoded, footprint: footprint_mib << 20 }
    }
}

/// Checks the request messages of one call.
pub(crate) struct Inspector {
    request: RequestType,
    pub(super) limits: MessageLimits,
    caller: Caller,
    shares: Option<Arc<MemoryShares>>,
    reservation: Option<Reservation>,
    message: PartialMessage,
}

struct PartialMessage {
    prefix: [u8; PREFIX_BYTES],
    /// Bytes so far, including the prefix.
    received: usize,
    /// The length in the prefix, or 0 until the prefix is complete.
    length: usize,
    gzip: Option<Box<GzDecoder<Vec<u8>>>>,
    decompressed: usize,
    meter: FootprintMeter,
    is_large: bool,
}

impl Inspector {
    /// Creates the inspector of a call to `path`. Without `shares`, the caller has no total limit.
    pub(crate) fn new(
        path: &str,
        request: RequestType,
        caller: Caller,
        shares: Option<Arc<MemoryShares>>,
    ) -> Self {
        let limits = MessageLimits::of(path);
        let message = PartialMessage::new(request, limits);
        Self { request, limits, caller, shares, reservation: None, message }
    }

    /// Inspects the next bytes. If a large message ends in them, stops there and returns the offset.
    pub(super) fn inspect(&mut self, data: &[u8]) -> Result<Option<usize>, Status> {
        let mut offset = 0;
        while offset < data.len() {
            offset += self.message.read(&data[offset..], self.limits)?;
            self.account()?;
            if self.message.missing() == 0 {
                let was_large = self.message.is_large;
                self.message = PartialMessage::new(self.request, self.limits);
                if was_large {
                    return Ok(Some(offset));
                }
            }
        }
        Ok(None)
    }

    /// Releases the memory of a stream's last message. A unary call keeps it until its response.
    pub(super) fn on_message_consumed(&mut self) {
        if self.request.is_stream {
            self.reservation = None;
        }
    }

    fn account(&mut self) -> Result<(), Status> {
        // tonic allocates the whole length as soon as it has read the prefix.
        let bytes = self.message.length + self.message.decompressed + self.message.meter.total();
        if bytes <= LARGE_BYTES {
            return Ok(());
        }
        if !std::mem::replace(&mut self.message.is_large, true) {
            require(&self.caller, Requirement::AnyRole)?;
        }
        let Some(shares) = &self.shares else { return Ok(()) };
        let reservation = self.reservation.get_or_insert_with(|| shares.reservation(&self.caller));
        // Release a refused call's memory at once, so that the caller's other calls can complete.
        shares.grow(reservation, bytes).inspect_err(|_| self.reservation = None)
    }
}

impl PartialMessage {
    fn new(request: RequestType, limits: MessageLimits) -> Self {
        let (prefix, received, length, gzip, decompressed, is_large) = Default::default();
        let meter = FootprintMeter::new(request, limits.footprint);
        Self { prefix, received, length, gzip, decompressed, meter, is_large }
    }

    fn missing(&self) -> usize {
        PREFIX_BYTES + self.length - self.received
    }

    /// Reads a part of `data`, and returns its length, which is at least 1.
    fn read(&mut self, data: &[u8], limits: MessageLimits) -> Result<usize, Status> {
        let missing = self.missing();
        let mut data = &data[..missing.min(data.len())];
        let too_long = || format!("the message is over the limit of {} bytes", limits.encoded);
        if self.received < PREFIX_BYTES {
            self.prefix[self.received..][..data.len()].copy_from_slice(data);
            if data.len() == missing {
                let [is_compressed, length @ ..] = self.prefix;
                self.length = u32::from_be_bytes(length) as usize;
                self.gzip = (is_compressed == 1).then(|| Box::new(GzDecoder::new(Vec::new())));
            }
            if self.length > limits.encoded {
                return Err(Status::out_of_range(too_long()));
            }
        } else if let Some(gzip) = &mut self.gzip {
            let invalid = || Status::internal("the message is not valid gzip");
            // One `write` yields a few tens of KiB at most.
            data = &data[..gzip.write(data).ok().filter(|read| *read > 0).ok_or_else(invalid)?];
            if data.len() == missing {
                gzip.try_finish().map_err(|_| invalid())?;
            }
            self.decompressed += gzip.get_ref().len();
            if self.decompressed > limits.encoded {
                return Err(Status::resource_exhausted(too_long() + " when decompressed"));
            }
            self.meter.feed(gzip.get_ref()).map_err(refusal)?;
            gzip.get_mut().clear();
        } else {
            self.meter.feed(data).map_err(refusal)?;
        }
        self.received += data.len();
        Ok(data.len())
    }
}

fn refusal(error: FootprintError) -> Status {
    match error {
        FootprintError::TooLarge(limit) => Status::out_of_range(format!(
            "the message has too many items, which would take over {} MiB when decoded: send fewer \
             at once",
            limit >> 20
        )),
        // gRPC specifies this code for a request that cannot be parsed.
        FootprintError::Malformed => {
            Status::internal("failed to decode Protobuf message: malformed or nested too deeply")
        }
    }
}
