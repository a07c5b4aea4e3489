//! `quorate kv import --dry-run`: checks a whole file, and shows its first records. It needs no cluster.

use quorate_client::bulk::BulkRecord;
use quorate_proto::key;
use serde_json::json;
use tokio::sync::mpsc;

use super::batches::{Findings, ImportEvent};
use super::{ImportArgs, display_name, read_failure};
use crate::exit::{CliFailure, CliResult, Code};
use crate::kv::expiry;
use crate::kv::progress::FileProgress;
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
    let mut first: Vec<BulkRecord> = Vec::new();
    let mut findings = Findings::default();
    while let Some(event) = events.recv().await {
        match event {
            ImportEvent::Batch(records, position) => {
                progress.advance(records.len() as u64, position);
                let shown = records.iter().take(SHOWN_RECORDS - first.len());
                first.extend(shown.cloned());
            }
            ImportEvent::Bad(number, why) => {
                findings.bad_lines += 1;
                progress.warn(&format!("{file} line {number}: {why}"));
            }
            ImportEvent::Repeat(repeat) => findings.add_repeat(&repeat, &file, &mut progress),
            ImportEvent::ReadError(error) => {
                return Err(read_failure(&error, &args.file, 0));
            }
        }
    }
    let Findings { bad_lines, repeats, .. } = findings;
    let records = progress.records();
    drop(progress);
    let text = match args.output_args.format() {
        Format::Json => {
            let show = |record: &BulkRecord| {
                let mut object = output::json_pair(&record.key, Some(&record.value));
                if let Some(expires_ms) = record.expires_ms {
                    object["expires"] = json!(expiry::format_time(expires_ms));
                }
                object
            };
            let first = Vec::from_iter(first.iter().map(show));
            json!({
                "dry_run": true, "records": records, "bad_lines": bad_lines,
                "repeated_keys": repeats, "first": first,
            })
            .to_string()
        }
        Format::Table | Format::Plain => {
            let show = |BulkRecord { key, value, expires_ms }: &BulkRecord| {
                let suffix = expiry::tsv_suffix(*expires_ms);
                format!("{}\t{}{suffix}\n", key::display(key), key::display(value))
            };
            let first: String = first.iter().map(show).collect();
            let records = output::plural(records, "record");
            let bad_lines = output::plural(bad_lines, "bad line");
            let repeats = findings.describe_repeats();
            format!("{first}dry run: {records} and {bad_lines}{repeats}; nothing was written")
        }
    };
    output::emit(&format!("{text}\n"))?;
    match bad_lines {
        0 => Ok(()),
        _ => Err(CliFailure::quiet(if args.strict { Code::Error } else { Code::Degraded })),
    }
}
