//! Reservations: key ranges in which younger transactions cannot write for a moment
//! (`docs/design/transactions.md#reservations`).
//!
//! They only help a starving transaction to pass its validation, and no guarantee of isolation
//! depends on them. So they are neither stored nor replicated, and a full table ignores new ones.
//! They belong to the store and not to a region, so splits and merges do not affect them.
//!
//! Each request authorizes the whole reservation again, including the ranges of earlier requests. A
//! reservation therefore outlives a grant by at most [`MAX_GRANTED_TTL`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_engine::EngineError;
use quorate_proto::access::{AccessRole, Permissions, Principal};
use quorate_proto::limits::check_bound;
use quorate_proto::wire::kvrpcpb;
use quorate_proto::wire::placement::ReservationEntry;
use quorate_proto::{KeyRange, RangeSet, Tso};

use crate::core::format::region_error::RegionError;
use crate::core::mvcc::{self, LockInfo, MvccError, MvccReader, encoded_range};

/// Maximum time for which a reservation lasts without a renewal.
const MAX_TTL: Duration = Duration::from_secs(20);
/// The same for a caller whose roles can be revoked.
const MAX_GRANTED_TTL: Duration = Duration::from_secs(3);
/// Maximum reservations of a store. Each written key is checked against all of them.
const MAX_RESERVATIONS: usize = 256;
/// Maximum size of a reservation.
const MAX_BYTES: usize = 256 << 10;
/// Reservations of keys that their callers cannot write apply for this long, and then all pause for
/// [`READ_ONLY_PAUSE`]. The role `read` can therefore delay writers, but cannot lock them out.
const READ_ONLY_HOLD: Duration = Duration::from_secs(20);
const READ_ONLY_PAUSE: Duration = Duration::from_secs(5);
/// How long a store ignores the id of an ended reservation, from the last request with that id.
const ENDED_TTL: Duration = Duration::from_secs(600);
/// Maximum ids of ended reservations. Beyond it, the least recently used ones are forgotten.
const MAX_ENDED: usize = 16 * MAX_RESERVATIONS;
/// The owner of a reservation that a node has made, as an etcd gateway does.
const NODE_OWNER: &str = "(node)";
/// Bytes of locks after which a response ends.
const REPORTED_LOCK_BYTES: usize = 16 << 10;

/// A request to create, extend, renew or release a reservation. Its ranges hold user keys.
#[derive(Clone, Debug, Default)]
pub(in crate::core) struct Reserve {
    id: u64,
    first_start_ts: Tso,
    exempt_up_to: Tso,
    ttl: Duration,
    keys: ReservedKeys,
    /// `None` if the request has no connection whose permissions could be checked.
    caller: Option<Arc<Permissions>>,
    lists_locks: bool,
    /// The memcomparable range that the request latches to list locks.
    latched: KeyRange,
}

/// Reserved user keys, by the role that the holder has on them.
#[derive(Clone, Debug, Default)]
struct ReservedKeys {
    writable: RangeSet,
    read_only: RangeSet,
}

/// The reservations of a store.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// Indexed by id and owner, so that no caller can change another's reservation.
    held: BTreeMap<(u64, String), Reservation>,
    /// The ids that an administrator has ended, and until when each is ignored.
    ended: BTreeMap<u64, Instant>,
    /// Since and until when read-only keys are reserved without a full pause.
    read_only_since: Instant,
    read_only_until: Option<Instant>,
}

/// The terms of a reservation's last request, with the keys of all its requests.
#[derive(Debug)]
struct Reservation {
    first_start_ts: Tso,
    exempt_up_to: Tso,
    keys: ReservedKeys,
    created_at: Instant,
    expiry: Instant,
}

impl Reserve {
    pub(in crate::core) fn parse(request: &kvrpcpb::Reservation) -> Result<Self, MvccError> {
        // Keys are copied, because a slice would keep a whole message in memory.
        let copy = |key: &Bytes| check_bound(key).map(|()| Bytes::copy_from_slice(key));
        let ranges = request.ranges.iter();
        let ranges = ranges.map(|it| Ok(KeyRange::new(copy(&it.start_key)?, copy(&it.end_key)?)));
        let writable = ranges.collect::<Result<_, MvccError>>()?;
        let reserve = Self {
            id: request.id,
            first_start_ts: Tso(request.first_start_ts),
            exempt_up_to: Tso(request.exempt_up_to),
            ttl: MAX_TTL.min(Duration::from_millis(request.ttl_ms)),
            keys: ReservedKeys { writable, read_only: RangeSet::default() },
            lists_locks: request.list_locks,
            ..Self::default()
        };
        match reserve.bytes() <= MAX_BYTES {
            true => Ok(reserve),
            false => Err(MvccError::Invalid("the reservation is too large: merge its ranges")),
        }
    }

    /// Records the caller, and restricts the request to what its roles allow.
    pub(super) fn set_caller(&mut self, permissions: &Permissions) {
        self.keys.restrict_to(permissions);
        if matches!(permissions.principal(), Principal::Client(_)) {
            self.ttl = self.ttl.min(MAX_GRANTED_TTL);
        }
        self.caller = Some(Arc::new(permissions.clone()));
    }

    pub(super) fn bytes(&self) -> usize {
        self.keys.bytes()
    }

    /// Returns the range to latch if the request lists locks, so that it follows writes in flight.
    pub(super) fn scope(&mut self, region: &KeyRange) -> Option<KeyRange> {
        let all: RangeSet = self.keys.ranges().filter(|_| self.lists_locks).cloned().collect();
        let span = encoded_range(&all.first()?.start, &all.last()?.end);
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
        for range in self.keys.ranges() {
            if let Some(part) = encoded_range(&range.start, &range.end).intersection(&self.latched)
                && !mvcc::visit_locks(view, Tso::MAX, &part, usize::MAX, &mut add)?
            {
                break;
            }
        }
        Ok(locks)
    }

    fn owner(&self) -> String {
        match self.caller.as_deref().map(Permissions::principal) {
            Some(Principal::Client(names)) => names.first().cloned().unwrap_or_default(),
            Some(Principal::Node) => NODE_OWNER.to_owned(),
            Some(Principal::Plain | Principal::LacksTls | Principal::LacksCertificate) | None => {
                String::new()
            }
        }
    }
}

impl ReservedKeys {
    /// Drops the keys that the caller cannot read, and marks the ranges that it cannot write.
    fn restrict_to(&mut self, permissions: &Permissions) {
        if permissions.has(AccessRole::Write) {
            *self = Self { writable: self.ranges().cloned().collect(), ..Self::default() };
            return;
        }
        let readable = self.ranges().flat_map(|range| {
            permissions.readable().iter().filter_map(|granted| granted.intersection(range))
        });
        let (writable, read_only): (Vec<_>, Vec<_>) = readable
            .partition(|it| permissions.check_range(AccessRole::Write, &it.start, &it.end).is_ok());
        self.writable = RangeSet::from_iter(writable);
        self.read_only = RangeSet::from_iter(read_only);
    }

    fn add(&mut self, other: &Self) {
        self.writable.extend(other.writable.iter().cloned());
        self.read_only.extend(other.read_only.iter().cloned());
    }

    fn bytes(&self) -> usize {
        self.ranges().map(|it| size_of::<KeyRange>() + it.start.len() + it.end.len()).sum()
    }

    fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.writable.iter().chain(self.read_only.iter())
    }
}

impl Reservations {
    /// Applies a request. Its ranges are added to those of the reservation that are still allowed.
    pub(super) fn update(&mut self, request: Reserve, now: Instant) {
        self.held.retain(|_, it| now < it.expiry);
        if let Some(until) = self.ended.get_mut(&request.id).filter(|until| now < **until) {
            *until = now + ENDED_TTL;
            return;
        }
        let name = (request.id, request.owner());
        let Reserve { first_start_ts, exempt_up_to, ttl, mut keys, caller, .. } = request;
        let mut created_at = now;
        if let Some(mut earlier) = self.held.remove(&name) {
            if let Some(permissions) = &caller {
                earlier.keys.restrict_to(permissions);
            }
            keys.add(&earlier.keys);
            created_at = earlier.created_at;
        }
        let fits = self.held.len() < MAX_RESERVATIONS && keys.bytes() <= MAX_BYTES;
        if ttl.is_zero() || !fits || keys.ranges().next().is_none() {
            return;
        }
        let expiry = now + ttl;
        if !keys.read_only.is_empty() {
            if self.read_only_until.is_none_or(|until| now.since(until) >= READ_ONLY_PAUSE) {
                self.read_only_since = now;
            }
            self.read_only_until = self.read_only_until.max(Some(expiry));
        }
        let reservation = Reservation { first_start_ts, exempt_up_to, keys, created_at, expiry };
        self.held.insert(name, reservation);
    }

    /// Describes the unexpired reservations, or only those that include `key`.
    pub(super) fn list(&self, key: Option<&[u8]>, now: Instant) -> Vec<ReservationEntry> {
        let unexpired = self.held.iter().filter(|(_, it)| now < it.expiry);
        let entries = unexpired.filter_map(|((id, owner), it)| {
            let keys: RangeSet = it.keys.ranges().cloned().collect();
            let first = keys.first()?;
            let last = keys.last()?;
            key.is_none_or(|key| keys.contains(key)).then(|| ReservationEntry {
                id: *id,
                owner: owner.clone(),
                first_start_ts: it.first_start_ts.0,
                age_ms: now.since(it.created_at).as_millis() as u64,
                ranges: keys.len() as u64,
                start_key: first.start.clone(),
                end_key: last.end.clone(),
            })
        });
        entries.collect()
    }

    /// Drops the reservations `ids`, and ignores these ids until their requests have ceased.
    pub(super) fn end(&mut self, ids: &[u64], now: Instant) {
        self.ended.retain(|_, until| now < *until);
        self.ended.extend(ids.iter().map(|id| (*id, now + ENDED_TTL)));
        self.held.retain(|(id, _), _| !self.ended.contains_key(id));
        if let Some(excess @ 1..) = self.ended.len().checked_sub(MAX_ENDED) {
            let mut by_age = Vec::from_iter(std::mem::take(&mut self.ended));
            by_age.sort_by_key(|(_, until)| *until);
            self.ended = by_age.into_iter().skip(excess).collect();
        }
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
        for reserved in self.held.values() {
            let by = reserved.first_start_ts;
            if now >= reserved.expiry || began <= by || start_ts <= reserved.exempt_up_to {
                continue;
            }
            let is_reserved = |key: &&Bytes| {
                reserved.keys.writable.contains(key)
                    || (reserved.keys.read_only.contains(key) && !self.is_read_only_paused(now))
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
