//! Key range arguments, and a reader that scans a range in pages of bounded size.

use quorate_client::{Client, IntoKeyRange as _, KvPair, ReadOptions};
use quorate_proto::{KeyRange, key};

use super::parse_bytes;
use crate::exit::{CliFailure, CliResult};

/// Pairs in the first page. Few enough to fit in memory even at the maximum value size.
const FIRST_PAGE: usize = 16;
/// Maximum pairs per page.
pub(super) const PAGE: usize = 1024;
/// Target page size in bytes.
pub(super) const PAGE_BYTES: usize = 4 << 20;

/// Selects a key range.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct RangeArgs {
    /// Start key (inclusive); if empty or absent, start at the first key
    #[arg(allow_negative_numbers = true)]
    pub(super) start: Option<String>,
    /// End key (exclusive); if empty or absent, continue to the last key
    #[arg(allow_negative_numbers = true)]
    pub(super) end: Option<String>,
    /// Select keys with this prefix, instead of START and END
    #[arg(long, allow_negative_numbers = true, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
}

impl RangeArgs {
    /// Parses the range without checking its order.
    pub(super) fn parse(&self) -> CliResult<KeyRange> {
        Ok(match &self.prefix {
            Some(prefix) => quorate_client::prefix(parse_bytes(prefix, "prefix")?).into_key_range(),
            None => KeyRange {
                start: parse_bytes(self.start.as_deref().unwrap_or(""), "start")?,
                end: parse_bytes(self.end.as_deref().unwrap_or(""), "end")?,
            },
        })
    }

    /// Parses the range. Rejects a start that is not below the end, because the empty result could
    /// be mistaken for an absence of keys.
    pub(super) fn ordered(&self) -> CliResult<KeyRange> {
        let range = self.parse()?;
        if is_empty(&range) {
            let message =
                format!("the range of {} is empty: write the smaller key first", describe(&range));
            return Err(CliFailure::error(message));
        }
        Ok(range)
    }
}

fn is_empty(range: &KeyRange) -> bool {
    !range.end.is_empty() && range.start >= range.end
}

/// Describes a range for use in a message.
pub(super) fn describe(range: &KeyRange) -> String {
    let (start, end) = (key::display(&range.start), key::display(&range.end));
    match (start.is_empty(), end.is_empty()) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("keys before {end}"),
        (false, true) => format!("keys from {start} on"),
        (false, false) => format!("keys from {start} up to {end}"),
    }
}

/// Reads a range page by page.
pub(super) struct RangeReader {
    /// The range still to be read, or `None` after the last page.
    pub(super) rest: Option<KeyRange>,
    reverse: bool,
    options: ReadOptions,
    page_size: usize,
}

impl RangeReader {
    pub(super) fn new(range: KeyRange, reverse: bool, options: ReadOptions) -> Self {
        Self { rest: Some(range), reverse, options, page_size: FIRST_PAGE }
    }

    /// Returns the next page, of at most `limit` pairs.
    pub(super) async fn next(&mut self, client: &Client, limit: usize) -> CliResult<Vec<KvPair>> {
        let Some(mut rest) = self.rest.clone() else { return Ok(Vec::new()) };
        let (KeyRange { start, end }, wanted) = (rest.clone(), limit.min(self.page_size));
        let part = if self.reverse {
            client.reverse_scan_with(start, end, wanted, self.options).await?
        } else {
            client.scan_with(start, end, wanted, self.options).await?
        };
        // The next page starts right after the last key of this one.
        match part.last() {
            Some((last, _)) if self.reverse => rest.end = last.clone(),
            Some((last, _)) => rest.start = [last.as_ref(), &[0]].concat().into(),
            None => {}
        }
        self.rest = (part.len() == wanted && !is_empty(&rest)).then_some(rest);
        self.page_size = next_page_size(&part);
        Ok(part)
    }
}

/// Returns the size of the next page, based on the pairs in this one.
pub(super) fn next_page_size(part: &[KvPair]) -> usize {
    let max = (part.len() * 64).clamp(1, PAGE);
    (PAGE_BYTES * part.len() / bytes(part).max(1)).clamp(1, max)
}

/// Returns the total size of the keys and values.
pub(super) fn bytes(pairs: &[KvPair]) -> usize {
    pairs.iter().map(|(key, value)| key.len() + value.len()).sum()
}
