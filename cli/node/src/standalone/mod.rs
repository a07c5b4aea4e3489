//! `quorate placement`, `store` and `etcd serve`: a process with a single server.

mod joined;
mod trial;

use clap::ArgMatches;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::settings::EtcdConfig;
use quorate_commands::{etcd, runtime};
use quorate_placement::PlacementConfig;
use quorate_store::StoreConfig;

pub use self::trial::trial_flag;
use crate::console::console;
use crate::process::{cpu_features, exit_result, load_settings, shutdown_signal};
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
    let (config, source) = load_settings::<PlacementConfig>(matches)?;
    check_not_a_node(&config.data)?;
    let result = quorate_placement::run_with(config, console, source, shutdown_signal()).await;
    exit_result(result.map_err(|error| error.to_string()))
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
    let (node, source) = load_settings::<StoreConfig>(matches)?;
    let config = node.clone();
    check_not_a_node(&config.data)?;
    let result = quorate_store::run_with(node, source, async move {
        joined::announce(&config);
        shutdown_signal().await;
    });
    exit_result(result.map_err(|error| error.to_string()))
}

/// Runs an etcd gateway until it stops.
///
/// # Errors
/// The settings are invalid, or the gateway fails.
pub fn serve_etcd(matches: &ArgMatches) -> CliResult {
    if let Some(result) = trial::run::<EtcdConfig>(matches) {
        return result;
    }
    let (config, _) = load_settings::<EtcdConfig>(matches)?;
    exit_result(etcd::serve(config, Box::pin(shutdown_signal())).map_err(|failure| failure.message))
}
