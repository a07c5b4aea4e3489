//! `cluster.toml`: what a local cluster consists of.

use std::fmt;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use quorate_client::{Dialer, PlacementClient, PlacementOptions};
use serde::{Deserialize, Serialize};

use super::pid::ProcessIdentity;
use super::whereabouts::Whereabouts;
use super::{members, tls};
use crate::exit::{CliFailure, CliResult};

/// The file in the data folder.
pub(crate) const FILE: &str = "cluster.toml";
/// The format that this program writes and the greatest that it reads. The first one had no
/// `replicas`, the second no `founders` and no `cluster_id`.
const FORMAT: u32 = 3;
/// Replicas of a region where there are stores enough.
const REPLICAS: u32 = 3;

/// What a process is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ProcessRole {
    /// A placement member.
    Placement,
    /// A store.
    Store,
}

impl fmt::Display for ProcessRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Placement => "placement",
            Self::Store => "store",
        })
    }
}

/// One process of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ProcessDescription {
    /// What it is.
    pub(crate) role: ProcessRole,
    /// Counted from 1 in each role.
    pub(crate) number: u16,
    /// HOST:PORT for clients and for the other processes.
    pub(crate) address: String,
    /// HOST:PORT of `/health`, `/ready` and `/metrics`.
    pub(crate) status_address: String,
    /// The process that was started last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) process: Option<ProcessIdentity>,
}

impl ProcessDescription {
    /// A member that was not started yet, at a port of this machine and the next one.
    pub(crate) fn at(role: ProcessRole, number: u16, port: u16) -> Self {
        Self {
            role,
            number,
            address: format!("127.0.0.1:{port}"),
            status_address: format!("127.0.0.1:{}", port + 1),
            process: None,
        }
    }
    /// Where it listens.
    pub(crate) fn ports(&self) -> impl Iterator<Item = u16> + use<> {
        let port = |address: &str| address.rsplit_once(':')?.1.parse().ok();
        [port(&self.address), port(&self.status_address)].into_iter().flatten()
    }
    /// `store-1`.
    pub(crate) fn name(&self) -> String {
        format!("{}-{}", self.role, self.number)
    }
    /// The process, while it runs.
    pub(crate) fn running(&self) -> Option<&ProcessIdentity> {
        self.process.as_ref().filter(|process| process.is_alive())
    }
}

/// A local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClusterDescription {
    format: u32,
    /// `down` removes the data.
    pub(crate) ephemeral: bool,
    /// Replicas that a region was set up with, and so the stores that the cluster waited for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replicas: Option<u32>,
    /// Which cluster it is, once placement has said so: whoever answers at one of its addresses may
    /// belong to another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cluster_id: Option<u64>,
    /// The placement group as it was founded, as `ID=HOST:PORT`. Unknown of one that had changed before
    /// that was written down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    founders: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    tls: bool,
    #[serde(skip)]
    certificates: Option<PathBuf>,
    /// The node certificate that its settings files name, if `up --tls` did not set TLS up.
    #[serde(skip)]
    pub(super) configured_tls: Option<quorate_client::TlsFiles>,
    /// Placement members first.
    #[serde(rename = "member")]
    pub(crate) members: Vec<ProcessDescription>,
    /// Members of placement that joined it later, and are no processes of this folder.
    #[serde(skip)]
    joined: Vec<String>,
}

impl ClusterDescription {
    /// A cluster that was not started yet.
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
            certificates: None,
            configured_tls: None,
        };
        cluster.complete();
        cluster
    }

    /// What older formats do not say.
    fn complete(&mut self) {
        self.replicas = Some(self.replicas());
        if self.founders.is_empty() && !self.has_grown() {
            let own = self.of(ProcessRole::Placement);
            self.founders = own.map(|one| format!("{}={}", one.number, one.address)).collect();
        }
        self.format = FORMAT;
    }

    /// Replicas that a region of this cluster is set up with, and the stores that it waits for
    /// when it is new: with fewer stores than three there is one of each.
    pub(crate) fn replicas(&self) -> u32 {
        let by_stores =
            || if self.of(ProcessRole::Store).count() < REPLICAS as usize { 1 } else { REPLICAS };
        self.replicas.unwrap_or_else(by_stores)
    }

    /// The description in a data folder; `None` where there is none.
    ///
    /// # Errors
    /// It cannot be read, or is of a newer format.
    pub(crate) fn load(folder: &Path) -> CliResult<Option<Self>> {
        let path = folder.join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(CliFailure::error(format!("cannot read {}: {error}", path.display())));
            }
        };
        let damaged = |error: toml::de::Error| {
            CliFailure::error(format!(
                "{} is damaged ({}); restore it, or choose another folder with --data",
                path.display(),
                error.message()
            ))
        };
        // The format first: a newer one may have keys that this program does not know.
        let table: toml::Table = toml::from_str(&text).map_err(damaged)?;
        let format = table.get("format").and_then(toml::Value::as_integer);
        if format.is_some_and(|format| format > i64::from(FORMAT)) {
            return Err(CliFailure::error(format!(
                "{} was written by a newer quorate; use that one, or choose another folder with \
                 --data",
                path.display()
            )));
        }
        let mut cluster: Self = toml::from_str(&text).map_err(damaged)?;
        cluster.joined = members::load(folder);
        if cluster.tls {
            cluster.use_tls(folder);
        }
        cluster.complete();
        for member in &mut cluster.members {
            // A copy of a folder names the processes of the original.
            if Self::whereabouts(folder, member) == Some(Whereabouts::Elsewhere) {
                member.process = None;
            }
        }
        Ok(Some(cluster))
    }

    /// Where the process of a member works, while it runs.
    pub(super) fn whereabouts(folder: &Path, member: &ProcessDescription) -> Option<Whereabouts> {
        let (data, log) = (Self::folder_of(folder, member), Self::log_of(folder, member));
        member.running().map(|process| Whereabouts::of(process.pid, &data, &log))
    }

    /// Writes the description so that a crash leaves the old one or the new one.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub(crate) fn save(&self, folder: &Path) -> CliResult {
        let path = folder.join(FILE);
        let text = toml::to_string(self).map_err(|error| {
            CliFailure::error(format!("the cluster cannot be described: {error}"))
        })?;
        let fresh = folder.join(format!("{FILE}.new"));
        let write = || {
            let mut file = fs::File::create(&fresh)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&fresh, &path)?;
            fs::File::open(folder)?.sync_all()
        };
        write().map_err(|error: std::io::Error| {
            CliFailure::error(format!(
                "cannot write {}: {error}; check the disk's space and the folder's permissions",
                path.display()
            ))
        })
    }

    /// The members of a role.
    pub(crate) fn of(&self, role: ProcessRole) -> impl Iterator<Item = &ProcessDescription> {
        self.members.iter().filter(move |member| member.role == role)
    }

    /// The addresses of the placement members: those of this folder, and those that joined later.
    pub(crate) fn placement(&self) -> Vec<String> {
        let own = self.own_placement();
        let joined = self.joined.iter().filter(|address| !own.contains(address));
        own.iter().chain(joined).cloned().collect()
    }

    /// A client of its placement. One of another cluster that answers at a remembered address is passed
    /// over.
    ///
    /// # Errors
    /// Nobody answers who belongs to this cluster.
    pub(crate) async fn connect(&self, options: PlacementOptions) -> CliResult<PlacementClient> {
        self.connect_with(self.dialer()?, options).await
    }

    pub(super) async fn connect_with(
        &self,
        dialer: Dialer,
        options: PlacementOptions,
    ) -> CliResult<PlacementClient> {
        let id = self.cluster_id.unwrap_or(0);
        Ok(PlacementClient::connect_with(dialer, id, &self.placement(), options).await?)
    }

    /// Dials as its administrator.
    ///
    /// # Errors
    /// A certificate cannot be used.
    pub(crate) fn dialer(&self) -> CliResult<Dialer> {
        tls::local_dialer(self)
    }

    /// The folder of its certificates, where it has TLS.
    pub(super) fn certificates(&self) -> Option<&Path> {
        self.certificates.as_deref()
    }

    /// From the next start of its processes on.
    pub(super) fn use_tls(&mut self, folder: &Path) {
        (self.tls, self.certificates) = (true, Some(folder.join(tls::FOLDER)));
    }

    /// The addresses of the placement members that are processes of this folder.
    pub(super) fn own_placement(&self) -> Vec<String> {
        self.of(ProcessRole::Placement).map(|member| member.address.clone()).collect()
    }

    /// The placement group as it was founded, where that is known.
    pub(super) fn founders(&self) -> &[String] {
        &self.founders
    }

    /// True where this member, started without its data, would found a second group: it was alone at
    /// first, and nobody else is asked.
    pub(super) fn would_found_again(&self, folder: &Path, member: &ProcessDescription) -> bool {
        let has_data = || {
            let mut files = fs::read_dir(Self::folder_of(folder, member)).into_iter().flatten();
            files.next().is_some()
        };
        member.role == ProcessRole::Placement
            && self.has_grown()
            && self.founders.len() < 2
            && !has_data()
    }

    /// True where placement has members that are no processes of this folder.
    pub(super) fn has_grown(&self) -> bool {
        !self.joined.is_empty()
    }

    /// True where placement may answer: a member of it runs here, or there are others.
    pub(super) fn may_answer(&self) -> bool {
        self.has_grown() || self.of(ProcessRole::Placement).any(|member| member.running().is_some())
    }

    /// The number of a further member: above all that are there, and one that has no folder. Whoever was
    /// taken out of the cluster is forgotten, but its folder stays, and nobody may start from it.
    pub(super) fn next_number(&self, folder: &Path, role: ProcessRole) -> u16 {
        let first = self.of(role).map(|member| member.number).max().unwrap_or(0) + 1;
        let is_free = |number: &u16| {
            !Self::folder_of(folder, &ProcessDescription::at(role, *number, 0)).exists()
        };
        (first..u16::MAX).find(is_free).unwrap_or(u16::MAX)
    }

    /// Where a member keeps its data.
    pub(crate) fn folder_of(folder: &Path, member: &ProcessDescription) -> PathBuf {
        folder.join(member.name())
    }

    /// Where a member logs.
    pub(crate) fn log_of(folder: &Path, member: &ProcessDescription) -> PathBuf {
        folder.join("logs").join(format!("{}.log", member.name()))
    }
}

#[cfg(test)]
#[path = "description_tests.rs"]
mod tests;
