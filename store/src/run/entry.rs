//! The store's entry points and its Tokio runtime.

use std::sync::Arc;

use quorate_server::config::ConfigSource;
use tokio::runtime::{Builder, Runtime};

use super::start;
use crate::config::StoreConfig;
use crate::error::StoreError;

/// Runs a store until `shutdown` is ready, then stops it gracefully.
///
/// Blocks, and creates its own runtime. `shutdown` is polled in that runtime, starting once the
/// store has bound its addresses and locked its data directory.
///
/// # Errors
/// Returns the reason why the store could not start or had to stop; the message says what to do.
/// The process should exit with status 1.
pub fn run(
    config: StoreConfig,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), StoreError> {
    start(config, None, Box::pin(shutdown))
}

/// Works like [`run()`], with a `source` of settings that can be changed at runtime.
///
/// # Errors
/// The same as for [`run()`].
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
        // Threads for scans, sizing of large responses and disk reads, plus two for split checks
        // and the shell's small writes.
        .max_blocking_threads(
            2 * config.limits.concurrent_scans + config.limits.concurrent_disk_reads + 2,
        )
        .build()
        .map_err(|error| StoreError::System { what: "start the network threads", error })
}
