//! A queue of files to verify because a read, a compaction or the scrub failed on them.
//!
//! RocksDB reports errors as text only, so the file is taken from the message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::message::{Symptom, reports, sst_number};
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
        if reports(message, Symptom::BlobDamage) {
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
