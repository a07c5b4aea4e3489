//! The simulator's in-memory engine, which can simulate crashes.
//!
//! Written and synced data are tracked separately. The write-ahead log is one sequence of batches
//! across all column families. Each unsynced batch keeps an undo record, so that
//! [`MemoryEngine::crash`] can roll back all but a prefix of them. A sync drops the undo records.
//!
//! Staged files (data written for a later ingest) are durable once finished and are not part of
//! that sequence. As in [`RocksEngine`], an ingest syncs all earlier writes and is itself durable.
//!
//! The engine is deterministic: it uses no clock, randomness or hash order.
//!
//! [`RocksEngine`]: crate::RocksEngine

mod damage;
mod read;
mod stage;
mod versions;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::KeyRange;

use self::stage::{MemoryStage, StagedRecord};
use self::versions::{Entry, Versions};
use crate::{
    Cf, Damage, Direction, Engine, EngineError, EngineStats, Op, Reader, ResumedStage, ScrubStep,
    Stage, WriteBatch, check_staged_name, commit_ts_of,
};

/// An in-memory sorted store with a simulated disk. Clones share the same engine.
#[derive(Clone, Debug, Default)]
pub struct MemoryEngine {
    state: Arc<Mutex<MemoryState>>,
}

#[derive(Debug, Default)]
struct MemoryState {
    families: [Versions; Cf::ALL.len()],
    /// Number of the last batch.
    last_batch: u64,
    /// Number of open snapshots at each batch number.
    snapshots: BTreeMap<u64, usize>,
    /// Undo records of the unsynced batches, oldest first.
    unsynced: Vec<Vec<(Cf, Entry)>>,
    staged: BTreeMap<String, Arc<Vec<StagedRecord>>>,
    /// Unfinished staged files as of their last checkpoint, each with the opaque bytes that the
    /// caller passed to [`Stage::checkpoint`].
    unfinished: BTreeMap<String, (Vec<StagedRecord>, Bytes)>,
    /// Ranges that cannot be read; see [`MemoryEngine::corrupt`].
    damage: Vec<Damage>,
    /// The error that every write returns after a crash or a failure.
    poison: Option<EngineError>,
    /// Set by a crash: reads fail as well.
    crashed: bool,
    /// Number of disk operations left before an injected failure, if one is set.
    operations_left: Option<usize>,
    sync_fault: bool,
    stats: EngineStats,
}

impl MemoryEngine {
    /// Creates an empty engine.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure and returns the engine that a restarted process finds: all synced
    /// data, and the first `keep(n)` of the `n` unsynced batches (capped at `n`). All handles and
    /// snapshots of this engine then fail with [`EngineError::Closed`]. Injected faults and the
    /// poisoned state are not carried over.
    pub fn crash(&self, keep: impl FnOnce(usize) -> usize) -> MemoryEngine {
        let mut state = std::mem::take(&mut *self.state.lock());
        {
            let mut old_state = self.state.lock();
            old_state.poison = Some(EngineError::Closed);
            old_state.crashed = true;
        }
        state.snapshots.clear();
        state.families.iter_mut().for_each(Versions::drop_old_versions);
        let kept = keep(state.unsynced.len()).min(state.unsynced.len());
        state.last_batch += 1;
        let number = state.last_batch;
        for replaced in state.unsynced.drain(kept..).rev() {
            for (cf, (key, value)) in replaced.into_iter().rev() {
                state.families[cf.index()].set(&key, value, number, false);
            }
        }
        // Batches replayed by recovery are durable.
        let restarted = MemoryState {
            families: state.families,
            last_batch: number,
            staged: state.staged,
            unfinished: state.unfinished,
            damage: state.damage,
            ..MemoryState::default()
        };
        MemoryEngine { state: Arc::new(Mutex::new(restarted)) }
    }

    /// Returns the number of batches written since the last sync.
    pub fn unsynced(&self) -> usize {
        self.state.lock().unsynced.len()
    }

    /// Makes the next sync fail and poison the engine.
    pub fn fail_next_sync(&self) {
        self.state.lock().sync_fault = true;
    }

    /// Lets this many more disk operations succeed (writes, syncs, ingests and discards). The next
    /// operation fails without effect and poisons the engine.
    pub fn fail_after(&self, operations: usize) {
        self.state.lock().operations_left = Some(operations);
    }
}

impl MemoryState {
    fn check_writable(&self) -> Result<(), EngineError> {
        self.poison.clone().map_or(Ok(()), Err)
    }

    fn check_readable(&self) -> Result<(), EngineError> {
        if self.crashed { Err(EngineError::Closed) } else { Ok(()) }
    }

    fn poison(&mut self, error: EngineError) -> EngineError {
        self.poison = Some(error.clone());
        error
    }

    /// Counts one disk operation, and fails if an injected fault is due.
    fn count_disk_operation(&mut self) -> Result<(), EngineError> {
        self.check_writable()?;
        match &mut self.operations_left {
            Some(0) => return Err(self.poison(fault("writing to disk"))),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }

    fn write(&mut self, batch: WriteBatch) -> Result<(), EngineError> {
        self.count_disk_operation()?;
        if batch.is_empty() {
            return Ok(());
        }
        self.stats.batches += 1;
        self.stats.written_bytes += batch.bytes() as u64;
        self.last_batch += 1;
        let mut replaced = Vec::with_capacity(batch.len());
        for op in batch.into_ops() {
            match op {
                Op::Put { cf, key, value } => self.set(cf, key, Some(value), &mut replaced),
                Op::Delete { cf, key } => self.set(cf, key, None, &mut replaced),
                Op::DeleteRange { cf, start, end } => {
                    self.clear_range(cf, &start, &end, &mut replaced);
                }
            }
        }
        self.unsynced.push(replaced);
        Ok(())
    }

    fn set(&mut self, cf: Cf, key: Bytes, value: Option<Bytes>, replaced: &mut Vec<(Cf, Entry)>) {
        let keep = !self.snapshots.is_empty();
        let before = self.families[cf.index()].set(&key, value, self.last_batch, keep);
        replaced.push((cf, (key, before)));
    }

    fn clear_range(&mut self, cf: Cf, start: &[u8], end: &[u8], replaced: &mut Vec<(Cf, Entry)>) {
        let (start, end) = bounds(start, end);
        let family = &self.families[cf.index()];
        for (key, _) in family.page(start, end, Direction::Forward, u64::MAX, usize::MAX) {
            self.set(cf, key, None, replaced);
        }
    }

    fn sync(&mut self) -> Result<(), EngineError> {
        self.count_disk_operation()?;
        if std::mem::take(&mut self.sync_fault) {
            return Err(self.poison(fault("syncing")));
        }
        self.unsynced.clear();
        self.stats.syncs += 1;
        Ok(())
    }
}

fn fault(during: &str) -> EngineError {
    EngineError::Fatal { during: during.to_owned(), reason: "simulated fault".to_owned() }
}

impl Engine for MemoryEngine {
    fn snapshot(&self) -> Box<dyn Reader + Send> {
        Box::new(self.view())
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        self.state.lock().write(batch)
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.state.lock().sync()
    }

    fn stage(&self, name: &str) -> Result<Box<dyn Stage>, EngineError> {
        check_staged_name(name);
        let mut state = self.state.lock();
        state.check_writable()?;
        state.unfinished.remove(name);
        Ok(Box::new(MemoryStage::new(Arc::clone(&self.state), name, Vec::new())))
    }

    fn resume_stage(&self, name: &str) -> Result<Option<ResumedStage>, EngineError> {
        check_staged_name(name);
        let state = self.state.lock();
        state.check_writable()?;
        let Some((entries, note)) = state.unfinished.get(name).cloned() else { return Ok(None) };
        Ok(Some((Box::new(MemoryStage::new(Arc::clone(&self.state), name, entries)), note)))
    }

    fn unfinished_files(&self) -> Result<Vec<(String, Bytes)>, EngineError> {
        let state = self.state.lock();
        state.check_readable()?;
        let pair = |(name, (_, note)): (&String, &(_, Bytes))| (name.clone(), note.clone());
        Ok(state.unfinished.iter().map(pair).collect())
    }

    fn staged_files(&self) -> Result<Vec<String>, EngineError> {
        let state = self.state.lock();
        state.check_readable()?;
        Ok(state.staged.keys().cloned().collect())
    }

    fn discard_staged(&self, name: &str) -> Result<(), EngineError> {
        check_staged_name(name);
        let mut state = self.state.lock();
        state.count_disk_operation()?;
        state.staged.remove(name);
        state.unfinished.remove(name);
        Ok(())
    }

    fn ingest(&self, name: &str, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        self.state.lock().ingest(name, &Cf::region(start, end))
    }

    fn ingest_overwriting(&self, name: &str) -> Result<(), EngineError> {
        self.state.lock().ingest(name, &[])
    }

    fn staged_commits(&self, name: &str) -> Result<Option<(KeyRange, u64)>, EngineError> {
        let file = self.state.lock().staged.get(name).cloned();
        let file = file.ok_or_else(|| EngineError::NotStaged { name: name.to_owned() })?;
        let keys = || file.iter().filter(|(cf, ..)| *cf == Cf::Write).map(|(_, key, _)| &key[..]);
        let ends = keys().next().zip(keys().next_back());
        let range = ends.map(|(first, last)| KeyRange::new(first.to_vec(), [last, &[0]].concat()));
        Ok(range.zip(keys().map(commit_ts_of).max()))
    }

    fn prepare_ingest(&self, name: &str) -> Result<(), EngineError> {
        let state = self.state.lock();
        state.check_writable()?;
        let found = state.staged.contains_key(name);
        if found { Ok(()) } else { Err(EngineError::NotStaged { name: name.to_owned() }) }
    }

    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
        let state = self.state.lock();
        state.check_readable()?;
        if let Some((_, error)) = state.first_damage(cf, start, end, Direction::Forward) {
            return Err(error);
        }
        let (start, end) = bounds(start, end);
        Ok(state.families[cf.index()].bytes(start, end))
    }

    fn damage(&self) -> Vec<Damage> {
        self.state.lock().damage.iter().filter(|it| it.cf.number().is_some()).cloned().collect()
    }

    fn excise(&self, damage: &Damage) -> Result<(), EngineError> {
        self.state.lock().excise(damage)
    }

    fn scrub(&self, budget_bytes: u64) -> Result<ScrubStep, EngineError> {
        self.state.lock().scrub(budget_bytes)
    }

    fn stats(&self) -> EngineStats {
        let state = self.state.lock();
        let snapshots = state.snapshots.values().sum::<usize>() as u64;
        let all = (Bound::Unbounded, Bound::Unbounded);
        let held = |family: &Versions| family.bytes(all.0, all.1);
        let memtable_bytes = state.families.iter().map(held).sum();
        EngineStats { memtable_bytes, snapshots, ..state.stats }
    }
}

fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    let end = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
    (Bound::Included(start), end)
}
