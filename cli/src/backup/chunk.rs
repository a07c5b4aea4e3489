//! Chunks: where a run of records is cut, and what a piece looks like as a file. Plain values.
//!
//! Whether a chunk ends behind a record depends on that record's key and size, not on its position. So a
//! change alters the chunk that it is in, seldom the next, and all others keep their checksum, which is
//! their name.

use bytes::Bytes;
use prost::Message as _;
use quorate_client::bulk::BulkRecord;

use super::manifest::{BackupFormat, ChunkEntry, DataKind};

/// What a record counts beside its key and value, so that tiny ones do not fill the memory.
const OVERHEAD: u64 = 32;
/// No chunk is larger once decompressed: four times the largest average, and the largest record.
const MAX_BYTES: usize = 80 << 20;
/// Instead of the length that begins a compressed file: the records follow as they are. From format 2 on.
const UNCOMPRESSED: [u8; 4] = [0xff; 4];

/// Gathers records until a chunk ends.
pub(super) struct Chunker {
    average: u64,
    bytes: u64,
    records: Vec<BulkRecord>,
}

impl Chunker {
    /// For chunks of about so many bytes: from a quarter of that to four times as much.
    pub(super) fn new(average: u64) -> Self {
        Self { average, bytes: 0, records: Vec::new() }
    }

    /// The chunk that ends with this record, if one does.
    pub(super) fn push(&mut self, record: BulkRecord) -> Option<Vec<BulkRecord>> {
        let (size, least) = (record.size() as u64 + OVERHEAD, self.average / 4);
        self.bytes += size;
        let ends = self.bytes >= least && hash(&record.key) % (self.average - least) < size;
        self.records.push(record);
        if ends || self.bytes >= self.average * 4 { self.flush() } else { None }
    }

    /// What was gathered, unless that is nothing.
    pub(super) fn flush(&mut self) -> Option<Vec<BulkRecord>> {
        self.bytes = 0;
        Some(std::mem::take(&mut self.records)).filter(|records| !records.is_empty())
    }
}

/// FNV-1a, mixed once more for keys that differ in their last byte. The same in every version, which the
/// standard library's hash is not.
fn hash(key: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let hash = key.iter().fold(0xcbf2_9ce4_8422_2325, step);
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24
}

#[derive(prost::Message)]
struct ChunkBody {
    #[prost(message, repeated, tag = "1")]
    records: Vec<ChunkRecord>,
}

#[derive(prost::Message)]
struct ChunkRecord {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
    #[prost(uint64, optional, tag = "3")]
    expires_ms: Option<u64>,
}

/// The file of these records, and what a manifest says of it.
pub(super) fn encode(
    format: BackupFormat,
    kind: DataKind,
    records: Vec<BulkRecord>,
) -> (ChunkEntry, Bytes) {
    let bytes = records.iter().map(|record| record.size() as u64).sum();
    let stored = |BulkRecord { key, value, expires_ms }| ChunkRecord { key, value, expires_ms };
    let body = ChunkBody { records: records.into_iter().map(stored).collect() };
    let mut plain = Vec::with_capacity(UNCOMPRESSED.len() + body.encoded_len());
    plain.extend(UNCOMPRESSED);
    body.encode(&mut plain).expect("a vector has room");
    let compressed = lz4_flex::compress_prepend_size(&plain[UNCOMPRESSED.len()..]);
    // By an eighth, as the stores have it.
    let pays = format == BackupFormat::V1 || compressed.len() <= plain.len() / 8 * 7;
    let file = if pays { compressed } else { plain };
    let entry = ChunkEntry {
        kind,
        digest: format.digest(&file),
        first_key: body.records.first().map_or_else(Vec::new, |record| record.key.to_vec()),
        last_key: body.records.last().map_or_else(Vec::new, |record| record.key.to_vec()),
        longest_key: body.records.iter().map(|record| record.key.len()).max().unwrap_or(0),
        keys: body.records.len() as u64,
        bytes,
        stored_bytes: file.len() as u64,
    };
    (entry, file.into())
}

/// The records of a file, or what is wrong with it.
pub(super) fn decode(entry: &ChunkEntry, file: &Bytes) -> Result<Vec<BulkRecord>, &'static str> {
    if entry.digest.format().digest(file) != entry.digest {
        return Err("its checksum does not match");
    }
    let body = decompress(file)
        .and_then(|body| ChunkBody::decode(body).ok())
        .filter(|body| body.records.len() as u64 == entry.keys)
        .ok_or("it does not hold what the manifest says")?;
    let record = |ChunkRecord { key, value, expires_ms }| BulkRecord { key, value, expires_ms };
    Ok(body.records.into_iter().map(record).collect())
}

fn decompress(file: &Bytes) -> Option<Bytes> {
    if file.starts_with(&UNCOMPRESSED) {
        return Some(file.slice(UNCOMPRESSED.len()..));
    }
    let (size, block) = lz4_flex::block::uncompressed_size(file).ok()?;
    (size <= MAX_BYTES).then(|| lz4_flex::decompress(block, size).ok())?.map(Bytes::from)
}
