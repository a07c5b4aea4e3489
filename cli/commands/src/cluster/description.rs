//! `cluster.toml`: the description of a local cluster and its processes.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use quorate_client::{Dialer, PlacementClient, PlacementOptions};
use quorate_engine::write_durably;
use serde::{Deserialize, Serialize};

use super::location::ProcessLocation;
use super::pid::ProcessIdentity;
use super::{members, tls};
use crate::exit::{CliFailure, CliResult};

/// Name of the file in the data directory.
pub(crate) const FILE: &str = "cluster.toml";
/// The format that this release writes, and the newest that it reads. Format 1 had no `replicas`,
/// format 2 no `founders` and no `cluster_id`.
const FORMAT: u32 = 3;
/// Replicas per region if there are enough stores.
const REPLICAS: u32 = 3;

/// The role of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessRole {
    /// A placement member.
    Placement,
    /// A store.
    Store,
    /// An etcd gateway, which has no data.
    Etcd,
}

impl fmt::Display for ProcessRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Placement => "placement",
            Self::Store => "store",
            Self::Etcd => "etcd",
        })
    }
}

/// One process of the cluster. This module calls it a *member*, whatever its role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProcessDescription {
    /// The process's role.
    pub role: ProcessRole,
    /// The process's number within its role, starting at 1.
    pub(crate) number: u16,
    /// HOST:PORT for clients and for the other processes.
    pub(crate) address: String,
    /// HOST:PORT of `/health`, `/ready` and `/metrics`.
    pub status_address: String,
    /// The pid and start time of this member's latest run, which may have ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) process: Option<ProcessIdentity>,
}

impl ProcessDescription {
    /// Describes a member that has not started yet, on loopback `port` and `port + 1`. A gateway
    /// serves its status pages on `port`, as etcd does.
    pub(crate) fn on_port(role: ProcessRole, number: u16, port: u16) -> Self {
        let status_port = if role == ProcessRole::Etcd { port } else { port + 1 };
        Self {
            role,
            number,
            address: format!("127.0.0.1:{port}"),
            status_address: format!("127.0.0.1:{status_port}"),
            process: None,
        }
    }
    /// Returns the ports that the process listens on.
    pub(crate) fn ports(&self) -> impl Iterator<Item = u16> + use<> {
        let port = |address: &str| address.rsplit_once(':')?.1.parse().ok();
        [port(&self.address), port(&self.status_address)].into_iter().flatten()
    }
    /// Returns the process's name, such as `store-1`.
    pub fn name(&self) -> String {
        format!("{}-{}", self.role, self.number)
    }
    /// Returns the process's identity if it is running.
    pub fn running_process(&self) -> Option<&ProcessIdentity> {
        self.process.as_ref().filter(|process| process.is_alive())
    }
}

/// A local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterDescription {
    format: u32,
    /// Whether `quorate down` removes the data.
    pub(crate) ephemeral: bool,
    /// The initial replica count, which is also the number of stores needed to bootstrap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replicas: Option<u32>,
    /// The cluster id, once placement has reported it. Guards against another cluster that listens
    /// on one of the recorded addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cluster_id: Option<u64>,
    /// The initial placement members, as `ID=HOST:PORT`. Empty if the group had already changed
    /// before this field was introduced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    founders: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    tls: bool,
    /// The memory of all processes together in MiB, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) memory_mib: Option<u64>,
    #[serde(skip)]
    certificates: Option<PathBuf>,
    /// The TLS files named in the cluster's config files. Used if TLS was not set up by `up --tls`.
    #[serde(skip)]
    pub(super) configured_tls: Option<quorate_client::TlsFiles>,
    /// All processes, placement members first.
    #[serde(rename = "member")]
    pub members: Vec<ProcessDescription>,
    /// Placement members that joined later and are not managed from this directory.
    #[serde(skip)]
    joined: Vec<String>,
}

impl ClusterDescription {
    /// Describes a cluster that has not started yet.
    pub(crate) fn new(ephemeral: bool, members: Vec<ProcessDescription>) -> Self {
        let (founders, joined) = (Vec::new(), Vec::new());
        let (replicas, cluster_id) = (None, None);
        let mut cluster = Self {
            format: FORMAT,
            ephemeral,
            replicas,
            cluster_id,
            founders,
            members,
            joined,
            tls: false,
            memory_mib: None,
            certificates: None,
            configured_tls: None,
        };
        cluster.fill_missing_fields();
        cluster
    }

    /// Fills in the fields that older formats lack.
    fn fill_missing_fields(&mut self) {
        self.replicas = Some(self.replicas());
        if self.founders.is_empty() && !self.has_external_members() {
            let own = self.members_with_role(ProcessRole::Placement);
            self.founders =
                own.map(|member| format!("{}={}", member.number, member.address)).collect();
        }
        self.format = FORMAT;
    }

    /// Returns the initial replica count, which is also the number of stores needed to bootstrap.
    /// It is 1 if there are fewer than three stores.
    pub(crate) fn replicas(&self) -> u32 {
        let by_stores = || {
            if self.members_with_role(ProcessRole::Store).count() < REPLICAS as usize {
                1
            } else {
                REPLICAS
            }
        };
        self.replicas.unwrap_or_else(by_stores)
    }

    /// Loads the description from a data directory, or returns `None` if there is none.
    ///
    /// # Errors
    /// The file cannot be read, or has a newer format.
    pub(crate) fn load(dir: &Path) -> CliResult<Option<Self>> {
        let path = dir.join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(CliFailure::error(format!("cannot read {}: {error}", path.display())));
            }
        };
        let damaged = |error: toml::de::Error| {
            CliFailure::error(format!(
                "{} is damaged ({}); restore it, or choose another directory with --data",
                path.display(),
                error.message()
            ))
        };
        // Check the format first: a newer one may have keys that this release does not know.
        let table: toml::Table = toml::from_str(&text).map_err(damaged)?;
        let format = table.get("format").and_then(toml::Value::as_integer);
        if format.is_some_and(|format| format > i64::from(FORMAT)) {
            return Err(CliFailure::error(format!(
                "{} was written by a newer quorate; use that one, or choose another directory with \
                 --data",
                path.display()
            )));
        }
        let mut cluster: Self = toml::from_str(&text).map_err(damaged)?;
        cluster.joined = members::load(dir);
        if cluster.tls {
            cluster.use_tls(dir);
        }
        cluster.fill_missing_fields();
        for member in &mut cluster.members {
            // A copied directory still lists the processes of the original.
            if Self::process_location(dir, member) == Some(ProcessLocation::Elsewhere) {
                member.process = None;
            }
        }
        Ok(Some(cluster))
    }

    /// Checks which data directory the member's process uses, if it is running.
    pub(super) fn process_location(
        dir: &Path,
        member: &ProcessDescription,
    ) -> Option<ProcessLocation> {
        let (data, log) = (Self::data_dir_of(dir, member), Self::log_of(dir, member));
        member.running_process().map(|process| ProcessLocation::of(process.pid, &data, &log))
    }

    /// Writes the description atomically and durably.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn save(&self, dir: &Path) -> CliResult {
        let path = dir.join(FILE);
        let text = toml::to_string(self).map_err(|error| {
            CliFailure::error(format!("cannot serialize the cluster description: {error}"))
        })?;
        write_durably(&path, text.as_bytes()).map_err(|error| {
            CliFailure::error(format!(
                "cannot write {}: {error}; check the disk's space and the directory's permissions",
                path.display()
            ))
        })
    }

    /// Returns the members with this role.
    pub fn members_with_role(
        &self,
        role: ProcessRole,
    ) -> impl Iterator<Item = &ProcessDescription> {
        self.members.iter().filter(move |member| member.role == role)
    }

    /// Returns the addresses of all placement members, including those that joined later.
    pub fn placement_addresses(&self) -> Vec<String> {
        let own = self.own_placement();
        let joined = self.joined.iter().filter(|address| !own.contains(address));
        own.iter().chain(joined).cloned().collect()
    }

    /// Connects to the cluster's placement, skipping any member of another cluster that listens on
    /// a recorded address.
    ///
    /// # Errors
    /// No member of this cluster responds.
    pub async fn connect(&self, options: PlacementOptions) -> CliResult<PlacementClient> {
        self.connect_with(self.dialer()?, options).await
    }

    pub(super) async fn connect_with(
        &self,
        dialer: Dialer,
        options: PlacementOptions,
    ) -> CliResult<PlacementClient> {
        let id = self.cluster_id.unwrap_or(0);
        Ok(PlacementClient::connect_with(dialer, id, &self.placement_addresses(), options).await?)
    }

    /// Returns a dialer that authenticates as the cluster's administrator.
    ///
    /// # Errors
    /// A certificate cannot be used.
    pub(crate) fn dialer(&self) -> CliResult<Dialer> {
        tls::local_dialer(self)
    }

    /// Returns the certificate directory if the cluster uses TLS.
    pub(super) fn certificate_dir(&self) -> Option<&Path> {
        self.certificates.as_deref()
    }

    /// Enables TLS, which takes effect when the processes next start.
    pub(super) fn use_tls(&mut self, dir: &Path) {
        (self.tls, self.certificates) = (true, Some(dir.join(tls::CERTS_DIR)));
    }

    /// Returns the addresses of the placement members managed from this directory.
    pub(super) fn own_placement(&self) -> Vec<String> {
        self.members_with_role(ProcessRole::Placement)
            .map(|member| member.address.clone())
            .collect()
    }

    /// Returns the initial placement members, if known.
    pub(super) fn founders(&self) -> &[String] {
        &self.founders
    }

    /// Returns whether starting this member would bootstrap a second placement group. That happens
    /// if it has lost its data and was the only initial member, because it then contacts no peer.
    pub(super) fn would_bootstrap_again(&self, dir: &Path, member: &ProcessDescription) -> bool {
        let has_data = || {
            let mut files = fs::read_dir(Self::data_dir_of(dir, member)).into_iter().flatten();
            files.next().is_some()
        };
        member.role == ProcessRole::Placement
            && self.has_external_members()
            && self.founders.len() < 2
            && !has_data()
    }

    /// Returns whether placement has members that are not managed from this directory.
    pub(super) fn has_external_members(&self) -> bool {
        !self.joined.is_empty()
    }

    /// Returns whether placement may be reachable: a local member runs, or external members exist.
    pub(super) fn may_be_reachable(&self) -> bool {
        self.has_external_members()
            || self
                .members_with_role(ProcessRole::Placement)
                .any(|member| member.running_process().is_some())
    }

    /// Returns the number for a new member: above all current ones, and without an existing data
    /// directory. A removed member's directory stays on disk and must never be reused.
    pub(super) fn next_number(&self, dir: &Path, role: ProcessRole) -> u16 {
        let first = self.members_with_role(role).map(|member| member.number).max().unwrap_or(0) + 1;
        let is_free = |number: &u16| {
            !Self::data_dir_of(dir, &ProcessDescription::on_port(role, *number, 0)).exists()
        };
        (first..u16::MAX).find(is_free).unwrap_or(u16::MAX)
    }

    /// Returns the member's data directory.
    pub(crate) fn data_dir_of(dir: &Path, member: &ProcessDescription) -> PathBuf {
        dir.join(member.name())
    }

    /// Returns the path of the member's log file.
    pub(crate) fn log_of(dir: &Path, member: &ProcessDescription) -> PathBuf {
        dir.join("logs").join(format!("{}.log", member.name()))
    }
}

#[cfg(test)]
#[path = "description_tests.rs"]
mod tests;
