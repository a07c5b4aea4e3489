//! `backup delete` and `backup prune`, which need no cluster. Both delete manifests first, and then
//! all change log segments and chunks (data files shared between backups) that no remaining backup
//! needs.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_proto::{Tso, access::BACKUP_HOLD};
use serde_json::json;

use super::change_log::{self, ChangeLogs};
use super::protocol::{self, GarbageCollectionResult, Inventory, StoredBackup};
use super::report;
use super::repository::{Repository, RepositoryArgs};
use super::retention::{Retention, parse_age};
use super::timeline::{LogTrim, Timeline};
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
    retention: Retention,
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

pub(super) async fn delete(args: &BackupDeleteArgs) -> CliResult {
    let repository = args.from.open().await?;
    let backups = Inventory::read(&repository, &[]).await?.backups;
    let known = names(&backups);
    if let Some(name) = args.names.iter().find(|name| !known.contains(*name)) {
        return Err(CliFailure::error(format!(
            "no backup is called {name:?}, so nothing was deleted: `quorate backup list` shows the \
             names, and `quorate backup prune` finishes an interrupted deletion"
        )));
    }
    args.deletion.run(&repository, backups, &args.names.iter().cloned().collect(), None).await
}

pub(super) async fn prune(args: &BackupPruneArgs) -> CliResult {
    let repository = args.from.open().await?;
    let backups = Inventory::read(&repository, &[]).await?.backups;
    if let Some(unreadable) = backups.iter().find(|backup| backup.summary.is_err()) {
        return Err(CliFailure::error(format!("nothing was deleted: {}", advice(unreadable))));
    }
    let id = |backup: &StoredBackup| {
        let summary = backup.summary.as_ref().ok().filter(|_| backup.is_published())?;
        Some((summary.cluster_id, summary.snapshot_ts.physical_ms))
    };
    let expired = args.retention.expired(&backups.iter().filter_map(id).collect(), now_ms());
    let mut expired =
        names(backups.iter().filter(|it| id(it).is_some_and(|id| expired.contains(&id))));
    let logs = ChangeLogs::read(&repository, &[]).await?;
    // Point-in-time restore replays the change log on top of a full backup, so keep the backups
    // that it needs even if they have expired.
    let mut bases = Vec::from_iter(logs.timelines.values().flat_map(Timeline::newest_bases));
    if let Some(keep) = args.keep_log {
        let now = Tso::of_ms(now_ms());
        bases.extend(logs.timelines.values().flat_map(|it| it.bases_within(keep, now)));
    }
    for base in bases {
        if expired.remove(&base.name) {
            output::note(&format!("keeping backup {}: the change log needs it", base.name));
        }
    }
    args.deletion.run(&repository, backups, &expired, args.keep_log).await
}

impl DeletionArgs {
    /// Deletes those of the `backups` whose names are `selected`, and prints the result.
    async fn run(
        &self,
        repository: &Repository,
        backups: Vec<StoredBackup>,
        selected: &BTreeSet<String>,
        keep_log: Option<Duration>,
    ) -> CliResult {
        let (deleted, kept): (Vec<_>, Vec<_>) =
            backups.into_iter().partition(|backup| selected.contains(&backup.name));
        let kept = names(kept.iter().filter(|backup| backup.is_published()));
        let freed_bytes =
            |it: &GarbageCollectionResult| it.chunks.iter().map(|(_, size)| size).sum::<u64>();
        let trims = async || -> CliResult<Vec<(u64, LogTrim)>> {
            Ok(ChangeLogs::read(repository, &deleted)
                .await?
                .plan_trims(keep_log, Tso::of_ms(now_ms())))
        };
        let count_segments =
            |trims: &[(u64, LogTrim)]| trims.iter().map(|(_, it)| it.segments.len()).sum::<usize>();
        let describe = |verb: &str, collection: &GarbageCollectionResult, segments: usize| {
            let log = match segments {
                0 => String::new(),
                _ => format!(", {}", output::plural(segments, "log segment")),
            };
            let listed = Vec::from_iter(selected.iter().cloned()).join(", ");
            format!(
                "{verb} {}{}{log} and {} ({}), leaving {}",
                output::plural(selected.len(), "backup"),
                if listed.is_empty() { listed } else { format!(" ({listed})") },
                output::plural(collection.chunks.len(), "unused chunk"),
                output::bytes(freed_bytes(collection)),
                output::plural(kept.len(), "complete backup"),
            )
        };
        let preview = async || -> CliResult<GarbageCollectionResult> {
            let rest = Inventory::read(repository, &deleted).await?;
            Ok(GarbageCollectionResult {
                chunks: rest.garbage(repository).await?,
                blockers: rest.blockers(),
            })
        };
        let (verb, collection, segments) = if self.dry_run {
            ("would delete", preview().await?, count_segments(&trims().await?))
        } else {
            if !self.yes {
                confirm(&describe(
                    "permanently deletes",
                    &preview().await?,
                    count_segments(&trims().await?),
                ))
                .await?;
            }
            protocol::delete_backups(repository, &deleted).await?;
            let clean_up = async {
                let trims = trims().await?;
                change_log::delete_segments(repository, &trims).await?;
                repository.remove_partial_chunks(BACKUP_HOLD).await?;
                let collected = protocol::collect_garbage(repository, rand::random).await;
                let hint = "after fixing that, `quorate backup prune` deletes the remaining chunks";
                let collected =
                    collected.map_err(|it| CliFailure::error(format!("{}; {hint}", it.message)))?;
                CliResult::Ok(("deleted", collected, count_segments(&trims)))
            };
            clean_up.await.map_err(|failure| match deleted.is_empty() {
                true => failure,
                false => failure.after("the backups are deleted"),
            })?
        };
        for blocker in &collection.blockers {
            output::note(&format!("unused chunks are kept for a later prune: {}", advice(blocker)));
        }
        let fields = vec![
            ("dry_run", json!(self.dry_run)),
            ("deleted", json!(selected)),
            ("kept", json!(kept)),
            ("deleted_chunks", json!(collection.chunks.len())),
            ("freed_bytes", json!(freed_bytes(&collection))),
            ("blocked_by", json!(names(&collection.blockers))),
            ("deleted_segments", json!(segments)),
        ];
        let shown = report(self.output_args, &describe(verb, &collection, segments), fields);
        match collection.blockers.iter().all(is_active) {
            true => shown,
            false => Err(CliFailure::quiet(Code::Degraded)),
        }
    }
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Fails unless the user agrees on the terminal.
async fn confirm(effect: &str) -> CliResult {
    if !terminal::can_confirm() {
        return Err(CliFailure::error(format!("this {effect}; add --yes to confirm")));
    }
    let agreed = terminal::confirm(&format!("This {effect}. Continue?")).await?;
    if agreed { Ok(()) } else { Err(CliFailure::error("nothing was deleted")) }
}

fn names<'a>(backups: impl IntoIterator<Item = &'a StoredBackup>) -> BTreeSet<String> {
    backups.into_iter().map(|backup| backup.name.clone()).collect()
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
        Err(failure) => format!(
            "{}; replace it from a copy, or remove {name} with `quorate backup delete`",
            failure.message
        ),
    }
}
