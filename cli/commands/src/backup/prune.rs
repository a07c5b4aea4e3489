//! `backup delete` and `backup prune`, which need no cluster.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use quorate_backup::protocol::StoredBackup;
use quorate_backup::prune::{Deletion, FreedFiles, unreadable_advice};
use quorate_backup::repository::Repository;
use quorate_backup::retention::Retention;
use quorate_proto::access::BACKUP_HOLD;
use serde_json::json;

use super::report;
use super::repository::RepositoryArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, OutputArgs};
use crate::terminal;

/// Arguments of `backup delete`.
#[derive(Debug, clap::Args)]
pub struct BackupDeleteArgs {
    #[command(flatten)]
    from: RepositoryArgs,
    /// Names from `backup list`, of complete, unfinished or unreadable backups
    #[arg(required = true)]
    names: Vec<String>,
    #[command(flatten)]
    deletion: DeletionArgs,
}

/// Arguments of `backup prune`.
#[derive(Debug, clap::Args)]
pub struct BackupPruneArgs {
    #[command(flatten)]
    from: RepositoryArgs,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Keep the backups and the change log needed to restore to any time in the last DURATION, such
    /// as 7d, and delete the older log [default: keep the log since the oldest kept backup]
    #[arg(long, value_name = "DURATION", value_parser = parse_age)]
    keep_log: Option<Duration>,
    #[command(flatten)]
    deletion: DeletionArgs,
}

#[derive(Debug, clap::Args)]
struct DeletionArgs {
    /// Show what would be deleted, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Delete without asking; required if there is no terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output_args: OutputArgs,
}

/// The retention rules. A backup is kept if any rule keeps it, or if there is no rule.
#[derive(Debug, clap::Args)]
struct RetentionArgs {
    /// Keep this many of the newest backups of each cluster
    #[arg(long = "keep-last", value_name = "COUNT", value_parser = parse_count)]
    last: Option<NonZeroUsize>,
    /// Keep backups that are at most this much older than their cluster's newest, such as 30d
    #[arg(long = "keep-within", value_name = "DURATION", value_parser = parse_age)]
    within: Option<Duration>,
    /// Keep the newest backup of each of the last COUNT days (UTC) that have a backup
    #[arg(long = "keep-daily", value_name = "COUNT", value_parser = parse_count)]
    daily: Option<NonZeroUsize>,
    /// Like --keep-daily, for weeks that begin on Monday
    #[arg(long = "keep-weekly", value_name = "COUNT", value_parser = parse_count)]
    weekly: Option<NonZeroUsize>,
    /// Like --keep-daily, for calendar months
    #[arg(long = "keep-monthly", value_name = "COUNT", value_parser = parse_count)]
    monthly: Option<NonZeroUsize>,
}

pub(super) async fn delete(args: &BackupDeleteArgs) -> CliResult {
    let repository = args.deletion.open(&args.from).await?;
    args.deletion.run(&Deletion::of_names(&repository, &args.names).await?).await
}

pub(super) async fn prune(args: &BackupPruneArgs) -> CliResult {
    let repository = args.deletion.open(&args.from).await?;
    let RetentionArgs { last, within, daily, weekly, monthly } = args.retention;
    let retention = Retention { last, within, daily, weekly, monthly };
    args.deletion.run(&Deletion::of_expired(&repository, &retention, args.keep_log).await?).await
}

impl DeletionArgs {
    async fn open(&self, from: &RepositoryArgs) -> CliResult<Repository> {
        if !self.dry_run {
            from.refuse_other_owner()?;
        }
        from.open().await
    }

    /// Previews the deletion or carries it out, and prints the result.
    async fn run(&self, deletion: &Deletion<'_>) -> CliResult {
        let (verb, freed) = if self.dry_run {
            ("would delete", deletion.preview().await?)
        } else {
            if !self.yes {
                let freed = deletion.preview().await?;
                confirm(&describe("permanently deletes", deletion, &freed)).await?;
            }
            ("deleted", deletion.run().await?)
        };
        for blocker in &freed.blockers {
            output::note(&format!("unused chunks are kept for a later prune: {}", advice(blocker)));
        }
        let blocked_by: BTreeSet<_> = freed.blockers.iter().map(|backup| &backup.name).collect();
        let fields = vec![
            ("dry_run", json!(self.dry_run)),
            ("deleted", json!(deletion.selected)),
            ("kept", json!(deletion.kept)),
            ("deleted_chunks", json!(freed.chunks)),
            ("freed_bytes", json!(freed.bytes)),
            ("blocked_by", json!(blocked_by)),
            ("deleted_segments", json!(freed.segments)),
        ];
        let shown = report(self.output_args, &describe(verb, deletion, &freed), fields);
        match freed.blockers.iter().all(is_active) {
            true => shown,
            false => Err(CliFailure::quiet(Code::Degraded)),
        }
    }
}

fn describe(verb: &str, deletion: &Deletion<'_>, freed: &FreedFiles) -> String {
    let log = match freed.segments {
        0 => String::new(),
        segments => format!(", {}", output::plural(segments, "log segment")),
    };
    let listed = Vec::from_iter(deletion.selected.iter().cloned()).join(", ");
    format!(
        "{verb} {}{}{log} and {} ({}), leaving {}",
        output::plural(deletion.selected.len(), "backup"),
        if listed.is_empty() { listed } else { format!(" ({listed})") },
        output::plural(freed.chunks, "unused chunk"),
        output::bytes(freed.bytes),
        output::plural(deletion.kept.len(), "complete backup"),
    )
}

/// Fails unless the user agrees on the terminal.
async fn confirm(effect: &str) -> CliResult {
    if !terminal::can_confirm() {
        return Err(CliFailure::error(format!("this {effect}; add --yes to confirm")));
    }
    let agreed = terminal::confirm(&format!("This {effect}. Continue?")).await?;
    if agreed { Ok(()) } else { Err(CliFailure::error("nothing was deleted")) }
}

/// Returns whether an unfinished backup has a recent checkpoint. This affects only the exit code.
fn is_active(backup: &StoredBackup) -> bool {
    let summary = backup.summary.as_ref();
    summary
        .is_ok_and(|it| output::elapsed_since(it.checkpoint_ms, SystemTime::now()) <= BACKUP_HOLD)
}

/// Explains why a backup blocks the deletion of chunks, and what to do about it.
fn advice(StoredBackup { name, summary, .. }: &StoredBackup) -> String {
    match summary {
        Ok(summary) => format!(
            "backup {name} is unfinished (last progress at {}); let it finish, or remove it with \
             `quorate backup delete` if it was abandoned",
            output::utc_time(summary.checkpoint_ms)
        ),
        Err(error) => unreadable_advice(name, error),
    }
}

fn parse_count(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse().map_err(|_| "expected a whole number of at least 1")
}

fn parse_age(text: &str) -> Result<Duration, String> {
    // Other backup tools read `6m` as months. Reading it as minutes would delete nearly everything.
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "m") {
        return Err("the unit `m` is ambiguous; write `min` or `months`".to_owned());
    }
    crate::duration::parse(text).ok_or_else(|| "expected a duration such as 36h or 30d".to_owned())
}
