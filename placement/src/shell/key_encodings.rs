//! Tracks the key encoding that each connection uses, and corrects it when a store reports that a
//! connection belongs to a raw client.
//!
//! The state of a connection is one integer, `flags` in its [`Caller`]: three flag bits, with the
//! connection number above them. A connection gets a number when it first receives a region whose
//! boundaries are rounded to valid memcomparable keys. The number is sent in the *route tag* (the
//! high bits of the region id), so that a store can report the connection. None of this is
//! replicated, and losing it costs a client one retry.
//! [`key_lookup`](crate::core::driver::requests::key_lookup) makes the decisions.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_proto::route::MAX_CONNECTION;
use quorate_proto::wire::placement::routes_server::Routes;
use quorate_proto::wire::placement::{RawClientReport, RawClientReportResponse};
use quorate_server::listen::Caller;
use tonic::{Request, Response};

use super::GrpcResult;
use super::context::ServiceContext;
use crate::core::driver::requests::key_lookup::{EncodingHints, KeyEncoding};

const RAW: u32 = 1;
const MEMCOMPARABLE: u32 = 1 << 1;
const DECODES: u32 = 1 << 2;
const FLAG_BITS: u32 = 3;

/// Returns true if the request comes from Quorate's own SDK.
pub(super) fn is_sdk<R>(request: &Request<R>) -> bool {
    let agent = request.metadata().get("user-agent");
    agent.is_some_and(|agent| quorate_proto::is_sdk_user_agent(agent.as_bytes()))
}

/// Returns the key encoding for the response to a lookup of `keys`, and records what they reveal
/// about the connection. Every call that returns regions to a client gets its encoding here.
pub(super) fn key_encoding<'k, R>(
    context: &ServiceContext,
    request: &Request<R>,
    keys: impl IntoIterator<Item = &'k [u8]>,
) -> KeyEncoding {
    if is_sdk(request) {
        // The SDK rounds region boundaries itself.
        return KeyEncoding::Plain;
    }
    let encoding_state = request.extensions().get::<Caller>().map(|caller| &caller.flags);
    let state = encoding_state.map_or(0, |encoding_state| encoding_state.load(Relaxed));
    let hints = EncodingHints {
        raw: state & RAW != 0,
        memcomparable: state & MEMCOMPARABLE != 0,
        decodes_boundaries: state & DECODES != 0,
        connection: state >> FLAG_BITS,
    };
    let mut encoding =
        keys.into_iter().fold(KeyEncoding::Guessed(hints), KeyEncoding::with_evidence);
    let Some(encoding_state) = encoding_state else { return encoding };
    let flags = match &mut encoding {
        KeyEncoding::Plain => RAW,
        KeyEncoding::Guessed(hints) => {
            if hints.connection == 0 && hints.needs_rounding() {
                hints.connection = context.connections.number(encoding_state);
            }
            (u32::from(hints.raw) * RAW) | (u32::from(hints.memcomparable) * MEMCOMPARABLE)
        }
    };
    encoding_state.fetch_or(flags, Relaxed);
    encoding
}

/// Records that the connection has requested a timestamp or a keyspace. Raw API V1 clients do
/// neither, so the connection has a client that decodes region boundaries as memcomparable keys.
pub(super) fn mark_as_decoding_client(caller: &Caller) {
    caller.flags.fetch_or(DECODES, Relaxed);
}

/// The connections that have a number. Bounded by the connection limit.
pub(crate) struct NumberedConnections(Mutex<ConnectionTable>);

struct ConnectionTable {
    last: u32,
    states: HashMap<u32, Weak<AtomicU32>>,
}

impl Default for NumberedConnections {
    fn default() -> Self {
        // Start at a random number, so that route tags from a former leader are unlikely to match
        // this leader's connections.
        let last = rand::random_range(0..MAX_CONNECTION);
        Self(Mutex::new(ConnectionTable { last, states: HashMap::new() }))
    }
}

impl NumberedConnections {
    /// Returns the number of a connection, assigning one if needed; 0 if none is free.
    fn number(&self, encoding_state: &Arc<AtomicU32>) -> u32 {
        let ConnectionTable { last, states } = &mut *self.0.lock();
        let known = encoding_state.load(Relaxed) >> FLAG_BITS;
        if known != 0 {
            return known;
        }
        if states.len() == states.capacity() {
            states.retain(|_, encoding_state| encoding_state.strong_count() > 0);
        }
        let mut candidates = (*last + 1..=MAX_CONNECTION).chain(1..=*last);
        let is_free = |number: &u32| states.get(number).is_none_or(|it| it.strong_count() == 0);
        let Some(number) = candidates.find(is_free) else { return 0 };
        *last = number;
        states.insert(number, Arc::downgrade(encoding_state));
        encoding_state.fetch_or(number << FLAG_BITS, Relaxed);
        number
    }
}

/// Implements the `Routes` gRPC service, to which stores report raw clients.
pub(crate) struct RoutesService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Routes for RoutesService {
    async fn report_raw_client(
        &self,
        request: Request<RawClientReport>,
    ) -> GrpcResult<RawClientReportResponse> {
        self.0.check_leader()?;
        let table = self.0.connections.0.lock();
        if let Some(encoding_state) =
            table.states.get(&request.get_ref().connection).and_then(Weak::upgrade)
        {
            encoding_state.fetch_or(RAW, Relaxed);
        }
        Ok(Response::new(RawClientReportResponse {}))
    }
}
