//! Builds the empty SST file that replaces one whose metadata is lost.
//!
//! RocksDB accepts it only with the size and the unique ID that the MANIFEST records for the file.

use std::path::Path;
use std::{fs, io};

use bytes::{Buf, BufMut};
use prost::encoding::encode_varint;

use super::sst::{
    FOOTER_BYTES, INDEX_NAME, PROPERTIES_NAME, TRAILER_BYTES, footer, take, take_varint,
    with_trailer,
};
use crate::durable::write_durably;

/// The per-file value that is mixed into every checksum.
const SALT: u32 = 1;
/// Maximum size of the new file without its leading padding. In the old file, this many final bytes
/// hold only the properties block, metaindex and footer, which are not in the block cache. So no
/// new block shares an offset (and thus a cache key) with a cached old block.
const TAIL_BYTES: u64 = 384;
/// The upper half of the XXH3-128 hash of an empty database ID with seed 0.
const EMPTY_ID_HASH: u64 = 0x99aa_06d3_0147_98d8;
/// The MANIFEST's block size, and tags of `db/version_edit.h`.
const MANIFEST_BLOCK_BYTES: usize = 32 << 10;
const NEW_FILE: u8 = 103;
const END_OF_FIELDS: u64 = 1;
const UNIQUE_ID: u64 = 12;

/// Atomically and durably replaces the live SST file at `path` with an empty one.
pub(super) fn replace(path: &Path, number: u64, size: u64) -> io::Result<()> {
    let current = fs::read_to_string(path.with_file_name("CURRENT"))?;
    let manifest = fs::read(path.with_file_name(current.trim_end()))?;
    let id = unique_id(&payload(&manifest), number, size).filter(|_| size >= TAIL_BYTES);
    let id = id.ok_or_else(|| io::Error::other("the MANIFEST has no unique ID for the file"))?;
    write_durably(path, &empty_file(size, id))
}

fn empty_file(size: u64, (session, file): (u64, u64)) -> Vec<u8> {
    let mut out = vec![0; (size - TAIL_BYTES) as usize];
    let mut append = |contents: Vec<u8>| {
        let offset = out.len() as u64;
        let handle = [varint(offset), varint(contents.len() as u64)].concat();
        out.extend(with_trailer(contents, SALT, offset));
        handle
    };
    let index = append(block(&[]));
    // The inverse of `GetSstInternalUniqueId` in RocksDB's `table/unique_id.cc`.
    let session = [base36(session >> 62, 8), base36(session & (u64::MAX >> 2), 12)].concat();
    let properties = append(block(&[
        (b"rocksdb.block.based.table.index.type", &[0; 4]),
        (b"rocksdb.compression", b"NoCompression"),
        (b"rocksdb.creating.session.identity", &session),
        (b"rocksdb.original.file.number", &varint(file ^ EMPTY_ID_HASH)),
    ]));
    let metaindex = block(&[(INDEX_NAME, &index), (PROPERTIES_NAME, &properties)]);
    let metaindex_size = metaindex.len();
    // The metaindex must be adjacent to the footer.
    let footer_at = size as usize - FOOTER_BYTES;
    let metaindex_at = footer_at - TRAILER_BYTES - metaindex_size;
    assert!(out.len() <= metaindex_at, "the metadata of an empty SST file exceeds TAIL_BYTES");
    out.resize(metaindex_at, 0);
    out.extend(with_trailer(metaindex, SALT, metaindex_at as u64));
    out.extend(footer(SALT, metaindex_size as u32, footer_at as u64));
    out
}

/// Encodes sorted entries as a block with a restart point at each.
fn block(entries: &[(&[u8], &[u8])]) -> Vec<u8> {
    let (mut out, mut restarts) = (Vec::new(), Vec::new());
    for (key, value) in entries {
        restarts.push(out.len() as u32);
        out.extend([varint(0), varint(key.len() as u64), varint(value.len() as u64)].concat());
        out.extend([*key, *value].concat());
    }
    restarts.resize(restarts.len().max(1), 0);
    restarts.iter().for_each(|restart| out.put_u32_le(*restart));
    out.put_u32_le(restarts.len() as u32);
    out
}

fn varint(number: u64) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(number, &mut out);
    out
}

fn base36(number: u64, digits: u32) -> Vec<u8> {
    let digit = |position| (number / 36_u64.pow(position) % 36) as usize;
    (0..digits)
        .rev()
        .map(|position| b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ"[digit(position)])
        .collect()
}

/// Concatenates the records of a MANIFEST without their headers (checksum, length, type).
fn payload(manifest: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for mut rest in manifest.chunks(MANIFEST_BLOCK_BYTES) {
        while let Some(header) = take(&mut rest, 7)
            && let Some(record) = take(&mut rest, (&header[4..]).get_u16_le().into())
        {
            out.extend_from_slice(record);
        }
    }
    out
}

/// Returns the unique ID from the MANIFEST edit that added the file. It searches for the edit's
/// first fields instead of decoding every edit. A false match is safe, because RocksDB rejects a
/// file with a wrong ID.
fn unique_id(edits: &[u8], number: u64, size: u64) -> Option<(u64, u64)> {
    let fields = [varint(number), varint(size)].concat();
    (0..edits.len()).rev().filter(|at| edits[*at] == NEW_FILE).find_map(|at| {
        // Skip the tag and the level.
        let mut rest = edits.get(at + 2..)?.strip_prefix(&fields[..])?;
        // Skip the smallest and largest key, then the smallest and largest sequence number.
        take_prefixed(&mut rest)?;
        take_prefixed(&mut rest)?;
        take_varint(&mut rest)?;
        take_varint(&mut rest)?;
        loop {
            let tag = take_varint(&mut rest).filter(|tag| *tag != END_OF_FIELDS)?;
            let mut value = take_prefixed(&mut rest)?;
            if tag == UNIQUE_ID {
                return Some((value.try_get_u64_le().ok()?, value.try_get_u64_le().ok()?));
            }
        }
    })
}

fn take_prefixed<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_varint(bytes)?;
    take(bytes, length)
}
