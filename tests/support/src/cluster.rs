//! A test cluster of placement and store processes, with cluster-wide queries.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::placement::RegionInfo;
use quorate_client::{Client, ClientOptions, PlacementClient, PlacementOptions};
use quorate_proto::wire::placement::{SplitRegionRequest, StatusResponse};
use quorate_proto::{RegionId, StoreId};
use tempfile::TempDir;

use super::permit::ClusterPermit;
use super::prefixes::{key_prefixes, split_keys};
use super::{ClusterShape, CommandOutput, TestProcess, eventually, program, until};

/// Timeout for a cluster to become healthy; enough on two busy CPUs.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of one client operation, including retries.
const DEADLINE: Duration = Duration::from_secs(10);
/// Number of log lines printed per process when a test fails.
const SHOWN_LINES: usize = 25;

/// A cluster of processes. Its directory is removed on drop unless `QUORATE_KEEP=1`.
pub struct Cluster {
    /// The placement members, in order of their ids, which start at 1.
    pub placements: Vec<TestProcess>,
    /// The stores; their ids are in [`Cluster::store_ids`].
    pub stores: Vec<TestProcess>,
    home: Option<TempDir>,
    _permit: ClusterPermit,
}

impl Cluster {
    /// Starts a cluster and waits until it is healthy.
    ///
    /// # Panics
    /// If it is not healthy within a minute.
    pub async fn start(shape: ClusterShape) -> Cluster {
        Cluster::start_program(shape, &program()).await
    }

    /// Like [`Cluster::start`], with another binary for all processes.
    pub async fn start_program(shape: ClusterShape, program: &Path) -> Cluster {
        Cluster::start_with(shape, |node| node.program = program.to_owned()).await
    }

    /// Like [`Cluster::start`], but first lets `prepare` change each process, including its address.
    pub async fn start_with(shape: ClusterShape, prepare: impl FnMut(&mut TestProcess)) -> Cluster {
        let mut cluster = Cluster::spawn(shape, prepare).await;
        cluster.wait_healthy().await;
        cluster
    }

    /// Like [`Cluster::start_with`], without waiting for the processes.
    pub async fn spawn(shape: ClusterShape, prepare: impl FnMut(&mut TestProcess)) -> Cluster {
        let permit =
            tokio::task::spawn_blocking(ClusterPermit::take).await.expect("a cluster permit");
        let home = tempfile::Builder::new().prefix("quorate-").tempdir().expect("a temp directory");
        let (placements, stores) = shape.processes(home.path(), prepare);
        let mut cluster = Cluster { placements, stores, home: Some(home), _permit: permit };
        for node in cluster.placements.iter_mut().chain(&mut cluster.stores) {
            node.start();
        }
        cluster
    }

    /// Starts another store and appends it to [`Cluster::stores`].
    ///
    /// # Panics
    /// If it is not ready within a minute.
    pub fn join_store(&mut self, flags: &[&str]) -> StoreId {
        let mut all = vec![format!("--placement={}", self.placement_addresses().join(","))];
        all.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let mut node = TestProcess::new(self.home(), "store", self.stores.len() + 1, all);
        node.start();
        node.wait_ready(HEALTH_TIMEOUT);
        self.stores.push(node);
        self.store_ids()[self.stores.len() - 1]
    }

    /// Starts an etcd gateway, and waits until it serves or needs an operator.
    ///
    /// # Panics
    /// If that takes longer than a minute.
    pub fn start_gateway(&self, number: usize, flags: &[&str]) -> TestProcess {
        let mut all = vec![format!("--placement={}", self.placement_addresses().join(","))];
        all.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let mut gateway = TestProcess::gateway(self.home(), number, all);
        gateway.start();
        gateway.wait_ready(HEALTH_TIMEOUT);
        gateway
    }

    /// Returns the directory that holds the data, the logs and the test's own files.
    pub fn home(&self) -> &Path {
        self.home.as_ref().expect("the directory lives as long as the cluster").path()
    }

    /// Addresses of the placement members.
    pub fn placement_addresses(&self) -> Vec<String> {
        self.placements.iter().map(|node| node.address.clone()).collect()
    }

    /// Connects a new client, with an empty region cache.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn client(&self) -> Client {
        let options = ClientOptions { deadline: DEADLINE, ..ClientOptions::default() };
        let client = Client::connect(&self.placement_addresses(), options).await;
        client.unwrap_or_else(|error| panic!("cannot connect a client: {error}"))
    }

    /// Connects a new placement client.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn placement(&self) -> PlacementClient {
        let options = PlacementOptions { deadline: DEADLINE, ..PlacementOptions::default() };
        let client = PlacementClient::connect(&self.placement_addresses(), options).await;
        client.unwrap_or_else(|error| panic!("cannot connect to placement: {error}"))
    }

    /// Runs a CLI command against this cluster and waits for it to exit.
    #[track_caller]
    pub fn quorate(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = program::command(self.home());
        command.env("QUORATE_PLACEMENT", self.placement_addresses().join(","));
        program::run_to_exit(command.args(arguments), arguments)
    }

    /// Waits until every process is ready, every store reports, and every region has its replicas
    /// and a leader.
    ///
    /// # Panics
    /// If that takes longer than a minute.
    pub async fn wait_healthy(&mut self) -> StatusResponse {
        for node in self.placements.iter_mut().chain(&mut self.stores) {
            node.wait_ready(HEALTH_TIMEOUT);
        }
        let placement = self.placement().await;
        let wanted = self.stores.len();
        eventually("the cluster is healthy", HEALTH_TIMEOUT, || async {
            let status = placement.status().await.map_err(|error| error.to_string())?;
            let up = status.stores.iter().filter(|store| store.state == "Up").count();
            let is_healthy = up == wanted
                && status.bootstrapped
                && status.leaderless == 0
                && status.reported_stores == status.reporting_stores
                && status.under_replicated == 0
                && status.members.iter().all(|member| member.healthy);
            if is_healthy { Ok(status) } else { Err(format!("{status:?}")) }
        })
        .await
    }

    /// Returns the id of each store, in the order of [`Cluster::stores`].
    ///
    /// # Panics
    /// If a store does not respond.
    pub fn store_ids(&self) -> Vec<StoreId> {
        let id = |node: &TestProcess| {
            let page = until(&node.name, HEALTH_TIMEOUT, || {
                node.health().map_err(|error| error.to_string())
            });
            StoreId(page["id"].as_u64().unwrap_or_else(|| panic!("{}: {page}", node.name)))
        };
        self.stores.iter().map(id).collect()
    }

    /// Returns the index of the placement leader in [`Cluster::placements`].
    ///
    /// # Panics
    /// If there is no leader within 20 s.
    pub async fn placement_leader(&self) -> usize {
        eventually("a placement member leads", Duration::from_secs(20), || async {
            let leads = |node: &TestProcess| {
                node.health().is_ok_and(|page| page["role"] == "leader" && page["lease"] == true)
            };
            self.placements.iter().position(leads).ok_or_else(|| "no leader".to_owned())
        })
        .await
    }

    /// Makes the member at `index` the placement leader. A single transfer is not enough: it fails
    /// while the target catches up, and another member may win the election.
    ///
    /// # Panics
    /// If that takes longer than a minute.
    pub async fn make_placement_leader(&self, index: usize) {
        let placement = self.placement().await;
        eventually("the chosen member leads", HEALTH_TIMEOUT, || async {
            if self.placement_leader().await == index {
                return Ok(());
            }
            Err(format!("{:?}", placement.transfer_placement_leader(index as u64 + 1).await))
        })
        .await;
    }

    /// Splits regions at `keys` and waits for the splits to finish.
    ///
    /// # Panics
    /// If placement refuses, or it takes longer than the client's deadline allows.
    pub async fn split(&self, placement: &PlacementClient, keys: Vec<Bytes>) {
        let count = keys.len();
        let response = placement.split_region(SplitRegionRequest { keys, region_id: 0 }).await;
        response.unwrap_or_else(|error| panic!("the split at {count} keys failed: {error}"));
    }

    /// Creates one region per prefix in [`key_prefixes`] and spreads the leaders round-robin over
    /// the stores until each has at least half of an even share. Returns the leader's store for
    /// each prefix.
    ///
    /// # Panics
    /// If that takes longer than a minute.
    pub async fn split_and_spread_leaders(&mut self) -> BTreeMap<u8, StoreId> {
        let placement = self.placement().await;
        self.split(&placement, split_keys()).await;
        self.wait_healthy().await;
        let ids = self.store_ids();
        let min_leaders = key_prefixes().count() / ids.len() / 2;
        eventually("every store leads some regions", HEALTH_TIMEOUT, || async {
            let leaders = leaders(&placement).await?;
            let led = |id| leaders.values().filter(|leader| **leader == id).count();
            if ids.iter().all(|id| led(*id) >= min_leaders) {
                return Ok(leaders);
            }
            for (number, letter) in key_prefixes().enumerate() {
                let wanted = ids[number % ids.len()];
                if leaders.get(&letter) != Some(&wanted) {
                    let region = region_of(&placement, letter).await?;
                    // Rejected while another operator is running; the next poll retries.
                    let _ = placement.transfer_leader(region, wanted).await;
                }
            }
            Err(format!("{leaders:?}"))
        })
        .await
    }
}

/// Returns the leader's store for each key prefix, according to placement.
///
/// # Errors
/// If placement does not respond or a region has no leader.
pub(super) async fn leaders(placement: &PlacementClient) -> Result<BTreeMap<u8, StoreId>, String> {
    let mut leaders = BTreeMap::new();
    for letter in key_prefixes() {
        let info = region(placement, letter).await?;
        let leader = info.leader.ok_or_else(|| format!("{} has no leader", info.region.id))?;
        leaders.insert(letter, leader.store);
    }
    Ok(leaders)
}

async fn region(placement: &PlacementClient, letter: u8) -> Result<RegionInfo, String> {
    let info = placement.get_region(Bytes::copy_from_slice(&[letter])).await;
    info.map_err(|error| error.to_string())
}

async fn region_of(placement: &PlacementClient, letter: u8) -> Result<RegionId, String> {
    region(placement, letter).await.map(|info| info.region.id)
}

impl Cluster {
    /// Waits until the region of each key prefix has a leader, and returns their stores.
    ///
    /// # Panics
    /// If that takes longer than a minute.
    pub async fn leaders(&self) -> BTreeMap<u8, StoreId> {
        let placement = self.placement().await;
        eventually("every region has a leader", HEALTH_TIMEOUT, || leaders(&placement)).await
    }

    /// Checks that the regions cover the key space without a gap or an overlap, and returns them.
    ///
    /// # Panics
    /// If they do not.
    pub async fn covering_regions(&self) -> Vec<RegionInfo> {
        self.try_covering_regions().await.unwrap_or_else(|gap| panic!("{gap}"))
    }

    /// Like [`Self::covering_regions`], for polling while regions split by themselves.
    ///
    /// # Errors
    /// If there is a gap. A split leaves one until all its parts have reported to placement.
    ///
    /// # Panics
    /// If regions overlap.
    pub async fn try_covering_regions(&self) -> Result<Vec<RegionInfo>, String> {
        let placement = self.placement().await;
        let regions = placement.scan_regions(Bytes::new(), Bytes::new(), 100_000).await;
        let regions = regions.unwrap_or_else(|error| panic!("cannot scan the regions: {error}"));
        let mut end = Bytes::new();
        for (number, info) in regions.iter().enumerate() {
            let (id, range) = (info.region.id, &info.region.range);
            assert!(number == 0 || !end.is_empty(), "a region follows the unbounded last region");
            assert!(range.start >= end, "{id} starts at {:?}, before {end:?}", range.start);
            if range.start > end {
                return Err(format!("no region holds the keys from {end:?} to {:?}", range.start));
            }
            end = range.end.clone();
        }
        if regions.is_empty() || !end.is_empty() {
            return Err(format!("no region holds the keys from {end:?} on"));
        }
        Ok(regions)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let keep = std::env::var_os("QUORATE_KEEP").is_some_and(|keep| !keep.is_empty());
        if std::thread::panicking() || keep {
            for node in self.placements.iter().chain(&self.stores) {
                let log = node.log_text();
                let lines: Vec<&str> = log.lines().collect();
                let first_shown = lines.len().saturating_sub(SHOWN_LINES);
                eprintln!(
                    "--- end of the log of {}\n{}",
                    node.name,
                    lines[first_shown..].join("\n")
                );
            }
        }
        self.placements.clear();
        self.stores.clear();
        if keep && let Some(home) = self.home.take() {
            eprintln!("--- kept {}", home.keep().display());
        }
    }
}
