//! Applies commands that change data. Conditional writes are evaluated here, in log order and by
//! the region's clock (the latest proposal time that it has applied). Writes with an operation id
//! are deduplicated per key.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_engine::{Cf, EngineError};
use quorate_proto::KeyRange;
use quorate_proto::wire::command::command::Raw;
use quorate_proto::wire::command::operation_record::Outcome;
use quorate_proto::wire::command::{Command, Expire, Increment, OperationRecord, Write};
use quorate_proto::wire::raw::Cursor;
use quorate_proto::wire::raw::change::Kind;

use super::{AppliedRegion, Applier, ApplyBatch, ApplyResponse};
use crate::core::format::keys::corrupt;
use crate::core::format::value::{self, NEVER};
use crate::core::state::journal::operations::covered_range;

/// Maximum length of the mismatching value that is recorded for a failed compare-and-swap.
const MAX_RECORDED_VALUE_BYTES: usize = 4096;

/// The output of an applied write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOutput {
    /// The result of a compare-and-swap.
    Compared {
        /// Whether the value matched and was replaced.
        swapped: bool,
        /// The previous value.
        found: Option<Bytes>,
    },
    /// The value after an increment.
    Sum(i64),
    /// The watch cursors from which changes are now recorded.
    Subscribed(Vec<Cursor>),
    /// The write changed nothing. Carries the message for the user.
    Failed(&'static str),
}

impl From<WriteOutput> for ApplyResponse {
    fn from(output: WriteOutput) -> Self {
        Self::Output(Box::new(output))
    }
}

/// Applies one command, whose keys are known to lie in its region.
pub(super) struct DataWriter<'a, T> {
    /// The batch that collects the writes.
    pub(super) pending: &'a mut ApplyBatch<T>,
    pub(super) slot: &'a mut AppliedRegion,
    pub(super) applier: &'a Applier,
}

impl<T> DataWriter<'_, T> {
    pub(super) fn apply(&mut self, command: Command) -> Result<ApplyResponse, EngineError> {
        let Command { mut writes, delete_range, operation, raw, keeps_holes, .. } = command;
        let (engine, time_ms) = (self.applier.engine.as_ref(), self.slot.time_ms);
        let transactional = delete_range.as_ref().is_some_and(|range| range.transactional);
        let range = delete_range.map(|range| KeyRange::new(range.start, range.end));
        let mut ranges =
            Vec::from_iter(range.and_then(|range| range.intersection(&self.slot.region.range)));
        let mut record = OperationRecord { time_ms, ..OperationRecord::default() };
        if let Some(id) = &operation {
            (record.key, record.end) = key_span(&writes, ranges.first(), raw.as_ref());
            let mut earlier_records = self.slot.journal.operations.find(id, engine)?;
            // The fingerprint (a hash of the write) comes from the client and cannot be trusted. A
            // recorded response may contain a value, so a retry must also name the same key, for
            // which it was authorized.
            let is_duplicate = |earlier: &OperationRecord| {
                let has_output = raw.is_some() || earlier.outcome() != Outcome::Done;
                earlier.id.as_ref().is_none_or(|it| it.fingerprint == id.fingerprint)
                    && (!has_output || earlier.key == record.key)
            };
            // A merge can bring together writes that used the same id in two regions.
            if !earlier_records.is_empty() && !earlier_records.iter().any(is_duplicate) {
                let message = "this operation id was used for another write: use a unique id";
                return Ok(WriteOutput::Failed(message).into());
            }
            earlier_records.retain(is_duplicate);
            for earlier in earlier_records {
                // After a split or merge, a retry may cover different keys than the original.
                let applied_range = covered_range(&earlier);
                writes.retain(|write| !applied_range.contains(&write.key));
                ranges =
                    ranges.iter().flat_map(|range| subtract_range(range, &applied_range)).collect();
                if writes.is_empty() && ranges.is_empty() {
                    return self.response(raw, &earlier);
                }
            }
            if let Err(refused) = self.slot.journal.operations.admit(id, time_ms) {
                return Ok(ApplyResponse::Refused(refused));
            }
        }
        match &raw {
            None => {}
            Some(Raw::Expected(expected)) => {
                let [write] = &writes[..] else {
                    return Err(corrupt("a compare-and-swap", &"it does not have exactly one key"));
                };
                let found = self.get(&write.key)?.map(|(found, _)| found);
                if found != expected.value {
                    writes.clear();
                    record.set_outcome(Outcome::Mismatch);
                    record.found = found;
                }
            }
            Some(Raw::Increment(increment)) => match self.increment(increment)? {
                Ok(sum) => record.sum = sum,
                Err(outcome) => record.set_outcome(outcome),
            },
            Some(Raw::Expire(expire)) => self.expire(expire)?,
            Some(Raw::RenewFeed(_)) => self.slot.journal.feed.renew(time_ms),
            Some(Raw::Subscribe(cursor)) => {
                // Copy the keys, or they would keep the whole entry in memory.
                let keys = KeyRange::new(cursor.start.to_vec(), cursor.end.to_vec());
                let feed = &mut self.slot.journal.feed;
                // With `keeps_holes`, keys between the watched ranges are not recorded.
                let next = feed.subscribe(&keys, keeps_holes, time_ms, &mut self.pending.batch);
                return Ok(WriteOutput::Subscribed(next).into());
            }
        }
        let earlier_writes = self.slot.unpublished.len();
        writes.into_iter().try_for_each(|write| self.write(write))?;
        if let changed @ [_, ..] = &self.slot.unpublished[earlier_writes..] {
            self.slot.local.spans().begin_write(changed.iter().map(|(cf, key, _)| (*cf, &key[..])));
        }
        if transactional {
            self.slot.local.spans().begin_range_deletion();
        }
        for range in ranges {
            if command.opens_gap {
                self.slot.open_gap(&range);
            }
            self.pending.delete_range(engine, &range, transactional)?;
            if !transactional {
                self.notify_watchers(|| (Kind::DeleteRange, range.start, range.end, NEVER));
            }
        }
        let response = self.response(raw, &record)?;
        if let Some(mut id) = operation {
            if record.found.take_if(|found| found.len() > MAX_RECORDED_VALUE_BYTES).is_some() {
                record.set_outcome(Outcome::LongMismatch);
            }
            id.issued_ms = 0;
            record.id = Some(id);
            self.slot.journal.operations.record(&record, &mut self.pending.batch);
        }
        Ok(response)
    }

    /// Builds the response from an operation's record, for the first attempt and retries alike.
    fn response(
        &mut self,
        raw: Option<Raw>,
        record: &OperationRecord,
    ) -> Result<ApplyResponse, EngineError> {
        let output = match (record.outcome(), raw) {
            (Outcome::Done, Some(Raw::Expected(it))) => {
                WriteOutput::Compared { swapped: true, found: it.value }
            }
            (Outcome::Done, Some(Raw::Increment(_))) => WriteOutput::Sum(record.sum),
            (Outcome::Done, _) => return Ok(ApplyResponse::Done),
            (Outcome::Mismatch, _) => {
                WriteOutput::Compared { swapped: false, found: record.found.clone() }
            }
            (Outcome::LongMismatch, raw) => {
                match (self.get(&record.key)?.map(|(found, _)| found), raw) {
                    (found, Some(Raw::Expected(it))) if it.value != found => {
                        WriteOutput::Compared { swapped: false, found }
                    }
                    _ => WriteOutput::Failed(
                        "the compare-and-swap found another value and wrote nothing, but the key \
                         has the expected value now: retry with a new operation id",
                    ),
                }
            }
            (Outcome::NotANumber, _) => WriteOutput::Failed(
                "the value is not a 64-bit decimal integer: put one, or delete the key",
            ),
            (Outcome::Overflow, _) => WriteOutput::Failed("the sum overflows a 64-bit integer"),
        };
        Ok(output.into())
    }

    /// Returns a key's value and expiry time, even if it has expired.
    fn stored_value(&mut self, key: &Bytes) -> Result<Option<(Bytes, u64)>, EngineError> {
        let stored =
            self.pending.overlay.get(&self.pending.batch, self.applier.engine.as_ref(), key)?;
        let Some(mut stored) = stored else { return Ok(None) };
        let (value, expires_ms) = value::parse(&stored)?;
        stored.truncate(value.len());
        Ok(Some((stored, expires_ms)))
    }

    fn get(&mut self, key: &Bytes) -> Result<Option<(Bytes, u64)>, EngineError> {
        Ok(self.stored_value(key)?.filter(|(_, expires_ms)| *expires_ms > self.slot.time_ms))
    }

    /// Increments a key, keeping its TTL. An absent key counts as 0, and gets the command's expiry.
    fn increment(
        &mut self,
        Increment { key, by, expires_ms }: &Increment,
    ) -> Result<Result<i64, Outcome>, EngineError> {
        let (before, expires_ms) =
            self.get(key)?.unwrap_or(("0".into(), expires_ms.unwrap_or(NEVER)));
        let before = str::from_utf8(&before).ok().and_then(|text| text.parse::<i64>().ok());
        let Some(before) = before else { return Ok(Err(Outcome::NotANumber)) };
        let Some(sum) = before.checked_add(*by) else { return Ok(Err(Outcome::Overflow)) };
        let value = value::encode(sum.to_string().as_bytes(), expires_ms);
        self.write(Write { key: key.clone(), value, ..Write::default() })?;
        Ok(Ok(sum))
    }

    fn expire(&mut self, expire: &Expire) -> Result<(), EngineError> {
        self.pending.needs_compaction |= expire.compact;
        for key in &expire.keys {
            // The key may have been rewritten since the leader's scan for expired keys.
            if self
                .stored_value(key)?
                .is_some_and(|(_, expires_ms)| expires_ms <= self.slot.time_ms)
            {
                self.applier.directory.expired_keys.fetch_add(1, Ordering::Relaxed);
                self.pending.batch.delete(Cf::Data, key.clone());
                self.notify_watchers(|| (Kind::Expire, key.clone(), Bytes::new(), NEVER));
            }
        }
        Ok(())
    }

    fn write(&mut self, Write { key, value, delete, family }: Write) -> Result<(), EngineError> {
        let cf = Cf::from_number(family).filter(|cf| *cf != Cf::Journal);
        let cf =
            cf.ok_or_else(|| corrupt("a write in the log", &"its column family is not known"))?;
        if cf == Cf::Lock || (cf == Cf::Write && !delete) {
            self.slot.unpublished.push((cf, key.clone(), (!delete).then(|| value.clone())));
        }
        if delete {
            if cf == Cf::Data {
                self.notify_watchers(|| (Kind::Delete, key.clone(), Bytes::new(), NEVER));
            }
            self.pending.batch.delete(cf, key);
            return Ok(());
        }
        if cf == Cf::Data {
            let (plain, expires_ms) = value::parse(&value)?;
            self.slot.journal.record_key_expiry(&key, expires_ms);
            self.notify_watchers(|| {
                (Kind::Put, key.clone(), value.slice(..plain.len()), expires_ms)
            });
        }
        self.pending.batch.put(cf, key, value);
        Ok(())
    }

    /// Records a change in the watch history (`Cf::Journal`) if the region has watchers.
    fn notify_watchers(&mut self, change: impl FnOnce() -> (Kind, Bytes, Bytes, u64)) {
        if self.slot.journal.feed.is_watched() {
            self.slot.journal.feed.record(change(), self.slot.time_ms, &mut self.pending.batch);
        }
    }
}

/// Returns a command's only key, or the range that spans its keys. Clients split a batch into
/// requests with disjoint key ranges, so this command has every key of the batch in that range.
fn key_span(
    writes: &[Write],
    range: Option<&KeyRange>,
    raw: Option<&Raw>,
) -> (Bytes, Option<Bytes>) {
    let keys = writes.iter().map(|write| &write.key);
    match (keys.clone().min().zip(keys.max()), range, raw) {
        (Some((first, last)), ..) if first == last => (first.clone(), None),
        (Some((first, last)), ..) => (first.clone(), Some([last, &[0][..]].concat().into())),
        (None, Some(range), _) => (range.start.clone(), Some(range.end.clone())),
        (None, None, Some(Raw::Increment(increment))) => (increment.key.clone(), None),
        (None, None, _) => (Bytes::new(), None),
    }
}

/// Returns the parts of `range` below and above `hole`.
fn subtract_range(range: &KeyRange, hole: &KeyRange) -> impl Iterator<Item = KeyRange> {
    let below = (!hole.start.is_empty()).then(|| KeyRange::new("", hole.start.clone()));
    let above = (!hole.end.is_empty()).then(|| KeyRange::new(hole.end.clone(), ""));
    below.into_iter().chain(above).filter_map(|side| range.intersection(&side))
}
