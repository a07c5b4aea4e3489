//! Detects a process that runs on an older (*stale*) copy of its data directory. Each process acts
//! as a *witness*: it records how far the others have progressed, and rejects one that has gone
//! backwards. The comparison is in [`crate::host::run_history`].
//!
//! A process sends its *run history* (the list of its starts on this directory) when it opens a
//! stream to a peer, and the number of its latest fsync (*sync number*) with each heartbeat. A run
//! and a sync number form a *point*. A witness accepts no messages from a stale peer. That peer
//! durably marks its directory, stops, and refuses to start again. Stores also send their history
//! and sync number to every placement member, in an [`ObserveRequest`].

use std::fmt::Display;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_engine::{Cf, Direction, Engine, EngineError, WriteBatch, remove_durably};
use quorate_proto::wire::placement::ObserveRequest;
use quorate_proto::{KeyRange, NodeId};
use quorate_server::listen::Caller;
use tokio::sync::watch;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Status};

use super::clock;
use crate::group::skip_lost_terms;
use crate::host::run_history::{Observations, RunHistory, RunPoint, Verdict};

/// Keys in [`Cf::Meta`]: this directory's history, the reason why it is stale, and the last
/// [`RunPoint`] observed for each peer and (on a placement member) each store.
const HISTORY: &[u8] = b"history";
const STALE: &[u8] = b"stale";
const PEER_PREFIX: &[u8] = b"witness/";
const STORE_PREFIX: &[u8] = b"witness-store/";
/// The key in [`Cf::Meta`] that marks a stale directory as accepted. It holds the time, and is
/// deleted once placement has recorded the acceptance. Releases before 0.1.6 left the value empty,
/// and their placement members never deleted it.
pub const ACCEPTED_STALE_KEY: &[u8] = b"stale-accepted";
/// Creating this file in a stale data directory lets the process use the directory anyway.
pub const ACCEPT_FILE: &str = "ACCEPT_STALE";
const HISTORY_METADATA_KEY: &str = "quorate-runs-bin";
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Refuses a data directory that a peer has found to be stale, unless it contains `ACCEPT_STALE`.
///
/// # Errors
/// The directory is stale, or the engine failed.
pub fn refuse_stale(engine: &dyn Engine, directory: &Path) -> Result<(), EngineError> {
    let accept = directory.join(ACCEPT_FILE);
    if accept.exists() {
        accept_copy(engine, clock::wall_ms())?;
        tracing::warn!("accepted a stale data directory; acknowledged writes may be lost");
        // If the file came back after a power cut, it would also accept the next older copy.
        remove_durably(&accept).map_err(|error| EngineError::Fatal {
            during: format!("removing {}", accept.display()),
            reason: error.to_string(),
        })?;
    }
    let reason = engine.get(Cf::Meta, STALE)?;
    let reason = reason.map(|reason| String::from_utf8_lossy(&reason).into_owned());
    reason.map_or(Ok(()), |reason| Err(EngineError::OlderCopy { reason }))
}

/// Durably prepares an older copy for use, at the Unix time `wall_ms`. No group may be running.
///
/// # Errors
/// The engine failed.
pub fn accept_copy(engine: &dyn Engine, wall_ms: u64) -> Result<(), EngineError> {
    let (mut history, mut batch) = (load_history(engine)?, WriteBatch::new());
    // Restart the run numbers (`generation`) at the current time in milliseconds, which is
    // above any run number that a peer has seen.
    history.forget_before(wall_ms);
    batch.put(Cf::Meta, HISTORY, history.encode());
    skip_lost_terms(engine, wall_ms, &mut batch)?;
    batch.delete(Cf::Meta, STALE);
    batch.put(Cf::Meta, ACCEPTED_STALE_KEY, wall_ms.to_be_bytes().to_vec());
    engine.write_synced(batch)
}

/// Returns the history that a node started with this `incarnation` (an id that is unique to each
/// start) will have, so that witnesses can check it beforehand. Writes nothing.
///
/// # Errors
/// The engine failed.
pub fn next_history(engine: &dyn Engine, incarnation: u64) -> Result<Bytes, EngineError> {
    Ok(with_new_run(engine, incarnation)?.encode())
}

/// Durably marks the directory as stale after the witness `by` rejected it with `refusal`. Returns
/// the error with which the process must stop.
pub async fn mark_stale(
    engine: Arc<dyn Engine>,
    by: impl Display,
    refusal: &Status,
) -> EngineError {
    let reason =
        format!("it is an older copy that lacks {}, which {by} has seen", refusal.message());
    let mut batch = WriteBatch::new();
    batch.put(Cf::Meta, STALE, reason.clone());
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || engine.write_synced(batch)).await {
        tracing::error!(%error, "cannot record that the data directory is stale");
    }
    EngineError::OlderCopy { reason }
}

/// The channel for a fatal error, which stops the process.
type FailureSender = watch::Sender<Option<Arc<EngineError>>>;

/// Holds this process's run history, and the latest `RunPoint` observed for each other process.
pub struct Witness {
    engine: Weak<dyn Engine>,
    failure: Weak<FailureSender>,
    history: RunHistory,
    peers: Mutex<Observations>,
    /// The points observed for stores; empty on a store. Separate from `peers`, because placement
    /// members and stores are numbered independently.
    stores: Mutex<Observations>,
}

impl Witness {
    /// Durably appends a new run to the history, and loads the saved observations.
    pub(super) fn open(
        engine: &Arc<dyn Engine>,
        incarnation: u64,
        failure: Weak<FailureSender>,
    ) -> Result<Self, EngineError> {
        let (history, mut batch) = (with_new_run(engine.as_ref(), incarnation)?, WriteBatch::new());
        batch.put(Cf::Meta, HISTORY, history.encode());
        engine.write_synced(batch)?;
        let peers = Mutex::new(load_observations(engine.as_ref(), PEER_PREFIX)?);
        let stores = Mutex::new(load_observations(engine.as_ref(), STORE_PREFIX)?);
        Ok(Self { engine: Arc::downgrade(engine), failure, history, peers, stores })
    }

    /// Returns this process's encoded run history, for [`ObserveRequest::history`].
    pub fn history(&self) -> Bytes {
        self.history.encode()
    }

    /// Returns the current run and its latest durable sync number, for [`ObserveRequest::point`].
    pub fn run_point(&self) -> Bytes {
        let point = self
            .history
            .current()
            .map(|run| RunPoint { sync_number: self.durable_sync_number(), ..run });
        point.as_ref().map(RunPoint::encode).unwrap_or_default()
    }

    /// Checks the store's run history and records its progress. The request may omit either.
    ///
    /// # Errors
    /// `DATA_LOSS` for an older copy, or `FAILED_PRECONDITION` while another process with the same
    /// store id may be running.
    pub fn observe_store(&self, request: &Request<ObserveRequest>) -> Result<(), Status> {
        let ObserveRequest { store_id, history, point, .. } = request.get_ref();
        let (store, mut stores) = (NodeId(*store_id), self.stores.lock());
        if !history.is_empty() {
            check(&stores, store, history)?;
        }
        if !point.is_empty() {
            let point = RunPoint::decode(point);
            let point = point.ok_or_else(|| {
                Status::invalid_argument("cannot decode the field `point` of ObserveRequest")
            })?;
            stores.observe(store, point, clock::now());
        }
        // The connection of a store must not count against the limit on client connections.
        if let Some(caller) = request.extensions().get::<Caller>() {
            caller.mark_as_peer();
        }
        Ok(())
    }

    /// Returns a request that carries this process's history.
    pub(super) fn with_history<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert_bin(HISTORY_METADATA_KEY, MetadataValue::from_bytes(&self.history()));
        request
    }

    /// Returns the number of the last completed fsync.
    pub(super) fn durable_sync_number(&self) -> u64 {
        self.engine.upgrade().map_or(0, |engine| engine.sync_numbers().durable)
    }

    /// Checks a peer's history and returns its current run.
    pub(super) fn admit(&self, from: NodeId, metadata: &MetadataMap) -> Result<RunPoint, Status> {
        let history = metadata.get_bin(HISTORY_METADATA_KEY).ok_or_else(invalid_history)?;
        let history = history.to_bytes().map_err(|_| invalid_history())?;
        check(&self.peers.lock(), from, &history)?.current().ok_or_else(invalid_history)
    }

    /// Records that a peer has reached a sync number in `run`, its current run as returned by
    /// `admit`.
    pub(super) fn observe(&self, from: NodeId, run: RunPoint, sync_number: u64) {
        self.peers.lock().observe(from, RunPoint { sync_number, ..run }, clock::now());
    }

    /// Marks the data directory as stale and stops the process, if `status` is a witness's
    /// rejection of the directory.
    pub async fn stop_if_rejected(&self, by: impl Display, status: &Status) {
        if let Some(engine) = self.engine.upgrade().filter(|_| status.code() == Code::DataLoss) {
            self.fail(mark_stale(engine, by, status).await);
        }
    }

    /// Periodically saves the observed points, until the engine is closed.
    pub(super) async fn save_loop(self: Arc<Self>) {
        while self.engine.strong_count() > 0 {
            tokio::time::sleep(SAVE_INTERVAL).await;
            let witness = Arc::clone(&self);
            let _ = tokio::task::spawn_blocking(move || witness.save()).await;
        }
    }

    /// Writes the points that have changed. The write is fsynced only if it records a new run.
    /// Every fsync advances the sync number, which peers then save too, so always fsyncing would
    /// keep an idle cluster writing forever.
    pub(super) fn save(&self) {
        let (mut batch, mut has_new_run) = (WriteBatch::new(), false);
        for (prefix, observations) in [(PEER_PREFIX, &self.peers), (STORE_PREFIX, &self.stores)] {
            let (points, is_new_run) = observations.lock().take_unsaved();
            has_new_run |= is_new_run;
            for (node, point) in points {
                batch.put(Cf::Meta, [prefix, &node.0.to_be_bytes()].concat(), point.encode());
            }
        }
        let Some(engine) = self.engine.upgrade().filter(|_| !batch.is_empty()) else { return };
        if let Err(error) =
            if has_new_run { engine.write_synced(batch) } else { engine.write(batch) }
        {
            self.fail(error);
        }
    }

    fn fail(&self, error: EngineError) {
        if let Some(failure) = self.failure.upgrade() {
            failure.send_modify(|first| _ = first.get_or_insert(Arc::new(error)));
        }
    }
}

/// Decodes a history and checks it. Returns it if it is accepted.
fn check(seen: &Observations, node: NodeId, history: &[u8]) -> Result<RunHistory, Status> {
    let history = RunHistory::decode(history).ok_or_else(invalid_history)?;
    match seen.check(node, &history, clock::now()) {
        Verdict::Accepted => Ok(history),
        Verdict::InUse => Err(Status::failed_precondition(format!(
            "another process with the id {node} was running a moment ago"
        ))),
        Verdict::OlderCopy(RunPoint { generation, sync_number: synced, .. }) => {
            Err(Status::data_loss(format!("WAL fsync #{synced} (process start #{generation})")))
        }
    }
}

fn invalid_history() -> Status {
    Status::invalid_argument("invalid run history")
}

fn load_observations(
    engine: &dyn Engine,
    prefix: &'static [u8],
) -> Result<Observations, EngineError> {
    let mut observations = Observations::default();
    let KeyRange { start, end } = KeyRange::with_prefix(prefix);
    engine.scan(Cf::Meta, &start, &end, Direction::Forward, &mut |key, value| {
        if let (Some(node), Some(seen)) = (key.last_chunk(), RunPoint::decode(value)) {
            observations.restore(NodeId(u64::from_be_bytes(*node)), seen);
        }
        ControlFlow::Continue(())
    })?;
    Ok(observations)
}

fn with_new_run(engine: &dyn Engine, incarnation: u64) -> Result<RunHistory, EngineError> {
    let mut history = load_history(engine)?;
    history.begin(incarnation, engine.sync_numbers().recovered);
    Ok(history)
}

fn load_history(engine: &dyn Engine) -> Result<RunHistory, EngineError> {
    let stored = engine.get(Cf::Meta, HISTORY)?.unwrap_or_default();
    RunHistory::decode(&stored).ok_or_else(|| EngineError::Corrupt {
        what: "data directory".to_owned(),
        reason: "its history of process starts is invalid".to_owned(),
    })
}
