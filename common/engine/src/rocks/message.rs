//! Classifies RocksDB's error messages.
//!
//! Its C API reports errors only as text, so all knowledge of that text is kept here. Check it
//! against RocksDB's source when upgrading.

/// Something that a message reports. One message can report several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Symptom {
    /// A file operation failed.
    Io,
    /// The disk, or a quota on it, is full.
    DiskFull,
    /// The configured limit on the size of all files was reached.
    SpaceLimit,
    /// Another process, or this one, has the database open.
    Locked,
    /// The process may not write to the directory.
    Unwritable,
    /// A file does not exist.
    MissingFile,
    /// Stored bytes are wrong or lost.
    FileDamage,
    /// The damaged file is a blob file.
    BlobDamage,
    /// A valid SST file has another unique ID than the MANIFEST records.
    ForeignFile,
    /// A compaction was aborted.
    Aborted,
    /// An ingested file overlaps a memtable.
    NeedsFlush,
}

const ID_MISMATCH: &str = "Mismatch in unique ID on table file ";

/// Returns true if an error message of RocksDB reports the symptom.
pub(crate) fn reports(message: &str, symptom: Symptom) -> bool {
    let has = |text: &str| message.contains(text);
    match symptom {
        Symptom::Io => message.starts_with("IO error"),
        Symptom::DiskFull => has("No space left") || has("Disk quota exceeded"),
        Symptom::SpaceLimit => has("Space limit reached"),
        Symptom::Locked => has("While lock file") || has("lock hold by current process"),
        Symptom::Unwritable => has("Permission denied") || has("Read-only file system"),
        Symptom::MissingFile => has("No such file"),
        Symptom::FileDamage => {
            let is_missing = has("for random read") && reports(message, Symptom::MissingFile);
            let is_unreadable = has("While pread") && has("Input/output error");
            let names_file = || sst_number(message).is_some() || has(".blob");
            message.starts_with("Corruption") || ((is_missing || is_unreadable) && names_file())
        }
        // The texts are those of `db/blob/blob_file_reader.cc` and `blob_log_format.cc`.
        Symptom::BlobDamage => {
            reports(message, Symptom::FileDamage)
                && sst_number(message).is_none()
                && [".blob", " blob", " Blob ", "Column family ID mismatch"].into_iter().any(has)
        }
        Symptom::ForeignFile => has(ID_MISMATCH),
        Symptom::Aborted => message.starts_with("Operation aborted") || has("Compaction aborted"),
        Symptom::NeedsFlush => has("requires flush"),
    }
}

/// Returns the number of the SST file that a message or a path names.
pub(super) fn sst_number(message: &str) -> Option<u64> {
    let digits = match message.split_once(ID_MISMATCH) {
        Some((_, rest)) => rest.split('.').next(),
        None => message.rsplit_once(".sst")?.0.rsplit('/').next(),
    };
    digits?.parse().ok()
}

/// Returns true if the reason that release 0.1.1 stored with a lost range blames a blob file.
pub(super) fn blames_blob_file(reason: &str) -> bool {
    !reason.contains(".sst: ") && (reason.contains(".blob: ") || reason.contains("a blob file"))
}

#[cfg(test)]
mod tests {
    use super::Symptom::*;
    use super::*;

    #[test]
    fn each_message_reports_exactly_its_symptoms() {
        let all = [
            Io,
            DiskFull,
            SpaceLimit,
            Locked,
            Unwritable,
            MissingFile,
            FileDamage,
            BlobDamage,
            ForeignFile,
            Aborted,
            NeedsFlush,
        ];
        for (message, expected) in [
            ("IO error: No space left on device: While appending to file", &[Io, DiskFull][..]),
            ("IO error: Space limit reached: Max allowed space was reached", &[Io, SpaceLimit]),
            ("IO error: While lock file: db/LOCK: Resource temporarily unavailable", &[Io, Locked]),
            ("IO error: While mkdir if missing: db: Permission denied", &[Io, Unwritable]),
            (
                "IO error: No such file or directory: While open a file for random read: db/9.sst",
                &[Io, MissingFile, FileDamage],
            ),
            ("IO error: While open a file for random read: db/9.sst: Too many open files", &[Io]),
            (
                "IO error: While pread offset 0 len 9: db/9.blob: Input/output error",
                &[Io, FileDamage, BlobDamage],
            ),
            ("Corruption: block checksum mismatch in db/000009.sst offset 0", &[FileDamage]),
            (
                "Corruption: Mismatch in unique ID on table file 9. Expected",
                &[FileDamage, ForeignFile],
            ),
            ("Result incomplete: Compaction aborted", &[Aborted]),
            ("Invalid argument: External file requires flush", &[NeedsFlush]),
            ("Result incomplete: no blocking io", &[]),
        ] {
            let found: Vec<_> = all.into_iter().filter(|it| reports(message, *it)).collect();
            assert_eq!(found, expected, "{message}");
        }
    }

    #[test]
    fn the_sst_file_is_taken_from_the_message() {
        assert_eq!(sst_number("Corruption: bad block in db/000009.sst offset 7"), Some(9));
        assert_eq!(sst_number("Mismatch in unique ID on table file 12. Expected: {1,2}"), Some(12));
        assert_eq!(sst_number("Corruption: bad record in db/000009.blob"), None);
    }
}
