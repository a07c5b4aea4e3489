//! A local cluster in the hands of one command: its processes started, watched and ended.
//!
//! Whoever holds a [`LocalCluster`] holds the lock of its data folder, so that no two commands
//! start or end the same processes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_client::{PlacementClient, PlacementOptions};
use quorate_proto::KeyRange;
use quorate_proto::wire::placement::StatusResponse;

use super::description::{ClusterDescription, ProcessDescription, ProcessRole};
use super::end;
use super::lock::FolderLock;
use super::pid::ProcessIdentity;
use super::spawn::{Bond, Launch};
use super::{members, ports, probe};
use crate::admin::health;
use crate::admin::report::ClusterReport;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output;

/// How long members of placement that are elsewhere may take to say who the members are.
const OTHERS: Duration = Duration::from_secs(3);
/// Between two looks at whether a process is ready.
const POLL: Duration = Duration::from_millis(50);
/// After this long without being ready, a line says who is waited for.
const REMARK_AFTER: Duration = Duration::from_secs(5);

/// See the module.
pub(crate) struct LocalCluster {
    folder: PathBuf,
    cluster: ClusterDescription,
    bond: Bond,
    _lock: FolderLock,
}

impl LocalCluster {
    /// Takes the cluster of a data folder in hand.
    ///
    /// # Errors
    /// Another command holds it, or there is none.
    pub(crate) fn open(folder: &Path, bond: Bond) -> CliResult<Self> {
        let lock = FolderLock::take(folder)?;
        match ClusterDescription::load(folder)? {
            Some(cluster) => Ok(Self::new(folder.to_owned(), cluster, bond, lock)),
            None => Err(CliFailure::error(format!(
                "{} holds no cluster: name the folder that `quorate up` was given",
                folder.display()
            ))),
        }
    }

    /// A cluster whose lock is taken already.
    pub(super) fn new(
        folder: PathBuf,
        mut cluster: ClusterDescription,
        bond: Bond,
        lock: FolderLock,
    ) -> Self {
        cluster.configured_tls = super::tls::configured(&folder);
        Self { folder, cluster, bond, _lock: lock }
    }

    /// Its data folder.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }
    /// Which processes it consists of.
    pub(crate) fn cluster(&self) -> &ClusterDescription {
        &self.cluster
    }
    /// A member by its name, such as `store-2`.
    ///
    /// # Errors
    /// There is none of that name.
    pub(crate) fn member(&self, name: &str) -> CliResult<&ProcessDescription> {
        self.cluster
            .members
            .iter()
            .find(|member| member.name() == name)
            .ok_or_else(|| CliFailure::error(format!("the cluster has no {name}")))
    }

    fn launch(&self) -> Launch<'_> {
        Launch { folder: &self.folder, cluster: &self.cluster, bond: self.bond }
    }

    /// Starts every member that does not run, and writes down each as soon as it does.
    ///
    /// The stores of a new cluster join one after the other, so that store-1 is s1.
    ///
    /// # Errors
    /// A port in the way, a process that ends, or a store that does not join in time.
    pub(crate) async fn start_missing(&mut self, deadline: Instant) -> CliResult {
        let fresh = self.cluster.members.iter().all(|member| member.process.is_none());
        let missing = |local: &Self, role| -> Vec<ProcessDescription> {
            let members = local.cluster.of(role);
            members.filter(|member| member.running().is_none()).cloned().collect()
        };
        if self.cluster.has_grown() {
            // One that was taken out is not started. Where the others are away, all of ours are needed.
            let soon = deadline.min(Instant::now() + OTHERS);
            let _ = self.forget_left(soon).await;
        }
        for member in missing(self, ProcessRole::Placement) {
            self.start(&member.name())?;
        }
        if missing(self, ProcessRole::Store).is_empty() {
            return Ok(());
        }
        self.ready(|member| member.role == ProcessRole::Placement, deadline).await?;
        if !fresh {
            self.forget_left(deadline).await?;
        }
        for member in missing(self, ProcessRole::Store) {
            self.start(&member.name())?;
            if fresh {
                self.joined(usize::from(member.number), deadline).await?;
            }
        }
        Ok(())
    }

    /// Stores and members of placement that were taken out of the cluster never come back: ends their
    /// processes and forgets them. Their folders stay.
    ///
    /// # Errors
    /// Placement does not answer, or the folder cannot be written.
    pub(crate) async fn forget_left(&mut self, deadline: Instant) -> CliResult {
        let status = self.status(deadline).await?;
        let has = |member: &ProcessDescription, left: bool| {
            status.stores.iter().any(|entry| {
                let is_there =
                    entry.store.as_ref().is_some_and(|store| store.address == member.address);
                is_there && (entry.state == "Left") == left
            })
        };
        let has_left = |member: &&ProcessDescription| match member.role {
            ProcessRole::Store => has(member, true) && !has(member, false),
            ProcessRole::Placement => {
                let mut members = status.members.iter();
                members.len() > 0 && members.all(|one| one.address != member.address)
            }
        };
        let gone: Vec<ProcessDescription> =
            self.cluster.members.iter().filter(has_left).cloned().collect();
        for member in &gone {
            end::stop(&[member], false)?;
            output::note(&format!(
                "{} has left the cluster and is not started any more; {} can be removed",
                member.name(),
                ClusterDescription::folder_of(&self.folder, member).display()
            ));
        }
        self.cluster.members.retain(|member| !gone.contains(member));
        if gone.is_empty() { Ok(()) } else { self.cluster.save(&self.folder) }
    }

    /// Starts one member and writes down its process.
    ///
    /// # Errors
    /// A port in the way, or the process cannot be started.
    pub(crate) fn start(&mut self, name: &str) -> CliResult {
        let member = self.member(name)?;
        if self.cluster.would_found_again(&self.folder, member) {
            return Err(CliFailure::error(format!(
                "{name} has no data any more, and its placement group goes on without it: restore \
                 {}, or let another one take its place with `quorate member replace placement/{}`",
                ClusterDescription::folder_of(&self.folder, member).display(),
                member.number
            )));
        }
        free(member)?;
        let process = self.launch().start(member)?;
        for member in &mut self.cluster.members {
            if member.name() == name {
                member.process = Some(process.clone());
            }
        }
        self.cluster.save(&self.folder)
    }

    /// Adds a member to the description, without starting it.
    ///
    /// # Errors
    /// No port is free, or the folder cannot be written.
    pub(crate) fn add(&mut self, role: ProcessRole) -> CliResult<String> {
        let number = self.cluster.next_number(&self.folder, role);
        let taken: Vec<u16> =
            self.cluster.members.iter().flat_map(ProcessDescription::ports).collect();
        let base =
            self.cluster.of(role).flat_map(ProcessDescription::ports).min().unwrap_or(match role {
                ProcessRole::Placement => ports::PLACEMENT_PORT,
                ProcessRole::Store => ports::STORE_PORT,
            });
        let port = ports::beside(base, &taken).ok_or_else(|| {
            CliFailure::error(format!("no free port found from {base} up; stop what uses them"))
        })?;
        let member = ProcessDescription::at(role, number, port);
        let name = member.name();
        self.cluster.members.push(member);
        self.cluster.members.sort_by_key(|member| (member.role, member.number));
        self.cluster.save(&self.folder)?;
        Ok(name)
    }

    /// Waits until placement knows that many stores.
    async fn joined(&self, stores: usize, deadline: Instant) -> CliResult {
        loop {
            self.nobody_ended()?;
            // Until there is a leader, nobody answers.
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
                    self.folder.display()
                )));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    fn nobody_ended(&self) -> CliResult {
        let members = &self.cluster.members;
        match members.iter().find(|member| member.process.is_some() && member.running().is_none()) {
            Some(ended) => Err(self.launch().ended(ended)),
            None => Ok(()),
        }
    }

    /// What placement says of the cluster.
    ///
    /// # Errors
    /// Nobody answers until then.
    pub(crate) async fn status(&self, deadline: Instant) -> CliResult<StatusResponse> {
        Ok(self.report(deadline).await?.status)
    }

    /// [`Self::status`] with the failures that the cluster tolerates.
    ///
    /// # Errors
    /// No placement member responds before the deadline.
    pub(crate) async fn report(&self, deadline: Instant) -> CliResult<ClusterReport> {
        let placement = self.placement(deadline).await?;
        let report = ClusterReport::fetch(&placement).await?;
        members::keep(&self.folder, &self.cluster, &placement);
        Ok(report)
    }

    async fn placement(&self, deadline: Instant) -> CliResult<PlacementClient> {
        let deadline = deadline.saturating_duration_since(Instant::now()).max(POLL);
        self.cluster.connect(PlacementOptions { deadline, ..PlacementOptions::default() }).await
    }

    /// Placement saves routes behind: after a restart, a part of a recent split may have yet to report.
    async fn knows_all_regions(&self, deadline: Instant) -> CliResult<bool> {
        let regions = self.placement(deadline).await?.scan_regions("", "", 0).await?;
        let ranges = regions.iter().map(|info| &info.region.range);
        Ok(KeyRange::default().first_hole(ranges).is_none())
    }

    /// The id that placement gave each store: `store-4` → 40.
    ///
    /// # Errors
    /// Nobody answers until then.
    pub(crate) async fn store_ids(&self, deadline: Instant) -> CliResult<BTreeMap<String, u64>> {
        let status = self.status(deadline).await?;
        let stores = status.stores.into_iter().filter_map(|entry| entry.store);
        let name_of = |address: &str| {
            let mut stores = self.cluster.of(ProcessRole::Store);
            stores.find(|member| member.address == address).map(ProcessDescription::name)
        };
        Ok(stores.filter_map(|store| Some((name_of(&store.address)?, store.id))).collect())
    }

    /// Waits until every process of those that count says that it is ready.
    ///
    /// # Errors
    /// One has ended, or is not ready in time.
    pub(crate) async fn ready(
        &self,
        counts: impl Fn(&ProcessDescription) -> bool,
        deadline: Instant,
    ) -> CliResult {
        let dialer = self.cluster.dialer()?;
        let begun = Instant::now();
        let mut waiting: Vec<&ProcessDescription> =
            self.cluster.members.iter().filter(|member| counts(member)).collect();
        let mut remarked = false;
        loop {
            if let Some(ended) = waiting.iter().find(|member| member.running().is_none()) {
                return Err(self.launch().ended(ended));
            }
            waiting.retain(|member| {
                !probe::page(&dialer, &member.status_address, "/ready")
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
                    self.folder.display()
                )));
            }
            if !remarked && begun.elapsed() >= REMARK_AFTER {
                remarked = true;
                output::note(&format!("waiting for {}", names()));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until every key has a region, with its replicas and a leader, and every store reports.
    ///
    /// # Errors
    /// That is not so in time.
    pub(crate) async fn healthy(&mut self, deadline: Instant) -> CliResult<StatusResponse> {
        loop {
            let report = self.report(deadline).await?;
            let stores = self.cluster.of(ProcessRole::Store).count();
            let (health, status) = (health::judge(&report), report.status);
            let is_well = health.is_settled() && status.stores.len() >= stores;
            if is_well && self.knows_all_regions(deadline).await? {
                if self.cluster.cluster_id.is_none() {
                    self.cluster.cluster_id = Some(status.cluster_id);
                    self.cluster.save(&self.folder)?;
                }
                return Ok(status);
            }
            if Instant::now() >= deadline {
                let words = match is_well {
                    true => "a region has not reported in time; see `quorate region list`".into(),
                    false => format!("not healthy in time: {health}; see `quorate status`"),
                };
                return Err(CliFailure { code: Code::Degraded, words });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// The process of a member, while it runs.
    ///
    /// # Errors
    /// There is no such member, or it does not run.
    pub(crate) fn process(&self, name: &str) -> CliResult<&ProcessIdentity> {
        let member = self.member(name)?;
        member.running().ok_or_else(|| self.launch().ended(member))
    }
}

/// Nobody else listens where a member is to listen.
fn free(member: &ProcessDescription) -> CliResult {
    match member.ports().find_map(ports::in_the_way) {
        Some(holder) => Err(CliFailure::error(format!(
            "{} cannot start: {holder}; stop that process, or start another cluster with --data \
             FOLDER",
            member.name()
        ))),
        None => Ok(()),
    }
}
