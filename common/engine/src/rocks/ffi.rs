//! RocksDB C API calls for damaged files and blob files that the `rocksdb` crate lacks.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ops::ControlFlow;
use std::path::Path;
use std::ptr::null_mut;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, ColumnFamily, ColumnFamilyDescriptor, DB, Options};

use super::message::{Symptom, reports};
use super::suspects::SuspectQueue;
use crate::EngineError;

/// Values of RocksDB's `BackgroundErrorReason`.
const COMPACTION: u32 = 1;
const ASYNC_FILE_OPEN: u32 = 7;
/// Interval at which [`compact_files`] checks whether to cancel.
const CANCEL_INTERVAL: Duration = Duration::from_millis(5);

// RocksDB's `db/c.cc` exports these, but its header does not declare them.
unsafe extern "C" {
    /// Aborts all compactions, waits for them to end, and refuses new ones.
    fn rocksdb_abort_all_compactions(database: *mut ffi::rocksdb_t);
    fn rocksdb_resume_all_compactions(database: *mut ffi::rocksdb_t);
}

/// Where the errors of flushes and compactions are reported.
struct ErrorListener {
    suspects: Arc<SuspectQueue>,
    poison: Arc<OnceLock<EngineError>>,
}

/// Makes a compaction that hits a damaged file report it to `suspects` (the queue of files to
/// verify) and retry later, instead of stopping all writes. Any other IO error sets `poison`, so
/// that even an idle process stops, unless it is a full disk, from which RocksDB may recover.
pub(super) fn handle_background_errors(
    options: &mut Options,
    suspects: &Arc<SuspectQueue>,
    poison: &Arc<OnceLock<EngineError>>,
) {
    let state = ErrorListener { suspects: Arc::clone(suspects), poison: Arc::clone(poison) };
    unsafe extern "C" fn ignore<T>(_: *mut c_void, _: *const T) {}
    unsafe extern "C" fn ignore_job<T>(_: *mut c_void, _: *mut ffi::rocksdb_t, _: *const T) {}
    unsafe extern "C" fn release(state: *mut c_void) {
        // SAFETY: `state` comes from `Box::into_raw` below, and the listener is destroyed once.
        drop(unsafe { Box::from_raw(state.cast::<ErrorListener>()) });
    }
    // SAFETY: `options` is borrowed exclusively and takes ownership of the listener, which owns
    // `state`. RocksDB calls every callback unconditionally, so all are provided.
    unsafe {
        let listener = ffi::rocksdb_eventlistener_create(
            Box::into_raw(Box::new(state)).cast(),
            Some(release),
            Some(ignore_job),
            Some(ignore_job),
            Some(ignore_job),
            Some(ignore_job),
            Some(ignore),
            Some(ignore),
            Some(ignore_job),
            Some(on_background_error),
            Some(ignore),
            Some(on_memtable_sealed),
        );
        ffi::rocksdb_options_add_eventlistener(options.as_raw_ptr(), listener);
        // A file whose damaged blocks were replaced with empty ones has fewer entries than its
        // table properties record.
        ffi::rocksdb_options_set_compaction_verify_record_count(options.as_raw_ptr(), 0);
    }
}

unsafe extern "C" fn on_memtable_sealed(state: *mut c_void, _: *const ffi::rocksdb_memtableinfo_t) {
    // SAFETY: `state` is the `ErrorListener`.
    let listener = unsafe { &*state.cast::<ErrorListener>() };
    listener.suspects.is_memtable_fenced.store(false, Ordering::Relaxed);
}

unsafe extern "C" fn on_background_error(
    state: *mut c_void,
    reason: u32,
    status: *mut ffi::rocksdb_status_ptr_t,
) {
    // SAFETY: `state` is the `ErrorListener`, and `status` is valid during this call.
    unsafe {
        let (listener, mut error) = (&*state.cast::<ErrorListener>(), null_mut());
        ffi::rocksdb_status_ptr_get_error(status, &raw mut error);
        let Some(message) = take_error(error) else { return };
        if matches!(reason, COMPACTION | ASYNC_FILE_OPEN) && reports(&message, Symptom::FileDamage)
        {
            listener.suspects.report(&message);
            ffi::rocksdb_reset_status(status);
        } else if let Some(error) = EngineError::from_background(message) {
            listener.poison.get_or_init(|| error);
        }
    }
}

/// Retries an open that failed with `error` on an SST file, this time without opening SST files
/// first, so that damaged metadata fails only the reads that need it.
pub(super) fn reopen_ignoring_damaged_ssts(
    error: rocksdb::Error,
    options: &Options,
    dir: &Path,
    families: Vec<ColumnFamilyDescriptor>,
    suspects: &SuspectQueue,
) -> Result<DB, rocksdb::Error> {
    if !reports(error.as_ref(), Symptom::FileDamage) {
        return Err(error);
    }
    suspects.report(error.as_ref());
    // The error names only the first damaged file, so have all SST files verified (`None`).
    suspects.add(None, error.as_ref());
    DB::open_cf_descriptors(&without_opening_files(options), dir, families)
}

/// Returns options with which the database opens without opening its SST files first.
pub(super) fn without_opening_files(options: &Options) -> Options {
    let mut options = options.clone();
    // SAFETY: `options` is owned here.
    unsafe { ffi::rocksdb_options_set_open_files_async(options.as_raw_ptr(), 1) };
    options.set_skip_stats_update_on_db_open(true);
    options
}

/// Makes each WAL file start with the number and the size of the previous one.
pub(super) fn record_wal_predecessors(options: &mut Options) {
    // SAFETY: `options` is borrowed exclusively.
    unsafe { ffi::rocksdb_options_set_track_and_verify_wals(options.as_raw_ptr(), 1) };
}

/// Makes a flush add the values that it writes to blob files to the cache.
pub(super) fn cache_flushed_blobs(options: &mut Options) {
    let flush_only = ffi::rocksdb_prepopulate_blob_flush_only as c_int;
    // SAFETY: `options` is borrowed exclusively.
    unsafe { ffi::rocksdb_options_set_prepopulate_blob_cache(options.as_raw_ptr(), flush_only) };
}

/// Returns RocksDB's number for a column family.
pub(super) fn family_id(family: &ColumnFamily) -> u32 {
    // SAFETY: the handle is borrowed for the call.
    unsafe { ffi::rocksdb_column_family_handle_get_id(family.inner()) }
}

/// Compacts live SST files into files of `file_bytes` in `level`, on the calling thread. The error is
/// RocksDB's message.
///
/// If `should_cancel` returns true, all running compactions are aborted, which RocksDB checks every
/// 1,024 entries. It reads the option `canceled` of a single compaction only before the start.
pub(super) fn compact_files(
    database: &DB,
    family: &ColumnFamily,
    numbers: &[u64],
    level: i32,
    file_bytes: u64,
    should_cancel: &(dyn Fn() -> bool + Sync),
) -> Result<(), String> {
    let names: Vec<_> =
        numbers.iter().flat_map(|it| CString::new(format!("{it:06}.sst"))).collect();
    let (names, mut error) = (names.iter().map(|it| it.as_ptr()).collect::<Vec<_>>(), null_mut());
    // SAFETY: all pointers outlive the calls, and the outputs are optional.
    unsafe {
        let options = ffi::rocksdb_compaction_options_create();
        ffi::rocksdb_compaction_options_set_output_file_size_limit(options, file_bytes);
        let started = std::thread::scope(|scope| {
            let (_running, ended) = crossbeam_channel::bounded::<()>(0);
            std::thread::Builder::new().spawn_scoped(scope, move || {
                while ended.recv_timeout(CANCEL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if should_cancel() {
                        rocksdb_abort_all_compactions(database.as_raw_ptr());
                        rocksdb_resume_all_compactions(database.as_raw_ptr());
                    }
                }
            })?;
            ffi::rocksdb_compact_files_cf(
                database.as_raw_ptr(),
                family.inner(),
                options,
                names.as_ptr(),
                names.len(),
                level,
                0,
                null_mut(),
                null_mut(),
                null_mut(),
                &raw mut error,
            );
            std::io::Result::Ok(())
        });
        ffi::rocksdb_compaction_options_destroy(options);
        started.map_err(|error| error.to_string())?;
        take_error(error).map_or(Ok(()), Err)
    }
}

/// Visits the keys of `[start, end)` in ascending order without reading blob files. The second
/// argument of `visit` is true if the value is in a blob file or empty. The error is RocksDB's
/// message.
pub(super) fn scan_keys(
    database: &DB,
    family: &ColumnFamily,
    start: &[u8],
    end: &[u8],
    visit: &mut dyn FnMut(&[u8], bool) -> ControlFlow<()>,
) -> Result<(), String> {
    // SAFETY: `end` outlives the options, which outlive the iterator. A key is valid until the
    // iterator moves. If `visit` panics, both objects are only leaked.
    unsafe {
        let options = ffi::rocksdb_readoptions_create();
        ffi::rocksdb_readoptions_set_allow_unprepared_value(options, 1);
        ffi::rocksdb_readoptions_set_fill_cache(options, 0);
        if !end.is_empty() {
            ffi::rocksdb_readoptions_set_iterate_upper_bound(
                options,
                end.as_ptr().cast(),
                end.len(),
            );
        }
        let cursor =
            ffi::rocksdb_create_iterator_cf(database.as_raw_ptr(), options, family.inner());
        ffi::rocksdb_iter_seek(cursor, start.as_ptr().cast(), start.len());
        while ffi::rocksdb_iter_valid(cursor) != 0 {
            let (mut key_length, mut value_length) = (0, 0);
            let key = ffi::rocksdb_iter_key(cursor, &raw mut key_length);
            ffi::rocksdb_iter_value(cursor, &raw mut value_length);
            let key = std::slice::from_raw_parts(key.cast::<u8>(), key_length);
            if visit(key, value_length == 0).is_break() {
                break;
            }
            ffi::rocksdb_iter_next(cursor);
        }
        let mut error = null_mut();
        ffi::rocksdb_iter_get_error(cursor, &raw mut error);
        ffi::rocksdb_iter_destroy(cursor);
        ffi::rocksdb_readoptions_destroy(options);
        take_error(error).map_or(Ok(()), Err)
    }
}

/// Copies and frees an error message.
///
/// # Safety
/// `error` is null or a string that RocksDB allocated for the caller.
unsafe fn take_error(error: *mut c_char) -> Option<String> {
    // SAFETY: guaranteed by the caller.
    (!error.is_null()).then(|| unsafe {
        let message = CStr::from_ptr(error).to_string_lossy().into_owned();
        ffi::rocksdb_free(error.cast());
        message
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use rocksdb::compaction_filter::Decision;

    use super::super::message::sst_number;
    use super::*;

    #[test]
    fn a_running_compaction_is_cancelled_and_later_ones_work() {
        let (dir, mut options) = (tempfile::tempdir().unwrap(), Options::default());
        let [is_slow, has_begun] = [true, false].map(|it| Arc::new(AtomicBool::new(it)));
        let flags = [&is_slow, &has_begun].map(Arc::clone);
        options.set_compaction_filter("slow", move |_, _: &[u8], _: &[u8]| {
            flags[1].store(true, Ordering::SeqCst);
            if flags[0].load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_micros(200));
            }
            Decision::Keep
        });
        options.create_if_missing(true);
        let families = [ColumnFamilyDescriptor::new("default", options.clone())];
        let database = DB::open_cf_descriptors(&options, &dir, families).unwrap();
        (0..50_000_u32).for_each(|key| database.put(key.to_be_bytes(), "").unwrap());
        database.flush().unwrap();
        let file = sst_number(&database.live_files().unwrap()[0].name).unwrap();
        let family = database.cf_handle("default").unwrap();
        let should_cancel = || has_begun.load(Ordering::SeqCst);
        compact_files(&database, family, &[file], 6, u64::MAX, &should_cancel).unwrap_err();
        is_slow.store(false, Ordering::SeqCst);
        compact_files(&database, family, &[file], 6, u64::MAX, &|| false).unwrap();
    }
}
