//! A checksum of the durable part of RocksDB's MANIFEST, stored through the WAL.
//!
//! RocksDB treats a MANIFEST record that extends past the end of the file as the torn tail of a
//! crash, and drops it with everything after it. It cannot notice a truncated file at all. Ingested
//! files bypass the WAL, so nothing else would reveal their loss.
//!
//! The checksum is recorded at every start, after every ingest, and within seconds of any other
//! change. It covers only bytes that are already fsynced, so it never includes a tail torn by a
//! crash. The loss of a flush that is newer than the checksum is detected by the marker keys that
//! each WAL sync writes (module `chain`).

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};
use rocksdb::DB;

use super::RocksShared;
use super::open::open_failed;
use crate::EngineError;
use crate::durable::sync_dir;

/// The key of the checksum in the default column family.
const KEY: &[u8] = b"manifest";

/// The length and checksum of a prefix of a MANIFEST file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ManifestPrefix {
    /// The number in the file's name. Later files have greater numbers.
    number: u64,
    length: u64,
    /// CRC-32 (IEEE).
    crc: u32,
}

impl ManifestPrefix {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_u64_le(self.number);
        bytes.put_u64_le(self.length);
        bytes.put_u32_le(self.crc);
        bytes
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let (number, length) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
        Some(Self { number, length, crc: bytes.try_get_u32_le().ok()? })
    }

    /// Extends the prefix to `length` bytes, or to the end of the file if that is shorter.
    fn extend(self, mut file: &File, length: u64) -> io::Result<Self> {
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(self.length))?;
        file.take(length.saturating_sub(self.length)).read_to_end(&mut bytes)?;
        let mut hasher = crc32fast::Hasher::new_with_initial(self.crc);
        hasher.update(&bytes);
        Ok(Self { length: self.length + bytes.len() as u64, crc: hasher.finalize(), ..self })
    }

    /// Returns a prefix that covers the whole current MANIFEST, after fsyncing that file.
    fn refresh(self, dir: &Path) -> io::Result<Self> {
        let (number, file) = match open_current(dir) {
            // RocksDB switched to a new MANIFEST after `CURRENT` was read.
            Err(error) if error.kind() == io::ErrorKind::NotFound => open_current(dir)?,
            opened => opened?,
        };
        let known = if number == self.number { self } else { Self { number, ..Self::default() } };
        let next = known.extend(&file, u64::MAX)?;
        if next != self {
            file.sync_all()?;
        }
        if number != self.number {
            sync_dir(dir)?;
        }
        Ok(next)
    }
}

/// Records the checksum if the MANIFEST has changed. The record is durable with the next sync.
pub(super) fn record_checksum(shared: &RocksShared) -> Result<(), EngineError> {
    let during = "recording the checksum of the MANIFEST";
    shared.check_writable()?;
    let (database, mut recorded) = (shared.database(), shared.manifest.lock());
    let next = recorded.refresh(database.path());
    let next = next.map_err(|error| EngineError::from_io(during, &error))?;
    if next != *recorded {
        let written = database.put(KEY, next.encode());
        written.map_err(|error| shared.poison(EngineError::from_rocks(during, &error)))?;
        *recorded = next;
    }
    Ok(())
}

/// Compares the MANIFEST of a database that was opened read-only with the recorded checksum.
pub(super) fn verify(database: &DB) -> Result<(), EngineError> {
    let (dir, during) = (database.path(), "verifying the MANIFEST");
    let stored = database.get(KEY).map_err(|error| open_failed(database.path(), &error))?;
    // Directories written by earlier releases have no checksum.
    let Some(stored) = stored else { return Ok(()) };
    let io = |error| EngineError::from_io(during, &error);
    let (number, file) = open_current(dir).map_err(io)?;
    let corrupt = |reason: String| {
        Err(EngineError::Corrupt { what: path(dir, number).display().to_string(), reason })
    };
    let Some(expected) = ManifestPrefix::decode(&stored) else {
        return corrupt("its recorded checksum is invalid".to_owned());
    };
    if number > expected.number {
        return Ok(());
    }
    if number < expected.number {
        return corrupt(format!("it is stale; MANIFEST-{:06} had replaced it", expected.number));
    }
    let empty = ManifestPrefix { number, ..ManifestPrefix::default() };
    let found = empty.extend(&file, expected.length).map_err(io)?;
    if found.length < expected.length {
        corrupt(format!("it has {} bytes, but {} were durable", found.length, expected.length))
    } else if found != expected {
        corrupt(format!("checksum mismatch in its first {} bytes", expected.length))
    } else {
        Ok(())
    }
}

/// Opens the MANIFEST that the file `CURRENT` names, and returns it with its number.
///
/// # Errors
/// `InvalidData` if `CURRENT` is damaged, `NotFound` if either file is missing.
pub(super) fn open_current(dir: &Path) -> io::Result<(u64, File)> {
    let text = fs::read_to_string(dir.join("CURRENT"))?;
    let number = text.strip_prefix("MANIFEST-").and_then(|rest| rest.strip_suffix('\n'));
    let number = number.and_then(|number| number.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
    Ok((number, File::open(path(dir, number))?))
}

fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("MANIFEST-{number:06}"))
}
