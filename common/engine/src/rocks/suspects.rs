//! A queue of files to verify because a read, a compaction or the scrub failed on them.
//!
//! RocksDB reports errors as text only, so the file is taken from the message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::Cf;

/// Maximum number of failed reads of blobs that wait to be examined. Further ones are dropped, and
/// are reported again when they are retried.
const MAX_BLOB_READS: usize = 64;

/// The first error message per SST file number; `None` for messages that name no file.
pub(super) type SuspectFiles = BTreeMap<Option<u64>, String>;

/// The numbers of blob files, each with its error if it is known to be damaged.
pub(super) type SuspectBlobFiles = BTreeMap<u64, Option<String>>;

/// Signs of damage to blob files.
#[derive(Default)]
pub(super) struct BlobSuspects {
    pub(super) files: SuspectBlobFiles,
    /// The column family, start key and end key of reads that failed on a blob.
    pub(super) reads: BTreeSet<(Cf, Vec<u8>, Vec<u8>)>,
}

/// The files that are waiting to be verified. Reporting never blocks for long.
#[derive(Default)]
pub(super) struct SuspectQueue {
    ssts: Mutex<SuspectFiles>,
    blobs: Mutex<BlobSuspects>,
    /// True if blob garbage collection has failed. No other part of a compaction reads blobs, so
    /// any blob error in a compaction sets this.
    collection_failed: AtomicBool,
    /// True if the current memtable has the fence of the module `expendable`. It is here because
    /// RocksDB's event listener, which shares this queue, resets it.
    pub(super) is_memtable_fenced: AtomicBool,
}

impl SuspectQueue {
    /// Records an error message of RocksDB.
    pub(super) fn report(&self, message: &str) {
        if is_blob_damage(message) {
            self.collection_failed.store(true, Ordering::Relaxed);
        } else {
            self.add(sst_number(message), message);
        }
    }

    pub(super) fn add(&self, file: Option<u64>, message: &str) {
        self.ssts.lock().entry(file).or_insert_with(|| message.to_owned());
    }

    pub(super) fn add_blob_file(&self, number: u64, error: Option<String>) {
        self.blobs.lock().files.entry(number).or_insert(error);
    }

    pub(super) fn add_blob_read(&self, cf: Cf, start: &[u8], end: &[u8]) {
        let reads = &mut self.blobs.lock().reads;
        if reads.len() < MAX_BLOB_READS {
            reads.insert((cf, start.to_vec(), end.to_vec()));
        }
    }

    pub(super) fn take(&self) -> SuspectFiles {
        std::mem::take(&mut self.ssts.lock())
    }

    pub(super) fn take_blobs(&self) -> BlobSuspects {
        std::mem::take(&mut self.blobs.lock())
    }

    pub(super) fn take_collection_failure(&self) -> bool {
        self.collection_failed.swap(false, Ordering::Relaxed)
    }
}

/// Returns whether an error message of RocksDB means that stored bytes are wrong or lost.
pub(super) fn is_file_damage(message: &str) -> bool {
    let is_missing = message.contains("for random read") && message.contains("No such file");
    let is_unreadable = message.contains("While pread") && message.contains("Input/output error");
    let names_file = || sst_number(message).is_some() || message.contains(".blob");
    message.starts_with("Corruption") || ((is_missing || is_unreadable) && names_file())
}

/// Returns whether the message reports damage to a blob file. The texts are those of RocksDB's
/// `db/blob/blob_file_reader.cc` and `blob_log_format.cc`.
pub(super) fn is_blob_damage(message: &str) -> bool {
    let marks = [".blob", " blob", " Blob ", "Column family ID mismatch"];
    is_file_damage(message)
        && sst_number(message).is_none()
        && marks.iter().any(|mark| message.contains(mark))
}

/// Returns true if the message reports a valid SST file whose unique ID differs from the
/// MANIFEST's.
pub(super) fn is_foreign_file(message: &str) -> bool {
    message.contains(ID_MISMATCH)
}

const ID_MISMATCH: &str = "Mismatch in unique ID on table file ";

/// Returns the number of the SST file that a message or a path names.
pub(super) fn sst_number(message: &str) -> Option<u64> {
    let digits = match message.split_once(ID_MISMATCH) {
        Some((_, rest)) => rest.split('.').next(),
        None => message.rsplit_once(".sst")?.0.rsplit('/').next(),
    };
    digits?.parse().ok()
}
