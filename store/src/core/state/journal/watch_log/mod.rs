//! The watch log of a region's raw keys, recorded while they are watched.
//!
//! Each change gets the next revision. A split or merge ends a watch log with a record that names
//! its successor watch logs, which continue from that revision; existing records stay in place. A
//! key's revisions therefore only increase, and a revision without a record means that changes were
//! missed.
//!
//! The size limit applies to each watch log by itself, so a split or merge removes no record. The
//! records beyond it are thinned (module `thinning`), and expire only by age.

mod ended;
mod thinning;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use quorate_engine::{Cf, Direction, EngineError, Op, Reader, WriteBatch};
use quorate_proto::KeyRange;
use quorate_proto::wire::command::feed_state::Segment;
use quorate_proto::wire::command::{FeedRecord, FeedState};
use quorate_proto::wire::raw::change::Kind;
use quorate_proto::wire::raw::{Change, ChangeTime, Cursor};

use self::ended::EndedSegments;
pub(in crate::core) use self::thinning::has_lost;
use super::watched::WatchedKeys;
use crate::core::format::keys::corrupt;
use crate::core::format::value::NEVER;

/// Retention of changes, and how long recording continues after the last watcher leaves.
pub const RETENTION_MS: u64 = 3_600_000;
/// Every change is retained until this many bytes of changes follow it in its watch log.
pub const RETENTION_BYTES: u64 = 64 << 20;
/// Records are trimmed in segments. Each covers `1 / SEGMENT_DIVISOR` of the retention time or
/// size.
const SEGMENT_DIVISOR: u64 = 12;
/// The size at which a segment ends, and the limit of a thinned one.
const SEGMENT_BYTES: u64 = RETENTION_BYTES / SEGMENT_DIVISOR;
/// Lifetime of a subscription or a renewal.
const SUBSCRIPTION_MS: u64 = RETENTION_MS + RETENTION_MS / SEGMENT_DIVISOR;
/// Maximum number of segments without [`WatchLog::keeps_history`], where they include inherited
/// ones.
const MAX_SEGMENTS: usize = 128;
const RECORD_KEY_TAG: u8 = b'f';

/// A region's watch log.
pub(in crate::core) struct WatchLog {
    region: KeyRange,
    revision: u64,
    watched: Option<WatchedKeys>,
    segments: Vec<Segment>,
    ended: EndedSegments,
    /// Whether history survives splits, merges and deletions of other keys, in this watch log and
    /// in the region's history gaps. A command sets it, and it is never cleared. It is unset in old
    /// data and while old log entries are applied.
    pub(in crate::core) keeps_history: bool,
    /// Whether segments over the size limit are thinned instead of dropped. It is set in the same
    /// way, and implies `keeps_history`.
    pub(in crate::core) thins_history: bool,
    /// Changes made by the entry being applied.
    changes: Vec<(Change, ChangeTime)>,
    /// Whether each change is stored with its write time and expiry time.
    is_timed: bool,
    /// Whether the proposer of the command being applied knew placement's time.
    is_time_known: bool,
}

impl WatchLog {
    pub(super) fn new(region: KeyRange, state: Option<FeedState>) -> Self {
        let FeedState {
            revision,
            until_ms,
            start,
            end,
            segments,
            ranges,
            is_timed,
            keeps_history,
            oldest_ended_ms,
            thins_history,
        } = state.unwrap_or_default();
        let watched = (until_ms != 0).then(|| {
            WatchedKeys::new(region.start.clone(), KeyRange { start, end }, until_ms, ranges)
        });
        Self {
            ended: EndedSegments::new(region.start.clone(), oldest_ended_ms),
            keeps_history,
            thins_history,
            region,
            revision,
            watched,
            segments,
            changes: Vec::new(),
            is_timed,
            is_time_known: false,
        }
    }

    pub(super) fn state(&self) -> Option<FeedState> {
        assert!(self.changes.is_empty(), "the feed has unwritten changes");
        (self.revision != 0 || self.watched.is_some() || self.keeps_history).then(|| {
            let watched =
                self.watched.as_ref().map(|it| (it.covering_range.clone(), it.until_ms, it.logged));
            let (KeyRange { start, end }, until_ms, ranges) = watched.unwrap_or_default();
            FeedState {
                revision: self.revision,
                until_ms,
                start,
                end,
                segments: self.segments.clone(),
                ranges,
                is_timed: self.is_timed,
                keeps_history: self.keeps_history,
                oldest_ended_ms: self.ended.oldest_ms,
                thins_history: self.thins_history,
            }
        })
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Loads the watched ranges and the ended watch logs. Call it before changing the watch log.
    pub(super) fn load(&mut self, reader: &dyn Reader) -> Result<(), EngineError> {
        self.ended.load(reader)?;
        self.watched.as_mut().map_or(Ok(()), |watched| watched.load(reader))
    }

    /// Starts recording changes to `keys`. Returns a cursor for the part in this region, and an
    /// unsubscribed cursor for any part beyond it. If `keeps_holes` is set, keys that lie between
    /// the watched ranges are not recorded.
    pub(in crate::core) fn subscribe(
        &mut self,
        keys: &KeyRange,
        keeps_holes: bool,
        time_ms: u64,
        batch: &mut WriteBatch,
    ) -> Vec<Cursor> {
        self.watch(keys, keeps_holes, time_ms + SUBSCRIPTION_MS, batch);
        let local_cursor = keys.intersection(&self.region).map(|keys| self.cursor(keys));
        let beyond = (!self.region.covers(keys))
            .then(|| unsubscribed_cursor(self.region.end.clone(), keys.end.clone()));
        local_cursor.into_iter().chain(beyond).collect()
    }

    /// Records the times of changes until the subscription ends.
    pub(in crate::core) fn record_times(&mut self) {
        self.is_timed = self.is_watched();
    }

    /// Prepares for the changes of a command with this time, which is 0 if unknown.
    pub(in crate::core) fn begin_command(&mut self, time_ms: u64) {
        self.is_time_known = time_ms != 0;
    }

    pub(in crate::core) fn renew(&mut self, time_ms: u64) {
        if let Some(watched) = &mut self.watched {
            watched.until_ms = watched.until_ms.max(time_ms + SUBSCRIPTION_MS);
        }
    }

    /// Returns when the subscription is due for renewal, or `NEVER` if there is none.
    pub(super) fn renew_ms(&self) -> u64 {
        self.watched.as_ref().map_or(NEVER, |watched| watched.until_ms - RETENTION_MS)
    }

    fn watch(&mut self, keys: &KeyRange, keeps_holes: bool, until_ms: u64, batch: &mut WriteBatch) {
        let Some(keys) = keys.intersection(&self.region) else { return };
        let first =
            || WatchedKeys::with_range(self.region.start.clone(), keys.clone(), keeps_holes, batch);
        let watched = self.watched.get_or_insert_with(first);
        watched.add(keys.clone(), keeps_holes, batch);
        if self.thins_history {
            watched.distinguish(keys, batch);
        }
        watched.until_ms = watched.until_ms.max(until_ms);
    }

    fn cursor(&self, KeyRange { start, end }: KeyRange) -> Cursor {
        let KeyRange { start: feed_start, end: feed_end } = self.region.clone();
        Cursor { start, end, feed_start, feed_end, revision: self.revision + 1 }
    }

    /// Returns true if [`Self::record`] may record anything.
    pub(in crate::core) fn is_watched(&self) -> bool {
        self.watched.is_some()
    }

    pub(in crate::core) fn record(
        &mut self,
        (kind, key, value, expires_ms): (Kind, Bytes, Bytes, u64),
        time_ms: u64,
        batch: &mut WriteBatch,
    ) {
        let is_relevant = |it: &&WatchedKeys| kind == Kind::DeleteRange || it.contains(&key);
        let Some(watched) = self.watched.as_ref().filter(is_relevant) else { return };
        let change = Change { kind: kind.into(), key, value, revision: self.revision + 1 };
        let Some(change) = clip_change(&change, &watched.covering_range) else { return };
        if self.check_subscription(time_ms, batch) {
            let time = ChangeTime {
                time_ms: if self.is_time_known { time_ms } else { 0 },
                expires_ms: if expires_ms == NEVER { 0 } else { expires_ms },
            };
            self.changes.push((change, time));
            self.revision += 1;
        }
    }

    /// Stops recording if the subscription has expired. Returns true if it is still active.
    pub(in crate::core) fn check_subscription(
        &mut self,
        time_ms: u64,
        batch: &mut WriteBatch,
    ) -> bool {
        if let Some(ended) = self.watched.take_if(|watched| time_ms > watched.until_ms) {
            ended.erase(batch);
            self.flush(time_ms, batch);
            self.is_timed = false;
            // Skip a revision, so that a returning watcher detects the gap.
            self.revision += 1;
        }
        self.is_watched()
    }

    /// Writes the changes of the entry being applied.
    pub(in crate::core) fn flush(&mut self, time_ms: u64, batch: &mut WriteBatch) {
        if !self.changes.is_empty() {
            let (changes, times) = std::mem::take(&mut self.changes).into_iter().unzip();
            let times = if self.is_timed { times } else { Vec::new() };
            self.write(&FeedRecord { changes, times, ..FeedRecord::default() }, time_ms, batch);
        }
    }

    /// Stores a record under its last revision, so that a seek to any of its revisions finds it.
    fn write(&mut self, record: &FeedRecord, time_ms: u64, batch: &mut WriteBatch) {
        let (feed_start, last_revision) = (self.region.start.clone(), self.revision);
        let (key, record) =
            (super::key(&feed_start, RECORD_KEY_TAG, last_revision), record.encode_to_vec());
        let open_segment = self.segments.pop_if(|last| {
            last.feed_start == feed_start
                && last.bytes < SEGMENT_BYTES
                && period(last.time_ms) == period(time_ms)
        });
        // The length of the region's start key must not affect the retention.
        let key_bytes = if self.keeps_history { 0 } else { key.len() };
        let bytes = open_segment.map_or(0, |open_segment| open_segment.bytes)
            + (key_bytes + record.len()) as u64;
        self.segments.push(Segment {
            feed_start,
            last_revision,
            time_ms,
            bytes,
            is_thinned: false,
        });
        batch.put(Cf::Journal, key, record);
    }

    /// Returns when the oldest segment's retention ends, or `NEVER` if there are no records.
    pub(super) fn trim_ms(&self) -> u64 {
        let oldest_ms = self.ended.oldest_ms.or(self.segments.first().map(|it| it.time_ms));
        oldest_ms.map_or(NEVER, |oldest_ms| oldest_ms + RETENTION_MS)
    }

    pub(super) fn trim(
        &mut self,
        time_ms: u64,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<(), EngineError> {
        // End an expired subscription now, or the next watcher would revive all its ranges. If the
        // ranges are not stored individually (`logged` is 0), other replicas may run an older
        // release, which ends it only at the next write to a watched key. Do the same then, so that
        // the replicas do not diverge.
        if self.watched.as_ref().is_some_and(|watched| watched.logged > 0) {
            self.check_subscription(time_ms, batch);
        }
        self.ended.trim(time_ms, batch);
        while self.trim_ms() < time_ms {
            self.delete_segment(0, batch);
        }
        while self.is_too_large() {
            let oldest = self.thinned_count();
            // A region may have inherited segments from before it kept its history.
            match self.thins_history && self.segments[oldest].feed_start == self.region.start {
                true => self.thin_segment(oldest, reader, batch)?,
                false => self.delete_segment(oldest, batch),
            }
        }
        Ok(())
    }

    fn delete_segment(&mut self, index: usize, batch: &mut WriteBatch) {
        let segment = self.segments.remove(index);
        delete_records(&segment, self.ended.next_revision(&segment.feed_start), batch);
    }

    /// Thins the oldest whole segment, together with the thinned one of the same period. Each period
    /// therefore has at most one thinned segment.
    fn thin_segment(
        &mut self,
        index: usize,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<(), EngineError> {
        let segment = self.segments[index].clone();
        let earlier = self.segments[..index]
            .partition_point(|it| period(it.time_ms) < period(segment.time_ms));
        let first = match self.segments[..earlier].last() {
            Some(previous) => previous.last_revision + 1,
            None => self.ended.next_revision(&segment.feed_start),
        };
        let records = read_segment(&segment, first, reader, batch)?;
        let subscriptions = self.watched.iter().flat_map(WatchedKeys::subscriptions);
        let bounds = subscriptions.flat_map(|(start, end)| [start, end]).collect();
        let thinned = thinning::thin(records, &bounds, SEGMENT_BYTES as usize);
        delete_records(&segment, first, batch);
        let thinned = thinned.map(|record| {
            let key = super::key(&segment.feed_start, RECORD_KEY_TAG, segment.last_revision);
            let record = record.encode_to_vec();
            let bytes = record.len() as u64;
            batch.put(Cf::Journal, key, record);
            Segment { bytes, is_thinned: true, ..segment }
        });
        self.segments.splice(earlier..=index, thinned);
        Ok(())
    }

    /// Returns the number of thinned segments, which precede all others.
    fn thinned_count(&self) -> usize {
        self.segments.partition_point(|segment| segment.is_thinned)
    }

    /// Returns true if the size limit allows the removal of the oldest whole segment.
    fn is_too_large(&self) -> bool {
        let sizes = self.segments[self.thinned_count()..].iter().map(|segment| segment.bytes);
        match self.keeps_history {
            true => sizes.skip(1).sum::<u64>() > RETENTION_BYTES,
            false => sizes.len() > MAX_SEGMENTS || sizes.sum::<u64>() > RETENTION_BYTES,
        }
    }

    /// Ends the watch logs `before` for a split or a merge, and returns one for each range in
    /// `after`.
    pub(super) fn repartition(
        before: &mut [&mut Self],
        after: &[KeyRange],
        time_ms: u64,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<Vec<Self>, EngineError> {
        // Watched ranges are stored individually only by commands with `keeps_holes`. So if an old
        // watch log has such ranges (`logged > 0`), the new watch logs may keep holes too.
        let mut keeps_holes = false;
        // Erase first, because a new region may have the same start key as an old one.
        for watched in before.iter_mut().filter_map(|old| old.watched.as_mut()) {
            watched.load(reader)?;
            watched.erase(batch);
            keeps_holes |= watched.logged > 0;
        }
        let mut segments = Vec::new();
        for old in before.iter_mut() {
            old.ended.load(reader)?;
            segments.extend(old.ended.replace(Vec::new(), batch));
        }
        let keeps_history = before.iter().any(|old| old.keeps_history);
        let thins_history = before.iter().any(|old| old.thins_history);
        let last = before.iter().map(|old| old.revision + u64::from(old.is_watched())).max();
        let new = |range: &KeyRange| Self {
            revision: last.unwrap_or(0),
            keeps_history,
            thins_history,
            ..Self::new(range.clone(), None)
        };
        let mut parts: Vec<Self> = after.iter().map(new).collect();
        for old in before {
            old.flush(time_ms, batch);
            if let Some(watched) = old.watched.take() {
                let added =
                    watched.subscriptions().cloned().map(|(start, end)| KeyRange { start, end });
                let ranges = match thins_history && watched.logged > 0 {
                    true => Vec::from_iter(added),
                    false => watched.ranges().cloned().collect(),
                };
                for keys in &ranges {
                    for part in &mut parts {
                        part.watch(keys, keeps_holes, watched.until_ms, batch);
                        part.is_timed |= old.is_timed && part.is_watched();
                    }
                }
                let successors =
                    parts.iter().map(|part| part.cursor(KeyRange::default())).collect();
                old.revision += 1;
                old.write(&FeedRecord { successors, ..FeedRecord::default() }, time_ms, batch);
            }
            segments.append(&mut old.segments);
        }
        segments.sort_by_key(|segment| segment.time_ms);
        for segment in segments {
            let owner = parts.iter_mut().find(|part| part.region.contains(&segment.feed_start));
            owner.expect("the resulting regions cover every key").segments.push(segment);
        }
        if keeps_history {
            for part in &mut parts {
                part.ended.replace(std::mem::take(&mut part.segments), batch);
            }
        }
        Ok(parts)
    }
}

/// Returns the number of the period that contains `time_ms`. No segment spans two periods.
fn period(time_ms: u64) -> u64 {
    time_ms / (RETENTION_MS / SEGMENT_DIVISOR)
}

/// Reads the records from revision `first` to the end of `segment`, each with its last revision.
/// Replicas batch their writes differently, so those in the unwritten `batch` count too.
fn read_segment(
    segment: &Segment,
    first: u64,
    reader: &dyn Reader,
    batch: &WriteBatch,
) -> Result<Vec<(u64, FeedRecord)>, EngineError> {
    let key = |revision| super::key(&segment.feed_start, RECORD_KEY_TAG, revision);
    let keys = KeyRange::new(key(first), key(segment.last_revision + 1));
    let mut stored = BTreeMap::new();
    reader.scan_uncached(Cf::Journal, &keys.start, &keys.end, &mut |key, record| {
        stored.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(record));
        ControlFlow::Continue(())
    })?;
    for op in batch.ops() {
        match op {
            Op::Put { cf: Cf::Journal, key, value } if keys.contains(key) => {
                stored.insert(key.clone(), value.clone());
            }
            Op::DeleteRange { cf: Cf::Journal, start, end } => {
                stored.retain(|key, _| !(start..end).contains(&key));
            }
            Op::Put { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => {}
        }
    }
    let decode = |(key, record): (Bytes, Bytes)| {
        let revision = key.last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
        let record = FeedRecord::decode(record);
        Ok((revision, record.map_err(|error| corrupt("a change feed record", &error))?))
    };
    stored.into_iter().map(decode).collect()
}

/// Deletes the records from revision `first` to the end of `segment`.
fn delete_records(segment: &Segment, first: u64, batch: &mut WriteBatch) {
    let key = |revision| super::key(&segment.feed_start, RECORD_KEY_TAG, revision);
    batch.delete_range(Cf::Journal, key(first), key(segment.last_revision + 1));
}

/// Returns the cursor of a range that has no subscription yet.
pub(in crate::core) fn unsubscribed_cursor(start: Bytes, end: Bytes) -> Cursor {
    Cursor { feed_start: start.clone(), start, end, ..Cursor::default() }
}

/// Returns the part of `change` that affects `keys`, if any.
pub(in crate::core) fn clip_change(change: &Change, keys: &KeyRange) -> Option<Change> {
    if change.kind() != Kind::DeleteRange {
        return keys.contains(&change.key).then(|| change.clone());
    }
    let overlap = keys.intersection(&KeyRange::new(change.key.clone(), change.value.clone()))?;
    Some(Change { key: overlap.start, value: overlap.end, ..*change })
}

/// Reads about `bytes` of consecutive changes from a cursor, as one record. The record is empty if
/// the cursor's revision was not recorded. Either all of its changes have times, or none has.
/// A thinned record is returned whole and by itself.
pub(in crate::core) fn read(
    reader: &dyn Reader,
    from: &Cursor,
    bytes: usize,
) -> Result<FeedRecord, EngineError> {
    let key = |revision| super::key(&from.feed_start, RECORD_KEY_TAG, revision);
    let (mut all, mut next, mut size, mut decode_error) =
        (FeedRecord::default(), from.revision, 0, None);
    reader.scan(
        Cf::Journal,
        &key(next),
        &key(u64::MAX),
        Direction::Forward,
        &mut |at, record| {
            size += record.len();
            // Copy each field, or a response with one small change would keep its whole record in
            // memory.
            match FeedRecord::decode(record) {
                Ok(record) if record.thinned.is_some() => {
                    let has_next = record.thinned.iter().all(|it| it.first_revision <= next);
                    if has_next && all.changes.is_empty() {
                        all = record;
                    }
                }
                Ok(record)
                    if record.changes.first().is_some_and(|first| first.revision <= next) =>
                {
                    if !all.changes.is_empty() && all.times.is_empty() != record.times.is_empty() {
                        return ControlFlow::Break(());
                    }
                    let earlier = record.changes.partition_point(|change| change.revision < next);
                    all.changes.extend(record.changes.into_iter().skip(earlier));
                    all.times.extend(record.times.into_iter().skip(earlier));
                    next = from.revision + all.changes.len() as u64;
                    if size < bytes {
                        return ControlFlow::Continue(());
                    }
                }
                Ok(record) if at == key(next) => all.successors = record.successors,
                Ok(_) => {}
                Err(error) => decode_error = Some(corrupt("a change feed record", &error)),
            }
            ControlFlow::Break(())
        },
    )?;
    decode_error.map_or(Ok(all), Err)
}
