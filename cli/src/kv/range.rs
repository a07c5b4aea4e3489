//! A range of keys on the command line, and its pairs in parts of bounded size.

use quorate_client::{Client, IntoKeyRange as _, KvPair, ReadOptions};
use quorate_proto::{KeyRange, key};

use super::written;
use crate::exit::{CliFailure, CliResult};

/// Pairs read at once, at first: as many of the largest that there can be still fit into memory.
const FIRST: usize = 16;
/// Pairs read at once, at most.
pub(super) const PAGE: usize = 1024;
/// Bytes read at once, about.
pub(super) const PAGE_BYTES: usize = 4 << 20;

/// Which keys.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct RangeArgs {
    /// First key; empty or absent: from the first key there is
    #[arg(allow_negative_numbers = true)]
    pub(super) start: Option<String>,
    /// First key beyond; empty or absent: to the last key there is
    #[arg(allow_negative_numbers = true)]
    pub(super) end: Option<String>,
    /// Keys that begin with this, instead of START and END
    #[arg(long, allow_negative_numbers = true, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
}

impl RangeArgs {
    /// The range as it was written.
    pub(super) fn parse(&self) -> CliResult<KeyRange> {
        Ok(match &self.prefix {
            Some(prefix) => quorate_client::prefix(written(prefix, "prefix")?).into_key_range(),
            None => KeyRange {
                start: written(self.start.as_deref().unwrap_or(""), "start")?,
                end: written(self.end.as_deref().unwrap_or(""), "end")?,
            },
        })
    }

    /// Refuses a range that can hold no key: an empty result would pass for the truth.
    pub(super) fn ordered(&self) -> CliResult<KeyRange> {
        let range = self.parse()?;
        if is_empty(&range) {
            let words = format!("there can be no {}: write the smaller key first", named(&range));
            return Err(CliFailure::error(words));
        }
        Ok(range)
    }
}

fn is_empty(range: &KeyRange) -> bool {
    !range.end.is_empty() && range.start >= range.end
}

/// A range within a sentence.
pub(super) fn named(range: &KeyRange) -> String {
    let (start, end) = (key::display(&range.start), key::display(&range.end));
    match (start.is_empty(), end.is_empty()) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("keys before {end}"),
        (false, true) => format!("keys from {start} on"),
        (false, false) => format!("keys from {start} up to {end}"),
    }
}

/// Reads a range part by part.
pub(super) struct RangeReader {
    /// What is not read yet; nothing behind the last part.
    pub(super) rest: Option<KeyRange>,
    reverse: bool,
    options: ReadOptions,
    at_once: usize,
}

impl RangeReader {
    pub(super) fn new(range: KeyRange, reverse: bool, options: ReadOptions) -> Self {
        Self { rest: Some(range), reverse, options, at_once: FIRST }
    }

    /// The next pairs, at most `limit`.
    pub(super) async fn next(&mut self, client: &Client, limit: usize) -> CliResult<Vec<KvPair>> {
        let Some(mut rest) = self.rest.clone() else { return Ok(Vec::new()) };
        let (KeyRange { start, end }, wanted) = (rest.clone(), limit.min(self.at_once));
        let part = if self.reverse {
            client.reverse_scan_with(start, end, wanted, self.options).await?
        } else {
            client.scan_with(start, end, wanted, self.options).await?
        };
        // The next part begins right behind the last key of this one.
        match part.last() {
            Some((last, _)) if self.reverse => rest.end = last.clone(),
            Some((last, _)) => rest.start = [last.as_ref(), &[0]].concat().into(),
            None => {}
        }
        self.rest = (part.len() == wanted && !is_empty(&rest)).then_some(rest);
        self.at_once = fitting(&part);
        Ok(part)
    }
}

/// How many pairs to read behind these.
pub(super) fn fitting(part: &[KvPair]) -> usize {
    let most = (part.len() * 64).clamp(1, PAGE);
    (PAGE_BYTES * part.len() / bytes(part).max(1)).clamp(1, most)
}

/// Bytes of keys and values.
pub(super) fn bytes(pairs: &[KvPair]) -> usize {
    pairs.iter().map(|(key, value)| key.len() + value.len()).sum()
}
