//! MVCC garbage collection: finds the obsolete versions in a region.
//!
//! Reads below the safe point are rejected. So among a key's versions at or below the safe point,
//! only the newest is needed, and none if the newest is a deletion. Rollback records up to the safe
//! point are obsolete too, because the late prewrite that such a record guards against is rejected
//! anyway ([`MvccError::TooOld`]). All locks up to the safe point must have been resolved first.
//!
//! The leader plans the deletions page by page, and every replica applies the same ones. The safe
//! point is replicated before the first page, so the region rejects older requests under any
//! leader.
//!
//! [`MvccError::TooOld`]: super::MvccError::TooOld

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, EngineError, WriteBatch};
use quorate_proto::{KeyRange, Tso};

use super::key::{Key, key_of, start_ts_of};
use super::record::{WriteKind, WriteRecord};
use super::view::{MvccReader, parse_write};

/// Limits of one GC page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcLimits {
    /// Maximum number of records read.
    pub records: usize,
    /// Maximum number of records deleted.
    pub deletions: usize,
}

impl Default for GcLimits {
    fn default() -> Self {
        Self { records: 16_384, deletions: 2_048 }
    }
}

/// The position of a GC pass in a region. The default is the region's start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcCursor {
    /// True once the pass has finished the write records and is scanning the rollback records.
    in_rollbacks: bool,
    /// The next engine key to visit in the column family being scanned; empty for the range's
    /// start.
    from: Bytes,
    /// Set if the pass stopped within the records of one key.
    key: Option<KeyProgress>,
}

/// A key whose write records are being visited, newest first.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyProgress {
    key: Key,
    /// The newest version up to the safe point was found, so all older ones are obsolete.
    found_newest: bool,
    /// The engine key of the newest version up to the safe point, if that version is a deletion. It
    /// is removed last, or an older value would reappear.
    delete_record: Option<Bytes>,
}

/// Returns the next page of deletions in the memcomparable `range`, and the position to resume
/// from, or `None` at the end.
///
/// # Errors
/// The engine failed.
pub fn collect(
    view: &MvccReader<'_>,
    range: &KeyRange,
    safe_point: Tso,
    cursor: GcCursor,
    limits: GcLimits,
) -> Result<(WriteBatch, Option<GcCursor>), EngineError> {
    let GcCursor { in_rollbacks, from, key } = cursor;
    let rest = KeyRange::new(from.max(range.start.clone()), range.end.clone());
    let writes = WriteBatch::new();
    if in_rollbacks {
        return collect_rollbacks(view, &rest, safe_point, limits, writes);
    }
    let mut pass = GcPass { safe_point, writes, key, seen: 0 };
    let (mut next, mut failure) = (None, None);
    view.reader.scan_uncached(Cf::Write, &rest.start, &rest.end, &mut |stored, value| {
        if pass.seen >= limits.records || pass.writes.len() >= limits.deletions {
            next = Some(Bytes::copy_from_slice(stored));
            return ControlFlow::Break(());
        }
        pass.seen += 1;
        match pass.visit_record(stored, value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                failure = Some(error);
                ControlFlow::Break(())
            }
        }
    })?;
    failure.map_or(Ok(()), Err)?;
    let next = match next {
        Some(from) => GcCursor { in_rollbacks, from, key: pass.key.take() },
        None => {
            pass.end_key();
            GcCursor { in_rollbacks: true, ..GcCursor::default() }
        }
    };
    Ok((pass.writes, Some(next)))
}

/// A pass over write records.
struct GcPass {
    safe_point: Tso,
    writes: WriteBatch,
    key: Option<KeyProgress>,
    seen: usize,
}

impl GcPass {
    fn visit_record(&mut self, stored: &[u8], value: &[u8]) -> Result<(), EngineError> {
        if !self.key.as_ref().is_some_and(|cursor| cursor.key.owns_record(Cf::Write, stored)) {
            self.end_key();
        }
        let cursor = match &mut self.key {
            Some(cursor) => cursor,
            none => {
                let key = Key::parse(key_of(Cf::Write, stored))?;
                none.insert(KeyProgress { key, found_newest: false, delete_record: None })
            }
        };
        let (commit_ts, WriteRecord { start_ts, kind }) = parse_write(stored, value)?;
        if commit_ts > self.safe_point {
            return Ok(());
        }
        let stored = Bytes::copy_from_slice(stored);
        match kind {
            WriteKind::Put(_) if !cursor.found_newest => cursor.found_newest = true,
            WriteKind::Delete if !cursor.found_newest => {
                cursor.found_newest = true;
                cursor.delete_record = Some(stored);
            }
            WriteKind::Put(None) => {
                self.writes.delete(Cf::Value, cursor.key.start_ts_key(start_ts));
                self.writes.delete(Cf::Write, stored);
            }
            WriteKind::Put(Some(_)) | WriteKind::Delete | WriteKind::Lock => {
                self.writes.delete(Cf::Write, stored);
            }
        }
        Ok(())
    }

    fn end_key(&mut self) {
        if let Some(KeyProgress { delete_record: Some(delete_record), .. }) = self.key.take() {
            self.writes.delete(Cf::Write, delete_record);
        }
    }
}

/// Returns the next page of deletions of obsolete rollback records, and the position to resume
/// from, or `None` at the end.
fn collect_rollbacks(
    view: &MvccReader<'_>,
    rest: &KeyRange,
    safe_point: Tso,
    limits: GcLimits,
    mut writes: WriteBatch,
) -> Result<(WriteBatch, Option<GcCursor>), EngineError> {
    let (mut seen, mut next) = (0, None);
    view.reader.scan_uncached(Cf::Rollback, &rest.start, &rest.end, &mut |stored, _| {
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
    let next = next.map(|from| GcCursor { in_rollbacks: true, from, key: None });
    Ok((writes, next))
}
