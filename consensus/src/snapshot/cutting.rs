//! The sender's chunks: the records of a snapshot, cut at the same places each time.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_proto::KeyRange;
use quorate_proto::wire::peer::SnapshotChunk;

use super::fold;
use crate::engine::Cf;

/// A record that ends a chunk goes beyond its size; so much is set aside for it.
const OVERHANG: usize = 4_096;

/// Where, in the length of a record's key, the number of its family is: above what a length needs.
pub(super) const FAMILY_SHIFT: u32 = 24;

/// Where a chunk begins, and what lies before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChunkMark {
    /// The family where it begins.
    pub(super) cf: Cf,
    /// First key of that family it may have.
    pub(super) start: Bytes,
    /// Records before it.
    pub(super) records: u64,
    /// Bytes of chunks before it.
    pub(super) bytes: u64,
    /// Digest of the chunks before it.
    pub(super) digest: u32,
}

/// Where every chunk of a transfer begins, as far as it was read: a receiver may ask for any of
/// them again. A few dozen bytes for each chunk.
#[derive(Debug)]
pub(super) struct Marks(Vec<ChunkMark>);

impl Marks {
    /// Nothing was read yet; the data begins at `start`.
    pub(super) fn new(start: Bytes) -> Self {
        Self(vec![ChunkMark { cf: Cf::Data, start, records: 0, bytes: 0, digest: 0 }])
    }

    /// Where chunk `sequence` begins; `None` where nobody has read so far.
    pub(super) fn at(&self, sequence: u64) -> Option<&ChunkMark> {
        self.0.get(usize::try_from(sequence).ok()?)
    }

    /// Chunk `sequence` was read; the next one begins at `next`.
    fn read(&mut self, sequence: u64, next: ChunkMark) {
        let at = sequence as usize + 1;
        // Read again, it is the same: the snapshot does not change.
        if at == self.0.len() {
            self.0.push(next);
        }
    }
}

/// Cuts records, in the order of their keys, into chunks. See the module.
#[derive(Debug)]
pub(super) struct Cutter<'a> {
    marks: &'a mut Marks,
    size: usize,
    sequence: u64,
    at: ChunkMark,
    data: BytesMut,
    records: u64,
}

impl<'a> Cutter<'a> {
    /// Goes on at chunk `sequence`; a chunk ends with the record that makes it `size` bytes or
    /// more. `None` where nobody has read so far: the receiver wants what was never sent.
    pub(super) fn new(marks: &'a mut Marks, sequence: u64, size: usize) -> Option<Self> {
        let at = marks.at(sequence)?.clone();
        let data = BytesMut::with_capacity(size + OVERHANG);
        let records = at.records;
        Some(Self { marks, size, sequence, at, data, records })
    }

    /// What there is to read from here on, family by family, in a region that ends there.
    pub(super) fn rest(&self, end: &[u8]) -> Vec<(Cf, KeyRange)> {
        let mut rest = Cf::region(&self.marks.0[0].start, end);
        rest.retain(|(cf, _)| *cf >= self.at.cf);
        if let Some((cf, range)) = rest.first_mut()
            && *cf == self.at.cf
        {
            range.start = self.at.start.clone();
        }
        rest
    }

    /// Bytes of all chunks cut so far, those of earlier attempts included.
    pub(super) fn bytes(&self) -> u64 {
        self.at.bytes
    }

    /// The next record; returns the chunk that it ends.
    ///
    /// # Panics
    /// The family is no part of a region.
    pub(super) fn add(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Option<SnapshotChunk> {
        let family = cf.number().expect("only what regions hold is sent");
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
        let (bytes, digest) = (self.at.bytes + data.len() as u64, fold(self.at.digest, crc));
        self.at = ChunkMark { cf, start: start.freeze(), records, bytes, digest };
        self.marks.read(sequence, self.at.clone());
        self.sequence += 1;
        Some(SnapshotChunk { sequence, data, crc, ..SnapshotChunk::default() })
    }

    /// There are no more records: the last chunk, which may be empty.
    pub(super) fn finish(self) -> SnapshotChunk {
        let (sequence, records) = (self.sequence, self.records);
        let data = self.data.freeze();
        let crc = crc32fast::hash(&data);
        let digest = fold(self.at.digest, crc);
        SnapshotChunk { header: None, sequence, data, crc, last: true, records, digest }
    }
}

#[cfg(test)]
#[path = "cutting_tests.rs"]
mod tests;
