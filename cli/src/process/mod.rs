//! `quorate placement` and `quorate store`: one long-lived process.
//!
//! Settings in, logging on, then the node runs until it fails or is told to end:
//! SIGTERM or SIGINT let it hand over and drain; a second one ends it at once.
//! SIGHUP reopens the log file.

mod joined;
mod log_file;
pub(crate) mod panics;
mod processor;
pub(crate) mod telemetry;

use std::io;
use std::sync::Arc;

use clap::ArgMatches;
use quorate_consensus::node::status::supervisor;
use quorate_placement::PlacementConfig;
use quorate_store::StoreConfig;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{error, info, warn};

use crate::exit::{CliFailure, CliResult};
use crate::settings::dynamic::RunningSettings;
use crate::settings::{Layered, Layers, Settings};

/// The exit code of a process that was told twice to end: 128 + SIGINT.
const ENDED_AT_ONCE: i32 = 130;

/// Runs a placement member until it ends.
///
/// # Errors
/// The wrong processor, bad settings, or why the member cannot run.
pub(crate) async fn placement(matches: &ArgMatches) -> CliResult {
    processor::check()?;
    let (node, source) = settings::<PlacementConfig>(matches)?;
    let ended = quorate_placement::run_with(node, crate::admin::console, source, shutdown()).await;
    conclude(ended.map_err(|error| error.to_string()))
}

/// Runs a store until it ends. Blocks: a store brings its own runtime.
///
/// # Errors
/// The wrong processor, bad settings, or why the store cannot run.
pub(crate) fn store(matches: &ArgMatches) -> CliResult {
    processor::check()?;
    let (node, source) = settings::<StoreConfig>(matches)?;
    let announced = node.clone();
    let ended = quorate_store::run_with(node, source, async move {
        joined::announce(&announced);
        shutdown().await;
    });
    conclude(ended.map_err(|error| error.to_string()))
}

/// The settings of this process. From here on it logs as they say.
fn settings<S: Settings>(matches: &ArgMatches) -> CliResult<(S, Arc<RunningSettings>)> {
    let layers = Layers::of_process::<S>(matches)?;
    let misspelt = layers.misspelt();
    let Layered { node, log, settings } = layers.clone().apply::<S>()?;
    let filter = telemetry::start(&log)?;
    for (variable, meant) in misspelt {
        warn!(%variable, %meant, "the variable sets nothing");
    }
    for (key, value) in &layers.overrides {
        info!(%key, %value, "set by `quorate config set`, which wins over flags, environment and file");
    }
    Ok((node, Arc::new(RunningSettings::new(layers, &settings, filter))))
}

fn conclude(ended: Result<(), String>) -> CliResult {
    match ended {
        Ok(()) => {
            info!("ended");
            Ok(())
        }
        Err(words) => {
            error!(reason = %words, "stopped");
            Err(CliFailure::error(words))
        }
    }
}

/// Resolves when the process is told to end. The second time ends it at once.
async fn shutdown() {
    let listen = || {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        io::Result::Ok((terminate, interrupt))
    };
    let (mut terminate, mut interrupt) = match listen() {
        Ok(signals) => signals,
        Err(error) => {
            error!(%error, "signals cannot be listened to, ending");
            return;
        }
    };
    let name = either(&mut terminate, &mut interrupt).await;
    supervisor::stopping();
    info!(signal = name, "told to end, draining; a second signal ends at once");
    tokio::spawn(async move {
        either(&mut terminate, &mut interrupt).await;
        std::process::exit(ENDED_AT_ONCE);
    });
}

async fn either(terminate: &mut Signal, interrupt: &mut Signal) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}
