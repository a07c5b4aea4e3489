//! `quorate backup`: the flags and the output of the commands that drive [`quorate_backup`].

mod create;
mod inspect;
mod prune;
mod repository;
mod restore;
mod stream;

use std::time::Duration;

use serde_json::Value;

use crate::exit::CliResult;
use crate::output::{self, Format, OutputArgs, Table};

/// Deadline for scanning one page of keys or restoring one chunk, unless `--timeout` is given. It
/// outlasts locks and elections.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);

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
