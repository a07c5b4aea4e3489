//! RocksDB C API calls for damaged files and blob files that the `rocksdb` crate lacks.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ops::ControlFlow;
use std::path::Path;
use std::ptr::{null, null_mut};
use std::sync::Arc;

use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, ColumnFamily, ColumnFamilyDescriptor, DB, Options};

use super::suspects::{SuspectQueue, is_file_damage};

/// Values of RocksDB's `BackgroundErrorReason`.
const COMPACTION: u32 = 1;
const ASYNC_FILE_OPEN: u32 = 7;

/// Makes a compaction that hits a damaged file report it to `suspects` (the queue of files to
/// verify) and retry later, instead of stopping all writes. Other background errors are handled as
/// usual.
pub(super) fn tolerate_damage(options: &mut Options, suspects: &Arc<SuspectQueue>) {
    unsafe extern "C" fn ignore<T>(_: *mut c_void, _: *const T) {}
    unsafe extern "C" fn ignore_job<T>(_: *mut c_void, _: *mut ffi::rocksdb_t, _: *const T) {}
    unsafe extern "C" fn release(state: *mut c_void) {
        // SAFETY: `state` comes from `Arc::into_raw` below, and the listener is destroyed once.
        drop(unsafe { Arc::from_raw(state.cast::<SuspectQueue>()) });
    }
    // SAFETY: `options` is borrowed exclusively and takes ownership of the listener, which owns
    // `state`. RocksDB calls every callback unconditionally, so all are provided.
    unsafe {
        let listener = ffi::rocksdb_eventlistener_create(
            Arc::into_raw(Arc::clone(suspects)).cast_mut().cast(),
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
            Some(ignore),
        );
        ffi::rocksdb_options_add_eventlistener(options.as_raw_ptr(), listener);
        // A file whose damaged blocks were replaced with empty ones has fewer entries than its
        // table properties record.
        ffi::rocksdb_options_set_compaction_verify_record_count(options.as_raw_ptr(), 0);
    }
}

unsafe extern "C" fn on_background_error(
    state: *mut c_void,
    reason: u32,
    status: *mut ffi::rocksdb_status_ptr_t,
) {
    // SAFETY: `state` is the listener's `SuspectQueue`, and `status` is valid during this call.
    unsafe {
        let mut error = null_mut();
        ffi::rocksdb_status_ptr_get_error(status, &raw mut error);
        if let Some(message) = take_error(error)
            && matches!(reason, COMPACTION | ASYNC_FILE_OPEN)
            && is_file_damage(&message)
        {
            (*state.cast::<SuspectQueue>()).report(&message);
            ffi::rocksdb_reset_status(status);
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
    if !is_file_damage(error.as_ref()) {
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

/// Makes a flush add the values that it writes to blob files to the cache.
pub(super) fn cache_flushed_blobs(options: &mut Options) {
    let flush_only = ffi::rocksdb_prepopulate_blob_flush_only as c_int;
    // SAFETY: `options` is borrowed exclusively.
    unsafe { ffi::rocksdb_options_set_prepopulate_blob_cache(options.as_raw_ptr(), flush_only) };
}

/// Rewrites one live file within its level, on the calling thread. The error is RocksDB's message.
pub(super) fn compact_file(
    database: &DB,
    family: &ColumnFamily,
    name: &str,
    level: i32,
) -> Result<(), String> {
    let name = CString::new(name).map_err(|error| error.to_string())?;
    let (names, mut error) = ([name.as_ptr()], null_mut());
    // SAFETY: all pointers outlive the call; the options and the outputs are optional.
    unsafe {
        ffi::rocksdb_compact_files_cf(
            database.as_raw_ptr(),
            family.inner(),
            null(),
            names.as_ptr(),
            names.len(),
            level,
            0,
            null_mut(),
            null_mut(),
            null_mut(),
            &raw mut error,
        );
        take_error(error).map_or(Ok(()), Err)
    }
}

/// Visits the keys of `[start, end)` in ascending order without reading blob files. The second
/// argument of `visit` is true if the value is in a blob file or empty. A read error ends the scan
/// silently.
pub(super) fn scan_keys(
    database: &DB,
    family: &ColumnFamily,
    start: &[u8],
    end: &[u8],
    visit: &mut dyn FnMut(&[u8], bool) -> ControlFlow<()>,
) {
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
        ffi::rocksdb_iter_destroy(cursor);
        ffi::rocksdb_readoptions_destroy(options);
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
