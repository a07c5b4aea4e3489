//! The backup engine: backs up a cluster's data to a directory or an S3 bucket, and restores it.
//!
//! The engine is an ordinary client of the cluster; no server accesses the `repository` (that
//! directory or bucket). A backup is a `manifest` that lists `chunk`s. The modules `manifest` and
//! `chunk`, the restore `plan`, `retention` and the `protocol` between backups and prunes do no IO.
//!
//! For point-in-time restore, a `stream` appends `segment`s to a `change_log`, and a restore
//! `replay`s them over a backup. The `timeline` decides, without IO, which segments are needed.
//!
//! Invariants: a manifest lists only durable chunks, and a backup checks each chunk that it reuses.
//! A chunk is verified in full before any of its records is used. Progress is recorded after the
//! work, and all work is idempotent.
//!
//! The entry points are [`create`], [`stream`], [`restore`], [`inspect`] and [`prune`]. They write
//! nothing to the terminal: results are returned, and notes and progress go to an
//! [`observer::Observer`]. Their futures are compiled in the crate that polls them, so only
//! `quorate-commands` does (`CONTRIBUTING.md#build-time`). The public items are not a stable API.

pub mod bucket;
mod capture;
pub mod change_log;
mod chunk;
pub mod clock;
mod configuration;
pub mod create;
mod encryption;
pub mod error;
pub mod fstab;
mod http;
pub mod inspect;
mod integrity;
mod keyspaces;
mod manifest;
mod marker;
pub mod observer;
mod plan;
pub mod protocol;
pub mod prune;
mod replay;
pub mod repository;
pub mod restore;
pub mod restore_point;
pub mod retention;
mod revisions;
mod segment;
mod selection;
mod signer;
pub mod stall;
pub mod stream;
pub mod stream_metrics;
#[cfg(test)]
mod tests;
mod throttle;
pub mod timeline;
mod transfer;
mod upload;

use std::time::Duration;

use tokio::task::JoinHandle;

use crate::error::{BackupError, BackupResult};

/// Minimum interval between saves of the progress from which an interrupted command resumes.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
/// Returns the maximum number of concurrent chunk transfers. Each compresses on a thread of its own.
fn max_transfers() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).clamp(4, 16)
}

async fn join_task<T>(task: JoinHandle<T>) -> BackupResult<T> {
    task.await.map_err(|error| BackupError::new(error.to_string()))
}
