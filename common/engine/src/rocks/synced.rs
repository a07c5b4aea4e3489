//! A counter of WAL syncs, kept beside the database in the file `SYNCED`.
//!
//! Recovery treats a damaged record in the live WAL as the torn tail of a crash, and keeps only
//! what precedes it. To distinguish damage from a torn tail, each sync has a number,
//! which is written to the WAL before the fsync and to this file after it. A recovery that ends
//! below the number in the file has lost acknowledged writes.
//!
//! RocksDB's own sequence numbers cannot be used: flushes and ingests also record them in the
//! MANIFEST, so a recovery that lost the end of the WAL may still report the latest sequence
//! number.
//!
//! The file is memory-mapped, so an update costs no system call and survives any process exit. Its
//! blocks are allocated before it is mapped, or a full disk would kill the process with SIGBUS at
//! the first update.
//!
//! A thread fsyncs the file [`SYNC_DELAY`] after it has changed, so no commit waits for that. A power
//! failure can leave a number of that age, which weakens the check but never causes a false alarm.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Weak};
use std::time::Duration;

use memmap2::MmapMut;
use tracing::warn;

/// The file's size: magic bytes, the sync number (little endian), and a CRC-32 of both.
const BYTES: usize = 16;
const MAGIC: &[u8; 4] = b"QSYN";
/// The time for which changes are collected before one fsync makes them durable.
const SYNC_DELAY: Duration = Duration::from_millis(200);

/// The memory-mapped `SYNCED` file.
#[derive(Debug)]
pub(super) struct SyncedFile {
    bytes: MmapMut,
    file: Arc<File>,
    /// Wakes the thread that fsyncs the file.
    changed: SyncSender<()>,
}

impl SyncedFile {
    /// Opens or creates the file and returns the number in it. Returns 0 if the file is new or
    /// damaged: it holds no user data, so skipping the check is better than refusing to start.
    ///
    /// # Errors
    /// The file cannot be opened or allocated.
    pub(super) fn open(path: &Path) -> io::Result<(Self, u64)> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        allocate(&file)?;
        // SAFETY: this process holds the directory lock and maps the file once, so no other
        // writer modifies or truncates it.
        let bytes = unsafe { MmapMut::map_mut(&file)? };
        let number = decode(&bytes);
        // A new file has only zeros, also after a power cut.
        if number.is_none() && bytes[..] != [0; BYTES] {
            warn!(path = %path.display(), "the WAL sync counter file is damaged; cannot check for lost writes");
        }
        let (file, (changed, changes)) = (Arc::new(file), mpsc::sync_channel(1));
        let to_sync = Arc::downgrade(&file);
        let thread = std::thread::Builder::new().name("sync-counter".to_owned());
        thread.spawn(move || sync_changes(&to_sync, &changes))?;
        Ok((Self { bytes, file, changed }, number.unwrap_or(0)))
    }

    /// Replaces the number.
    pub(super) fn set(&mut self, number: u64) {
        self.bytes.copy_from_slice(&encode(number));
        // If the channel is full, an fsync is still to begin.
        let _ = self.changed.try_send(());
    }
}

impl Drop for SyncedFile {
    fn drop(&mut self) {
        sync(&self.file);
    }
}

/// Fsyncs the file after changes, until the [`SyncedFile`] is dropped.
fn sync_changes(file: &Weak<File>, changes: &Receiver<()>) {
    while changes.recv().is_ok() {
        std::thread::sleep(SYNC_DELAY);
        let _ = changes.try_recv();
        let Some(file) = file.upgrade() else { return };
        sync(&file);
    }
}

/// Fsyncs the file. A failure loses no data, and the next change writes the whole file again.
fn sync(file: &File) {
    if let Err(error) = file.sync_data() {
        warn!(%error, "cannot fsync the WAL sync counter file");
    }
}

/// Sets the file's length and allocates its blocks. Setting the length alone would leave a hole.
fn allocate(file: &File) -> io::Result<()> {
    let mut bytes = [0; BYTES];
    let mut read = 0;
    while read < BYTES {
        match file.read_at(&mut bytes[read..], read as u64)? {
            0 => break,
            more => read += more,
        }
    }
    // Rewriting the existing contents forces allocation.
    file.write_all_at(&bytes, 0)?;
    file.set_len(BYTES as u64)
}

fn encode(number: u64) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes[..4].copy_from_slice(MAGIC);
    bytes[4..12].copy_from_slice(&number.to_le_bytes());
    let checksum = crc32fast::hash(&bytes[..12]);
    bytes[12..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let number = u64::from_le_bytes(bytes.get(4..12)?.try_into().ok()?);
    (bytes == encode(number)).then_some(number)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn the_file_is_allocated_before_it_is_mapped() {
        let dir = tempfile::tempdir().unwrap();
        let (new, hole) = (dir.path().join("new"), dir.path().join("hole"));
        File::create(&hole).unwrap().set_len(BYTES as u64).unwrap();
        assert_eq!(std::fs::metadata(&hole).unwrap().blocks(), 0, "expected a sparse file");
        for path in [&new, &hole] {
            let (_file, number) = SyncedFile::open(path).unwrap();
            let data = std::fs::metadata(path).unwrap();
            assert_eq!((number, data.len()), (0, BYTES as u64));
            assert!(data.blocks() > 0, "{} is not allocated", path.display());
        }
    }

    #[test]
    fn the_number_persists_and_a_damaged_file_reads_as_zero() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("SYNCED");
        SyncedFile::open(&path).unwrap().0.set(77);
        let (mut file, number) = SyncedFile::open(&path).unwrap();
        assert_eq!(number, 77);
        file.set(78);
        drop(file);
        assert_eq!(SyncedFile::open(&path).unwrap().1, 78);
        for damaged in [&b"QSYN"[..], &[7; 40]] {
            std::fs::write(&path, damaged).unwrap();
            assert_eq!(SyncedFile::open(&path).unwrap().1, 0);
            assert_eq!(std::fs::metadata(&path).unwrap().len(), BYTES as u64);
        }
    }

    #[test]
    fn a_full_disk_is_an_error_and_not_a_signal() {
        // Every write to `/dev/full` fails with ENOSPC.
        let error = SyncedFile::open(Path::new("/dev/full")).unwrap_err();
        let error = crate::EngineError::from_io("opening the data directory", &error);
        assert!(
            error.to_string().starts_with("no space left on the disk while opening"),
            "{error}"
        );
    }
}
