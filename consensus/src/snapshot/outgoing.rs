//! A group's data at one moment, on its way to another process.
//!
//! It is taken when its turn has come, and kept while a broken transfer may still be gone on with, so
//! that all attempts send the same chunks.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::wire::peer::snapshot_answer::Answer;
use quorate_proto::wire::peer::{
    Envelope, Hello, SnapshotAnswer, SnapshotChunk, SnapshotHeader, SnapshotMeta,
};
use quorate_proto::{LogIndex, Term};
use raft::eraftpb::MessageType;

use super::DeliveryOutcome;
use super::cutting::{Cutter, Marks};
use crate::engine::{EngineError, Reader};
use crate::multi_raft::{GroupMember, MakeSnapshot, conf_of};

/// A consistent snapshot of a group's state machine, ready to be sent.
pub struct SnapshotSource {
    /// Last applied entry in it.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The members at that entry.
    pub members: Vec<GroupMember>,
    /// First key of its data.
    pub start: Bytes,
    /// First key beyond; empty: no bound.
    pub end: Bytes,
    /// What the receiving state machine needs beside the data.
    pub state: Bytes,
    /// The engine as it was then.
    pub reader: Box<dyn Reader + Send>,
}

impl std::fmt::Debug for SnapshotSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}..{:?} at {}", self.start, self.end, self.index)
    }
}

/// A snapshot under a name that no other transfer ever has, and how far it was read.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    /// Goes ahead of the chunks, and is handed to the receiver's group behind the last one.
    pub message: Envelope,
    /// The data.
    pub source: SnapshotSource,
    marks: Marks,
    /// Roughly the bytes of all chunks; 0 until it was looked up.
    pub total_bytes: u64,
}

impl OutgoingSnapshot {
    /// The name is made of group, receiver, index, the incarnation of the process, and `number`, which
    /// the process counts up.
    pub(super) fn new(
        make: &MakeSnapshot,
        incarnation: u64,
        number: u64,
        source: SnapshotSource,
    ) -> Self {
        let (group, index) = (make.group, source.index.0);
        let meta = SnapshotMeta {
            id: format!("{group}-{}-{index}-{incarnation:x}-{number}", make.to),
            index,
            term: source.term.0,
            conf: Some(conf_of(&source.members)),
            state: source.state.clone(),
        };
        let message = Envelope {
            group: group.0,
            from_peer: make.from.0,
            to_peer: make.to.0,
            kind: MessageType::MsgSnapshot as u32,
            term: make.term.0,
            snapshot: Some(meta),
            ..Envelope::default()
        };
        let marks = Marks::new(source.start.clone());
        Self { message, source, marks, total_bytes: 0 }
    }

    /// The name of its transfer.
    pub fn name(&self) -> String {
        self.message.snapshot.as_ref().map(|meta| meta.id.clone()).unwrap_or_default()
    }

    /// What a call begins with.
    pub fn header(&self, hello: Option<Hello>) -> SnapshotHeader {
        let (message, total_bytes) = (Some(self.message.clone()), self.total_bytes);
        SnapshotHeader { hello, message, total_bytes }
    }

    /// What the receiver's first answer means: the chunk to go on at, and the bytes of those before it.
    ///
    /// # Errors
    /// How the call has ended.
    pub fn goes_on_at(&self, answer: SnapshotAnswer) -> Result<(u64, u64), DeliveryOutcome> {
        let Some(Answer::GoOn(go_on)) = answer.answer else {
            return Err(DeliveryOutcome::of(answer));
        };
        let next = go_on.next_sequence;
        match self.marks.at(next) {
            Some(mark) => Ok((next, mark.bytes)),
            None => Err(DeliveryOutcome::Refused(format!(
                "the receiver has more than was sent: chunk {next} is the next"
            ))),
        }
    }

    /// Reads chunk `from` and those behind it. A chunk ends with the record that makes it `size` bytes
    /// or more. `take` gets each of them, with the bytes of all up to and with it, and says whether it
    /// wants more.
    ///
    /// # Errors
    /// The data cannot be read.
    pub fn read(
        &mut self,
        from: u64,
        size: usize,
        take: &mut dyn FnMut(SnapshotChunk, u64) -> bool,
    ) -> Result<(), EngineError> {
        // It was seen that somebody has read so far.
        let Some(mut cutter) = Cutter::new(&mut self.marks, from, size) else { return Ok(()) };
        let mut more = true;
        for (cf, range) in cutter.rest(&self.source.end) {
            let visit = &mut |key: &[u8], value: &[u8]| {
                if let Some(chunk) = cutter.add(cf, key, value) {
                    more = take(chunk, cutter.bytes());
                }
                if more { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            self.source.reader.sweep(cf, &range.start, &range.end, visit)?;
            if !more {
                return Ok(());
            }
        }
        let before = cutter.bytes();
        let last = cutter.finish();
        let bytes = before + last.data.len() as u64;
        take(last, bytes);
        Ok(())
    }
}
