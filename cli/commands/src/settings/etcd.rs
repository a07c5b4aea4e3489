//! The settings of an etcd gateway, in its own process or in a node.

use std::path::Path;

use quorate_etcd::core::limits::{DEFAULT_MEMORY_MIB, MIN_MEMORY_MIB};
use quorate_server::listen;
use quorate_server::ranges::{SettingRange, TEBIBYTE_MIB};
use quorate_server::security::TlsConfig;
use quorate_store::StoreConfig;
use serde::{Deserialize, Serialize};

use super::Settings;

/// The default port of etcd's API. Placement has etcd's usual one.
pub(crate) const DEFAULT_PORT: u16 = 22379;

/// The settings of `quorate etcd serve`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EtcdConfig {
    /// The address to bind.
    pub listen: String,
    pub(crate) advertise: String,
    pub(crate) placement: Vec<String>,
    pub(crate) memory_mib: u64,
    pub(crate) tls: TlsConfig,
}

impl Default for EtcdConfig {
    fn default() -> Self {
        let (advertise, placement, tls) = Default::default();
        let listen = format!("127.0.0.1:{DEFAULT_PORT}");
        Self { listen, advertise, placement, memory_mib: DEFAULT_MEMORY_MIB, tls }
    }
}

impl Settings for EtcdConfig {
    const HELP: &'static [(&'static str, &'static str)] = &[
        ("listen", "HOST:PORT of etcd's API and of the status pages"),
        ("advertise", "HOST:PORT at which clients reach this gateway (empty: listen)"),
        (
            "placement",
            "HOST:PORT of any nodes or placement members (empty: the cluster that `quorate up` started)",
        ),
        ("memory_mib", "memory in MiB, from which the gateway's limits are derived; at least 256"),
    ];
    const DYNAMIC: &'static [&'static str] = &[];
    const RANGES: &'static [SettingRange<Self>] = &[];

    fn help() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
        let tls = StoreConfig::HELP.iter().filter(|(key, _)| key.starts_with("tls."));
        Self::HELP.iter().chain(tls)
    }
    fn dir(&self) -> Option<&Path> {
        None
    }
    fn validate(&self) -> Result<(), String> {
        for address in &self.placement {
            listen::check_dialable(address)
                .map_err(|reason| format!("placement {address:?} cannot be used: {reason}"))?;
        }
        check_memory("memory_mib", self.memory_mib)
    }
}

/// The section `etcd` of a node's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EtcdSection {
    pub(crate) listen: String,
    pub(crate) advertise: String,
    pub(crate) memory_mib: u64,
}

/// Checks a gateway's memory, which is the value of `setting`.
pub(super) fn check_memory(setting: &str, mib: u64) -> Result<(), String> {
    if (MIN_MEMORY_MIB..=TEBIBYTE_MIB).contains(&mib) {
        return Ok(());
    }
    Err(format!("{setting} is {mib}; use {MIN_MEMORY_MIB} to {TEBIBYTE_MIB}"))
}

/// Returns a gateway's default share of `total_mib`: a quarter, if that leaves `others_mib`.
pub(crate) fn memory_share(total_mib: u64, others_mib: u64) -> u64 {
    (total_mib / 4).min(total_mib.saturating_sub(others_mib)).max(MIN_MEMORY_MIB)
}
