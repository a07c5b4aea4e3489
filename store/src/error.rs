//! Errors that prevent a store from starting or force it to stop. Each message says what to do.

use quorate_engine::EngineError;
use quorate_proto::StoreId;
use quorate_server::listen::ListenError;
use thiserror::Error;

use crate::core::replica::startup::BootstrapError;

/// An error that prevents a store from starting or forces it to stop. Stopping loses no
/// acknowledged data.
#[derive(Debug, Error)]
pub enum StoreError {
    /// A setting is invalid.
    #[error("configuration: {0}")]
    Config(String),
    /// An address cannot be used.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The engine failed to open, or a write or fsync failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The data directory belongs to another cluster.
    #[error(
        "the data directory {dir} belongs to cluster {found}, but placement belongs to {expected}; \
         check the placement addresses, or use another data directory"
    )]
    OtherCluster {
        /// The data directory.
        dir: String,
        /// The cluster id stored in the directory.
        found: u64,
        /// The cluster id that placement reported.
        expected: u64,
    },
    /// The store id in the data directory differs from the one that placement reported.
    #[error(
        "the data directory {dir} belongs to {found}, but placement identifies this store as \
         {expected}; use the correct data directory"
    )]
    OtherStore {
        /// The data directory.
        dir: String,
        /// The store id stored in the directory.
        found: StoreId,
        /// The store id that placement reported.
        expected: StoreId,
    },
    /// A newer version wrote the data directory.
    #[error(
        "the data directory {dir} has format {found}, this version reads up to {known}; start the \
         newer version that wrote it"
    )]
    NewerFormat {
        /// The data directory.
        dir: String,
        /// The directory's format version.
        found: u32,
        /// The newest format that this version reads.
        known: u32,
    },
    /// The contents of the data directory are corrupt.
    #[error(
        "the data directory {dir} is damaged: {what}; move it aside, and start with an empty one"
    )]
    Damaged {
        /// The data directory.
        dir: String,
        /// A description of the damage.
        what: String,
    },
    /// Placement rejected this store.
    #[error("placement refused this store: {0}")]
    Refused(String),
    /// A system call failed.
    #[error("cannot {what}: {error}")]
    System {
        /// The operation that failed.
        what: &'static str,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// The gRPC server stopped unexpectedly.
    #[error("the server stopped: {0}; start the store again")]
    Server(String),
    /// A task panicked, which indicates a bug.
    #[error(
        "a store task panicked: {0}; no acknowledged data is lost: restart the store, and report \
         this line as a bug"
    )]
    Panicked(String),
}

impl From<BootstrapError> for StoreError {
    fn from(error: BootstrapError) -> Self {
        match error {
            BootstrapError::Engine(error) => Self::Engine(error),
            error @ (BootstrapError::Conflict(_) | BootstrapError::NotMember(..)) => {
                Self::Refused(error.to_string())
            }
        }
    }
}
