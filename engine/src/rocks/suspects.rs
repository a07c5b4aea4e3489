//! A queue of SST files to verify because a read, a compaction or the scrub failed on them.
//!
//! RocksDB reports errors as text only, so the file is taken from the message.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// The first error message per file number; `None` for messages that name no file.
pub(super) type SuspectFiles = BTreeMap<Option<u64>, String>;

/// The SST files that are waiting to be verified. Reporting never blocks for long.
#[derive(Default)]
pub(super) struct SuspectQueue(Mutex<SuspectFiles>);

impl SuspectQueue {
    /// Records an error message of RocksDB.
    pub(super) fn report(&self, message: &str) {
        self.add(named_file(message), message);
    }

    pub(super) fn add(&self, file: Option<u64>, message: &str) {
        self.0.lock().entry(file).or_insert_with(|| message.to_owned());
    }

    pub(super) fn take(&self) -> SuspectFiles {
        std::mem::take(&mut self.0.lock())
    }
}

/// Returns whether an error message of RocksDB means that stored bytes are wrong or lost.
pub(super) fn is_file_damage(message: &str) -> bool {
    let is_missing = message.contains("for random read") && message.contains("No such file");
    let is_unreadable = message.contains("While pread") && message.contains("Input/output error");
    message.starts_with("Corruption")
        || ((is_missing || is_unreadable) && named_file(message).is_some())
}

/// Returns true if the message reports a valid SST file whose unique ID differs from the
/// MANIFEST's.
pub(super) fn is_foreign_file(message: &str) -> bool {
    message.contains(FOREIGN)
}

const FOREIGN: &str = "Mismatch in unique ID on table file ";

/// Returns the number of the SST file that a message or a path names.
pub(super) fn named_file(message: &str) -> Option<u64> {
    let digits = match message.split_once(FOREIGN) {
        Some((_, rest)) => rest.split('.').next(),
        None => message.rsplit_once(".sst")?.0.rsplit('/').next(),
    };
    digits?.parse().ok()
}
