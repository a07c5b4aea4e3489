//! Finds the keys of a range that have a committed value, without regard to locks. It neither
//! allocates nor decodes a key that it passes.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, EngineError};
use quorate_proto::{KeyRange, Tso};

use super::key::{Key, key_of};
use super::record::{WriteKind, WriteRecord};
use super::spans::{PartEnd, SEEK_RECORDS, SkippingScan, SpanKind};
use super::view::{MvccReader, ValueLocation, Version, parse_write};

/// Number of versions of one key after which a scan uses a point lookup and seeks past the key.
const SEEK_THRESHOLD: usize = 16;

/// Receives an encoded key and its version, and returns whether the scan continues.
type Visit<'a> = &'a mut dyn FnMut(&[u8], Version) -> Result<bool, EngineError>;

/// A scan of the keys that have a value at `at`.
pub(super) struct LiveKeys<'a> {
    pub(super) view: &'a MvccReader<'a>,
    pub(super) at: Tso,
    pub(super) reverse: bool,
    /// Whether inlined values may be left empty.
    pub(super) key_only: bool,
}

/// The write records of one key that were visited so far: newest first, or oldest first in reverse.
#[derive(Default)]
struct KeyRecords {
    key: Vec<u8>,
    records: usize,
    newest: Tso,
    /// The visible version so far; `Some(None)` if that is a delete.
    version: Option<Option<Version>>,
}

/// The reason why a pass over write records has ended early.
enum Interruption {
    Stop,
    /// The current key has too many versions to iterate over.
    Seek,
}

impl LiveKeys<'_> {
    /// Visits the live keys of a memcomparable range in scan order. If the returned timestamp is at
    /// most `at`, the same keys are live in every read at or above it.
    pub(super) fn visit(&self, range: &KeyRange, visit: Visit<'_>) -> Result<Tso, EngineError> {
        let scan = SkippingScan::new(self.view, SpanKind::Deleted, self.reverse);
        scan.run(range, self.at, |scan, part| self.read_part(scan, part.clone(), visit))
    }

    fn read_part(
        &self,
        scan: &mut SkippingScan<'_>,
        mut part: KeyRange,
        visit: Visit<'_>,
    ) -> Result<PartEnd, EngineError> {
        let direction = if self.reverse { Direction::Reverse } else { Direction::Forward };
        let mut current = KeyRecords::default();
        loop {
            let mut ended = Ok(None);
            let step = &mut |stored: &[u8], value: &[u8]| {
                ended = self.on_record(scan, &mut current, (stored, value), visit);
                match ended {
                    Ok(None) => ControlFlow::Continue(()),
                    Ok(Some(_)) | Err(_) => ControlFlow::Break(()),
                }
            };
            self.view.reader.scan(Cf::Write, &part.start, &part.end, direction, step)?;
            match ended? {
                None if self.end_key(scan, &mut current, visit)? => return Ok(PartEnd::Continue),
                None => return Ok(PartEnd::Stop),
                Some(Interruption::Stop) => return Ok(PartEnd::Interrupted),
                Some(Interruption::Seek) => {}
            }
            let key = self.look_up(&mut current)?;
            if !self.end_key(scan, &mut current, visit)? {
                return Ok(PartEnd::Interrupted);
            }
            match self.reverse {
                false => part.start = key.versions_end(),
                true => part.end = key.encoded().clone(),
            }
        }
    }

    fn on_record(
        &self,
        scan: &mut SkippingScan<'_>,
        current: &mut KeyRecords,
        (stored, value): (&[u8], &[u8]),
        visit: Visit<'_>,
    ) -> Result<Option<Interruption>, EngineError> {
        let key = key_of(Cf::Write, stored);
        if current.records == 0 || key != current.key {
            let continues = self.end_key(scan, current, visit)?;
            scan.count_tombstones();
            if !continues {
                // The engine may have passed many tombstones on its way to this key.
                scan.on_present(key, Tso::ZERO);
                return Ok(Some(Interruption::Stop));
            }
            key.clone_into(&mut current.key);
        }
        current.records += 1;
        if current.records > SEEK_THRESHOLD {
            return Ok(Some(Interruption::Seek));
        }
        let (commit_ts, WriteRecord { start_ts, kind }) = parse_write(stored, value)?;
        current.newest = current.newest.max(commit_ts);
        if commit_ts > self.at || (current.version.is_some() && !self.reverse) {
            return Ok(None);
        }
        let value = match kind {
            WriteKind::Lock => return Ok(None),
            WriteKind::Delete => None,
            WriteKind::Put(None) => Some(ValueLocation::Separate),
            WriteKind::Put(Some(_)) if self.key_only => Some(ValueLocation::Inline(Bytes::new())),
            WriteKind::Put(Some(value)) => {
                Some(ValueLocation::Inline(Bytes::copy_from_slice(value)))
            }
        };
        current.version = Some(value.map(|value| Version { commit_ts, start_ts, value }));
        Ok(None)
    }

    /// Completes `current` by point lookups, and returns its key.
    fn look_up(&self, current: &mut KeyRecords) -> Result<Key, EngineError> {
        let key = Key::parse(&current.key)?;
        if self.reverse || current.version.is_none() {
            current.version = Some(self.view.version(&key, self.at)?);
        }
        if self.reverse {
            // This is a bound that costs no lookup. Only a span of deleted keys needs more.
            current.newest = Tso::MAX;
            if current.version == Some(None) {
                self.view.visit_writes(&key, Tso::MAX, &mut |commit_ts, _| {
                    current.newest = commit_ts;
                    ControlFlow::Break(())
                })?;
            }
        }
        current.records += SEEK_RECORDS;
        Ok(key)
    }

    /// Reports the current key, if any. Returns whether the scan continues.
    fn end_key(
        &self,
        scan: &mut SkippingScan<'_>,
        current: &mut KeyRecords,
        visit: Visit<'_>,
    ) -> Result<bool, EngineError> {
        let records = std::mem::take(&mut current.records);
        let newest = std::mem::take(&mut current.newest);
        match current.version.take().flatten() {
            Some(version) => {
                scan.on_present(&current.key, newest);
                return visit(&current.key, version);
            }
            None if records == 0 => {}
            None if newest > self.at => scan.on_present(&current.key, newest),
            None => scan.on_absent(&current.key, newest, records),
        }
        Ok(true)
    }
}
