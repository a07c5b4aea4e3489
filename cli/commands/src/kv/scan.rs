//! `quorate kv scan`: prints key-value pairs in key order, page by page.

use quorate_client::KvPair;
use quorate_proto::key;
use serde_json::{Value, json};

use super::range::{PAGE, PAGE_BYTES, RangeArgs, RangeReader, bytes};
use super::{LazyClient, other_kinds};
use crate::exit::CliResult;
use crate::output::{self, Format, Table};

/// Maximum characters of a value shown in a table.
const MAX_VALUE_CHARS: usize = 1_000;

/// Arguments of `quorate kv scan`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ScanArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Maximum number of pairs
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    limit: usize,
    /// List all pairs, without a limit
    #[arg(long, conflicts_with = "limit")]
    all: bool,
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
    let view = args.view.open(lazy_client.client().await?, args.from.options()).await?;
    let mut pages = ScanOutput::new(args.output_args.format());
    let mut left = if args.all { usize::MAX } else { args.limit };
    let is_complete = RangeReader::with(&view, range.clone(), args.reverse, async |reader| {
        while left > 0 && reader.rest.is_some() {
            let part = reader.next(left).await?;
            left -= part.len();
            output::emit(&pages.push_pairs(part, reader.rest.is_none() || left == 0))?;
        }
        output::emit(&pages.end())?;
        Ok(reader.rest.is_none())
    })
    .await?;
    // A scan that ends at its limit does not claim to show the whole range.
    if is_complete {
        other_kinds::note_in_range(&view.client, args.view.kind(), &range).await;
    }
    Ok(())
}

/// Formats pages as they arrive, so that memory stays bounded however long the scan is.
struct ScanOutput {
    format: Format,
    shown: usize,
    /// Pairs that are read but not printed yet.
    waiting: Vec<KvPair>,
}

impl ScanOutput {
    fn new(format: Format) -> Self {
        Self { format, shown: 0, waiting: Vec::new() }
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
        let first = self.shown == 0;
        self.shown += page.len();
        let pairs = page.iter().map(|(key, value)| (key::display(key), key::display(value)));
        match self.format {
            Format::Plain => pairs.map(|(key, value)| format!("{key}\t{value}\n")).collect(),
            Format::Json => {
                let objects =
                    pairs.map(|(key, value)| json!({"key": key, "value": value}).to_string());
                let page = objects.collect::<Vec<_>>().join(",\n");
                format!("{}{page}", if first { "[" } else { ",\n" })
            }
            Format::Table => {
                let mut table = Table::new(&["key", "value"]);
                for (key, value) in page {
                    table.push(vec![output::escaped(key), truncated_cell(value)]);
                }
                let text = table.render_aligned();
                if first {
                    text
                } else {
                    text.split_once('\n').map_or("", |(_, rest)| rest).to_owned()
                }
            }
        }
    }

    fn end(&self) -> String {
        match self.format {
            Format::Json if self.shown == 0 => "[]\n".to_owned(),
            Format::Json => "]\n".to_owned(),
            Format::Plain | Format::Table => String::new(),
        }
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
        assert_eq!(parsed[2], json!({"key": "c", "value": "v\\x09"}));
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
        assert_eq!((next_page_size(&page(&["a"; 16])), next_page_size(&[])), (PAGE, 1));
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
