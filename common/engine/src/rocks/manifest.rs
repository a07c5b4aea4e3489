//! A checksum of the durable part of RocksDB's MANIFEST, stored through the WAL.
//!
//! Recovery drops an invalid MANIFEST record with everything after it, as the torn tail of a crash,
//! and cannot notice a truncated file at all. Ingested files bypass the WAL, so nothing else would
//! reveal their loss.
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
use crate::durable::{remove_durably, sync_dir};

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

    /// Returns a prefix that covers the whole current MANIFEST, and that file.
    fn refresh(self, dir: &Path) -> io::Result<(Self, File)> {
        let open = || current(dir).and_then(|number| Ok((number, File::open(path(dir, number))?)));
        let (number, file) = match open() {
            // RocksDB switched to a new MANIFEST after `CURRENT` was read.
            Err(error) if error.kind() == io::ErrorKind::NotFound => open()?,
            opened => opened?,
        };
        let known = if number == self.number { self } else { Self { number, ..Self::default() } };
        Ok((known.extend(&file, u64::MAX)?, file))
    }
}

/// Records the checksum if the MANIFEST has changed. The record is durable with the next sync.
pub(super) fn record_checksum(shared: &RocksShared) -> Result<(), EngineError> {
    let during = "recording the checksum of the MANIFEST";
    shared.check_writable()?;
    let (database, mut recorded) = (shared.database(), shared.manifest.lock());
    let io = |error| EngineError::from_io(during, &error);
    let (next, file) = recorded.refresh(database.path()).map_err(io)?;
    if next == *recorded {
        return Ok(());
    }
    file.sync_all().map_err(|error| shared.poison(io(error)))?;
    if next.number != recorded.number {
        sync_dir(database.path()).map_err(|error| shared.poison(io(error)))?;
    }
    let written = database.put(KEY, next.encode());
    written.map_err(|error| shared.poison(EngineError::from_rocks(during, &error)))?;
    *recorded = next;
    Ok(())
}

/// Compares a MANIFEST in `dir` with the checksum in `database`, which was recovered from it.
/// Returns how many of its bytes are known to be durable.
pub(super) fn verify(database: &DB, dir: &Path, number: u64) -> Result<u64, EngineError> {
    let stored = database.get(KEY).map_err(|error| open_failed(dir, &error))?;
    // Directories written by earlier releases have no checksum.
    let Some(stored) = stored else { return Ok(0) };
    let io = |error| EngineError::from_io("verifying the MANIFEST", &error);
    let file = File::open(path(dir, number)).map_err(io)?;
    let corrupt = |reason: String| {
        Err(EngineError::Corrupt { what: path(dir, number).display().to_string(), reason })
    };
    let Some(expected) = ManifestPrefix::decode(&stored) else {
        return corrupt("its recorded checksum is invalid".to_owned());
    };
    if number > expected.number {
        return Ok(0);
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
        Ok(expected.length)
    }
}

/// Returns the number of the MANIFEST that the file `CURRENT` names.
///
/// # Errors
/// `InvalidData` if `CURRENT` is damaged, `NotFound` if it is missing.
pub(super) fn current(dir: &Path) -> io::Result<u64> {
    let text = fs::read_to_string(dir.join("CURRENT"))?;
    Ok(text.strip_suffix('\n').and_then(parse_name).ok_or(io::ErrorKind::InvalidData)?)
}

/// Returns the contents of a file `CURRENT` that names this MANIFEST.
pub(super) fn current_text(number: u64) -> String {
    name(number) + "\n"
}

/// Returns the numbers of all MANIFEST files.
pub(super) fn list(dir: &Path) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut numbers = Vec::new();
    for entry in entries {
        numbers.extend(entry?.file_name().to_str().and_then(parse_name));
    }
    Ok(numbers)
}

/// Durably removes the MANIFEST files with numbers above `kept`.
pub(super) fn remove_after(dir: &Path, kept: u64) -> io::Result<()> {
    let mut later = list(dir)?.into_iter().filter(|number| *number > kept);
    later.try_for_each(|number| remove_durably(&path(dir, number)))
}

pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(name(number))
}

fn name(number: u64) -> String {
    format!("MANIFEST-{number:06}")
}

fn parse_name(name: &str) -> Option<u64> {
    name.strip_prefix("MANIFEST-")?.parse().ok()
}
