//! Exactly once: the ids under which raw writes are sent again until they are answered.
//!
//! Regions remember the ids that they have applied (`docs/adr/0046`). Each id also says which earlier ones its
//! client has done with, so that those can be forgotten. Where the cluster is too old for ids, a write goes
//! without one, and only once.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::wire::{
    raw::OperationId,
    tikvpb::{
        OnceRequest,
        batch_commands_request::{Request, request::Cmd as Command},
    },
};

/// A write that hangs makes regions remember all later ones. After so many it is given up.
const WINDOW: u64 = 500_000;
/// How long ids are left out once a store did not know them.
const WITHOUT_IDS: Duration = Duration::from_secs(1);

/// Numbers the writes of one client. A plain value.
#[derive(Debug)]
pub struct WriteSession {
    client: Bytes,
    last: u64,
    open: BTreeSet<u64>,
}

impl WriteSession {
    /// `random` tells it from all other clients.
    pub fn new(random: u64) -> Self {
        let client = [&b"c"[..], &random.to_be_bytes()].concat().into();
        Self { client, last: 0, open: BTreeSet::new() }
    }

    /// The id of a write that begins at that time of placement's.
    pub fn begin(&mut self, issued_ms: u64) -> OperationId {
        self.last += 1;
        let sequence = self.last;
        self.open.insert(sequence);
        let acked_below =
            self.open.range(sequence.saturating_sub(WINDOW)..).next().map_or(sequence, |it| *it);
        OperationId {
            client: self.client.clone(),
            sequence,
            issued_ms,
            acked_below,
            fingerprint: 0,
        }
    }

    /// It is answered, or given up.
    pub fn end(&mut self, id: &OperationId) {
        self.open.remove(&id.sequence);
    }
}

/// The id of the operation that a user has named so.
pub fn named(name: &str, fingerprint: u64) -> OperationId {
    OperationId { client: format!("n{name}").into(), fingerprint, ..OperationId::default() }
}

/// A write under an id.
pub fn wrap(id: &OperationId, write: Command) -> Command {
    let write = Some(Box::new(Request { cmd: Some(write) }));
    Command::Once(Box::new(OnceRequest { id: Some(id.clone()), write }))
}

/// Where a client's writes get their ids.
pub(crate) struct Tickets {
    session: Mutex<WriteSession>,
    origin: Instant,
    /// Placement's time at `origin`: the wall clock's, until a region says that it is off.
    origin_ms: AtomicU64,
    /// Milliseconds since `origin` until which writes go without ids.
    without_until_ms: AtomicU64,
}

/// The id of a write under way.
pub(crate) struct WriteTicket {
    pub(crate) id: OperationId,
    tickets: Arc<Tickets>,
}

impl Tickets {
    pub(crate) fn new() -> Self {
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            session: Mutex::new(WriteSession::new(rand::random())),
            origin: Instant::now(),
            origin_ms: AtomicU64::new(wall.as_millis() as u64),
            without_until_ms: AtomicU64::new(0),
        }
    }

    fn elapsed_ms(&self) -> u64 {
        self.origin.elapsed().as_millis() as u64
    }

    /// `None` while the cluster is thought to know no ids, unless the operation has a name.
    pub(crate) fn issue(self: &Arc<Self>, name: Option<&OperationId>) -> Option<WriteTicket> {
        let elapsed_ms = self.elapsed_ms();
        let issued_ms = self.origin_ms.load(Relaxed).wrapping_add(elapsed_ms);
        let id = match name {
            Some(name) => OperationId { issued_ms, ..name.clone() },
            None if elapsed_ms < self.without_until_ms.load(Relaxed) => return None,
            None => self.session.lock().begin(issued_ms),
        };
        Some(WriteTicket { id, tickets: Arc::clone(self) })
    }

    pub(crate) fn set_time(&self, time_ms: u64) {
        self.origin_ms.store(time_ms.wrapping_sub(self.elapsed_ms()), Relaxed);
    }

    pub(crate) fn suspend(&self) {
        self.without_until_ms.store(self.elapsed_ms() + WITHOUT_IDS.as_millis() as u64, Relaxed);
    }
}

impl Drop for WriteTicket {
    fn drop(&mut self) {
        self.tickets.session.lock().end(&self.id);
    }
}
