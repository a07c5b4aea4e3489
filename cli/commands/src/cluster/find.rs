//! Finds the cluster that a command connects to.
//!
//! `--placement`, `QUORATE_PLACEMENT` or the data directory in `QUORATE_CLUSTER` names a cluster, in
//! that order of precedence. Otherwise a command uses the local cluster or this machine's packaged
//! node, and refuses if there are both. The local cluster is that of the nearest
//! `data/dev/cluster.toml` in or above the current directory, or else the one started last.

use std::convert::Infallible;
use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientOptions, Dialer, Isolation, PlacementClient, PlacementOptions};
use quorate_engine::{create_dir_durably, write_durably};

use super::description::{ClusterDescription, FILE};
use super::members;
use super::packaged::PackagedNode;
use super::tls::TlsArgs;
use crate::exit::{CliFailure, CliResult};
use crate::health::report::check_release;
use crate::names::{node_address, without_scheme};

/// The default data directory of `quorate up`.
pub(crate) const DEFAULT_DATA: &str = "data/dev";

/// The environment variable that selects a data directory for all commands.
pub(super) const DATA_VARIABLE: &str = "QUORATE_CLUSTER";

/// The timeout of each operation if `--timeout` is not given.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags for connecting to a cluster.
#[derive(Clone, Debug, clap::Args)]
pub struct ConnectArgs {
    /// Nodes or placement members; one that is reachable is enough. Default: this machine's only
    /// cluster, from `quorate up` or /etc/quorate/node.toml.
    #[arg(long, env = "QUORATE_PLACEMENT", value_name = "HOST[:PORT],…", value_delimiter = ',',
          value_parser = |name: &str| Ok::<_, Infallible>(node_address(name)))]
    pub placement: Vec<String>,
    /// Time that the command may take, or that a long job may go without progress: seconds, or
    /// 500ms, 2m. Default: 10s for each request, and more in long jobs.
    #[arg(long, value_name = "SECONDS", value_parser = crate::duration::timeout)]
    timeout: Option<Duration>,
    #[command(flatten)]
    tls: TlsArgs,
    /// The host that the certificate at --placement must name, if that is a forwarded port.
    #[arg(long, env = "QUORATE_TLS_SERVER_NAME", value_name = "HOST")]
    tls_server_name: Option<String>,
}

/// The cluster that a command connects to.
enum TargetCluster {
    /// A cluster given by the addresses of its placement members.
    Named(Vec<String>),
    /// The local cluster, with its data directory.
    Local(PathBuf, Box<ClusterDescription>),
    /// The cluster of this machine's node.
    Packaged(Box<PackagedNode>),
}

impl TargetCluster {
    async fn connect(
        &self,
        dialer: Dialer,
        options: PlacementOptions,
    ) -> CliResult<PlacementClient> {
        match self {
            Self::Named(addresses) => {
                Ok(PlacementClient::connect_with(dialer, 0, addresses, options).await?)
            }
            Self::Packaged(node) => {
                Ok(PlacementClient::connect_with(dialer, 0, &node.addresses, options).await?)
            }
            Self::Local(dir, cluster) => {
                let placement = cluster.connect_with(dialer, options).await?;
                // Record the current placement members for later commands.
                members::save(dir, cluster, &placement);
                Ok(placement)
            }
        }
    }
}

impl ConnectArgs {
    /// Returns `--timeout`, if it is given.
    pub(crate) fn given_timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// Returns the timeout of one operation, including its retries.
    pub fn timeout(&self) -> Duration {
        self.given_timeout().unwrap_or(DEFAULT_TIMEOUT)
    }

    /// Returns the time at which a given `--timeout` expires if it starts now.
    pub(crate) fn end(&self) -> Option<Instant> {
        self.given_timeout().map(|timeout| Instant::now() + timeout)
    }

    fn target(&self) -> CliResult<TargetCluster> {
        if !self.placement.is_empty() {
            return Ok(TargetCluster::Named(self.placement.clone()));
        }
        if local_dir()?.is_none()
            && let Some(node) = PackagedNode::find()?
        {
            return Ok(TargetCluster::Packaged(Box::new(node)));
        }
        local().map(|(dir, cluster)| TargetCluster::Local(dir, Box::new(cluster)))
    }

    /// Returns the dialer for the cluster's processes.
    ///
    /// # Errors
    /// A certificate cannot be used.
    pub fn dialer(&self) -> CliResult<Dialer> {
        let dialer = match self.target() {
            Ok(TargetCluster::Local(_, cluster)) => self.tls.dialer(cluster.certificate_dir())?,
            Ok(TargetCluster::Packaged(node)) => node.dialer(&self.tls)?,
            Ok(TargetCluster::Named(_)) | Err(_) => self.tls.dialer(None)?,
        };
        let Some(name) = &self.tls_server_name else { return Ok(dialer) };
        if dialer.certificates().is_none() || self.placement.is_empty() {
            return Err(CliFailure::error("--tls-server-name needs --placement and --tls-ca"));
        }
        let named = self
            .placement
            .iter()
            .try_fold(dialer, |dialer, url| dialer.with_server_name(&without_scheme(url), name));
        named.map_err(|error| CliFailure::error(format!("--tls-server-name: {error}")))
    }

    /// Connects a key-value client for a short command. Connecting counts towards `--timeout`.
    ///
    /// # Errors
    /// No cluster is found, or it does not respond.
    pub(crate) async fn short_client(&self) -> CliResult<Client> {
        let end = self.end();
        Ok(self.client().await?.until(end))
    }

    /// Connects a key-value client for a long job. Each operation gets the whole timeout.
    ///
    /// # Errors
    /// No cluster is found, or it does not respond.
    pub async fn client(&self) -> CliResult<Client> {
        self.client_with(ClientOptions::default()).await
    }

    /// Connects a key-value client with `options`, except that `--timeout` sets the deadline. It has
    /// snapshot isolation: a command whose writes depend on its reads asks for serializability.
    ///
    /// # Errors
    /// No cluster is found, or it does not respond.
    pub(crate) async fn client_with(&self, options: ClientOptions) -> CliResult<Client> {
        let options = ClientOptions { deadline: self.timeout(), ..options };
        let ClientOptions { deadline, connect_timeout, keepalive, .. } = options;
        let placement = PlacementOptions { deadline, connect_timeout, keepalive };
        let placement = self.target()?.connect(self.dialer()?, placement).await?;
        Ok(Client::with_placement(placement, options).await?.with_isolation(Isolation::Snapshot))
    }

    /// Connects a client to placement only, for a short command. Connecting and all calls share a
    /// given `--timeout`.
    ///
    /// # Errors
    /// No cluster is found, or it does not respond.
    pub async fn placement_client(&self) -> CliResult<PlacementClient> {
        let end = self.end();
        Ok(self.job_placement_client().await?.until(end))
    }

    /// Connects a client to placement only, for a long job. Each call gets the whole timeout.
    ///
    /// # Errors
    /// No cluster is found, or it does not respond.
    pub async fn job_placement_client(&self) -> CliResult<PlacementClient> {
        let options = PlacementOptions { deadline: self.timeout(), ..PlacementOptions::default() };
        let placement = self.target()?.connect(self.dialer()?, options).await?;
        check_release(&placement).await?;
        Ok(placement)
    }

    /// Returns the addresses at which a command looks for placement.
    pub(crate) fn addresses(&self) -> CliResult<Vec<String>> {
        Ok(match self.target()? {
            TargetCluster::Named(addresses) => addresses,
            TargetCluster::Local(_, cluster) => cluster.placement_addresses(),
            TargetCluster::Packaged(node) => node.addresses,
        })
    }
}

/// Returns the default local cluster and its data directory.
///
/// # Errors
/// No local cluster is found, or this machine also has a node and nothing names either.
pub fn local() -> CliResult<(PathBuf, ClusterDescription)> {
    let (dir, cluster) = local_despite_node()?;
    if named_dir().is_none()
        && let Some(node) = PackagedNode::describe()
    {
        return Err(CliFailure::error(format!(
            "this machine has two clusters, so name one:\n  the local cluster in {}: set {}\n  \
             {node}\nIf the local cluster is no longer needed, run `quorate down` and remove its \
             directory",
            dir.display(),
            naming_variable(&dir)
        )));
    }
    Ok((dir, cluster))
}

/// Returns what must precede a command for the local cluster in `dir`, which was started last.
pub(super) fn command_prefix(dir: &Path) -> String {
    if named_dir().is_none() && PackagedNode::describe().is_some() {
        format!("{} ", naming_variable(dir))
    } else {
        String::new()
    }
}

/// Returns the assignment that names the local cluster in `dir`, as a shell takes it.
fn naming_variable(dir: &Path) -> String {
    format!("{DATA_VARIABLE}={}", crate::output::shell_word(&dir.to_string_lossy()))
}

/// Like [`local`], but ignores a configured node. For commands that cannot act on a node.
pub(super) fn local_despite_node() -> CliResult<(PathBuf, ClusterDescription)> {
    let dir = local_dir()?.ok_or_else(|| {
        CliFailure::unavailable(
            "no cluster is known: start one with `quorate up`, or name one with \
             --placement HOST:PORT",
        )
    })?;
    match ClusterDescription::load(&dir)? {
        Some(cluster) => Ok((dir, cluster)),
        None => Err(CliFailure::unavailable(format!(
            "{} has no {FILE}: start a cluster with `quorate up`",
            dir.display()
        ))),
    }
}

fn local_dir() -> CliResult<Option<PathBuf>> {
    let here = env::current_dir().map_err(|error| {
        CliFailure::error(format!("the current directory cannot be read: {error}"))
    })?;
    Ok(named_dir().or_else(|| nearest(&here)).or_else(recorded_dir))
}

fn named_dir() -> Option<PathBuf> {
    env::var_os(DATA_VARIABLE).filter(|name| !name.is_empty()).map(PathBuf::from)
}

/// Returns the given data directory, or else that of [`local`].
///
/// # Errors
/// No directory is given and no local cluster is found.
pub(super) fn dir(explicit_dir: Option<&Path>) -> CliResult<PathBuf> {
    match explicit_dir {
        Some(directory) => Ok(directory.canonicalize().unwrap_or_else(|_| directory.to_owned())),
        None => Ok(local()?.0),
    }
}

/// Returns the data directory of the nearest development cluster in or above `here`.
fn nearest(here: &Path) -> Option<PathBuf> {
    here.ancestors().map(|up| up.join(DEFAULT_DATA)).find(|dir| dir.join(FILE).is_file())
}

/// Records a data directory as the last one used. A failure is only a warning, because only
/// commands run from unrelated directories need the record.
pub(super) fn remember(dir: &Path) {
    let Some(pointer) = last_dir_file() else { return };
    if let Err(error) = write_recorded_dir(&pointer, dir) {
        crate::output::note(&format!(
            "{} cannot be written ({error}); from other directories, name the cluster with \
             --placement",
            pointer.display()
        ));
    }
}

/// Removes the record of a deleted data directory.
pub(super) fn forget(dir: &Path) {
    if read_recorded_dir(last_dir_file().as_deref()).is_some_and(|recorded_dir| recorded_dir == dir)
    {
        // If this fails, the stale record points to a directory without a cluster and is ignored.
        let _ = last_dir_file().map(fs::remove_file);
    }
}

fn recorded_dir() -> Option<PathBuf> {
    read_recorded_dir(last_dir_file().as_deref()).filter(|dir| dir.join(FILE).is_file())
}

/// Replaces the record atomically, because another command may be reading it.
fn write_recorded_dir(pointer: &Path, dir: &Path) -> std::io::Result<()> {
    pointer.parent().map(create_dir_durably).transpose()?;
    write_durably(pointer, format!("{}\n", dir.display()).as_bytes())
}

fn read_recorded_dir(pointer: Option<&Path>) -> Option<PathBuf> {
    let text = fs::read_to_string(pointer?).ok()?;
    Some(PathBuf::from(text.trim_end_matches('\n')))
}

/// Returns the path of the file that records the last data directory.
fn last_dir_file() -> Option<PathBuf> {
    Some(state_dir()?.join("cluster"))
}

/// Returns Quorate's per-user state directory.
pub(crate) fn state_dir() -> Option<PathBuf> {
    let set = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let state = set("XDG_STATE_HOME").or_else(|| Some(set("HOME")?.join(".local/state")))?;
    Some(state.join("quorate"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_cluster_in_a_parent_directory_is_found() {
        let root = tempfile::tempdir().unwrap();
        let deep = root.path().join("a/b");
        fs::create_dir_all(&deep).unwrap();
        assert_eq!(nearest(&deep), None);
        let far = root.path().join(DEFAULT_DATA);
        fs::create_dir_all(&far).unwrap();
        ClusterDescription::new(false, Vec::new()).save(&far).unwrap();
        assert_eq!(nearest(&deep), Some(far));
        let near = root.path().join("a").join(DEFAULT_DATA);
        fs::create_dir_all(&near).unwrap();
        ClusterDescription::new(false, Vec::new()).save(&near).unwrap();
        assert_eq!(nearest(&deep), Some(near));
    }

    #[test]
    fn a_new_record_does_not_disturb_a_reader() {
        let root = tempfile::tempdir().unwrap();
        let pointer = root.path().join("state/cluster");
        write_recorded_dir(&pointer, Path::new("/old")).unwrap();
        let reader = fs::File::open(&pointer).unwrap();
        write_recorded_dir(&pointer, Path::new("/new")).unwrap();
        assert_eq!(std::io::read_to_string(reader).unwrap(), "/old\n");
        assert_eq!(read_recorded_dir(Some(&pointer)), Some(PathBuf::from("/new")));
    }

    #[test]
    fn the_recorded_path_may_contain_spaces() {
        let root = tempfile::tempdir().unwrap();
        let pointer = root.path().join("cluster");
        assert_eq!(read_recorded_dir(Some(&pointer)), None);
        fs::write(&pointer, "/a b/c\n").unwrap();
        assert_eq!(read_recorded_dir(Some(&pointer)), Some(PathBuf::from("/a b/c")));
    }
}
