//! What all server processes share: settings, logging and signals.
//!
//! SIGTERM or SIGINT starts a graceful shutdown that transfers leaders and drains requests; a second
//! one exits immediately. SIGHUP reopens the log file.

pub(crate) mod cpu_features;
mod encryption;
mod mounts;
mod privacy;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::ArgMatches;
use quorate_commands::exit::{CliFailure, CliResult, exit_process};
use quorate_commands::logging;
use quorate_commands::settings::dynamic::RunningSettings;
use quorate_commands::settings::{Layered, Layers, Protection, Settings, own_hosts};
use quorate_server::status::supervisor;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{error, info, warn};

/// The exit code after a second shutdown signal: 128 + SIGINT.
const FORCED_EXIT_CODE: u8 = 130;
const ENCRYPTION_VARIABLE: &str = "QUORATE_REQUIRE_ENCRYPTION";

/// Loads this process's settings, refuses those that would expose its data, and starts logging.
/// The caller must pass the protection to [`protect`].
pub(crate) fn load_settings<S: Settings>(
    matches: &ArgMatches,
) -> CliResult<(S, Arc<RunningSettings>, Protection)> {
    let layers = Layers::of_process::<S>(matches)?;
    let misspelt = layers.misspelt_variables();
    // Nothing else would show that this one has no effect.
    if let Some((name, meant)) = misspelt.iter().find(|(_, meant)| meant == ENCRYPTION_VARIABLE) {
        return Err(CliFailure::error(format!("{name} is not known: write {meant}, or unset it")));
    }
    let layered = layers.clone().apply::<S>()?;
    let protection = Protection::check(&layered).map_err(CliFailure::error)?;
    own_hosts(&layered.settings)?.install();
    if let Some(dir) = layered.node.dir() {
        encryption::check(dir, layered.requires_encryption()).map_err(CliFailure::error)?;
        mounts::check_mounted(dir).map_err(CliFailure::error)?;
        quorate_server::encryption::set_required(layered.requires_encryption());
    }
    let Layered { node, log, settings } = layered;
    let filter = logging::start(&log)?;
    if let Some(dir) = node.dir() {
        privacy::restrict_new_files(dir);
    }
    for (variable, suggestion) in misspelt {
        warn!(%variable, %suggestion, "ignoring unknown environment variable");
    }
    for (key, value) in &layers.overrides {
        info!(%key, %value, "set by `quorate config set`, which overrides flags, environment and file");
    }
    Ok((node, Arc::new(RunningSettings::new(layers, &settings, Some(filter))), protection))
}

/// Closes the data directory to other accounts, and records its protections for later starts. The
/// process must hold the directory's lock.
pub(crate) fn protect(dir: &Path, protection: Protection) -> CliResult {
    privacy::restrict_old_files(dir);
    protection.record(dir).map_err(CliFailure::error)
}

/// Logs how the process has ended.
pub(crate) fn exit_result(result: Result<(), String>) -> CliResult {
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
pub(crate) async fn shutdown_signal() {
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
        logging::flush(Duration::from_millis(100));
        exit_process(FORCED_EXIT_CODE.into());
    });
}

async fn next_signal(terminate: &mut Signal, interrupt: &mut Signal) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}
