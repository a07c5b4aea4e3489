//! `quorate kv watch --txn`: prints the change feed, and the timestamp after which to resume.

use futures::{FutureExt as _, StreamExt as _};
use quorate_client::change_feed::{ChangeFeed, Commit, FeedError, FeedEvent, FeedOptions};
use quorate_client::{Client, KeyRange, Timestamp};
use serde_json::json;

use super::as_of::AsOf;
use super::etcd_keys;
use super::kind::KvKind;
use super::other_kinds::note_while_watching;
use super::watch::{BURST_BYTES, text_line};
use crate::cutoff::Cutoff;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Format};
use crate::terminal;

/// The flags that only a watch of transactional keys has.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct FeedArgs {
    /// With --txn, start after a past time: a duration ago (5m), an RFC 3339 time, or a timestamp
    #[arg(
        long,
        value_name = "TIME",
        requires = "txn",
        conflicts_with = "raw_keys",
        allow_hyphen_values = true
    )]
    after: Option<AsOf>,
    /// With --txn: also print the value that each key had before
    #[arg(long, requires = "txn", conflicts_with = "raw_keys")]
    previous: bool,
    /// With --txn: also print resolved timestamps, at or below which no further commit follows
    #[arg(long, requires = "txn", conflicts_with = "raw_keys")]
    resolved: bool,
}

impl From<FeedError> for CliFailure {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::Failed(error) => error.into(),
            error if error.is_retryable() => Self::unavailable(error.to_string()),
            error => Self::error(error.to_string()),
        }
    }
}

/// Prints up to `limit` commits of `range`.
///
/// # Errors
/// The feed cannot be opened, or cannot continue without a gap.
pub(super) async fn follow(
    client: &Client,
    range: KeyRange,
    args: FeedArgs,
    limit: u64,
    format: Format,
    cutoff: Cutoff,
) -> CliResult {
    let mut options = FeedOptions::default().previous_values(args.previous);
    if let Some(after) = args.after {
        options = options.after(after.resolve(cutoff.run(client.placement().timestamp()).await?)?);
    }
    let feed = cutoff.run(client.change_feed(range.clone(), options)).await?;
    let exit_signal = terminal::exit_signal()?;
    let mut printer = FeedPrinter {
        printed: feed.position(),
        feed,
        args,
        format,
        shows_etcd_keys: etcd_keys::is_within(&range),
        is_within_commit: false,
    };
    output::note(&format!("watching commits after {}", AsOf::Timestamp(printer.printed)));
    tokio::select! {
        biased;
        () = exit_signal => {}
        outcome = printer.print(limit) => match outcome {
            Ok(()) => {}
            // After a closed pipe it is unknown how many commits were consumed.
            Err(failure) if failure.code == Code::Done => return Err(failure),
            Err(failure) => {
                output::note(&format!("printed all commits up to {}", printer.printed.as_u64()));
                return Err(failure);
            }
        },
        never = note_while_watching(client, KvKind::Transactional, Some(&range)) => match never {},
    }
    output::note(&format!("to resume, pass --after {}", printer.printed.as_u64()));
    Ok(())
}

struct FeedPrinter {
    feed: ChangeFeed,
    args: FeedArgs,
    format: Format,
    /// The timestamp up to which all commits have reached stdout.
    printed: Timestamp,
    shows_etcd_keys: bool,
    /// Whether a part of a commit is printed, and its end is not.
    is_within_commit: bool,
}

impl FeedPrinter {
    async fn print(&mut self, mut left: u64) -> CliResult {
        let mut text = String::new();
        while left > 0 {
            let ready = (text.len() < BURST_BYTES).then(|| self.feed.next().now_or_never());
            let next = match ready.flatten() {
                Some(next) => next,
                None => {
                    self.flush(&mut text).await?;
                    self.feed.next().await
                }
            };
            match next {
                Some(Ok(FeedEvent::Commit(mut commit))) => {
                    if !self.shows_etcd_keys {
                        commit.changes.retain(|change| !etcd_keys::is_reserved(&change.key));
                    }
                    if commit.changes.is_empty() && !self.is_within_commit {
                        continue;
                    }
                    self.is_within_commit = commit.is_partial;
                    text += &self.commit_lines(&commit);
                    left -= u64::from(!commit.is_partial);
                }
                Some(Ok(FeedEvent::Resolved(at))) if self.args.resolved => {
                    text += &self.resolved_line(at);
                }
                Some(Ok(_)) => {}
                Some(Err(error)) if error.is_retryable() => {
                    output::note(&format!("still trying: {error}"));
                }
                Some(Err(error)) => return self.flush(&mut text).await.and(Err(error.into())),
                None => break,
            }
        }
        self.flush(&mut text).await
    }

    async fn flush(&mut self, text: &mut String) -> CliResult {
        let text = std::mem::take(text);
        if !text.is_empty() {
            terminal::run_blocking(move || output::emit(&text)).await??;
        }
        self.printed = self.feed.position();
        Ok(())
    }

    fn commit_lines(&self, commit: &Commit) -> String {
        let commit_ts = commit.commit_ts.as_u64();
        if self.format == Format::Json {
            let changes = commit.changes.iter().map(|change| {
                let mut fields =
                    vec![("key", Some(&change.key[..])), ("value", change.value.as_deref())];
                if self.args.previous {
                    fields.push(("previous", change.previous.as_deref()));
                }
                let start_ts = output::timestamp(change.start_ts.as_u64());
                output::json_record(json!({"start_ts": start_ts}), &fields)
            });
            let changes = Vec::from_iter(changes);
            let partial = commit.is_partial;
            let ts = output::timestamp(commit_ts);
            let object =
                json!({"event": "commit", "ts": ts, "changes": changes, "partial": partial});
            return format!("{object}\n");
        }
        let mut text = String::new();
        for change in &commit.changes {
            let kind = if change.value.is_some() { "put" } else { "delete" };
            let fields = [&change.key].into_iter().chain(&change.value).chain(&change.previous);
            text += &text_line(kind, fields, self.format);
        }
        if !commit.is_partial {
            text += &text_line("commit", [&commit_ts.to_string().into()], self.format);
        }
        text
    }

    fn resolved_line(&self, at: Timestamp) -> String {
        let at = at.as_u64();
        if self.format == Format::Json {
            return format!("{}\n", json!({"event": "resolved", "ts": output::timestamp(at)}));
        }
        text_line("resolved", [&at.to_string().into()], self.format)
    }
}
