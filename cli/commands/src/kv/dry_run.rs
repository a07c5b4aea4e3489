//! `quorate kv import --dry-run`: checks a whole file, and shows its first records. It needs no cluster.

use quorate_client::KvPair;
use quorate_proto::key;
use serde_json::json;
use tokio::sync::mpsc;

use super::batches::ImportEvent;
use super::import::{ImportArgs, display_name, read_failure};
use super::progress::FileProgress;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Format};

/// The number of records that are shown.
const SHOWN_RECORDS: usize = 5;

/// Reports what an import with `args` would, and ends with the same exit code.
pub(super) async fn check(
    args: &ImportArgs,
    mut events: mpsc::Receiver<ImportEvent>,
    mut progress: FileProgress,
) -> CliResult {
    let file = display_name(&args.file);
    let mut first: Vec<KvPair> = Vec::new();
    let mut bad_lines = 0;
    while let Some(event) = events.recv().await {
        match event {
            ImportEvent::Batch(pairs, position) => {
                progress.advance(pairs.len() as u64, position);
                let shown = pairs.iter().take(SHOWN_RECORDS - first.len());
                first.extend(shown.cloned());
            }
            ImportEvent::Bad(number, why) => {
                bad_lines += 1;
                progress.warn(&format!("{file} line {number}: {why}"));
            }
            ImportEvent::Warning(number, warning) => {
                progress.warn(&format!("{file} line {number}: {warning}"));
            }
            ImportEvent::ReadError(error) => {
                return Err(read_failure(&error, &args.file, Some(args), 0));
            }
        }
    }
    let records = progress.records();
    drop(progress);
    let text = match args.output_args.format() {
        Format::Json => {
            let first = Vec::from_iter(
                first.iter().map(|(key, value)| output::json_pair(key, Some(value))),
            );
            json!({"dry_run": true, "records": records, "bad_lines": bad_lines, "first": first})
                .to_string()
        }
        Format::Table | Format::Plain => {
            let first: String = first
                .iter()
                .map(|(key, value)| key::display(key) + "\t" + &key::display(value) + "\n")
                .collect();
            let (records, bad_lines) =
                (output::plural(records, "record"), output::plural(bad_lines, "bad line"));
            format!("{first}dry run: {records} and {bad_lines}; nothing was written")
        }
    };
    output::emit(&format!("{text}\n"))?;
    match bad_lines {
        0 => Ok(()),
        _ => Err(CliFailure::quiet(if args.strict { Code::Error } else { Code::Degraded })),
    }
}
