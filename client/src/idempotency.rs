//! Operation ids, the idempotency keys that let raw writes be retried and applied exactly once.
//!
//! Regions deduplicate writes by the ids that they have applied
//! (`docs/design/feeds.md#the-journal`). Each id also acknowledges the client's earlier completed
//! writes, so that regions can discard their records. If a store cannot check an id's age, a write
//! is sent without one and at most once. This is not a stable API.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::wire::raw::OperationId;
use quorate_proto::wire::tikvpb::OnceRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use crate::transport::io::Io;

/// Number of later writes after which an unfinished write is treated as acknowledged. Without this
/// limit, a stuck write would force regions to keep the ids of all later writes.
const WINDOW: u64 = 500_000;
/// How long writes omit ids after a store has reported that it cannot check them.
const SUSPEND_DURATION: Duration = Duration::from_secs(1);

/// Assigns sequence numbers to the writes of one client. It does no IO.
#[derive(Debug)]
pub struct WriteSession {
    client: Bytes,
    last_sequence: u64,
    in_flight: BTreeSet<u64>,
}

impl WriteSession {
    /// Creates a session. `random` must be unique among all clients.
    pub fn new(random: u64) -> Self {
        let client = [&b"c"[..], &random.to_be_bytes()].concat().into();
        Self { client, last_sequence: 0, in_flight: BTreeSet::new() }
    }

    /// Returns the id for a new write. `issued_ms` is the current time by placement's clock.
    pub fn begin(&mut self, issued_ms: u64) -> OperationId {
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        self.in_flight.insert(sequence);
        let acked_below = self
            .in_flight
            .range(sequence.saturating_sub(WINDOW)..)
            .next()
            .map_or(sequence, |it| *it);
        OperationId {
            client: self.client.clone(),
            sequence,
            issued_ms,
            acked_below,
            fingerprint: 0,
        }
    }

    /// Marks a write as completed or abandoned.
    pub fn end(&mut self, id: &OperationId) {
        self.in_flight.remove(&id.sequence);
    }
}

/// Returns the id of the operation with a user-chosen name. `fingerprint` is a checksum of the
/// write, by which a region detects that the name is reused for a different write.
pub fn named(name: &str, fingerprint: u64) -> OperationId {
    OperationId { client: format!("n{name}").into(), fingerprint, ..OperationId::default() }
}

/// Wraps a write request with its operation id.
pub fn wrap(id: &OperationId, write: RequestCmd) -> RequestCmd {
    let write = Some(Box::new(Request { cmd: Some(write) }));
    RequestCmd::Once(Box::new(OnceRequest { id: Some(id.clone()), write }))
}

/// Issues the operation ids of one client.
pub(crate) struct OperationIdIssuer {
    session: Mutex<WriteSession>,
    origin: Instant,
    /// Placement's time at `origin`. It is the local wall clock until a region reports clock skew.
    origin_ms: AtomicU64,
    /// Writes omit ids until this many milliseconds after `origin`.
    suspended_until_ms: AtomicU64,
}

/// The id of a write in flight. Dropping it marks the write as completed.
pub(crate) struct OperationIdGuard {
    pub(crate) id: OperationId,
    issuer: Arc<OperationIdIssuer>,
}

impl OperationIdIssuer {
    pub(crate) fn new(io: &Io) -> Self {
        Self {
            session: Mutex::new(WriteSession::new(io.random())),
            origin: io.now(),
            origin_ms: AtomicU64::new(io.wall_ms()),
            suspended_until_ms: AtomicU64::new(0),
        }
    }

    fn elapsed_ms(&self, now: Instant) -> u64 {
        (now - self.origin).as_millis() as u64
    }

    /// Issues an id. `name` is the id of a user-named operation (see [`named`]). Without one,
    /// returns `None` while [`Self::suspend`] is in effect.
    pub(crate) fn issue(
        self: &Arc<Self>,
        name: Option<&OperationId>,
        now: Instant,
    ) -> Option<OperationIdGuard> {
        let elapsed_ms = self.elapsed_ms(now);
        let issued_ms = self.origin_ms.load(Relaxed).wrapping_add(elapsed_ms);
        let id = match name {
            Some(name) => OperationId { issued_ms, ..name.clone() },
            None if elapsed_ms < self.suspended_until_ms.load(Relaxed) => return None,
            None => self.session.lock().begin(issued_ms),
        };
        Some(OperationIdGuard { id, issuer: Arc::clone(self) })
    }

    /// Corrects the issue time of later ids, given placement's current time.
    pub(crate) fn set_time(&self, time_ms: u64, now: Instant) {
        self.origin_ms.store(time_ms.wrapping_sub(self.elapsed_ms(now)), Relaxed);
    }

    /// Makes unnamed writes omit their ids for [`SUSPEND_DURATION`].
    pub(crate) fn suspend(&self, now: Instant) {
        self.suspended_until_ms
            .store(self.elapsed_ms(now) + SUSPEND_DURATION.as_millis() as u64, Relaxed);
    }
}

impl Drop for OperationIdGuard {
    fn drop(&mut self) {
        self.issuer.session.lock().end(&self.id);
    }
}
