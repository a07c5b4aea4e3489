//! `quorate placement`, `store` and `etcd serve`: a process with a single server.

mod joined;
mod trial;

use std::path::PathBuf;

use clap::ArgMatches;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::settings::{EtcdConfig, Protection};
use quorate_commands::{etcd, runtime};
use quorate_placement::PlacementConfig;
use quorate_store::StoreConfig;
use tokio::sync::oneshot;

pub use self::trial::trial_flag;
use crate::console::console;
use crate::process::{cpu_features, exit_result, load_settings, protect, shutdown_signal};
use crate::start::directory::check_not_a_node;

/// Runs a placement member until it stops.
///
/// # Errors
/// The CPU is unsupported, the settings are invalid, or the member fails.
pub fn placement(matches: &ArgMatches) -> CliResult {
    if let Some(result) = trial::run::<PlacementConfig>(matches) {
        return result;
    }
    let runtime = runtime::for_placement()
        .map_err(|error| CliFailure::error(format!("the runtime cannot start: {error}")))?;
    let result = runtime.block_on(run_placement(matches));
    // Pending background tasks must not delay the exit.
    runtime.shutdown_background();
    result
}

async fn run_placement(matches: &ArgMatches) -> CliResult {
    cpu_features::check()?;
    let (config, source, protection) = load_settings::<PlacementConfig>(matches)?;
    check_not_a_node(&config.data)?;
    let (failure, failed) = oneshot::channel();
    let shutdown = protect_until_signal(config.data.clone(), protection, failure);
    let result =
        quorate_placement::run(config, console, Some(source), None, Box::pin(shutdown)).await;
    exit_with(result, failed)
}

/// Runs a store until it stops. Blocks, because a store creates its own runtime.
///
/// # Errors
/// The CPU is unsupported, the settings are invalid, or the store fails.
pub fn store(matches: &ArgMatches) -> CliResult {
    if let Some(result) = trial::run::<StoreConfig>(matches) {
        return result;
    }
    cpu_features::check()?;
    let (node, source, protection) = load_settings::<StoreConfig>(matches)?;
    let config = node.clone();
    check_not_a_node(&config.data)?;
    let (failure, failed) = oneshot::channel();
    let shutdown = async move {
        joined::announce(&config);
        protect_until_signal(config.data, protection, failure).await;
    };
    let result = quorate_store::run(node, source, |_| Box::pin(shutdown));
    exit_with(result, failed)
}

/// Protects `dir`, and resolves when the server is to stop. A server first polls this once it has
/// locked its directory.
async fn protect_until_signal(
    dir: PathBuf,
    protection: Protection,
    failure: oneshot::Sender<CliFailure>,
) {
    match protect(&dir, protection) {
        Ok(()) => shutdown_signal().await,
        Err(error) => drop(failure.send(error)),
    }
}

/// Returns the server's error, or else that of [`protect_until_signal`].
fn exit_with(
    result: Result<(), impl ToString>,
    mut failed: oneshot::Receiver<CliFailure>,
) -> CliResult {
    let protected = failed.try_recv().map_or(Ok(()), |failure| Err(failure.message));
    exit_result(result.map_err(|error| error.to_string()).and(protected))
}

/// Runs an etcd gateway until it stops.
///
/// # Errors
/// The settings are invalid, or the gateway fails.
pub fn serve_etcd(matches: &ArgMatches) -> CliResult {
    if let Some(result) = trial::run::<EtcdConfig>(matches) {
        return result;
    }
    let (config, _, protection) = load_settings::<EtcdConfig>(matches)?;
    let result = etcd::serve(config, protection.is_insecure(), Box::pin(shutdown_signal()));
    exit_result(result.map_err(|failure| failure.message))
}
