//! Key range arguments, and a reader that scans a range in pages of bounded size.

use bytes::Bytes;
use quorate_client::bulk::BulkRecord;
use quorate_client::{IntoKeyRange as _, KvPair};
use quorate_proto::{KeyRange, key};

use super::gc_hold::GcHold;
use super::view::ReadView;
use super::{etcd_keys, parse_bytes};
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Pairs in the first page. Few enough to fit in memory even at the maximum value size.
const FIRST_PAGE: usize = 16;
/// Maximum pairs per page.
pub(super) const PAGE: usize = 1024;
/// Target page size in bytes.
pub(super) const PAGE_BYTES: usize = 4 << 20;
/// Number of pages read before the scan sets a service safe point (a *hold*) to delay GC. A short
/// scan therefore writes nothing to placement.
const PAGES_WITHOUT_HOLD: usize = 2;

/// Selects a key range.
#[derive(Clone, Debug, clap::Args)]
pub struct RangeArgs {
    /// Start key (inclusive); needs END [default: all keys]
    #[arg(allow_negative_numbers = true)]
    pub(super) start: Option<String>,
    /// End key (exclusive); if empty, continue to the last key
    #[arg(allow_negative_numbers = true)]
    pub(super) end: Option<String>,
    /// Select keys with this prefix, instead of START and END
    #[arg(long, allow_negative_numbers = true, conflicts_with_all = ["start", "end"])]
    pub(super) prefix: Option<String>,
    /// Select this key and all later ones
    #[arg(long = "from", value_name = "KEY", allow_negative_numbers = true,
          conflicts_with_all = ["start", "end", "prefix"])]
    pub(super) from_key: Option<String>,
}

impl RangeArgs {
    /// Parses the range without checking its order. Rejects a lone bound, which looks like a prefix.
    pub(crate) fn parse(&self) -> CliResult<KeyRange> {
        if let Some(prefix) = &self.prefix {
            return Ok(quorate_client::prefix(parse_bytes(prefix, "prefix")?).into_key_range());
        }
        if let (Some(start), None) = (&self.start, &self.end) {
            return Err(lone_bound(start));
        }
        let start = self.from_key.as_deref().or(self.start.as_deref());
        Ok(KeyRange {
            start: parse_bytes(start.unwrap_or(""), "start")?,
            end: parse_bytes(self.end.as_deref().unwrap_or(""), "end")?,
        })
    }

    /// Parses the range. Rejects a start that is not below the end, because the empty result could
    /// be mistaken for an absence of keys.
    pub(super) fn non_empty_range(&self) -> CliResult<KeyRange> {
        let range = self.parse()?;
        if is_empty(&range) {
            let message =
                format!("the range of {} is empty: write the smaller key first", describe(&range));
            return Err(CliFailure::error(message));
        }
        Ok(range)
    }
}

/// Returns the failure for a START without an END, with both ways to say what was meant.
fn lone_bound(start: &str) -> CliFailure {
    let key = output::shell_word(if start.is_empty() { "KEY" } else { start });
    // A separate word that begins with a dash would be read as a flag.
    let separator = if start.starts_with('-') { '=' } else { ' ' };
    CliFailure::error(format!(
        "a range needs both START and END: use `--prefix{separator}{key}` for the keys with that \
         prefix, or `--from{separator}{key}` for that key and all later ones"
    ))
}

fn is_empty(range: &KeyRange) -> bool {
    !range.end.is_empty() && range.start >= range.end
}

/// Describes a range for use in a message.
pub(super) fn describe(range: &KeyRange) -> String {
    let start = key::display(&range.start);
    let end = key::display(&range.end);
    match (start.is_empty(), end.is_empty()) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("keys before {end}"),
        (false, true) => format!("keys from {start} on"),
        (false, false) => format!("keys from {start} up to {end}"),
    }
}

/// Reads a range page by page.
pub(super) struct RangeReader<'a> {
    view: &'a ReadView,
    /// The range still to be read, or `None` after the last page.
    pub(super) rest: Option<KeyRange>,
    reverse: bool,
    page_size: usize,
    pages_read: usize,
    hold: Option<GcHold>,
}

impl<'a> RangeReader<'a> {
    /// Runs `work` with a reader of `range`, and then releases the reader's hold on GC.
    pub(super) async fn with<T>(
        view: &'a ReadView,
        range: KeyRange,
        reverse: bool,
        work: impl AsyncFnOnce(&mut Self) -> CliResult<T>,
    ) -> CliResult<T> {
        let hold = view.timestamp().map(|at| GcHold::new(view.client.placement(), at));
        let mut reader =
            Self { view, rest: Some(range), reverse, page_size: FIRST_PAGE, pages_read: 0, hold };
        let outcome = work(&mut reader).await;
        if let Some(hold) = reader.hold {
            hold.release().await;
        }
        outcome
    }

    /// Continues a forward scan after the keys with this prefix.
    pub(super) fn skip_prefix(&mut self, prefix: &[u8]) {
        let start = KeyRange::with_prefix(prefix).end;
        let rest = self.rest.take().filter(|_| !start.is_empty());
        self.rest = rest.map(|rest| KeyRange { start, ..rest }).filter(|rest| !is_empty(rest));
    }

    /// Returns the next page, of at most `limit` pairs.
    pub(super) async fn next(&mut self, limit: usize) -> CliResult<Vec<KvPair>> {
        let view = self.view;
        let reverse = self.reverse;
        self.read_page(limit, |rest, wanted| view.scan(rest, wanted, reverse)).await
    }

    /// Returns the next page of a forward scan, with expiry times.
    pub(super) async fn next_records(&mut self) -> CliResult<Vec<BulkRecord>> {
        let view = self.view;
        self.read_page(usize::MAX, |rest, wanted| view.scan_records(rest, wanted)).await
    }

    async fn read_page<T: Row, F: Future<Output = CliResult<Vec<T>>>>(
        &mut self,
        limit: usize,
        scan: impl Fn(KeyRange, usize) -> F,
    ) -> CliResult<Vec<T>> {
        let Some(mut rest) = self.rest.clone() else { return Ok(Vec::new()) };
        if let Some(hold) = &mut self.hold
            && self.pages_read >= PAGES_WITHOUT_HOLD
        {
            hold.renew().await;
        }
        let spares_etcd = self.view.timestamp().is_some() && !etcd_keys::is_within(&rest);
        let wanted = limit.min(self.page_size);
        let page = scan(rest.clone(), wanted).await?;
        self.pages_read += 1;
        // The next page starts right after the last key of this one.
        match page.last().map(Row::key) {
            Some(last) if self.reverse => rest.end = last.clone(),
            Some(last) => rest.start = [last.as_ref(), &[0]].concat().into(),
            None => {}
        }
        // Stop a reverse scan at the empty key, which other transactional clients can write. As the
        // next page's end key, it would mean "unbounded".
        let is_done = is_empty(&rest) || (self.reverse && rest.end.is_empty());
        // A rest that has only etcd's keys would select them.
        let is_done = is_done || (spares_etcd && etcd_keys::is_within(&rest));
        self.rest = (page.len() == wanted && !is_done).then_some(rest);
        self.page_size = next_page_size(&page);
        Ok(page)
    }
}

/// Returns the size of the next page, based on the pairs in this one.
pub(super) fn next_page_size(page: &[impl Row]) -> usize {
    let max = (page.len() * 64).clamp(1, PAGE);
    (PAGE_BYTES * page.len() / bytes(page).max(1)).clamp(1, max)
}

/// Returns the total size of the keys and values.
pub(super) fn bytes(rows: &[impl Row]) -> usize {
    rows.iter().map(|row| row.key().len() + row.value().len()).sum()
}

/// An item of a page.
pub(super) trait Row {
    fn key(&self) -> &Bytes;
    fn value(&self) -> &Bytes;
}

impl Row for KvPair {
    fn key(&self) -> &Bytes {
        &self.0
    }

    fn value(&self) -> &Bytes {
        &self.1
    }
}

impl Row for BulkRecord {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn value(&self) -> &Bytes {
        &self.value
    }
}
