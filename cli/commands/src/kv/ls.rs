//! `quorate kv ls`: lists the prefixes and keys directly below a prefix.
//!
//! The listing reads a small page of keys, and then continues after the prefix in which that page
//! ends. So its cost depends on the number of rows, not on the number of keys below them. With
//! `--sizes`, the stores count the raw keys that it skips. Transactional keys have to be read.

use bytes::Bytes;
use quorate_client::{Client, ReadFrom};
use quorate_proto::KeyRange;
use quorate_proto::keys::KeyKind;
use serde_json::json;

use super::kind::KvKind;
use super::pages::{LimitArgs, Pages};
use super::progress::FileProgress;
use super::range::{PAGE, RangeReader};
use super::view::ViewArgs;
use super::{LazyClient, parse_bytes, wildcard, wrong_kind};
use crate::exit::CliResult;
use crate::output::{self, Format, Table};

/// Maximum number of regions that progress is measured in. The last one stands for all others.
const MAX_REGIONS: usize = 100_000;

/// Arguments of `quorate kv ls`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Shows each key up to the first delimiter after PREFIX, so `kv ls order/` lists order/ada/ once for \
all keys below it. Without --sizes, those keys are not read.")]
pub(super) struct LsArgs {
    /// List what follows this prefix, such as order/ [default: the top level]
    #[arg(allow_negative_numbers = true)]
    prefix: Option<String>,
    /// The text that separates the parts of a key
    #[arg(short, long, value_name = "TEXT", default_value = "/",
          value_parser = clap::builder::NonEmptyStringValueParser::new())]
    delimiter: String,
    /// Count the keys of each row, and the bytes of those keys and their values
    #[arg(short, long)]
    sizes: bool,
    #[command(flatten)]
    limit: LimitArgs,
    #[command(flatten)]
    view: ViewArgs,
    #[command(flatten)]
    output_args: output::OutputArgs,
}

/// Runs the command.
///
/// # Errors
/// The input is invalid, or a read fails.
pub(super) async fn ls(args: LsArgs, cluster: &LazyClient) -> CliResult {
    let prefix = parse_bytes(args.prefix.as_deref().unwrap_or(""), "prefix")?;
    let delimiter = parse_bytes(&args.delimiter, "delimiter")?;
    let range = KeyRange::with_prefix(&prefix);
    let kind = args.view.kind();
    wildcard::check_prefix(cluster, args.view, args.prefix.as_deref()).await?;
    let view = cluster.view(args.view, ReadFrom::Leader).await?;
    let (view, counter) = if args.sizes {
        (view.clone(), Some(Counter::new(&view.client, kind, &range).await?))
    } else {
        (view.without_values(), None)
    };
    let mut listing = Listing {
        depth: prefix.len(),
        delimiter,
        left: args.limit.rows(),
        rows: Vec::new(),
        pages: Pages::new(args.output_args.format()),
        counter,
    };
    let read = async |reader: &mut RangeReader<'_>| listing.read(reader, kind).await;
    let is_complete = RangeReader::with(&view, range.clone(), false, read)
        .await
        .map_err(|failure| listing.pages.interrupted(failure))?;
    listing.print(listing.rows.len())?;
    let end = listing.pages.end();
    let is_empty = listing.left == args.limit.rows();
    drop(listing);
    output::emit(end)?;
    if !is_complete {
        args.limit.note("there are more");
        return Ok(());
    }
    wrong_kind::check_listing(&view.client, args.view.keys, &range, &[], is_empty).await
}

/// A key, or a prefix that stands for all keys that have it.
struct Row {
    name: Bytes,
    is_prefix: bool,
    keys: u64,
    bytes: u64,
}

/// A listing in progress.
struct Listing {
    /// The length of the listed prefix.
    depth: usize,
    delimiter: Bytes,
    /// The number of rows that may still be added.
    left: usize,
    /// The rows that are not printed yet. The last one may get more keys.
    rows: Vec<Row>,
    pages: Pages,
    /// `None` without `--sizes`.
    counter: Option<Counter>,
}

impl Listing {
    /// Reads to the end of the range and returns true, or to the limit and returns false.
    async fn read(&mut self, reader: &mut RangeReader<'_>, kind: KvKind) -> CliResult<bool> {
        let skips = self.counter.is_none() || kind == KvKind::Raw;
        let mut page_size = PAGE;
        while reader.rest.is_some() {
            let page = reader.next(page_size).await?;
            let left = self.left;
            for (key, value) in &page {
                if !self.add(key, value) {
                    return Ok(false);
                }
            }
            if let (Some(counter), Some((last, _))) = (&mut self.counter, page.last()) {
                counter.advance(page.len() as u64, super::range::bytes(&page) as u64, last);
            }
            if skips && let Some(row) = self.rows.last_mut().filter(|row| row.is_prefix) {
                if let (Some(counter), Some(rest)) = (&mut self.counter, &reader.rest) {
                    counter.count_at_stores(row, rest).await?;
                }
                reader.skip_prefix(&row.name);
            }
            if skips {
                // Pages grow while their keys are rows, and shrink while they share a prefix.
                page_size = (4 * (left - self.left)).clamp(1, self.left.saturating_add(1));
            }
            if self.rows.len() > PAGE {
                self.print(self.rows.len() - 1)?;
            }
        }
        Ok(true)
    }

    /// Counts a pair in its row. Returns false if that row is beyond the limit.
    fn add(&mut self, key: &Bytes, value: &[u8]) -> bool {
        let mut parts = key.get(self.depth..).unwrap_or_default().windows(self.delimiter.len());
        let at = parts.position(|part| part == self.delimiter);
        let name = &key[..at.map_or(key.len(), |at| self.depth + at + self.delimiter.len())];
        let bytes = (key.len() + value.len()) as u64;
        match self.rows.last_mut().filter(|row| row.name == name) {
            Some(row) => (row.keys, row.bytes) = (row.keys + 1, row.bytes + bytes),
            None if self.left == 0 => return false,
            None => {
                self.left -= 1;
                // A slice of the key would keep the values of its whole page in memory.
                let name = Bytes::copy_from_slice(name);
                self.rows.push(Row { name, is_prefix: at.is_some(), keys: 1, bytes });
            }
        }
        true
    }

    /// Prints the first `count` rows.
    fn print(&mut self, count: usize) -> CliResult {
        if count == 0 {
            return Ok(());
        }
        let rows = self.rows.drain(..count);
        let has_sizes = self.counter.is_some();
        let text = match self.pages.format {
            Format::Json => self.pages.json(rows.map(|Row { name, is_prefix, keys, bytes }| {
                let row = json!({"is_prefix": is_prefix});
                let mut row = output::json_record(row, &[("name", Some(&name[..]))]);
                if has_sizes {
                    (row["keys"], row["bytes"]) = (json!(keys), json!(bytes));
                }
                row
            })),
            format @ (Format::Plain | Format::Table) => {
                let is_plain = format == Format::Plain;
                let mut table = Table::new(&["name", "keys", "size"]);
                for Row { name, keys, bytes, .. } in rows {
                    let size = if is_plain { json!(bytes) } else { json!(output::bytes(bytes)) };
                    table.push(vec![output::escaped(&name), json!(keys), size]);
                }
                let table = if has_sizes { table } else { table.without(&["keys", "size"]) };
                if is_plain {
                    self.pages.plain(table.render(format))
                } else {
                    self.pages.table(&table)
                }
            }
        };
        match &self.counter {
            Some(counter) => counter.progress.suspend(|| output::emit(&text)),
            None => output::emit(&text),
        }
    }
}

/// Counts keys, and shows the progress as the share of the regions that it has passed.
struct Counter {
    client: Client,
    /// The keys at which one region ends and the next begins, in order.
    splits: Vec<Bytes>,
    bytes: u64,
    progress: FileProgress,
}

impl Counter {
    async fn new(client: &Client, kind: KvKind, range: &KeyRange) -> CliResult<Self> {
        let kind = KeyKind::from(kind);
        let KeyRange { start, end } = kind.range(range);
        let regions = client.placement().scan_regions(start, end, MAX_REGIONS).await?;
        let parts = regions.iter().filter(|it| !it.region.is_sentinel());
        let parts = parts.filter_map(|it| kind.keys_in(&it.region.range));
        let splits: Vec<Bytes> =
            parts.map(|keys| keys.start).filter(|start| range.can_split_at(start)).collect();
        let total = (!splits.is_empty()).then_some(splits.len() as u64 + 1);
        let progress = FileProgress::new("count", total);
        Ok(Self { client: client.clone(), splits, bytes: 0, progress })
    }

    /// Records that all keys up to `position` are counted.
    fn advance(&mut self, keys: u64, bytes: u64, position: &Bytes) {
        self.bytes += bytes;
        let passed = self.splits.partition_point(|split| split <= position) as u64;
        // Within a single region there is no bar, but a count of bytes.
        self.progress.advance(keys, if self.splits.is_empty() { self.bytes } else { passed });
    }

    /// Adds the raw keys of `row` that are in `rest`, one region at a time.
    async fn count_at_stores(&mut self, row: &mut Row, rest: &KeyRange) -> CliResult {
        let mut left = rest.intersection(&KeyRange::with_prefix(&row.name));
        while let Some(range) = left.take() {
            let next = self.splits.get(self.splits.partition_point(|split| *split <= range.start));
            let split = next.filter(|split| range.can_split_at(split)).cloned();
            let end = split.clone().unwrap_or_else(|| range.end.clone());
            let sum =
                self.client.tikv_checksum(KeyRange { start: range.start.clone(), end }).await?;
            (row.keys, row.bytes) = (row.keys + sum.keys, row.bytes + sum.bytes);
            self.advance(sum.keys, sum.bytes, split.as_ref().unwrap_or(&range.start));
            left = split.map(|start| KeyRange { start, end: range.end });
        }
        Ok(())
    }
}
