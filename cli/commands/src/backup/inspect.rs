//! `backup list` and `backup verify`, which need no cluster.

use quorate_backup::change_log::{describe_window, show_end, show_time};
use quorate_backup::inspect::{self, Listing, Verification};
use quorate_backup::timeline::Window;
use serde_json::{Value, json};

use super::repository::RepositoryArgs;
use crate::exit::{CliFailure, CliResult, Code};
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
    /// Backup name from `backup list`, or `latest` for the newest one and the change log since
    /// then [default: all, and the change log]
    name: Option<String>,
    #[command(flatten)]
    output_args: OutputArgs,
}

pub(super) async fn list(args: &BackupListArgs) -> CliResult {
    let (repository, format) = (args.from.open().await?, args.output_args.format());
    let Listing { backups, windows, is_damaged } = inspect::list(&repository).await?;
    let outcome = if is_damaged { Err(CliFailure::quiet(Code::Degraded)) } else { Ok(()) };
    if args.windows {
        if windows.is_empty() {
            output::note("no change log continues a full backup: see `quorate backup stream`");
        }
        return outcome.and(output::emit(&window_table(windows).render(format)));
    }
    let size =
        |bytes| if format == Format::Table { json!(output::bytes(bytes)) } else { json!(bytes) };
    let mut table =
        Table::new(&["name", "state", "cluster", "timestamp", "keys", "bytes", "stored_bytes"]);
    for backup in backups {
        let state = if backup.is_published() { "complete" } else { "unfinished" };
        let name = json!(backup.name);
        table.push(match backup.summary {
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
            Err(_) => [vec![name, json!("unreadable")], vec![Value::Null; 5]].concat(),
        });
    }
    let emit_result = output::emit(&table.render(format));
    windows.into_iter().for_each(|window| output::note(&describe_window(window)));
    outcome.and(emit_result)
}

fn window_table(windows: Vec<(u64, Window)>) -> Table {
    let mut table = Table::new(&["cluster", "from", "until", "from_timestamp", "until_timestamp"]);
    for (cluster_id, Window { from, until }) in windows {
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
    let Verification { backups, log } = inspect::verify(&repository, args.name.as_deref()).await?;
    let failed = backups.iter().filter(|(_, problems)| !problems.is_empty()).count();
    let is_log_intact = log.as_ref().is_none_or(Vec::is_empty);
    let mut table = Table::new(&["name", "state", "problem"]).with_sentences(&["problem"]);
    for (name, problems) in backups.into_iter().chain(log.map(|it| ("log".to_owned(), it))) {
        let name = output::escaped(name.as_bytes());
        if problems.is_empty() {
            table.push(vec![name.clone(), json!("intact"), Value::Null]);
        }
        for problem in problems {
            table.push(vec![name.clone(), json!("failed"), json!(problem)]);
        }
    }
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
