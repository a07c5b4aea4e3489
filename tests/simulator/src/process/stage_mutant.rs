//! The staged snapshot file for the injected bug `Mutant::CheckpointBeforeChunkSync`.

use bytes::Bytes;
use quorate_engine::{Cf, EngineError, Stage, StagedFile};

/// A snapshot file writer that persists its resume point before the chunks that it covers.
pub(super) struct EarlyCheckpointStage {
    stage: Box<dyn Stage>,
    unwritten: Vec<(Cf, Bytes, Bytes)>,
}

impl EarlyCheckpointStage {
    pub(super) fn new(stage: Box<dyn Stage>) -> Self {
        Self { stage, unwritten: Vec::new() }
    }

    fn flush(&mut self) -> Result<(), EngineError> {
        for (cf, key, value) in self.unwritten.drain(..) {
            self.stage.add(cf, &key, &value)?;
        }
        Ok(())
    }
}

impl Stage for EarlyCheckpointStage {
    fn add(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        self.unwritten.push((cf, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        Ok(())
    }

    fn checkpoint(&mut self, note: &[u8]) -> Result<(), EngineError> {
        self.stage.checkpoint(note)?;
        self.flush()
    }

    fn finish(mut self: Box<Self>) -> Result<StagedFile, EngineError> {
        self.flush()?;
        self.stage.finish()
    }
}
