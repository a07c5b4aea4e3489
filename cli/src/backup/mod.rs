//! `quorate backup`: a cluster's data into a folder or a bucket, and back.
//!
//! This program is a client like any other, and the only one that touches the [`repository`]. A backup is
//! a [`manifest`] that lists [`chunk`]s; those two and the [`plan`] of a restore are plain values.
//!
//! Invariants: a manifest names only chunks that are durable. No record leaves a chunk before all of that
//! chunk was checked. Progress is recorded behind the work, and all work may be done twice.

mod bucket;
mod chunk;
mod create;
mod http;
mod inspect;
mod keyspaces;
mod manifest;
mod plan;
mod repository;
mod restore;
#[cfg(test)]
mod tests;

use std::time::Duration;

use quorate_client::Client;
use quorate_proto::limits::{KNOWN_VERSION, OPERATIONS_SINCE};
use serde_json::Value;
use tokio::{task::JoinHandle, time::Instant};

use crate::exit::{CliFailure, CliResult};
use crate::output::{self, Format, OutputArgs, Table};

/// Between two records of progress, at least.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
/// A page or a chunk may take as long as so many operations: long work outlasts locks and elections.
const TIMEOUTS: u64 = 6;
/// Chunks on their way to or from the repository.
const TRANSFERS: usize = 4;

/// What can be done with backups.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up a running cluster; stores only what the repository lacks, and resumes after a kill
    Create(create::BackupCreateArgs),
    /// List the backups, oldest first
    List(inspect::BackupListArgs),
    /// Read backups in full, and name every file that is damaged or missing
    Verify(inspect::BackupVerifyArgs),
    /// Write a backup into an empty cluster of any size; resumes after a kill
    Restore(restore::BackupRestoreArgs),
}

/// Runs the command.
///
/// # Errors
/// Bad input, a damaged backup, or a cluster or repository that does not answer.
pub(crate) async fn run(command: BackupCommand) -> CliResult {
    match command {
        BackupCommand::Create(args) => create::create(&args).await,
        BackupCommand::List(args) => inspect::list(&args).await,
        BackupCommand::Verify(args) => inspect::verify(&args).await,
        BackupCommand::Restore(args) => restore::restore(&args).await,
    }
}

/// Keeps to a rate. Time that was lost is not made up for in a burst.
struct ByteThrottle {
    /// 0 for no limit.
    mib_per_sec: u32,
    due: Instant,
}

impl ByteThrottle {
    fn new(mib_per_sec: u32) -> Self {
        Self { mib_per_sec, due: Instant::now() }
    }

    /// Ends when so many more bytes are within the rate.
    fn admit(&mut self, bytes: u64) -> impl Future<Output = ()> + use<> {
        let micros = bytes.saturating_mul(1_000_000).checked_div(u64::from(self.mib_per_sec) << 20);
        self.due = Instant::now().max(self.due + Duration::from_micros(micros.unwrap_or(0)));
        let due = self.due;
        async move {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
        }
    }
}

async fn require_version(client: &Client, needed: u32) -> CliResult {
    let version = match client.placement().status().await {
        Ok(status) => status.cluster_version,
        // The status needs the role `monitor`. A cluster that enforces roles has at least this version.
        Err(error)
            if error.to_string().contains("lacks the role") && needed <= OPERATIONS_SINCE =>
        {
            OPERATIONS_SINCE
        }
        Err(error) => return Err(error.into()),
    };
    match version {
        version if version >= needed => Ok(()),
        version => Err(CliFailure::error(format!(
            "this needs cluster version {needed}, not {version}: upgrade every process, then \
             `quorate settings set cluster_version={KNOWN_VERSION}`"
        ))),
    }
}

async fn joined<T>(task: JoinHandle<T>) -> CliResult<T> {
    task.await.map_err(|error| CliFailure::error(error.to_string()))
}

fn resumable(failure: CliFailure) -> CliFailure {
    let words = format!("{}; once that is put right, the same command resumes", failure.words);
    CliFailure { words, ..failure }
}

/// What was done: a sentence for people, one row or object for programs.
fn report(shape: OutputArgs, sentence: &str, fields: Vec<(&'static str, Value)>) -> CliResult {
    let (columns, row): (Vec<_>, Vec<_>) = fields.into_iter().unzip();
    let mut table = Table::new(&columns);
    table.push(row);
    output::emit(&match shape.format() {
        Format::Table => output::folded(sentence) + "\n",
        Format::Json => format!("{}\n", table.to_json()[0]),
        Format::Plain => table.render(Format::Plain),
    })
}
