//! Snapshot streams: reorders incoming messages and dispatches them to the sender or receiver.
//!
//! A transfer is a bidirectional stream. The network drops, delays and reorders packets, but a
//! stream delivers them in order and without gaps. A dropped packet therefore breaks the
//! connection (`Cx::piece`), which each end detects independently.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::engine::EngineError;
use quorate_consensus::multi_raft::{MakeSnapshot, RaftEvent};
use quorate_consensus::snapshot::DeliveryOutcome;
use quorate_proto::NodeId;

use super::Process;
use crate::sim::cx::Cx;
use crate::sim::messages::{Piece, SimEvent, SnapshotCall, SnapshotMessage, SnapshotStep};

/// Restores the order of one direction of a stream.
#[derive(Debug, Default)]
pub(super) struct Ear {
    next: u64,
    early: BTreeMap<u64, SnapshotMessage>,
}

impl Ear {
    /// Creates a buffer for a stream whose opening message was already received.
    pub(super) fn open() -> Self {
        Self { next: 1, early: BTreeMap::new() }
    }

    /// Adds a message and returns those that are now deliverable, in order.
    pub(super) fn hear(&mut self, number: u64, words: SnapshotMessage) -> Vec<SnapshotMessage> {
        self.early.insert(number, words);
        let mut heard = Vec::new();
        while let Some(words) = self.early.remove(&self.next) {
            self.next += 1;
            heard.push(words);
        }
        heard
    }
}

impl Process {
    /// Handles a message of a snapshot stream.
    pub(crate) fn heard(
        &mut self,
        from: NodeId,
        piece: Piece,
        cx: &mut Cx,
    ) -> Result<(), EngineError> {
        let Piece { call, number, words } = piece;
        if matches!(words, SnapshotMessage::Unknown) {
            return self.hung_up(call, cx);
        }
        let is_ours = call.from == self.id;
        let up = self.life();
        let ear = if is_ours { up.sending.ear(call) } else { up.receiving.ear(call) };
        let Some(ear) = ear else {
            if let (SnapshotMessage::Open(header), 0, false) = (&words, number, is_ours) {
                return self.arrive(from, call, (**header).clone(), cx);
            }
            cx.piece(self.id, from, Piece { call, number: 0, words: SnapshotMessage::Unknown });
            return Ok(());
        };
        for words in ear.hear(number, words) {
            match words {
                SnapshotMessage::Answer(answer) => self.answered(call, answer, cx)?,
                SnapshotMessage::Chunk(chunk) => self.take_in(call, *chunk, cx),
                SnapshotMessage::Ended(reason) => self.broke_off(call, &reason, cx)?,
                SnapshotMessage::Open(_) | SnapshotMessage::Unknown => {}
            }
        }
        Ok(())
    }

    /// Handles a broken connection, or a stream that the other end does not know.
    pub(crate) fn hung_up(&mut self, call: SnapshotCall, cx: &mut Cx) -> Result<(), EngineError> {
        self.broke_off(call, "the connection broke", cx)
    }

    fn broke_off(
        &mut self,
        call: SnapshotCall,
        reason: &str,
        cx: &mut Cx,
    ) -> Result<(), EngineError> {
        if call.from == self.id {
            self.ended(call, DeliveryOutcome::Broken(reason.to_owned()), cx);
            return Ok(());
        }
        self.keep(call, reason, cx)
    }

    /// Schedules `step` after `wait` on this process's clock plus `takes` of virtual time.
    pub(super) fn later(&self, wait: Duration, takes: u64, step: SnapshotStep, cx: &mut Cx) {
        let wait = self.clock.takes(wait.as_nanos() as u64);
        cx.after(wait + takes, SimEvent::Transfer { node: self.id, life: self.life, step });
    }

    /// Runs a scheduled step of a snapshot transfer.
    pub(crate) fn transfer(&mut self, step: SnapshotStep, cx: &mut Cx) -> Result<(), EngineError> {
        match step {
            SnapshotStep::Dispatch => self.dispatch(cx)?,
            SnapshotStep::Leave(call, chunk) => self.leave(call, *chunk, cx)?,
            SnapshotStep::Write(call) => self.write(call, cx)?,
            SnapshotStep::GiveUp(call) => self.keep(call, "the call was given up", cx)?,
            SnapshotStep::Tell(MakeSnapshot { group, to, .. }, delivered) => {
                self.mail(RaftEvent::SnapshotSent { group, to, delivered }, cx);
            }
        }
        Ok(())
    }
}
