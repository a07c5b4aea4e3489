//! Splits a snapshot's records into chunks, at the same boundaries in every attempt.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::Cf;
use quorate_proto::KeyRange;
use quorate_proto::wire::peer::SnapshotChunk;

use super::fold_digest;

/// Extra buffer capacity for the last record, which takes a chunk beyond its target size.
const SPARE_BYTES: usize = 4_096;

/// Bit position of the column family's number within a record's key length field.
pub(super) const FAMILY_SHIFT: u32 = 24;

/// The start of a chunk, and the totals of the chunks before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChunkMark {
    /// The column family in which the chunk starts.
    pub(super) cf: Cf,
    /// The lowest key of that family that the chunk may contain.
    pub(super) start: Bytes,
    /// Number of records in earlier chunks.
    pub(super) records: u64,
    /// Total bytes of earlier chunks.
    pub(super) bytes: u64,
    /// Digest of the earlier chunks.
    pub(super) digest: u32,
}

/// The start of every chunk read so far, because the receiver may resume at any of them. Takes a
/// few dozen bytes per chunk.
#[derive(Debug)]
pub(super) struct ChunkIndex(Vec<ChunkMark>);

impl ChunkIndex {
    /// Creates the index of an unread snapshot whose data begins at `start`.
    pub(super) fn new(start: Bytes) -> Self {
        Self(vec![ChunkMark { cf: Cf::Data, start, records: 0, bytes: 0, digest: 0 }])
    }

    /// Returns the start of chunk `sequence`, or `None` if reading has not reached it.
    pub(super) fn at(&self, sequence: u64) -> Option<&ChunkMark> {
        self.0.get(usize::try_from(sequence).ok()?)
    }

    /// Records that chunk `sequence` was read and that the next one starts at `next`.
    fn record_read(&mut self, sequence: u64, next: ChunkMark) {
        let at = sequence as usize + 1;
        // A chunk that is read again is identical, because the snapshot is immutable.
        if at == self.0.len() {
            self.0.push(next);
        }
    }
}

/// Groups records, in key order, into chunks.
#[derive(Debug)]
pub(super) struct Chunker<'a> {
    marks: &'a mut ChunkIndex,
    /// The target size of a chunk in bytes.
    size: usize,
    sequence: u64,
    /// The start of the chunk being built.
    chunk_start: ChunkMark,
    data: BytesMut,
    records: u64,
}

impl<'a> Chunker<'a> {
    /// Resumes at chunk `sequence`. A chunk ends with the record that brings it to `size` bytes or
    /// more. Returns `None` if reading never reached that chunk.
    pub(super) fn new(marks: &'a mut ChunkIndex, sequence: u64, size: usize) -> Option<Self> {
        let at = marks.at(sequence)?.clone();
        let data = BytesMut::with_capacity(size + SPARE_BYTES);
        let records = at.records;
        Some(Self { marks, size, sequence, chunk_start: at, data, records })
    }

    /// Returns the unread key ranges of each family, for a region that ends at `end`.
    pub(super) fn remaining_ranges(&self, end: &[u8]) -> Vec<(Cf, KeyRange)> {
        let mut remaining_ranges = Cf::region(&self.marks.0[0].start, end);
        remaining_ranges.retain(|(cf, _)| *cf >= self.chunk_start.cf);
        if let Some((cf, range)) = remaining_ranges.first_mut()
            && *cf == self.chunk_start.cf
        {
            range.start = self.chunk_start.start.clone();
        }
        remaining_ranges
    }

    /// Returns the bytes of all chunks so far, including those of earlier attempts.
    pub(super) fn bytes(&self) -> u64 {
        self.chunk_start.bytes
    }

    /// Adds the next record. Returns the chunk that it completes, if any.
    ///
    /// # Panics
    /// If the family holds no region data.
    pub(super) fn add(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Option<SnapshotChunk> {
        let family = cf.number().expect("only region column families are sent");
        self.data.put_u32_le(key.len() as u32 | u32::from(family) << FAMILY_SHIFT);
        self.data.put_u32_le(value.len() as u32);
        self.data.put_slice(key);
        self.data.put_slice(value);
        self.records += 1;
        if self.data.len() < self.size {
            return None;
        }
        let mut start = BytesMut::with_capacity(key.len() + 1);
        start.put_slice(key);
        start.put_u8(0);
        let (sequence, records) = (self.sequence, self.records);
        let data = self.data.split().freeze();
        let crc = crc32fast::hash(&data);
        let (bytes, digest) =
            (self.chunk_start.bytes + data.len() as u64, fold_digest(self.chunk_start.digest, crc));
        self.chunk_start = ChunkMark { cf, start: start.freeze(), records, bytes, digest };
        self.marks.record_read(sequence, self.chunk_start.clone());
        self.sequence += 1;
        Some(SnapshotChunk { sequence, data, crc, ..SnapshotChunk::default() })
    }

    /// Returns the last chunk, which may be empty.
    pub(super) fn finish(self) -> SnapshotChunk {
        let (sequence, records) = (self.sequence, self.records);
        let data = self.data.freeze();
        let crc = crc32fast::hash(&data);
        let digest = fold_digest(self.chunk_start.digest, crc);
        SnapshotChunk { sequence, data, crc, last: true, records, digest, ..Default::default() }
    }
}

#[cfg(test)]
#[path = "chunking_tests.rs"]
mod tests;
