//! Every setting of a store node, with its default.
//!
//! Each leaf is a number, a string, a boolean or a list of strings, so that a flag, an environment
//! variable or a TOML file can set it. [`HELP`] describes each setting.
//!
//! [`StoreConfig::default`] suits a small, shared machine. The program starts from
//! [`StoreConfig::for_memory`] instead.

mod sizing;

use std::path::PathBuf;

use quorate_consensus::options::RaftOptions;
use quorate_consensus::shell::MAILBOX_BYTES;
use quorate_consensus::snapshot::SnapshotOptions;
use quorate_engine::RocksOptions;
use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_server::listen;
use quorate_server::machine::Machine;
use quorate_server::security::TlsConfig;
use quorate_settings::ranges::{DAY_MS, MAX_THREADS, TEBIBYTE_MIB, UNLIMITED};
use quorate_settings::settings;

use crate::core::SplitOptions;

pub use sizing::{DERIVED, MIN_MEMORY_MIB};

/// The default of `log.slow_request_ms`. Like the other log settings, it is not a field of
/// [`StoreConfig`]; the configuration source that is passed to [`run`](crate::run())
/// provides it.
pub const DEFAULT_SLOW_REQUEST_MS: u64 = 500;
/// Minimum of `limits.answer_bytes`: fits the largest response, or four responses of 4 MiB, the
/// most that clients accept by default.
pub(crate) const MIN_RESPONSE_BYTES: u64 = MAX_FRAME_BYTES as u64;

settings! {
    /// Settings of a store node. Unknown keys are rejected.
    pub struct StoreConfig {
        /// HOST:PORT to listen on for clients and other stores
        // Port 0 picks a free port.
        listen: String = "127.0.0.1:20160".to_owned();
        /// HOST:PORT advertised to clients and other stores (empty: same as listen)
        advertise: String = String::new();
        /// HOST:PORT that serves /health, /ready and /metrics (empty: disabled)
        status_address: String = "127.0.0.1:20180".to_owned();
        /// HOST:PORT of the placement members
        // One reachable member is enough.
        placement: Vec<String> = vec!["127.0.0.1:2379".to_owned()];
        /// TLS certificates and client authentication requirements.
        tls: TlsConfig;
        /// data directory, created if it is missing
        data: PathBuf = PathBuf::from("data/store");
        /// location labels of this store, as KEY=VALUE
        labels: Vec<String> = Vec::new();
        /// number of network threads (0: based on the number of cores)
        network_threads: usize = 0, in 0..=MAX_THREADS;
        /// number of Raft workers (0: based on the number of cores)
        raft_workers: usize = 0, in 0..=MAX_THREADS;
        /// queue limit of each Raft worker in MiB, for commands and for messages; above it, writes
        /// are rejected as busy
        raft_mailbox_mib: u64 = (MAILBOX_BYTES >> 20) as u64, in 1..=TEBIBYTE_MIB;
        /// timeout of a graceful shutdown, in seconds
        shutdown_secs: u64 = 30, in 1..=3_600;
        /// milliseconds between reports to placement; keep it below 2000, or placement misses load
        /// and considers the store silent
        report_interval_ms: u64 = 1_000, in 10..=60_000;
        /// Region split settings.
        split: SplitConfig;
        /// Limits on client requests.
        limits: StoreLimitsConfig;
        /// Storage engine settings.
        engine: StoreEngineConfig;
        /// Raft settings. Must be equal on all stores of a cluster.
        raft: RaftOptions;
        /// Snapshot transfer settings.
        snapshot: SnapshotOptions;
    }
}

settings! {
    /// Region split settings.
    pub struct SplitConfig in split {
        /// size in bytes above which a region is split
        // Smaller regions multiply until their Raft groups exhaust the memory.
        region_bytes: u64 = 96 << 20, in (4 << 10)..=UNLIMITED;
        /// number of keys above which a region is split
        region_keys: u64 = 960_000, in 10..=UNLIMITED;
        /// milliseconds between checks for regions to measure or split
        check_interval_ms: u64 = 2_000, in 10..=DAY_MS;
        /// maximum number of concurrent splits
        concurrent: usize = 4, in 1..=UNLIMITED;
    }
}

settings! {
    /// Limits on client requests.
    pub struct StoreLimitsConfig in limits {
        /// maximum number of connections to the listen address
        // Further ones are closed immediately.
        connections: usize = 4_096, in 1..=UNLIMITED;
        /// maximum number of concurrent streams per connection
        streams_per_connection: u32 = 1_024, in 1..=u32::MAX as u64;
        /// maximum number of in-flight requests per batched stream
        // At the limit, reading from it pauses.
        requests_per_stream: usize = 4_096, in 1..=UNLIMITED;
        /// maximum number of in-flight requests from all clients
        // At the limit, reading from streams pauses.
        requests: usize = 65_536, in 1..=UNLIMITED;
        /// maximum bytes of in-flight writes
        // At the limit, reading from streams pauses.
        write_bytes: u64 = 256 << 20, in (64 << 10)..=UNLIMITED;
        /// maximum bytes of large responses that clients have not read yet
        // At the limit, further large reads wait, and are eventually rejected as busy.
        answer_bytes: u64 = 256 << 20, in MIN_RESPONSE_BYTES..=UNLIMITED;
        /// timeout of a client request, in milliseconds
        // A write that times out is reported as undetermined.
        request_timeout_ms: u64 = 10_000, in 100..=DAY_MS;
        /// maximum staleness in milliseconds of a stale read that sets no bound itself
        stale_read_ms: u64 = 10_000, in 0..=UNLIMITED;
        /// maximum number of key-value pairs that a scan may request and still run on the network
        /// thread
        inline_scan_pairs: u32 = 256, in 0..=u32::MAX as u64;
        /// maximum number of concurrent scans outside the network thread
        concurrent_scans: usize = 4, in 1..=MAX_THREADS;
        /// maximum number of concurrent point reads from disk outside the network thread; fewer run
        /// while they would delay fsyncs
        concurrent_disk_reads: usize = 8, in 1..=MAX_THREADS;
    }
}

settings! {
    /// Storage engine settings.
    pub struct StoreEngineConfig in engine {
        /// block cache size in MiB; the row cache for small values takes up to 50% in addition
        block_cache_mib: u64 = 64, in 1..=TEBIBYTE_MIB;
        /// total memtable size in MiB
        memtable_mib: u64 = 48, in 1..=TEBIBYTE_MIB;
        /// MiB of write-ahead log at which memtables are flushed
        // This bounds the recovery time.
        wal_mib: u64 = 64, in 0..=TEBIBYTE_MIB;
        /// number of flush and compaction threads
        background_jobs: u32 = 2, in 0..=MAX_THREADS;
        /// maximum number of open SST and blob files
        open_files: u32 = 2_048, in 0..=u32::MAX as u64;
        /// disk space to keep free in MiB, capped at a quarter of the disk; with less free space,
        /// writes that store a value are rejected
        reserve_mib: u64 = 1_024, in 0..=TEBIBYTE_MIB;
    }
}

/// The settings that can be changed while a store runs. `shell::admin::settings` applies them.
pub const DYNAMIC: &[&str] = &[
    "engine.block_cache_mib",
    "limits.inline_scan_pairs",
    "limits.request_timeout_ms",
    "limits.requests_per_stream",
    "limits.stale_read_ms",
    "snapshot.receive_mib_per_sec",
    "snapshot.receiving",
    "snapshot.send_mib_per_sec",
    "snapshot.sending",
    "split.check_interval_ms",
    "split.concurrent",
    "split.region_bytes",
    "split.region_keys",
];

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

fn threads_or_default(setting: usize) -> usize {
    if setting > 0 { setting } else { (Machine::current().cores as usize / 4).max(1) }
}

/// Returns how many tasks of each background kind may run at once: GC, the removal of expired keys,
/// reads of change feeds, and rounds of watches.
pub(crate) fn background_tasks() -> usize {
    Machine::current().scale().max(4) as usize
}

/// Returns the `HOST:PORT` of a placement address that may be written as an `http://` URL.
pub(crate) fn without_scheme(address: &str) -> &str {
    address.trim().trim_start_matches("http://").trim_end_matches('/')
}

#[cfg(test)]
mod tests {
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
