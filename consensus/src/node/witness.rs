//! Processes witness each other's progress, and refuse a peer whose data directory is an older
//! copy. The comparison is in [`crate::run_history`].
//!
//! A process sends its run history when it opens a stream, and its sync number with each heartbeat.
//! A witness accepts no messages from a stale peer. That peer durably marks its directory, stops,
//! and refuses to start again.
//!
//! The released peer messages cannot gain fields (`docs/adr/0057`). So the history is sent as
//! request metadata, and the sync number as a `Vouch` for node 0, which older releases ignore.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_engine::{Cf, Direction, Engine, EngineError, WriteBatch};
use quorate_proto::wire::peer::{Beat, Vouch};
use quorate_proto::{KeyRange, NodeId};
use tokio::sync::watch;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Status};

use super::clock;
use crate::run_history::{RunHistory, RunPoint};
use crate::time::Instant;

/// Keys in [`Cf::Meta`]: this directory's history, why it is stale, and the point seen of each
/// peer.
const HISTORY: &[u8] = b"history";
const STALE: &[u8] = b"stale";
const SEEN_PREFIX: &[u8] = b"witness/";
/// An operator creates this file in a data directory to use it although it is stale.
const ACCEPT_FILE: &str = "ACCEPT_STALE";
const METADATA: &str = "quorate-runs-bin";
/// No process has this id.
const SYNC_NUMBER: u64 = 0;
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// A run that sent a heartbeat this recently may still be alive. A second process with its id is
/// rejected, but not as stale: if a copy is started by mistake, the original must not be stopped.
const ALIVE_WINDOW: Duration = Duration::from_secs(2);

/// Refuses a data directory that a peer has found to be stale, unless the operator has accepted it.
///
/// # Errors
/// The directory is stale, or the engine failed.
pub fn refuse_stale(engine: &dyn Engine, directory: &Path) -> Result<(), EngineError> {
    let accept = directory.join(ACCEPT_FILE);
    if accept.exists() {
        let (mut history, mut batch) = (load_history(engine)?, WriteBatch::new());
        // The current time in milliseconds is above any generation that a peer has seen.
        history.forget_before(clock::wall_ms());
        batch.put(Cf::Meta, HISTORY, history.encode());
        batch.delete(Cf::Meta, STALE);
        engine.write_synced(batch)?;
        tracing::warn!("accepted a stale data directory; acknowledged writes may be lost");
        std::fs::remove_file(&accept).map_err(|error| EngineError::Fatal {
            during: format!("removing {}", accept.display()),
            reason: error.to_string(),
        })?;
    }
    let reason = engine.get(Cf::Meta, STALE)?;
    reason.map_or(Ok(()), |reason| Err(corrupt(&String::from_utf8_lossy(&reason))))
}

/// Stops the process with an error.
type FailureSender = watch::Sender<Option<Arc<EngineError>>>;

/// This process's history, and what it has seen of its peers.
pub(super) struct Witness {
    engine: Weak<dyn Engine>,
    failure: Weak<FailureSender>,
    history: Bytes,
    /// One entry for each process that has ever connected.
    peers: Mutex<BTreeMap<NodeId, WitnessedPeer>>,
}

struct WitnessedPeer {
    seen: RunPoint,
    saved: Option<RunPoint>,
    last_heartbeat: Option<Instant>,
}

impl Witness {
    /// Durably begins a run.
    pub(super) fn open(
        engine: &Arc<dyn Engine>,
        incarnation: u64,
        failure: Weak<FailureSender>,
    ) -> Result<Self, EngineError> {
        let (mut history, mut batch) = (load_history(engine.as_ref())?, WriteBatch::new());
        history.begin(incarnation, engine.sync_numbers().recovered);
        let history = history.encode();
        batch.put(Cf::Meta, HISTORY, history.clone());
        engine.write_synced(batch)?;
        let mut peers = BTreeMap::new();
        let KeyRange { start, end } = KeyRange::with_prefix(SEEN_PREFIX);
        engine.scan(Cf::Meta, &start, &end, Direction::Forward, &mut |key, value| {
            if let (Some(node), Some(seen)) = (key.last_chunk(), RunPoint::decode(value)) {
                let peer = WitnessedPeer { seen, saved: Some(seen), last_heartbeat: None };
                peers.insert(NodeId(u64::from_be_bytes(*node)), peer);
            }
            ControlFlow::Continue(())
        })?;
        Ok(Self { engine: Arc::downgrade(engine), failure, history, peers: Mutex::new(peers) })
    }

    /// Returns a request that carries this process's history.
    pub(super) fn with_history<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert_bin(METADATA, MetadataValue::from_bytes(&self.history));
        request
    }

    /// Returns the entry that carries the sync number in a heartbeat.
    pub(super) fn progress(&self) -> Vouch {
        let synced = self.engine.upgrade().map_or(0, |engine| engine.sync_numbers().durable);
        Vouch { node: SYNC_NUMBER, time_ms: synced }
    }

    /// Checks a peer's history and returns its current run. Older releases send none.
    pub(super) fn admit(
        &self,
        from: NodeId,
        metadata: &MetadataMap,
    ) -> Result<Option<RunPoint>, Status> {
        let Some(history) = metadata.get_bin(METADATA) else { return Ok(None) };
        let history = history.to_bytes().ok().and_then(|bytes| RunHistory::decode(&bytes));
        let history = history.ok_or_else(|| Status::invalid_argument("invalid run history"))?;
        let peers = self.peers.lock();
        let Some(peer) = peers.get(&from).filter(|peer| history.lacks(&peer.seen)) else {
            return Ok(history.current());
        };
        if peer.last_heartbeat.is_some_and(|at| clock::now().since(at) < ALIVE_WINDOW) {
            let message = format!("another process with the id {from} was running a moment ago");
            return Err(Status::failed_precondition(message));
        }
        let RunPoint { generation, synced, .. } = peer.seen;
        Err(Status::data_loss(format!("sync {synced} of run {generation}")))
    }

    /// Removes the sync number from a heartbeat of an admitted `run`, and records it.
    pub(super) fn observe(&self, from: NodeId, run: RunPoint, heartbeat: &mut Beat) {
        let Some(vouch) = heartbeat.vouches.pop_if(|vouch| vouch.node == SYNC_NUMBER) else {
            return;
        };
        let seen = RunPoint { synced: vouch.time_ms, ..run };
        let mut peers = self.peers.lock();
        let saved = peers.get(&from).and_then(|peer| peer.saved);
        peers.insert(from, WitnessedPeer { seen, saved, last_heartbeat: Some(clock::now()) });
    }

    /// Marks the directory and stops the process if `status` is a witness's verdict that it is
    /// stale.
    pub(super) async fn refused(&self, by: NodeId, status: &Status) {
        let Some(engine) = self.engine.upgrade().filter(|_| status.code() == Code::DataLoss) else {
            return;
        };
        let reason =
            format!("it is an older copy that lacks {}, which {by} has seen", status.message());
        let mut batch = WriteBatch::new();
        batch.put(Cf::Meta, STALE, reason.clone());
        if let Ok(Err(error)) =
            tokio::task::spawn_blocking(move || engine.write_synced(batch)).await
        {
            tracing::error!(%error, "cannot record that the data directory is stale");
        }
        self.fail(corrupt(&reason));
    }

    /// Periodically saves the peers' observed points, until the engine is closed.
    pub(super) async fn keep_saving(self: Arc<Self>) {
        while self.engine.strong_count() > 0 {
            tokio::time::sleep(SAVE_INTERVAL).await;
            let witness = Arc::clone(&self);
            let _ = tokio::task::spawn_blocking(move || witness.save()).await;
        }
    }

    /// Writes the points that have changed. Only a new run is synced: each sync is progress that
    /// peers save in turn, so an idle cluster would never stop syncing.
    pub(super) fn save(&self) {
        let (mut batch, mut has_new_run) = (WriteBatch::new(), false);
        for (node, peer) in self.peers.lock().iter_mut() {
            let saved = peer.saved.replace(peer.seen);
            if saved != Some(peer.seen) {
                has_new_run |= saved.is_none_or(|saved| !saved.is_same_run(&peer.seen));
                let key = [SEEN_PREFIX, &node.0.to_be_bytes()].concat();
                batch.put(Cf::Meta, key, peer.seen.encode());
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

fn load_history(engine: &dyn Engine) -> Result<RunHistory, EngineError> {
    let stored = engine.get(Cf::Meta, HISTORY)?.unwrap_or_default();
    RunHistory::decode(&stored).ok_or_else(|| corrupt("its list of runs is invalid"))
}

fn corrupt(reason: &str) -> EngineError {
    EngineError::Corrupt { what: "data directory".to_owned(), reason: reason.to_owned() }
}
