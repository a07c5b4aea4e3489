//! Keeps RocksDB from starting a compaction that could fill the disk. See
//! `docs/design/engine.md#compactions`.
//!
//! RocksDB's `SstFileManager` refuses a compaction if all files, the inputs of all compactions and
//! a buffer add up to more than a maximum, and RocksDB tries again a second later. It also fails
//! all writes once the files alone reach that maximum. A huge buffer, which is added to the maximum
//! too, leaves only the first check in effect.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use librocksdb_sys as ffi;
use parking_lot::Mutex;
use rocksdb::{AsRawPtr, Env, Options};

use crate::space;

const BUFFER_BYTES: u64 = 1 << 60;
/// The compactions that RocksDB picks may use `1 / FREE_DIVISOR` of the free space together. The
/// rest is for the writes that arrive while they run.
pub(super) const FREE_DIVISOR: u64 = 3;

/// A limit on the total input of the running compactions.
pub(super) struct CompactionLimit {
    manager: *mut ffi::rocksdb_sst_file_manager_t,
    bytes: AtomicU64,
    is_lifted: Mutex<bool>,
}

// SAFETY: RocksDB's `SstFileManager` is thread-safe, and the pointer is valid until the drop.
unsafe impl Send for CompactionLimit {}
// SAFETY: as above.
unsafe impl Sync for CompactionLimit {}

impl CompactionLimit {
    /// Adds a limit to the options of the database in `dir`. Compactions begin during the opening,
    /// so the limit starts from the space that is free now.
    pub(super) fn install(options: &mut Options, env: &Env, dir: &Path) -> Self {
        // SAFETY: `options` is borrowed exclusively. The manager is reference-counted, and so are
        // the clock and the file system that it takes from `env`.
        let manager = unsafe {
            let manager = ffi::rocksdb_sst_file_manager_create(env.as_raw_ptr());
            ffi::rocksdb_sst_file_manager_set_compaction_buffer_size(manager, BUFFER_BYTES);
            ffi::rocksdb_options_set_sst_file_manager(options.as_raw_ptr(), manager);
            manager
        };
        let bytes = space(dir).map_or(u64::MAX, |space| space.available) / FREE_DIVISOR;
        let files = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path());
        let files = files.filter(|it| it.extension().is_some_and(|it| it == "sst" || it == "blob"));
        let used = files.filter_map(|file| file.metadata().ok()).map(|it| it.len()).sum();
        let limit = Self { manager, bytes: bytes.into(), is_lifted: Mutex::new(false) };
        limit.apply(used, false);
        limit
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Derives the limit from the free space. Until the next call, new files count against it.
    pub(super) fn set_free_bytes(&self, free: u64) {
        self.bytes.store(free / FREE_DIVISOR, Ordering::Relaxed);
        self.apply(self.file_bytes(), *self.is_lifted.lock());
    }

    /// Disables or enables the limit.
    pub(super) fn set_lifted(&self, is_lifted: bool) {
        let mut current = self.is_lifted.lock();
        *current = is_lifted;
        self.apply(self.file_bytes(), is_lifted);
    }

    /// Returns the size of all SST and blob files, including the finished outputs of running
    /// compactions.
    fn file_bytes(&self) -> u64 {
        // SAFETY: the manager is valid.
        unsafe { ffi::rocksdb_sst_file_manager_get_total_size(self.manager) }
    }

    fn apply(&self, used: u64, is_lifted: bool) {
        let maximum = if is_lifted { 0 } else { BUFFER_BYTES + used + self.bytes() };
        // SAFETY: the manager is valid.
        unsafe { ffi::rocksdb_sst_file_manager_set_max_allowed_space_usage(self.manager, maximum) };
    }
}

impl Drop for CompactionLimit {
    fn drop(&mut self) {
        // SAFETY: this releases only our reference. The database has its own.
        unsafe { ffi::rocksdb_sst_file_manager_destroy(self.manager) };
    }
}
