//! Every setting of a store node, with its default.
//!
//! Each leaf is a number, a string, a boolean or a list of strings, so that a flag, an environment
//! variable or a TOML file can set it. [`HELP`] describes each setting.
//!
//! [`StoreConfig::default`] suits a small, shared machine. The program starts from
//! [`StoreConfig::for_memory`] instead.

mod dynamic;
mod help;
mod ranges;
mod sizing;

use std::path::PathBuf;
use std::sync::LazyLock;

use quorate_consensus::multi_raft::RaftOptions;
use quorate_consensus::shell::MAILBOX_BYTES;
use quorate_consensus::snapshot::SnapshotOptions;
use quorate_engine::RocksOptions;
use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_server::listen;
use quorate_server::security::TlsConfig;
use serde::{Deserialize, Serialize};

use crate::core::SplitOptions;

pub use dynamic::DYNAMIC;
pub use help::HELP;
pub use ranges::RANGES;
pub use sizing::{DERIVED, MIN_MEMORY_MIB};

/// The default of `log.slow_request_ms`. Like the other log settings, it is not a field of
/// [`StoreConfig`]; the configuration source that is passed to [`run_with`](crate::run_with)
/// provides it.
pub const DEFAULT_SLOW_REQUEST_MS: u64 = 500;
/// Minimum of `limits.answer_bytes`: fits the largest response, or four responses of 4 MiB, the
/// most that clients accept by default.
pub(crate) const MIN_RESPONSE_BYTES: u64 = MAX_FRAME_BYTES as u64;

/// Settings of a store node. Unknown keys are rejected.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreConfig {
    /// `HOST:PORT` to listen on for clients and other stores. Port 0: any free port.
    pub listen: String,
    /// `HOST:PORT` advertised to clients and other stores; empty: the listen address.
    pub advertise: String,
    /// `HOST:PORT` that serves `/health`, `/ready` and `/metrics`; empty: disabled.
    pub status_address: String,
    /// `HOST:PORT` of the placement members; one reachable member is enough.
    pub placement: Vec<String>,
    /// TLS certificates and client authentication requirements.
    pub tls: TlsConfig,
    /// The data directory; created if it is missing.
    pub data: PathBuf,
    /// Location labels of this store, as `KEY=VALUE`.
    pub labels: Vec<String>,
    /// Number of network threads. 0: a quarter of the cores, at least 1.
    pub network_threads: usize,
    /// Number of Raft worker threads. 0: a quarter of the cores, at least 1.
    pub raft_workers: usize,
    /// Queue limit of each Raft worker in MiB, for commands and for peer messages separately. Above
    /// it, writes are rejected as busy and other stores must resend their log entries.
    pub raft_mailbox_mib: u64,
    /// Timeout of a graceful shutdown, in seconds.
    pub shutdown_secs: u64,
    /// Milliseconds between reports to placement.
    pub report_interval_ms: u64,
    /// Region split settings.
    pub split: SplitConfig,
    /// Limits on client requests.
    pub limits: StoreLimitsConfig,
    /// Storage engine settings.
    pub engine: StoreEngineConfig,
    /// Raft settings. Must be equal on all stores of a cluster.
    pub raft: RaftOptions,
    /// Snapshot transfer settings.
    pub snapshot: SnapshotOptions,
}

/// Region split settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SplitConfig {
    /// A region larger than this many bytes is split.
    pub region_bytes: u64,
    /// A region with more keys than this is split.
    pub region_keys: u64,
    /// Milliseconds between checks for regions to split.
    pub check_interval_ms: u64,
    /// Maximum number of concurrent splits on this store.
    pub concurrent: usize,
}

/// Limits on client requests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreLimitsConfig {
    /// Maximum number of connections to the listen address; further ones are closed immediately.
    pub connections: usize,
    /// Maximum number of concurrent streams per connection.
    pub streams_per_connection: u32,
    /// Maximum number of in-flight requests per batched stream. At the limit, reading from it
    /// pauses.
    pub requests_per_stream: usize,
    /// Maximum number of in-flight requests on this store. At the limit, reading from streams
    /// pauses.
    pub requests: usize,
    /// Maximum bytes of in-flight writes. At the limit, reading from streams pauses.
    pub write_bytes: u64,
    /// Maximum bytes of large responses that clients have not read yet. At the limit, further large
    /// reads wait, and are eventually rejected as busy.
    pub answer_bytes: u64,
    /// Request timeout in milliseconds. A write that times out is reported as undetermined.
    pub request_timeout_ms: u64,
    /// Maximum staleness in milliseconds of a stale read that sets no bound itself.
    pub stale_read_ms: u64,
    /// A scan for more pairs than this runs outside the network thread.
    pub inline_scan_pairs: u32,
    /// Maximum number of concurrent scans outside the network thread.
    pub concurrent_scans: usize,
    /// Maximum number of concurrent point reads from disk outside the network thread.
    pub concurrent_disk_reads: usize,
}

/// Storage engine settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreEngineConfig {
    /// MiB of uncompressed blocks, indexes and filters kept in memory.
    pub block_cache_mib: u64,
    /// MiB of memtables, all column families together.
    pub memtable_mib: u64,
    /// MiB of write-ahead log at which memtables are flushed; bounds recovery time.
    pub wal_mib: u64,
    /// Number of flush and compaction threads.
    pub background_jobs: u32,
    /// Maximum number of open SST and blob files.
    pub open_files: u32,
    /// Disk space to keep free, in MiB, capped at a quarter of the disk. Below it, writes are
    /// rejected.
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
    /// Returns the number of network threads: the setting, or a default based on the number of
    /// cores.
    pub fn effective_network_threads(&self) -> usize {
        threads_or_default(self.network_threads)
    }

    /// Returns the number of Raft workers: the setting, or a default based on the number of cores.
    pub fn effective_raft_workers(&self) -> usize {
        threads_or_default(self.raft_workers)
    }

    /// Returns the queue limit of one Raft worker, in bytes.
    pub(crate) fn mailbox_bytes(&self) -> usize {
        mib(self.raft_mailbox_mib)
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Returns a message that names the first invalid setting and says how to correct it.
    pub fn check(&self) -> Result<(), String> {
        RANGES.iter().try_for_each(|range| range.check(self))?;
        self.raft.validate().map_err(|reason| format!("raft: {reason}"))?;
        self.snapshot.validate().map_err(|reason| format!("snapshot: {reason}"))?;
        if self.placement.is_empty() {
            return Err("placement is empty; write HOST:PORT of at least one member".to_owned());
        }
        for address in &self.placement {
            listen::host_and_port(without_scheme(address))
                .map_err(|reason| format!("placement: {address:?} cannot be used: {reason}"))?;
        }
        if let Some(label) = self.labels.iter().find(|label| split_label(label).is_none()) {
            return Err(format!("label {label:?} is not KEY=VALUE; write it as zone=a"));
        }
        Ok(())
    }

    /// Returns the labels as key-value pairs.
    pub(crate) fn parsed_labels(&self) -> Vec<(String, String)> {
        self.labels.iter().filter_map(|label| split_label(label)).collect()
    }
}

impl SplitConfig {
    /// Returns the thresholds for the split planner.
    pub(crate) fn options(&self) -> SplitOptions {
        SplitOptions { max_bytes: self.region_bytes, max_keys: self.region_keys }
    }
}

impl StoreEngineConfig {
    /// Converts the settings to RocksDB options.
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

/// Number of cores available to this process. Cached, because computing it reads files.
pub(crate) static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

fn threads_or_default(setting: usize) -> usize {
    if setting > 0 { setting } else { (*CORES / 4).max(1) }
}

/// Returns the `HOST:PORT` of a placement address that may be written as an `http://` URL.
pub(crate) fn without_scheme(address: &str) -> &str {
    address.trim().trim_start_matches("http://").trim_end_matches('/')
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn leaf_keys(prefix: &str, value: &serde_json::Value, into: &mut Vec<String>) {
        match value.as_object() {
            Some(section) => {
                for (key, value) in section {
                    let path =
                        if prefix.is_empty() { key.clone() } else { format!("{prefix}.{key}") };
                    leaf_keys(&path, value, into);
                }
            }
            None => into.push(prefix.to_owned()),
        }
    }

    #[test]
    fn descriptions_match_the_settings() {
        let mut settings = Vec::new();
        leaf_keys("", &serde_json::to_value(StoreConfig::default()).unwrap(), &mut settings);
        let mut described_keys: Vec<&str> = HELP.iter().map(|(key, _)| *key).collect();
        settings.sort();
        described_keys.sort_unstable();
        assert_eq!(settings, described_keys);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        assert_eq!(StoreConfig::default().check(), Ok(()));
        let mut config = StoreConfig::default();
        config.split.concurrent = 0;
        assert!(config.check().unwrap_err().contains("split.concurrent"));
        let changes: [fn(&mut StoreConfig); 6] = [
            |config| config.shutdown_secs = u64::MAX,
            |config| config.network_threads = 1_000_000,
            |config| config.raft_mailbox_mib = u64::MAX,
            |config| config.raft.tick_ms = u64::MAX,
            |config| config.raft.lease_ms = u64::MAX,
            |config| config.engine.block_cache_mib = u64::MAX,
        ];
        for change in changes {
            let mut config = StoreConfig::default();
            change(&mut config);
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
