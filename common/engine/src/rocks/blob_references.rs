//! The references from SST files to records of blob files.
//!
//! A record can be valid and still fail a read, because it is not the one that the reference
//! expects: another file has replaced the blob file, or a write went to the wrong offset.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;

use super::damage::{LiveSst, live_files};
use super::sst::{self, BlockHandle, SstFile};
use super::{RocksShared, blob};
use crate::{Cf, EngineError};

/// The value type of a blob reference in an SST file (`kTypeBlobIndex`).
const REFERENCE_TYPE: u8 = 0x11;

/// The position of one version of a key's value. References sort in the order of their records.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlobReference {
    /// The number of the blob file.
    pub(super) file: u64,
    /// The offset and compressed size of the value.
    pub(super) offset: u64,
    pub(super) size: u64,
    pub(super) key: Vec<u8>,
}

/// Returns the references in a data block. A damaged or emptied block has none.
pub(super) fn in_block(sst: &SstFile, block: BlockHandle) -> Vec<BlobReference> {
    let mut references = Vec::new();
    let _ = sst.visit_entries(block, &mut |key, value| references.extend(decode(key, value)));
    references
}

/// Returns the references in a file; with `key`, only those of that key. An unreadable file has
/// none. The scrub or a read reports its damage.
pub(super) fn in_file<'a>(
    file: &LiveSst,
    key: Option<&'a [u8]>,
) -> impl Iterator<Item = BlobReference> + use<'a> {
    let may_hold = move |start: &[u8], end: &[u8]| key.is_none_or(|key| start <= key && key < end);
    let sst = may_hold(&file.smallest, &file.end()).then(|| SstFile::open(&file.path, file.size));
    let references = sst.into_iter().flatten().flat_map(move |mut sst| {
        let blocks = std::mem::take(&mut sst.blocks).into_iter();
        let blocks = blocks.filter(move |block| may_hold(&block.start, &block.end));
        blocks.flat_map(move |block| in_block(&sst, block.handle))
    });
    references.filter(move |reference| key.is_none_or(|key| reference.key == key))
}

/// Calls `search` for each SST file of a family that refers to blobs. Returns the blob files and
/// the results as of one moment, although compactions move references to new files meanwhile.
pub(super) fn search_family<T>(
    shared: &RocksShared,
    cf: Cf,
    mut search: impl FnMut(&LiveSst) -> T,
) -> Result<(Vec<blob::LiveBlob>, Vec<T>), EngineError> {
    let mut results = BTreeMap::new();
    loop {
        let (blobs, live) = (blob::list(shared, cf)?, live_files(shared)?);
        results.retain(|number, _| blobs.referrers.contains_key(number));
        if results.len() == blobs.referrers.len() {
            return Ok((blobs.files, results.into_values().collect()));
        }
        for file in blobs.referrers.keys().filter_map(|number| live.get(number)) {
            results.entry(file.number).or_insert_with(|| search(file));
        }
    }
}

/// Follows references, and keeps the last blob file open.
#[derive(Default)]
pub(super) struct ReferenceVerifier {
    open: Option<(u64, File)>,
}

impl ReferenceVerifier {
    /// Returns the damage, if a reference does not lead to its record. See [`blob::verify_record`].
    pub(super) fn damage(
        &mut self,
        shared: &RocksShared,
        reference: &BlobReference,
        with_value: bool,
    ) -> Option<io::Error> {
        let mut verify = || {
            let open = match self.open.take().filter(|(number, _)| *number == reference.file) {
                Some(open) => open,
                None => (reference.file, File::open(blob::path(shared, reference.file))?),
            };
            blob::verify_record(&self.open.insert(open).1, reference, with_value)
        };
        verify().err().filter(sst::is_damage)
    }
}

fn decode(key: &[u8], value: &[u8]) -> Option<BlobReference> {
    let (key, [REFERENCE_TYPE, ..]) = key.split_last_chunk::<8>()? else { return None };
    let mut fields = value.get(1..)?;
    let mut next = || sst::take_varint(&mut fields);
    Some(BlobReference { file: next()?, offset: next()?, size: next()?, key: key.to_vec() })
}
