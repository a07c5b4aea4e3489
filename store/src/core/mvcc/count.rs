//! Counts the rows of a range without building them, and reuses the counts of unchanged spans.

use bytes::Bytes;
use quorate_engine::EngineError;
use quorate_proto::{KeyRange, Tso};

use super::failure::TxnFailure;
use super::key::Key;
use super::live_keys::LiveKeys;
use super::read::{ReadAt, Row};
use super::scan::{PAGE_ROWS, TxnScan, UnreadRow, locks_in_effect, range_after, read, row_bytes};
use super::spans::{NextSpan, SEEK_RECORDS, Span, SpanKind};
use super::view::MvccReader;
use super::wire::COMMIT_TS_BYTES;

/// Live keys at which a counted span ends. A write to one of them makes the next count read them.
const SPAN_KEYS: usize = 512;

/// The number of rows in the first part of a range.
#[derive(Debug, Default)]
pub(super) struct Count {
    /// Includes the locked keys.
    pub(super) rows: usize,
    pub(super) locked: Vec<Row>,
    /// The last key that the count covers, unless it covers the whole range.
    pub(super) last: Option<Key>,
}

/// Counts the rows of a forward scan, up to its limit and to `max_bytes` of locked rows.
pub(super) fn count_rows(
    view: &MvccReader<'_>,
    at: &ReadAt,
    &TxnScan { ref range, limit, max_bytes, .. }: &TxnScan,
) -> Result<Count, TxnFailure> {
    at.check(view)?;
    let (mut count, mut bytes, mut last_lock) = (Count::default(), 0, None);
    let mut rest = range.clone();
    while count.rows < limit {
        let found = locks_in_effect(view, at, &rest, false, PAGE_ROWS)?;
        for (key, lock) in found.locks {
            let row = read(view, true, &key, UnreadRow::of_lock(at, &key, lock))?;
            let row = row.map(|row| (key.user_key(), row));
            let locked = row.as_ref().filter(|(_, row)| row.is_err());
            bytes += locked.map_or(0, |row| row_bytes(row) + COMMIT_TS_BYTES);
            if bytes > max_bytes && !count.locked.is_empty() {
                return Ok(Count { last: last_lock, ..count });
            }
            let unlocked = KeyRange::new(rest.start.clone(), key.encoded().clone());
            count.add_live_keys(view, at.ts, unlocked, limit)?;
            if count.rows == limit {
                return Ok(count);
            }
            count.rows += usize::from(row.is_some());
            count.locked.extend(row.filter(|(_, row)| row.is_err()));
            if count.rows == limit {
                return Ok(Count { last: Some(key), ..count });
            }
            (rest, last_lock) = (range_after(&rest, &key, false), Some(key));
        }
        let Some(scanned) = found.last else {
            count.add_live_keys(view, at.ts, rest, limit)?;
            break;
        };
        count.add_live_keys(
            view,
            at.ts,
            KeyRange::new(rest.start, scanned.versions_end()),
            limit,
        )?;
        (rest, last_lock) = (range_after(range, &scanned, false), Some(scanned));
    }
    Ok(count)
}

impl Count {
    /// Adds the keys of `range` that have a value, and sets `last` if they reach `limit`.
    fn add_live_keys(
        &mut self,
        view: &MvccReader<'_>,
        at: Tso,
        range: KeyRange,
        limit: usize,
    ) -> Result<(), EngineError> {
        let mut rest = range.intersection(&range);
        while let Some(range) = rest.take_if(|_| self.rows < limit) {
            let up_to = |end: &Bytes| KeyRange::new(Bytes::new(), end.clone());
            let next = view.spans.and_then(|it| it.next(SpanKind::Counted, &range, false, at));
            let counted_end = match next {
                // The key that reaches the limit must be read.
                Some(NextSpan::Valid(span))
                    if span.range.start == range.start
                        && range.covers(&span.range)
                        && self.rows + span.size < limit =>
                {
                    self.rows += span.size;
                    span.range.end
                }
                Some(NextSpan::Valid(Span { range: span, .. }) | NextSpan::Newer(span)) => {
                    let end = if span.start > range.start { &span.start } else { &span.end };
                    let part = range.intersection(&up_to(end));
                    self.read_span(view, at, part.expect("the span overlaps the range"), limit)?
                }
                None => self.read_span(view, at, range.clone(), limit)?,
            };
            if !counted_end.is_empty() {
                rest = range.intersection(&KeyRange::new(counted_end, Bytes::new()));
            }
        }
        Ok(())
    }

    /// Adds the first live keys of `range`, and returns the end of the part that it has counted.
    fn read_span(
        &mut self,
        view: &MvccReader<'_>,
        at: Tso,
        mut range: KeyRange,
        limit: usize,
    ) -> Result<Bytes, EngineError> {
        let (wanted, mut size, mut last) = (SPAN_KEYS.min(limit - self.rows), 0, None);
        let keys = LiveKeys { view, at, reverse: false, key_only: true };
        let valid_from = keys.visit(&range, &mut |key, _| {
            size += 1;
            if size == wanted {
                last = Some(Key::parse(key)?);
            }
            Ok(size < wanted)
        })?;
        if let Some(last) = &last {
            range.end = last.versions_end();
        }
        self.rows += size;
        self.last = last.filter(|_| self.rows == limit);
        let end = range.end.clone();
        if let Some(spans) = view.spans.filter(|_| valid_from <= at && size >= SEEK_RECORDS) {
            let span = Span { range, valid_from, size, whole: None };
            spans.learn(SpanKind::Counted, span, view.safe_point);
        }
        Ok(end)
    }
}
