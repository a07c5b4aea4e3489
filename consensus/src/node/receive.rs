//! Receives snapshots: verifies the chunks and writes them to a staged file of the engine.
//!
//! If an RPC is interrupted, the received data is made durable and the next RPC of the same
//! transfer resumes after it, even across a restart. Abandoned transfers are removed.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use quorate_proto::NodeId;
use quorate_proto::wire::peer::{Envelope, SnapshotAnswer, SnapshotChunk, SnapshotHeader};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tonic::{Status, Streaming};

use super::{Monitor, NodeCounters, SnapshotProgress, background, clock};
use crate::engine::Engine;
use crate::snapshot::{
    Arrival, ArrivalAnswer, ChunkTaken, Position, ReceiveDesk, ReceiveEnd, SnapshotOptions,
    Staging, TokenBucket, busy, go_on, result,
};

/// Time limit for one chunk, which may contain a value of the maximum size.
const CHUNK_TIMEOUT: Duration = quorate_proto::limits::SLOWEST_TRANSFER;
/// Number of chunks buffered between the network and the disk writer.
const QUEUE: usize = 4;
/// Time limit for a superseded RPC to stop.
const TAKE_OVER: Duration = Duration::from_secs(5);
/// Interval between checks for abandoned transfers.
const SWEEP: Duration = Duration::from_secs(1);
/// How long shutdown waits for running RPCs to end.
const CLOSING: Duration = Duration::from_secs(10);

/// Decides whether to accept a snapshot.
pub(super) type Admit = Box<dyn Fn(&Envelope) -> Result<(), String> + Send + Sync>;
/// Passes a complete snapshot's message to its group. Returns false if the mailbox is full.
pub(super) type Deliver = Box<dyn Fn(NodeId, Envelope) -> bool + Send + Sync>;
/// The response stream of one RPC.
pub(super) type AnswerSender = mpsc::Sender<Result<SnapshotAnswer, Status>>;

/// The receiving side of all snapshot transfers of a process.
pub(super) struct Receiver {
    engine: Arc<dyn Engine>,
    counters: Arc<NodeCounters>,
    checkpoint_bytes: u64,
    admit: Admit,
    deliver: Deliver,
    monitor: Arc<Monitor>,
    bucket: Mutex<TokenBucket>,
    state: Mutex<ReceiverState>,
    /// Notified when an RPC ends.
    ended: Notify,
    closed: Condvar,
}

struct ReceiverState {
    desk: ReceiveDesk,
    /// Stop signals of the running RPCs, by transfer id.
    stops: HashMap<String, watch::Sender<bool>>,
    closed: bool,
}

impl Receiver {
    /// Creates the receiver and restores the unfinished transfers of earlier runs.
    pub(super) fn new(
        options: &SnapshotOptions,
        engine: Arc<dyn Engine>,
        admit: Admit,
        deliver: Deliver,
        monitor: Arc<Monitor>,
        counters: Arc<NodeCounters>,
    ) -> Self {
        let mut desk = ReceiveDesk::new(options.receiving, options.resume());
        match engine.unfinished() {
            Ok(found) => {
                desk.restore_all(found, clock::now()).iter().for_each(|id| remove(&*engine, id));
            }
            Err(error) => tracing::warn!(%error, "cannot list partially received snapshots"),
        }
        Self {
            engine,
            counters,
            checkpoint_bytes: options.checkpoint_bytes(),
            admit,
            deliver,
            monitor,
            bucket: Mutex::new(TokenBucket::new(options.receive_mib_per_sec << 20)),
            state: Mutex::new(ReceiverState { desk, stops: HashMap::new(), closed: false }),
            ended: Notify::new(),
            closed: Condvar::new(),
        }
    }

    pub(super) fn set_limits(&self, options: &SnapshotOptions) {
        *self.bucket.lock() = TokenBucket::new(options.receive_mib_per_sec << 20);
        self.state.lock().desk.set_places(options.receiving);
    }

    /// Handles one RPC until it ends.
    pub(super) async fn receive(
        self: Arc<Self>,
        from: NodeId,
        header: SnapshotHeader,
        chunks: Streaming<SnapshotChunk>,
        answers: AnswerSender,
    ) {
        let answer = match self.try_receive(from, header, chunks, &answers).await {
            Ok(answer) => Ok(answer),
            Err(reason) => Err(Status::aborted(reason)),
        };
        // If the sender has disconnected, it will retry.
        let _ = answers.send(answer).await;
    }

    /// Returns the final response, or `Err` if the transfer was interrupted and can be resumed.
    async fn try_receive(
        self: &Arc<Self>,
        from: NodeId,
        header: SnapshotHeader,
        chunks: Streaming<SnapshotChunk>,
        answers: &AnswerSender,
    ) -> Result<SnapshotAnswer, String> {
        let bytes = self.state.lock().desk.room_for(header.total_bytes);
        let arrived = self.monitor.admit(bytes).and_then(|()| Arrival::of(from, header));
        let admitted = arrived
            .and_then(|(arrival, message)| (self.admit)(&message).map(|()| (arrival, message)));
        let (arrival, message) = match admitted {
            Ok(arrived) => arrived,
            Err(reason) => return Ok(result(Err(reason))),
        };
        let (position, stopped) = match self.arrive(&arrival).await {
            Ok(admitted) => admitted,
            Err(answer) => return Ok(answer),
        };
        let (position, ended) = self.take(&arrival, position, stopped, chunks, answers).await;
        self.conclude(&arrival, position, ended, message)
    }

    /// Acquires a receive slot. First stops and awaits any earlier RPC of the same transfer.
    async fn arrive(
        &self,
        arrival: &Arrival,
    ) -> Result<(Position, watch::Receiver<bool>), SnapshotAnswer> {
        let deadline = tokio::time::Instant::now() + TAKE_OVER;
        loop {
            let ended = self.ended.notified();
            {
                let mut state = self.state.lock();
                if state.closed {
                    return Err(busy(Duration::from_millis(500)));
                }
                match state.desk.arrive(arrival.clone(), clock::now()) {
                    ArrivalAnswer::GoOn { from, gone } => {
                        let (stop, stopped) = watch::channel(false);
                        state.stops.insert(arrival.id.clone(), stop);
                        for id in &gone {
                            state.stop(id);
                        }
                        drop(state);
                        // The files of running transfers are removed once they have stopped.
                        gone.iter().for_each(|id| remove(&*self.engine, id));
                        return Ok((from, stopped));
                    }
                    ArrivalAnswer::Busy(wait) => return Err(busy(wait)),
                    ArrivalAnswer::Finished => return Err(result(Ok(()))),
                    ArrivalAnswer::TakeOver => state.stop(&arrival.id),
                }
            }
            if tokio::time::timeout_at(deadline, ended).await.is_err() {
                return Err(busy(TAKE_OVER));
            }
        }
    }

    /// Receives chunks until the last one, or until the RPC is interrupted.
    async fn take(
        self: &Arc<Self>,
        arrival: &Arrival,
        position: Position,
        mut stopped: watch::Receiver<bool>,
        mut chunks: Streaming<SnapshotChunk>,
        answers: &AnswerSender,
    ) -> (Position, ReceiveEnd) {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (opened, opening) = oneshot::channel();
        let (this, arrived) = (Arc::clone(self), arrival.clone());
        let mut writing = background::spawn("snapshot-receive", move || {
            this.write(arrived, position, opened, receiver)
        });
        if let Ok(next) = opening.await {
            let _ = answers.send(Ok(go_on(next))).await;
        }
        let mut sender = Some(sender);
        let mut broken = None;
        loop {
            tokio::select! {
                biased;
                ended = &mut writing => return match ended {
                    Ok((position, ReceiveEnd::Broken(reason))) => {
                        (position, ReceiveEnd::Broken(broken.unwrap_or(reason)))
                    }
                    Ok(ended) => ended,
                    Err(_) => {
                        let reason = "cannot start a writer thread".to_owned();
                        (Position::default(), ReceiveEnd::Failed(reason))
                    }
                },
                () = told_to_stop(&mut stopped), if sender.is_some() => {
                    broken = Some("the receiver cancelled the transfer".to_owned());
                    sender = None;
                }
                next = self.next(&mut chunks), if sender.is_some() => match next {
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
                        broken = Some(reason);
                        sender = None;
                    }
                },
            }
        }
    }

    /// Returns the next chunk once the rate limit allows it.
    async fn next(&self, chunks: &mut Streaming<SnapshotChunk>) -> Result<SnapshotChunk, String> {
        match tokio::time::timeout(CHUNK_TIMEOUT, chunks.message()).await {
            Ok(Ok(Some(chunk))) => {
                let wait = self.bucket.lock().take(chunk.data.len() as u64, clock::now());
                if !wait.is_zero() {
                    tokio::time::sleep(wait).await;
                }
                Ok(chunk)
            }
            Ok(Ok(None)) => Err("the sender ended the call".to_owned()),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err("timed out waiting for a chunk".to_owned()),
        }
    }

    /// Opens a transfer's staged file, sends the next needed chunk number to `opened`, and writes
    /// chunks until the last one. Returns the durable position. Blocks.
    fn write(
        &self,
        arrival: Arrival,
        expected: Position,
        opened: oneshot::Sender<u64>,
        mut chunks: mpsc::Receiver<SnapshotChunk>,
    ) -> (Position, ReceiveEnd) {
        let (engine, id) = (&*self.engine, arrival.id.clone());
        let mut staging = match Staging::open(engine, arrival, expected, self.checkpoint_bytes) {
            Ok(staging) => staging,
            Err(error) => return (Position::default(), ReceiveEnd::Failed(error.to_string())),
        };
        let progressed = |at| self.state.lock().desk.progressed(&id, at, clock::now());
        progressed(staging.position());
        // If the RPC was cancelled, the channel is closed and no chunks follow.
        let _ = opened.send(staging.position().next);
        let taken = loop {
            let Some(chunk) = chunks.blocking_recv() else {
                break Err(ReceiveEnd::Broken("the transfer was interrupted".to_owned()));
            };
            let length = chunk.data.len() as u64;
            match staging.take(chunk) {
                Err(ended) => break Err(ended),
                Ok(taken) => {
                    self.counters.snapshot_chunks_received.add(1);
                    self.counters.snapshot_bytes_received.add(length);
                    progressed(staging.position());
                    if taken == ChunkTaken::Last {
                        break Ok(());
                    }
                }
            }
        };
        staging.end(taken, engine)
    }

    fn conclude(
        &self,
        arrival: &Arrival,
        position: Position,
        ended: ReceiveEnd,
        message: Envelope,
    ) -> Result<SnapshotAnswer, String> {
        let deliver = || {
            let taken = (self.deliver)(arrival.from, message);
            self.counters.snapshots_received.add(u64::from(taken));
            taken
        };
        let (id, mut state) = (&arrival.id, self.state.lock());
        let verdict = state.desk.ended(id, ended, position, clock::now(), deliver);
        if !verdict.keep {
            // Remove it under the lock, before the sender can restart under the same name.
            remove(&*self.engine, id);
        }
        state.stops.remove(id);
        drop(state);
        self.ended.notify_waiters();
        self.closed.notify_all();
        verdict.answer
    }

    /// Returns the running and the partially received transfers, in queue order.
    pub(super) fn list(&self) -> Vec<SnapshotProgress> {
        self.state.lock().desk.list()
    }

    /// Stops all RPCs and blocks until their received data is durable.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        for stop in state.stops.values() {
            stop.send_replace(true);
        }
        let deadline = std::time::Instant::now() + CLOSING;
        while state.desk.running() > 0 {
            if self.closed.wait_until(&mut state, deadline).timed_out() {
                tracing::warn!("shutting down while snapshots are still being received");
                return;
            }
        }
    }
}

impl ReceiverState {
    fn stop(&self, id: &str) {
        if let Some(stop) = self.stops.get(id) {
            stop.send_replace(true);
        }
    }
}

/// Periodically removes abandoned transfers, until the receiver is dropped.
pub(super) async fn sweep(receiver: Weak<Receiver>) {
    loop {
        tokio::time::sleep(SWEEP).await;
        let Some(receiver) = receiver.upgrade() else { return };
        let gone = receiver.state.lock().desk.expire(clock::now());
        if gone.is_empty() {
            continue;
        }
        receiver.counters.snapshots_abandoned.add(gone.len() as u64);
        tracing::info!(count = gone.len(), "removing abandoned partial snapshots");
        let _ = background::spawn("snapshot-sweep", move || {
            gone.iter().for_each(|id| remove(&*receiver.engine, id));
        })
        .await;
    }
}

async fn told_to_stop(stopped: &mut watch::Receiver<bool>) {
    // The sender is dropped only when the RPC itself ends.
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

/// Removes a staged file that will not be installed.
pub(super) fn remove(engine: &dyn Engine, id: &str) {
    if let Err(error) = engine.discard_staged(id) {
        tracing::warn!(id, %error, "cannot remove an unused snapshot");
    }
}
