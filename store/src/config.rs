//! Every setting of a store node, with its default.
//!
//! Each leaf is a number, a text, a switch or a list of texts, so that a flag, a variable of the
//! environment and a line of a TOML file can all set it; [`HELP`] says what each one means.

pub(crate) mod dynamic;
mod help;
mod ranges;

use std::path::PathBuf;
use std::sync::LazyLock;

use quorate_consensus::engine::RocksOptions;
use quorate_consensus::multi_raft::RaftOptions;
use quorate_consensus::node::listen;
use quorate_consensus::node::security::TlsConfig;
use quorate_consensus::node::{MAILBOX_BYTES, SnapshotOptions};
use serde::{Deserialize, Serialize};

use crate::core::SplitOptions;

pub use dynamic::DYNAMIC;
pub use help::HELP;
pub use ranges::RANGES;

/// Settings of a store node. Keys that nobody knows are refused.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreConfig {
    /// `HOST:PORT` to listen on for clients and other stores. Port 0: any free port.
    pub listen: String,
    /// `HOST:PORT` under which others reach this store; empty: the listen address.
    pub advertise: String,
    /// `HOST:PORT` of `/health`, `/ready` and `/metrics`; empty: none.
    pub status_address: String,
    /// `HOST:PORT` of the placement members; any that answers is enough.
    pub placement: Vec<String>,
    /// Certificates, and what is required of those who connect.
    pub tls: TlsConfig,
    /// The data folder; created where it is missing.
    pub data: PathBuf,
    /// Where this store stands, as `KEY=VALUE`.
    pub labels: Vec<String>,
    /// Threads that serve the network. 0: 1 on up to 4 cores, else a quarter of the cores.
    pub network_threads: usize,
    /// Threads that step Raft groups. 0: 1 on up to 4 cores, else a quarter of the cores.
    pub raft_workers: usize,
    /// MiB of commands, and as many of messages of other stores, that may wait for one of those
    /// threads. Beyond, writes are refused as busy, and log entries of others have to be sent again.
    pub raft_mailbox_mib: u64,
    /// Seconds that a graceful shutdown may take.
    pub shutdown_secs: u64,
    /// Milliseconds between reports to placement.
    pub report_interval_ms: u64,
    /// When and how regions split.
    pub split: SplitConfig,
    /// Bounds on what clients may ask for at once.
    pub limits: StoreLimitsConfig,
    /// The storage engine.
    pub engine: StoreEngineConfig,
    /// The Raft groups. Equal on all stores of a cluster.
    pub raft: RaftOptions,
    /// How snapshots are sent and received.
    pub snapshot: SnapshotOptions,
}

/// When and how regions split.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SplitConfig {
    /// A region of more bytes than this is split.
    pub region_bytes: u64,
    /// A region of more keys than this is split.
    pub region_keys: u64,
    /// Milliseconds between looks at which regions have grown.
    pub check_interval_ms: u64,
    /// Splits that may be under way at once on this store.
    pub concurrent: usize,
}

/// Bounds on what clients may ask for at once.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreLimitsConfig {
    /// Connections to the listen address; further ones are closed at once.
    pub connections: usize,
    /// Streams on one connection.
    pub streams_per_connection: u32,
    /// Requests of one batched stream that may wait for an answer; then its reading pauses.
    pub requests_per_stream: usize,
    /// Requests of all streams and calls that may wait for an answer; then reading pauses.
    pub requests: usize,
    /// Bytes of writes that may wait for an answer; then reading pauses.
    pub write_bytes: u64,
    /// Bytes of large answers that may wait for their clients to read; then further large reads
    /// wait, and are refused as busy in the end.
    pub answer_bytes: u64,
    /// Milliseconds after which a request without an outcome is answered as undetermined.
    pub request_timeout_ms: u64,
    /// A stale read that names no bound of its own may be this old, in milliseconds.
    pub stale_read_ms: u64,
    /// A scan for more pairs than this leaves the network thread.
    pub inline_scan_pairs: u32,
    /// Scans that may run outside of the network thread at once.
    pub concurrent_scans: usize,
    /// Reads of keys that may wait for the disk at once, outside of the network thread.
    pub concurrent_disk_reads: usize,
}

/// The storage engine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreEngineConfig {
    /// MiB of uncompressed blocks, indexes and filters kept in memory.
    pub block_cache_mib: u64,
    /// MiB of memtables, all column families together.
    pub memtable_mib: u64,
    /// MiB of write-ahead log at which memtables are flushed; bounds recovery time.
    pub wal_mib: u64,
    /// Threads that flush and compact.
    pub background_jobs: u32,
    /// Sorted files kept open.
    pub open_files: u32,
    /// MiB of the disk that stay free, a quarter of it at most: with less, writes are refused.
    pub reserve_mib: u64,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:20160".to_owned(),
            advertise: String::new(),
            status_address: "127.0.0.1:20180".to_owned(),
            placement: vec!["127.0.0.1:2379".to_owned()],
            tls: TlsConfig::default(),
            data: PathBuf::from("data/store"),
            labels: Vec::new(),
            network_threads: 0,
            raft_workers: 0,
            raft_mailbox_mib: (MAILBOX_BYTES >> 20) as u64,
            shutdown_secs: 30,
            report_interval_ms: 1_000,
            split: SplitConfig::default(),
            limits: StoreLimitsConfig::default(),
            engine: StoreEngineConfig::default(),
            raft: RaftOptions::default(),
            snapshot: SnapshotOptions::default(),
        }
    }
}

impl Default for SplitConfig {
    fn default() -> Self {
        Self {
            region_bytes: 96 << 20,
            region_keys: 960_000,
            check_interval_ms: 2_000,
            concurrent: 4,
        }
    }
}

impl Default for StoreLimitsConfig {
    fn default() -> Self {
        Self {
            connections: 4_096,
            streams_per_connection: 1_024,
            requests_per_stream: 4_096,
            requests: 65_536,
            write_bytes: 256 << 20,
            answer_bytes: 256 << 20,
            request_timeout_ms: 10_000,
            stale_read_ms: 10_000,
            inline_scan_pairs: 256,
            concurrent_scans: 4,
            concurrent_disk_reads: 8,
        }
    }
}

impl Default for StoreEngineConfig {
    fn default() -> Self {
        Self {
            block_cache_mib: 64,
            memtable_mib: 48,
            wal_mib: 64,
            background_jobs: 2,
            open_files: 2_048,
            reserve_mib: 1_024,
        }
    }
}

impl StoreConfig {
    /// Threads that serve the network, from the setting or from the number of cores.
    pub fn effective_network_threads(&self) -> usize {
        by_cores(self.network_threads)
    }

    /// Threads that step Raft groups, from the setting or from the number of cores.
    pub fn effective_raft_workers(&self) -> usize {
        by_cores(self.raft_workers)
    }

    /// Bytes that may wait for one Raft thread.
    pub(crate) fn mailbox_bytes(&self) -> usize {
        mib(self.raft_mailbox_mib)
    }

    /// The first bound that makes no sense, in words that say what to write instead.
    ///
    /// # Errors
    /// A setting that is zero where zero means "never", or out of its range.
    pub fn check(&self) -> Result<(), String> {
        RANGES.iter().try_for_each(|range| range.check(self))?;
        self.raft.validate().map_err(|reason| format!("raft: {reason}"))?;
        self.snapshot.validate().map_err(|reason| format!("snapshot: {reason}"))?;
        if self.placement.is_empty() {
            return Err("placement is empty; write HOST:PORT of at least one member".to_owned());
        }
        for address in &self.placement {
            // As clients take it: also with the scheme.
            let bare = address.trim().trim_start_matches("http://").trim_end_matches('/');
            listen::host_and_port(bare)
                .map_err(|reason| format!("placement: {address:?} cannot be used: {reason}"))?;
        }
        if let Some(label) = self.labels.iter().find(|label| split_label(label).is_none()) {
            return Err(format!("label {label:?} is not KEY=VALUE; write it as zone=a"));
        }
        Ok(())
    }

    /// The labels, taken apart.
    pub(crate) fn parsed_labels(&self) -> Vec<(String, String)> {
        self.labels.iter().filter_map(|label| split_label(label)).collect()
    }
}

impl SplitConfig {
    /// The bounds, for the core that plans.
    pub(crate) fn options(&self) -> SplitOptions {
        SplitOptions { max_bytes: self.region_bytes, max_keys: self.region_keys }
    }
}

impl StoreEngineConfig {
    /// The engine's own options.
    pub(crate) fn options(&self) -> RocksOptions {
        RocksOptions {
            block_cache_bytes: mib(self.block_cache_mib),
            memtable_bytes: mib(self.memtable_mib),
            wal_bytes: self.wal_mib << 20,
            background_jobs: i32::try_from(self.background_jobs).unwrap_or(i32::MAX),
            open_files: i32::try_from(self.open_files).unwrap_or(i32::MAX),
            ..RocksOptions::default()
        }
    }
}

fn mib(number: u64) -> usize {
    usize::try_from(number << 20).unwrap_or(usize::MAX)
}

fn split_label(label: &str) -> Option<(String, String)> {
    let (key, value) = label.split_once('=')?;
    (!key.is_empty() && !value.is_empty()).then(|| (key.to_owned(), value.to_owned()))
}

/// Those that this process may use. Counted once: that reads files.
pub(crate) static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

fn by_cores(setting: usize) -> usize {
    if setting > 0 { setting } else { (*CORES / 4).max(1) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn leaves(prefix: &str, value: &serde_json::Value, into: &mut Vec<String>) {
        match value.as_object() {
            Some(section) => {
                for (key, value) in section {
                    let path =
                        if prefix.is_empty() { key.clone() } else { format!("{prefix}.{key}") };
                    leaves(&path, value, into);
                }
            }
            None => into.push(prefix.to_owned()),
        }
    }

    #[test]
    fn every_setting_is_explained_and_no_other() {
        let mut settings = Vec::new();
        leaves("", &serde_json::to_value(StoreConfig::default()).unwrap(), &mut settings);
        let mut explained: Vec<&str> = HELP.iter().map(|(key, _)| *key).collect();
        settings.sort();
        explained.sort_unstable();
        assert_eq!(settings, explained);
    }

    #[test]
    fn a_bad_setting_is_named() {
        assert_eq!(StoreConfig::default().check(), Ok(()));
        let mut config = StoreConfig::default();
        config.split.concurrent = 0;
        assert!(config.check().unwrap_err().contains("split.concurrent"));
        let set: [fn(&mut StoreConfig); 6] = [
            |config| config.shutdown_secs = u64::MAX,
            |config| config.network_threads = 1_000_000,
            |config| config.raft_mailbox_mib = u64::MAX,
            |config| config.raft.tick_ms = u64::MAX,
            |config| config.raft.lease_ms = u64::MAX,
            |config| config.engine.block_cache_mib = u64::MAX,
        ];
        for set in set {
            let mut config = StoreConfig::default();
            set(&mut config);
            assert!(config.check().unwrap_err().contains("or less"));
        }
        let mut config = StoreConfig::default();
        config.limits.answer_bytes = 1 << 20;
        assert!(config.check().unwrap_err().contains("limits.answer_bytes"));
        let config = StoreConfig { labels: vec!["zone".to_owned()], ..StoreConfig::default() };
        assert!(config.check().unwrap_err().contains("zone=a"));
        let placement = |members: &[&str]| StoreConfig {
            placement: members.iter().map(|member| (*member).to_owned()).collect(),
            ..StoreConfig::default()
        };
        for bad in [&[][..], &["localhost"], &["a:1", "b"], &["::1:2379"], &["https://a:1"]] {
            assert!(placement(bad).check().unwrap_err().contains("write"), "{bad:?}");
        }
        let good = ["localhost:1", "[::1]:2", "127.0.0.1:3", "http://a.local:4/"];
        assert_eq!(placement(&good).check(), Ok(()));
    }
}
