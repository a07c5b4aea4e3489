//! A point-in-time snapshot of a group's data that is being sent to another node.
//!
//! It is taken when its transfer reaches the head of the queue, and kept for as long as the
//! transfer can be resumed, so that all attempts send the same chunks.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{EngineError, Reader};
use quorate_proto::wire::peer::snapshot_answer::Answer;
use quorate_proto::wire::peer::{
    Envelope, Hello, SnapshotAnswer, SnapshotChunk, SnapshotHeader, SnapshotMeta,
};
use quorate_proto::{LogIndex, Term};
use raft::eraftpb::MessageType;

use super::DeliveryOutcome;
use super::chunking::{ChunkIndex, Chunker};
use crate::api::SnapshotRequest;
use crate::members::{GroupMember, conf_of};

/// A consistent snapshot of a group's state machine, ready to be sent.
pub struct SnapshotSource {
    /// The index of the last applied entry in the snapshot.
    pub index: LogIndex,
    /// The term of that entry.
    pub term: Term,
    /// The members at that entry.
    pub members: Vec<GroupMember>,
    /// Inclusive start of its key range.
    pub start: Bytes,
    /// Exclusive end of its key range; empty if unbounded.
    pub end: Bytes,
    /// The metadata that the receiving state machine needs in addition to the data.
    pub state: Bytes,
    /// Metadata that may differ between replicas. The receiver gets it appended to `state`.
    pub local_state: Bytes,
    /// The engine snapshot to read the data from.
    pub reader: Box<dyn Reader + Send>,
}

impl std::fmt::Debug for SnapshotSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}..{:?} at {}", self.start, self.end, self.index)
    }
}

/// A snapshot with its unique transfer id and its chunk boundaries so far.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    /// The Raft message. Sent before the chunks, and passed to the group after the last one.
    pub message: Envelope,
    /// The data.
    pub source: SnapshotSource,
    chunk_index: ChunkIndex,
    /// Estimated total size of all chunks; 0 until it is computed.
    pub total_bytes: u64,
    /// See [`SnapshotRequest::is_needed`].
    is_needed: bool,
}

impl OutgoingSnapshot {
    /// Creates a transfer whose id consists of the group, the receiver, the index, the process's
    /// incarnation (which changes on restart) and the sequence number `number`.
    pub(super) fn new(
        request: &SnapshotRequest,
        incarnation: u64,
        number: u64,
        source: SnapshotSource,
    ) -> Self {
        let (group, index) = (request.group, source.index.0);
        let meta = SnapshotMeta {
            id: format!("{group}-{}-{index}-{incarnation:x}-{number}", request.to),
            index,
            term: source.term.0,
            conf: Some(conf_of(&source.members)),
            state: [&source.state[..], &source.local_state[..]].concat().into(),
        };
        let message = Envelope {
            group: group.0,
            from_peer: request.from.0,
            to_peer: request.to.0,
            kind: MessageType::MsgSnapshot as u32,
            term: request.term.0,
            snapshot: Some(Box::new(meta)),
            ..Envelope::default()
        };
        let chunk_index = ChunkIndex::new(source.start.clone());
        Self { message, source, chunk_index, total_bytes: 0, is_needed: request.is_needed }
    }

    /// Returns the transfer id.
    pub fn name(&self) -> String {
        self.message.snapshot.as_ref().map(|meta| meta.id.clone()).unwrap_or_default()
    }

    /// Returns the header that starts an RPC.
    pub fn header(&self, hello: Option<Hello>) -> SnapshotHeader {
        let (message, total_bytes) = (Some(self.message.clone()), self.total_bytes);
        SnapshotHeader {
            hello,
            message,
            total_bytes,
            is_needed: self.is_needed,
            required_version: 0,
        }
    }

    /// Interprets the receiver's first response: the chunk to resume at, and the bytes before it.
    ///
    /// # Errors
    /// The RPC's outcome, if the response ends it.
    pub fn resume_position(&self, response: SnapshotAnswer) -> Result<(u64, u64), DeliveryOutcome> {
        let Some(Answer::GoOn(resume_at)) = response.answer else {
            return Err(DeliveryOutcome::of(response));
        };
        let next = resume_at.next_sequence;
        match self.chunk_index.at(next) {
            Some(mark) => Ok((next, mark.bytes)),
            None => Err(DeliveryOutcome::Refused(format!(
                "the receiver asked to resume at chunk {next}, which the sender has not read yet"
            ))),
        }
    }

    /// Reads the chunks starting at number `from`. A chunk ends with the record that brings it to
    /// `size` bytes or more. `on_chunk` receives each chunk with the cumulative byte count, and
    /// returns whether to continue.
    ///
    /// # Errors
    /// The data cannot be read.
    pub fn read(
        &mut self,
        from: u64,
        size: usize,
        on_chunk: &mut dyn FnMut(SnapshotChunk, u64) -> bool,
    ) -> Result<(), EngineError> {
        // `resume_position` has already checked that this chunk is known.
        let Some(mut chunker) = Chunker::new(&mut self.chunk_index, from, size) else {
            return Ok(());
        };
        let mut more = true;
        for (cf, range) in chunker.remaining_ranges(&self.source.end) {
            let visit = &mut |key: &[u8], value: &[u8]| {
                if let Some(chunk) = chunker.add(cf, key, value) {
                    more = on_chunk(chunk, chunker.bytes());
                }
                if more { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            self.source.reader.scan_uncached(cf, &range.start, &range.end, visit)?;
            if !more {
                return Ok(());
            }
        }
        let before = chunker.bytes();
        let last = chunker.finish();
        let bytes = before + last.data.len() as u64;
        on_chunk(last, bytes);
        Ok(())
    }
}
