//! The settings of a node: those of its store, with addresses and a directory for the whole node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_placement::PlacementConfig;
use quorate_proto::wire::placement::{ChangeConfigRequest, ConfigEntry};
use quorate_server::config::ConfigSource;
use quorate_server::machine::Machine;
use quorate_server::ranges::SettingRange;
use quorate_server::security::TlsMode;
use quorate_store::StoreConfig;
use serde::{Deserialize, Serialize, Serializer};
use toml::{Table, Value};

use super::dynamic::{self, RunningSettings};
use super::etcd::{self, EtcdConfig, EtcdSection};
use super::node_addresses::NodeAddresses;
use super::{INSECURE, Layers, Network, Origin, Settings, http_hosts, protection};
use super::{defaults, flatten, format_flag_value, get, to_table};
use crate::exit::CliResult;

/// The file in a node's directory that holds the settings of its last start.
pub const SAVED_FILE: &str = "node.toml";
/// The file for those of the saved settings that 0.1.8 would reject after a rollback.
pub const EXTRA_FILE: &str = "node-extra.toml";
const EXTRA_KEYS: [&str; 2] = [INSECURE, http_hosts::KEY];
/// The memory that a node keeps for a placement member, which it may have to start at any time.
const MEMBER_MIB: u64 = 128;
/// The settings that are paths, apart from `data`.
const PATHS: [&str; 5] = ["tls.dir", "tls.ca", "tls.cert", "tls.key", "log.file"];

/// The settings of `quorate start`.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(try_from = "Table")]
pub struct NodeConfig {
    /// `join`
    pub join: Vec<String>,
    /// `tls.dir`
    pub tls_dir: String,
    /// The section `etcd`.
    pub(crate) etcd: EtcdSection,
    /// All other settings. The addresses and `data` are the node's, and `placement` is unused.
    pub base: StoreConfig,
}

impl NodeConfig {
    /// Returns the settings in a file, without the environment.
    ///
    /// # Errors
    /// The file cannot be read, or is not valid.
    pub fn of_file(path: &Path) -> CliResult<Self> {
        Ok(Layers::of_file(path)?.apply()?.node)
    }

    /// Returns the node's addresses.
    ///
    /// # Errors
    /// An address is invalid.
    pub fn addresses(&self) -> Result<NodeAddresses, String> {
        NodeAddresses::new(&self.base, &self.join, self.has_tls())
    }

    /// Like [`Self::addresses`], but listens on IPv6 too if the advertised name may need that.
    ///
    /// # Errors
    /// An address is invalid.
    pub fn resolved_addresses(&self) -> Result<NodeAddresses, String> {
        let addresses = self.addresses()?;
        let is_wildcard =
            self.base.listen.is_empty() && addresses.node.listen.starts_with("0.0.0.0:");
        if !is_wildcard || quorate_server::listen::has_only_ipv4(&addresses.node.advertise) {
            return Ok(addresses);
        }
        let base = StoreConfig { listen: "[::]".to_owned(), ..self.base.clone() };
        Self { base, ..self.clone() }.addresses()
    }

    /// Returns the settings of the node's etcd gateway, if it has one.
    ///
    /// # Errors
    /// An address is invalid.
    pub fn etcd_gateway(&self) -> Result<Option<EtcdConfig>, String> {
        let addresses = self.addresses()?;
        Ok(addresses.etcd(&self.etcd)?.map(|(listen, advertise)| EtcdConfig {
            listen,
            advertise,
            placement: vec![addresses.node.advertise],
            memory_mib: self.etcd.memory_mib,
            max_request_bytes: self.etcd.max_request_bytes,
            max_txn_ops: self.etcd.max_txn_ops,
            fine_revisions: self.etcd.fine_revisions,
            ..EtcdConfig::default()
        }))
    }

    /// Returns whether the settings name certificates.
    pub(crate) fn has_tls(&self) -> bool {
        !(self.tls_dir.is_empty() && self.base.tls.ca.is_empty())
    }

    fn with_defaults(store: StoreConfig) -> Self {
        let (listen, status_address, join, tls_dir, etcd) = Default::default();
        let base = StoreConfig { listen, status_address, data: "data/node".into(), ..store };
        Self { join, tls_dir, etcd, base }
    }
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self::with_defaults(StoreConfig::default())
    }
}

impl Settings for NodeConfig {
    const HELP: &'static [(&'static str, &'static str)] = &[
        ("data", "data directory, created if it is missing"),
        (
            "advertise",
            "HOST or HOST:PORT at which others reach this node; it uses four consecutive ports, by default from 2379 (empty: as at the last start, or else listen, or else 127.0.0.1)",
        ),
        ("join", "HOST or HOST:PORT of any nodes or placement members of the cluster"),
        (
            "listen",
            "HOST or HOST:PORT to listen on (empty: the advertised IP address, or all addresses for a host name)",
        ),
        (
            "status_address",
            "HOST or HOST:PORT of the console; the store's status pages are two ports higher (empty: 127.0.0.1, or the listen host if that is loopback or TLS is on)",
        ),
        (
            "labels",
            "location labels, as KEY=VALUE; kept across restarts until others or an empty list are given",
        ),
        ("tls.dir", etcd::TLS_DIR_HELP),
        (
            "etcd.listen",
            "HOST or HOST:PORT on which to serve etcd's API; the default port is 22379 (empty: off)",
        ),
        (
            "etcd.advertise",
            "HOST or HOST:PORT at which etcd's clients reach this node (empty: etcd.listen, with the advertised host in place of a wildcard)",
        ),
        ("etcd.memory_mib", "the part of memory_mib for etcd's API; at least 256 (0: a quarter)"),
        ("etcd.max_request_bytes", etcd::MAX_REQUEST_BYTES_HELP),
        ("etcd.max_txn_ops", etcd::MAX_TXN_OPS_HELP),
        ("etcd.fine_revisions", etcd::FINE_REVISIONS_HELP),
    ];
    const DYNAMIC: &'static [&'static str] = StoreConfig::DYNAMIC;
    // `validate` checks the store's ranges.
    const RANGES: &'static [SettingRange<Self>] = &[];
    const DERIVED: &'static [&'static str] = StoreConfig::DERIVED;
    const SLOW_REQUEST_MS: Option<u64> = StoreConfig::SLOW_REQUEST_MS;
    const MIN_MEMORY_MIB: u64 = StoreConfig::MIN_MEMORY_MIB + MEMBER_MIB;

    fn help() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
        let inherited = StoreConfig::HELP
            .iter()
            .filter(|(key, _)| *key != "placement" && Self::HELP.iter().all(|(own, _)| own != key));
        Self::HELP.iter().chain(inherited)
    }
    fn valid_numbers(key: &str) -> String {
        match key.strip_prefix("etcd.") {
            Some(key) => EtcdConfig::valid_numbers(key),
            None => StoreConfig::valid_numbers(key),
        }
    }
    fn for_memory(memory_mib: u64, machine: &Machine) -> Self {
        Self::with_defaults(StoreConfig::for_memory(memory_mib.saturating_sub(MEMBER_MIB), machine))
    }
    fn saved(&self) -> CliResult<Vec<(PathBuf, String)>> {
        let dir = &self.base.data;
        let path = dir.join(SAVED_FILE);
        let encryption = protection::encryption_layer(dir);
        let text = super::file::read(&path);
        if self.base.advertise.is_empty() && path.exists() {
            let extra = dir.join(EXTRA_FILE);
            let extra = if extra.exists() {
                Some((extra.clone(), super::file::read(&extra)?))
            } else {
                None
            };
            return Ok([Some((path, text?)), extra, encryption].into_iter().flatten().collect());
        }
        // This start names its own settings, so it must also work with a damaged file.
        let table = text.ok().and_then(|text| toml::from_str::<Table>(&text).ok());
        let labels = table.and_then(|mut table| table.remove("labels"));
        let labels = labels.map(|labels| (path, format!("labels = {labels}\n")));
        Ok(labels.into_iter().chain(encryption).collect())
    }
    fn network(&self) -> Result<Option<Network>, String> {
        let NodeAddresses { node, join, .. } = self.addresses()?;
        let etcd = self.etcd_gateway()?.map(|gateway| gateway.listen).unwrap_or_default();
        // The store listens on the same hosts.
        let network = Network::new(&self.base.tls, Some(&self.tls_dir), &join)
            .listening("listen", &node.listen)
            .listening("status_address", &node.status)
            .listening("etcd.listen", &etcd);
        Ok(Some(network))
    }
    fn reserve_memory(table: &mut Table, memory_mib: u64) -> Result<u64, String> {
        if get(table, "etcd.listen").and_then(Value::as_str).is_none_or(str::is_empty) {
            return Ok(0);
        }
        let (key, min) = ("etcd.memory_mib", Self::MIN_MEMORY_MIB);
        let share = match get(table, key).and_then(Value::as_integer) {
            Some(0) | None => etcd::memory_share(memory_mib, min),
            // `value::check` rejects a negative number, and names its origin.
            Some(..0) => return Ok(0),
            Some(given) => given.unsigned_abs(),
        };
        etcd::check_memory(key, share)?;
        super::set(table, key, Value::Integer(share as i64));
        Ok(share)
    }
    fn dir(&self) -> Option<&Path> {
        Some(&self.base.data)
    }
    fn validate(&self) -> Result<(), String> {
        if let Some(gateway) = self.etcd_gateway()? {
            gateway.check_limits("etcd.")?;
        }
        self.base.check()
    }
}

impl Serialize for NodeConfig {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut table = Table::try_from(&self.base).map_err(serde::ser::Error::custom)?;
        table.remove("placement");
        table.insert("join".to_owned(), self.join.clone().into());
        super::set(&mut table, "tls.dir", self.tls_dir.clone().into());
        let etcd = Value::try_from(&self.etcd).map_err(serde::ser::Error::custom)?;
        table.insert("etcd".to_owned(), etcd);
        table.serialize(serializer)
    }
}

impl TryFrom<Table> for NodeConfig {
    type Error = toml::de::Error;

    fn try_from(mut table: Table) -> Result<Self, Self::Error> {
        let join = table.remove("join").map(Vec::<String>::deserialize);
        let etcd = table.remove("etcd").map(EtcdSection::deserialize);
        let tls = table.get_mut("tls").and_then(Value::as_table_mut);
        let tls_dir = tls.and_then(|tls| tls.remove("dir")).map(String::deserialize);
        Ok(Self {
            join: join.transpose()?.unwrap_or_default(),
            tls_dir: tls_dir.transpose()?.unwrap_or_default(),
            etcd: etcd.transpose()?.unwrap_or_default(),
            base: StoreConfig::deserialize(table)?,
        })
    }
}

/// The settings of a start, as a node saves them.
pub struct SavedText {
    /// The text of [`SAVED_FILE`].
    pub main: String,
    /// The text of [`EXTRA_FILE`]. If it is empty, the file must not exist.
    pub extra: String,
}

/// Returns what a node that starts with `layers` saves.
///
/// # Errors
/// The settings are not valid.
pub fn saved_text(layers: Layers) -> CliResult<SavedText> {
    let given = Layers { overrides: BTreeMap::new(), ..layers }.apply::<NodeConfig>()?;
    let mut extra = String::new();
    let mut omitted = vec!["data"];
    // Without certificates, a mode only permits plaintext. It must not weaken a start that adds them.
    if given.node.base.tls.mode != TlsMode::Require && !given.node.has_tls() {
        extra = format!("{INSECURE} = true\n");
        omitted.extend(["tls.mode", INSECURE]);
    }
    let mut main = "# The settings of the last start. Used if advertise is not given.\n".to_owned();
    for setting in given.settings {
        if setting.origin == Origin::Default || omitted.contains(&setting.key.as_str()) {
            continue;
        }
        // The next start may have another working directory.
        let path = setting.value.as_str().filter(|_| PATHS.contains(&setting.key.as_str()));
        let path = path.and_then(|path| std::path::absolute(path).ok());
        let value = path.map_or(setting.value, |path| path.display().to_string().into());
        let text = if EXTRA_KEYS.contains(&setting.key.as_str()) { &mut extra } else { &mut main };
        *text += &format!("{} = {value}\n", setting.key);
    }
    Ok(SavedText { main, extra })
}

/// Presents a node's settings as those of its store.
pub struct StoreSettings(pub Arc<dyn ConfigSource<NodeConfig>>);

impl ConfigSource<StoreConfig> for StoreSettings {
    fn get(&self, keys: &[String]) -> Result<Vec<ConfigEntry>, String> {
        self.0.get(keys)
    }

    fn change(
        &self,
        request: &ChangeConfigRequest,
        apply: &dyn Fn(&StoreConfig, &str),
    ) -> Result<Vec<ConfigEntry>, String> {
        self.0.change(request, &|node, changes| apply(&node.base, changes))
    }

    fn slow_request_ms(&self) -> Option<u64> {
        self.0.slow_request_ms()
    }
}

/// The settings of a node's placement member. Its `log` section is the node's, because a process
/// has one log.
pub struct MemberSettings {
    own: Box<dyn ConfigSource<PlacementConfig>>,
    node: Arc<dyn ConfigSource<NodeConfig>>,
}

impl MemberSettings {
    /// Returns `config` with the overrides in its data directory, and the source of its settings.
    ///
    /// # Errors
    /// The overrides file is damaged.
    pub fn open(
        config: &PlacementConfig,
        node: Arc<dyn ConfigSource<NodeConfig>>,
    ) -> CliResult<(PlacementConfig, Self)> {
        let defaults = defaults::<PlacementConfig>()?;
        let flags = flatten(&to_table(config)?)
            .into_iter()
            .filter(|(key, value)| get(&defaults, key) != Some(value))
            .map(|(key, value)| (key, format_flag_value(&value)))
            .collect();
        let overrides = dynamic::load::<PlacementConfig>(&config.data)?;
        let layers = Layers { flags, overrides, ..Layers::default() };
        let layered = layers.clone().apply::<PlacementConfig>()?;
        let own = Box::new(RunningSettings::new(layers, &layered.settings, None));
        Ok((layered.node, Self { own, node }))
    }
}

fn is_shared(key: &str) -> bool {
    super::LOG_HELP.iter().any(|(shared, _)| *shared == key)
}

impl ConfigSource<PlacementConfig> for MemberSettings {
    fn get(&self, keys: &[String]) -> Result<Vec<ConfigEntry>, String> {
        let (shared, mut entries): (Vec<_>, Vec<_>) =
            self.own.get(keys)?.into_iter().partition(|entry| is_shared(&entry.key));
        for entry in shared {
            entries.extend(self.node.get(&[entry.key])?);
        }
        Ok(entries)
    }

    fn change(
        &self,
        request: &ChangeConfigRequest,
        apply: &dyn Fn(&PlacementConfig, &str),
    ) -> Result<Vec<ConfigEntry>, String> {
        let (shared, own): (Vec<_>, Vec<_>) =
            request.changes.iter().cloned().partition(|change| is_shared(&change.key));
        let part = |changes| ChangeConfigRequest { changes, ..request.clone() };
        let mut entries = Vec::new();
        if !own.is_empty() {
            entries.extend(self.own.change(&part(own), apply)?);
        }
        if !shared.is_empty() {
            let log = |_: &NodeConfig, changes: &str| tracing::info!(changes, "settings changed");
            entries.extend(self.node.change(&part(shared), &log)?);
        }
        Ok(entries)
    }
}

#[cfg(test)]
#[path = "node_tests.rs"]
mod tests;
