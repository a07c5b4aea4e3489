//! File locks that let only one command at a time manage a data directory or choose ports.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

use super::find;
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Interval between attempts to take a contended lock.
const POLL: Duration = Duration::from_millis(50);
/// Attempts before a note about the wait is printed.
const QUIET_ATTEMPTS: u32 = 20;

/// A file lock, held until dropped. The OS releases it however the process exits.
#[derive(Debug)]
pub struct DirLock {
    file: File,
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Closing is not enough: a child that another thread has forked shares the lock until `exec`.
        let _ = flock(&self.file, FlockOperation::Unlock);
    }
}

impl DirLock {
    /// Waits for the lock on port selection, to be held until the new cluster's processes listen.
    /// Returns `None` if locking is impossible; concurrent commands may then choose the same ports.
    pub(super) async fn lock_ports() -> Option<Self> {
        Self::lock_ports_in(&find::state_dir()?).await
    }

    async fn lock_ports_in(dir: &Path) -> Option<Self> {
        std::fs::create_dir_all(dir).ok()?;
        let file = File::create(dir.join("ports.lock")).ok()?;
        for tries in 1.. {
            match lock(&file) {
                Ok(()) => break,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return None,
            }
            if tries == QUIET_ATTEMPTS {
                output::note("waiting for another starting cluster to bind its ports");
            }
            tokio::time::sleep(POLL).await;
        }
        Some(Self { file })
    }

    /// Takes the lock of a data directory.
    ///
    /// # Errors
    /// Another command holds it, or the directory cannot be written.
    pub(super) fn take(dir: &Path) -> CliResult<Self> {
        let path = dir.join("lock");
        let file = File::create(&path).map_err(|error| {
            CliFailure::error(format!(
                "cannot write {}: {error}; choose another directory with --data",
                path.display()
            ))
        })?;
        let Err(error) = lock(&file) else { return Ok(Self { file }) };
        Err(CliFailure::error(if error.kind() == io::ErrorKind::WouldBlock {
            format!("another `quorate` command is using {}; wait for it to finish", dir.display())
        } else {
            format!("cannot lock {}: {error}", path.display())
        }))
    }
}

/// Takes an exclusive lock on a file without blocking.
pub(crate) fn lock(file: &File) -> io::Result<()> {
    Ok(flock(file, FlockOperation::NonBlockingLockExclusive)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_selection_is_serialized() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirLock::lock_ports_in(dir.path()).await.unwrap();
        let second = DirLock::lock_ports_in(dir.path());
        tokio::pin!(second);
        assert!(futures::poll!(&mut second).is_pending());
        drop(first);
        assert!(second.await.is_some());
    }

    #[test]
    fn the_lock_is_exclusive_and_released_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirLock::take(dir.path()).unwrap();
        assert!(DirLock::take(dir.path()).unwrap_err().message.contains("wait for it to finish"));
        let _inherited = first.file.try_clone().unwrap();
        drop(first);
        DirLock::take(dir.path()).unwrap();
    }
}
