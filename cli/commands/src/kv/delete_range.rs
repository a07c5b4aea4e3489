//! `quorate kv delete-range`: deletes a range or a prefix after a confirmation.
//!
//! Transactional keys are listed from one snapshot and deleted in ordinary transactions, a page at
//! a time. The stores' range deletion would be faster, but it destroys old versions and the locks
//! of running transactions. The snapshot leaves out etcd's keys, so they remain.

use quorate_client::{Client, Timestamp};
use quorate_proto::{KeyRange, key};
use serde_json::json;

use super::kind::{KindArgs, KvKind};
use super::progress::FileProgress;
use super::range::{self, PAGE_BYTES, RangeArgs, RangeReader};
use super::view::{ReadView, ViewArgs};
use super::{LazyClient, etcd_keys, result_line, wildcard, with_snapshot, wrong_kind};
use crate::exit::{CliFailure, CliResult, Code};
use crate::{output, terminal};

/// Maximum number of keys that are counted for the confirmation.
const MAX_COUNTED: usize = 10_000;

/// Deletes a range.
#[derive(Clone, Debug, clap::Args)]
#[command(
    mut_arg("start", |arg| arg.help("Start key (inclusive)")),
    mut_arg("end", |arg| arg.help("End key (exclusive)")),
    after_help = "The deletion is not atomic; repeat it if it is interrupted. Deleted raw keys are \
        lost. Deleted transactional keys stay readable with --at until the GC safe point passes."
)]
pub(super) struct DeleteRangeArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Delete all raw keys (with --txn: all transactional keys), including those of keyspaces, but
    /// not etcd's
    #[arg(long, conflicts_with_all = ["start", "end", "prefix", "from_key"])]
    all: bool,
    /// Allow an empty START (from the first key) or an empty END (to the last key)
    #[arg(long, conflicts_with_all = ["all", "prefix", "from_key"])]
    unbounded: bool,
    #[command(flatten)]
    keys: KindArgs,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output_args: output::OutputArgs,
}

impl DeleteRangeArgs {
    /// Returns the range and its description. Rejects an empty bound or prefix, which
    /// would delete far more than intended if it came from an unset shell variable.
    fn selection(&self) -> CliResult<(KeyRange, String)> {
        let range = self.range.non_empty_range()?;
        let kind = self.keys.kind();
        if self.all {
            return Ok((range, format!("all {kind} keys")));
        }
        if range == KeyRange::default() {
            return Err(CliFailure::error(
                "give START END, or a --prefix or --from that is not empty; use --all to delete \
                 all keys",
            ));
        }
        if kind == KvKind::Transactional && etcd_keys::is_within(&range) {
            return Err(CliFailure::error(etcd_keys::RESERVED));
        }
        let has_empty_bound =
            self.range.end.is_some() && (range.start.is_empty() || range.end.is_empty());
        if has_empty_bound && !self.unbounded {
            return Err(CliFailure::error(
                "START or END is empty: give both, use --prefix or --from, or add --unbounded",
            ));
        }
        let keys = if self.range.prefix.is_some() {
            format!("keys with the prefix {}", key::display(&range.start))
        } else {
            range::describe(&range)
        };
        Ok((range, format!("the {kind} {keys}")))
    }
}

/// Runs the command.
///
/// # Errors
/// The range is invalid, the user does not confirm, or the deletion fails, possibly partway.
pub(super) async fn delete_range(args: DeleteRangeArgs, cluster: &LazyClient) -> CliResult {
    let (range, what) = args.selection()?;
    if !args.yes && !terminal::can_confirm() {
        return Err(CliFailure::error(format!(
            "nothing was deleted: without a terminal, add --yes to delete {what}"
        )));
    }
    let client = cluster.client().await?;
    let kind = args.keys.kind();
    let view = ViewArgs::current(args.keys);
    wildcard::check_prefix(cluster, view, args.range.prefix.as_deref()).await?;
    wrong_kind::check_range(client, args.keys, &range, &[]).await?;
    if !args.yes {
        confirm(client, kind, range.clone(), &what).await?;
    }
    let bounds = [("start", Some(&range.start[..])), ("end", Some(&range.end[..]))];
    let mut document = output::json_record(json!({}), &bounds);
    let view = ReadView::newest(client, kind).await?;
    let text = match view.timestamp() {
        None => {
            client.delete_key_range(range).await?;
            format!("deleted {what}")
        }
        Some(at) => {
            let deleted = delete_snapshot(cluster, &view, range, at).await?;
            document["deleted"] = json!(deleted);
            format!("deleted {what} ({})", output::plural(deleted, "key"))
        }
    };
    let document = with_snapshot(document, view.timestamp());
    output::emit_done(&result_line(args.output_args.format(), text, &document))
}

/// Shows how many keys the range has, and fails unless the user agrees to delete them.
async fn confirm(client: &Client, kind: KvKind, range: KeyRange, what: &str) -> CliResult {
    let view = ReadView::newest(client, kind).await?;
    let count = RangeReader::with(&view, range, false, async |reader| {
        let mut keys = 0;
        let mut bytes = 0;
        while reader.rest.is_some() && keys < MAX_COUNTED && bytes < PAGE_BYTES {
            let page = reader.next(MAX_COUNTED - keys).await?;
            keys += page.len();
            bytes += range::bytes(&page);
        }
        let bound = if reader.rest.is_some() { "at least " } else { "" };
        Ok(format!("{bound}{}", output::plural(keys, "key")))
    })
    .await?;
    let warning = match kind {
        KvKind::Raw => " This cannot be undone.",
        KvKind::Transactional => "",
    };
    let agreed = terminal::confirm(&format!("Delete {what} ({count})?{warning}")).await?;
    if agreed { Ok(()) } else { Err(CliFailure::error("nothing was deleted")) }
}

/// Deletes the keys that `view`, a snapshot at `at`, has in the range. Returns their number.
async fn delete_snapshot(
    cluster: &LazyClient,
    view: &ReadView,
    range: KeyRange,
    at: Timestamp,
) -> CliResult<u64> {
    // Print this first, so that the user also has it after an interruption.
    output::note(&format!("to read the keys as they were before, use --txn --at {}", at.as_u64()));
    let mut progress = FileProgress::new("delete", None);
    let outcome = RangeReader::with(view, range, false, async |reader| {
        let mut bytes = 0;
        while reader.rest.is_some() {
            let page = reader.next(usize::MAX).await?;
            let deletions = Vec::from_iter(page.iter().map(|(key, _)| (key.clone(), None)));
            // TiKV's clients can write the empty key, which only the bulk calls accept.
            let is_empty_first = page.first().is_some_and(|(key, _)| key.is_empty());
            let (empty_key, others) = deletions.split_at(usize::from(is_empty_first));
            view.client.load_transactional_changes(empty_key).await?;
            cluster.commit_blind(&view.client, others).await?;
            bytes += range::bytes(&page) as u64;
            progress.advance(page.len() as u64, bytes);
        }
        Ok(())
    })
    .await;
    let deleted = progress.records();
    outcome.map(|()| deleted).map_err(|failure| CliFailure {
        code: if deleted > 0 { Code::Degraded } else { failure.code },
        message: format!("{}; stopped after {}", failure.message, output::plural(deleted, "key")),
        ..failure
    })
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;

    fn selected(line: &str) -> CliResult<String> {
        let command = DeleteRangeArgs::augment_args(Command::new("test").no_binary_name(true));
        let matches = command.try_get_matches_from(shlex::split(line).unwrap()).unwrap();
        Ok(DeleteRangeArgs::from_arg_matches(&matches).unwrap().selection()?.1)
    }

    #[test]
    fn an_unbounded_range_must_be_explicit() {
        for line in ["", "'' ''", "'' '' --unbounded", "--prefix ''", "--from ''"] {
            assert!(selected(line).unwrap_err().message.contains("use --all"), "{line}");
        }
        for line in ["a ''", "'' b"] {
            assert!(selected(line).unwrap_err().message.contains("END is empty"), "{line}");
        }
        for (line, key) in [
            ("a", " a"),
            ("a --unbounded", " a"),
            ("''", " KEY"),
            ("'a b'", " 'a b'"),
            ("-- -a", "=-a"),
        ] {
            let message = selected(line).unwrap_err().message;
            for flag in ["--prefix", "--from"] {
                assert!(message.contains(&format!("`{flag}{key}`")), "{message}");
            }
        }
        assert_eq!(selected("--from a").unwrap(), "the raw keys from a on");
        assert!(selected("b a").unwrap_err().message.contains("smaller key first"));
        assert_eq!(selected("a '' --unbounded").unwrap(), "the raw keys from a on");
        assert_eq!(selected("--prefix a/").unwrap(), "the raw keys with the prefix a/");
        assert_eq!(selected("--all --txn").unwrap(), "all transactional keys");
    }
}
