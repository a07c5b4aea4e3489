//! The contents of the store's `/health`, `/ready` and `/metrics` pages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use futures::future::BoxFuture;
use parking_lot::RwLock;
use quorate_engine::Engine;
use quorate_proto::key;
use quorate_proto::keys::TypedKey;
use quorate_proto::text::plural;
use quorate_server::build_info;
use quorate_server::metrics::Exposition;
use quorate_server::status::StatusPages;
use serde_json::{Value, json};

use super::readiness::Readiness;
use crate::core::{LocalRegion, RegionDirectory};
use crate::shell::process::metrics::StoreMetrics;
use crate::shell::service::RequestHandler;

/// The lifecycle phase of a store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StorePhase {
    /// Opening the data directory and connecting to placement.
    Starting,
    /// Waiting for the cluster to reach the floor. Holds the user-visible reason.
    BelowFloor(String),
    /// Joined, but the cluster needs more stores before it bootstraps.
    Waiting {
        /// Number of stores that have yet to join.
        missing_stores: u32,
    },
    /// Serving requests.
    Serving,
    /// Transferring leadership away and completing in-flight requests.
    Stopping,
}

impl StorePhase {
    const fn name(&self) -> &'static str {
        match self {
            StorePhase::Starting => "starting",
            StorePhase::BelowFloor(_) | StorePhase::Waiting { .. } => "waiting",
            StorePhase::Serving => "serving",
            StorePhase::Stopping => "stopping",
        }
    }
}

/// Writes the counters of the Raft node.
pub(crate) type RaftCounters = Box<dyn Fn(&mut Exposition) + Send + Sync>;

/// The components that exist only once the store is serving.
pub(crate) struct RunningComponents {
    pub(crate) handler: Arc<RequestHandler>,
    pub(crate) raft: RaftCounters,
    pub(crate) connections: Arc<AtomicUsize>,
    pub(crate) readiness: Arc<Readiness>,
}

/// The data sources of the status pages.
pub(crate) struct StorePages {
    pub(crate) address: String,
    pub(crate) started: Instant,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) metrics: Arc<StoreMetrics>,
    /// Whether the store belongs to a node that has no cluster yet.
    pub(crate) awaits_cluster: Arc<AtomicBool>,
    state: RwLock<StatusState>,
}

struct StatusState {
    phase: StorePhase,
    cluster_id: u64,
    store_id: u64,
    running: Option<RunningComponents>,
}

impl StorePages {
    /// Creates the pages in the `Starting` phase.
    pub(crate) fn new(
        address: String,
        engine: Arc<dyn Engine>,
        metrics: Arc<StoreMetrics>,
    ) -> Arc<Self> {
        let (phase, running) = (StorePhase::Starting, None);
        let state = RwLock::new(StatusState { phase, cluster_id: 0, store_id: 0, running });
        let (started, awaits_cluster) = (Instant::now(), Arc::default());
        Arc::new(Self { address, started, engine, metrics, awaits_cluster, state })
    }

    /// Records the store's new phase.
    pub(crate) fn set_phase(&self, phase: StorePhase) {
        tracing::debug!(phase = phase.name(), "store phase changed");
        self.state.write().phase = phase;
    }

    /// Records the cluster id and store id, once they are known.
    pub(crate) fn set_identity(&self, cluster_id: u64, store_id: u64) {
        let mut state = self.state.write();
        (state.cluster_id, state.store_id) = (cluster_id, store_id);
    }

    /// Enters the `Serving` phase.
    pub(crate) fn set_running(&self, running: RunningComponents) {
        let mut state = self.state.write();
        (state.phase, state.running) = (StorePhase::Serving, Some(running));
    }
}

impl StatusPages for StorePages {
    fn health(&self, with_regions: bool) -> Value {
        let state = self.state.read();
        let directory = state.running.as_ref().map(|running| running.handler.directory());
        let all = directory.map(|directory| directory.all()).unwrap_or_default();
        let leaders = all.iter().filter(|local| local.view().is_leader());
        let mut page = json!({
            "role": "store",
            "id": state.store_id,
            "cluster_id": state.cluster_id,
            "address": self.address,
            "version": build_info::VERSION,
            "commit": build_info::commit(),
            "state": state.phase.name(),
            "uptime_seconds": self.started.elapsed().as_secs(),
            "regions": all.len(),
            "leaders": leaders.count(),
            "asleep": all.iter().filter(|local| local.view().is_quiescent()).count(),
            "operations": self.metrics.operations(),
        });
        if let StorePhase::Waiting { missing_stores } = state.phase {
            page["missing_stores"] = json!(missing_stores);
        }
        if with_regions {
            page["region_list"] = all.iter().map(|local| region(local)).collect();
        }
        page
    }

    fn ready(&self) -> Result<(), String> {
        let state = self.state.read();
        match state.phase {
            StorePhase::Serving => Ok(()),
            StorePhase::BelowFloor(ref reason) => Err(reason.clone()),
            StorePhase::Starting if self.awaits_cluster.load(Ordering::Relaxed) => {
                Err("waiting for `quorate init`, or for an existing cluster at --join".to_owned())
            }
            StorePhase::Starting => {
                Err("starting: waiting for a response from placement".to_owned())
            }
            StorePhase::Waiting { missing_stores } => {
                Err(format!("the cluster waits for {}", plural(missing_stores, "more store")))
            }
            StorePhase::Stopping => Err("stopping".to_owned()),
        }
    }

    fn ready_in_cluster(&self) -> BoxFuture<'_, Result<(), String>> {
        let readiness = self.state.read().running.as_ref().map(|it| Arc::clone(&it.readiness));
        Box::pin(async move { readiness.ok_or("starting")?.check().await })
    }

    fn metrics(&self, page: &mut Exposition) {
        self.metrics.write(page);
        let state = self.state.read();
        if let Some(running) = &state.running {
            write_running(page, running);
            (running.raft)(page);
        }
        drop(state);
        write_engine(page, self.engine.as_ref());
        let (help, uptime) =
            ("Seconds since the process started.", self.started.elapsed().as_secs());
        page.gauge("process_uptime_seconds", help, uptime);
    }
}

fn region(local: &LocalRegion) -> Value {
    let view = local.view();
    let (state, reading) = (local.state(), local.size().read());
    let mut description = json!({
        "id": local.id().0,
        "peer": local.peer().0,
        "leader": view.leader().map(|peer| peer.0),
        "is_leader": view.is_leader(),
        "term": view.term().0,
        "commit_index": view.committed().0,
        "applied_index": view.applied().0,
        "asleep": view.is_quiescent(),
        "approximate_bytes": reading.size.bytes,
        "approximate_keys": reading.size.keys,
        "is_measured": reading.scan.is_some(),
    });
    if let Some(region) = state.region() {
        description["start"] = json!(key::display(&region.range.start));
        description["end"] = json!(key::display(&region.range.end));
        description["decoded_start"] = decoded(&region.range.start);
        description["decoded_end"] = decoded(&region.range.end);
        description["conf_ver"] = json!(region.epoch.conf_ver);
        description["version"] = json!(region.epoch.version);
        let peers = region.peers.iter().map(|peer| {
            json!({ "id": peer.id.0, "store": peer.store.0, "role": format!("{:?}", peer.role) })
        });
        description["peers"] = peers.collect();
    }
    if let Some((_, merging)) = local.merging() {
        description["merging_into"] = json!(merging.target.0);
    }
    description
}

/// Describes a region's bound as `quorate region list` does, with a keyspace by its id.
fn decoded(bound: &[u8]) -> Value {
    let TypedKey { kind, key } = TypedKey::from_bound(bound);
    let keyspace = kind.keyspace().map(|id| id.to_string());
    let typed = json!({ "kind": kind.keyword(), "keyspace": keyspace, "key": key::display(&key) });
    if bound.is_empty() { Value::Null } else { typed }
}

fn write_running(page: &mut Exposition, running: &RunningComponents) {
    let expired =
        running.handler.directory().expired_keys.load(std::sync::atomic::Ordering::Relaxed);
    let help = "Keys removed from local replicas because their TTL expired.";
    page.counter("quorate_store_expired_keys_total", help, expired);
    let (regions, leaders, quiescent) = count_regions(running.handler.directory());
    let budget = running.handler.budget();
    budget.writes.write_metrics(page);
    let connections = running.connections.load(Ordering::Relaxed);
    let all = running.handler.directory().all();
    let merging = all.iter().filter(|local| local.merging().is_some()).count();
    let feeds = &running.handler.feeds;
    let help = "Locks and commits that change feeds have read to start or to fail over.";
    page.counter("quorate_store_change_feed_scanned_records_total", help, feeds.scanned_records());
    let gauges: [(&str, &str, u64); 10] = [
        ("quorate_store_regions", "Regions with data on this store.", regions),
        ("quorate_store_leaders", "Regions that this store leads.", leaders),
        ("quorate_store_regions_asleep", "Regions whose Raft group is quiescent.", quiescent),
        ("quorate_store_regions_merging", "Source regions frozen for a merge.", merging as u64),
        ("quorate_store_connections", "Open connections.", connections as u64),
        ("quorate_store_requests_waiting", "In-flight requests.", budget.requests() as u64),
        ("quorate_store_write_bytes_waiting", "Bytes of in-flight writes.", budget.bytes()),
        (
            "quorate_store_answer_bytes_waiting",
            "Bytes of large responses that clients have not read yet.",
            budget.response_bytes(),
        ),
        (
            "quorate_store_change_feeds",
            "Change feeds that have read from this store recently.",
            feeds.count() as u64,
        ),
        (
            "quorate_store_change_feed_index_bytes",
            "Memory used by the indexes of change feeds.",
            feeds.index_bytes() as u64,
        ),
    ];
    for (name, help, value) in gauges {
        page.gauge(name, help, value);
    }
}

/// Returns the numbers of regions, leaders and quiescent regions.
pub(crate) fn count_regions(directory: &RegionDirectory) -> (u64, u64, u64) {
    directory.all().iter().fold((0, 0, 0), |(regions, leaders, quiescent), local| {
        let view = local.view();
        let (leads, is_quiescent) = (u64::from(view.is_leader()), u64::from(view.is_quiescent()));
        (regions + 1, leaders + leads, quiescent + is_quiescent)
    })
}

fn write_engine(page: &mut Exposition, engine: &dyn Engine) {
    let stats = engine.stats();
    page.counter("quorate_engine_syncs_total", "Fsyncs of the write-ahead log.", stats.syncs);
    page.counter("quorate_engine_batches_total", "Write batches written.", stats.batches);
    page.counter(
        "quorate_engine_written_bytes_total",
        "Bytes of keys and values written.",
        stats.written_bytes,
    );
    page.gauge("quorate_engine_memtable_bytes", "Memory used by memtables.", stats.memtable_bytes);
    page.gauge(
        "quorate_engine_block_cache_bytes",
        "Memory used by the block cache.",
        stats.block_cache_bytes,
    );
    page.gauge(
        "quorate_engine_table_reader_bytes",
        "Memory used by indexes and filters outside the block cache.",
        stats.table_reader_bytes,
    );
    page.gauge("quorate_engine_sst_bytes", "Size of live SST files.", stats.sst_bytes);
    page.gauge("quorate_engine_blob_bytes", "Size of live blob files.", stats.blob_bytes);
    page.gauge(
        "quorate_engine_blob_garbage_bytes",
        "Overwritten and deleted values in blob files.",
        stats.blob_garbage_bytes,
    );
    page.gauge("quorate_engine_wal_bytes", "Size of write-ahead log files.", stats.wal_bytes);
    page.gauge(
        "quorate_engine_pending_compaction_bytes",
        "Bytes that compaction still has to rewrite.",
        stats.pending_compaction_bytes,
    );
    let debt = engine.write_debt();
    let help = "Level-0 files of the column family that is closest to a write stall.";
    page.gauge("quorate_engine_level0_files", help, debt.level0_files.current);
    let help = "Memtables awaiting a flush, in the column family closest to a write stall.";
    page.gauge("quorate_engine_immutable_memtables", help, debt.immutable_memtables.current);
    page.gauge("quorate_engine_snapshots", "Open engine snapshots.", stats.snapshots);
}
