//! The log file, which is reopened on SIGHUP so that it can be rotated.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

/// An append-only file and its path.
pub(super) struct LogFile {
    path: PathBuf,
    file: Mutex<File>,
}

/// Opens a log. A new one is closed to other accounts, because logs contain the starts of keys.
pub(crate) fn open_for_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o660).open(path)
}

impl LogFile {
    /// Opens the file, and creates it if necessary.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), file: Mutex::new(open_for_append(path)?) })
    }

    /// Switches to the file that is at the path now. Keeps the old file if that fails.
    fn reopen(&self) {
        let (path, is_new) = (self.path.display(), !self.path.exists());
        match open_for_append(&self.path) {
            Ok(file) => {
                let mut current = self.file.lock().unwrap_or_else(PoisonError::into_inner);
                // A server tightens its umask after it has opened its first log.
                if let (true, Ok(old)) = (is_new, current.metadata()) {
                    let _ = file.set_permissions(old.permissions());
                }
                *current = file;
                drop(current);
                info!(%path, "reopened the log file");
            }
            Err(error) => warn!(%path, %error, "cannot reopen the log file; keeping the old one"),
        }
    }
}

impl io::Write for &LogFile {
    /// Writes all bytes under one lock, so that a line is never split between two files.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        file.write_all(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Installs a SIGHUP handler that reopens `file`, if there is one, and never exits the process.
///
/// The handler has its own thread, so that it also works while the process opens its database.
pub(super) fn reopen_on_hangup(file: Option<Arc<LogFile>>) -> io::Result<()> {
    let (report, installed) = crossbeam_channel::bounded(1);
    let listen = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        runtime.block_on(async {
            let mut hangup = signal(SignalKind::hangup())?;
            // The send cannot fail, because the caller blocks until it receives this message.
            let _ = report.send(());
            while hangup.recv().await.is_some() {
                file.iter().for_each(|file| file.reopen());
            }
            io::Result::Ok(())
        })
    };
    let thread = std::thread::Builder::new().name("sighup".to_owned()).spawn(listen)?;
    match installed.recv() {
        Ok(()) => Ok(()),
        Err(_) => thread.join().unwrap_or_else(|_| Err(io::Error::other("signal thread panicked"))),
    }
}
