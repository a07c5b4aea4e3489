//! `backup list` and `backup verify`, which need no cluster. Both continue past a damaged file.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::MAX_TRANSFERS;
use super::change_log::{self, ChangeLogs, describe_window, show_end, show_time};
use super::manifest::BackupManifest;
use super::protocol::Inventory;
use super::repository::{Repository, RepositoryArgs};
use super::timeline::Window;
use crate::exit::{CliFailure, CliResult, Code};
use crate::kv::progress::FileProgress;
use crate::output::{self, Format, OutputArgs, Table};

/// Arguments of `backup list`.
#[derive(Debug, clap::Args)]
pub struct BackupListArgs {
    #[command(flatten)]
    from: RepositoryArgs,
    /// List only the periods that `backup restore --at` can restore
    #[arg(long)]
    windows: bool,
    #[command(flatten)]
    output_args: OutputArgs,
}

/// Arguments of `backup verify`.
#[derive(Debug, clap::Args)]
pub struct BackupVerifyArgs {
    #[command(flatten)]
    from: RepositoryArgs,
    /// Backup name from `backup list`, or `latest` [default: all, and the change log]
    name: Option<String>,
    #[command(flatten)]
    output_args: OutputArgs,
}

pub(super) async fn list(args: &BackupListArgs) -> CliResult {
    let (repository, format) = (args.from.open().await?, args.output_args.format());
    let size =
        |bytes| if format == Format::Table { json!(output::bytes(bytes)) } else { json!(bytes) };
    let mut table =
        Table::new(&["name", "state", "cluster", "timestamp", "keys", "bytes", "stored_bytes"]);
    let mut outcome = Ok(());
    let logs = ChangeLogs::read(&repository, &[]).await?;
    logs.warn_of_forks();
    for message in logs.missing_segment_messages(&repository) {
        output::note(&message);
        outcome = Err(CliFailure::quiet(Code::Degraded));
    }
    for dir in ["backups", "pending"] {
        for stray in repository.listing(dir).await?.1 {
            let stray = quorate_proto::key::display(stray.as_bytes());
            output::note(&format!("ignoring {dir}/{stray}: not the name of a backup"));
        }
    }
    let mut backups = Inventory::read(&repository, &[]).await?.backups;
    backups.sort_by_key(|backup| !backup.is_published());
    let mut listed = BTreeSet::new();
    for backup in backups {
        let state = if backup.is_published() { "complete" } else { "unfinished" };
        let name = json!(backup.name);
        table.push(match backup.summary {
            // One backup can have a manifest in each of `backups/` (complete), `pending/`
            // (checkpoint) and `claims/` (being published) at once.
            Ok(summary) if !listed.insert((backup.name.clone(), summary.cluster_id)) => continue,
            // 64-bit numbers are strings, because JSON parsers would round them.
            Ok(summary) => vec![
                name,
                json!(state),
                json!(summary.cluster_id.to_string()),
                json!(summary.snapshot_ts.as_u64().to_string()),
                json!(summary.keys),
                size(summary.bytes),
                size(summary.stored_bytes),
            ],
            Err(failure) => {
                output::note(&failure.message);
                outcome = Err(CliFailure::quiet(Code::Degraded));
                [vec![name, json!("unreadable")], vec![Value::Null; 5]].concat()
            }
        });
    }
    if args.windows {
        return outcome.and(output::emit(&window_table(&logs).render(format)));
    }
    let emit_result = output::emit(&table.render(format));
    logs.windows().for_each(|window| output::note(&describe_window(window)));
    outcome.and(emit_result)
}

fn window_table(logs: &ChangeLogs) -> Table {
    let mut table = Table::new(&["cluster", "from", "until", "from_timestamp", "until_timestamp"]);
    for (cluster_id, Window { from, until }) in logs.windows() {
        let row = [
            cluster_id.to_string(),
            show_time(from),
            show_end(until),
            from.to_string(),
            until.to_string(),
        ];
        table.push(row.map(Value::from).into());
    }
    table
}

pub(super) async fn verify(args: &BackupVerifyArgs) -> CliResult {
    let repository = args.from.open().await?;
    let names = match &args.name {
        Some(name) => vec![name.clone()],
        None => repository.backups().await?,
    };
    let mut table = Table::new(&["name", "state", "problem"]).with_sentences(&["problem"]);
    let (mut checked, mut failed) = (BTreeMap::new(), 0);
    for listed in names {
        let (name, problems) = match repository.load_backup(&listed).await {
            Ok(manifest) => {
                (manifest.name(), problems(&repository, &manifest, &mut checked).await?)
            }
            Err(failure) => (listed.clone(), vec![failure.message]),
        };
        if !problems.is_empty()
            && args.name.is_none()
            && !repository.manifest_names("backups").await?.contains(&listed)
        {
            output::note(&format!("skipping backup {listed}: it has just been deleted"));
            continue;
        }
        let name = output::escaped(name.as_bytes());
        match problems.is_empty() {
            true => table.push(vec![name.clone(), json!("intact"), Value::Null]),
            false => failed += 1,
        }
        for problem in problems {
            table.push(vec![name.clone(), json!("failed"), json!(problem)]);
        }
    }
    let is_log_intact = args.name.is_some() || verify_log(&repository, &mut table).await?;
    let emit_result = output::emit(&table.render(args.output_args.format()));
    if failed == 0 && !is_log_intact {
        return Err(CliFailure::error(
            "the change log is damaged: replace the files from a copy, or run \
             `quorate backup create` so that later times can be restored",
        ));
    }
    if failed == 0 {
        return emit_result;
    }
    Err(CliFailure::error(format!(
        "{} cannot be restored: replace the damaged files from a copy, or run `quorate backup create --repair`",
        output::plural(failed, "backup")
    )))
}

/// Reads every log segment, and adds the results to `table`. Returns whether all are intact.
async fn verify_log(repository: &Repository, table: &mut Table) -> CliResult<bool> {
    let logs = ChangeLogs::read(repository, &[]).await?;
    logs.warn_of_forks();
    let mut problems = logs.missing_segment_messages(repository);
    let names = logs.timelines.values().flat_map(|timeline| timeline.segments.values());
    let reads =
        names.map(|name| async move { (name, change_log::read_segment(repository, name).await) });
    let mut reads = stream::iter(reads).buffered(MAX_TRANSFERS);
    while let Some((name, read)) = reads.next().await {
        let Err(failure) = read? else { continue };
        // A concurrent prune may have deleted the segment. It first records a *floor*, the time up
        // to which it deletes segments.
        let floors = change_log::floors(repository).await?;
        if !floors.iter().any(|(id, floor)| *id == name.cluster_id && name.sealed_ts <= *floor) {
            problems.push(failure.message);
        }
    }
    if problems.is_empty() && !logs.timelines.is_empty() {
        table.push(vec![json!("log"), json!("intact"), Value::Null]);
    }
    for problem in &problems {
        table.push(vec![json!("log"), json!("failed"), json!(problem)]);
    }
    Ok(problems.is_empty())
}

/// Returns the problems of a backup's chunks. Shared chunks already in `checked` are not reread.
async fn problems(
    repository: &Repository,
    manifest: &BackupManifest,
    checked: &mut BTreeMap<String, Option<String>>,
) -> CliResult<Vec<String>> {
    let new: Vec<_> =
        manifest.chunks.iter().filter(|chunk| !checked.contains_key(&chunk.path())).collect();
    let mut progress = FileProgress::new("verify", Some(new.iter().map(|chunk| chunk.bytes).sum()));
    let reads = stream::iter(new)
        .map(|entry| async move { (entry, repository.try_read_chunk(entry).await) });
    let (mut reads, mut position) = (reads.buffer_unordered(MAX_TRANSFERS), 0);
    while let Some((entry, read)) = reads.next().await {
        checked.insert(entry.path(), read?.err().map(|failure| failure.message));
        position += entry.bytes;
        progress.advance(entry.keys, position);
    }
    Ok(manifest.chunks.iter().filter_map(|chunk| checked[&chunk.path()].clone()).collect())
}
