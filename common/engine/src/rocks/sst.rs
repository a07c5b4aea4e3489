//! Verifies and patches individual SST files, which RocksDB's C API cannot do.
//!
//! This is the block-based table format as the module `options` configures it: version 6, XXH3
//! checksums, a binary search index of one or two levels with a restart point at every entry, LZ4
//! or no compression.
//!
//! ```text
//! data blocks | filter | index | range deletions | properties | metaindex | footer
//! ```
//!
//! Each block is followed by a trailer: its compression type and a checksum that also depends on
//! the file and the offset. "Metadata" here means everything but the data blocks.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, BufMut};
use prost::encoding::decode_varint;
use rustix::io::Errno;
use twox_hash::XxHash3_64;

pub(super) const TRAILER_BYTES: usize = 5;
pub(super) const FOOTER_BYTES: usize = 53;
pub(super) const INDEX_NAME: &[u8] = b"rocksdb.index";
pub(super) const PROPERTIES_NAME: &[u8] = b"rocksdb.properties";
const RANGE_DELETIONS_NAME: &[u8] = b"rocksdb.range_del";
const PARTITIONED_FILTER_PREFIX: &[u8] = b"partitionedfilter.";
/// The value of `IndexType::kTwoLevelIndexSearch`.
const TWO_LEVEL_INDEX: [u8; 4] = [2, 0, 0, 0];
const UNCOMPRESSED: u8 = 0;
pub(super) const LZ4: u8 = 4;
/// Selects the number of restart points in a block's last 32-bit word. The other bits are flags.
const RESTARTS_MASK: u32 = (1 << 28) - 1;

/// An SST file whose metadata is intact.
pub(super) struct SstFile {
    file: File,
    /// A per-file value that is mixed into every checksum.
    salt: u32,
    /// The data blocks, in key order.
    pub(super) blocks: Vec<DataBlock>,
    /// The block of range tombstones, if there are any.
    range_deletions: Option<BlockHandle>,
}

/// The position of a block, without its trailer.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockHandle {
    pub(super) offset: u64,
    pub(super) size: u64,
}

/// A data block and bounds on its user keys.
#[derive(Clone, Debug)]
pub(super) struct DataBlock {
    pub(super) handle: BlockHandle,
    /// Inclusive.
    pub(super) start: Vec<u8>,
    /// Exclusive.
    pub(super) end: Vec<u8>,
}

/// The encoding of a file's index blocks.
#[derive(Clone, Copy)]
struct IndexFormat {
    is_partitioned: bool,
    /// The keys have no sequence numbers.
    has_user_keys: bool,
    has_value_lengths: bool,
}

impl SstFile {
    /// Opens a file that should have `size` bytes, and verifies its metadata.
    ///
    /// # Errors
    /// An IO error; [`is_damage`] returns true for it if the file is damaged.
    pub(super) fn open(path: &Path, size: u64) -> io::Result<Self> {
        let file = File::open(path)?;
        let found = file.metadata()?.len();
        let footer_at = size.checked_sub(FOOTER_BYTES as u64).filter(|_| found == size);
        let footer_at = footer_at.ok_or_else(|| damaged(format!("{found} bytes, not {size}")))?;
        let mut stored = [0; FOOTER_BYTES];
        file.read_exact_at(&mut stored, footer_at)?;
        let mut fields = &stored[9..];
        let (salt, metaindex_size) = (fields.get_u32_le(), fields.get_u32_le());
        if stored[..] != footer(salt, metaindex_size, footer_at) {
            return Err(damaged("footer checksum mismatch".to_owned()));
        }
        let mut sst = Self { file, salt, blocks: Vec::new(), range_deletions: None };
        let size = u64::from(metaindex_size);
        let offset = footer_at.checked_sub(size + TRAILER_BYTES as u64).ok_or_else(unsupported)?;
        let metaindex = sst.read(BlockHandle { offset, size })?;
        let (mut index, mut properties, mut filter) = (Vec::new(), Vec::new(), Vec::new());
        for (name, mut value) in entries(&metaindex).ok_or_else(unsupported)? {
            let handle = take_handle(&mut value).ok_or_else(unsupported)?;
            let contents = sst.read(handle)?;
            match &name[..] {
                INDEX_NAME => index = contents,
                RANGE_DELETIONS_NAME => sst.range_deletions = Some(handle),
                PROPERTIES_NAME => properties = contents,
                name if name.starts_with(PARTITIONED_FILTER_PREFIX) => filter = contents,
                _ => {}
            }
        }
        let format = IndexFormat::of(&properties).ok_or_else(unsupported)?;
        if !filter.is_empty() {
            sst.partitions(&filter, format)?;
        }
        let indexes =
            if format.is_partitioned { sst.partitions(&index, format)? } else { vec![index] };
        sst.blocks = data_blocks(&indexes, format).ok_or_else(unsupported)?;
        Ok(sst)
    }

    /// Reads and verifies the partitions that the top level of an index or filter lists.
    fn partitions(&self, top_level: &[u8], format: IndexFormat) -> io::Result<Vec<Vec<u8>>> {
        let entries = format.entries(top_level).ok_or_else(unsupported)?;
        entries.into_iter().map(|(_, handle)| self.read(handle)).collect()
    }

    /// Returns whether the block can be read and matches its checksum.
    pub(super) fn is_intact(&self, handle: BlockHandle) -> io::Result<bool> {
        match self.read_verified(handle) {
            Ok(_) => Ok(true),
            Err(error) if is_damage(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Drops a part of the file from the page cache.
    pub(super) fn evict(&self, offset: u64, bytes: u64) {
        evict(&self.file, offset, bytes);
    }

    /// Visits the internal keys and the values of a data block.
    pub(super) fn visit_entries(
        &self,
        handle: BlockHandle,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> io::Result<()> {
        let block = self.read(handle)?;
        entries(&block).ok_or_else(unsupported)?.iter().for_each(|(key, value)| visit(key, value));
        Ok(())
    }

    /// Visits the range tombstones, each as the internal key of its start and its exclusive end.
    pub(super) fn visit_range_deletions(
        &self,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> io::Result<()> {
        self.range_deletions.map_or(Ok(()), |handle| self.visit_entries(handle, visit))
    }

    /// Durably overwrites data blocks with valid empty ones of the same size. It writes in place,
    /// because RocksDB holds the file open. A torn write leaves the block damaged, as it was.
    pub(super) fn empty_blocks(&self, path: &Path, blocks: &[DataBlock]) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(path)?;
        for DataBlock { handle, .. } in blocks {
            // RocksDB treats a block with zero restart points as empty, whatever its size.
            let block = with_trailer(vec![0; handle.size as usize], self.salt, handle.offset);
            file.write_all_at(&block, handle.offset)?;
        }
        file.sync_all()
    }

    /// Returns the stored bytes of a block, followed by its compression type.
    fn read_verified(&self, BlockHandle { offset, size }: BlockHandle) -> io::Result<Vec<u8>> {
        let mut block = vec![0; size as usize + TRAILER_BYTES];
        self.file.read_exact_at(&mut block, offset)?;
        let stored = block.split_off(size as usize + 1);
        if stored != checksum(&block, self.salt, offset).to_le_bytes() {
            return Err(damaged(format!("checksum mismatch at offset {offset}")));
        }
        Ok(block)
    }

    /// Returns the uncompressed contents of a block.
    fn read(&self, handle: BlockHandle) -> io::Result<Vec<u8>> {
        let mut block = self.read_verified(handle)?;
        match block.pop() {
            Some(UNCOMPRESSED) => Ok(block),
            Some(LZ4) => {
                let mut rest = &block[..];
                let size = take_varint(&mut rest).ok_or_else(unsupported)?;
                lz4_flex::block::decompress(rest, size as usize).map_err(|_| unsupported())
            }
            _ => Err(unsupported()),
        }
    }
}

/// Drops a part of a file from the page cache, so that the next read comes from the disk.
#[cfg(target_os = "linux")]
pub(super) fn evict(file: &File, offset: u64, bytes: u64) {
    let bytes = std::num::NonZeroU64::new(bytes);
    let _ = rustix::fs::fadvise(file, offset, bytes, rustix::fs::Advice::DontNeed);
}

#[cfg(not(target_os = "linux"))]
pub(super) fn evict(_file: &File, _offset: u64, _bytes: u64) {}

/// Returns true if the error means that the file is damaged or missing, rather than an unrelated
/// failure such as a lack of descriptors.
pub(super) fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
        || Errno::from_io_error(error) == Some(Errno::IO)
}

pub(super) fn damaged(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Returns the error for bytes that match their checksum but cannot be parsed.
fn unsupported() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "unsupported SST layout")
}

/// `ComputeBuiltinChecksum` plus `ChecksumModifierForContext` of RocksDB's `table/format.cc`.
fn checksum(bytes: &[u8], salt: u32, offset: u64) -> u32 {
    let (last, rest) = bytes.split_last().expect("a block includes its compression type");
    let plain = XxHash3_64::oneshot(rest) as u32 ^ u32::from(*last).wrapping_mul(0x6b90_83d9);
    plain.wrapping_add(salt ^ (offset as u32).wrapping_add((offset >> 32) as u32))
}

/// Appends the trailer to an uncompressed block that will be stored at `offset`.
pub(super) fn with_trailer(mut block: Vec<u8>, salt: u32, offset: u64) -> Vec<u8> {
    block.push(UNCOMPRESSED);
    block.put_u32_le(checksum(&block, salt, offset));
    block
}

/// Builds the footer that is stored at `offset`.
pub(super) fn footer(salt: u32, metaindex_size: u32, offset: u64) -> Vec<u8> {
    // Checksum type XXH3, extended magic number, space for the checksum.
    let mut footer = vec![4, 0x3e, 0, 0x7a, 0, 0, 0, 0, 0];
    footer.put_u32_le(salt);
    footer.put_u32_le(metaindex_size);
    footer.put_bytes(0, 24);
    // Format version and magic number.
    footer.put_u32_le(6);
    footer.put_u64_le(0x88e2_41b7_85f4_cff7);
    let sum = checksum(&footer, salt, offset);
    footer[5..9].copy_from_slice(&sum.to_le_bytes());
    footer
}

impl IndexFormat {
    fn of(properties: &[u8]) -> Option<Self> {
        let properties = entries(properties)?;
        let get = |name: &[u8]| properties.iter().find(|(key, _)| key == name).map(|it| it.1);
        let is_set = |name: &[u8]| get(name).is_some_and(|value| value != [0]);
        let index_type = get(b"rocksdb.block.based.table.index.type");
        Some(Self {
            is_partitioned: index_type == Some(&TWO_LEVEL_INDEX[..]),
            has_user_keys: is_set(b"rocksdb.index.key.is.user.key"),
            has_value_lengths: !is_set(b"rocksdb.index.value.is.delta.encoded"),
        })
    }

    /// Decodes the keys and block handles of an index block.
    fn entries(self, index: &[u8]) -> Option<Vec<(&[u8], BlockHandle)>> {
        let (mut rest, mut entries) = (without_restarts(index)?, Vec::new());
        while !rest.is_empty() {
            take_varint(&mut rest).filter(|shared| *shared == 0)?;
            let length = take_varint(&mut rest)?;
            if self.has_value_lengths {
                take_varint(&mut rest)?;
            }
            entries.push((take(&mut rest, length)?, take_handle(&mut rest)?));
        }
        Some(entries)
    }
}

/// Lists the data blocks, given the whole index or all of its partitions.
fn data_blocks(indexes: &[Vec<u8>], format: IndexFormat) -> Option<Vec<DataBlock>> {
    let (mut blocks, mut start) = (Vec::new(), Vec::new());
    for index in indexes {
        for (key, handle) in format.entries(index)? {
            let key = if format.has_user_keys { key } else { key.split_last_chunk::<8>()?.0 };
            let end = [key, &[0]].concat();
            // The index has sequence numbers only if the versions of some key span two blocks. In
            // that case the next block may start with this same user key.
            let next = if format.has_user_keys { end.clone() } else { key.to_vec() };
            blocks.push(DataBlock { handle, start: std::mem::replace(&mut start, next), end });
        }
    }
    Some(blocks)
}

/// Decodes the prefix-compressed keys and the values of a block.
fn entries(block: &[u8]) -> Option<Vec<(Vec<u8>, &[u8])>> {
    let mut rest = without_restarts(block)?;
    let (mut entries, mut key) = (Vec::new(), Vec::new());
    while !rest.is_empty() {
        key.truncate(take_varint(&mut rest)? as usize);
        let (key_length, value_length) = (take_varint(&mut rest)?, take_varint(&mut rest)?);
        key.extend_from_slice(take(&mut rest, key_length)?);
        entries.push((key.clone(), take(&mut rest, value_length)?));
    }
    Some(entries)
}

fn without_restarts(block: &[u8]) -> Option<&[u8]> {
    let (rest, count) = block.split_last_chunk::<4>()?;
    let count = (u32::from_le_bytes(*count) & RESTARTS_MASK) as usize;
    rest.get(..rest.len().checked_sub(4 * count)?)
}

fn take_handle(bytes: &mut &[u8]) -> Option<BlockHandle> {
    Some(BlockHandle { offset: take_varint(bytes)?, size: take_varint(bytes)? })
}

pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    decode_varint(bytes).ok()
}

pub(super) fn take<'a>(bytes: &mut &'a [u8], length: u64) -> Option<&'a [u8]> {
    bytes.split_off(..usize::try_from(length).ok()?)
}
