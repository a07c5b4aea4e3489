//! Receives snapshots: verifies the chunks and writes them to a *staged file* (SST files that the
//! engine ingests later).
//!
//! If an RPC is interrupted, the received data is made durable and the next RPC of the same
//! transfer resumes after it, even across a restart. Abandoned transfers are removed.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use quorate_engine::{Engine, Reader};
use quorate_proto::rate_limit::ByteLimiter;
use quorate_proto::wire::peer::{Envelope, SnapshotAnswer, SnapshotChunk, SnapshotHeader};
use quorate_proto::{KeyRange, NodeId};
use quorate_server::background;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tonic::{Status, Streaming};

use super::compression::decompress_chunk;
use super::{Monitor, NodeCounters, clock};
use crate::snapshot::{
    Admission, ChunkOutcome, ChunkWriter, ReceiveOutcome, ReceiveRegistry, SnapshotOptions,
    SnapshotProgress, TransferPosition, TransferRequest, busy, result, resume_at,
};

/// Time limit for one chunk, which may contain a value of the maximum size.
const CHUNK_TIMEOUT: Duration = quorate_proto::limits::SLOWEST_TRANSFER;
/// A transfer is interrupted after this many seconds with neither a chunk nor a liveness heartbeat
/// from its sender. It would otherwise hold its slot until [`CHUNK_TIMEOUT`].
const SENDER_SILENCE_SECS: u32 = 3;
/// Number of chunks buffered between the network and the disk writer.
const CHUNK_QUEUE_LEN: usize = 4;
/// Time limit for a superseded RPC to stop.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks for abandoned transfers.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long shutdown waits for running RPCs to end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Decides whether to accept a snapshot.
pub(super) type Admit = Box<dyn Fn(&Envelope) -> Result<(), String> + Send + Sync>;
/// Returns the keys whose local data a snapshot would replace.
pub(super) type Replaced = Box<dyn Fn(&Envelope) -> Option<KeyRange> + Send + Sync>;
/// Returns the keys whose local data must be copied first. May block.
pub(super) type Saved = Box<dyn Fn(&dyn Reader, &Envelope) -> Vec<KeyRange> + Send + Sync>;
/// Passes a complete snapshot's message to its group. Returns false if the mailbox is full.
pub(super) type Deliver = Box<dyn Fn(NodeId, Envelope) -> bool + Send + Sync>;
/// The response stream of one RPC.
pub(super) type ResponseSender = mpsc::Sender<Result<SnapshotAnswer, Status>>;

/// Tells what a snapshot would do to the local data.
pub(super) struct LocalData {
    pub(super) replaced: Replaced,
    pub(super) saved: Saved,
}

/// The receiving side of all snapshot transfers of a process.
pub(super) struct SnapshotReceiver {
    engine: Arc<dyn Engine>,
    counters: Arc<NodeCounters>,
    checkpoint_bytes: u64,
    admit: Admit,
    local: LocalData,
    deliver: Deliver,
    monitor: Arc<Monitor>,
    limiter: Mutex<ByteLimiter>,
    state: Mutex<ReceiverState>,
    /// The number of liveness heartbeats received from each node.
    heartbeats: Mutex<HashMap<NodeId, u64>>,
    /// Notified when an RPC ends.
    ended: Notify,
    /// Like `ended`, for the blocking wait in [`Self::close`].
    ended_blocking: Condvar,
}

struct ReceiverState {
    registry: ReceiveRegistry,
    /// Stop signals of the running RPCs, by transfer id.
    stop_signals: HashMap<String, watch::Sender<bool>>,
    closed: bool,
}

impl SnapshotReceiver {
    /// Creates the receiver and restores the unfinished transfers of earlier runs.
    pub(super) fn new(
        options: &SnapshotOptions,
        engine: Arc<dyn Engine>,
        admit: Admit,
        local: LocalData,
        deliver: Deliver,
        monitor: Arc<Monitor>,
        counters: Arc<NodeCounters>,
    ) -> Self {
        let mut registry = ReceiveRegistry::new(options.receiving, options.resume());
        match engine.unfinished_files() {
            Ok(found) => {
                registry
                    .restore_all(found, clock::now())
                    .iter()
                    .for_each(|id| remove(&*engine, id));
            }
            Err(error) => tracing::warn!(%error, "cannot list partially received snapshots"),
        }
        Self {
            engine,
            counters,
            checkpoint_bytes: options.checkpoint_bytes(),
            admit,
            local,
            deliver,
            monitor,
            limiter: Mutex::new(ByteLimiter::new(options.receive_mib_per_sec << 20)),
            state: Mutex::new(ReceiverState {
                registry,
                stop_signals: HashMap::new(),
                closed: false,
            }),
            heartbeats: Mutex::default(),
            ended: Notify::new(),
            ended_blocking: Condvar::new(),
        }
    }

    pub(super) fn set_limits(&self, options: &SnapshotOptions) {
        *self.limiter.lock() = ByteLimiter::new(options.receive_mib_per_sec << 20);
        self.state.lock().registry.set_slots(options.receiving);
    }

    /// Records a liveness heartbeat, which distinguishes a slow sender from an unreachable one.
    pub(super) fn on_heartbeat(&self, from: NodeId) {
        *self.heartbeats.lock().entry(from).or_default() += 1;
    }

    /// Handles one RPC until it ends.
    pub(super) async fn receive(
        self: Arc<Self>,
        from: NodeId,
        header: SnapshotHeader,
        chunks: Streaming<SnapshotChunk>,
        responses: ResponseSender,
    ) {
        let response = match self.try_receive(from, header, chunks, &responses).await {
            Ok(response) => Ok(response),
            Err(reason) => Err(Status::aborted(reason)),
        };
        // If the sender has disconnected, it will retry.
        let _ = responses.send(response).await;
    }

    /// Returns the final response, or `Err` if the transfer was interrupted and can be resumed.
    async fn try_receive(
        self: &Arc<Self>,
        from: NodeId,
        header: SnapshotHeader,
        chunks: Streaming<SnapshotChunk>,
        responses: &ResponseSender,
    ) -> Result<SnapshotAnswer, String> {
        let parsed =
            self.check_space(&header).await.and_then(|()| TransferRequest::of(from, header));
        let admitted = parsed
            .and_then(|(request, message)| (self.admit)(&message).map(|()| (request, message)));
        let (request, message) = match admitted {
            Ok(admitted) => admitted,
            Err(reason) => return Ok(result(Err(reason))),
        };
        let (position, stopped) = match self.admit_transfer(&request).await {
            Ok(admitted) => admitted,
            Err(response) => return Ok(response),
        };
        let (position, outcome) =
            self.receive_chunks(&request, position, stopped, chunks, responses).await;
        self.finish_rpc(&request, position, outcome, message)
    }

    /// Checks that the snapshot fits beside the reserve, fits into it and is needed for a majority,
    /// or frees more space than it takes. A copy of the replaced data needs space too.
    async fn check_space(self: &Arc<Self>, header: &SnapshotHeader) -> Result<(), String> {
        let copy = self.copy_bytes(header.message.clone().unwrap_or_default()).await?;
        let needed = self.state.lock().registry.space_needed(header.total_bytes);
        let needed = needed.saturating_add(copy.unwrap_or(0));
        let Err(reason) = self.monitor.check_space(needed) else { return Ok(()) };
        if header.is_needed && self.monitor.fits_reserve(needed) {
            return Ok(());
        }
        if copy.is_some() {
            return Err(format!("the replica is disputed and must be saved first: {reason}"));
        }
        let Some(keys) = header.message.as_ref().and_then(&self.local.replaced) else {
            return Err(reason);
        };
        let engine = Arc::clone(&self.engine);
        let size = move || engine.approximate_region_size(&keys.start, &keys.end).unwrap_or(0);
        let replaced = background::spawn("snapshot-size", size).await.unwrap_or(0);
        self.monitor
            .gains_space_from(header.total_bytes, replaced, needed)
            .then_some(())
            .ok_or(reason)
    }

    /// Returns the space for the copy that must precede a snapshot's installation, if any must.
    async fn copy_bytes(self: &Arc<Self>, message: Envelope) -> Result<Option<u64>, String> {
        let this = Arc::clone(self);
        let estimate = background::spawn("snapshot-size", move || {
            let engine = this.engine.as_ref();
            let size = |keys: &KeyRange| engine.approximate_region_size(&keys.start, &keys.end);
            let saved = (this.local.saved)(engine, &message);
            let bytes: u64 = saved.iter().filter_map(|keys| size(keys).ok()).sum();
            // The copy is in the write-ahead log until it is flushed.
            (!saved.is_empty()).then_some(2 * bytes)
        });
        estimate.await.map_err(|_| "cannot start a reader thread".to_owned())
    }

    /// Acquires a receive slot. First stops and awaits any earlier RPC of the same transfer.
    async fn admit_transfer(
        &self,
        request: &TransferRequest,
    ) -> Result<(TransferPosition, watch::Receiver<bool>), SnapshotAnswer> {
        let deadline = tokio::time::Instant::now() + TAKEOVER_TIMEOUT;
        loop {
            let ended = self.ended.notified();
            {
                let mut state = self.state.lock();
                if state.closed {
                    return Err(busy(Duration::from_millis(500)));
                }
                match state.registry.admit(request.clone(), clock::now()) {
                    Admission::Resume { from, superseded } => {
                        let (stop, stopped) = watch::channel(false);
                        state.stop_signals.insert(request.id.clone(), stop);
                        for id in &superseded {
                            state.stop(id);
                        }
                        drop(state);
                        // Remove the files of all superseded transfers. If one is still running,
                        // `finish_rpc` removes whatever it writes before it stops.
                        superseded.iter().for_each(|id| remove(&*self.engine, id));
                        return Ok((from, stopped));
                    }
                    Admission::Busy(wait) => return Err(busy(wait)),
                    Admission::Finished => return Err(result(Ok(()))),
                    Admission::TakeOver => state.stop(&request.id),
                }
            }
            if tokio::time::timeout_at(deadline, ended).await.is_err() {
                return Err(busy(TAKEOVER_TIMEOUT));
            }
        }
    }

    /// Receives chunks until the last one, or until the RPC is interrupted.
    async fn receive_chunks(
        self: &Arc<Self>,
        request: &TransferRequest,
        position: TransferPosition,
        mut stopped: watch::Receiver<bool>,
        mut chunks: Streaming<SnapshotChunk>,
        responses: &ResponseSender,
    ) -> (TransferPosition, ReceiveOutcome) {
        let (sender, receiver) = mpsc::channel(CHUNK_QUEUE_LEN);
        let (opened, opening) = oneshot::channel();
        let (this, from, request) = (Arc::clone(self), request.from, request.clone());
        let mut writing = background::spawn("snapshot-receive", move || {
            this.write(request, position, opened, receiver)
        });
        if let Ok(next) = opening.await {
            let _ = responses.send(Ok(resume_at(next))).await;
        }
        let mut sender = Some(sender);
        let mut interruption = None;
        loop {
            tokio::select! {
                biased;
                joined = &mut writing => return match joined {
                    Ok((position, ReceiveOutcome::Interrupted(reason))) => {
                        (position, ReceiveOutcome::Interrupted(interruption.unwrap_or(reason)))
                    }
                    Ok(output) => output,
                    Err(_) => {
                        let reason = "cannot start a writer thread".to_owned();
                        (TransferPosition::default(), ReceiveOutcome::Failed(reason))
                    }
                },
                () = wait_for_stop(&mut stopped), if sender.is_some() => {
                    interruption = Some("the receiver cancelled the transfer".to_owned());
                    sender = None;
                }
                next = self.next(from, &mut chunks), if sender.is_some() => match next {
                    Ok(chunk) => {
                        let last = chunk.last;
                        if let Some(sender) = &sender {
                            // If this fails, the writer has stopped and will report why.
                            let _ = sender.send(chunk).await;
                        }
                        if last {
                            sender = None;
                        }
                    }
                    Err(reason) => {
                        interruption = Some(reason);
                        sender = None;
                    }
                },
            }
        }
    }

    /// Waits until a node's heartbeats have stopped. It counts intervals instead of reading the
    /// clock, so that a pause of this process is not mistaken for silence.
    async fn await_silence(&self, node: NodeId) {
        let heartbeats = || self.heartbeats.lock().get(&node).copied();
        let mut silent_secs = 0;
        while silent_secs < SENDER_SILENCE_SECS {
            let before = heartbeats();
            tokio::time::sleep(Duration::from_secs(1)).await;
            silent_secs = if heartbeats() == before { silent_secs + 1 } else { 0 };
        }
    }

    /// Returns the next chunk once the rate limit allows it.
    async fn next(
        &self,
        from: NodeId,
        chunks: &mut Streaming<SnapshotChunk>,
    ) -> Result<SnapshotChunk, String> {
        let received = tokio::select! {
            biased;
            received = tokio::time::timeout(CHUNK_TIMEOUT, chunks.message()) => received,
            () = self.await_silence(from) => return Err("the sender is unreachable".to_owned()),
        };
        match received {
            Ok(Ok(Some(mut chunk))) => {
                decompress_chunk(&mut chunk)?;
                let wait = self.limiter.lock().take(chunk.data.len() as u64, clock::now());
                if !wait.is_zero() {
                    tokio::time::sleep(wait).await;
                }
                Ok(chunk)
            }
            Ok(Ok(None)) => Err("the sender ended the call before the last chunk".to_owned()),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err("timed out waiting for a chunk".to_owned()),
        }
    }

    /// Opens a transfer's staged file, sends the next needed chunk number to `opened`, and writes
    /// chunks until the last one. Returns the durable position. Blocks.
    fn write(
        &self,
        request: TransferRequest,
        expected: TransferPosition,
        opened: oneshot::Sender<u64>,
        mut chunks: mpsc::Receiver<SnapshotChunk>,
    ) -> (TransferPosition, ReceiveOutcome) {
        let (engine, id) = (&*self.engine, request.id.clone());
        let mut staging = match ChunkWriter::open(engine, request, expected, self.checkpoint_bytes)
        {
            Ok(staging) => staging,
            Err(error) => {
                return (TransferPosition::default(), ReceiveOutcome::Failed(error.to_string()));
            }
        };
        let record_progress =
            |at| self.state.lock().registry.record_progress(&id, at, clock::now());
        record_progress(staging.position());
        // If the RPC was cancelled, the channel is closed and no chunks follow.
        let _ = opened.send(staging.position().next_chunk);
        let write_result = loop {
            let Some(chunk) = chunks.blocking_recv() else {
                break Err(ReceiveOutcome::Interrupted("the transfer was interrupted".to_owned()));
            };
            let length = chunk.data.len() as u64;
            match staging.write_chunk(chunk) {
                Err(outcome) => break Err(outcome),
                Ok(outcome) => {
                    self.counters.snapshot_chunks_received.add(1);
                    self.counters.snapshot_bytes_received.add(length);
                    record_progress(staging.position());
                    if outcome == ChunkOutcome::Last {
                        break Ok(());
                    }
                }
            }
        };
        staging.end(write_result, engine)
    }

    fn finish_rpc(
        &self,
        request: &TransferRequest,
        position: TransferPosition,
        outcome: ReceiveOutcome,
        message: Envelope,
    ) -> Result<SnapshotAnswer, String> {
        let deliver = || {
            let is_delivered = (self.deliver)(request.from, message);
            self.counters.snapshots_received.add(u64::from(is_delivered));
            is_delivered
        };
        let (id, mut state) = (&request.id, self.state.lock());
        let outcome = state.registry.on_call_ended(id, outcome, position, clock::now(), deliver);
        if !outcome.keep_staged {
            // Remove the staged file under the lock, before the sender can restart under the same
            // name.
            remove(&*self.engine, id);
        }
        state.stop_signals.remove(id);
        drop(state);
        self.ended.notify_waiters();
        self.ended_blocking.notify_all();
        outcome.response
    }

    /// Returns the running and the partially received transfers, in queue order.
    pub(super) fn list(&self) -> Vec<SnapshotProgress> {
        self.state.lock().registry.list()
    }

    /// Stops all RPCs and blocks until their received data is durable.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        for stop in state.stop_signals.values() {
            stop.send_replace(true);
        }
        let deadline = std::time::Instant::now() + SHUTDOWN_TIMEOUT;
        while state.registry.running() > 0 {
            if self.ended_blocking.wait_until(&mut state, deadline).timed_out() {
                tracing::warn!("shutting down while snapshots are still being received");
                return;
            }
        }
    }
}

impl ReceiverState {
    fn stop(&self, id: &str) {
        if let Some(stop) = self.stop_signals.get(id) {
            stop.send_replace(true);
        }
    }
}

/// Periodically removes abandoned transfers, until the receiver is dropped.
pub(super) async fn sweep(receiver: Weak<SnapshotReceiver>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(receiver) = receiver.upgrade() else { return };
        let expired = receiver.state.lock().registry.expire(clock::now());
        if expired.is_empty() {
            continue;
        }
        receiver.counters.snapshots_abandoned.add(expired.len() as u64);
        tracing::info!(count = expired.len(), "removing abandoned partial snapshots");
        let _ = background::spawn("snapshot-sweep", move || {
            expired.iter().for_each(|id| remove(&*receiver.engine, id));
        })
        .await;
    }
}

async fn wait_for_stop(stopped: &mut watch::Receiver<bool>) {
    // The stop signal's sender is dropped only when the RPC ends, so ignore that error.
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

/// Removes a staged file that will not be installed.
pub(super) fn remove(engine: &dyn Engine, id: &str) {
    if let Err(error) = engine.discard_staged(id) {
        tracing::warn!(id, %error, "cannot remove an unused snapshot");
    }
}
