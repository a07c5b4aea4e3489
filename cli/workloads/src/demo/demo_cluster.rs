//! A demo's temporary cluster. Its processes stop when the demo exits for any reason. The user's
//! own cluster, its ports and the record of the last cluster used are not touched.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::placement::RegionInfo;
use quorate_client::{Client, ClientOptions, Isolation, PlacementClient, PlacementOptions};
use quorate_commands::cluster::description::ProcessRole;
use quorate_commands::cluster::local::LocalCluster;
use quorate_commands::cluster::shutdown;
use quorate_commands::cluster::spawn::Attachment;
use quorate_commands::cluster::{TemporaryNode, plan_temporary};
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::health::settling::{Settlement, SettlementWatcher};
use quorate_commands::kv::KvKind;
use quorate_commands::kv::import::{self, ImportOptions};
use quorate_commands::output;
use quorate_commands::screen::{self, Screen};
use quorate_proto::keys::KeyKind;
use quorate_proto::wire::placement::{SplitRegionRequest, StatusResponse};
use quorate_proto::{StoreId, store_state};

use super::records::Records;
use super::spread::{Spread, data_regions};
use super::{DemoArgs, settings};
use crate::load::{CheckedLoad, Keys, LoadOptions, PAUSE, WritePace};

/// Interval for polling a condition.
const POLL: Duration = Duration::from_millis(200);
/// Deadline for one call of the demo's own clients.
const DEADLINE: Duration = Duration::from_secs(20);
/// Number of reader tasks in the load.
const READERS: u64 = 4;
/// The memory budget of a node, which shares the machine with several others.
pub(super) const NODE_MEMORY: &str = "--memory-mib=512";

/// The size and settings of a demo's cluster.
pub(super) struct ClusterShape {
    /// Number of placement members.
    pub(super) placements: u16,
    /// Number of stores.
    pub(super) stores: u16,
    /// Settings of every store, as TOML.
    pub(super) store_settings: &'static str,
}

/// A running demo cluster with its clients, records and display.
pub(super) struct DemoCluster<P = Processes> {
    /// The progress display.
    pub(super) screen: Screen,
    /// The processes. Declared before the directory, so that they stop before it is removed.
    pub(super) local: P,
    /// A placement client.
    pub(super) placement: PlacementClient,
    /// The records to load.
    pub(super) records: Records,
    /// The time by which the demo must finish.
    pub(super) deadline: Instant,
    /// A key-value client.
    pub(super) client: Client,
    /// The kind of the records' and the load's keys.
    pub(super) kind: KvKind,
    dir: DemoDir,
}

/// A temporary directory that is removed on drop, unless it is to be kept.
struct DemoDir {
    path: PathBuf,
    keep: bool,
}

impl DemoDir {
    fn new(name: &str, keep: bool) -> CliResult<Self> {
        let path = std::env::temp_dir().join(format!("quorate-demo-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&path).map_err(|error| {
            CliFailure::error(format!(
                "cannot create {}: {error}; choose another directory with TMPDIR",
                path.display()
            ))
        })?;
        Ok(Self { path, keep })
    }

    /// Sets the TOML settings of the stores that start from now on.
    fn configure_stores(&self, toml: &str) -> CliResult {
        let file = self.path.join("store.toml");
        std::fs::write(&file, toml)
            .map_err(|error| CliFailure::error(format!("cannot write {}: {error}", file.display())))
    }
}

impl Drop for DemoDir {
    fn drop(&mut self) {
        if self.keep {
            output::note(&format!("kept: {}", self.path.display()));
        } else if let Err(error) = std::fs::remove_dir_all(&self.path) {
            output::note(&format!("{} cannot be removed: {error}", self.path.display()));
        }
    }
}

/// The demo's processes, all of which are killed on drop.
pub(super) struct Processes(LocalCluster);

impl Deref for Processes {
    type Target = LocalCluster;
    fn deref(&self) -> &LocalCluster {
        &self.0
    }
}

impl DerefMut for Processes {
    fn deref_mut(&mut self) -> &mut LocalCluster {
        &mut self.0
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        let members: Vec<_> = self.cluster().members.iter().collect();
        // Any process that survives the kill ends when the demo's own process exits.
        match shutdown::kill(&members) {
            Ok(left) if left.is_empty() => {}
            Ok(left) => output::note(&format!("still running: {}", left.join(", "))),
            Err(failure) => output::note(&failure.message),
        }
    }
}

impl DemoCluster {
    /// Prepares the records, starts the cluster, and waits until it is healthy.
    ///
    /// # Errors
    /// There are too few records, or the cluster does not start.
    pub(super) async fn start(
        name: &str,
        common: &DemoArgs,
        shape: &ClusterShape,
    ) -> CliResult<Self> {
        let deadline = Instant::now() + Duration::from_secs(common.limit);
        let screen = Screen::new();
        let dir = DemoDir::new(name, common.keep)?;
        let records = Records::create(common.records.as_deref(), &dir.path, common.count)?;
        screen.println(&format!(
            "{} records; starting {} and {} in {}",
            records.keys.len(),
            output::plural(u64::from(shape.placements), "placement member"),
            output::plural(u64::from(shape.stores), "store"),
            dir.path.display(),
        ));
        dir.configure_stores(shape.store_settings)?;
        let (cluster, ports_lock) = plan_temporary(shape.placements, shape.stores).await?;
        cluster.save(&dir.path)?;
        let mut local = Processes(LocalCluster::open(&dir.path, Attachment::ThisProcess)?);
        local.start_missing(deadline).await?;
        local.wait_ready(|_| true, deadline).await?;
        drop(ports_lock);
        local.wait_healthy(deadline).await?;
        let placement = local.cluster().connect(placement_options()).await?;
        let client = connect_client(&placement).await?;
        screen.println("healthy");
        let kind = KvKind::Raw;
        let cluster = Self { screen, local, placement, records, deadline, client, kind, dir };
        cluster.print_settings().await?;
        Ok(cluster)
    }

    /// Like [`Self::add_store`], with other TOML settings for this and all later stores.
    ///
    /// # Errors
    /// The store does not join in time.
    pub(super) async fn add_store_with(&mut self, toml: &str) -> CliResult<(String, StoreId)> {
        self.dir.configure_stores(toml)?;
        let added = self.add_store().await?;
        self.local.wait_ready(|member| member.name() == added.0, self.deadline).await?;
        self.print_settings().await?;
        Ok(added)
    }

    /// Adds a store and waits until it has joined. Returns its name and id.
    ///
    /// # Errors
    /// The store does not join in time.
    pub(super) async fn add_store(&mut self) -> CliResult<(String, StoreId)> {
        let (name, id, _) = self.local.add_store(self.deadline).await?;
        let id = StoreId(id);
        self.screen.println(&format!("{name} joined as {id}"));
        Ok((name, id))
    }

    /// Returns the names of the stores, in order.
    pub(super) fn stores(&self) -> Vec<String> {
        self.local
            .cluster()
            .members_with_role(ProcessRole::Store)
            .map(|member| member.name())
            .collect()
    }
}

impl DemoCluster<Vec<TemporaryNode>> {
    /// Prepares the records, and founds a cluster of one node.
    ///
    /// # Errors
    /// There are too few records, or the node does not start.
    pub(super) async fn start_node(name: &str, common: &DemoArgs) -> CliResult<Self> {
        let deadline = Instant::now() + Duration::from_secs(common.limit);
        let screen = Screen::new();
        let dir = DemoDir::new(name, common.keep)?;
        let records = Records::create(common.records.as_deref(), &dir.path, common.count)?;
        let (count, path) = (records.keys.len(), dir.path.display());
        screen.println(&format!("{count} records; starting 1 node in {path}"));
        let node =
            TemporaryNode::start(&dir.path, "node-1", &["--init", NODE_MEMORY], deadline).await?;
        let placement =
            PlacementClient::connect(std::slice::from_ref(&node.address), placement_options())
                .await?;
        let client = connect_client(&placement).await?;
        screen.println(&format!("node-1 at {} founded the cluster", node.address));
        let (local, kind) = (vec![node], KvKind::Raw);
        let cluster = Self { screen, local, placement, records, deadline, client, kind, dir };
        cluster.print_settings().await?;
        Ok(cluster)
    }
}

impl<P> DemoCluster<P> {
    /// Returns the demo's directory.
    pub(super) fn dir(&self) -> &Path {
        &self.dir.path
    }

    /// Selects the kind of keys, before anything is written.
    pub(super) fn use_keys(&mut self, kind: KvKind) {
        self.kind = kind;
        self.screen.println(&format!("the records and the load use {kind} keys"));
    }

    /// Fetches the cluster status.
    ///
    /// # Errors
    /// Placement does not respond.
    pub(super) async fn status(&self) -> CliResult<StatusResponse> {
        Ok(self.placement.status().await?)
    }

    /// Returns all regions in key order.
    ///
    /// # Errors
    /// Placement does not respond.
    pub(super) async fn regions(&self) -> CliResult<Vec<RegionInfo>> {
        Ok(self.placement.scan_regions(Bytes::new(), Bytes::new(), 100_000).await?)
    }

    /// Starts a workload that verifies every response, on `ranges` key ranges.
    ///
    /// # Errors
    /// The load cannot be started.
    pub(super) fn start_load(&self, ranges: usize) -> CliResult<CheckedLoad> {
        self.paced_load(ranges, WritePace::After(PAUSE))
    }

    /// Like [`Self::start_load`], with a given write pace.
    ///
    /// # Errors
    /// The load cannot be started.
    pub(super) fn paced_load(&self, ranges: usize, pace: WritePace) -> CliResult<CheckedLoad> {
        let placement = self.placement.endpoints();
        let options = LoadOptions { readers: READERS, pace, keys: Keys::Same, kind: self.kind };
        let load =
            CheckedLoad::start(placement, &self.records.evenly_spaced_keys(ranges), options)?;
        self.screen.println(&format!(
            "load: one writer in each of {ranges} key ranges, {READERS} readers; every response is checked"
        ));
        Ok(load)
    }

    /// Starts importing the records in a background task. Returns a counter of the records written,
    /// and the task's handle.
    pub(super) fn start_import(&self) -> (Arc<AtomicU64>, tokio::task::JoinHandle<CliResult>) {
        let options = ImportOptions {
            file: self.records.file.clone(),
            strict: true,
            concurrency: 8,
            retry_timeout: Duration::from_secs(60),
        };
        let record_count = Arc::new(AtomicU64::new(0));
        let (client, kind, count) = (self.client.clone(), self.kind, Arc::clone(&record_count));
        let task =
            tokio::spawn(async move { import::load_counted(&client, kind, &options, count).await });
        (record_count, task)
    }

    /// Imports the records and shows the progress.
    ///
    /// # Errors
    /// The import fails or exceeds the time limit.
    pub(super) async fn import_all(&mut self) -> CliResult {
        let (record_count, task) = self.start_import();
        while !task.is_finished() {
            self.screen.set_rows(vec![self.import_row(&record_count)]);
            if let Err(error) = self.check_deadline("the records are loaded") {
                task.abort();
                return Err(error);
            }
            tokio::time::sleep(POLL).await;
        }
        task.await
            .map_err(|error| CliFailure::error(format!("the import task failed: {error}")))??;
        self.screen.clear();
        self.screen.println(&format!("{} records loaded", record_count.load(Ordering::Relaxed)));
        Ok(())
    }

    /// Renders the import's progress bar.
    pub(super) fn import_row(&self, record_count: &AtomicU64) -> String {
        let (done, all) = (record_count.load(Ordering::Relaxed), self.records.keys.len() as u64);
        format!("import {} {done} of {all} records", screen::bar(done, all))
    }

    /// Reads back and compares every record. Returns their number.
    ///
    /// # Errors
    /// Records are missing or differ, or cannot be read in time.
    pub(super) async fn verify(&self) -> CliResult<u64> {
        let record_count = Arc::new(AtomicU64::new(0));
        let verification =
            import::verify_counted(&self.client, self.kind, &self.records.file, record_count);
        match tokio::time::timeout_at(self.deadline.into(), verification).await {
            Ok(result) => result,
            Err(_) => Err(CliFailure::error("timed out verifying the records")),
        }
    }

    /// Imports the records, splits them into `regions`, and starts the load on `ranges` key ranges.
    ///
    /// # Errors
    /// A step fails or exceeds the time limit.
    pub(super) async fn prepare(
        &mut self,
        regions: usize,
        ranges: usize,
    ) -> CliResult<CheckedLoad> {
        self.import_all().await?;
        self.split_into(regions).await?;
        self.start_load(ranges)
    }

    /// Splits the records into `regions` regions, and waits until placement has settled. It may
    /// have split others by load.
    ///
    /// # Errors
    /// Placement rejects a split, or does not settle in time.
    pub(super) async fn split_into(&mut self, regions: usize) -> CliResult {
        let (step, kind) = (self.records.keys.len() / regions, KeyKind::from(self.kind));
        let keys: Vec<Bytes> =
            (1..regions).map(|number| kind.lookup_key(&self.records.keys[number * step])).collect();
        for keys in keys.chunks(16) {
            let request = SplitRegionRequest { keys: keys.to_vec(), region_id: 0 };
            self.placement.split_region(request).await?;
        }
        self.wait_until_settled(None).await?;
        let (regions, spread) =
            (data_regions(&self.regions().await?).count(), self.spread().await?);
        self.screen.println(&format!("{regions} regions have settled: {}", spread.summary()));
        Ok(())
    }

    /// Waits until placement has nothing left to repair or balance, and shows the stores meanwhile.
    /// Returns the time since its last work.
    ///
    /// # Errors
    /// The time limit passes first.
    pub(super) async fn wait_until_settled(
        &mut self,
        load: Option<&CheckedLoad>,
    ) -> CliResult<Duration> {
        let watcher = SettlementWatcher::until(self.deadline);
        loop {
            let why = match watcher.poll(&self.placement).await? {
                Settlement::Settled(quiet) => {
                    self.screen.clear();
                    return Ok(quiet);
                }
                Settlement::Unsettled(why) => why,
            };
            self.check_deadline(&format!("placement has settled ({why})"))?;
            let spread = self.spread().await?;
            let mut rows = spread.rows();
            rows.extend(load.map(CheckedLoad::progress_line));
            self.screen.update_rows(rows, || format!("{} · {why}", spread.summary()));
            self.pause().await;
        }
    }

    /// Counts the replicas and leaders of each store.
    ///
    /// # Errors
    /// Placement does not respond.
    pub(super) async fn spread(&self) -> CliResult<Spread> {
        Ok(Spread::of(&self.regions().await?, &self.store_ids().await?))
    }

    /// Relaxes the settings that throttle replica moves, so that the demo finishes quickly.
    ///
    /// # Errors
    /// Placement rejects the change.
    pub(super) async fn relax_move_limits(&self) -> CliResult {
        self.change_settings(&[
            ("lifecycle.stable_ms", "500"),
            ("store_limit.additions", "1000"),
            ("store_limit.removals", "1000"),
        ])
        .await
    }

    /// Changes cluster settings and prints all that differ from the defaults.
    ///
    /// # Errors
    /// Placement rejects the change.
    pub(super) async fn change_settings(&self, settings: &[(&str, &str)]) -> CliResult {
        let changes =
            settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        self.placement.change_settings(changes.collect()).await?;
        self.print_cluster_settings().await
    }

    async fn print_cluster_settings(&self) -> CliResult {
        let changed = settings::of_cluster(&self.placement).await?;
        self.screen.println(&format!("cluster settings: {changed}"));
        Ok(())
    }

    /// Prints the settings of the stores and of the cluster that differ from the defaults.
    ///
    /// # Errors
    /// Placement or a store does not respond.
    async fn print_settings(&self) -> CliResult {
        let changed = settings::of_stores(&self.placement).await?;
        self.screen.println(&format!("store settings: {changed}"));
        self.print_cluster_settings().await
    }

    /// Checks the demo's time limit.
    ///
    /// # Errors
    /// The limit has passed; `what` describes the awaited condition.
    pub(super) fn check_deadline(&self, what: &str) -> CliResult {
        if Instant::now() < self.deadline {
            return Ok(());
        }
        Err(CliFailure::error(format!(
            "timed out waiting for: {what} (allow more with --limit SECONDS, or see {})",
            self.dir().join("logs").display()
        )))
    }

    /// Waits until no operator has run for `time`.
    ///
    /// # Errors
    /// The time limit passes first.
    pub(super) async fn wait_until_idle(
        &mut self,
        load: &CheckedLoad,
        time: Duration,
    ) -> CliResult {
        let mut since = self.screen.elapsed();
        let mut newest = None;
        while self.screen.elapsed() - since < time {
            // An operator can start and end between two polls.
            let latest = self.placement.operators(0, true).await?.iter().map(|it| it.id).max();
            if latest > newest {
                (newest, since) = (latest, self.screen.elapsed());
                self.check_deadline("no more operators start")?;
            }
            if let Some(operator) = self.placement.operators(0, false).await?.first() {
                since = self.screen.elapsed();
                self.check_deadline(&format!(
                    "no operators are running ({}: {})",
                    operator.kind, operator.reason
                ))?;
            }
            self.screen.set_rows(vec![load.progress_line()]);
            self.pause().await;
        }
        Ok(())
    }

    /// Returns the ids of the stores that have not left.
    ///
    /// # Errors
    /// Placement does not respond.
    pub(super) async fn store_ids(&self) -> CliResult<Vec<StoreId>> {
        let stores = self.status().await?.stores.into_iter();
        let stores = stores.filter(|entry| entry.state != store_state::LEFT);
        Ok(stores.filter_map(|entry| Some(StoreId(entry.store?.id))).collect())
    }

    /// Sleeps for one polling interval.
    pub(super) async fn pause(&self) {
        tokio::time::sleep(POLL).await;
    }
}

fn placement_options() -> PlacementOptions {
    PlacementOptions { deadline: DEADLINE, ..PlacementOptions::default() }
}

async fn connect_client(placement: &PlacementClient) -> CliResult<Client> {
    let options = ClientOptions { deadline: DEADLINE, ..ClientOptions::default() };
    Ok(Client::with_placement(placement.clone(), options)
        .await?
        .with_isolation(Isolation::Snapshot))
}
