//! Which old versions may go.
//!
//! Nobody reads below the safe point any more. So of what was committed to a key up to it, only the
//! newest value counts, and nothing at all where that is a deletion; neither do rollbacks of
//! transactions that began up to it, since such a transaction is refused whatever it wants
//! ([`MvccError::TooOld`]). All locks up to the safe point must have been resolved before.
//!
//! The leader plans, page by page, and every replica deletes the same. With the first page goes the
//! safe point itself: from then on the region refuses what is below it, whoever leads.
//!
//! [`MvccError::TooOld`]: super::MvccError::TooOld

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_consensus::engine::{Cf, EngineError, WriteBatch};
use quorate_proto::{KeyRange, Tso};

use super::key::{Key, key_of, start_ts_of};
use super::record::{WriteKind, WriteRecord};
use super::view::{View, parse_write};

/// How much is looked at, and deleted, in one go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CollectLimits {
    /// Records that are read.
    pub records: usize,
    /// Records that are deleted.
    pub deletions: usize,
}

impl Default for CollectLimits {
    fn default() -> Self {
        Self { records: 16_384, deletions: 2_048 }
    }
}

/// Where a collection stands in the region. The default is its beginning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    /// Write records have been looked at; it goes on with rollbacks.
    in_rollbacks: bool,
    /// First key of that family that was not; empty: none was.
    from: Bytes,
    /// It stands among the records of a key.
    key: Option<Unfinished>,
}

/// A key whose write records are being looked at, the newest first.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Unfinished {
    key: Key,
    /// What counts of the key was found: all behind it may go.
    kept: bool,
    /// What counts is this deletion. It goes with the last one behind it, or the value behind it would
    /// be back.
    deleted: Option<Bytes>,
}

/// The next deletions in a region of that memcomparable range, and where to go on; `None` at its end.
///
/// # Errors
/// The engine.
pub fn collect(
    view: &View<'_>,
    range: &KeyRange,
    safe_point: Tso,
    at: Collected,
    limits: CollectLimits,
) -> Result<(WriteBatch, Option<Collected>), EngineError> {
    let Collected { in_rollbacks, from, key } = at;
    let rest = KeyRange::new(from.max(range.start.clone()), range.end.clone());
    let writes = WriteBatch::new();
    if in_rollbacks {
        return rollbacks(view, &rest, safe_point, limits, writes);
    }
    let mut pass = CollectPass { safe_point, writes, key, seen: 0 };
    let (mut next, mut failed) = (None, None);
    view.reader.sweep(Cf::Write, &rest.start, &rest.end, &mut |stored, value| {
        if pass.seen >= limits.records || pass.writes.len() >= limits.deletions {
            next = Some(Bytes::copy_from_slice(stored));
            return ControlFlow::Break(());
        }
        pass.seen += 1;
        match pass.record(stored, value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                failed = Some(error);
                ControlFlow::Break(())
            }
        }
    })?;
    failed.map_or(Ok(()), Err)?;
    let next = match next {
        Some(from) => Collected { in_rollbacks, from, key: pass.key.take() },
        None => {
            pass.end_key();
            Collected { in_rollbacks: true, ..Collected::default() }
        }
    };
    Ok((pass.writes, Some(next)))
}

/// A pass over write records.
struct CollectPass {
    safe_point: Tso,
    writes: WriteBatch,
    key: Option<Unfinished>,
    seen: usize,
}

impl CollectPass {
    fn record(&mut self, stored: &[u8], value: &[u8]) -> Result<(), EngineError> {
        if !self.key.as_ref().is_some_and(|at| at.key.is_of(Cf::Write, stored)) {
            self.end_key();
        }
        let at = match &mut self.key {
            Some(at) => at,
            none => {
                let key = Key::parse(key_of(Cf::Write, stored))?;
                none.insert(Unfinished { key, kept: false, deleted: None })
            }
        };
        let (commit_ts, WriteRecord { start_ts, kind }) = parse_write(stored, value)?;
        if commit_ts > self.safe_point {
            return Ok(());
        }
        let stored = Bytes::copy_from_slice(stored);
        match kind {
            WriteKind::Put(_) if !at.kept => at.kept = true,
            WriteKind::Delete if !at.kept => {
                at.kept = true;
                at.deleted = Some(stored);
            }
            WriteKind::Put(None) => {
                self.writes.delete(Cf::Value, at.key.started(start_ts));
                self.writes.delete(Cf::Write, stored);
            }
            WriteKind::Put(Some(_)) | WriteKind::Delete | WriteKind::Lock => {
                self.writes.delete(Cf::Write, stored);
            }
        }
        Ok(())
    }

    fn end_key(&mut self) {
        if let Some(Unfinished { deleted: Some(deleted), .. }) = self.key.take() {
            self.writes.delete(Cf::Write, deleted);
        }
    }
}

/// Deletes rollbacks.
fn rollbacks(
    view: &View<'_>,
    rest: &KeyRange,
    safe_point: Tso,
    limits: CollectLimits,
    mut writes: WriteBatch,
) -> Result<(WriteBatch, Option<Collected>), EngineError> {
    let (mut seen, mut next) = (0, None);
    view.reader.sweep(Cf::Rollback, &rest.start, &rest.end, &mut |stored, _| {
        if seen >= limits.records || writes.len() >= limits.deletions {
            next = Some(Bytes::copy_from_slice(stored));
            return ControlFlow::Break(());
        }
        seen += 1;
        if start_ts_of(stored).is_some_and(|start_ts| start_ts <= safe_point) {
            writes.delete(Cf::Rollback, Bytes::copy_from_slice(stored));
        }
        ControlFlow::Continue(())
    })?;
    let next = next.map(|from| Collected { in_rollbacks: true, from, key: None });
    Ok((writes, next))
}
