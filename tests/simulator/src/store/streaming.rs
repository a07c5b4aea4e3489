//! Streams some responses from an engine snapshot, as a store does with large ones. Writes, splits
//! and snapshots can fall between the pass that measures a response and the one that encodes it.

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_proto::wire::tikvpb::batch_commands_response::Response;
use quorate_store::core::execution::result::RequestOutput;
use quorate_store::core::request::{
    MAX_STREAMED_BYTES, Measurement, PagedRead, ReadStep, ResponseSize,
};
use quorate_store::core::{AdmittedRead, ReadError};

use super::StoreRole;
use super::reading::PendingRead;
use super::serving::ServingJob;
use crate::event_queue::MS;
use crate::process::role::Host;
use crate::random::StreamId;

/// The longest time for which a client leaves a response unread during the fault phase.
const SLOW_CLIENT: u64 = 100 * MS;

impl StoreRole {
    /// Reads the engine, or sometimes only takes the snapshot to stream the response from.
    pub(super) fn execute_or_snapshot(
        &self,
        pending: &mut PendingRead,
        admitted: &AdmittedRead,
        host: &mut Host<'_>,
    ) -> Result<RequestOutput, ReadError> {
        pending.paged = None;
        if pending.read.allow_paging() && host.cx.random_bool(StreamId::Services(host.node), 0.25) {
            pending.paged = Some(pending.read.paged(&self.reads, admitted)?);
            return Ok(RequestOutput::Done);
        }
        self.execute_read(&pending.read, admitted, host)
    }

    /// Makes the first pass.
    pub(super) fn measure(
        &mut self,
        read: Box<PendingRead>,
        paged: Box<PagedRead>,
        host: &mut Host<'_>,
    ) {
        match paged.measure(&self.reads, MAX_STREAMED_BYTES) {
            Measurement::Size(size) => {
                let longest = if host.cx.net.faulty { SLOW_CLIENT } else { MS };
                let after = host.cx.random_in(StreamId::Services(host.node), (0, longest));
                self.schedule_after(after, ServingJob::Encode(read, paged, size), host);
            }
            Measurement::Failed(result) => self.advance_read(read, ReadStep::Respond(result), host),
            Measurement::Tick(region, command) => {
                self.advance_read(read, ReadStep::Tick(region, command), host)
            }
        }
    }

    /// Makes the second pass, and responds with what a client decodes from the pages.
    pub(super) fn encode(
        &mut self,
        read: Box<PendingRead>,
        paged: &PagedRead,
        size: ResponseSize,
        host: &mut Host<'_>,
    ) {
        let mut message = Vec::new();
        encode_key(size.field, WireType::LengthDelimited, &mut message);
        encode_varint(size.bytes as u64, &mut message);
        let announced = message.len() + size.bytes;
        let encoded = paged.encode(&mut |page| {
            message.extend_from_slice(&page);
            true
        });
        if let Err(error) = encoded {
            return self.fail(read.caller, error.into(), host);
        }
        match Response::decode(message.as_slice()) {
            Ok(Response { cmd: Some(response) }) if message.len() == announced => {
                host.cx.count_client_event("streamed responses");
                self.advance_read(read, ReadStep::Respond(Ok(response.into())), host);
            }
            decoded => host
                .cx
                .checks
                .fail(|| format!("a response measured as {size:?} was streamed as {decoded:?}")),
        }
    }
}
