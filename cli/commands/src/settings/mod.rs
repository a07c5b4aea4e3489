//! The layered settings of a process: defaults, then a TOML file, the environment (`QUORATE_…`),
//! flags, and `quorate config set`. Later layers override earlier ones, and every value records its
//! origin.
//!
//! The list of settings is the `Default` of a node's configuration, plus the `log` section that
//! every process has. A key path (`raft.tick_ms`) determines the flag (`--raft-tick-ms`) and the
//! variable (`QUORATE_RAFT_TICK_MS`). An unknown key in the file is rejected with its line and the
//! most similar valid key. Some defaults of a store depend on its memory (module `memory`).

pub mod dynamic;
pub(crate) mod etcd;
mod file;
mod http_hosts;
pub(crate) mod memory;
mod network;
pub mod node;
pub mod node_addresses;
#[cfg(test)]
mod page_tests;
pub(crate) mod protection;
pub mod show;
#[cfg(test)]
mod tests;
mod value;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches};
use quorate_placement::PlacementConfig;
use quorate_server::machine::Machine;
use quorate_server::ranges::SettingRange;
use quorate_store::StoreConfig;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

pub use self::etcd::EtcdConfig;
pub use self::http_hosts::{HTTP_HOSTS_HELP, own_hosts};
pub use self::memory::MEMORY_HELP;
pub use self::network::Network;
pub use self::node::NodeConfig;
pub use self::protection::Protection;
use self::value::assign;
use crate::exit::{CliFailure, CliResult};
use crate::logging::LogSettings;

/// Environment variables that are not settings, but are read by the program, build or scripts.
const OTHER_VARIABLES: [&str; 7] = [
    "QUORATE_CONFIG",
    "QUORATE_CLUSTER",
    "QUORATE_NODE_CONFIG",
    "QUORATE_RECORDS",
    "QUORATE_COMMIT",
    "QUORATE_ROCKSDB",
    "QUORATE_TLS_SERVER_NAME",
];

/// A set of settings with defaults.
pub trait Settings: Default + Serialize + DeserializeOwned + 'static {
    /// The description of each key, with units and bounds. A test checks that it covers every key.
    const HELP: &'static [(&'static str, &'static str)];
    /// The keys that can be changed while the process runs.
    const DYNAMIC: &'static [&'static str];
    /// The ranges of the numeric settings.
    const RANGES: &'static [SettingRange<Self>];
    /// The keys whose defaults [`Settings::for_memory`] derives. If there are any, the process has
    /// the setting `memory_mib`.
    const DERIVED: &'static [&'static str] = &[];
    /// The default of `log.slow_request_ms`, if this kind of process has that setting.
    const SLOW_REQUEST_MS: Option<u64> = None;
    /// Whether the process has a data directory, and therefore the setting `require_encryption`.
    const HAS_DATA: bool = true;
    /// The smallest value of `memory_mib`.
    const MIN_MEMORY_MIB: u64 = quorate_store::config::MIN_MEMORY_MIB;
    /// Returns [`Settings::HELP`], and the keys that are inherited from another kind of process.
    fn help() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
        Self::HELP.iter()
    }
    /// Describes the values that the numeric setting `key` accepts, such as `1 to 64`.
    fn valid_numbers(key: &str) -> String {
        value::describe_range(Self::RANGES, key)
    }
    /// Returns those settings of the previous start that apply to this one, each layer as a path and
    /// a text.
    ///
    /// # Errors
    /// The settings are needed, and cannot be read.
    fn saved(&self) -> CliResult<Vec<(PathBuf, String)>> {
        Ok(Vec::from_iter(self.dir().and_then(protection::encryption_layer)))
    }
    /// Returns the listeners and the TLS settings, if these settings determine them.
    ///
    /// # Errors
    /// An address is invalid.
    fn network(&self) -> Result<Option<Network>, String> {
        Ok(None)
    }
    /// Returns the defaults of a process with that much memory.
    fn for_memory(_memory_mib: u64, _machine: &Machine) -> Self {
        Self::default()
    }
    /// Sets the part of `memory_mib` that is for etcd's API, and returns it.
    fn reserve_memory(_table: &mut Table, _memory_mib: u64) -> Result<u64, String> {
        Ok(0)
    }
    /// Returns the data directory, if the process has one.
    fn dir(&self) -> Option<&Path>;
    /// Checks the bounds, and describes the first value that violates them.
    fn validate(&self) -> Result<(), String>;
}

impl Settings for StoreConfig {
    const HELP: &'static [(&'static str, &'static str)] = quorate_store::config::HELP;
    const DYNAMIC: &'static [&'static str] = quorate_store::config::DYNAMIC;
    const RANGES: &'static [SettingRange<Self>] = quorate_store::config::RANGES;
    const DERIVED: &'static [&'static str] = quorate_store::config::DERIVED;
    const SLOW_REQUEST_MS: Option<u64> = Some(quorate_store::config::DEFAULT_SLOW_REQUEST_MS);
    fn for_memory(memory_mib: u64, machine: &Machine) -> Self {
        StoreConfig::for_memory(memory_mib, machine)
    }
    fn network(&self) -> Result<Option<Network>, String> {
        let network = Network::new(&self.tls, None, &self.placement);
        let network = network.listening("listen", &self.listen);
        Ok(Some(network.listening("status_address", &self.status_address)))
    }
    fn dir(&self) -> Option<&Path> {
        Some(&self.data)
    }
    fn validate(&self) -> Result<(), String> {
        self.check()
    }
}

impl Settings for PlacementConfig {
    const HELP: &'static [(&'static str, &'static str)] = quorate_placement::config::HELP;
    const DYNAMIC: &'static [&'static str] = quorate_placement::config::DYNAMIC;
    const RANGES: &'static [SettingRange<Self>] = quorate_placement::config::RANGES;
    fn valid_numbers(key: &str) -> String {
        match key {
            "replicas" => "1, 3 or 5".to_owned(),
            _ => value::describe_range(Self::RANGES, key),
        }
    }
    fn network(&self) -> Result<Option<Network>, String> {
        let network = Network::new(&self.tls, None, &self.join);
        let network = network.listening("listen", &self.listen);
        Ok(Some(network.listening("status_address", &self.status_address)))
    }
    fn dir(&self) -> Option<&Path> {
        Some(&self.data)
    }
    fn validate(&self) -> Result<(), String> {
        self.check()
    }
}

/// The description of each key of the `log` section.
pub const LOG_HELP: &[(&str, &str)] = &[
    ("log.level", "error, warn, info, debug, trace, or a filter such as info,quorate_store=debug"),
    ("log.file", "file that logs are appended to (empty: stderr)"),
    ("log.format", "text or json"),
];

const REQUIRE_ENCRYPTION: &str = "require_encryption";

/// The description of the key that every process with a data directory has.
pub const ENCRYPTION_HELP: &[(&str, &str)] = &[(
    REQUIRE_ENCRYPTION,
    "refuse to start unless the data directory is on an encrypted volume; kept across restarts until it is set to false",
)];

const INSECURE: &str = "insecure";

/// The description of the key that every process has beside the `log` section.
pub const INSECURE_HELP: &[(&str, &str)] = &[(
    INSECURE,
    "permit listening beyond loopback without TLS, which gives access to any host that can connect; never turns TLS off",
)];

const SLOW_REQUEST: &str = "log.slow_request_ms";

/// The description of the key that only a store's `log` section has.
pub const SLOW_REQUEST_HELP: &[(&str, &str)] = &[(
    SLOW_REQUEST,
    "requests that take at least this many milliseconds are logged with the time of each stage (0: none)",
)];

/// Returns every setting of this kind of process with its description.
fn help<S: Settings>() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
    let memory = if memory::applies::<S>() { MEMORY_HELP } else { &[] };
    let slow_request = if S::SLOW_REQUEST_MS.is_some() { SLOW_REQUEST_HELP } else { &[] };
    let encryption = if S::HAS_DATA { ENCRYPTION_HELP } else { &[] };
    memory
        .iter()
        .chain(S::help())
        .chain(INSECURE_HELP)
        .chain(encryption)
        .chain(HTTP_HOSTS_HELP)
        .chain(LOG_HELP)
        .chain(slow_request)
}

/// The layer that a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The built-in default.
    Default,
    /// The configuration file.
    File(PathBuf),
    /// The named environment variable.
    Environment(String),
    /// The named flag.
    Flag(String),
    /// `quorate config set`.
    Override,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path) => write!(f, "file {}", path.display()),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
            Self::Override => f.write_str("config set"),
        }
    }
}

/// One setting with its effective value.
#[derive(Clone, Debug, PartialEq)]
pub struct Setting {
    /// The key path: `raft.tick_ms`.
    pub(crate) key: String,
    /// The effective value.
    pub(crate) value: Value,
    /// The layer that set the value.
    pub(crate) origin: Origin,
}

/// The result of applying all layers, with each value's origin.
#[derive(Debug)]
pub struct Layered<S> {
    /// The node's own configuration.
    pub node: S,
    /// The logging settings.
    pub log: LogSettings,
    /// Every setting, by key.
    pub settings: Vec<Setting>,
}

impl<S> Layered<S> {
    /// Returns the value of `require_encryption`.
    pub fn requires_encryption(&self) -> bool {
        self.is_on(REQUIRE_ENCRYPTION)
    }

    fn is_insecure(&self) -> bool {
        self.is_on(INSECURE)
    }

    fn is_on(&self, key: &str) -> bool {
        self.settings.iter().any(|it| it.key == key && it.value.as_bool() == Some(true))
    }
}

/// The layers above the defaults.
#[derive(Clone, Default)]
pub struct Layers {
    /// Paths and texts of the [settings of the previous start](Settings::saved).
    pub(crate) saved: Vec<(PathBuf, String)>,
    /// Path and text of the configuration file, if there is one.
    pub(crate) file: Option<(PathBuf, String)>,
    /// The environment.
    pub(crate) environment: BTreeMap<String, String>,
    /// Flags that were given: key path and text.
    pub(crate) flags: BTreeMap<String, String>,
    /// The overrides from `quorate config set`, by key path.
    pub overrides: BTreeMap<String, Value>,
}

impl Layers {
    /// Collects this process's layers: `--config`, the environment, flags and stored overrides.
    ///
    /// # Errors
    /// The configuration file cannot be read.
    pub fn of_process<S: Settings>(matches: &ArgMatches) -> CliResult<Self> {
        let file = match matches.get_one::<PathBuf>("config") {
            Some(path) => Some((path.clone(), file::read(path)?)),
            None => None,
        };
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let flags = help::<S>().filter_map(|(key, _)| {
            let given: Vec<&str> = matches.get_many::<String>(key)?.map(String::as_str).collect();
            Some(((*key).to_owned(), value::of_repeated_flag(key, &given)))
        });
        let (environment, flags) = (environment.collect(), flags.collect());
        let given = Self { file, environment, flags, ..Self::default() };
        let config = given.clone().apply::<S>()?.node;
        let saved = config.saved()?;
        let overrides = config.dir().map(dynamic::load::<S>).transpose()?.unwrap_or_default();
        Ok(Self { saved, overrides, ..given })
    }

    /// Returns layers that consist only of a configuration file.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn of_file(path: &Path) -> CliResult<Self> {
        let file = Some((path.to_owned(), file::read(path)?));
        Ok(Self { file, ..Self::default() })
    }

    /// Returns the unknown `QUORATE_` variables that look like typos, each paired with the known
    /// variable that it resembles.
    pub fn misspelt_variables(&self) -> Vec<(String, String)> {
        let keys = help::<StoreConfig>().chain(help::<PlacementConfig>()).chain(NodeConfig::HELP);
        let mut known: Vec<String> = keys.map(|(key, _)| variable(key)).collect();
        known.extend(OTHER_VARIABLES.map(str::to_owned));
        let unknown = self.environment.keys().filter(|name| name.starts_with("QUORATE_"));
        let unknown = unknown.filter(|name| !known.contains(name));
        let suggestion =
            |name: &String| Some((name.clone(), file::nearest(name, &known)?.to_owned()));
        unknown.filter_map(suggestion).collect()
    }

    /// Returns the text of the configuration file.
    pub(crate) fn text(&self) -> &str {
        self.file.as_ref().map_or("", |(_, text)| text)
    }

    /// Applies the layers to the defaults.
    ///
    /// # Errors
    /// The file has an unknown key, or a value is malformed. The error names its origin.
    pub fn apply<S: Settings>(self) -> CliResult<Layered<S>> {
        let mut table = defaults::<S>()?;
        let mut origins = BTreeMap::new();
        for (path, text) in self.saved.into_iter().chain(self.file) {
            for (key, value) in file::parse(&path, &text, &table)? {
                set(&mut table, &key, value);
                origins.insert(key, Origin::File(path.clone()));
            }
        }
        let keys: Vec<String> = flatten(&table).into_iter().map(|(key, _)| key).collect();
        for key in &keys {
            let name = variable(key);
            if let Some(text) = self.environment.get(&name) {
                assign(&mut table, key, text, &name)?;
                origins.insert(key.clone(), Origin::Environment(name));
            }
        }
        for (key, text) in &self.flags {
            let name = format!("--{}", flag(key));
            assign(&mut table, key, text, &name)?;
            origins.insert(key.clone(), Origin::Flag(name));
        }
        for (key, value) in self.overrides {
            set(&mut table, &key, value);
            origins.insert(key, Origin::Override);
        }
        memory::derive::<S>(&mut table, &origins)?;
        let settings: Vec<Setting> = flatten(&table)
            .into_iter()
            .map(|(key, value)| {
                let origin = origins.remove(&key).unwrap_or(Origin::Default);
                Setting { key, value, origin }
            })
            .collect();
        settings.iter().try_for_each(value::check::<S>)?;
        let invalid = |error: toml::de::Error| {
            let message = error.to_string().trim().replace('\n', " ");
            CliFailure::error(format!(
                "the settings are not valid: {message}; docs/settings.md lists the bounds"
            ))
        };
        let log = table.remove("log").unwrap_or_else(|| Value::Table(Table::new()));
        let log = LogSettings::deserialize(log).map_err(invalid)?;
        if memory::applies::<S>() {
            table.remove(memory::KEY);
        }
        table.remove(REQUIRE_ENCRYPTION);
        table.remove(INSECURE);
        table.remove(http_hosts::KEY);
        let node = S::deserialize(table).map_err(invalid)?;
        Ok(Layered { node, log, settings })
    }
}

/// Returns the `clap` flags for a set of settings.
pub fn flags<S: Settings>() -> Vec<Arg> {
    let config = Arg::new("config")
        .long("config")
        .short('c')
        .value_name("FILE")
        .env("QUORATE_CONFIG")
        .value_parser(clap::value_parser!(PathBuf))
        .help("TOML file with any of the settings (raft.tick_ms = --raft-tick-ms)");
    let settings = help::<S>().map(|(key, help)| {
        // clap needs a static string. The leak is a few dozen short strings, created once.
        let long: &'static str = Box::leak(flag(key).into_boxed_str());
        let help = format!("{help} [{}]", variable(key));
        let arg = Arg::new(*key)
            .long(long)
            .value_name("VALUE")
            .help(help)
            // A negative value is refused later, with the setting's range.
            .allow_negative_numbers(true)
            .action(clap::ArgAction::Append);
        match *key {
            // `--join` reads better when a store joins a running cluster.
            "placement" => arg.visible_alias("join"),
            INSECURE | REQUIRE_ENCRYPTION | "fine_revisions" | "etcd.fine_revisions" => {
                arg.num_args(0..=1).default_missing_value("true")
            }
            _ => arg,
        }
    });
    std::iter::once(config).chain(settings).collect()
}

/// Converts a key path to its flag name: `raft.tick_ms` → `raft-tick-ms`.
fn flag(key: &str) -> String {
    key.replace(['.', '_'], "-")
}

/// Converts a key path to its environment variable: `raft.tick_ms` → `QUORATE_RAFT_TICK_MS`.
fn variable(key: &str) -> String {
    format!("QUORATE_{}", key.replace('.', "_").to_uppercase())
}

/// Returns the defaults as a table, which also defines the keys that exist.
pub(crate) fn defaults<S: Settings>() -> CliResult<Table> {
    let mut table = to_table(S::default())?;
    let log = LogSettings { slow_request_ms: S::SLOW_REQUEST_MS, ..LogSettings::default() };
    table.insert("log".to_owned(), Value::Table(to_table(log)?));
    if memory::applies::<S>() {
        table.insert(memory::KEY.to_owned(), Value::Integer(0));
    }
    table.insert(http_hosts::KEY.to_owned(), Value::Array(Vec::new()));
    table.insert(INSECURE.to_owned(), Value::Boolean(false));
    if S::HAS_DATA {
        table.insert(REQUIRE_ENCRYPTION.to_owned(), Value::Boolean(false));
    }
    Ok(table)
}

fn to_table(defaults: impl Serialize) -> CliResult<Table> {
    Table::try_from(defaults).map_err(|error| {
        CliFailure::error(format!("the default settings are not a TOML table: {error}"))
    })
}

/// Returns every leaf of a table with its path, sorted with plain keys before sections.
fn flatten(table: &Table) -> Vec<(String, Value)> {
    let mut leaves = Vec::new();
    let mut sections = Vec::new();
    for (key, value) in table {
        match value {
            Value::Table(section) => {
                let inner = flatten(section).into_iter();
                sections.extend(inner.map(|(path, value)| (format!("{key}.{path}"), value)));
            }
            leaf => leaves.push((key.clone(), leaf.clone())),
        }
    }
    leaves.extend(sections);
    leaves
}

/// Returns the value at a key path.
fn get<'a>(table: &'a Table, key: &str) -> Option<&'a Value> {
    match key.split_once('.') {
        Some((section, rest)) => get(table.get(section)?.as_table()?, rest),
        None => table.get(key),
    }
}

/// Formats a value as it would be written in a flag.
fn format_flag_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(format_flag_value).collect::<Vec<_>>().join(","),
        number => number.to_string(),
    }
}

/// Replaces the value at a path that exists.
fn set(table: &mut Table, key: &str, value: Value) {
    match key.split_once('.') {
        Some((section, rest)) => {
            if let Some(Value::Table(inner)) = table.get_mut(section) {
                set(inner, rest, value);
            }
        }
        None => {
            table.insert(key.to_owned(), value);
        }
    }
}
