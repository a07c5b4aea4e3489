//! Finds the intact prefix of a file in RocksDB's log format, which the WAL and the MANIFEST share.
//!
//! A file is a sequence of 32 KiB blocks. A record is split into fragments that do not cross
//! blocks, each with a header: checksum (4 bytes), length (2) and type (1). The end of a block is
//! padding if no header fits. See `db/log_format.h` in RocksDB.

use std::io::{self, Read};

use bytes::Buf;

use super::blob::checksum;

const BLOCK_BYTES: u64 = 32 << 10;
const HEADER_BYTES: usize = 7;

/// Fragment types.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
const PREDECESSOR: u8 = 130;
/// The types that a file can start with if RocksDB recycles WAL files.
const RECYCLABLE: [u8; 2] = [5, 6];

/// The part of a file up to its first incomplete or invalid record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IntactPrefix {
    pub(super) bytes: u64,
    /// The number and final size of the previous WAL file. The first file of a process has none.
    pub(super) predecessor: Option<(u64, u64)>,
    /// True if the file has the recyclable format of releases before 0.1.5, which is not read.
    pub(super) is_recyclable: bool,
}

/// Returns the intact prefix of a file. Visits each record with a flag that says whether it is in
/// that prefix. After a gap, reading resumes at the next block: only there is a header certain not
/// to be part of a user's value.
pub(super) fn scan(
    mut file: impl Read,
    mut visit: impl FnMut(&[u8], bool),
) -> io::Result<IntactPrefix> {
    let (mut prefix, mut has_gap, mut block) = (IntactPrefix::default(), false, Vec::new());
    // The fragments so far of a record that continues.
    let mut record: Option<Vec<u8>> = None;
    for block_start in (0..).step_by(BLOCK_BYTES as usize) {
        block.clear();
        file.by_ref().take(BLOCK_BYTES).read_to_end(&mut block)?;
        let mut rest = block.as_slice();
        while rest.len() >= HEADER_BYTES {
            let is_first = block_start == 0 && rest.len() == block.len();
            let Some((kind, mut payload)) = take_fragment(&mut rest) else {
                if is_first && is_recyclable(&block) {
                    return Ok(IntactPrefix { is_recyclable: true, ..prefix });
                }
                (has_gap, record) = (true, None);
                break;
            };
            match (kind, record.take()) {
                (PREDECESSOR, None) if is_first && payload.len() >= 16 => {
                    prefix.predecessor = Some((payload.get_u64_le(), payload.get_u64_le()));
                }
                (FULL, None) => visit(payload, !has_gap),
                (FIRST, None) => record = Some(payload.to_vec()),
                (MIDDLE | LAST, Some(mut bytes)) => {
                    bytes.extend_from_slice(payload);
                    if kind == LAST { visit(&bytes, !has_gap) } else { record = Some(bytes) }
                }
                _ => has_gap = true,
            }
            if !has_gap && record.is_none() {
                prefix.bytes = block_start + (block.len() - rest.len()) as u64;
            }
        }
        if (block.len() as u64) < BLOCK_BYTES {
            break;
        }
    }
    Ok(prefix)
}

/// Removes the first fragment from `bytes`, and returns its type and payload if it is intact.
fn take_fragment<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (expected, length) = (bytes.try_get_u32_le().ok()?, bytes.try_get_u16_le().ok()?);
    let checked = bytes.split_off(..=usize::from(length))?;
    (checksum(checked) == expected).then(|| (checked[0], &checked[1..]))
}

/// Returns true if a block starts with an intact fragment whose header also has a file number.
fn is_recyclable(mut block: &[u8]) -> bool {
    let (expected, length) = (block.get_u32_le(), block.get_u16_le());
    let checked = block.get(..=usize::from(length) + size_of::<u32>());
    checked.is_some_and(|it| RECYCLABLE.contains(&it[0]) && checksum(it) == expected)
}
