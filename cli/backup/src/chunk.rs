//! Content-defined chunking of records, and the chunk file format. Does no IO.
//!
//! Whether a chunk ends after a record depends on that record's key and size, not on its position.
//! So a change alters its own chunk and rarely the next one. All other chunks keep their checksum,
//! which is also their file name, and are shared between backups.

use bytes::Bytes;
use prost::Message as _;
use quorate_client::bulk::BulkRecord;

use crate::manifest::{BackupFormat, ChunkEntry, DataKind};

/// Bytes charged per record on top of its key and value, so that tiny records cannot exhaust
/// memory.
const OVERHEAD: u64 = 32;
/// Maximum decompressed chunk size: four times the largest average chunk size, plus the largest
/// record.
const MAX_BYTES: usize = 80 << 20;
/// Marks an uncompressed file, in place of a compressed file's length prefix. Since format 2.
const UNCOMPRESSED: [u8; 4] = [0xff; 4];

/// Groups records into chunks.
pub(crate) struct Chunker {
    average: u64,
    bytes: u64,
    records: Vec<BulkRecord>,
}

impl Chunker {
    /// Creates a chunker for chunks of about `average` bytes, between a quarter and four times
    /// that.
    pub(crate) fn new(average: u64) -> Self {
        Self { average, bytes: 0, records: Vec::new() }
    }

    /// Adds a record. Returns the chunk if it ends with this record.
    pub(crate) fn push(&mut self, record: BulkRecord) -> Option<Vec<BulkRecord>> {
        let (size, min_bytes) = (record.size() as u64 + OVERHEAD, self.average / 4);
        self.bytes += size;
        let ends = self.bytes >= min_bytes && hash(&record.key) % (self.average - min_bytes) < size;
        self.records.push(record);
        if ends || self.bytes >= self.average * 4 { self.flush() } else { None }
    }

    /// Returns the buffered records as a chunk, if there are any.
    pub(crate) fn flush(&mut self) -> Option<Vec<BulkRecord>> {
        self.bytes = 0;
        Some(std::mem::take(&mut self.records)).filter(|records| !records.is_empty())
    }
}

/// FNV-1a with an extra mixing step for keys that differ in their last byte. Unlike the standard
/// library's hash, it is stable across versions.
fn hash(key: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let hash = key.iter().fold(0xcbf2_9ce4_8422_2325, step);
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24
}

#[derive(prost::Message)]
struct ChunkBody {
    #[prost(message, repeated, tag = "1")]
    records: Vec<ChunkRecord>,
    /// A nonce that gives the same records a different digest, and so a different file name.
    /// Readers ignore it, and 0 is not encoded.
    #[prost(uint64, tag = "2")]
    variant: u64,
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

/// Encodes records as a chunk. Returns its manifest entry and the file contents.
///
/// Tries variants of the file, each with another name, until `is_usable` accepts one.
pub(crate) fn encode(
    format: BackupFormat,
    kind: DataKind,
    records: Vec<BulkRecord>,
    is_usable: impl Fn(&ChunkEntry) -> bool,
) -> (ChunkEntry, Bytes) {
    let bytes = records.iter().map(|record| record.size() as u64).sum();
    let stored = |BulkRecord { key, value, expires_ms }| ChunkRecord { key, value, expires_ms };
    let mut body = ChunkBody { records: records.into_iter().map(stored).collect(), variant: 0 };
    loop {
        let (entry, file) = encode_body(format, kind, &body, bytes);
        if is_usable(&entry) {
            return (entry, file);
        }
        body.variant += 1;
    }
}

fn encode_body(
    format: BackupFormat,
    kind: DataKind,
    body: &ChunkBody,
    bytes: u64,
) -> (ChunkEntry, Bytes) {
    let mut plain = Vec::with_capacity(UNCOMPRESSED.len() + body.encoded_len());
    plain.extend(UNCOMPRESSED);
    body.encode(&mut plain).expect("encoding into a Vec cannot fail");
    let compressed = lz4_flex::block::compress_prepend_size(&plain[UNCOMPRESSED.len()..]);
    // Compress only if it saves at least an eighth, the threshold that the stores use.
    let use_compressed = format == BackupFormat::V1 || compressed.len() <= plain.len() / 8 * 7;
    let file = if use_compressed { compressed } else { plain };
    let entry = ChunkEntry {
        kind,
        digest: format.digest(&file),
        first_key: body.records.first().map_or_else(Vec::new, |record| record.key.to_vec()),
        last_key: body.records.last().map_or_else(Vec::new, |record| record.key.to_vec()),
        longest_key: body.records.iter().map(|record| record.key.len()).max().unwrap_or(0),
        keys: body.records.len() as u64,
        bytes,
        stored_bytes: file.len() as u64,
        etag: None,
    };
    (entry, file.into())
}

/// Verifies a chunk file against its manifest entry and decodes its records.
pub(crate) fn decode(entry: &ChunkEntry, file: &Bytes) -> Result<Vec<BulkRecord>, &'static str> {
    if entry.digest.format().digest(file) != entry.digest {
        return Err("its checksum does not match");
    }
    let body = decompress(file)
        .and_then(|body| ChunkBody::decode(body).ok())
        .filter(|body| body.records.len() as u64 == entry.keys)
        .ok_or("its contents do not match the manifest")?;
    let record = |ChunkRecord { key, value, expires_ms }| BulkRecord { key, value, expires_ms };
    Ok(body.records.into_iter().map(record).collect())
}

pub(crate) fn decompress(file: &Bytes) -> Option<Bytes> {
    if file.starts_with(&UNCOMPRESSED) {
        return Some(file.slice(UNCOMPRESSED.len()..));
    }
    let (size, block) = lz4_flex::block::uncompressed_size(file).ok()?;
    (size <= MAX_BYTES).then(|| lz4_flex::block::decompress(block, size).ok())?.map(Bytes::from)
}
