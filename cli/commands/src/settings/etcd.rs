//! The settings of an etcd gateway, in its own process or in a node.

use std::path::Path;

use quorate_etcd::core::limits::{DEFAULT_MEMORY_MIB, MIN_MEMORY_MIB, RequestLimits};
use quorate_server::listen;
use quorate_server::ranges::{SettingRange, TEBIBYTE_MIB};
use quorate_server::security::TlsConfig;
use quorate_store::StoreConfig;
use serde::{Deserialize, Serialize};
use toml::Table;

use super::{Network, Settings};

/// The default port of etcd's API. Placement has etcd's usual one.
pub(crate) const DEFAULT_PORT: u16 = 22379;

pub(super) const MAX_REQUEST_BYTES_HELP: &str = "maximum size of an etcd request that writes; at most 32 MiB, and one value must stay under 8 MiB";
pub(super) const MAX_TXN_OPS_HELP: &str =
    "maximum comparisons, or operations in one branch, of an etcd transaction; at most 65536";
pub(super) const TLS_DIR_HELP: &str = "directory with ca.crt and a node certificate for the advertised host; replaces tls.ca, tls.cert and tls.key";
pub(super) const FINE_REVISIONS_HELP: &str = "if etcd's data has no keys or leases at the start, give it fine revisions for good: they allow 16 times as many writes a second, but are too large for Lua's clients";

/// The settings of `quorate etcd serve`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EtcdConfig {
    /// The address to bind.
    pub listen: String,
    /// The address that clients dial, if it is not `listen`.
    pub advertise: String,
    pub(crate) placement: Vec<String>,
    pub(crate) memory_mib: u64,
    pub(crate) max_request_bytes: usize,
    pub(crate) max_txn_ops: usize,
    #[serde(default)]
    pub(crate) fine_revisions: bool,
    pub(crate) tls: GatewayTls,
}

/// The section `tls` of a gateway: that of a store, and `tls.dir`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Table")]
pub(crate) struct GatewayTls {
    pub(crate) dir: String,
    #[serde(flatten)]
    pub(crate) base: TlsConfig,
}

impl TryFrom<Table> for GatewayTls {
    type Error = toml::de::Error;

    fn try_from(mut table: Table) -> Result<Self, Self::Error> {
        let dir = table.remove("dir").map(String::deserialize).transpose()?;
        Ok(Self { dir: dir.unwrap_or_default(), base: TlsConfig::deserialize(table)? })
    }
}

impl Default for EtcdConfig {
    fn default() -> Self {
        let (advertise, placement, tls) = Default::default();
        let listen = format!("127.0.0.1:{DEFAULT_PORT}");
        let RequestLimits { max_bytes: max_request_bytes, max_txn_ops } = RequestLimits::DEFAULT;
        Self {
            listen,
            advertise,
            placement,
            memory_mib: DEFAULT_MEMORY_MIB,
            max_request_bytes,
            max_txn_ops,
            fine_revisions: false,
            tls,
        }
    }
}

impl EtcdConfig {
    pub(crate) fn request_limits(&self) -> RequestLimits {
        RequestLimits { max_bytes: self.max_request_bytes, max_txn_ops: self.max_txn_ops }
    }

    /// Returns the listener and the TLS settings of a gateway in its own process.
    pub(crate) fn own_network(&self) -> Network {
        Network::new(&self.tls.base, Some(&self.tls.dir), &self.placement)
            .listening("listen", &self.listen)
    }

    /// Checks the memory and the limits on a request, whose keys start with `section`.
    pub(super) fn check_limits(&self, section: &str) -> Result<(), String> {
        for range in Self::RANGES {
            range.check(self).map_err(|reason| format!("{section}{reason}"))?;
        }
        let (mib, needed) = (self.memory_mib, self.request_limits().min_memory_mib());
        if mib < needed {
            return Err(format!(
                "{section}memory_mib is {mib}; with this max_request_bytes and max_txn_ops, use at \
                 least {needed}"
            ));
        }
        Ok(())
    }
}

impl Settings for EtcdConfig {
    const HAS_DATA: bool = false;
    const HELP: &'static [(&'static str, &'static str)] = &[
        ("listen", "HOST:PORT of etcd's API and of the status pages"),
        ("advertise", "HOST:PORT at which clients reach this gateway (empty: listen)"),
        (
            "placement",
            "HOST:PORT of any nodes or placement members (empty: the cluster that `quorate up` started)",
        ),
        ("memory_mib", "memory in MiB, from which the gateway's limits are derived; at least 256"),
        ("max_request_bytes", MAX_REQUEST_BYTES_HELP),
        ("max_txn_ops", MAX_TXN_OPS_HELP),
        ("fine_revisions", FINE_REVISIONS_HELP),
        ("tls.dir", TLS_DIR_HELP),
    ];
    const DYNAMIC: &'static [&'static str] = &[];
    const RANGES: &'static [SettingRange<Self>] = &[
        SettingRange::new("memory_mib", MIN_MEMORY_MIB..=TEBIBYTE_MIB, |it: &Self| it.memory_mib),
        SettingRange::new(
            "max_request_bytes",
            1..=RequestLimits::HIGHEST.max_bytes as u64,
            |it: &Self| it.max_request_bytes as u64,
        ),
        SettingRange::new(
            "max_txn_ops",
            1..=RequestLimits::HIGHEST.max_txn_ops as u64,
            |it: &Self| it.max_txn_ops as u64,
        ),
    ];

    fn help() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
        let tls = StoreConfig::HELP.iter().filter(|(key, _)| key.starts_with("tls."));
        Self::HELP.iter().chain(tls)
    }
    fn network(&self) -> Result<Option<Network>, String> {
        // Without `placement`, the certificates may come from the local cluster.
        Ok((!self.placement.is_empty()).then(|| self.own_network()))
    }
    fn dir(&self) -> Option<&Path> {
        None
    }
    fn validate(&self) -> Result<(), String> {
        for address in &self.placement {
            listen::check_dialable(address)
                .map_err(|reason| format!("placement {address:?} cannot be used: {reason}"))?;
        }
        self.check_limits("")
    }
}

/// The section `etcd` of a node's settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EtcdSection {
    pub(crate) listen: String,
    pub(crate) advertise: String,
    pub(crate) memory_mib: u64,
    pub(crate) max_request_bytes: usize,
    pub(crate) max_txn_ops: usize,
    #[serde(default)]
    pub(crate) fine_revisions: bool,
}

impl Default for EtcdSection {
    fn default() -> Self {
        let EtcdConfig { advertise, max_request_bytes, max_txn_ops, .. } = EtcdConfig::default();
        Self {
            listen: String::new(),
            advertise,
            memory_mib: 0,
            max_request_bytes,
            max_txn_ops,
            fine_revisions: false,
        }
    }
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
