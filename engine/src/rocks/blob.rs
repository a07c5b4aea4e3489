//! Blob files, which hold large values apart from their keys. See `docs/adr/0063`.
//!
//! A flush or compaction writes each large value to a blob file, and only a reference to it to the
//! SST file. This module lists the files and verifies them, which RocksDB's C API cannot do.
//!
//! ```text
//! header | record: lengths, two checksums, key, value | ... | footer
//! ```

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Buf;
use crc::{CRC_32_ISCSI, Crc, Table};

use super::RocksShared;
use super::sst::{self, damaged, take_varint};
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
/// The value type of a blob reference in an SST file (`kTypeBlobIndex`).
const REFERENCE_TYPE: u8 = 0x11;

static CRC32C: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISCSI);

/// A live blob file.
#[derive(Clone, Debug)]
pub(super) struct LiveBlob {
    pub(super) cf: Cf,
    pub(super) number: u64,
    pub(super) path: PathBuf,
    /// Bytes of all records.
    pub(super) bytes: u64,
    /// Bytes of garbage: records that are unreferenced because compactions dropped their keys.
    pub(super) garbage: u64,
}

/// The blob files of a column family.
#[derive(Default)]
pub(super) struct FamilyBlobs {
    /// Oldest first.
    pub(super) files: Vec<LiveBlob>,
    /// The numbers of the SST files that refer to any of them.
    pub(super) referrers: BTreeSet<u64>,
}

/// Returns the total size in bytes of a family's blob files, and how much of that is garbage.
pub(super) fn usage(shared: &RocksShared, cf: Cf) -> (u64, u64) {
    let get = |name: &str| {
        shared.database().property_int_value_cf(shared.family(cf), name).ok().flatten().unwrap_or(0)
    };
    (get("rocksdb.live-blob-file-size"), get("rocksdb.live-blob-file-garbage-size"))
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
        let field = |name: &str| line.split_once(name)?.1.split(' ').next()?.parse::<u64>().ok();
        if let (Some(number), Some(bytes), Some(garbage)) = (
            field("blob_file_number: "),
            field("total_blob_bytes: "),
            field("garbage_blob_bytes: "),
        ) {
            let path = shared.database().path().join(format!("{number:06}.blob"));
            blobs.files.push(LiveBlob { cf, number, path, bytes, garbage });
        } else if line.contains(" blob_file:") {
            let number = line.split(':').next().and_then(|it| it.trim().parse::<u64>().ok());
            blobs.referrers.extend(number);
        }
    }
    Ok(blobs)
}

/// Lists the blob files of all families.
pub(super) fn list_all(shared: &RocksShared) -> Result<Vec<LiveBlob>, EngineError> {
    let mut files = Vec::new();
    for cf in FAMILIES {
        files.extend(list(shared, cf)?.files);
    }
    Ok(files)
}

/// Decodes an entry of an SST file's data block. If it is a blob reference, returns the user key,
/// the number of the blob file and the offset of the value.
pub(super) fn decode_reference<'a>(key: &'a [u8], value: &[u8]) -> Option<(&'a [u8], u64, u64)> {
    let (key, [REFERENCE_TYPE, ..]) = key.split_last_chunk::<8>()? else { return None };
    let mut fields = value.get(1..)?;
    Some((key, take_varint(&mut fields)?, take_varint(&mut fields)?))
}

impl LiveBlob {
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
        let (mut lengths, mut checksums) = header.split_at(24);
        let length = lengths.get_u64_le().saturating_add(lengths.get_u64_le());
        let start = at + RECORD_HEADER_BYTES;
        if checksums.get_u32_le() != checksum(&header[..24])
            || start.saturating_add(length) > self.end
        {
            return mismatch();
        }
        self.offset = start + length;
        let mut record = vec![0; length as usize];
        self.file.read_exact_at(&mut record, start)?;
        if checksums.get_u32_le() == checksum(&record) { Ok(()) } else { mismatch() }
    }
}

/// Returns a CRC-32C, masked as in RocksDB's `util/crc32c.h`.
fn checksum(bytes: &[u8]) -> u32 {
    CRC32C.checksum(bytes).rotate_right(15).wrapping_add(0xa282_ead8)
}
