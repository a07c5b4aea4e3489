//! The isolation level `RCCheckTS`: a read fails if its result may already be outdated.
//!
//! A client at READ COMMITTED reuses an old timestamp to save a round trip, and takes a fresh one
//! after a write conflict. Any newer put or delete is a conflict. So is the lock of a put or
//! delete, whatever its timestamps, because its transaction may already be reported as committed.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, Direction};
use quorate_proto::{KeyRange, Tso};

use super::failure::{ConflictReason, MvccError, TxnFailure};
use super::key::{Key, key_of};
use super::locks::find_locks;
use super::read::ReadAt;
use super::record::{Lock, LockKind, WriteKind};
use super::view::{MvccReader, parse_write};

/// Fails if the read rejects newer versions and the key has one.
pub(super) fn check_key(view: &MvccReader<'_>, at: &ReadAt, key: &Key) -> Result<(), TxnFailure> {
    if !at.rejects_newer {
        return Ok(());
    }
    // Read the lock first: if a commit has already removed it, the version check below sees that
    // commit. The opposite order could miss both the version and the lock.
    if let Some(lock) = view.lock(key)?.filter(|lock| is_change(at, lock)) {
        return Err(conflict(at, key, lock.start_ts, Tso::ZERO, lock.primary));
    }
    match at.ts.is_max() {
        true => Ok(()),
        false => check_versions(view, at, &key.write_key(Tso::MAX), &key.write_key(at.ts)),
    }
}

/// Runs [`check_key`] on a memcomparable range, including keys that did not exist at the timestamp.
pub(super) fn check_range(
    view: &MvccReader<'_>,
    at: &ReadAt,
    range: &KeyRange,
) -> Result<(), TxnFailure> {
    if !at.rejects_newer {
        return Ok(());
    }
    let mut rest = Some(range.clone());
    while let Some(range) = rest {
        let found = find_locks(view, &range, false, 1, &|_, lock| is_change(at, lock))?;
        if let Some((key, lock)) = found.locks.into_iter().next() {
            return Err(conflict(at, &key, lock.start_ts, Tso::ZERO, lock.primary));
        }
        rest = found.last.map(|last| KeyRange::new(last.versions_end(), range.end));
    }
    check_versions(view, at, &range.start, &range.end)
}

fn is_change(at: &ReadAt, lock: &Lock) -> bool {
    matches!(lock.kind, LockKind::Put | LockKind::Delete)
        && !at.resolved_locks.contains(&lock.start_ts)
}

/// Checks the write records from `start` up to `end`.
fn check_versions(
    view: &MvccReader<'_>,
    at: &ReadAt,
    start: &[u8],
    end: &[u8],
) -> Result<(), TxnFailure> {
    let check = |stored: &[u8], value: &[u8]| {
        let (commit_ts, record) = parse_write(stored, value)?;
        if commit_ts <= at.ts || matches!(record.kind, WriteKind::Lock) {
            return Ok(());
        }
        let key = Key::parse(key_of(Cf::Write, stored))?;
        // A write record names no primary, but the Go client in API V2 cannot decode an empty
        // primary, so report the key itself.
        Err(conflict(at, &key, record.start_ts, commit_ts, key.user_key()))
    };
    let mut result = Ok(());
    view.reader.scan(Cf::Write, start, end, Direction::Forward, &mut |stored, value| {
        result = check(stored, value);
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    result
}

fn conflict(at: &ReadAt, key: &Key, start_ts: Tso, commit_ts: Tso, primary: Bytes) -> TxnFailure {
    MvccError::WriteConflict {
        start_ts: at.ts,
        conflict_start_ts: start_ts,
        conflict_commit_ts: commit_ts,
        key: key.user_key(),
        primary,
        reason: ConflictReason::RcCheckTs,
    }
    .into()
}
