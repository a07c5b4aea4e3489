//! Storage engine errors. Each message includes the remedy.

use thiserror::Error;

use super::Cf;
use super::rocks::message::{Symptom, reports};

/// An error of the storage engine.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum EngineError {
    /// A write, fsync or file operation failed. Unsynced data may be lost, so the operation is
    /// never retried.
    #[error(
        "storage failed while {during}: {reason}; stop this process, check the disk, then start \
         it again: all acknowledged writes are on disk"
    )]
    Fatal {
        /// The operation that failed.
        during: String,
        /// The underlying error.
        reason: String,
    },
    /// Stored data is corrupt.
    #[error(
        "stored bytes are damaged ({what}): {reason}; stop this process, move its data directory \
         aside, and start it with an empty one and --join: the other replicas have the data"
    )]
    Corrupt {
        /// The affected file or component.
        what: String,
        /// The check that failed.
        reason: String,
    },
    /// A read hit a damaged block or blob in a column family of [`Cf::REGIONAL`]. The engine stays
    /// usable; [`Engine::damage`](super::Engine::damage) lists the affected range.
    #[error(
        "a file of column family {} is damaged: {reason}; the affected replicas must be \
         rebuilt from intact ones",
        cf.name()
    )]
    Damaged {
        /// The column family.
        cf: Cf,
        /// The underlying error.
        reason: String,
    },
    /// The disk, or a quota on it, is full.
    #[error(
        "no space left on the disk while {during}; free some space (or inodes: see `df -i`) or \
         grow the disk, then restart this process: no acknowledged write is lost"
    )]
    Full {
        /// The operation that failed.
        during: String,
    },
    /// Another process has the data directory open.
    #[error(
        "{path} is in use by another process; stop that process first, or use another data \
         directory"
    )]
    Locked {
        /// The data directory.
        path: String,
    },
    /// The data directory is not writable.
    #[error(
        "{path} cannot be used as a data directory: {reason}; choose another directory, or give \
         this user write permission"
    )]
    Unusable {
        /// The data directory.
        path: String,
        /// The OS error.
        reason: String,
    },
    /// A newer version of this program wrote the data directory.
    #[error(
        "{path} has format {found}, this program reads up to {supported}; start the newer version \
         of quorate that wrote it"
    )]
    NewerFormat {
        /// The data directory.
        path: String,
        /// The directory's format version.
        found: u32,
        /// The newest format version that this program supports.
        supported: u32,
    },
    /// Recovery ended before a point that had been synced: the disk lost or damaged a part of
    /// the write-ahead log.
    #[error(
        "{path} lost synced entries: recovery ended at WAL sync number {recovered}, but number \
         {synced} had been acknowledged; do not start from this directory: move it aside, and \
         start with an empty one and --join; the other replicas have the data"
    )]
    LostWrites {
        /// The data directory.
        path: String,
        /// Sequence number of the last WAL sync that is known to have succeeded.
        synced: u64,
        /// Sequence number of the last WAL sync found after recovery.
        recovered: u64,
    },
    /// The data directory is an older copy: it lacks writes that another process has observed.
    #[error(
        "the data directory is stale: {reason}; start from the original directory if it exists, or \
         with an empty one and --join; keep this copy until the cluster is healthy, since it may \
         be the best one left (see docs/damage.md)"
    )]
    OlderCopy {
        /// A description of the missing writes and of the process that observed them.
        reason: String,
    },
    /// The engine was shut down, or crashed in a simulation.
    #[error("the engine is closed; open it again")]
    Closed,
    /// A non-blocking read needed disk IO or would have skipped too many tombstones.
    #[error(
        "non-blocking read needs disk IO or would skip too many tombstones; retry as a blocking \
         read"
    )]
    Incomplete,
    /// The result exceeds the size limit of a non-blocking read.
    #[error("result is too large for a non-blocking read; retry as a blocking read")]
    TooLarge,
    /// There is no fully written *staged file* (data received for later ingestion) of that name.
    #[error("no staged file {name}; receive the snapshot again")]
    NotStaged {
        /// The requested name.
        name: String,
    },
    /// A staged file cannot be ingested.
    #[error("staged file {name} is damaged ({reason}); discard it and receive the snapshot again")]
    BadStaged {
        /// The name of the staged file.
        name: String,
        /// The underlying error.
        reason: String,
    },
    /// The entries of a staged file are not in ascending order, or are outside the range.
    #[error("the entries of staged file {name} are out of order; discard it and receive it again")]
    Unordered {
        /// The name of the staged file.
        name: String,
    },
}

impl EngineError {
    /// Returns true if the error advises to start again with an empty data directory.
    pub fn needs_empty_directory(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::LostWrites { .. } | Self::OlderCopy { .. })
    }

    /// Returns true if the engine or its directory is unusable, so that the process must stop.
    /// Returns false if only this call failed.
    pub fn is_fatal(&self) -> bool {
        match self {
            EngineError::Fatal { .. }
            | EngineError::Corrupt { .. }
            | EngineError::Full { .. }
            | EngineError::Locked { .. }
            | EngineError::Unusable { .. }
            | EngineError::NewerFormat { .. }
            | EngineError::LostWrites { .. }
            | EngineError::OlderCopy { .. }
            | EngineError::Closed => true,
            EngineError::Damaged { .. }
            | EngineError::Incomplete
            | EngineError::TooLarge
            | EngineError::NotStaged { .. }
            | EngineError::BadStaged { .. }
            | EngineError::Unordered { .. } => false,
        }
    }

    /// Returns the error for a read that hit damage. It is fatal outside [`Cf::REGIONAL`].
    pub(super) fn unreadable(cf: Cf, reason: String) -> Self {
        match cf.number() {
            Some(_) => EngineError::Damaged { cf, reason },
            None => EngineError::Corrupt { what: format!("column family {}", cf.name()), reason },
        }
    }

    /// Converts an IO error on one of our own files. `during` names the operation.
    pub(super) fn from_io(during: &str, error: &std::io::Error) -> Self {
        use std::io::ErrorKind;
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                EngineError::Full { during: during.to_owned() }
            }
            _ => EngineError::Fatal { during: during.to_owned(), reason: error.to_string() },
        }
    }

    /// Converts the message of a failed flush or compaction, if it is an IO error other than a lack
    /// of space.
    pub(super) fn from_background(reason: String) -> Option<Self> {
        let is_limit = reports(&reason, Symptom::SpaceLimit) || reports(&reason, Symptom::DiskFull);
        let during = "flushing or compacting".to_owned();
        (reports(&reason, Symptom::Io) && !is_limit).then_some(Self::Fatal { during, reason })
    }

    /// Converts a RocksDB error.
    pub(super) fn from_rocks(during: &str, error: &rocksdb::Error) -> Self {
        let reason = error.to_string();
        if reports(&reason, Symptom::DiskFull) {
            return EngineError::Full { during: during.to_owned() };
        }
        match error.kind() {
            rocksdb::ErrorKind::Incomplete => EngineError::Incomplete,
            rocksdb::ErrorKind::Corruption => {
                EngineError::Corrupt { what: during.to_owned(), reason }
            }
            rocksdb::ErrorKind::ShutdownInProgress => EngineError::Closed,
            _ => EngineError::Fatal { during: during.to_owned(), reason },
        }
    }
}
