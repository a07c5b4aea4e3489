//! `quorate kv watch`: changes as they happen, and the revision from which a later watch goes on.
//!
//! A revision is told only once all events before it are written: resuming never skips one.

use futures::{FutureExt as _, StreamExt as _};
use quorate_client::{IntoKeyRange as _, Revision, WatchEvent, Watcher};
use quorate_proto::key;
use serde_json::json;

use super::range::{self, RangeArgs};
use super::{LazyClient, written};
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Format};
use crate::terminal;

/// Bytes written at once where events wait, about.
const BURST_BYTES: usize = 16 << 10;

/// Prints changes.
#[derive(Clone, Debug, clap::Args)]
#[command(
    mut_arg("start", |arg| arg.index(1).value_name("KEY").help("The key, or with END the first of a range; absent: all keys")),
    mut_arg("end", |arg| arg.index(2).help("First key beyond the range; empty: to the last key there is")),
    mut_arg("prefix", |arg| arg.help("Keys that begin with this, instead of KEY and END")),
    after_help = "\
A line for each event: put KEY VALUE, delete KEY, expire KEY, delete-range START END, or missed START \
END for changes that are no longer kept (then the exit code is 2). The revision is on stderr when the \
watch is ready and when it ends, and with -o json in every event."
)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Go on behind this revision of an earlier watch, with the keys of that watch
    #[arg(long, allow_hyphen_values = true, conflicts_with_all = ["start", "end", "prefix"])]
    revision: Option<Revision>,
    /// End after so many events
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,
    #[command(flatten)]
    shape: output::OutputArgs,
}

/// Runs the command. Exit code 2 where changes were missed.
///
/// # Errors
/// Bad input, or the watch cannot go on.
pub(super) async fn watch(args: WatchArgs, cluster: &LazyClient) -> CliResult {
    let range = match (&args.range.start, &args.range.end) {
        (Some(key), None) if !key.is_empty() => {
            quorate_client::only(written(key, "key")?).into_key_range()
        }
        _ => args.range.ordered()?,
    };
    let client = cluster.client().await?;
    let watch = match &args.revision {
        Some(revision) => client.resume_watch(revision),
        None => client.watch(range).await?,
    };
    let ended = terminal::told_to_end()?;
    let mut printer =
        WatchPrinter { printed: watch.revision(), writing: false, missed: false, watch };
    output::note(&format!("watching from revision {}", printer.printed));
    let outcome = tokio::select! {
        biased;
        () = ended => Ok(()),
        outcome = printer.print(args.limit.unwrap_or(u64::MAX), args.shape.format()) => outcome,
    };
    // Nobody knows how much a reader took before it went away.
    if outcome != Err(CliFailure::quiet(Code::Done)) {
        // A revision also moves on without events, and the newest is kept the longest.
        let revision = if printer.writing { printer.printed } else { printer.watch.revision() };
        output::note(&format!("to go on, replace the keys by --revision {revision}"));
    }
    outcome?;
    if printer.missed { Err(CliFailure::quiet(Code::Degraded)) } else { Ok(()) }
}

/// A watch, and how much of it has reached stdout.
struct WatchPrinter {
    watch: Watcher,
    printed: Revision,
    /// Events behind `printed` are taken from the watch and not written yet.
    writing: bool,
    missed: bool,
}

impl WatchPrinter {
    async fn print(&mut self, mut left: u64, format: Format) -> CliResult {
        let mut text = String::new();
        while left > 0 {
            let next = match self.watch.next().now_or_never() {
                Some(next) => next,
                None => {
                    self.flush(&mut text).await?;
                    self.watch.next().await
                }
            };
            let event = match next {
                Some(Ok(event)) => event,
                Some(Err(error)) => return self.flush(&mut text).await.and(Err(error.into())),
                None => break,
            };
            if let WatchEvent::Missed { range } = &event {
                self.missed = true;
                let keys = range::named(range);
                output::note(&format!(
                    "missed changes to {keys}, which are no longer kept: `quorate kv scan` reads \
                     what is there now"
                ));
            }
            self.writing = true;
            text += &line(&event, format, || self.watch.revision().to_string());
            left -= 1;
            if text.len() >= BURST_BYTES {
                self.flush(&mut text).await?;
            }
        }
        self.flush(&mut text).await
    }

    async fn flush(&mut self, text: &mut String) -> CliResult {
        let text = std::mem::take(text);
        terminal::blocking(move || output::emit(&text)).await??;
        (self.printed, self.writing) = (self.watch.revision(), false);
        Ok(())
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
    let joined = |show: fn(&[u8]) -> String, gap| {
        fields.iter().map(|(_, bytes)| show(bytes)).collect::<Vec<_>>().join(gap)
    };
    match format {
        Format::Plain => format!("{kind}\t{}\n", joined(key::display, "\t")),
        Format::Table => {
            format!(
                "{kind:6}  {}\n",
                joined(|bytes| output::shown(&super::scan::brief(bytes)), "  ")
            )
        }
        Format::Json => {
            let mut object = json!({"event": kind, "revision": revision()});
            for (name, bytes) in fields {
                object[name] = key::display(bytes).into();
            }
            format!("{object}\n")
        }
    }
}
