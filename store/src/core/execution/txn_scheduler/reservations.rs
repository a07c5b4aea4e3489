//! Reservations: key ranges in which younger transactions cannot write for a moment (ADR 96).
//!
//! They only help a starving transaction to pass its validation, and no guarantee of isolation
//! depends on them. So they are neither stored nor replicated, and a full table ignores new ones.
//! They belong to the store and not to a region, so splits and merges do not affect them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_engine::EngineError;
use quorate_proto::access::{AccessRole, Permissions};
use quorate_proto::limits::check_bound;
use quorate_proto::{KeyRange, Tso};
use quorate_wire::kvrpcpb;
use quorate_wire::range_set::RangeSet;

use crate::core::format::region_error::RegionError;
use crate::core::mvcc::{self, LockInfo, MvccError, MvccReader, encoded_range};

/// Maximum time for which a reservation lasts without a renewal.
const MAX_TTL: Duration = Duration::from_secs(3);
/// Maximum reservations of a store. Each written key is checked against all of them.
const MAX_RESERVATIONS: usize = 256;
/// Maximum size of a reservation.
const MAX_BYTES: usize = 256 << 10;
/// Reservations of keys that their callers cannot write apply for this long, and then all pause for
/// [`READ_ONLY_PAUSE`]. The role `read` can therefore delay writers, but cannot lock them out.
const READ_ONLY_HOLD: Duration = Duration::from_secs(20);
const READ_ONLY_PAUSE: Duration = Duration::from_secs(5);
/// Bytes of locks after which a response ends.
const REPORTED_LOCK_BYTES: usize = 16 << 10;

/// A request to create, extend, renew or release a reservation. Its ranges hold user keys.
#[derive(Clone, Debug, Default)]
pub(in crate::core) struct Reserve {
    id: u64,
    first_start_ts: Tso,
    exempt_up_to: Tso,
    ttl: Duration,
    writable: RangeSet,
    read_only: RangeSet,
    lists_locks: bool,
    /// The memcomparable range that the request latches to list locks.
    latched: KeyRange,
}

/// The reservations of a store.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The last request of each, with the ranges of all its requests, and its expiry.
    by_id: BTreeMap<u64, (Reserve, Instant)>,
    /// Since and until when read-only keys are reserved without a full pause.
    read_only_since: Instant,
    read_only_until: Option<Instant>,
}

impl Reserve {
    pub(in crate::core) fn parse(request: &kvrpcpb::Reservation) -> Result<Self, MvccError> {
        // Keys are copied, because a slice would keep a whole message in memory.
        let copy = |key: &Bytes| check_bound(key).map(|()| Bytes::copy_from_slice(key));
        let ranges = request.ranges.iter();
        let ranges = ranges.map(|it| Ok(KeyRange::new(copy(&it.start_key)?, copy(&it.end_key)?)));
        let reserve = Self {
            id: request.id,
            first_start_ts: Tso(request.first_start_ts),
            exempt_up_to: Tso(request.exempt_up_to),
            ttl: MAX_TTL.min(Duration::from_millis(request.ttl_ms)),
            writable: ranges.collect::<Result<_, MvccError>>()?,
            lists_locks: request.list_locks,
            ..Self::default()
        };
        match reserve.bytes() <= MAX_BYTES {
            true => Ok(reserve),
            false => Err(MvccError::Invalid("the reservation is too large: merge its ranges")),
        }
    }

    /// Drops the keys that the caller cannot read, and marks the ranges that it cannot write.
    pub(super) fn restrict_to(&mut self, permissions: &Permissions) {
        let readable = self.ranges().flat_map(|range| {
            permissions.readable().iter().filter_map(|granted| granted.intersection(range))
        });
        let (writable, read_only): (Vec<_>, Vec<_>) = readable
            .partition(|it| permissions.check_range(AccessRole::Write, &it.start, &it.end).is_ok());
        self.writable = RangeSet::from_iter(writable);
        self.read_only = RangeSet::from_iter(read_only);
    }

    pub(super) fn bytes(&self) -> usize {
        self.ranges().map(|it| size_of::<KeyRange>() + it.start.len() + it.end.len()).sum()
    }

    /// Returns the range to latch if the request lists locks, so that it follows writes in flight.
    pub(super) fn scope(&mut self, region: &KeyRange) -> Option<KeyRange> {
        let all: RangeSet = self.ranges().filter(|_| self.lists_locks).cloned().collect();
        let span = encoded_range(&all.ranges().first()?.start, &all.ranges().last()?.end);
        self.latched = span.intersection(region)?;
        Some(self.latched.clone())
    }

    /// Returns the first locks on the reserved keys of the region.
    pub(super) fn locks(&self, view: &MvccReader<'_>) -> Result<Vec<LockInfo>, EngineError> {
        let (mut locks, mut bytes) = (Vec::new(), 0);
        let mut add = |lock: LockInfo| {
            bytes += lock.wire_bytes();
            locks.push(lock);
            bytes < REPORTED_LOCK_BYTES
        };
        for range in self.ranges() {
            if let Some(part) = encoded_range(&range.start, &range.end).intersection(&self.latched)
                && !mvcc::visit_locks(view, Tso::MAX, &part, usize::MAX, &mut add)?
            {
                break;
            }
        }
        Ok(locks)
    }

    fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.writable.ranges().iter().chain(self.read_only.ranges())
    }
}

impl Reservations {
    /// Applies a request. Its ranges are added to those that the reservation already has.
    pub(super) fn update(&mut self, mut request: Reserve, now: Instant) {
        self.by_id.retain(|_, (_, expiry)| now < *expiry);
        if let Some((earlier, _)) = self.by_id.remove(&request.id) {
            request.writable.extend(earlier.writable.ranges().iter().cloned());
            request.read_only.extend(earlier.read_only.ranges().iter().cloned());
        }
        let fits = self.by_id.len() < MAX_RESERVATIONS && request.bytes() <= MAX_BYTES;
        if request.ttl.is_zero() || !fits {
            return;
        }
        let expiry = now + request.ttl;
        if !request.read_only.ranges().is_empty() {
            if self.read_only_until.is_none_or(|until| now.since(until) >= READ_ONLY_PAUSE) {
                self.read_only_since = now;
            }
            self.read_only_until = self.read_only_until.max(Some(expiry));
        }
        self.by_id.insert(request.id, (request, expiry));
    }

    /// Checks that the transaction `start_ts` may write or lock `keys`. If it is a retry,
    /// `first_start_ts` is the start of its first attempt, and otherwise zero.
    pub(super) fn check<'a>(
        &self,
        (start_ts, first_start_ts): (Tso, Tso),
        keys: impl Iterator<Item = &'a Bytes> + Clone,
        now: Instant,
    ) -> Result<(), RegionError> {
        let began = if first_start_ts.is_zero() { start_ts } else { first_start_ts };
        for (reserved, expiry) in self.by_id.values() {
            let by = reserved.first_start_ts;
            if now >= *expiry || began <= by || start_ts <= reserved.exempt_up_to {
                continue;
            }
            let is_reserved = |key: &&Bytes| {
                reserved.writable.contains(key)
                    || (reserved.read_only.contains(key) && !self.is_read_only_paused(now))
            };
            if let Some(key) = keys.clone().find(is_reserved) {
                return Err(RegionError::Reserved { key: key.clone(), by });
            }
        }
        Ok(())
    }

    fn is_read_only_paused(&self, now: Instant) -> bool {
        let period = (READ_ONLY_HOLD + READ_ONLY_PAUSE).as_secs();
        now.since(self.read_only_since).as_secs() % period >= READ_ONLY_HOLD.as_secs()
    }
}
