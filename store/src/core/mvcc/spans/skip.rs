//! Scans a range around the spans that have nothing to find, and discovers new ones.

use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::EngineError;
use quorate_proto::{KeyRange, Tso};

use super::{NextSpan, SEEK_RECORDS, Span, SpanKind};
use crate::core::mvcc::key::VERSIONS_END;
use crate::core::mvcc::view::MvccReader;

/// Records at which a span ends, unless it is valid for every read above the safe point. This
/// bounds what one recent deletion costs the reads at an earlier timestamp.
const MAX_SPAN_RECORDS: usize = 1_024;
/// A tombstone usually hides one record, which the engine steps over too.
const TOMBSTONE_RECORDS: usize = 2;

/// How the scan of a part has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::core::mvcc) enum PartEnd {
    /// At the end of the part, and the scan continues.
    Continue,
    /// At the end of the part, and the scan ends.
    Stop,
    /// Before the end of the part.
    Interrupted,
}

/// A scan that seeks past the spans of one kind. Its caller reads the parts between them, and
/// reports every key there as present or absent.
pub(in crate::core::mvcc) struct SkippingScan<'a> {
    view: &'a MvccReader<'a>,
    kind: SpanKind,
    reverse: bool,
    /// The bound at which `run` begins, in scan order.
    from: Vec<u8>,
    run: Run,
    /// The engine's tombstone count when it was last read.
    tombstones: u64,
    /// The highest timestamp that a key or span so far depends on.
    newest: Tso,
}

/// The absent keys since the last present one, or since the last span was completed.
#[derive(Default)]
struct Run {
    records: usize,
    valid_from: Tso,
    /// The largest [`Span::whole`] of the spans that the run includes.
    whole: Option<Arc<usize>>,
    /// Whether the run includes or follows a span, so that any size is worth keeping.
    extends_span: bool,
    /// Whether the run is more than one known span.
    is_new: bool,
}

impl<'a> SkippingScan<'a> {
    pub(in crate::core::mvcc) fn new(
        view: &'a MvccReader<'a>,
        kind: SpanKind,
        reverse: bool,
    ) -> Self {
        let (run, tombstones) = (Run::default(), view.reader.skipped_tombstones());
        Self { view, kind, reverse, from: Vec::new(), run, tombstones, newest: Tso::ZERO }
    }

    /// Calls `read` with the parts of `range` that a read at `at` cannot skip, in scan order.
    /// Returns the highest timestamp that was reported or that a skipped span depends on.
    pub(in crate::core::mvcc) fn run(
        mut self,
        range: &KeyRange,
        at: Tso,
        mut read: impl FnMut(&mut Self, &KeyRange) -> Result<PartEnd, EngineError>,
    ) -> Result<Tso, EngineError> {
        let Some(mut rest) = range.intersection(range) else { return Ok(Tso::ZERO) };
        self.from = self.near(range).to_vec();
        loop {
            let next = self.view.spans.and_then(|it| it.next(self.kind, &rest, self.reverse, at));
            let (part, span) = match next {
                None => (Some(rest.clone()), None),
                Some(NextSpan::Valid(span)) => (self.before(&rest, &span.range), Some(span)),
                Some(NextSpan::Newer(span)) => {
                    (rest.intersection(&self.between(Bytes::new(), self.far(&span).clone())), None)
                }
            };
            let mut position = self.near(&rest).clone();
            let mut end = PartEnd::Continue;
            if let Some(part) = &part {
                end = read(&mut self, part)?;
                if end == PartEnd::Interrupted {
                    return Ok(self.newest);
                }
                self.count_tombstones();
                position = self.far(part).clone();
            }
            if let Some(span) = span.filter(|_| end == PartEnd::Continue) {
                // An empty part between two spans costs a seek until one of them includes it.
                self.run.is_new |= part.is_some() && self.run.whole.is_some();
                self.on_span(&span, &position);
                position = self.far(&span.range).clone();
            }
            let after = self.between(position.clone(), Bytes::new());
            match rest.intersection(&after) {
                Some(after) if end == PartEnd::Continue && !position.is_empty() => rest = after,
                Some(_) | None => {
                    self.end_run(|| position);
                    return Ok(self.newest);
                }
            }
        }
    }

    /// Adds the tombstones that the engine has stepped over to the run. Call it at the first record
    /// of each key, after the previous key has been reported.
    pub(in crate::core::mvcc) fn count_tombstones(&mut self) {
        let total = self.view.reader.skipped_tombstones();
        let added = total - std::mem::replace(&mut self.tombstones, total);
        self.run.records += added as usize * TOMBSTONE_RECORDS;
        self.run.is_new |= added > 0;
    }

    /// Reports an encoded key that no span may include, and its newest commit.
    pub(in crate::core::mvcc) fn on_present(&mut self, key: &[u8], newest: Tso) {
        self.newest = self.newest.max(newest);
        let (before, after) = self.suffixes();
        self.end_run(|| [key, before].concat().into());
        key.clone_into(&mut self.from);
        self.from.extend_from_slice(after);
    }

    /// Reports an encoded key that has `records` records, and no value from its newest commit on.
    pub(in crate::core::mvcc) fn on_absent(&mut self, key: &[u8], newest: Tso, records: usize) {
        self.run.is_new = true;
        if !self.has_room(newest, records) {
            let bound = [key, self.suffixes().0].concat();
            self.end_run(|| bound.clone().into());
            self.from = bound;
            self.run = Run { extends_span: true, is_new: true, ..Run::default() };
        }
        self.add(newest, records);
    }

    /// Adds a known span that begins at or before `position`.
    fn on_span(&mut self, span: &Span, position: &Bytes) {
        let is_first = !self.run.is_new && self.run.whole.is_none();
        if is_first || !self.has_room(span.valid_from, span.size) {
            self.end_run(|| position.clone());
            self.from = self.near(&span.range).to_vec();
        } else {
            self.run.is_new = true;
        }
        self.add(span.valid_from, span.size);
        self.run.whole = self.run.whole.take().max(span.whole.clone());
        self.run.extends_span = true;
    }

    fn has_room(&self, valid_from: Tso, records: usize) -> bool {
        self.run.records + records <= MAX_SPAN_RECORDS
            || self.run.valid_from.max(valid_from) <= self.view.safe_point
    }

    fn add(&mut self, valid_from: Tso, records: usize) {
        self.run.records += records;
        self.run.valid_from = self.run.valid_from.max(valid_from);
        self.newest = self.newest.max(valid_from);
    }

    /// Ends the run at `bound`, and makes it a span if that saves work.
    fn end_run(&mut self, bound: impl FnOnce() -> Bytes) {
        let Run { records, valid_from, whole, extends_span, is_new } =
            std::mem::take(&mut self.run);
        let is_useful = is_new && (extends_span || records >= SEEK_RECORDS);
        let Some(spans) = self.view.spans.filter(|_| is_useful) else { return };
        let range = self.between(Bytes::copy_from_slice(&self.from), bound());
        let Some(range) = range.intersection(&range) else { return };
        let whole = whole.filter(|whole| **whole >= records).unwrap_or_else(|| Arc::new(records));
        let span = Span { range, valid_from, size: records, whole: Some(whole) };
        spans.learn(self.kind, span, self.view.safe_point);
    }

    /// Returns the suffixes of the bounds before and after a key, in scan order.
    fn suffixes(&self) -> (&'static [u8], &'static [u8]) {
        if self.reverse { (&VERSIONS_END, &[]) } else { (&[], &VERSIONS_END) }
    }

    /// Returns the bound at which the scan enters a range.
    fn near<'r>(&self, range: &'r KeyRange) -> &'r Bytes {
        if self.reverse { &range.end } else { &range.start }
    }

    /// Returns the bound at which the scan leaves a range.
    fn far<'r>(&self, range: &'r KeyRange) -> &'r Bytes {
        if self.reverse { &range.start } else { &range.end }
    }

    fn between(&self, near: Bytes, far: Bytes) -> KeyRange {
        if self.reverse { KeyRange::new(far, near) } else { KeyRange::new(near, far) }
    }

    /// Returns the part of `range` that the scan reaches before `span`.
    fn before(&self, range: &KeyRange, span: &KeyRange) -> Option<KeyRange> {
        let bound = Some(self.near(span)).filter(|bound| !bound.is_empty())?;
        range.intersection(&self.between(Bytes::new(), bound.clone()))
    }
}
