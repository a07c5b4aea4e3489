//! The trial start with which `quorate rolling-restart` finds out whether a server could take the
//! place of its running process.
//!
//! It runs the checks of a real start, apart from those that need the ports or the directory's lock,
//! which the running process holds. It also calls the cluster as the new process would.

use std::path::Path;
use std::sync::Arc;

use clap::{Arg, ArgMatches};
use quorate_client::{PlacementClient, PlacementOptions};
use quorate_commands::cluster::spawn::CHECK_FLAG;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::health::report::upgrade_advice;
use quorate_commands::settings::{EtcdConfig, Settings};
use quorate_commands::{cert, runtime};
use quorate_engine::EngineError;
use quorate_placement::PlacementConfig;
use quorate_placement::config::OPEN_FILES;
use quorate_proto::version::KNOWN_VERSION;
use quorate_server::listen;
use quorate_server::security::{Security, TlsConfig};
use quorate_store::StoreConfig;
use rustix::fs::{Access, access};

use crate::process::{cpu_features, load_settings};

/// The TLS modes in the order of a rollout. Only neighbours can connect to each other both ways.
const TLS_MODES: [&str; 4] = ["off", "allow", "prefer", "require"];

/// Returns the flag that turns the start of a server into a trial.
pub fn trial_flag() -> Arg {
    Arg::new(CHECK_FLAG).long(CHECK_FLAG).value_delimiter(',').hide(true)
}

/// Runs the trial of a kind of server, if the command line asks for one.
pub(super) fn run<S: Server>(matches: &ArgMatches) -> Option<CliResult> {
    let placement = Vec::from_iter(matches.get_many::<String>(CHECK_FLAG)?.cloned());
    Some(try_start::<S>(matches, &placement))
}

/// The settings of a server that can be tried.
pub(super) trait Server: Settings {
    /// Checks the files and limits that the server needs, and loads its certificates.
    fn open(&self) -> Result<Arc<Security>, String>;
}

impl Server for StoreConfig {
    fn open(&self) -> Result<Arc<Security>, String> {
        listen::reserve_descriptors(self.limits.connections, self.engine.open_files)?;
        open_security(&self.tls, &self.listen, &self.advertise)
    }
}

impl Server for PlacementConfig {
    fn open(&self) -> Result<Arc<Security>, String> {
        listen::reserve_descriptors(self.limits.connections, OPEN_FILES)?;
        open_security(&self.tls, &self.listen, &self.advertise)
    }
}

impl Server for EtcdConfig {
    fn open(&self) -> Result<Arc<Security>, String> {
        open_security(&cert::gateway_tls(self)?, &self.listen, &self.advertise)
    }
}

fn open_security(tls: &TlsConfig, listen: &str, advertise: &str) -> Result<Arc<Security>, String> {
    let bound = listen::resolve_all(listen).map_err(|error| format!("listen {listen}: {error}"))?;
    let security = Security::open(tls, bound)?;
    security.advertise(if advertise.is_empty() { listen } else { advertise })?;
    Ok(security)
}

fn try_start<S: Server>(matches: &ArgMatches, placement: &[String]) -> CliResult {
    cpu_features::check()?;
    let (config, ..) = load_settings::<S>(matches)?;
    config.validate().map_err(CliFailure::error)?;
    config.dir().map(check_directory).transpose()?;
    let security = config.open().map_err(CliFailure::error)?;
    let runtime = runtime::for_placement()
        .map_err(|error| CliFailure::error(format!("the runtime cannot start: {error}")))?;
    // The other processes never call a gateway.
    let result = runtime.block_on(check_cluster(&security, placement, S::HAS_DATA));
    runtime.shutdown_background();
    result
}

fn check_directory(dir: &Path) -> CliResult {
    let unusable = |reason: String| {
        let dir = dir.display();
        CliFailure::error(format!("{dir} is gone, or closed to this user: {reason}"))
    };
    access(dir, Access::WRITE_OK).map_err(|error| unusable(error.to_string()))?;
    quorate_engine::check_reopen(dir).map_err(|error| {
        if let EngineError::Unusable { reason, .. } = error {
            unusable(reason)
        } else {
            CliFailure::error(error.to_string())
        }
    })
}

/// Checks that a process of this release with these certificates can work with the running ones.
async fn check_cluster(security: &Security, placement: &[String], is_called: bool) -> CliResult {
    let rollout = format!(
        "change tls.mode by one step in each rolling restart ({}), and keep the authority that \
         the running processes trust",
        TLS_MODES.join(", ")
    );
    let status = async {
        let options = PlacementOptions::default();
        PlacementClient::connect_with(security.dialer(), 0, placement, options)
            .await?
            .status()
            .await
    };
    let status = status.await.map_err(|error| {
        CliFailure::error(format!(
            "it cannot call placement with its settings: {error}; if TLS is the cause, {rollout}"
        ))
    })?;
    if status.cluster_version > KNOWN_VERSION {
        return Err(CliFailure::error(format!(
            "this program is too old for cluster_version {}; use the release that the cluster runs",
            status.cluster_version
        )));
    }
    if let Some(advice) = upgrade_advice(&status) {
        return Err(CliFailure::error(advice.to_string()));
    }
    let own = security.status().tls_mode;
    let mut others = status.transports.iter().filter(|_| is_called);
    match others.find(|other| !are_compatible(&own, &other.tls_mode)) {
        Some(other) => Err(CliFailure::error(format!(
            "its TLS mode would be {own}, but that of {} is {}; {rollout}",
            other.process, other.tls_mode
        ))),
        None => Ok(()),
    }
}

/// Returns whether processes in these TLS modes can connect to each other, or a mode is unknown.
fn are_compatible(one: &str, other: &str) -> bool {
    let step = |mode: &str| TLS_MODES.iter().position(|known| *known == mode);
    step(one).zip(step(other)).is_none_or(|(one, other)| one.abs_diff(other) <= 1)
}
