//! Receives snapshots in a simulated process, executing the decisions of `ReceiveRegistry`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_consensus::snapshot::{
    Admission, ChunkOutcome, ChunkWriter, ReceiveOutcome, ReceiveRegistry, TransferPosition,
    TransferRequest, busy, result, resume_at,
};
use quorate_consensus::time::Instant;
use quorate_engine::{Engine, EngineError, MemoryEngine};
use quorate_proto::NodeId;
use quorate_proto::rate_limit::ByteLimiter;
use quorate_proto::wire::peer::{Envelope, SnapshotAnswer, SnapshotChunk, SnapshotHeader};

use super::Process;
use super::snapshot_stream::ReorderBuffer;
use super::stage_mutant::EarlyCheckpointStage;
use crate::cx::SimContext;
use crate::event_queue::MS;
use crate::messages::{SimEvent, SnapshotCall, SnapshotMessage, SnapshotPacket, SnapshotStep};
use crate::mutant::Mutant;
use crate::random::StreamId;
use crate::settings::SnapshotSettings;
use crate::world::Fault;

/// The delay of writing a chunk, or of cancelling a stream.
const WRITE_DELAY: (u64, u64) = (0, 3 * MS);

/// The downtime of a process that crashes while writing a chunk.
const DOWNTIME: (u64, u64) = (5 * MS, 800 * MS);

/// The incoming snapshot transfers of a process.
pub(crate) struct IncomingSnapshots {
    registry: ReceiveRegistry,
    limiter: ByteLimiter,
    /// The open streams.
    calls: BTreeMap<SnapshotCall, SnapshotReceiving>,
    /// Streams that wait for an earlier stream of the same transfer to close.
    waiting: Vec<(SnapshotCall, TransferRequest, Envelope)>,
    /// Partial transfers from before a restart that have not been resumed yet.
    restored_ids: BTreeSet<String>,
}

struct SnapshotReceiving {
    transfer: TransferRequest,
    message: Envelope,
    staging: ChunkWriter,
    reorder_buffer: ReorderBuffer,
    /// Chunks received but not yet written.
    chunks: VecDeque<SnapshotChunk>,
}

impl IncomingSnapshots {
    /// Restores the partial transfers that earlier runs of the process left on disk.
    pub(super) fn new(
        settings: &SnapshotSettings,
        disk: &MemoryEngine,
        now: Instant,
    ) -> Result<Self, EngineError> {
        let mut registry =
            ReceiveRegistry::new(settings.receiving, Duration::from_nanos(settings.resume));
        let unfinished = disk.unfinished_files()?;
        let restored_ids = unfinished.iter().map(|(id, _)| id.clone()).collect();
        for id in registry.restore_all(unfinished, now) {
            disk.discard_staged(&id)?;
        }
        let limiter = ByteLimiter::new(settings.rate);
        Ok(Self { registry, limiter, calls: BTreeMap::new(), waiting: Vec::new(), restored_ids })
    }

    pub(super) fn reorder_buffer(&mut self, call: SnapshotCall) -> Option<&mut ReorderBuffer> {
        self.calls.get_mut(&call).map(|incoming| &mut incoming.reorder_buffer)
    }

    /// Returns the open streams from `node`.
    pub(crate) fn calls_from(&self, node: NodeId) -> impl Iterator<Item = SnapshotCall> {
        self.calls.keys().filter(move |call| call.from == node).copied()
    }

    /// Returns the open streams that have staged at least one chunk.
    pub(crate) fn started_streams(&self) -> impl Iterator<Item = SnapshotCall> {
        let has_started = |(_, incoming): &(&SnapshotCall, &SnapshotReceiving)| {
            incoming.staging.position().next_chunk > 0
        };
        self.calls.iter().filter(has_started).map(|(call, _)| *call)
    }
}

impl Process {
    /// Handles the header of a new incoming stream.
    pub(super) fn on_header(
        &mut self,
        from: NodeId,
        call: SnapshotCall,
        header: SnapshotHeader,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let running = self.running();
        let bytes = running.receiving.registry.space_needed(header.total_bytes);
        let detector = &running.monitor.detector;
        let has_space =
            detector.has_space_for(bytes) || (header.is_needed && detector.fits_reserve(bytes));
        let reason = match TransferRequest::of(from, header) {
            Ok(_) if !has_space => "not enough disk space".to_owned(),
            Ok((transfer, message)) if self.admits(&message) => {
                return self.admit(call, transfer, message, cx);
            }
            Ok(_) => "the snapshot was not admitted".to_owned(),
            Err(reason) => reason,
        };
        self.reply(call, 0, result(Err(reason)), cx);
        Ok(())
    }

    fn reply(
        &self,
        call: SnapshotCall,
        number: u64,
        response: SnapshotAnswer,
        cx: &mut SimContext,
    ) {
        cx.send_snapshot_packet(
            self.id,
            call.from,
            SnapshotPacket { call, number, message: SnapshotMessage::Response(response) },
        );
    }

    fn admit(
        &mut self,
        call: SnapshotCall,
        transfer: TransferRequest,
        message: Envelope,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let now = self.local_time(cx);
        let response = match self.running().receiving.registry.admit(transfer.clone(), now) {
            Admission::Resume { from, superseded } => {
                for id in superseded {
                    self.cancel(&id, cx);
                    self.disk.discard_staged(&id)?;
                }
                resume_at(self.open(call, transfer, from, message, cx)?)
            }
            Admission::TakeOver => {
                self.cancel(&transfer.id, cx);
                self.running().receiving.waiting.push((call, transfer, message));
                return Ok(());
            }
            Admission::Busy(wait) => {
                cx.checks.transfers.postponed += 1;
                busy(wait)
            }
            Admission::Finished => result(Ok(())),
        };
        self.reply(call, 0, response, cx);
        Ok(())
    }

    /// Opens the staged file of a transfer and returns the number of the next chunk needed.
    fn open(
        &mut self,
        call: SnapshotCall,
        transfer: TransferRequest,
        expected: TransferPosition,
        message: Envelope,
        cx: &mut SimContext,
    ) -> Result<u64, EngineError> {
        let (id, now) = (transfer.id.clone(), self.local_time(cx));
        let bytes = cx.settings.snapshots.checkpoint_bytes;
        let mut staging = ChunkWriter::open(&self.disk, transfer.clone(), expected, bytes)?;
        let at = staging.position();
        if cx.has_mutant(Mutant::CheckpointBeforeChunkSync) {
            let stage = match self.disk.resume_stage(&id)? {
                Some((stage, _)) => stage,
                None => self.disk.stage(&id)?,
            };
            staging = ChunkWriter::new(
                transfer.clone(),
                Box::new(EarlyCheckpointStage::new(stage)),
                at,
                bytes,
            );
        }
        let receiving = &mut self.running().receiving;
        receiving.registry.record_progress(&id, at, now);
        if receiving.restored_ids.remove(&id) && at.next_chunk > 0 {
            cx.checks.transfers.restored += 1;
        }
        let (reorder_buffer, chunks) = (ReorderBuffer::open(), VecDeque::new());
        receiving
            .calls
            .insert(call, SnapshotReceiving { transfer, message, staging, reorder_buffer, chunks });
        Ok(at.next_chunk)
    }

    /// Queues a received chunk, to be written when the rate limit allows.
    pub(super) fn on_chunk(
        &mut self,
        call: SnapshotCall,
        chunk: SnapshotChunk,
        cx: &mut SimContext,
    ) {
        let Some(incoming) = self.running().receiving.calls.get_mut(&call) else { return };
        incoming.chunks.push_back(chunk);
        if incoming.chunks.len() == 1 {
            self.schedule_write(call, cx);
        }
    }

    fn schedule_write(&mut self, call: SnapshotCall, cx: &mut SimContext) {
        let now = self.local_time(cx);
        let receiving = &mut self.running().receiving;
        let incoming = receiving.calls.get(&call);
        let Some(chunk) = incoming.and_then(|incoming| incoming.chunks.front()) else { return };
        let wait = receiving.limiter.take(chunk.data.len() as u64, now);
        let duration = cx.random_in(StreamId::Transfers(self.id), WRITE_DELAY);
        self.schedule_step(wait, duration, SnapshotStep::Write(call), cx);
    }

    /// Writes the next queued chunk.
    pub(super) fn write_next_chunk(
        &mut self,
        call: SnapshotCall,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let (node, now) = (self.id, self.local_time(cx));
        let receiving = &mut self.running().receiving;
        let Some(incoming) = receiving.calls.get_mut(&call) else { return Ok(()) };
        let Some(chunk) = incoming.chunks.pop_front() else { return Ok(()) };
        let chunk_outcome = match incoming.staging.write_chunk(chunk) {
            Ok(chunk_outcome) => chunk_outcome,
            Err(ended) => return self.finish(call, Err(ended), cx),
        };
        cx.checks.transfers.chunks += 1;
        receiving.registry.record_progress(&incoming.transfer.id, incoming.staging.position(), now);
        if cx.net.faulty && cx.random_bool(StreamId::Transfers(node), cx.settings.snapshots.crashes)
        {
            let down = cx.random_in(StreamId::Transfers(node), DOWNTIME);
            cx.schedule_after(0, SimEvent::Fault(Fault::Kill { node, down }));
        }
        match chunk_outcome {
            ChunkOutcome::More => {
                self.schedule_write(call, cx);
                Ok(())
            }
            ChunkOutcome::Last => self.finish(call, Ok(()), cx),
        }
    }

    /// Closes an interrupted stream and keeps its partial data.
    pub(super) fn interrupt_receive(
        &mut self,
        call: SnapshotCall,
        reason: &str,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        self.running().receiving.waiting.retain(|(waiting, ..)| *waiting != call);
        self.finish(call, Err(ReceiveOutcome::Interrupted(reason.to_owned())), cx)
    }

    /// Cancels the open stream of transfer `id` after a short delay.
    fn cancel(&mut self, id: &str, cx: &mut SimContext) {
        let matching_call = |(call, incoming): (&SnapshotCall, &SnapshotReceiving)| {
            (incoming.transfer.id == id).then_some(*call)
        };
        if let Some(call) = self.running().receiving.calls.iter().find_map(matching_call) {
            let duration = cx.random_in(StreamId::Transfers(self.id), WRITE_DELAY);
            self.schedule_step(Duration::ZERO, duration, SnapshotStep::Cancel(call), cx);
        }
    }

    fn finish(
        &mut self,
        call: SnapshotCall,
        stream_result: Result<(), ReceiveOutcome>,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let (node, now, disk) = (self.id, self.local_time(cx), self.disk.clone());
        let receiving = &mut self.running().receiving;
        let Some(incoming) = receiving.calls.remove(&call) else { return Ok(()) };
        let SnapshotReceiving {
            transfer: TransferRequest { id, from, .. }, message, staging, ..
        } = incoming;
        let (durable, ended) = staging.end(stream_result, &disk);
        cx.note(format_args!("{node} has staged {id} up to {}: {ended:?}", durable.next_chunk));
        let mut delivered = false;
        let deliver = || {
            delivered = true;
            true
        };
        let outcome = receiving.registry.on_call_ended(&id, ended, durable, now, deliver);
        if delivered {
            if self.store().is_some() {
                cx.checks.check_snapshot_conf(node, &message);
            }
            self.on_frame(from, vec![message], cx);
        }
        if !outcome.keep_staged {
            disk.discard_staged(&id)?;
        }
        // The first response had number 0; this one closes the stream.
        match outcome.response {
            Ok(response) => self.reply(call, 1, response, cx),
            Err(reason) => cx.send_snapshot_packet(
                node,
                from,
                SnapshotPacket { call, number: 1, message: SnapshotMessage::Ended(reason) },
            ),
        }
        let waiting = std::mem::take(&mut self.running().receiving.waiting);
        waiting
            .into_iter()
            .try_for_each(|(call, transfer, message)| self.admit(call, transfer, message, cx))
    }

    /// Removes expired partial snapshots.
    pub(crate) fn expire_partial_snapshots(
        &mut self,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let now = self.local_time(cx);
        for id in self.running().receiving.registry.expire(now) {
            cx.checks.transfers.abandoned += 1;
            cx.note(format_args!("{} removes {id}: its transfer was not resumed", self.id));
            self.disk.discard_staged(&id)?;
        }
        Ok(())
    }
}
