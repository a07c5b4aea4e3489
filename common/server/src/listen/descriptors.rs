//! Checks at startup that the file descriptor limit covers all configured connections and files.
//!
//! Running out while serving would fail the storage engine. Many systems default to a soft limit of
//! 1,024, so the process raises it to the hard limit.

#[cfg(test)]
#[path = "descriptors_tests.rs"]
mod tests;

use std::fs;
use std::os::fd::AsRawFd;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::incoming::RESERVED_FOR_PEERS;

/// Descriptors needed besides incoming connections and SST files: logs, staged snapshots, status
/// pages, outgoing connections and the runtime.
const INTERNAL_DESCRIPTORS: u64 = 512;
/// Number of descriptors just below the limit that are never given to clients.
const RESERVED_FOR_FILES: u64 = 96;

/// Raises the descriptor limit as far as allowed, and checks that it covers `connections` and the
/// engine's `files`.
///
/// # Errors
/// The limit is too low. The message says what to change.
pub fn reserve_descriptors(connections: usize, files: u32) -> Result<(), String> {
    reserve_descriptors_for(1, connections, files)
}

/// Works like [`reserve_descriptors`], for several `listeners` with `connections` each.
///
/// # Errors
/// The limit is too low. The message says what to change.
pub fn reserve_descriptors_for(
    listeners: u64,
    connections: usize,
    files: u32,
) -> Result<(), String> {
    check_limit(raise(), listeners.max(1), connections as u64, u64::from(files))
}

/// Returns the hard limit on open files.
pub(crate) fn max_descriptors() -> u64 {
    getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX)
}

fn check_limit(limit: u64, listeners: u64, connections: u64, files: u64) -> Result<(), String> {
    let needed = connections
        .saturating_add(RESERVED_FOR_PEERS as u64)
        .saturating_mul(listeners)
        .saturating_add(files)
        .saturating_add(INTERNAL_DESCRIPTORS);
    if needed <= limit {
        return Ok(());
    }
    let lower_limit_hint = match connections.saturating_sub((needed - limit).div_ceil(listeners)) {
        0 => String::new(),
        fits => format!(", or set limits.connections to at most {fits}"),
    };
    Err(format!(
        "limits.connections {connections} with {files} engine files needs {needed} open \
         files, but the system allows this process {limit}; raise its hard limit (ulimit -Hn, \
         LimitNOFILE of systemd){lower_limit_hint}"
    ))
}

/// Returns the number of open descriptors and their limit, if the OS reports them (Linux).
pub fn count_descriptors() -> Option<(u64, u64)> {
    const FD_DIR: &str = "/proc/self/fd";
    let limit = soft_limit();
    // Since Linux 6.2, the directory's size is the number of descriptors.
    let open = match fs::metadata(FD_DIR).ok()?.len() {
        0 => match fs::read_dir(FD_DIR) {
            Ok(all) => all.count() as u64,
            Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => limit,
            Err(_) => return None,
        },
        open => open,
    };
    Some((open, limit))
}

/// Returns true if a new connection took one of the descriptors reserved for the engine, which can
/// happen after a leak or if the limit was lowered. The OS allocates the lowest free number, so a
/// high number means that all lower ones are in use.
pub(super) fn is_in_reserved_range(connection: &impl AsRawFd) -> bool {
    let number = u64::from(connection.as_raw_fd().unsigned_abs());
    number + RESERVED_FOR_FILES >= soft_limit()
}

fn soft_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the soft limit to the hard limit, and returns the resulting limit.
fn raise() -> u64 {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If the call fails, the previous soft limit stays in effect.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    soft_limit()
}
