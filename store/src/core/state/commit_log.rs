//! Lists the keys of a store's recent commit records by timestamp, so that a change feed finds them
//! without scanning old data (`docs/design/feeds.md#the-change-feed`).
//!
//! ```text
//! meta   PREFIX max_ts COMMITS hash    → keys of Cf::Write, each with a length prefix
//! meta   PREFIX max_ts UNLISTED hash   → the start and end of a range of Cf::Write
//! meta   SURVEY                        → PENDING and the next key to survey, or empty once done
//! meta   DROPS                         → how often the engine has dropped the log
//! ```
//!
//! Invariant, once the log is complete: for each commit record of a serving replica,
//! some record at or above its timestamp either lists it or has it in an *unlisted* range. Unlisted
//! ranges stand for ingested files, for the data of older releases, and for the truncated part of
//! the log. A listed commit record may have been removed since.
//!
//! The engine [drops the log](expendable_keys) if it is damaged, and leaves a last record whose
//! unlisted range has all keys. The survey then starts again.
//!
//! The log is local to the store and names no regions, so splits, merges and elections do not
//! affect it.

use std::ops::ControlFlow;

use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_engine::{
    Cf, Direction, Engine, EngineError, ExpendableKeys, Op, Reader, WriteBatch, commit_ts_of,
};
use quorate_proto::KeyRange;

/// Sorts below the family's other keys, so a flush does not overlap the log's older SST files. It
/// is as long as the prefix of the memtable's insert hints.
const PREFIX: &[u8] = b"#commits/";
const END: &[u8] = b"#commits0";
const COMMITS: u8 = b'c';
const UNLISTED: u8 = b'u';
/// A hash of the value makes a key unique without a counter that would have to survive restarts.
const HASH_BYTES: usize = 16;
const SURVEY: &[u8] = b"commit-survey";
const DROPS: &[u8] = b"commit-drops";
const PENDING: u8 = b'p';
/// The size after which a batch's list continues in another record.
const RECORD_BYTES: usize = 16 << 10;

/// The contents of consecutive records.
#[derive(Debug, Default)]
pub(in crate::core) struct LogPage {
    /// Keys of [`Cf::Write`], in no order.
    pub(in crate::core) commits: Vec<Bytes>,
    pub(in crate::core) unlisted: Vec<KeyRange>,
    pub(in crate::core) bytes: usize,
    /// The key of the next record, if there is one.
    pub(in crate::core) next: Option<Vec<u8>>,
}

/// Returns the engine option that lets it drop the log.
pub fn expendable_keys() -> ExpendableKeys {
    ExpendableKeys {
        marker_key: last_key_at(u64::MAX).into(),
        marker_value: encode_range(&KeyRange::default()).into(),
    }
}

/// Returns the key from which the log covers the commits at or above `ts`.
pub(in crate::core) fn key_at(ts: u64) -> Vec<u8> {
    [PREFIX, &ts.to_be_bytes()].concat()
}

/// Adds the list of a batch's commit records to that batch.
pub(in crate::core) fn with_commits_listed(mut batch: WriteBatch) -> WriteBatch {
    let mut lists: Vec<(u64, Vec<u8>)> = Vec::new();
    for op in batch.ops() {
        let Op::Put { cf: Cf::Write, key, .. } = op else { continue };
        let open = lists.pop_if(|(_, list)| list.len() < RECORD_BYTES);
        let (max_ts, mut list) = open.unwrap_or_default();
        push(&mut list, key);
        lists.push((max_ts.max(commit_ts_of(key)), list));
    }
    for (max_ts, list) in lists {
        put(&mut batch, max_ts, COMMITS, list);
    }
    batch
}

/// Adds the record of a staged file that has just been ingested to a batch.
pub(in crate::core) fn record_ingested(
    engine: &dyn Engine,
    name: &str,
    batch: &mut WriteBatch,
) -> Result<(), EngineError> {
    if let Some((range, max_ts)) = engine.staged_commits(name)? {
        put_unlisted(batch, max_ts, &range);
    }
    Ok(())
}

/// Returns true if [`survey`] has finished. Until then the log must not be read.
pub(in crate::core) fn is_complete(reader: &dyn Reader) -> Result<bool, EngineError> {
    Ok(reader.get(Cf::Meta, SURVEY)?.is_some_and(|state| state.is_empty()))
}

/// Returns a number that changes when a dropped log is replaced. A reader may have missed records
/// unless it is the same before [`is_complete`] and after the last page.
pub(in crate::core) fn generation(reader: &dyn Reader) -> Result<u64, EngineError> {
    Ok(reader.get(Cf::Meta, DROPS)?.and_then(|mut it| it.try_get_u64().ok()).unwrap_or(0))
}

/// Reads about `max_bytes` of records, starting at the key `from`. Damage makes all keys unlisted.
pub(in crate::core) fn read(
    reader: &dyn Reader,
    from: &[u8],
    max_bytes: usize,
) -> Result<LogPage, EngineError> {
    let (mut page, mut is_malformed) = (LogPage::default(), false);
    let scanned = reader.scan(Cf::Meta, from, END, Direction::Forward, &mut |key, value| {
        if page.bytes > max_bytes {
            page.next = Some(key.to_vec());
            return ControlFlow::Break(());
        }
        page.bytes += key.len() + value.len();
        match (parse_key(key), parse_list(Bytes::copy_from_slice(value)).as_deref()) {
            (Some((_, COMMITS)), Some(keys)) => page.commits.extend_from_slice(keys),
            (Some((_, UNLISTED)), Some([start, end])) => {
                page.unlisted.push(KeyRange::new(start.clone(), end.clone()))
            }
            _ => is_malformed = true,
        }
        ControlFlow::Continue(())
    });
    if unless_damaged(scanned)?.is_none() || is_malformed {
        return Ok(LogPage { unlisted: vec![KeyRange::default()], ..LogPage::default() });
    }
    Ok(page)
}

/// Covers the next `max_bytes` of existing commit records with an unlisted range. Returns true if
/// more remain. Call it only in a serving store: its directory's format keeps out the releases
/// without this log, so no commit can go unlisted later.
pub(in crate::core) fn survey(engine: &dyn Engine, max_bytes: usize) -> Result<bool, EngineError> {
    let marker = last_key_at(u64::MAX);
    let undated = engine.first_keys(Cf::Meta, &key_at(u64::MAX), END, usize::MAX);
    let Some(mut undated) = unless_damaged(undated)? else { return Ok(false) };
    let mut batch = WriteBatch::new();
    if undated.pop_if(|key| *key == marker).is_some() {
        // This is written before the scan, so that it cannot delete the marker of a later drop.
        batch.delete(Cf::Meta, marker);
        batch.delete(Cf::Meta, SURVEY);
        batch.put(Cf::Meta, DROPS, (generation(engine)? + 1).to_be_bytes().to_vec());
        return engine.write(batch).map(|()| true);
    }
    let start = match engine.get(Cf::Meta, SURVEY)? {
        Some(state) if state.is_empty() => return Ok(false),
        Some(state) => state.slice(1..),
        None => Bytes::new(),
    };
    if start.is_empty() {
        // Files that an older release has staged have no known timestamp. The survey finds it.
        undated.into_iter().for_each(|key| batch.delete(Cf::Meta, key));
    }
    let (mut max_ts, mut bytes, mut end) = (None, 0, Vec::new());
    engine.scan_uncached(Cf::Write, &start, &[], &mut |key, value| {
        if bytes > max_bytes {
            end = key.to_vec();
            return ControlFlow::Break(());
        }
        bytes += key.len() + value.len();
        max_ts = max_ts.max(Some(commit_ts_of(key)));
        ControlFlow::Continue(())
    })?;
    let has_more = !end.is_empty();
    batch.put(
        Cf::Meta,
        SURVEY,
        if has_more { [&[PENDING], &end[..]].concat() } else { Vec::new() },
    );
    if let Some(max_ts) = max_ts {
        put_unlisted(&mut batch, max_ts, &KeyRange::new(start, end));
    }
    engine.write(batch).map(|()| has_more)
}

/// Drops the records up to the GC safe point, and the oldest beyond about `max_bytes` on disk.
pub(in crate::core) fn truncate(
    engine: &dyn Engine,
    safe_point: impl FnOnce() -> u64,
    max_bytes: u64,
) -> Result<(), EngineError> {
    let floor = unless_damaged(truncation_floor(engine, safe_point, max_bytes))?;
    let Some(floor) = floor.flatten() else { return Ok(()) };
    let mut batch = WriteBatch::new();
    batch.delete_range(Cf::Meta, PREFIX, key_at(floor + 1));
    // A reader that is among the deleted records finds this one next.
    batch.put(Cf::Meta, last_key_at(floor), encode_range(&KeyRange::default()));
    engine.write(batch)
}

/// Returns the timestamp up to which records are to be dropped, if any are.
fn truncation_floor(
    engine: &dyn Engine,
    safe_point: impl FnOnce() -> u64,
    max_bytes: u64,
) -> Result<Option<u64>, EngineError> {
    // Skip the first record, which is normally what the last truncation has left.
    let end = key_at(u64::MAX);
    let first_keys = engine.first_keys(Cf::Meta, PREFIX, &end, 2)?;
    let Some(oldest) = first_keys.get(1) else { return Ok(None) };
    let size = engine.approximate_size(Cf::Meta, oldest, &end)?;
    let mut floor = safe_point().min(u64::MAX - 1);
    if size > max_bytes {
        let mut excess = size - max_bytes / 4 * 3;
        engine.scan_uncached(Cf::Meta, oldest, &end, &mut |key, value| {
            floor = floor.max(parse_key(key).map_or(0, |(ts, _)| ts));
            excess = excess.saturating_sub((key.len() + value.len()) as u64);
            if excess == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
    }
    Ok((*oldest < key_at(floor + 1)).then_some(floor))
}

/// Turns a read that failed on damage into `None`. The engine examines the file, and either drops
/// the log or, if other metadata is lost, fails.
fn unless_damaged<T>(read: Result<T, EngineError>) -> Result<Option<T>, EngineError> {
    match read {
        Err(EngineError::Corrupt { .. }) => Ok(None),
        read => read.map(Some),
    }
}

/// Returns the key of an unlisted range that follows all other records at `ts`.
fn last_key_at(ts: u64) -> Vec<u8> {
    [&key_at(ts)[..], &[UNLISTED], &[0xff; HASH_BYTES]].concat()
}

fn put_unlisted(batch: &mut WriteBatch, max_ts: u64, range: &KeyRange) {
    put(batch, max_ts, UNLISTED, encode_range(range));
}

fn put(batch: &mut WriteBatch, max_ts: u64, kind: u8, list: Vec<u8>) {
    let hash = blake3::hash(&list);
    let key = [PREFIX, &max_ts.to_be_bytes(), &[kind], &hash.as_bytes()[..HASH_BYTES]].concat();
    batch.put(Cf::Meta, key, list);
}

fn encode_range(range: &KeyRange) -> Vec<u8> {
    let mut list = Vec::new();
    push(&mut list, &range.start);
    push(&mut list, &range.end);
    list
}

fn push(list: &mut Vec<u8>, key: &[u8]) {
    list.put_u32(key.len() as u32);
    list.put_slice(key);
}

/// Returns a record's timestamp and kind.
fn parse_key(key: &[u8]) -> Option<(u64, u8)> {
    let mut rest = key.strip_prefix(PREFIX)?;
    Some((rest.try_get_u64().ok()?, rest.try_get_u8().ok()?))
}

fn parse_list(mut list: Bytes) -> Option<Vec<Bytes>> {
    let mut keys = Vec::new();
    while !list.is_empty() {
        let length = list.try_get_u32().ok()? as usize;
        keys.push((length <= list.len()).then(|| list.split_to(length))?);
    }
    Some(keys)
}
