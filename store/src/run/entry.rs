//! The ways into a store, and the runtime that it brings.

use std::sync::Arc;

use quorate_consensus::node::config::ConfigSource;
use tokio::runtime::{Builder, Runtime};

use super::start;
use crate::config::StoreConfig;
use crate::error::StoreError;

/// Runs a store until `shutdown` is ready, then stops it gracefully. Blocks; brings its own
/// runtime, in which `shutdown` is polled, for the first time when the store has its addresses and
/// its folder for itself.
///
/// # Errors
/// Why the store could not start, or had to stop: one sentence that says what to do. The process
/// should exit with 1.
pub fn run(
    config: StoreConfig,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), StoreError> {
    start(config, None, Box::pin(shutdown))
}

/// [`run()`], with settings that can be changed meanwhile.
///
/// # Errors
/// As [`run()`].
pub fn run_with(
    config: StoreConfig,
    source: Arc<dyn ConfigSource<StoreConfig>>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), StoreError> {
    start(config, Some(source), Box::pin(shutdown))
}

pub(super) fn runtime(config: &StoreConfig) -> Result<Runtime, StoreError> {
    let mut builder = match config.effective_network_threads() {
        1 => Builder::new_current_thread(),
        threads => {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(threads);
            builder
        }
    };
    builder
        .thread_name("network")
        .enable_all()
        // Beside scans, measurements of large responses and reads from disk:
        // measuring for splits, and small writes of the shell.
        .max_blocking_threads(
            2 * config.limits.concurrent_scans + config.limits.concurrent_disk_reads + 2,
        )
        .build()
        .map_err(|error| StoreError::System { what: "start the network threads", error })
}
