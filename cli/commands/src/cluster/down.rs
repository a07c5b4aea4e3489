//! `quorate down`: stops exactly the processes that `quorate up` started.

use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use super::description::{ClusterDescription, FILE, ProcessDescription, ProcessRole};
use super::find;
use super::lock::DirLock;
use super::members;
use super::shutdown::{STOP_TIMEOUT, stop};
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Stops the cluster that `quorate up` started; its data stays.
#[derive(Clone, Debug, clap::Args)]
pub struct DownArgs {
    /// The data directory given to `quorate up` [default: the nearest data/dev, else the last one
    /// started]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Kill processes that do not exit in time
    #[arg(long)]
    force: bool,
}

/// Runs the command.
///
/// # Errors
/// No cluster is found, or a process does not exit.
pub fn down(args: &DownArgs) -> CliResult {
    let (dir, cluster) = match &args.data {
        Some(dir) => match ClusterDescription::load(dir)? {
            Some(cluster) => (dir.canonicalize().unwrap_or_else(|_| dir.clone()), cluster),
            None => {
                return Err(CliFailure::error(format!(
                    "{} holds no cluster: pass the directory that `quorate up` was given",
                    dir.display()
                )));
            }
        },
        None => find::local_despite_node()?,
    };
    let _lock = DirLock::take(&dir)?;
    let started_at = Instant::now();
    let gateways = running(&cluster, ProcessRole::Etcd);
    let mut still_running = stop(&gateways, args.force)?;
    // Stop stores next, so that placement is still up while they transfer their leaders. Stop one
    // store at a time, so that its leaders can move to the stores that still run.
    let stores = running(&cluster, ProcessRole::Store);
    for store in &stores {
        still_running.extend(stop(&[store], args.force)?);
    }
    let members = running(&cluster, ProcessRole::Placement);
    still_running.extend(stop(&members, args.force)?);
    if !still_running.is_empty() {
        return Err(CliFailure::error(format!(
            "still running after {} s: {}; wait and run `quorate down` again, or kill them with \
             --force",
            STOP_TIMEOUT.as_secs(),
            still_running.join(", ")
        )));
    }
    let stopped = gateways.len() + stores.len() + members.len();
    if cluster.ephemeral {
        discard(&dir, &cluster)?;
    }
    let data_note = if cluster.ephemeral { "data discarded" } else { "data kept" };
    let message = if stopped == 0 {
        format!("not running; {data_note} ({})\n", dir.display())
    } else {
        let took = started_at.elapsed().as_secs_f64();
        format!("stopped {stopped} processes in {took:.1} s; {data_note} ({})\n", dir.display())
    };
    output::emit_done(&message)
}

fn running(cluster: &ClusterDescription, role: ProcessRole) -> Vec<&ProcessDescription> {
    cluster.members_with_role(role).filter(|member| member.running_process().is_some()).collect()
}

/// Removes the files that `up` created for an ephemeral cluster, and the directory itself only if
/// it is then empty.
fn discard(dir: &Path, cluster: &ClusterDescription) -> CliResult {
    find::forget(dir);
    let files = [FILE, members::FILE, "placement.toml", "store.toml", "lock"];
    let remove = || {
        for member in &cluster.members {
            ignore_not_found(fs::remove_dir_all(ClusterDescription::data_dir_of(dir, member)))?;
            ignore_not_found(fs::remove_file(ClusterDescription::log_of(dir, member)))?;
        }
        for created in files {
            ignore_not_found(fs::remove_file(dir.join(created)))?;
        }
        ignore_not_found(remove_if_empty(&dir.join("logs")))?;
        remove_if_empty(dir)
    };
    remove().map_err(|error| {
        CliFailure::error(format!(
            "{} cannot be removed: {error}; remove it by hand",
            dir.display()
        ))
    })
}

fn remove_if_empty(dir: &Path) -> io::Result<()> {
    match fs::remove_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        other => other,
    }
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_created_by_up_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let member = ProcessDescription {
            role: ProcessRole::Store,
            number: 1,
            address: String::new(),
            status_address: String::new(),
            process: None,
        };
        let cluster = ClusterDescription::new(true, vec![member]);
        cluster.save(dir.path()).unwrap();
        fs::create_dir_all(dir.path().join("store-1")).unwrap();
        fs::create_dir_all(dir.path().join("logs")).unwrap();
        fs::write(dir.path().join("logs/store-1.log"), "").unwrap();
        fs::write(dir.path().join("logs/letter.txt"), "mine").unwrap();
        discard(dir.path(), &cluster).unwrap();
        let left: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
        assert_eq!(left.len(), 1, "the unrelated file stays: {left:?}");
        fs::remove_file(dir.path().join("logs/letter.txt")).unwrap();
        discard(dir.path(), &cluster).unwrap();
        assert!(!dir.path().exists());
    }
}
