//! The receiver's chunks: checked one by one, and put into the staged file of their transfer.
//!
//! What is durable, as of the last checkpoint, is what the next call goes on behind; a chunk is
//! taken where it is the next one and as it was sent. A digest of all of them ends the transfer.

use bytes::{Buf, Bytes};
use prost::Message;
use quorate_proto::wire::peer::{SnapshotChunk, StagedTransfer};

use super::cutting::FAMILY_SHIFT;
use super::{Arrival, Position, ReceiveEnd, fold};
use crate::engine::{Cf, Engine, EngineError, Stage};

/// A staged file, and where it stands.
pub struct Staging {
    arrival: Arrival,
    stage: Box<dyn Stage>,
    position: Position,
    /// As of the last checkpoint.
    durable: Position,
    checkpoint_bytes: u64,
}

/// A chunk was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkTaken {
    /// Others follow.
    More,
    /// It was the last one, and all that was sent is here.
    Last,
}

impl Staging {
    /// Opens the file of a transfer that is `expected` to stand there. What the disk has counts,
    /// not what is remembered. A checkpoint is made after so many bytes.
    ///
    /// # Errors
    /// The file can be neither read nor created.
    pub fn open(
        engine: &dyn Engine,
        arrival: Arrival,
        expected: Position,
        checkpoint_bytes: u64,
    ) -> Result<Self, EngineError> {
        let resumed = match expected.next {
            0 => None,
            _ => engine.resume_stage(&arrival.id)?,
        };
        if let Some((stage, note)) = resumed
            && let Ok(staged) = StagedTransfer::decode(note)
        {
            return Ok(Self::new(arrival, stage, Position::of(&staged), checkpoint_bytes));
        }
        let stage = engine.stage(&arrival.id)?;
        Ok(Self::new(arrival, stage, Position::default(), checkpoint_bytes))
    }

    /// Of a file that is durable up to there.
    pub fn new(
        arrival: Arrival,
        stage: Box<dyn Stage>,
        durable: Position,
        checkpoint_bytes: u64,
    ) -> Self {
        Self { arrival, stage, position: durable, durable, checkpoint_bytes }
    }

    /// How far it has come. Not all of that is durable.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Takes the next chunk.
    ///
    /// # Errors
    /// How the call ends, for [`Staging::end`]: [`ReceiveEnd::Broken`] where the chunk is not the
    /// next one or was damaged on its way (it is sent again); [`ReceiveEnd::Failed`] where no later
    /// chunk makes it good.
    pub fn take(&mut self, chunk: SnapshotChunk) -> Result<ChunkTaken, ReceiveEnd> {
        let failed = |error: EngineError| ReceiveEnd::Failed(error.to_string());
        let next = self.position.next;
        if chunk.sequence != next || crc32fast::hash(&chunk.data) != chunk.crc {
            return Err(ReceiveEnd::Broken(format!("chunk {next} is damaged or out of order")));
        }
        let length = chunk.data.len() as u64;
        let (mut data, mut records) = (chunk.data, 0);
        while !data.is_empty() {
            let record = take_record(&mut data);
            let (cf, key, value) =
                record.ok_or_else(|| ReceiveEnd::Failed("a record is cut off".to_owned()))?;
            self.stage.add(cf, &key, &value).map_err(failed)?;
            records += 1;
        }
        self.position = Position {
            next: next + 1,
            records: self.position.records + records,
            bytes: self.position.bytes + length,
            digest: fold(self.position.digest, chunk.crc),
        };
        if chunk.last {
            let (position, records) = (self.position, chunk.records);
            if position.records != records || position.digest != chunk.digest {
                let came = position.records;
                return Err(ReceiveEnd::Failed(format!(
                    "what came is not what was sent: {came} records of {records}"
                )));
            }
            return Ok(ChunkTaken::Last);
        }
        if self.position.bytes - self.durable.bytes >= self.checkpoint_bytes {
            self.checkpoint().map_err(failed)?;
        }
        Ok(ChunkTaken::More)
    }

    fn checkpoint(&mut self) -> Result<(), EngineError> {
        let note = self.arrival.note(self.position);
        self.stage.checkpoint(&note.encode_to_vec())?;
        self.durable = self.position;
        Ok(())
    }

    /// No more chunks come: ends the file where the last one was taken, and otherwise makes durable
    /// what came, so that the next call goes on from there. Returns up to where it is durable.
    pub fn end(
        mut self,
        taken: Result<(), ReceiveEnd>,
        engine: &dyn Engine,
    ) -> (Position, ReceiveEnd) {
        match taken {
            Ok(()) => {
                let finished = self.stage.finish();
                let finished = finished.and_then(|_| engine.prepare_ingest(&self.arrival.id));
                let failed = |error: EngineError| ReceiveEnd::Failed(error.to_string());
                (self.position, finished.map_or_else(failed, |()| ReceiveEnd::Finished))
            }
            Err(ReceiveEnd::Broken(reason)) => {
                if self.position != self.durable
                    && let Err(error) = self.checkpoint()
                {
                    return (self.durable, ReceiveEnd::Failed(error.to_string()));
                }
                (self.durable, ReceiveEnd::Broken(reason))
            }
            Err(ended) => (self.position, ended),
        }
    }
}

/// Takes the next record off a chunk; `None` where it is cut off, or of a family that no older
/// sender has.
fn take_record(data: &mut Bytes) -> Option<(Cf, Bytes, Bytes)> {
    if data.len() < 8 {
        return None;
    }
    let (head, value) = (data.get_u32_le(), data.get_u32_le() as usize);
    let cf = Cf::of_number(head >> FAMILY_SHIFT)?;
    let key = (head & ((1 << FAMILY_SHIFT) - 1)) as usize;
    if data.len() < key.checked_add(value)? {
        return None;
    }
    Some((cf, data.split_to(key), data.split_to(value)))
}

#[cfg(test)]
#[path = "staging_tests.rs"]
mod tests;
