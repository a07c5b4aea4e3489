//! A demo's temporary cluster. Its processes stop when the demo exits for any reason. The user's
//! own cluster, its ports and the record of the last cluster used are not touched.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::placement::RegionInfo;
use quorate_client::{Client, ClientOptions, PlacementClient, PlacementOptions};
use quorate_commands::cluster::description::ProcessRole;
use quorate_commands::cluster::local::LocalCluster;
use quorate_commands::cluster::shutdown;
use quorate_commands::cluster::spawn::Attachment;
use quorate_commands::cluster::{TemporaryNode, plan_temporary};
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::kv::import::{self, ImportOptions};
use quorate_commands::output;
use quorate_commands::screen::{self, Screen};
use quorate_proto::StoreId;
use quorate_proto::wire::placement::{SplitRegionRequest, StatusResponse};

use super::DemoArgs;
use super::records::Records;
use super::spread::Spread;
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
        let settings = dir.path.join("store.toml");
        std::fs::write(&settings, shape.store_settings).map_err(|error| {
            CliFailure::error(format!("cannot write {}: {error}", settings.display()))
        })?;
        let (cluster, ports_lock) = plan_temporary(shape.placements, shape.stores).await?;
        cluster.save(&dir.path)?;
        let mut local = Processes(LocalCluster::open(&dir.path, Attachment::ThisProcess)?);
        local.start_missing(deadline).await?;
        local.wait_ready(|_| true, deadline).await?;
        drop(ports_lock);
        local.wait_healthy(deadline).await?;
        let placement = local.cluster().connect(placement_options()).await?;
        let client = prepare_client(&placement).await?;
        screen.println("healthy");
        Ok(Self { screen, local, placement, records, deadline, client, dir })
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
        let client = prepare_client(&placement).await?;
        screen.println(&format!("node-1 at {} founded the cluster", node.address));
        Ok(Self { screen, local: vec![node], placement, records, deadline, client, dir })
    }
}

impl<P> DemoCluster<P> {
    /// Returns the demo's directory.
    pub(super) fn dir(&self) -> &Path {
        &self.dir.path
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
        let options = LoadOptions { readers: READERS, pace, keys: Keys::Same };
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
        let (client, count) = (self.client.clone(), Arc::clone(&record_count));
        let task =
            tokio::spawn(async move { import::load_counted(&client, &options, count).await });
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
        let verification = import::verify_counted(&self.client, &self.records.file, record_count);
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

    /// Splits the records into `regions` regions, and waits until they are balanced.
    ///
    /// # Errors
    /// Placement rejects a split, or the stores are not balanced in time.
    pub(super) async fn split_into(&self, regions: usize) -> CliResult {
        let step = self.records.keys.len() / regions;
        let keys: Vec<Bytes> =
            (1..regions).map(|number| self.records.keys[number * step].clone()).collect();
        for keys in keys.chunks(16) {
            let request = SplitRegionRequest { keys: keys.to_vec(), region_id: 0 };
            self.placement.split_region(request).await?;
        }
        self.wait_until_balanced().await?;
        self.screen.println(&format!("{regions} regions, spread over the stores"));
        Ok(())
    }

    /// Waits until every store has its share of replicas and leaders.
    ///
    /// # Errors
    /// The stores are not balanced in time.
    pub(super) async fn wait_until_balanced(&self) -> CliResult {
        self.wait_for_spread(Spread::is_even).await
    }

    /// Waits until the spread of replicas and leaders satisfies `is_done`.
    ///
    /// # Errors
    /// The time limit passes first.
    pub(super) async fn wait_for_spread(&self, is_done: fn(&Spread) -> bool) -> CliResult {
        let ids = self.store_ids().await?;
        loop {
            let spread = Spread::of(&self.regions().await?, &ids);
            if is_done(&spread) {
                return Ok(());
            }
            self.check_deadline(&format!("the stores are balanced ({})", spread.summary()))?;
            self.pause().await;
        }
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

    /// Changes cluster settings and prints the changes.
    ///
    /// # Errors
    /// Placement rejects the change.
    pub(super) async fn change_settings(&self, settings: &[(&str, &str)]) -> CliResult {
        let changes =
            settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let changed = self.placement.change_settings(changes.collect()).await?;
        let message: Vec<String> = settings
            .iter()
            .map(|(name, value)| {
                let default = changed.iter().find(|setting| setting.name == *name);
                let default = default.map_or("", |setting| setting.default_value.as_str());
                format!("{name} {value} (default {default})")
            })
            .collect();
        self.screen.println(&format!("demo settings: {}", message.join(", ")));
        Ok(())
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

    /// Returns the ids of all stores.
    ///
    /// # Errors
    /// Placement does not respond.
    pub(super) async fn store_ids(&self) -> CliResult<Vec<StoreId>> {
        let stores = self.status().await?.stores.into_iter();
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

/// Applies the settings that all demos need, and returns a key-value client.
async fn prepare_client(placement: &PlacementClient) -> CliResult<Client> {
    // Demos count regions and follow them by id, so an import must not split one by load.
    placement.change_settings(vec![("hot.split_load".to_owned(), "0".to_owned())]).await?;
    // They also wait for even counts, which an even load may rule out if there are few regions.
    placement.set_scheduler("hot-region", true).await?;
    let options = ClientOptions { deadline: DEADLINE, ..ClientOptions::default() };
    Ok(Client::with_placement(placement.clone(), options).await?)
}
