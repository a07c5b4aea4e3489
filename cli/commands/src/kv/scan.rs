//! `quorate kv scan`: prints key-value pairs in key order, page by page.

use quorate_client::KvPair;
use quorate_proto::key;
use serde_json::{Value, json};

use super::other_kinds::HINT_TIMEOUT;
use super::pages::{LimitArgs, Pages};
use super::range::{PAGE, PAGE_BYTES, RangeArgs, RangeReader, bytes};
use super::{LazyClient, wildcard, wrong_kind};
use crate::exit::CliResult;
use crate::output::{self, Format, Table};

/// Maximum characters of a value shown in a table.
const MAX_VALUE_CHARS: usize = 1_000;

/// Arguments of `quorate kv scan`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ScanArgs {
    #[command(flatten)]
    range: RangeArgs,
    #[command(flatten)]
    limit: LimitArgs,
    /// List only the keys, without reading their values
    #[arg(long)]
    keys_only: bool,
    /// Scan in descending key order
    #[arg(long)]
    reverse: bool,
    #[command(flatten)]
    view: super::view::ViewArgs,
    #[command(flatten)]
    from: super::read_from::ReadFromArgs,
    #[command(flatten)]
    output_args: output::OutputArgs,
}

/// Runs the command.
///
/// # Errors
/// The input is invalid, or the scan fails.
pub(super) async fn scan(args: ScanArgs, lazy_client: &LazyClient) -> CliResult {
    let range = args.range.parse()?;
    wildcard::check_prefix(lazy_client, args.view, args.range.prefix.as_deref()).await?;
    let view = lazy_client.view(args.view, args.from.replica()).await?;
    let view = if args.keys_only { view.without_values() } else { view };
    let mut pages = ScanOutput::new(args.output_args.format());
    pages.keys_only = args.keys_only;
    let mut left = args.limit.rows();
    let rest = RangeReader::with(&view, range.clone(), args.reverse, async |reader| {
        while left > 0 && reader.rest.is_some() {
            let part = reader.next(left).await?;
            left -= part.len();
            output::emit(&pages.push_pairs(part, reader.rest.is_none() || left == 0))?;
        }
        output::emit(&pages.end())?;
        Ok(reader.rest.take())
    })
    .await
    .map_err(|failure| pages.pages.interrupted(failure))?;
    if let Some(rest) = rest {
        if !args.limit.wants_note() {
            return Ok(());
        }
        // The next key may be locked or unavailable, which must not fail or delay the scan.
        let keys = view.without_values();
        match tokio::time::timeout(HINT_TIMEOUT, keys.scan(rest, 1, args.reverse)).await {
            Ok(Ok(next)) if next.is_empty() => {}
            found => {
                let is_known = matches!(found, Ok(Ok(_)));
                args.limit.note(if is_known { "there are more" } else { "there may be more" });
                return Ok(());
            }
        }
    }
    let is_empty = left == args.limit.rows();
    let raw_flags = args.from.raw_flags();
    wrong_kind::check_listing(&view.client, args.view.keys, &range, raw_flags, is_empty).await
}

/// Formats pages as they arrive, so that memory stays bounded however long the scan is.
struct ScanOutput {
    pages: Pages,
    keys_only: bool,
    /// Pairs that are read but not printed yet.
    waiting: Vec<KvPair>,
}

impl ScanOutput {
    fn new(format: Format) -> Self {
        Self { pages: Pages::new(format), keys_only: false, waiting: Vec::new() }
    }

    /// Buffers pairs and returns the text to print. The text is empty until a page is full or
    /// `last` is set.
    fn push_pairs(&mut self, part: Vec<KvPair>, last: bool) -> String {
        self.waiting.extend(part);
        let is_page_full = self.waiting.len() >= PAGE || bytes(&self.waiting) >= PAGE_BYTES;
        if self.waiting.is_empty() || !(last || is_page_full) {
            return String::new();
        }
        let page = std::mem::take(&mut self.waiting);
        self.show(&page)
    }

    fn show(&mut self, page: &[KvPair]) -> String {
        let pairs = page.iter();
        match (self.pages.format, self.keys_only) {
            (Format::Plain, false) => {
                let line =
                    |(key, value): &KvPair| key::display(key) + "\t" + &key::display(value) + "\n";
                self.pages.plain(pairs.map(line).collect())
            }
            (Format::Plain, true) => {
                self.pages.plain(pairs.map(|(key, _)| key::display(key) + "\n").collect())
            }
            (Format::Json, false) => {
                self.pages.json(pairs.map(|(key, value)| output::json_pair(key, Some(value))))
            }
            (Format::Json, true) => self.pages.json(
                pairs.map(|(key, _)| output::json_record(json!({}), &[("key", Some(&key[..]))])),
            ),
            (Format::Table, keys_only) => {
                let mut table = Table::new(&["key", "value"]);
                for (key, value) in page {
                    table.push(vec![output::escaped(key), truncated_cell(value)]);
                }
                self.pages.table(&if keys_only { table.without(&["value"]) } else { table })
            }
        }
    }

    fn end(&self) -> String {
        self.pages.end().to_owned()
    }
}

/// Formats a value as a table cell, truncating a long one.
pub(super) fn truncated_cell(value: &[u8]) -> Value {
    let shown = key::display(&value[..value.len().min(4 * (MAX_VALUE_CHARS + 1))]);
    match shown.char_indices().nth(MAX_VALUE_CHARS) {
        Some((end, _)) => {
            json!(format!("{}… ({})", &shown[..end], output::bytes(value.len() as u64)))
        }
        None => output::escaped(value),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::kv::range::next_page_size;

    #[test]
    fn a_cell_is_truncated_whatever_the_width_of_its_characters() {
        for character in ["a", "é", "語", "😀"] {
            let longest = character.repeat(MAX_VALUE_CHARS);
            let shown = |text: &str| output::cell_text(&truncated_cell(text.as_bytes()));
            assert_eq!(shown(&longest), longest);
            assert!(shown(&longest.repeat(2)).starts_with(&format!("{longest}… (")), "{character}");
        }
    }

    fn page(keys: &[&str]) -> Vec<KvPair> {
        keys.iter().map(|key| (Bytes::from((*key).to_owned()), Bytes::from("v\t"))).collect()
    }

    #[test]
    fn pages_join_into_one_document() {
        let mut pages = ScanOutput::new(Format::Json);
        let text = pages.show(&page(&["a", "b"])) + &pages.show(&page(&["c"])) + &pages.end();
        let parsed: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(parsed.as_array().unwrap().len(), 3);
        assert_eq!(parsed[2], json!({"key": "c", "value": "v\t"}));
        assert_eq!(ScanOutput::new(Format::Json).end(), "[]\n");

        let mut pages = ScanOutput::new(Format::Plain);
        assert_eq!(pages.show(&page(&["a"])) + &pages.end(), "a\tv\\x09\n");

        let mut pages = ScanOutput::new(Format::Table);
        let text = pages.show(&page(&["a"])) + &pages.show(&page(&["b"]));
        assert_eq!(text, "KEY  VALUE\na    v\\x09\nb    v\\x09\n");
    }

    #[test]
    fn partial_results_are_buffered_into_pages() {
        let mut pages = ScanOutput::new(Format::Plain);
        assert_eq!(pages.push_pairs(page(&["a"]), false), "");
        assert_eq!(pages.push_pairs(page(&["b"]), true), "a\tv\\x09\nb\tv\\x09\n");
        assert_eq!(pages.push_pairs(Vec::new(), true), "");
        let large = vec![(Bytes::from("k"), Bytes::from(vec![b'x'; PAGE_BYTES]))];
        assert_eq!(next_page_size(&large), 1);
        assert_eq!(pages.push_pairs(large, false).len(), PAGE_BYTES + 3);
        assert_eq!((next_page_size(&page(&["a"; 16])), next_page_size(&page(&[]))), (PAGE, 1));
    }

    #[test]
    fn a_table_shows_the_beginning_of_a_long_value() {
        assert_eq!(truncated_cell(&vec![b'x'; MAX_VALUE_CHARS]), "x".repeat(MAX_VALUE_CHARS));
        assert_eq!(
            truncated_cell(&vec![b'x'; 8 << 20]),
            "x".repeat(MAX_VALUE_CHARS) + "… (8.0 MiB)"
        );
    }
}
