//! `quorate kv watch`: prints changes as they happen, and the revision from which to resume.
//!
//! A revision is printed only after all events before it, so resuming never skips an event.

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use quorate_client::{IntoKeyRange as _, WatchEvent, Watcher};
use quorate_proto::key;
use serde_json::json;

use super::change_feed::{self, FeedArgs};
use super::kind::{KindArgs, KvKind};
use super::other_kinds::note_while_watching;
use super::range::{self, RangeArgs};
use super::revisions::{PrintedRevision, RENEW_INTERVAL, RevisionFiles};
use super::{LazyClient, parse_bytes, wildcard};
use crate::cluster::find;
use crate::cutoff::Cutoff;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Format};
use crate::terminal;

/// Approximate number of bytes buffered per write while more events are ready.
pub(super) const BURST_BYTES: usize = 16 << 10;
/// Maximum size of a revision that an event holds in full: about 4 KiB of text.
const EVENT_REVISION_BYTES: usize = 3 << 10;
/// The same for the first and the last note: about 64 KiB of text, half the limit of an argument.
const NOTE_REVISION_BYTES: usize = 48 << 10;

/// Prints changes.
#[derive(Clone, Debug, clap::Args)]
#[command(
    mut_arg("start", |arg| arg.index(1).value_name("KEY").help("The key, or with END the start of a range [default: all keys]")),
    mut_arg("end", |arg| arg.index(2).help("End of the range (exclusive); if empty, the range is unbounded")),
    mut_arg("prefix", |arg| arg.help("Watch keys with this prefix, instead of KEY and END")),
    after_help = "\
Prints one line per event: put KEY VALUE, delete KEY, expire KEY, delete-range START END, or missed START \
END for changes that are no longer kept (then the exit code is 2). The revision to resume from is \
printed on stderr when the watch is ready and when it ends, and with -o json in every event.

With --txn, prints whole transactions in commit order: a line put KEY VALUE or delete KEY for each change, \
then commit TIMESTAMP. With -o json, each commit is one line."
)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Resume an earlier watch after this revision, with the same keys; @FILE reads it from a file
    #[arg(long, value_parser = PrintedRevision::from_argument, allow_hyphen_values = true, conflicts_with_all = ["start", "end", "prefix", "from_key", "txn", "after", "previous", "resolved"])]
    revision: Option<PrintedRevision>,
    #[command(flatten)]
    kind: KindArgs,
    #[command(flatten)]
    feed: FeedArgs,
    /// Exit after this many events (with --txn: commits)
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,
    #[command(flatten)]
    output_args: output::OutputArgs,
}

/// Runs the command. The exit code is 2 if changes were missed.
///
/// # Errors
/// The input is invalid, or the watch fails.
pub(super) async fn watch(args: WatchArgs, cluster: &LazyClient) -> CliResult {
    let range = match (&args.range.start, &args.range.end) {
        (Some(key), None) if !key.is_empty() => {
            quorate_client::only(parse_bytes(key, "key")?).into_key_range()
        }
        _ => args.range.non_empty_range()?,
    };
    wildcard::note(args.range.prefix.as_deref());
    let cutoff = Cutoff::after(cluster.connection.given_timeout());
    let client = cutoff.run(cluster.client()).await?;
    let limit = args.limit.unwrap_or(u64::MAX);
    let format = args.output_args.format();
    if args.kind.kind() == KvKind::Transactional {
        return change_feed::follow(client, range, args.feed, limit, format, cutoff).await;
    }
    // A resumed watch has its keys in the revision.
    let noted_range = (args.revision.is_none() && !args.kind.names_raw()).then_some(&range);
    let mut files = RevisionFiles::new(find::state_dir());
    let mut watch = match args.revision {
        Some(revision) => client.resume_watch(&files.load(revision)?),
        None => cutoff.run(client.watch(range.clone())).await?,
    };
    let exit_signal = terminal::exit_signal()?;
    let printed = files.revision(&mut watch, EVENT_REVISION_BYTES);
    let mut printer = WatchPrinter { watch, files, format, printed, writing: false, missed: false };
    output::note(&format!("watching from revision {}", printer.revision_for_note()?));
    let outcome = tokio::select! {
        biased;
        () = exit_signal => Ok(()),
        outcome = printer.print(limit) => outcome,
        never = note_while_watching(client, KvKind::Raw, noted_range) => match never {},
    };
    // After a closed pipe it is unknown how many events were consumed, so print no revision.
    if outcome != Err(CliFailure::quiet(Code::Done)) {
        let revision = match printer.revision_for_note() {
            Ok(revision) => revision,
            Err(failure) => return outcome.and(Err(failure)),
        };
        output::note(&format!("to resume, replace the key arguments with --revision {revision}"));
    }
    outcome?;
    if printer.missed { Err(CliFailure::quiet(Code::Degraded)) } else { Ok(()) }
}

/// A watch, and the revision up to which its events have reached stdout.
struct WatchPrinter {
    watch: Watcher,
    files: RevisionFiles,
    format: Format,
    printed: PrintedRevision,
    /// Whether events after `printed` have been received but not written yet.
    writing: bool,
    missed: bool,
}

impl WatchPrinter {
    async fn print(&mut self, mut left: u64) -> CliResult {
        let mut text = String::new();
        while left > 0 {
            let next = match self.watch.next().now_or_never() {
                Some(next) => next,
                None => {
                    self.flush(&mut text).await?;
                    self.wait().await
                }
            };
            let event = match next {
                Some(Ok(event)) => event,
                Some(Err(error)) => return self.flush(&mut text).await.and(Err(error.into())),
                None => break,
            };
            if let WatchEvent::Missed { range } = &event {
                self.missed = true;
                let keys = range::describe(range);
                output::note(&format!(
                    "missed changes to {keys}, which are no longer kept: `quorate kv scan` reads \
                     the current values"
                ));
            }
            self.writing = true;
            text += &line(&event, self.format, || {
                self.files.revision(&mut self.watch, EVENT_REVISION_BYTES).to_string()
            });
            left -= 1;
            if text.len() >= BURST_BYTES {
                self.flush(&mut text).await?;
            }
        }
        self.flush(&mut text).await
    }

    /// Waits for the next item, and meanwhile keeps the revisions of the last events valid.
    async fn wait(&mut self) -> Option<quorate_client::Result<WatchEvent>> {
        loop {
            match tokio::time::timeout(RENEW_INTERVAL, self.watch.next()).await {
                Ok(next) => return next,
                Err(_) => self.files.renew(),
            }
        }
    }

    async fn flush(&mut self, text: &mut String) -> CliResult {
        if self.format == Format::Json {
            self.files.save()?;
        }
        let text = std::mem::take(text);
        terminal::run_blocking(move || output::emit(&text)).await??;
        self.files.rotate_if_full();
        self.printed = self.files.revision(&mut self.watch, EVENT_REVISION_BYTES);
        self.writing = false;
        Ok(())
    }

    /// Returns the newest revision whose events have all reached stdout.
    fn revision_for_note(&mut self) -> CliResult<String> {
        if self.writing {
            return self.files.saved_text(&self.printed);
        }
        // The watcher's revision advances even without events, so it stays valid the longest.
        let newest = self.files.revision(&mut self.watch, NOTE_REVISION_BYTES);
        self.files.saved_text(&newest)
    }
}

fn line(event: &WatchEvent, format: Format, revision: impl FnOnce() -> String) -> String {
    let (kind, fields) = match event {
        WatchEvent::Put { key, value } => ("put", vec![("key", key), ("value", value)]),
        WatchEvent::Delete { key } => ("delete", vec![("key", key)]),
        WatchEvent::Expire { key } => ("expire", vec![("key", key)]),
        WatchEvent::DeleteRange { range } => {
            ("delete-range", vec![("start", &range.start), ("end", &range.end)])
        }
        WatchEvent::Missed { range } => {
            ("missed", vec![("start", &range.start), ("end", &range.end)])
        }
    };
    match format {
        Format::Plain | Format::Table => {
            text_line(kind, fields.iter().map(|field| field.1), format)
        }
        Format::Json => {
            let fields =
                Vec::from_iter(fields.iter().map(|(name, bytes)| (*name, Some(&bytes[..]))));
            let object = json!({"event": kind, "revision": revision()});
            format!("{}\n", output::json_record(object, &fields))
        }
    }
}

/// Formats an event for a terminal or as tab-separated fields.
pub(super) fn text_line<'a>(
    kind: &str,
    fields: impl IntoIterator<Item = &'a Bytes>,
    format: Format,
) -> String {
    let joined = |show: fn(&[u8]) -> String, separator| {
        fields.into_iter().map(|bytes| show(bytes)).collect::<Vec<_>>().join(separator)
    };
    if format == Format::Table {
        let cells = joined(|bytes| output::cell_text(&super::scan::truncated_cell(bytes)), "  ");
        return format!("{kind:6}  {cells}\n");
    }
    format!("{kind}\t{}\n", joined(key::display, "\t"))
}
