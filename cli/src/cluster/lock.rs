//! One command at a time starts or ends the processes of a data folder, and one at a time chooses ports.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::Duration;

use super::find;
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Between two tries to take a lock that is waited for.
const POLL: Duration = Duration::from_millis(50);
/// Tries before a line says what is waited for.
const QUIETLY: u32 = 20;

/// Held while it lives; the system frees it when the process ends, however that happens.
#[derive(Debug)]
pub(crate) struct FolderLock {
    _file: File,
}

impl FolderLock {
    /// Waits for its turn to choose ports, which are free until the processes of a new cluster listen on
    /// them. None where that cannot be locked: then two commands at once may choose the same.
    pub(super) async fn ports() -> Option<Self> {
        Self::ports_of(&find::state()?).await
    }

    async fn ports_of(folder: &Path) -> Option<Self> {
        std::fs::create_dir_all(folder).ok()?;
        let file = File::create(folder.join("ports.lock")).ok()?;
        for tries in 1.. {
            match lock(&file) {
                Ok(()) => break,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return None,
            }
            if tries == QUIETLY {
                output::note("waiting for another cluster that is starting, to take other ports");
            }
            tokio::time::sleep(POLL).await;
        }
        Some(Self { _file: file })
    }

    /// Takes the lock of a data folder.
    ///
    /// # Errors
    /// Another command holds it, or the folder cannot be written.
    pub(super) fn take(folder: &Path) -> CliResult<Self> {
        let path = folder.join("lock");
        let file = File::create(&path).map_err(|error| {
            CliFailure::error(format!(
                "cannot write {}: {error}; choose another folder with --data",
                path.display()
            ))
        })?;
        let Err(error) = lock(&file) else { return Ok(Self { _file: file }) };
        Err(CliFailure::error(if error.kind() == io::ErrorKind::WouldBlock {
            format!("another `quorate` command works on {}; wait for it to end", folder.display())
        } else {
            format!("cannot lock {}: {error}", path.display())
        }))
    }
}

/// Takes the lock of a file, or says at once that another one has it.
pub(crate) fn lock(file: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open for the whole call.
    match unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn ports_are_chosen_by_one_after_the_other() {
        let folder = tempfile::tempdir().unwrap();
        let first = FolderLock::ports_of(folder.path()).await.unwrap();
        let second = FolderLock::ports_of(folder.path());
        tokio::pin!(second);
        assert!(futures::poll!(&mut second).is_pending());
        drop(first);
        assert!(second.await.is_some());
    }

    #[test]
    fn only_one_holds_it_and_letting_go_frees_it() {
        let folder = tempfile::tempdir().unwrap();
        let first = FolderLock::take(folder.path()).unwrap();
        assert!(FolderLock::take(folder.path()).unwrap_err().words.contains("wait for it to end"));
        drop(first);
        FolderLock::take(folder.path()).unwrap();
    }
}
