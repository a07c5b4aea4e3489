//! The deduplication table: which operations a region has applied, to which keys and with what
//! outcome. These are the client sessions of section 6.3 of Ongaro's Raft thesis.
//!
//! The table is held in memory and stored as a log of records, which is rewritten when half of it
//! is obsolete. The log's tail is stored with the applied index, so most operations need no extra
//! write.
//!
//! A record is dropped when its client acknowledges the response, or after [`RETENTION_MS`]. In
//! both cases later retries of the operation are rejected.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message;
use quorate_engine::{Cf, EngineError, Reader, WriteBatch};
use quorate_proto::KeyRange;
use quorate_proto::wire::command::{OperationLog, OperationRecord};
use quorate_proto::wire::raw::OperationId;

use crate::core::format::keys::corrupt;
use crate::core::format::region_error::RegionError;
use crate::core::format::value::NEVER;

const MINUTE_MS: u64 = 60_000;
/// Maximum age at which an operation is accepted.
pub const MAX_AGE_MS: u64 = 10 * MINUTE_MS;
/// How far in the future an operation's issue time may be, to allow for client clock skew.
pub const MAX_CLOCK_SKEW_MS: u64 = 5 * MINUTE_MS;
/// Minimum retention of an unacknowledged record.
pub const RETENTION_MS: u64 = 20 * MINUTE_MS;
const _: () = assert!(
    MAX_CLOCK_SKEW_MS + MAX_AGE_MS < RETENTION_MS,
    "a record must outlive all retries of its operation"
);
/// Extra retention, so that old records are trimmed in batches.
const TRIM_INTERVAL_MS: u64 = 5 * MINUTE_MS;
/// Table size at which operations with a user-chosen id are rejected. Operations with an
/// SDK-generated id are rejected at twice this size, unless they acknowledge earlier records or are
/// their session's oldest unacknowledged operation.
const MAX_TABLE_BYTES: usize = 32 << 20;
/// Size at which the log's tail is written out as a *chunk*, a value under its own engine key.
const TAIL_BYTES: usize = 768;
/// Chunk size when the log is rewritten.
const CHUNK_BYTES: usize = 64 << 10;
const CHUNK_KEY_TAG: u8 = b'o';

/// A region's deduplication table.
pub(in crate::core) struct Operations {
    /// The region's start key.
    start: Bytes,
    chunks: u64,
    tail: Vec<u8>,
    oldest_ms: u64,
    /// Whether the fields below have been loaded from the log, which happens on first use.
    is_loaded: bool,
    sessions: BTreeMap<Box<[u8]>, ClientSession>,
    live_bytes: usize,
    log_bytes: usize,
}

struct ClientSession {
    /// The client has acknowledged the responses to all lower sequence numbers.
    acked_below: u64,
    /// Ordered by sequence. An operation has several records if its keys were written by several
    /// commands, as when it is retried after a split or merge.
    records: VecDeque<StoredRecord>,
}

/// A record, kept encoded because it is rarely read.
#[derive(PartialEq, Eq)]
struct StoredRecord {
    sequence: u64,
    time_ms: u64,
    encoded: Box<[u8]>,
}

impl StoredRecord {
    fn decode(&self) -> OperationRecord {
        OperationRecord::decode_length_delimited(&*self.encoded)
            .expect("the record was encoded by this store")
    }
}

/// Returns the key range that a record covers.
pub(in crate::core) fn covered_range(record: &OperationRecord) -> KeyRange {
    match &record.end {
        Some(end) => KeyRange::new(record.key.clone(), end.clone()),
        None => KeyRange::inclusive(record.key.clone(), &record.key),
    }
}

/// Visits the stored records of the region starting at `start`, including obsolete ones.
pub(in crate::core) fn replay(
    reader: &dyn Reader,
    start: &[u8],
    log: &OperationLog,
    mut visit: impl FnMut(OperationRecord),
) -> Result<(), EngineError> {
    let what = "a region's operation log";
    let chunks = (0..log.chunks)
        .map(|chunk| reader.get(Cf::Journal, &super::key(start, CHUNK_KEY_TAG, chunk)));
    for chunk in chunks.chain([Ok(Some(log.tail.clone()))]) {
        let mut chunk = chunk?.ok_or_else(|| corrupt(what, &"a chunk is missing"))?;
        while !chunk.is_empty() {
            let record = OperationRecord::decode_length_delimited(&mut chunk);
            visit(record.map_err(|error| corrupt(what, &error))?);
        }
    }
    Ok(())
}

impl Operations {
    pub(super) fn new(start: Bytes, log: Option<OperationLog>) -> Self {
        let is_loaded = log.is_none();
        let OperationLog { chunks, tail, oldest_ms } =
            log.unwrap_or(OperationLog { oldest_ms: NEVER, ..OperationLog::default() });
        let (tail, sessions) = (tail.into(), BTreeMap::new());
        Self { start, chunks, tail, oldest_ms, is_loaded, sessions, live_bytes: 0, log_bytes: 0 }
    }

    pub(super) fn state(&self) -> Option<OperationLog> {
        let &Self { chunks, oldest_ms, .. } = self;
        (oldest_ms != NEVER).then(|| OperationLog {
            chunks,
            tail: Bytes::copy_from_slice(&self.tail),
            oldest_ms,
        })
    }

    fn load(&mut self, reader: &dyn Reader) -> Result<(), EngineError> {
        if !self.is_loaded {
            let (start, log) = (self.start.clone(), self.state().unwrap_or_default());
            replay(reader, &start, &log, |record| self.insert(&record))?;
            self.is_loaded = true;
        }
        Ok(())
    }

    /// Returns the records of the parts of an operation that have been applied.
    pub(in crate::core) fn find(
        &mut self,
        id: &OperationId,
        reader: &dyn Reader,
    ) -> Result<Vec<OperationRecord>, EngineError> {
        self.load(reader)?;
        let Some(ClientSession { records, .. }) = self.sessions.get(&*id.client) else {
            return Ok(Vec::new());
        };
        let from = records.range(records.partition_point(|stored| stored.sequence < id.sequence)..);
        Ok(from
            .take_while(|stored| stored.sequence == id.sequence)
            .map(StoredRecord::decode)
            .collect())
    }

    /// Checks that an operation not found by [`Self::find`] was never applied, and that it may be
    /// applied now.
    pub(in crate::core) fn admit(&self, id: &OperationId, time_ms: u64) -> Result<(), RegionError> {
        let session = self.sessions.get(&*id.client);
        if !is_current(id, time_ms) || session.is_some_and(|it| id.sequence < it.acked_below) {
            return Err(RegionError::OperationIdOutOfWindow { time_ms });
        }
        // Sequence 0 marks a user-chosen id.
        let capacity = if id.sequence == 0 { MAX_TABLE_BYTES } else { 2 * MAX_TABLE_BYTES };
        let frees_space = session
            .is_some_and(|it| id.acked_below > it.acked_below || id.sequence == it.acked_below);
        if !frees_space && self.live_bytes >= capacity {
            return Err(RegionError::Busy(
                "the region's table of operation ids (last 20 minutes) is full: split the region",
            ));
        }
        Ok(())
    }

    /// Records an admitted operation.
    pub(in crate::core) fn record(&mut self, record: &OperationRecord, batch: &mut WriteBatch) {
        assert!(self.is_loaded, "deduplication table not loaded: call `find` before `record`");
        let encoded = record.encode_length_delimited_to_vec();
        self.tail.extend_from_slice(&encoded);
        self.oldest_ms = self.oldest_ms.min(record.time_ms);
        self.insert_encoded(record, encoded);
        if self.log_bytes > 2 * self.live_bytes + TAIL_BYTES / 4 {
            self.rewrite(batch);
        } else {
            self.spill(TAIL_BYTES, batch);
        }
    }

    fn insert(&mut self, record: &OperationRecord) {
        self.insert_encoded(record, record.encode_length_delimited_to_vec());
    }

    fn insert_encoded(&mut self, record: &OperationRecord, encoded: Vec<u8>) {
        self.log_bytes += encoded.len();
        let Some(id) = &record.id else { return };
        let session = match self.sessions.get_mut(&*id.client) {
            Some(session) => session,
            // A user-chosen id has a session with a single record, and there may be very many such
            // ids, so allocate space for one record only.
            None => self.sessions.entry(id.client[..].into()).or_insert_with(|| ClientSession {
                acked_below: 0,
                records: VecDeque::with_capacity(1),
            }),
        };
        session.acked_below = session.acked_below.max(id.acked_below.min(id.sequence));
        let new = StoredRecord {
            sequence: id.sequence,
            time_ms: record.time_ms,
            encoded: encoded.into(),
        };
        let records = &mut session.records;
        let at = records.partition_point(|stored| stored.sequence <= id.sequence);
        let mut same_sequence =
            records.range(..at).rev().take_while(|stored| stored.sequence == id.sequence);
        // If the halves of a split are merged again, both bring the same record.
        if !same_sequence.any(|stored| *stored == new) {
            self.live_bytes += new.encoded.len();
            records.insert(at, new);
        }
        let acked = records.partition_point(|stored| stored.sequence < session.acked_below);
        self.live_bytes -= records.drain(..acked).map(|stored| stored.encoded.len()).sum::<usize>();
    }

    fn spill(&mut self, min_bytes: usize, batch: &mut WriteBatch) {
        if self.tail.len() >= min_bytes {
            let key = super::key(&self.start, CHUNK_KEY_TAG, self.chunks);
            batch.put(Cf::Journal, key, std::mem::take(&mut self.tail));
            self.chunks += 1;
        }
    }

    /// Deletes the log and returns the table, leaving it empty.
    fn clear(&mut self, batch: &mut WriteBatch) -> BTreeMap<Box<[u8]>, ClientSession> {
        for chunk in 0..self.chunks {
            batch.delete(Cf::Journal, super::key(&self.start, CHUNK_KEY_TAG, chunk));
        }
        self.tail.clear();
        (self.chunks, self.oldest_ms, self.live_bytes, self.log_bytes) = (0, NEVER, 0, 0);
        std::mem::take(&mut self.sessions)
    }

    /// Rewrites the log from the table.
    fn rewrite(&mut self, batch: &mut WriteBatch) {
        let sessions = self.clear(batch);
        for stored in sessions.values().flat_map(|session| &session.records) {
            self.tail.extend_from_slice(&stored.encoded);
            self.live_bytes += stored.encoded.len();
            self.oldest_ms = self.oldest_ms.min(stored.time_ms);
            self.spill(CHUNK_BYTES, batch);
        }
        self.spill(TAIL_BYTES, batch);
        (self.sessions, self.log_bytes) = (sessions, self.live_bytes);
    }

    /// Returns the time from which [`Self::trim`] drops records.
    pub(super) fn trim_ms(&self) -> u64 {
        self.oldest_ms.saturating_add(RETENTION_MS + TRIM_INTERVAL_MS)
    }

    pub(super) fn trim(
        &mut self,
        time_ms: u64,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<(), EngineError> {
        if time_ms >= self.trim_ms() {
            self.load(reader)?;
            // Rebuild the table, so that it equals that of a replica that loads the log.
            let all = self.clear(batch).into_values().flat_map(|session| session.records);
            for stored in all.filter(|stored| time_ms - stored.time_ms < RETENTION_MS) {
                self.insert(&stored.decode());
            }
            self.rewrite(batch);
        }
        Ok(())
    }

    /// Copies the records of `before` for `range`, like [`Self::repartition`] but without clearing
    /// them.
    pub(super) fn inherit<'a>(
        &mut self,
        before: impl Iterator<Item = &'a Self>,
        range: &KeyRange,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<(), EngineError> {
        for old in before {
            replay(reader, &old.start, &old.state().unwrap_or_default(), |record| {
                let is_sdk_generated = record.id.as_ref().is_some_and(|id| id.sequence != 0);
                if is_sdk_generated || range.overlaps(&covered_range(&record)) {
                    self.insert(&record);
                }
            })?;
        }
        self.rewrite(batch);
        Ok(())
    }

    /// Redistributes records for a split or merge. The record of a user-chosen id goes to the
    /// regions of its keys. Records of SDK sessions go to every region, because they also carry the
    /// session's acknowledged sequence number.
    pub(super) fn repartition(
        before: &mut [&mut Self],
        after: &[KeyRange],
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<Vec<Self>, EngineError> {
        let mut parts: Vec<Self> =
            after.iter().map(|range| Self::new(range.start.clone(), None)).collect();
        for old in before {
            old.load(reader)?;
            for stored in old.clear(batch).into_values().flat_map(|session| session.records) {
                let record = stored.decode();
                let keys = covered_range(&record);
                for (part, range) in parts.iter_mut().zip(after) {
                    if stored.sequence != 0 || range.overlaps(&keys) {
                        part.insert(&record);
                    }
                }
            }
        }
        parts.iter_mut().for_each(|part| part.rewrite(batch));
        Ok(parts)
    }
}

/// Returns true if an id was issued close enough to `time_ms` to be applied then.
pub(in crate::core) fn is_current(id: &OperationId, time_ms: u64) -> bool {
    (time_ms.saturating_sub(MAX_AGE_MS)..=time_ms.saturating_add(MAX_CLOCK_SKEW_MS))
        .contains(&id.issued_ms)
}
