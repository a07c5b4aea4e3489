//! Snapshot streams: reorders incoming messages and dispatches them to the sender or receiver.
//!
//! A transfer is a bidirectional stream. The network drops, delays and reorders packets, but a
//! stream delivers them in order and without gaps. A dropped packet therefore breaks the
//! connection (`SimContext::send_snapshot_packet`), which each end detects independently.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::api::{RaftEvent, SnapshotRequest};
use quorate_consensus::snapshot::DeliveryOutcome;
use quorate_engine::EngineError;
use quorate_proto::NodeId;

use super::Process;
use crate::cx::SimContext;
use crate::messages::{SimEvent, SnapshotCall, SnapshotMessage, SnapshotPacket, SnapshotStep};

/// Restores the order of one direction of a stream.
#[derive(Debug, Default)]
pub(super) struct ReorderBuffer {
    next: u64,
    early: BTreeMap<u64, SnapshotMessage>,
}

impl ReorderBuffer {
    /// Creates a buffer for a stream whose opening message was already received.
    pub(super) fn open() -> Self {
        Self { next: 1, early: BTreeMap::new() }
    }

    /// Adds a message and returns those that are now deliverable, in order.
    pub(super) fn push(&mut self, number: u64, message: SnapshotMessage) -> Vec<SnapshotMessage> {
        self.early.insert(number, message);
        let mut deliverable = Vec::new();
        while let Some(message) = self.early.remove(&self.next) {
            self.next += 1;
            deliverable.push(message);
        }
        deliverable
    }
}

impl Process {
    /// Handles a message of a snapshot stream.
    pub(crate) fn on_snapshot_packet(
        &mut self,
        from: NodeId,
        snapshot_packet: SnapshotPacket,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let SnapshotPacket { call, number, message } = snapshot_packet;
        if matches!(message, SnapshotMessage::Unknown) {
            return self.on_stream_broken(call, cx);
        }
        let is_sender = call.from == self.id;
        let state = self.running();
        let reorder_buffer = if is_sender {
            state.sending.reorder_buffer(call)
        } else {
            state.receiving.reorder_buffer(call)
        };
        let Some(reorder_buffer) = reorder_buffer else {
            if let (SnapshotMessage::Open(header), 0, false) = (&message, number, is_sender) {
                return self.on_header(from, call, (**header).clone(), cx);
            }
            cx.send_snapshot_packet(
                self.id,
                from,
                SnapshotPacket { call, number: 0, message: SnapshotMessage::Unknown },
            );
            return Ok(());
        };
        for message in reorder_buffer.push(number, message) {
            match message {
                SnapshotMessage::Response(response) => {
                    self.on_snapshot_response(call, response, cx)?
                }
                SnapshotMessage::Chunk(chunk) => self.on_chunk(call, *chunk, cx),
                SnapshotMessage::Ended(reason) => self.on_interrupted(call, &reason, cx)?,
                SnapshotMessage::Open(_) | SnapshotMessage::Unknown => {}
            }
        }
        Ok(())
    }

    /// Handles a broken connection, or a stream that the other end does not know.
    pub(crate) fn on_stream_broken(
        &mut self,
        call: SnapshotCall,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        self.on_interrupted(call, "the connection broke", cx)
    }

    fn on_interrupted(
        &mut self,
        call: SnapshotCall,
        reason: &str,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        if call.from == self.id {
            self.on_send_ended(call, DeliveryOutcome::Interrupted(reason.to_owned()), cx);
            return Ok(());
        }
        self.interrupt_receive(call, reason, cx)
    }

    /// Schedules `step` after `wait` on this process's clock plus `duration` of virtual time.
    pub(super) fn schedule_step(
        &self,
        wait: Duration,
        duration: u64,
        step: SnapshotStep,
        cx: &mut SimContext,
    ) {
        let wait = self.clock.to_virtual(wait.as_nanos() as u64);
        cx.schedule_after(
            wait + duration,
            SimEvent::Transfer { node: self.id, run_number: self.run_number, step },
        );
    }

    /// Runs a scheduled step of a snapshot transfer.
    pub(crate) fn run_transfer_step(
        &mut self,
        step: SnapshotStep,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        match step {
            SnapshotStep::Dispatch => self.poll_send_queue(cx)?,
            SnapshotStep::SendChunk(call, chunk) => self.send_chunk(call, *chunk, cx)?,
            SnapshotStep::Write(call) => self.write_next_chunk(call, cx)?,
            SnapshotStep::Cancel(call) => {
                self.interrupt_receive(call, "the call was given up", cx)?
            }
            SnapshotStep::ReportStatus(SnapshotRequest { group, to, .. }, delivered) => {
                self.post_event(RaftEvent::SnapshotSent { group, to, delivered }, cx);
            }
        }
        Ok(())
    }
}
