//! Large files reach the disk piece by piece. Left alone, the kernel writes a mountain of pages at once, and a
//! sync of the log waits behind it.
//!
//! Only Linux offers this. It makes nothing durable: that takes a sync.

use std::fs::File;
use std::io::{self, Write as _};

/// What a disk writes in about the time of a sync.
const PIECE_BYTES: usize = 128 << 10;

/// Appends `bytes` with no more than one piece on its way to the disk, and syncs the file.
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

/// Asks the kernel to begin writing what the file has. What fails then, the next sync finds.
pub(super) fn begin(file: &File) {
    let _ = write_back(file, false);
}

/// Whoever waits is told of a failure, and the sync afterwards is not told again.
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
