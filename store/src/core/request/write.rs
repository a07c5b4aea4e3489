//! Validates raw writes and encodes them as commands.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use quorate_proto::limits::{self, MAX_BATCH_ITEMS};
use quorate_proto::wire::command::command::Raw;
use quorate_proto::wire::command::{Command, Expected, Increment, Write};
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::wire::raw::{Cursor, OperationId};

use super::keyspace;
use super::write_queue::SMALL_WRITE_BYTES;
use super::write_queue::{WriteIdentity, WriteInfo};
use crate::core::execution::result::RequestFailure;
use crate::core::format::command::{self, CommandError, Stamp};
use crate::core::format::region_error::RegionError;
use crate::core::format::value::{self, NEVER};
use crate::core::state::directory::{AdmittedRegion, RegionDirectory};
use crate::core::state::journal::operations::{self, MAX_CLOCK_SKEW_MS};
use crate::core::state::key_sampler::KeySampler;

/// The time for which a large write's operation id must stay valid, to outlast the write queue.
const QUEUE_TIME_MS: u64 = 15_000;

/// A raw write request.
#[derive(Debug)]
pub struct WriteRequest {
    pub(super) context: Context,
    pub(super) change: RawWrite,
    pub(super) operation: Option<OperationId>,
}

/// A raw write operation and its arguments.
#[derive(Debug)]
pub(super) enum RawWrite {
    Put(RawPair),
    BatchPut(Vec<RawPair>),
    Delete(Bytes),
    BatchDelete(Vec<Bytes>),
    DeleteRange(Bytes, Bytes),
    /// The new pair and the expected value.
    CompareAndSwap(RawPair, Option<Bytes>),
    /// The key and the expected value.
    CompareAndDelete(Bytes, Option<Bytes>),
    Increment {
        key: Bytes,
        by: i64,
        /// The TTL in seconds if the key is created, or 0 for none.
        ttl: u64,
    },
    /// The keys to watch, and whether to record each change's time and expiry (a *timed* watch).
    Subscribe(Box<Cursor>, bool),
}

#[derive(Debug)]
pub(super) struct RawPair {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// TTL in seconds, or 0 for none.
    pub(super) ttl: u64,
    /// The exact end of the TTL, which otherwise counts from the write.
    pub(super) expires_ms: Option<u64>,
}

impl WriteRequest {
    /// Validates the write and encodes it as a command, which the caller proposes to the region.
    /// Also describes the write for the queue.
    ///
    /// # Errors
    /// Returns the failure for the client. The write had no effect.
    pub fn prepare(
        &self,
        directory: &RegionDirectory,
        time_ms: u64,
    ) -> Result<(Bytes, WriteInfo), RequestFailure> {
        let region = directory.admit(&self.context)?;
        region.check_leader()?;
        self.check_time(time_ms, region.local.raw().time_ms())?;
        let is_v2 = self.context.api_version == keyspace::API_V2;
        let stored = is_v2.then(|| keyspace::stored_write(&self.change, &region.region.range));
        let change = stored.as_ref().unwrap_or(&self.change);
        // Use at least the region's replicated time: a previous leader's clock may have been ahead,
        // and a TTL counted from an earlier time would expire too soon. An unknown time stays 0,
        // because the region's time may be stale and a timed watch would report it as the write's.
        let time_ms = if time_ms == 0 { 0 } else { time_ms.max(region.local.raw().time_ms()) };
        let command = change.encode(region.stamp(time_ms), self.operation.as_ref())?;
        change.check_inside(&region)?;
        // A client with a wrong clock must not fill the log with values that applying would refuse.
        let is_doomed = |id: &OperationId| {
            id.sequence > 0
                && ![time_ms, time_ms + QUEUE_TIME_MS]
                    .iter()
                    .all(|at| operations::is_current(id, *at))
        };
        if command.len() > SMALL_WRITE_BYTES
            && time_ms > 0
            && self.operation.as_ref().is_some_and(is_doomed)
        {
            return Err(RegionError::OperationIdOutOfWindow { time_ms }.into());
        }
        change.sample(region.local.sampler());
        let identity = self.identity(&region);
        let info =
            WriteInfo { bytes: command.len(), context: self.context, identity, is_urgent: false };
        Ok((command, info))
    }

    /// Identifies the copies of this write. The keys count, because the parts of a batch may share
    /// an id. The term counts, because an earlier term's proposal may never get a result.
    fn identity(&self, admitted: &AdmittedRegion) -> Option<WriteIdentity> {
        let (id, mut hasher) = (self.operation.as_ref()?, DefaultHasher::new());
        let (region, term) = (&admitted.region, admitted.local.view().term());
        (&id.client, [id.fingerprint, region.id.0, region.epoch.version, term.0]).hash(&mut hasher);
        self.change.hash_target(&mut hasher);
        Some(WriteIdentity { sequence: id.sequence, digest: hasher.finish() })
    }

    /// Checks that this store has an estimate of placement's clock (`time_ms` is not 0), if the
    /// write needs one. Plain puts and deletes do not.
    fn check_time(&self, time_ms: u64, region_ms: u64) -> Result<(), RegionError> {
        if time_ms > 0 {
            return Ok(());
        }
        let has_user_chosen_id = self.operation.as_ref().is_some_and(|id| id.sequence == 0);
        if has_user_chosen_id || !self.change.is_plain() {
            return Err(RegionError::Busy(
                "this store has not received the current time from placement yet",
            ));
        }
        // Without placement's time, an operation id's issue time is checked against the time of the
        // region's last applied command (`region_ms`). If that is stale, as in an idle region, a
        // valid id would appear to be from the future.
        if self.operation.as_ref().is_some_and(|id| id.issued_ms > region_ms + MAX_CLOCK_SKEW_MS) {
            // Return a retryable error. `Invalid` would tell the client that the write had no
            // effect, but another store may have applied an earlier attempt.
            return Err(RegionError::NoOperationIds);
        }
        Ok(())
    }
}

impl RawWrite {
    /// Returns true for unconditional deletes, and for unconditional puts without a TTL.
    fn is_plain(&self) -> bool {
        match self {
            Self::Put(pair) => pair.ttl == 0,
            Self::BatchPut(pairs) => pairs.iter().all(|pair| pair.ttl == 0),
            Self::Delete(_) | Self::BatchDelete(_) | Self::DeleteRange(..) => true,
            Self::CompareAndSwap(..)
            | Self::CompareAndDelete(..)
            | Self::Increment { .. }
            | Self::Subscribe(..) => false,
        }
    }

    fn check_inside(&self, region: &AdmittedRegion) -> Result<(), RegionError> {
        match self {
            Self::Put(pair) | Self::CompareAndSwap(pair, _) => region.check_key(&pair.key),
            Self::Delete(key) | Self::CompareAndDelete(key, _) | Self::Increment { key, .. } => {
                region.check_key(key)
            }
            Self::BatchPut(pairs) => region.check_keys(pairs.iter().map(|pair| &*pair.key)),
            Self::BatchDelete(keys) => region.check_keys(keys.iter().map(Bytes::as_ref)),
            Self::DeleteRange(start, end) => region.check_range(start, end),
            Self::Subscribe(cursor, _) => region.check_key(&cursor.start),
        }
    }

    /// Hashes the kind of write and its keys.
    fn hash_target(&self, hasher: &mut impl Hasher) {
        std::mem::discriminant(self).hash(hasher);
        match self {
            Self::Put(pair) | Self::CompareAndSwap(pair, _) => pair.key.hash(hasher),
            Self::Delete(key) | Self::CompareAndDelete(key, _) | Self::Increment { key, .. } => {
                key.hash(hasher);
            }
            Self::BatchPut(pairs) => pairs.iter().for_each(|pair| pair.key.hash(hasher)),
            Self::BatchDelete(keys) => keys.hash(hasher),
            Self::DeleteRange(start, end) => (start, end).hash(hasher),
            Self::Subscribe(cursor, _) => (&cursor.start, &cursor.end).hash(hasher),
        }
    }

    fn sample(&self, sampler: &KeySampler) {
        match self {
            Self::Put(pair) | Self::CompareAndSwap(pair, _) => sampler.record_writes([&pair.key]),
            Self::Delete(key) | Self::CompareAndDelete(key, _) | Self::Increment { key, .. } => {
                sampler.record_writes([key]);
            }
            Self::BatchPut(pairs) => sampler.record_writes(pairs.iter().map(|pair| &pair.key)),
            Self::BatchDelete(keys) => sampler.record_writes(keys),
            Self::DeleteRange(..) | Self::Subscribe(..) => {}
        }
    }

    fn encode(&self, stamp: Stamp, operation: Option<&OperationId>) -> Result<Bytes, CommandError> {
        let empty = || Command { operation: operation.cloned(), ..command::stamped(stamp) };
        let delete =
            |keys: &[Bytes]| command::encode_writes(stamp, operation, keys, |key| (key, None));
        let put = |pairs: &[RawPair], raw: Option<Raw>| {
            if self.is_plain() {
                return command::encode_writes(stamp, operation, pairs, |it| {
                    (&it.key, Some(&it.value))
                });
            }
            if pairs.len() > MAX_BATCH_ITEMS {
                return Err(CommandError::TooManyItems(pairs.len()));
            }
            let writes =
                pairs.iter().map(|pair| pair.to_write(stamp.time_ms)).collect::<Result<_, _>>()?;
            command::encode(Command { writes, raw, ..empty() })
        };
        match self {
            Self::Put(pair) => put(std::slice::from_ref(pair), None),
            Self::BatchPut(pairs) => put(pairs, None),
            Self::CompareAndSwap(pair, expected) => put(
                std::slice::from_ref(pair),
                Some(Raw::Expected(Expected { value: expected.clone() })),
            ),
            Self::CompareAndDelete(key, expected) => {
                limits::check_key(key)?;
                let writes = vec![Write { key: key.clone(), delete: true, ..Write::default() }];
                let raw = Some(Raw::Expected(Expected { value: expected.clone() }));
                command::encode(Command { writes, raw, ..empty() })
            }
            Self::Delete(key) => delete(std::slice::from_ref(key)),
            Self::BatchDelete(keys) => delete(keys),
            Self::DeleteRange(start, end) => {
                let delete_range = Some(command::raw_range(start, end)?);
                command::encode(Command { delete_range, ..empty() })
            }
            Self::Increment { key, by, ttl } => {
                limits::check_key(key)?;
                let expires_ms = expiry(*ttl, stamp.time_ms);
                let raw = Some(Raw::Increment(Increment { key: key.clone(), by: *by, expires_ms }));
                command::encode(Command { raw, ..empty() })
            }
            Self::Subscribe(cursor, is_timed) => {
                let raw = Some(Raw::Subscribe(cursor.clone()));
                command::encode(Command {
                    raw,
                    keeps_holes: true,
                    records_times: *is_timed,
                    keeps_history: true,
                    thins_history: true,
                    ..empty()
                })
            }
        }
    }
}

impl RawPair {
    pub(super) fn new(key: Bytes, value: Bytes, ttl: u64) -> Self {
        Self { key, value, ttl, expires_ms: None }
    }

    fn to_write(&self, time_ms: u64) -> Result<Write, CommandError> {
        limits::check_key(&self.key)?;
        limits::check_value(&self.value)?;
        let expires_ms = expiry(self.ttl, time_ms).map(|end| self.expires_ms.unwrap_or(end));
        let value = value::encode(&self.value, expires_ms.unwrap_or(NEVER));
        Ok(Write { key: self.key.clone(), value, ..Write::default() })
    }
}

/// Returns when a key with a TTL of `seconds` expires, unless that is 0.
fn expiry(seconds: u64, time_ms: u64) -> Option<u64> {
    (seconds > 0).then(|| seconds.saturating_mul(1_000).saturating_add(time_ms))
}
