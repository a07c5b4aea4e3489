//! `quorate start`, `placement`, `store` and `etcd serve`: runs a server process.
//!
//! Loads the settings, starts logging, and runs the node until it fails or is signalled. SIGTERM or
//! SIGINT starts a graceful shutdown that transfers leaders and drains requests; a second one exits
//! immediately. SIGHUP reopens the log file.

mod cpu_features;
mod joined;
pub(crate) mod panics;

use std::io;
use std::sync::Arc;

use clap::ArgMatches;
use quorate_commands::exit::{CliFailure, CliResult, exit_process};
use quorate_commands::settings::dynamic::RunningSettings;
use quorate_commands::settings::{EtcdConfig, Layered, Layers, NodeConfig, Setting, Settings};
use quorate_commands::{admin, etcd, logging, node};
use quorate_placement::PlacementConfig;
use quorate_server::status::supervisor;
use quorate_store::StoreConfig;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{error, info, warn};

/// The exit code after a second shutdown signal: 128 + SIGINT.
const FORCED_EXIT_CODE: u8 = 130;

/// Runs a node until it stops. Blocks, because its servers create their own runtimes.
///
/// # Errors
/// The CPU is unsupported, the settings are invalid, or the node fails.
pub(crate) fn start(matches: &ArgMatches) -> CliResult {
    cpu_features::check()?;
    let (config, source) = load_settings::<NodeConfig>(matches)?;
    let result = node::run(&config, source, matches.get_flag("init"), Box::pin(shutdown_signal()));
    exit_result(result.map_err(|failure| failure.message))
}

/// Runs a placement member until it stops.
///
/// # Errors
/// The CPU is unsupported, the settings are invalid, or the member fails.
pub(crate) async fn run_placement(matches: &ArgMatches) -> CliResult {
    cpu_features::check()?;
    let (config, source) = load_settings::<PlacementConfig>(matches)?;
    node::check_not_a_node(&config.data)?;
    let result =
        quorate_placement::run_with(config, admin::console, source, shutdown_signal()).await;
    exit_result(result.map_err(|error| error.to_string()))
}

/// Runs a store until it stops. Blocks, because a store creates its own runtime.
///
/// # Errors
/// The CPU is unsupported, the settings are invalid, or the store fails.
pub(crate) fn store(matches: &ArgMatches) -> CliResult {
    cpu_features::check()?;
    let (node, source) = load_settings::<StoreConfig>(matches)?;
    let config = node.clone();
    node::check_not_a_node(&config.data)?;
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
pub(crate) fn serve_etcd(matches: &ArgMatches) -> CliResult {
    let (config, _) = load_settings::<EtcdConfig>(matches)?;
    exit_result(etcd::serve(config, Box::pin(shutdown_signal())).map_err(|failure| failure.message))
}

/// Loads this process's settings and starts logging accordingly.
fn load_settings<S: Settings>(matches: &ArgMatches) -> CliResult<(S, Arc<RunningSettings>)> {
    let layers = Layers::of_process::<S>(matches)?;
    let misspelt = layers.misspelt_variables();
    let Layered { node, log, settings } = layers.clone().apply::<S>()?;
    let filter = logging::start(&log)?;
    for (variable, suggestion) in misspelt {
        warn!(%variable, %suggestion, "ignoring unknown environment variable");
    }
    for warning in settings.iter().filter_map(Setting::warning) {
        warn!("{warning}");
    }
    for (key, value) in &layers.overrides {
        info!(%key, %value, "set by `quorate config set`, which overrides flags, environment and file");
    }
    Ok((node, Arc::new(RunningSettings::new(layers, &settings, Some(filter)))))
}

fn exit_result(result: Result<(), String>) -> CliResult {
    match result {
        Ok(()) => {
            info!("shutdown complete");
            Ok(())
        }
        Err(message) => {
            error!(reason = %message, "stopped because of an error");
            Err(CliFailure::error(message))
        }
    }
}

/// Resolves at the first shutdown signal. A second one exits the process immediately.
async fn shutdown_signal() {
    let listen = || {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        io::Result::Ok((terminate, interrupt))
    };
    let (mut terminate, mut interrupt) = match listen() {
        Ok(signals) => signals,
        Err(error) => {
            error!(%error, "cannot install signal handlers; shutting down");
            return;
        }
    };
    let name = next_signal(&mut terminate, &mut interrupt).await;
    supervisor::notify_stopping();
    info!(signal = name, "shutting down gracefully; a second signal exits immediately");
    tokio::spawn(async move {
        next_signal(&mut terminate, &mut interrupt).await;
        exit_process(FORCED_EXIT_CODE.into());
    });
}

async fn next_signal(terminate: &mut Signal, interrupt: &mut Signal) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}
