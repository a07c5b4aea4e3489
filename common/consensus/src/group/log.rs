//! raft-rs's `Storage` for one group: an in-memory tail of entries on top of the engine.
//!
//! Entries stay in memory from the time raft-rs hands them out for writing until they are applied
//! locally and, on a leader, replicated to all members. Older ones are read from the engine inside
//! `step`. That is acceptable because followers rarely lag beyond the tail, raft-rs's message size
//! bounds the read, and the `raft` column family is small enough to stay cached.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use quorate_engine::{Cf, Direction, Engine, EngineError, WriteBatch};
use quorate_proto::RegionId;
use quorate_proto::limits::INITIAL_INDEX;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::records;

pub(crate) struct GroupLog {
    engine: Arc<dyn Engine>,
    group: RegionId,
    hard_state: HardState,
    pub(crate) conf: ConfState,
    /// The (index, term) of the last truncated, the last appended and the last applied entry.
    truncated: (u64, u64),
    last: (u64, u64),
    applied: (u64, u64),
    /// An index from which all entries have the term of the last one. Truncation needs the term of
    /// an evicted entry, and would otherwise read it from the engine.
    last_term_since: u64,
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    /// Estimated size of the log in bytes.
    bytes: u64,
    /// An engine error that occurred inside raft-rs, which reports only a generic storage error.
    /// The caller of `step` takes it from here.
    engine_error: RefCell<Option<EngineError>>,
}

fn corrupt(group: RegionId, reason: impl ToString) -> EngineError {
    EngineError::Corrupt { what: format!("log of {group}"), reason: reason.to_string() }
}

fn size_of(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 32
}

impl GroupLog {
    /// Loads a group's log state from the engine. A group without records starts with an empty log.
    pub(crate) fn load(
        engine: Arc<dyn Engine>,
        group: RegionId,
        applied: (u64, u64),
        conf: ConfState,
    ) -> Result<Self, EngineError> {
        let bad = |error: records::BadRecord| corrupt(group, error);
        let mut hard = match engine.get(Cf::Raft, &records::hard_state_key(group))? {
            Some(value) => records::parse_hard_state(group, &value).map_err(bad)?,
            // Start at term 1 or higher, because raft-rs treats messages of term 0 as local.
            None => HardState { term: applied.1.max(1), ..HardState::default() },
        };
        let truncated = match engine.get(Cf::Raft, &records::truncated_key(group))? {
            Some(value) => records::parse_truncated(group, &value).map_err(bad)?,
            None if applied.0 == 0 => (0, 0),
            None => (INITIAL_INDEX, INITIAL_INDEX),
        };
        let mut last = truncated;
        let (start, end) = records::entry_bounds(group);
        let mut damaged = None;
        engine.scan(Cf::Raft, &start, &end, Direction::Reverse, &mut |key, value| {
            match (records::entry_index(key), records::entry_term(group, value)) {
                (Some(index), Ok(term)) if index > truncated.0 => last = (index, term),
                (Some(_), Ok(_)) => {}
                (None, _) => {
                    damaged = Some(records::BadRecord { group, what: "log entry key" });
                }
                (_, Err(error)) => damaged = Some(error),
            }
            ControlFlow::Break(())
        })?;
        if let Some(error) = damaged {
            return Err(bad(error));
        }
        hard.commit = hard.commit.max(applied.0);
        if last.0 < hard.commit {
            let reason = format!("last index {} is below commit index {}", last.0, hard.commit);
            return Err(corrupt(group, reason));
        }
        // A damaged entry must not stop the start, because it may never be needed.
        let first = records::entry_key(group, truncated.0 + 1);
        let bytes = match last.0 > truncated.0 {
            true => engine.approximate_size(Cf::Raft, &first, &end).unwrap_or(0),
            false => 0,
        };
        Ok(Self {
            engine,
            group,
            hard_state: hard,
            conf,
            truncated,
            last,
            applied,
            last_term_since: last.0,
            tail: VecDeque::new(),
            tail_bytes: 0,
            bytes,
            engine_error: RefCell::new(None),
        })
    }

    pub(crate) fn take_failure(&self) -> Option<EngineError> {
        self.engine_error.borrow_mut().take()
    }

    pub(crate) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub(crate) fn truncated_index(&self) -> u64 {
        self.truncated.0
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.0
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Estimates the size of the applied entries after `index`.
    pub(crate) fn applied_bytes_after(&self, index: u64) -> u64 {
        let average = self.bytes / (self.last.0 - self.truncated.0).max(1);
        average * self.applied.0.saturating_sub(index.max(self.truncated.0))
    }

    /// Puts entries that raft-rs wants persisted into the tail and into the batch. They may
    /// replace a suffix of the log.
    pub(crate) fn append(&mut self, entries: Vec<Entry>, batch: &mut WriteBatch) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        let old_last = self.last.0;
        let (group, commit) = (self.group, self.hard_state.commit);
        assert!(
            first > commit,
            "{group}: append at {first} would overwrite committed index {commit}"
        );
        assert!(
            first <= old_last + 1,
            "{group}: gap in the log: last index {old_last}, append at {first}"
        );
        while self.tail.back().is_some_and(|entry| entry.index >= first) {
            if let Some(entry) = self.tail.pop_back() {
                self.tail_bytes -= size_of(&entry);
                self.bytes = self.bytes.saturating_sub(size_of(&entry) as u64);
            }
        }
        for entry in &entries {
            records::put_entry(self.group, entry, batch);
            if self.last != (entry.index - 1, entry.term) {
                self.last_term_since = entry.index;
            }
            self.last = (entry.index, entry.term);
            self.tail_bytes += size_of(entry);
            self.bytes += size_of(entry) as u64;
        }
        match self.tail.is_empty() {
            true => self.tail = entries.into(),
            false => self.tail.extend(entries),
        }
        if self.last.0 < old_last {
            batch.delete_range(
                Cf::Raft,
                records::entry_key(self.group, self.last.0 + 1),
                records::entry_key(self.group, old_last + 1),
            );
        }
    }

    pub(crate) fn set_hard_state(&mut self, hard: HardState, batch: &mut WriteBatch) {
        let (old, group) = (&self.hard_state, self.group);
        assert!(
            hard.term >= old.term,
            "{group}: term regressed from {} to {}",
            old.term,
            hard.term
        );
        // Voting twice in one term could elect two leaders.
        let may_vote = hard.term > old.term || old.vote == 0;
        assert!(may_vote || hard.vote == old.vote, "{group}: a second vote in term {}", old.term);
        assert!(hard.commit >= old.commit, "{group}: commit index regressed to {}", hard.commit);
        records::put_hard_state(self.group, &hard, batch);
        self.hard_state = hard;
    }

    pub(crate) fn record_commit(&mut self, commit: u64) {
        let (group, known) = (self.group, self.hard_state.commit);
        assert!(commit >= known, "{group}: commit index regressed from {known} to {commit}");
        self.hard_state.commit = commit;
    }

    pub(crate) fn set_applied(&mut self, index: u64, term: u64) {
        let (group, known) = (self.group, self.applied);
        assert!((index, term) >= known, "{group}: applied regressed from {known:?} to {index}");
        assert!(index <= self.last.0, "{group}: applied index {index} is beyond the log");
        self.applied = (index, term);
    }

    /// Evicts applied entries up to `index` from the tail. They can still be read from the engine.
    pub(crate) fn shrink_tail(&mut self, index: u64) {
        let index = index.min(self.applied.0);
        while self.tail.front().is_some_and(|entry| entry.index <= index) {
            if let Some(entry) = self.tail.pop_front() {
                self.tail_bytes -= size_of(&entry);
            }
        }
        if self.tail.is_empty() {
            self.tail = VecDeque::new();
        }
    }

    /// Returns true if the tail has entries that [`GroupLog::shrink_tail`] can evict.
    pub(crate) fn holds_applied_entries(&self) -> bool {
        self.tail.front().is_some_and(|entry| entry.index <= self.applied.0)
    }

    pub(crate) fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    /// Removes the log up to and including `index`, which must be applied.
    pub(crate) fn truncate(
        &mut self,
        index: u64,
        batch: &mut WriteBatch,
    ) -> Result<(), raft::Error> {
        if index <= self.truncated.0 || index > self.applied.0 {
            return Ok(());
        }
        let term = self.term(index)?;
        let share = (index - self.truncated.0) as f64 / (self.last.0 - self.truncated.0) as f64;
        self.bytes -= (self.bytes as f64 * share) as u64;
        self.shrink_tail(index);
        self.bytes = self.bytes.max(self.tail_bytes as u64);
        batch.delete_range(
            Cf::Raft,
            records::entry_key(self.group, self.truncated.0 + 1),
            records::entry_key(self.group, index + 1),
        );
        self.truncated = (index, term);
        records::put_truncated(self.group, index, term, batch);
        Ok(())
    }

    /// Repairs a damaged log without reading it: truncates all applied entries and rewrites the
    /// hard state and truncated state. Of the possibly damaged records, only the unapplied entries
    /// are then still needed.
    pub(crate) fn rewrite_applied(&mut self, batch: &mut WriteBatch) {
        if self.applied.0 == 0 || self.truncate(self.applied.0, batch).is_err() {
            return;
        }
        let (group, (index, term)) = (self.group, self.truncated);
        let (start, end) = (records::group_bounds(group).0, records::entry_key(group, index + 1));
        batch.delete_range(Cf::Raft, start, end);
        records::put_truncated(group, index, term, batch);
        records::put_hard_state(group, &self.hard_state, batch);
    }

    /// Discards the whole log and restarts it at a snapshot's index.
    pub(crate) fn restore(
        &mut self,
        index: u64,
        term: u64,
        conf: ConfState,
        mut hard: HardState,
        batch: &mut WriteBatch,
    ) {
        let (group, commit) = (self.group, self.hard_state.commit);
        assert!(index >= commit, "{group}: snapshot index {index} is below commit index {commit}");
        let (start, end) = records::entry_bounds(self.group);
        batch.delete_range(Cf::Raft, start, end);
        self.tail = VecDeque::new();
        self.tail_bytes = 0;
        self.bytes = 0;
        self.truncated = (index, term);
        self.last = (index, term);
        self.last_term_since = index;
        self.conf = conf;
        records::put_truncated(self.group, index, term, batch);
        hard.commit = index;
        self.set_hard_state(hard, batch);
    }

    fn fail<A>(&self, error: EngineError) -> raft::Result<A> {
        let message = error.to_string();
        *self.engine_error.borrow_mut() = Some(error);
        Err(raft::Error::Store(StorageError::Other(message.into())))
    }

    /// Reads the entries `low..high` from the engine. Stops early only if they exceed `limit`
    /// bytes.
    fn read(&self, low: u64, high: u64, limit: u64) -> raft::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut size = 0;
        let mut bad_record = None;
        let scanned = self.engine.scan(
            Cf::Raft,
            &records::entry_key(self.group, low),
            &records::entry_key(self.group, high),
            Direction::Forward,
            &mut |key, value| {
                let index = records::entry_index(key).unwrap_or(0);
                let value = bytes::Bytes::copy_from_slice(value);
                match records::parse_entry(self.group, index, value) {
                    Ok(entry) if index == low + entries.len() as u64 => {
                        size += size_of(&entry) as u64;
                        if !entries.is_empty() && size > limit {
                            return ControlFlow::Break(());
                        }
                        entries.push(entry);
                        ControlFlow::Continue(())
                    }
                    Ok(_) => ControlFlow::Break(()),
                    Err(error) => {
                        bad_record = Some(error);
                        ControlFlow::Break(())
                    }
                }
            },
        );
        match scanned {
            Ok(()) => {}
            // Applied entries are read only for a lagging member, which can take a snapshot
            // instead. The engine has recorded the damage and will have the log truncated.
            Err(EngineError::Corrupt { .. }) if low <= self.applied.0 => {
                return Err(raft::Error::Store(StorageError::Compacted));
            }
            Err(error) => return self.fail(error),
        }
        if let Some(error) = bad_record {
            return self.fail(corrupt(self.group, error));
        }
        let next = low + entries.len() as u64;
        if next < high && size <= limit {
            return self.fail(corrupt(self.group, format!("entry {next} is missing")));
        }
        Ok(entries)
    }
}

impl Storage for GroupLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last.0 + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        if low >= high {
            return Ok(Vec::new());
        }
        let limit = max_size.into().unwrap_or(u64::MAX);
        let tail_first = self.tail.front().map_or(u64::MAX, |entry| entry.index);
        // Without a limit, return the whole range, even if it spans the engine and the tail:
        // raft-rs searches for membership changes with a single call, and would miss the rest.
        let mut entries = match low < tail_first {
            true => self.read(low, high.min(tail_first), limit)?,
            // Usually there is one entry, and a growing vector would allocate four.
            false => Vec::with_capacity(1),
        };
        let next = low + entries.len() as u64;
        if next == high || next < tail_first {
            return Ok(entries);
        }
        let mut size: u64 = entries.iter().map(|entry| size_of(entry) as u64).sum();
        let range = (next - tail_first) as usize..(high - tail_first) as usize;
        for entry in self.tail.range(range) {
            size += size_of(entry) as u64;
            if !entries.is_empty() && size > limit {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated.0 {
            return Ok(self.truncated.1);
        }
        if index < self.truncated.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last.0 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        if index >= self.last_term_since {
            return Ok(self.last.1);
        }
        if index == self.applied.0 {
            return Ok(self.applied.1);
        }
        if let Some(first) = self.tail.front().map(|entry| entry.index)
            && index >= first
        {
            return Ok(self.tail[(index - first) as usize].term);
        }
        Ok(self.read(index, index + 1, u64::MAX)?[0].term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last.0)
    }

    /// Returns only the metadata. The data is read when the snapshot is sent, possibly at a later
    /// index.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        if self.applied.0 < request_index || self.applied.0 == 0 {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = self.applied.0;
        snapshot.mut_metadata().term = self.applied.1;
        *snapshot.mut_metadata().mut_conf_state() = self.conf.clone();
        Ok(snapshot)
    }
}
