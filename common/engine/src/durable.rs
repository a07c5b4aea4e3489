//! Changes to small files and directory entries that survive a power cut once they return.
//!
//! A power cut may keep any part of what was not fsynced: a name without its bytes, or bytes
//! without a name. A file therefore gets its name only after its bytes are durable. A crash can
//! leave a temporary file `.PID-NUMBER.part` behind, which is never read or reused.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Replaces a file durably and atomically: a crash leaves either the old or the new contents under
/// its name. Threads and processes may write the same file at once.
///
/// # Errors
/// Any IO error.
pub fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_durably_with_mode(path, bytes, 0o666)
}

/// Works like [`write_durably`]. The file never has more permissions than `mode`.
///
/// # Errors
/// Any IO error.
pub fn write_durably_with_mode(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let (temporary, mut file) = create_temporary(parent(path), mode)?;
    file.write_all(bytes)
        .and_then(|()| file.sync_all())
        .and_then(|()| rename_durably(&temporary, path))
        .inspect_err(|_| drop(fs::remove_file(&temporary)))
}

/// Durably renames a file or a directory within its parent directory.
///
/// # Errors
/// Any IO error.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_dir(parent(to))
}

/// Durably removes a file, if it exists.
///
/// # Errors
/// Any other IO error.
pub fn remove_durably(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_dir(parent(path))),
    }
}

/// Creates a directory and any missing parents, and makes the whole path durable. That includes
/// the directories that exist, because an earlier process may not have fsynced their entries.
///
/// # Errors
/// Any IO error.
pub fn create_dir_durably(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => io::Error::new(ErrorKind::NotADirectory, "it is a file"),
        _ => error,
    })?;
    let path = Path::new(".").join(path).canonicalize()?;
    let device = path.metadata()?.dev();
    let is_on_device = |dir: &&Path| dir.metadata().is_ok_and(|found| found.dev() == device);
    path.ancestors().skip(1).take_while(is_on_device).try_for_each(sync_dir)
}

/// Fsyncs a directory, which makes its entries durable. Does nothing if that is impossible, because
/// this user may not read the directory or its file system has no such operation.
///
/// # Errors
/// Any other IO error.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path).and_then(|dir| dir.sync_all()).or_else(|error| match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::InvalidInput => Ok(()),
        _ => Err(error),
    })
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn create_temporary(dir: &Path, mode: u32) -> io::Result<(PathBuf, File)> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    loop {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!(".{}-{number}.part", std::process::id()));
        match File::options().write(true).create_new(true).mode(mode).open(&path) {
            // Process ids repeat after a restart, and in other containers.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            opened => return opened.map(|file| (path, file)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writers_never_mix_their_files() {
        let dir = tempfile::tempdir().unwrap();
        std::thread::scope(|scope| {
            for (name, byte) in [("file.a", 1), ("file.a", 2), ("file.b", 3)] {
                let path = dir.path().join(name);
                scope.spawn(move || {
                    for _ in 0..20 {
                        write_durably(&path, &vec![byte; 100 * usize::from(byte)]).unwrap();
                        let found = fs::read(&path).unwrap();
                        assert_eq!(found, vec![found[0]; 100 * usize::from(found[0])]);
                        assert_eq!(found[0] == 3, name == "file.b");
                    }
                });
            }
        });
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);
    }

    #[test]
    fn a_failed_write_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        create_dir_durably(&dir.path().join("taken/inside")).unwrap();
        write_durably(&dir.path().join("taken"), b"text").unwrap_err();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
