//! Staged files of the in-memory engine: the equivalent of SST files written for later ingestion.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::KeyRange;

use super::MemoryState;
use crate::{Cf, EngineError, Stage, StagedFile};

/// Column family, key and value.
pub(super) type StagedRecord = (Cf, Bytes, Bytes);

/// A staged file being written.
pub(super) struct MemoryStage {
    state: Arc<Mutex<MemoryState>>,
    name: String,
    entries: Vec<StagedRecord>,
    bytes: u64,
}

impl MemoryStage {
    pub(super) fn new(
        state: Arc<Mutex<MemoryState>>,
        name: &str,
        entries: Vec<StagedRecord>,
    ) -> Self {
        let bytes = entries.iter().map(|(_, key, value)| (key.len() + value.len()) as u64).sum();
        Self { state, name: name.to_owned(), entries, bytes }
    }
}

impl Stage for MemoryStage {
    fn add(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        assert!(cf.number().is_some(), "cannot stage {cf:?}: it holds no region data");
        if self
            .entries
            .last()
            .is_some_and(|(last_cf, last, _)| (*last_cf, last.as_ref()) >= (cf, key))
        {
            return Err(EngineError::Unordered { name: self.name.clone() });
        }
        self.bytes += (key.len() + value.len()) as u64;
        self.entries.push((cf, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        Ok(())
    }

    fn checkpoint(&mut self, note: &[u8]) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        state.check_writable()?;
        let checkpoint = (self.entries.clone(), Bytes::copy_from_slice(note));
        state.unfinished.insert(self.name.clone(), checkpoint);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<StagedFile, EngineError> {
        let mut state = self.state.lock();
        state.check_writable()?;
        state.unfinished.remove(&self.name);
        let entries = self.entries.len() as u64;
        state.staged.insert(self.name.clone(), Arc::new(self.entries));
        Ok(StagedFile { name: self.name, entries, bytes: self.bytes })
    }
}

impl MemoryState {
    /// Clears the key ranges in `parts`, then inserts the entries of the staged file.
    pub(super) fn ingest(
        &mut self,
        name: &str,
        parts: &[(Cf, KeyRange)],
    ) -> Result<(), EngineError> {
        self.check_writable()?;
        let missing = || EngineError::NotStaged { name: name.to_owned() };
        let file = Arc::clone(self.staged.get(name).ok_or_else(missing)?);
        let inside = |(cf, key, _): &StagedRecord| {
            parts.iter().any(|(part, range)| part == cf && range.contains(key))
        };
        if !parts.is_empty() && !file.iter().all(inside) {
            return Err(EngineError::Unordered { name: name.to_owned() });
        }
        parts.iter().try_for_each(|(cf, range)| self.check_end(*cf, range))?;
        self.sync()?;
        self.last_batch += 1;
        let mut replaced = Vec::new();
        for (cf, range) in parts {
            self.clear_range(*cf, &range.start, &range.end, &mut replaced);
        }
        for (cf, key, value) in file.iter() {
            self.set(*cf, key.clone(), Some(value.clone()), &mut replaced);
        }
        Ok(())
    }
}
