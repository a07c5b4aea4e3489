//! LZ4 compression of log entries and snapshot chunks on the wire
//! (`docs/design/raft.md#compression`).
//!
//! Only opaque data is compressed. The structure of a message stays visible to the limits on its
//! decoded size (`docs/design/overload.md`), and the data may not exceed what an uncompressed
//! message could carry.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::wire::peer::{Entry, Frame, SnapshotChunk};

use super::NodeCounters;
use super::outbox::MAX_ACCEPTED_FRAME_BYTES;

/// Less data than this gains too little.
const MIN_BYTES: usize = 4 << 10;
/// The most large messages that are skipped between two attempts on incompressible data.
const MAX_SKIPPED: u32 = 31;

/// Compresses the messages of one stream.
pub(super) struct Compressor {
    counters: Arc<NodeCounters>,
    /// The large messages to skip before the next attempt.
    to_skip: u32,
    /// The value of `to_skip` if that attempt fails too.
    backoff: u32,
}

impl Compressor {
    pub(super) fn new(counters: Arc<NodeCounters>) -> Self {
        Self { counters, to_skip: 0, backoff: 0 }
    }

    /// Compresses the data of all entries together, because small ones resemble each other.
    pub(super) fn frame(&mut self, mut frame: Frame) -> Frame {
        if !self.should_try(entries(&mut frame).map(|entry| entry.data.len()).sum()) {
            return frame;
        }
        let parts = Vec::from_iter(entries(&mut frame).map(|entry| &entry.data[..]));
        let data = if parts.len() == 1 { Cow::Borrowed(parts[0]) } else { parts.concat().into() };
        if let Some(block) = self.compress(&data) {
            let take = |entry: &mut Entry| std::mem::take(&mut entry.data).len() as u32;
            frame.data_sizes = entries(&mut frame).map(take).collect();
            frame.compressed_data = block;
        }
        frame
    }

    /// Compresses the records of a chunk.
    pub(super) fn chunk(&mut self, mut chunk: SnapshotChunk) -> SnapshotChunk {
        if self.should_try(chunk.data.len())
            && let Some(block) = self.compress(&chunk.data)
        {
            chunk.decoded_size = std::mem::replace(&mut chunk.data, block).len() as u32;
        }
        chunk
    }

    fn should_try(&mut self, bytes: usize) -> bool {
        if bytes < MIN_BYTES {
            return false;
        }
        let is_due = self.to_skip == 0;
        self.to_skip = self.to_skip.saturating_sub(1);
        is_due
    }

    /// Returns the block if it saves at least an eighth, which is also RocksDB's threshold.
    fn compress(&mut self, data: &[u8]) -> Option<Bytes> {
        let block = lz4_flex::block::compress(data);
        if block.len() > data.len() / 8 * 7 {
            (self.to_skip, self.backoff) = (self.backoff, MAX_SKIPPED.min(2 * self.backoff + 1));
            return None;
        }
        self.backoff = 0;
        self.counters.compression_saved.add((data.len() - block.len()) as u64);
        Some(block.into())
    }
}

/// Restores the data of a frame's entries, if it is compressed.
pub(super) fn decompress_frame(frame: &mut Frame) -> Result<(), String> {
    let sizes = std::mem::take(&mut frame.data_sizes);
    if sizes.is_empty() && frame.compressed_data.is_empty() {
        return Ok(());
    }
    if sizes.len() != entries(frame).count() {
        return Err("a compressed frame must have one size for each entry".to_owned());
    }
    let total = sizes.iter().copied().fold(0, u32::saturating_add);
    let mut data = decompress(&std::mem::take(&mut frame.compressed_data), total as usize)?;
    for (entry, size) in entries(frame).zip(sizes) {
        entry.data = data.split_to(size as usize);
    }
    Ok(())
}

/// Restores the records of a chunk, if they are compressed.
pub(super) fn decompress_chunk(chunk: &mut SnapshotChunk) -> Result<(), String> {
    if chunk.decoded_size > 0 {
        chunk.data = decompress(&chunk.data, std::mem::take(&mut chunk.decoded_size) as usize)?;
    }
    Ok(())
}

fn decompress(block: &[u8], size: usize) -> Result<Bytes, String> {
    if size > MAX_ACCEPTED_FRAME_BYTES {
        return Err(format!(
            "{size} bytes of decompressed data are over the limit of {MAX_ACCEPTED_FRAME_BYTES}"
        ));
    }
    let mut data = vec![0; size];
    match lz4_flex::block::decompress_into(block, &mut data) {
        Ok(length) if length == size => Ok(data.into()),
        Ok(length) => Err(format!("compressed data holds {length} bytes instead of {size}")),
        Err(error) => Err(format!("compressed data is damaged: {error}")),
    }
}

fn entries(frame: &mut Frame) -> impl Iterator<Item = &mut Entry> {
    frame.envelopes.iter_mut().flat_map(|envelope| &mut envelope.entries)
}

#[cfg(test)]
#[path = "compression_tests.rs"]
mod tests;
