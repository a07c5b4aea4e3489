//! Blob files, which hold large values apart from their keys. See
//! `docs/design/engine.md#blob-files`.
//!
//! A flush or compaction writes each large value to a blob file, and only a reference to it to the
//! SST file. This module lists the files and verifies them, which RocksDB's C API cannot do.
//!
//! ```text
//! header | record: lengths, two checksums, key, value | ... | footer
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Buf;
use crc::{CRC_32_ISCSI, Crc, Table};
use rocksdb::{ColumnFamily, DB};

use super::blob_references::BlobReference;
use super::sst::{self, damaged};
use super::{RocksShared, ffi};
use crate::{Cf, EngineError};

/// The column families that have blob files.
pub(super) const FAMILIES: [Cf; 2] = [Cf::Data, Cf::Value];
/// Values of at least this many bytes are stored in blob files.
pub(super) const MIN_BLOB_BYTES: u64 = 1 << 10;

/// The layout of RocksDB's `db/blob/blob_log_format.h`.
const HEADER_BYTES: u64 = 30;
const FOOTER_BYTES: u64 = 32;
const RECORD_HEADER_BYTES: u64 = 32;
const MAGIC_AND_VERSION: [u8; 8] = [0x37, 0x8f, 0x24, 0, 1, 0, 0, 0];

static CRC32C: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISCSI);

/// A live blob file.
#[derive(Clone, Debug)]
pub(super) struct LiveBlob {
    pub(super) cf: Cf,
    /// RocksDB's number for `cf`, which the header must have.
    pub(super) family_id: u32,
    pub(super) number: u64,
    pub(super) path: PathBuf,
    /// Bytes of all records.
    pub(super) bytes: u64,
    /// Bytes of garbage: records to which no SST file refers.
    pub(super) garbage: u64,
    /// The part of `garbage` that RocksDB has not counted (module `blob_orphans`).
    pub(super) orphaned: u64,
}

/// The blob files of a column family.
#[derive(Default)]
pub(super) struct FamilyBlobs {
    /// Oldest first.
    pub(super) files: Vec<LiveBlob>,
    /// The numbers of the SST files that refer to any of them, each with its oldest blob file.
    pub(super) referrers: BTreeMap<u64, u64>,
}

/// Returns the total size in bytes of a family's blob files, and how much of that is garbage.
pub(super) fn usage(shared: &RocksShared, cf: Cf) -> (u64, u64) {
    let get = |name: &str| {
        shared.database().property_int_value_cf(shared.family(cf), name).ok().flatten().unwrap_or(0)
    };
    let total = get("rocksdb.live-blob-file-size");
    (total, total.min(get("rocksdb.live-blob-file-garbage-size") + shared.orphans.in_family(cf)))
}

/// Lists the blob files of a family, from the text of RocksDB's `Version::DebugString`.
pub(super) fn list(shared: &RocksShared, cf: Cf) -> Result<FamilyBlobs, EngineError> {
    let mut blobs = FamilyBlobs::default();
    if usage(shared, cf).0 == 0 {
        return Ok(blobs);
    }
    let text = shared.database().property_value_cf(shared.family(cf), "rocksdb.sstables");
    let text = text.map_err(|error| EngineError::from_rocks("listing blob files", &error))?;
    for line in text.as_deref().unwrap_or_default().lines() {
        let field = |name: &str| number_after(name, line);
        if let (Some(number), Some(bytes), Some(garbage)) = (
            field("blob_file_number: "),
            field("total_blob_bytes: "),
            field("garbage_blob_bytes: "),
        ) {
            let (path, family_id) = (path(shared, number), ffi::family_id(shared.family(cf)));
            let orphaned = shared.orphans.in_file(cf, number).min(bytes.saturating_sub(garbage));
            let garbage = garbage + orphaned;
            blobs.files.push(LiveBlob { cf, family_id, number, path, bytes, garbage, orphaned });
        } else if let Some(oldest) = field(" blob_file:") {
            let number = line.split(':').next().and_then(|it| it.trim().parse::<u64>().ok());
            blobs.referrers.extend(number.map(|number| (number, oldest)));
        }
    }
    Ok(blobs)
}

/// Returns the numbers of a family's blob files, or `None` if not all of them can be read.
pub(super) fn numbers(database: &DB, family: &ColumnFamily) -> Option<Vec<u64>> {
    let count = database.property_int_value_cf(family, "rocksdb.num-blob-files").ok()??;
    let text = database.property_value_cf(family, "rocksdb.sstables").ok()??;
    let numbers: Vec<u64> =
        text.lines().filter_map(|line| number_after("blob_file_number: ", line)).collect();
    (numbers.len() as u64 == count).then_some(numbers)
}

fn number_after(name: &str, line: &str) -> Option<u64> {
    line.split_once(name)?.1.split([' ', '(']).next()?.parse().ok()
}

/// Lists the blob files of all families.
pub(super) fn list_all(shared: &RocksShared) -> Result<Vec<LiveBlob>, EngineError> {
    let mut files = Vec::new();
    for cf in FAMILIES {
        files.extend(list(shared, cf)?.files);
    }
    Ok(files)
}

pub(super) fn path(shared: &RocksShared, number: u64) -> PathBuf {
    shared.database().path().join(format!("{number:06}.blob"))
}

/// Returns the size of the record that a reference expects.
pub(super) fn record_bytes(reference: &BlobReference) -> u64 {
    RECORD_HEADER_BYTES + reference.key.len() as u64 + reference.size
}

/// Verifies that a reference leads to a record of its key and size and, if `with_value`, that the
/// value is intact. These are the checks of RocksDB's `BlobFileReader::VerifyBlob`.
///
/// # Errors
/// As [`BlobVerifier::open`].
pub(super) fn verify_record(
    file: &File,
    reference: &BlobReference,
    with_value: bool,
) -> io::Result<()> {
    let BlobReference { key, offset, size, .. } = reference;
    let prefix = RECORD_HEADER_BYTES + key.len() as u64;
    let at = offset.saturating_sub(prefix);
    let mut record = vec![0; (prefix + if with_value { *size } else { 0 }) as usize];
    file.read_exact_at(&mut record, at)?;
    let (header, body) = record.split_at(RECORD_HEADER_BYTES as usize);
    let is_expected = decode_header(header).is_some_and(|(lengths, sum)| {
        lengths == [key.len() as u64, *size]
            && body.starts_with(key)
            && (!with_value || sum == checksum(body))
    });
    if is_expected { Ok(()) } else { Err(damaged(format!("invalid record at offset {at}"))) }
}

impl LiveBlob {
    /// Returns the bytes that collection has to copy.
    pub(super) fn live(&self) -> u64 {
        self.bytes.saturating_sub(self.garbage)
    }

    /// Returns the size that the file should have.
    pub(super) fn size(&self) -> u64 {
        HEADER_BYTES + self.bytes + FOOTER_BYTES
    }
}

/// Verifies the records of a blob file in order.
pub(super) struct BlobVerifier {
    file: File,
    /// The offset of the next record.
    pub(super) offset: u64,
    /// The offset of the footer.
    end: u64,
}

impl BlobVerifier {
    /// Opens a file, and verifies its size, header and footer.
    ///
    /// # Errors
    /// An IO error; [`sst::is_damage`] returns true for it if the file is damaged.
    pub(super) fn open(blob: &LiveBlob) -> io::Result<Self> {
        let file = File::open(&blob.path)?;
        let (found, size) = (file.metadata()?.len(), blob.size());
        if found != size {
            return Err(damaged(format!("{found} bytes, not {size}")));
        }
        let (mut header, mut footer) = ([0; HEADER_BYTES as usize], [0; FOOTER_BYTES as usize]);
        file.read_exact_at(&mut header, 0)?;
        file.read_exact_at(&mut footer, size - FOOTER_BYTES)?;
        // The header has no checksum. After the column family id, expect zero flags, the LZ4
        // compression type and a zero expiration range.
        let is_known_format = header[..8] == MAGIC_AND_VERSION
            && header[8..12] == blob.family_id.to_le_bytes()
            && header[12..14] == [0, sst::LZ4]
            && header[14..] == [0; 16];
        if !is_known_format || footer[28..] != checksum(&footer[..28]).to_le_bytes() {
            return Err(damaged("invalid header or footer".to_owned()));
        }
        Ok(Self { file, offset: HEADER_BYTES, end: size - FOOTER_BYTES })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.offset >= self.end
    }

    /// Drops the next `bytes` from the page cache, so that they are read from the disk.
    pub(super) fn evict(&self, bytes: u64) {
        sst::evict(&self.file, self.offset, bytes.min(self.end));
    }

    /// Verifies the next record and moves past it. If its length is unknown because of damage,
    /// moves to the end of the file.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub(super) fn verify_next(&mut self) -> io::Result<()> {
        let at = std::mem::replace(&mut self.offset, self.end);
        let mismatch = || Err(damaged(format!("checksum mismatch at offset {at}")));
        let mut header = [0; RECORD_HEADER_BYTES as usize];
        self.file.read_exact_at(&mut header, at)?;
        let Some(([key, value], sum)) = decode_header(&header) else { return mismatch() };
        let (start, length) = (at + RECORD_HEADER_BYTES, key.saturating_add(value));
        if start.saturating_add(length) > self.end {
            return mismatch();
        }
        self.offset = start + length;
        let mut record = vec![0; length as usize];
        self.file.read_exact_at(&mut record, start)?;
        if sum == checksum(&record) { Ok(()) } else { mismatch() }
    }
}

/// Returns the lengths of a record's key and value and their checksum, if its header is intact.
fn decode_header(header: &[u8]) -> Option<([u64; 2], u32)> {
    let (mut lengths, mut checksums) = header.split_at(24);
    (checksums.get_u32_le() == checksum(lengths))
        .then(|| ([lengths.get_u64_le(), lengths.get_u64_le()], checksums.get_u32_le()))
}

/// Returns a CRC-32C, masked as in RocksDB's `util/crc32c.h`.
pub(super) fn checksum(bytes: &[u8]) -> u32 {
    CRC32C.checksum(bytes).rotate_right(15).wrapping_add(0xa282_ead8)
}
