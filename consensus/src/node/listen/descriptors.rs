//! File descriptors: enough for every connection and file that the settings allow, or no start.
//!
//! A process that runs out of them while it serves fails in the worst place: in the storage engine.
//! Many systems give a process 1,024 unless it asks for more, so it asks.

#[cfg(test)]
#[path = "descriptors_tests.rs"]
mod tests;

use std::os::fd::AsRawFd;
use std::{fs, io};

use super::incoming::RESERVED_FOR_PEERS;
use crate::conditions::Descriptors;

/// Descriptors beside connections and sorted files: logs, staged snapshots, status pages, our own
/// connections to others, the runtime's.
const OWN: u64 = 512;
/// The last descriptors below the limit, which no client gets.
const KEPT_FOR_FILES: u64 = 96;

/// Raises the process's limit on descriptors as far as the system lets it, and checks that it is
/// enough for `connections` and for `files` of the engine.
///
/// # Errors
/// It is not; the words say what to change.
pub fn reserve_descriptors(connections: usize, files: u32) -> Result<(), String> {
    let limit = raise().map_err(|error| format!("cannot read the limit on open files: {error}"))?;
    enough(limit, connections as u64, u64::from(files))
}

fn enough(limit: u64, connections: u64, files: u64) -> Result<(), String> {
    let needed = connections
        .saturating_add(RESERVED_FOR_PEERS as u64)
        .saturating_add(files)
        .saturating_add(OWN);
    if needed <= limit {
        return Ok(());
    }
    let or_less = match connections.saturating_sub(needed - limit) {
        0 => String::new(),
        fits => format!(", or set limits.connections to at most {fits}"),
    };
    Err(format!(
        "limits.connections {connections} with {files} files of the engine needs {needed} open \
         files, the system allows this process {limit}; raise its hard limit (ulimit -Hn, \
         LimitNOFILE of systemd){or_less}"
    ))
}

/// How many descriptors this process has, where the system says (Linux).
pub(in crate::node) fn count_descriptors() -> Option<Descriptors> {
    const FOLDER: &str = "/proc/self/fd";
    let limit = limits().ok()?.rlim_cur;
    // Since Linux 6.2 its size is their number.
    let open = match fs::metadata(FOLDER).ok()?.len() {
        0 => match fs::read_dir(FOLDER) {
            Ok(all) => all.count() as u64,
            Err(error) if error.raw_os_error() == Some(libc::EMFILE) => limit,
            Err(_) => return None,
        },
        open => open,
    };
    Some(Descriptors { open, limit })
}

/// True where a new connection has taken a descriptor that the engine may need: the limit was lowered, or
/// something leaks. The system gives out the lowest free number, so all below it are in use.
pub(super) fn is_among_the_last(connection: &impl AsRawFd) -> bool {
    let number = u64::from(connection.as_raw_fd().unsigned_abs());
    limits().is_ok_and(|limit| number + KEPT_FOR_FILES >= limit.rlim_cur)
}

fn limits() -> io::Result<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the call only writes the structure that it is given.
    let read = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) };
    if read != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(limit)
}

/// Sets the soft limit to the hard one. Returns what is allowed from then on.
fn raise() -> io::Result<u64> {
    let limit = limits()?;
    let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
    // SAFETY: the call only reads the structure that it is given.
    let set = unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raised) };
    // A system that does not let us have its own hard limit: then what there was must do.
    Ok(if set == 0 { raised.rlim_cur } else { limit.rlim_cur })
}
