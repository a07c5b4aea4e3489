//! `quorate backup`: backs up a cluster's data to a directory or an S3 bucket, and restores it.
//!
//! The command is an ordinary client of the cluster; no server accesses the `repository` (that
//! directory or bucket). A backup is a `manifest` that lists `chunk`s. The modules `manifest` and
//! `chunk`, the restore `plan`, `retention` and the `protocol` between backups and prunes do no IO.
//!
//! For point-in-time restore, a `stream` appends `segment`s to a `change_log`, and a restore
//! `replay`s them over a backup. The `timeline` decides, without IO, which segments are needed.
//!
//! Invariants: a manifest lists only durable chunks. A chunk is verified in full before any of its
//! records is used. Progress is recorded after the work, and all work is idempotent.

mod bucket;
mod capture;
mod change_log;
mod chunk;
mod create;
mod encryption;
mod http;
mod inspect;
mod keyspaces;
mod manifest;
mod marker;
mod plan;
mod protocol;
mod prune;
mod replay;
mod repository;
mod restore;
mod restore_point;
mod retention;
mod segment;
mod stream;
mod stream_metrics;
#[cfg(test)]
mod tests;
mod timeline;

use std::time::Duration;

use quorate_client::{Client, PlacementClient};
use quorate_proto::Tso;
use quorate_proto::limits::{KNOWN_VERSION, ROLES_AND_RESTORE_SINCE};
use quorate_proto::rate_limit::ByteLimiter;
use quorate_store::core::state::journal::watch_log::RETENTION_BYTES;
use serde_json::Value;
use tokio::{task::JoinHandle, time::Instant};

pub(crate) use self::restore::CHECKPOINT_KEY as RESTORE_CHECKPOINT_KEY;
use crate::exit::{CliFailure, CliResult};
use crate::output::{self, Format, OutputArgs, Table};

/// Minimum interval between saves of the progress from which an interrupted command resumes.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
/// Deadline for scanning one page of keys or restoring one chunk, unless `--timeout` is given. It
/// outlasts locks and elections.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of concurrent chunk transfers.
const MAX_TRANSFERS: usize = 4;

/// Subcommands of `quorate backup`.
#[derive(Debug, clap::Subcommand)]
pub enum BackupCommand {
    /// Back up a running cluster; stores only new chunks, and resumes after an interruption
    Create(create::BackupCreateArgs),
    /// Back up every change until stopped, for restores to any time; takes a full backup if needed
    Stream(stream::BackupStreamArgs),
    /// List the backups, oldest first, and the restorable windows
    List(inspect::BackupListArgs),
    /// Read backups and the change log in full, and report every damaged or missing file
    Verify(inspect::BackupVerifyArgs),
    /// Restore a backup or a past time into an empty cluster; resumes after an interruption
    Restore(restore::BackupRestoreArgs),
    /// Delete backups by name, and the chunks that no other backup needs
    Delete(prune::BackupDeleteArgs),
    /// Delete the backups that no retention rule keeps, and all unused chunks; without a rule, keep
    /// every backup
    Prune(prune::BackupPruneArgs),
}

/// Runs the command.
///
/// # Errors
/// The input is invalid, the backup is damaged, or the cluster or repository does not respond.
pub async fn run(command: BackupCommand) -> CliResult {
    match command {
        BackupCommand::Create(args) => create::create(&args).await,
        BackupCommand::Stream(args) => stream::stream(&args).await,
        BackupCommand::List(args) => inspect::list(&args).await,
        BackupCommand::Verify(args) => inspect::verify(&args).await,
        BackupCommand::Restore(args) => restore::restore(&args).await,
        BackupCommand::Delete(args) => prune::delete(&args).await,
        BackupCommand::Prune(args) => prune::prune(&args).await,
    }
}

/// Prints a warning if a backup stream is running or has run recently. `effect` is the start of a
/// sentence, such as "this recovery ends".
pub(crate) async fn warn_if_streaming(placement: &PlacementClient, effect: &str) {
    // If placement does not respond, the command itself reports that.
    if placement.history(Tso::MAX).await.is_ok_and(|it| it.has_backup_stream) {
        output::note(&format!(
            "warning: {effect} the cluster's backup stream with a gap; \
             `quorate backup stream --new-window` then continues with a new full backup"
        ));
    }
}

/// Prints a warning if writing `raw_bytes` of raw keys at full speed can outrun a backup stream.
pub(crate) async fn warn_of_bulk_write(client: &Client, raw_bytes: u64) {
    // A region's record of a small change is about twice the size of its key and value.
    if raw_bytes > RETENTION_BYTES / 2 {
        let effect = "writing a lot of raw data faster than it is backed up can end";
        warn_if_streaming(client.placement(), effect).await;
    }
}

/// Drives a [`ByteLimiter`] with the real clock.
struct ByteThrottle {
    limiter: ByteLimiter,
    started: Instant,
}

impl ByteThrottle {
    /// Creates a throttle. A rate of 0 means no limit.
    fn new(mib_per_sec: u32) -> Self {
        Self { limiter: ByteLimiter::empty(u64::from(mib_per_sec) << 20), started: Instant::now() }
    }

    /// Returns a future that completes once `bytes` more bytes fit within the rate.
    fn admit(&mut self, bytes: u64) -> impl Future<Output = ()> + use<> {
        let now = Instant::now();
        let due = now + self.limiter.pace(bytes, now - self.started);
        async move {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
        }
    }
}

/// Fails if the cluster version is below `needed`. Returns a lower bound of the version.
pub(crate) async fn require_version(client: &Client, needed: u32) -> CliResult<u32> {
    let version = match client.placement().status().await {
        Ok(status) => status.cluster_version,
        // Reading the status requires the `monitor` role. A permission error shows that the cluster
        // enforces roles, so its version is at least `ROLES_AND_RESTORE_SINCE`.
        Err(error) if error.is_permission_denied() && needed <= ROLES_AND_RESTORE_SINCE => {
            ROLES_AND_RESTORE_SINCE
        }
        Err(error) => return Err(error.into()),
    };
    match version {
        version if version >= needed => Ok(version),
        version => Err(CliFailure::error(format!(
            "this command needs cluster version {needed}, not {version}: upgrade every process, \
             then `quorate settings set cluster_version={KNOWN_VERSION}`"
        ))),
    }
}

async fn join_task<T>(task: JoinHandle<T>) -> CliResult<T> {
    task.await.map_err(|error| CliFailure::error(error.to_string()))
}

fn with_resume_hint(failure: CliFailure) -> CliFailure {
    let message = format!("{}; fix that, then rerun the command to resume", failure.message);
    CliFailure { message, ..failure }
}

/// Prints the result: a sentence in table format, otherwise one row or JSON object.
pub(crate) fn report(
    output_args: OutputArgs,
    sentence: &str,
    fields: Vec<(&'static str, Value)>,
) -> CliResult {
    let (columns, row): (Vec<_>, Vec<_>) = fields.into_iter().unzip();
    let mut table = Table::new(&columns);
    table.push(row);
    output::emit_done(&match output_args.format() {
        Format::Table => output::fold_to_terminal(sentence) + "\n",
        Format::Json => format!("{}\n", table.to_json()[0]),
        Format::Plain => table.render(Format::Plain),
    })
}
