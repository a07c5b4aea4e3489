//! Plans the deletion of a range as a series of one-phase commits, which keep its older versions.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, EngineError};
use quorate_proto::{KeyRange, Tso};

use super::key::{Key, key_of};
use super::locks::scan_locks;
use super::prewrite::PendingPrewrite;
use super::record::{LockKind, WriteKind};
use super::view::{MvccReader, parse_write};

/// Bytes of keys to delete after which a page ends.
const PAGE_KEY_BYTES: usize = 64 << 10;
/// Bytes of scanned records after which a page ends. Writers to the range wait for the scan.
const PAGE_SCAN_BYTES: usize = 4 << 20;

/// Plans the next page of a deletion of the memcomparable `range` that began at `start_ts`. Returns
/// its commit, unless it has no keys, and the range that remains.
///
/// A key that was written after `start_ts` stays, so a slow attempt cannot delete what its client
/// writes after a successful retry. A key with an older lock is deleted under that lock, because
/// the lock's transaction may have committed already.
pub(in crate::core) fn plan_deletion(
    view: &MvccReader<'_>,
    range: &KeyRange,
    start_ts: Tso,
) -> Result<(Option<PendingPrewrite>, Option<KeyRange>), EngineError> {
    let (mut keys, mut next) = live_keys(view, range, start_ts)?;
    let scanned = KeyRange::new(range.start.clone(), next.as_ref().unwrap_or(&range.end).clone());
    let page = scan_locks(view, &scanned, 0, |lock_ts| lock_ts < start_ts)?;
    let puts = page.locks.into_iter().filter(|(_, lock)| lock.kind == LockKind::Put);
    keys.extend(puts.map(|(key, _)| key));
    if let Some(rest) = page.rest {
        keys.retain(|key| *key.encoded() < rest.start);
        next = Some(rest.start);
    }
    let commit = (!keys.is_empty()).then(|| PendingPrewrite::deletion(start_ts, keys));
    Ok((commit, next.map(|next| KeyRange::new(next, range.end.clone()))))
}

/// Returns a page of the keys whose newest version is a put at or below `up_to`, and the first key
/// of the next page.
fn live_keys(
    view: &MvccReader<'_>,
    range: &KeyRange,
    up_to: Tso,
) -> Result<(BTreeSet<Key>, Option<Bytes>), EngineError> {
    let (mut keys, mut next, mut failure) = (BTreeSet::new(), None, None);
    let (mut current, mut found_newest, mut key_bytes, mut scanned) = (Vec::new(), false, 0, 0);
    let mut visit = |stored: &[u8], value: &[u8]| -> Result<_, EngineError> {
        let key = key_of(Cf::Write, stored);
        if key != current {
            if key_bytes >= PAGE_KEY_BYTES || scanned >= PAGE_SCAN_BYTES {
                next = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }
            key.clone_into(&mut current);
            found_newest = false;
        }
        scanned += stored.len() + value.len();
        let (commit_ts, record) = parse_write(stored, value)?;
        if !found_newest && matches!(record.kind, WriteKind::Put(_)) && commit_ts <= up_to {
            key_bytes += key.len();
            keys.insert(Key::parse(key)?);
        }
        found_newest |= record.kind != WriteKind::Lock;
        Ok(ControlFlow::Continue(()))
    };
    view.reader.scan_uncached(Cf::Write, &range.start, &range.end, &mut |stored, value| {
        visit(stored, value).unwrap_or_else(|error| {
            failure = Some(error);
            ControlFlow::Break(())
        })
    })?;
    failure.map_or(Ok((keys, next)), Err)
}
