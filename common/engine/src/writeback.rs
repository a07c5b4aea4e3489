//! Incremental writeback of large files. Without it the kernel writes many dirty pages at once,
//! which delays WAL fsyncs.
//!
//! Only Linux supports this. Writeback does not make data durable; that still takes an fsync.

use std::fs::File;
use std::io::{self, Write as _};

/// Bytes per writeback call: roughly the amount that a disk can write in the time of one fsync.
const PIECE_BYTES: usize = 128 << 10;

/// Appends `bytes` with at most one piece in flight to the disk, then fsyncs the file.
///
/// # Errors
/// The file cannot be written.
pub fn write_in_pieces(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    for piece in bytes.chunks(PIECE_BYTES) {
        file.write_all(piece)?;
        write_back(file, true)?;
    }
    file.sync_all()
}

/// Starts writeback of the file's dirty pages. The next fsync reports any failure.
pub(super) fn begin(file: &File) {
    let _ = write_back(file, false);
}

/// Starts writeback. With `wait`, an IO error is reported here and not again by the next fsync.
#[cfg(target_os = "linux")]
fn write_back(file: &File, wait: bool) -> io::Result<()> {
    let flags =
        libc::SYNC_FILE_RANGE_WRITE | if wait { libc::SYNC_FILE_RANGE_WAIT_AFTER } else { 0 };
    // SAFETY: the descriptor is open; 0 and 0 mean the whole file.
    if unsafe { libc::sync_file_range(std::os::fd::AsRawFd::as_raw_fd(file), 0, 0, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::ENOSYS | libc::EINVAL | libc::ESPIPE | libc::EPERM) => Ok(()),
        _ => Err(error),
    }
}

#[cfg(not(target_os = "linux"))]
fn write_back(_: &File, _: bool) -> io::Result<()> {
    Ok(())
}
