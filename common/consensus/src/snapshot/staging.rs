//! Verifies received chunks and writes them to the staged file of their transfer.
//!
//! A resumed RPC continues after the last durable checkpoint. A chunk is accepted only if it is the
//! next in sequence and its checksum matches. The last chunk carries a digest of all chunks.

use bytes::{Buf, Bytes};
use prost::Message;
use quorate_engine::{Cf, Engine, EngineError, Stage};
use quorate_proto::wire::peer::{SnapshotChunk, StagedTransfer};

use super::chunking::FAMILY_SHIFT;
use super::{ReceiveOutcome, TransferPosition, TransferRequest, fold_digest};

/// Writes the chunks of one transfer to its staged file and tracks the position.
pub struct ChunkWriter {
    request: TransferRequest,
    stage: Box<dyn Stage>,
    position: TransferPosition,
    /// The position at the last checkpoint.
    durable: TransferPosition,
    checkpoint_bytes: u64,
}

/// The result of accepting a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkOutcome {
    /// More chunks follow.
    More,
    /// It was the last chunk, and the whole snapshot is verified.
    Last,
}

impl ChunkWriter {
    /// Opens a transfer's staged file. If `expected` is past the start, resumes at the checkpoint
    /// on disk, even if that differs from `expected`, and starts over if there is none. The writer
    /// takes a checkpoint every `checkpoint_bytes`.
    ///
    /// # Errors
    /// The file can be neither read nor created.
    pub fn open(
        engine: &dyn Engine,
        request: TransferRequest,
        expected: TransferPosition,
        checkpoint_bytes: u64,
    ) -> Result<Self, EngineError> {
        let resumed = match expected.next_chunk {
            0 => None,
            _ => engine.resume_stage(&request.id)?,
        };
        if let Some((stage, note)) = resumed
            && let Ok(staged) = StagedTransfer::decode(note)
        {
            return Ok(Self::new(request, stage, TransferPosition::of(&staged), checkpoint_bytes));
        }
        let stage = engine.stage(&request.id)?;
        Ok(Self::new(request, stage, TransferPosition::default(), checkpoint_bytes))
    }

    /// Wraps a staged file that is durable up to `durable`.
    pub fn new(
        request: TransferRequest,
        stage: Box<dyn Stage>,
        durable: TransferPosition,
        checkpoint_bytes: u64,
    ) -> Self {
        Self { request, stage, position: durable, durable, checkpoint_bytes }
    }

    /// Returns the current position, which may be ahead of the durable one.
    pub fn position(&self) -> TransferPosition {
        self.position
    }

    /// Verifies and writes the next chunk.
    ///
    /// # Errors
    /// Returns the outcome to pass to [`ChunkWriter::end`]: [`ReceiveOutcome::Interrupted`] if the
    /// chunk is out of order or was damaged in transit, so that it is resent;
    /// [`ReceiveOutcome::Failed`] if the transfer cannot succeed.
    pub fn write_chunk(&mut self, chunk: SnapshotChunk) -> Result<ChunkOutcome, ReceiveOutcome> {
        let failed = |error: EngineError| ReceiveOutcome::Failed(error.to_string());
        let next = self.position.next_chunk;
        if chunk.sequence != next || crc32fast::hash(&chunk.data) != chunk.crc {
            return Err(ReceiveOutcome::Interrupted(format!(
                "chunk {next} is damaged or out of order"
            )));
        }
        let length = chunk.data.len() as u64;
        let (mut data, mut records) = (chunk.data, 0);
        while !data.is_empty() {
            let record = take_record(&mut data);
            let (cf, key, value) =
                record.ok_or_else(|| ReceiveOutcome::Failed("malformed record".to_owned()))?;
            self.stage.add(cf, &key, &value).map_err(failed)?;
            records += 1;
        }
        self.position = TransferPosition {
            next_chunk: next + 1,
            records: self.position.records + records,
            bytes: self.position.bytes + length,
            digest: fold_digest(self.position.digest, chunk.crc),
        };
        if chunk.last {
            let (position, records) = (self.position, chunk.records);
            if position.records != records || position.digest != chunk.digest {
                let received_records = position.records;
                return Err(ReceiveOutcome::Failed(format!(
                    "snapshot digest or record count mismatch: {received_records} records of {records}"
                )));
            }
            return Ok(ChunkOutcome::Last);
        }
        if self.position.bytes - self.durable.bytes >= self.checkpoint_bytes {
            self.checkpoint().map_err(failed)?;
        }
        Ok(ChunkOutcome::More)
    }

    fn checkpoint(&mut self) -> Result<(), EngineError> {
        let note = self.request.checkpoint_record(self.position);
        self.stage.checkpoint(&note.encode_to_vec())?;
        self.durable = self.position;
        Ok(())
    }

    /// Finishes the file if the last chunk was written. After an interruption, takes a checkpoint
    /// for the next RPC to resume from. Returns the position, which is durable unless the transfer
    /// failed, and the outcome.
    pub fn end(
        mut self,
        result: Result<(), ReceiveOutcome>,
        engine: &dyn Engine,
    ) -> (TransferPosition, ReceiveOutcome) {
        match result {
            Ok(()) => {
                let finished = self.stage.finish();
                let finished = finished.and_then(|_| engine.prepare_ingest(&self.request.id));
                let failed = |error: EngineError| ReceiveOutcome::Failed(error.to_string());
                (self.position, finished.map_or_else(failed, |()| ReceiveOutcome::Finished))
            }
            Err(ReceiveOutcome::Interrupted(reason)) => {
                if self.position != self.durable
                    && let Err(error) = self.checkpoint()
                {
                    return (self.durable, ReceiveOutcome::Failed(error.to_string()));
                }
                (self.durable, ReceiveOutcome::Interrupted(reason))
            }
            Err(outcome) => (self.position, outcome),
        }
    }
}

/// Removes the next record from a chunk. Returns `None` if it is truncated or its column family is
/// unknown.
fn take_record(data: &mut Bytes) -> Option<(Cf, Bytes, Bytes)> {
    if data.len() < 8 {
        return None;
    }
    let (head, value_len) = (data.get_u32_le(), data.get_u32_le() as usize);
    let cf = Cf::from_number(head >> FAMILY_SHIFT)?;
    let key_len = (head & ((1 << FAMILY_SHIFT) - 1)) as usize;
    if data.len() < key_len.checked_add(value_len)? {
        return None;
    }
    Some((cf, data.split_to(key_len), data.split_to(value_len)))
}

#[cfg(test)]
#[path = "staging_tests.rs"]
mod tests;
