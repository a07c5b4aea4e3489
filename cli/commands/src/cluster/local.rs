//! Starts, monitors and stops the processes of a local cluster.
//!
//! A [`LocalCluster`] holds the lock of its data directory, so that no two commands start or stop
//! the same processes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_client::{PlacementClient, PlacementOptions};
use quorate_proto::KeyRange;
use quorate_proto::store_state;
use quorate_proto::wire::placement::StatusResponse;

use super::description::{ClusterDescription, ProcessDescription, ProcessRole};
use super::lock::DirLock;
use super::pid::ProcessIdentity;
use super::shutdown;
use super::spawn::{Attachment, Launch};
use super::{members, ports, probe};
use crate::exit::{CliFailure, CliResult, Code};
use crate::health;
use crate::health::report::ClusterReport;
use crate::output;

/// Timeout for getting the member list from *external* placement members: those that are not
/// managed from this data directory.
const EXTERNAL_MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval for polling whether a process is ready.
const POLL: Duration = Duration::from_millis(50);
/// Delay before printing which processes are not ready yet.
const PROGRESS_AFTER: Duration = Duration::from_secs(5);

/// A local cluster, locked for exclusive management by this command.
pub struct LocalCluster {
    dir: PathBuf,
    cluster: ClusterDescription,
    attachment: Attachment,
    _lock: DirLock,
}

impl LocalCluster {
    /// Locks and opens the cluster in a data directory.
    ///
    /// # Errors
    /// Another command holds the lock, or the directory has no cluster.
    pub fn open(dir: &Path, attachment: Attachment) -> CliResult<Self> {
        let lock = DirLock::take(dir)?;
        match ClusterDescription::load(dir)? {
            Some(cluster) => Ok(Self::new(dir.to_owned(), cluster, attachment, lock)),
            None => Err(CliFailure::error(format!(
                "{} holds no cluster: pass the directory that `quorate up` was given",
                dir.display()
            ))),
        }
    }

    /// Wraps a cluster whose lock the caller already holds.
    pub(super) fn new(
        dir: PathBuf,
        mut cluster: ClusterDescription,
        attachment: Attachment,
        lock: DirLock,
    ) -> Self {
        cluster.configured_tls = super::tls::configured_files(&dir);
        Self { dir, cluster, attachment, _lock: lock }
    }

    /// Returns the data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
    /// Returns the cluster's description.
    pub fn cluster(&self) -> &ClusterDescription {
        &self.cluster
    }
    /// Looks up a member by name, such as `store-2`.
    ///
    /// # Errors
    /// No member has that name.
    pub fn member(&self, name: &str) -> CliResult<&ProcessDescription> {
        self.cluster
            .members
            .iter()
            .find(|member| member.name() == name)
            .ok_or_else(|| CliFailure::error(format!("the cluster has no process named {name}")))
    }

    fn launch_context(&self) -> Launch<'_> {
        Launch { dir: &self.dir, cluster: &self.cluster, attachment: self.attachment }
    }

    /// Starts every member that is not running, and records each process immediately.
    ///
    /// The stores of a new cluster join one at a time, so that store-1 gets the id s1.
    ///
    /// # Errors
    /// A port is in use, a process exits, or a store does not join in time.
    pub async fn start_missing(&mut self, deadline: Instant) -> CliResult {
        let is_new_cluster = self.cluster.members.iter().all(|member| member.process.is_none());
        let missing = |local: &Self, role| -> Vec<ProcessDescription> {
            let members = local.cluster.members_with_role(role);
            members.filter(|member| member.running_process().is_none()).cloned().collect()
        };
        if self.cluster.has_external_members() {
            // Ask the external members which local members were removed, to avoid starting those.
            // If they are unreachable, start all local members.
            let member_deadline = deadline.min(Instant::now() + EXTERNAL_MEMBER_TIMEOUT);
            let _ = self.forget_removed(member_deadline).await;
        }
        for member in missing(self, ProcessRole::Placement) {
            self.start(&member.name())?;
        }
        // A gateway waits for the cluster by itself.
        for member in missing(self, ProcessRole::Etcd) {
            self.start(&member.name())?;
        }
        if missing(self, ProcessRole::Store).is_empty() {
            return Ok(());
        }
        self.wait_ready(|member| member.role == ProcessRole::Placement, deadline).await?;
        if !is_new_cluster {
            self.forget_removed(deadline).await?;
        }
        for member in missing(self, ProcessRole::Store) {
            self.start(&member.name())?;
            if is_new_cluster {
                self.wait_joined(usize::from(member.number), deadline).await?;
            }
        }
        Ok(())
    }

    /// Stops the stores and placement members that were removed from the cluster, and drops them
    /// from the description. Their data directories are kept.
    ///
    /// # Errors
    /// Placement does not respond, or the directory cannot be written.
    pub async fn forget_removed(&mut self, deadline: Instant) -> CliResult {
        let status = self.status(deadline).await?;
        let is_listed = |member: &ProcessDescription, left: bool| {
            status.stores.iter().any(|entry| {
                let has_address =
                    entry.store.as_ref().is_some_and(|store| store.address == member.address);
                has_address && (entry.state == store_state::LEFT) == left
            })
        };
        let has_left = |member: &&ProcessDescription| match member.role {
            ProcessRole::Store => is_listed(member, true) && !is_listed(member, false),
            ProcessRole::Placement => {
                let mut members = status.members.iter();
                members.len() > 0 && members.all(|it| it.address != member.address)
            }
            ProcessRole::Etcd => false,
        };
        let removed: Vec<ProcessDescription> =
            self.cluster.members.iter().filter(has_left).cloned().collect();
        for member in &removed {
            shutdown::stop(&[member], false)?;
            output::note(&format!(
                "{} has left the cluster and will not be started again; {} can be removed",
                member.name(),
                ClusterDescription::data_dir_of(&self.dir, member).display()
            ));
        }
        self.cluster.members.retain(|member| !removed.contains(member));
        if removed.is_empty() { Ok(()) } else { self.cluster.save(&self.dir) }
    }

    /// Starts one member and records its process.
    ///
    /// # Errors
    /// A port is in use, or the process cannot be started.
    pub fn start(&mut self, name: &str) -> CliResult {
        let member = self.member(name)?;
        if self.cluster.would_bootstrap_again(&self.dir, member) {
            return Err(CliFailure::error(format!(
                "{name} has lost its data, and its placement group continues without it: if its \
                 directory was moved, put it back at {}; otherwise join a new member and run \
                 `quorate member replace placement/{} --with ID`",
                ClusterDescription::data_dir_of(&self.dir, member).display(),
                member.number
            )));
        }
        check_ports_free(member)?;
        let process = self.launch_context().start(member)?;
        for member in &mut self.cluster.members {
            if member.name() == name {
                member.process = Some(process.clone());
            }
        }
        self.cluster.save(&self.dir)
    }

    /// Checks that a member could be started again if it were stopped now.
    ///
    /// # Errors
    /// It could not, or its new process could not be recorded.
    pub(super) fn check_restart(&self, name: &str) -> CliResult {
        let checked = self.launch_context().check_restart(self.member(name)?);
        let checked = checked.and_then(|()| self.cluster.save(&self.dir).map_err(|it| it.message));
        checked.map_err(|why| {
            CliFailure::error(format!(
                "{name} was not stopped, because it could not start again: {why}\nCorrect that, \
                 and run this again"
            ))
        })
    }

    /// Adds a member to the description, without starting it.
    ///
    /// # Errors
    /// No port is free, or the directory cannot be written.
    pub(crate) fn add(&mut self, role: ProcessRole) -> CliResult<String> {
        let number = self.cluster.next_number(&self.dir, role);
        let taken: Vec<u16> =
            self.cluster.members.iter().flat_map(ProcessDescription::ports).collect();
        let base = self
            .cluster
            .members_with_role(role)
            .flat_map(ProcessDescription::ports)
            .min()
            .unwrap_or(match role {
                ProcessRole::Placement => ports::PLACEMENT_PORT,
                ProcessRole::Store => ports::STORE_PORT,
                ProcessRole::Etcd => ports::ETCD_PORT,
            });
        let port = ports::choose_additional(base, &taken).ok_or_else(|| {
            CliFailure::error(format!("no free port found from {base} up; stop unneeded servers"))
        })?;
        let member = ProcessDescription::on_port(role, number, port);
        let name = member.name();
        self.cluster.members.push(member);
        self.cluster.members.sort_by_key(|member| (member.role, member.number));
        self.cluster.save(&self.dir)?;
        Ok(name)
    }

    /// Waits until placement knows at least `stores` stores.
    async fn wait_joined(&self, stores: usize, deadline: Instant) -> CliResult {
        loop {
            self.check_none_exited()?;
            // The call fails until placement has elected a leader.
            let known = match self.status(deadline).await {
                Ok(status) => status.stores.len(),
                Err(_) => 0,
            };
            if known >= stores {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(CliFailure::unavailable(format!(
                    "store-{stores} has not joined in time; see {}/logs, or wait longer with \
                     --wait SECONDS",
                    self.dir.display()
                )));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    fn check_none_exited(&self) -> CliResult {
        let members = &self.cluster.members;
        match members
            .iter()
            .find(|member| member.process.is_some() && member.running_process().is_none())
        {
            Some(exited) => Err(self.launch_context().exit_error(exited)),
            None => Ok(()),
        }
    }

    /// Fetches the cluster status from placement.
    ///
    /// # Errors
    /// No placement member responds before the deadline.
    pub(crate) async fn status(&self, deadline: Instant) -> CliResult<StatusResponse> {
        Ok(self.report(deadline).await?.status)
    }

    /// Like [`Self::status`], but also returns how many failures the cluster can tolerate.
    ///
    /// # Errors
    /// No placement member responds before the deadline.
    pub(crate) async fn report(&self, deadline: Instant) -> CliResult<ClusterReport> {
        let placement = self.placement(deadline).await?;
        let report = ClusterReport::fetch(&placement).await?;
        members::save(&self.dir, &self.cluster, &placement);
        Ok(report)
    }

    async fn placement(&self, deadline: Instant) -> CliResult<PlacementClient> {
        let deadline = deadline.saturating_duration_since(Instant::now()).max(POLL);
        self.cluster.connect(PlacementOptions { deadline, ..PlacementOptions::default() }).await
    }

    /// Returns whether placement's regions cover the whole key space. Placement persists its region
    /// map lazily, so after a restart a recently split region may be missing until its next
    /// heartbeat.
    async fn knows_all_regions(&self, deadline: Instant) -> CliResult<bool> {
        let regions = self.placement(deadline).await?.scan_regions("", "", 0).await?;
        let ranges = regions.iter().map(|info| &info.region.range);
        Ok(KeyRange::default().first_hole(ranges).is_none())
    }

    /// Maps each store's name to the id that placement gave it: `store-4` → 40.
    ///
    /// # Errors
    /// No placement member responds before the deadline.
    pub async fn store_ids(&self, deadline: Instant) -> CliResult<BTreeMap<String, u64>> {
        let status = self.status(deadline).await?;
        let stores = status.stores.into_iter().filter_map(|entry| entry.store);
        let name_of = |address: &str| {
            let mut stores = self.cluster.members_with_role(ProcessRole::Store);
            stores.find(|member| member.address == address).map(ProcessDescription::name)
        };
        Ok(stores.filter_map(|store| Some((name_of(&store.address)?, store.id))).collect())
    }

    /// Waits until every process selected by `selected` reports that it is ready.
    ///
    /// # Errors
    /// A process exits, or is not ready in time.
    pub async fn wait_ready(
        &self,
        selected: impl Fn(&ProcessDescription) -> bool,
        deadline: Instant,
    ) -> CliResult {
        let dialer = self.cluster.dialer()?;
        let started_at = Instant::now();
        let mut waiting: Vec<&ProcessDescription> =
            self.cluster.members.iter().filter(|member| selected(member)).collect();
        let mut progress_printed = false;
        loop {
            if let Some(exited) = waiting.iter().find(|member| member.running_process().is_none()) {
                return Err(self.launch_context().exit_error(exited));
            }
            waiting.retain(|member| {
                !probe::fetch_page(&dialer, &member.status_address, "/ready?local=1")
                    .is_ok_and(|page| page.status == 200)
            });
            if waiting.is_empty() {
                return Ok(());
            }
            let names =
                || waiting.iter().map(|member| member.name()).collect::<Vec<_>>().join(", ");
            if Instant::now() >= deadline {
                return Err(CliFailure::unavailable(format!(
                    "not ready in time: {}; see {}/logs, or wait longer with --wait SECONDS",
                    names(),
                    self.dir.display()
                )));
            }
            if !progress_printed && started_at.elapsed() >= PROGRESS_AFTER {
                progress_printed = true;
                output::note(&format!("waiting for {}", names()));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until regions cover all keys, each has its replicas and a leader, and every store has
    /// sent a heartbeat.
    ///
    /// # Errors
    /// The cluster is not healthy by the deadline.
    pub async fn wait_healthy(&mut self, deadline: Instant) -> CliResult<StatusResponse> {
        loop {
            let report = self.report(deadline).await?;
            let stores = self.cluster.members_with_role(ProcessRole::Store).count();
            let (health, status) = (health::evaluate(&report), report.status);
            let is_healthy = health.is_settled() && status.stores.len() >= stores;
            if is_healthy && self.knows_all_regions(deadline).await? {
                if self.cluster.cluster_id.is_none() {
                    self.cluster.cluster_id = Some(status.cluster_id);
                    self.cluster.save(&self.dir)?;
                }
                return Ok(status);
            }
            if Instant::now() >= deadline {
                let message = match is_healthy {
                    true => "a region has not reported in time; see `quorate region list`".into(),
                    false => format!("not healthy in time: {health}; see `quorate status`"),
                };
                return Err(CliFailure::new(Code::Degraded, message));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns the running process of a member.
    ///
    /// # Errors
    /// The member does not exist, or is not running.
    pub fn process(&self, name: &str) -> CliResult<&ProcessIdentity> {
        let member = self.member(name)?;
        member.running_process().ok_or_else(|| self.launch_context().exit_error(member))
    }
}

/// Checks that the member's ports are free.
fn check_ports_free(member: &ProcessDescription) -> CliResult {
    match member.ports().find_map(ports::holder_if_taken) {
        Some(holder) => Err(CliFailure::error(format!(
            "{} cannot start: {holder}; stop that process, or start another cluster with --data \
             DIR",
            member.name()
        ))),
        None => Ok(()),
    }
}
