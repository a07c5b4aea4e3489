//! Decides when a serializable transaction is starving, and which keys it then reserves.
//!
//! A large or slow transaction cannot commit optimistically while others keep writing what it
//! reads. So after repeated conflicts, an attempt first reserves the keys and ranges that earlier
//! attempts used ([`reservation`](super::reservation)), and takes its snapshot afterwards.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::{KeyRange, RangeSet, Tso};

use super::{PendingTxn, TxnError, reservation::ReservationPlan};
use crate::{
    base::options::{DEFAULT_DEADLINE, Isolation},
    base::range::{close_gaps, only, shared_prefix},
    dispatch::client::Client,
};

/// Conflicts after which a slow transaction reserves its keys.
const MIN_CONFLICTS: u32 = 2;
/// Conflicts after which any transaction reserves its keys.
const MAX_CONFLICTS: u32 = 12;
/// Attempts with a reservation that a slow transaction gets regardless of its time limit.
const RESERVED_ATTEMPTS: u32 = 4;
/// Maximum ranges of a reservation, and maximum bytes of a bound. Together they stay below the
/// stores' size limit.
const MAX_RANGES: usize = 512;
const MAX_BOUND_BYTES: usize = 192;

/// The conflicts of one transaction across its attempts.
#[derive(Default)]
pub(super) struct Contention {
    /// The start of the first attempt. Only the reservations of older transactions delay this one.
    pub(super) first_start: Option<Tso>,
    /// The time left for failed attempts until the transaction counts as slow. `None` if it never
    /// reserves its keys.
    optimistic_for: Option<Duration>,
    attempts_left: u32,
    longest_attempt: Duration,
    conflicts: u32,
    /// The keys of the last conflicts, newest first.
    recent_conflicts: [Bytes; 4],
    /// The keys that attempts have used since the first conflict, and one that they have written.
    used: RangeSet,
    write_key: Option<Bytes>,
    /// The keys of the last reservation.
    reserved: RangeSet,
    reservations: u32,
}

impl Contention {
    pub(super) fn new(client: &Client) -> Self {
        let optimistic_for = match client.inner.isolation {
            Isolation::Snapshot => None,
            // One second by default. Short transactions on hot keys do better with backoff alone.
            Isolation::Serializable => Some(client.inner.txn_limits.lock_ttl / 3),
        };
        let attempts_left = client.inner.max_attempts;
        let mut contention = Self { optimistic_for, attempts_left, ..Self::default() };
        if let (Some(ranges), Some(_)) = (&client.inner.reservation, optimistic_for) {
            contention.starve(ranges, client.inner.options.deadline);
        }
        contention
    }

    /// Acts as if attempts of this `duration` had lost their conflicts in `ranges`.
    fn starve(&mut self, ranges: &[KeyRange], duration: Duration) {
        (self.conflicts, self.optimistic_for) = (MIN_CONFLICTS, Some(Duration::ZERO));
        self.longest_attempt = duration;
        self.write_key = ranges.first().map(|range| range.start.clone());
        self.add(ranges.iter().cloned());
    }

    /// Returns true if the first attempt has a reservation, and so needs `first_start` beforehand.
    pub(super) fn lacks_first_start(&self) -> bool {
        self.first_start.is_none() && self.write_key.is_some()
    }

    /// Counts an attempt. Returns true if the transaction is serializable, and may make another.
    pub(super) fn begin_attempt(&mut self) -> bool {
        self.attempts_left = self.attempts_left.saturating_sub(1);
        self.optimistic_for.is_some() && self.attempts_left > 0
    }

    /// Records the keys of an attempt whose body has ended.
    pub(super) fn record_keys(&mut self, PendingTxn { reads, writes, locks, .. }: &PendingTxn) {
        if self.conflicts > 0 {
            let written = || writes.keys().chain(&locks.last_requested);
            let points = reads.points.keys().chain(written()).map(only);
            let scans = reads.ranges.iter().cloned().map(|(start, end)| KeyRange { start, end });
            self.add(points.chain(scans));
            self.write_key = written().min().cloned().or(self.write_key.take());
        }
    }

    /// Records a failed attempt that took `duration`. Returns true if the transaction is slow and a
    /// reservation may yet help it. It then gets another attempt even after its time limit.
    pub(super) fn on_failure(&mut self, error: &TxnError, duration: Duration) -> bool {
        let Some(optimistic_for) = &mut self.optimistic_for else { return false };
        if !error.is_retryable() || matches!(error, TxnError::Failed(_)) {
            return false;
        }
        *optimistic_for = optimistic_for.saturating_sub(duration);
        let is_slow = optimistic_for.is_zero();
        self.conflicts += 1;
        self.longest_attempt = self.longest_attempt.max(duration);
        let (TxnError::Conflict { key } | TxnError::Blocked { key, .. }) = error else {
            return false;
        };
        self.add([self.range_around(key)]);
        self.recent_conflicts.rotate_right(1);
        self.recent_conflicts[0] = key.clone();
        let waits_for_older = matches!(error, TxnError::Blocked { by, .. } if Some(Tso(by.as_u64())) < self.first_start);
        let can_reserve = self.conflicts < MIN_CONFLICTS || self.write_key.is_some();
        is_slow && can_reserve && !waits_for_older && self.reservations < RESERVED_ATTEMPTS
    }

    /// Returns what the next attempt must reserve first, if anything.
    pub(super) fn next_reservation(&mut self) -> Option<ReservationPlan> {
        let is_slow = self.optimistic_for?.is_zero();
        if self.conflicts < if is_slow { MIN_CONFLICTS } else { MAX_CONFLICTS } {
            return None;
        }
        let (write_key, first_start) = (self.write_key.clone()?, self.first_start?);
        self.reservations += 1;
        self.reserved = self.used.clone();
        let max_duration = DEFAULT_DEADLINE + 2 * self.longest_attempt;
        Some(ReservationPlan { keys: self.used.clone(), write_key, first_start, max_duration })
    }

    /// Returns the range to reserve for a conflicting key. If the last reservation missed the key,
    /// each attempt uses other keys, so this is its longest common prefix with a recent conflict.
    fn range_around(&self, key: &Bytes) -> KeyRange {
        let shared = self.recent_conflicts.iter().map(|other| shared_prefix(other, key));
        match shared.max() {
            Some(length @ 1..) if self.reservations > 0 && !self.reserved.contains(key) => {
                KeyRange::with_prefix(&key[..length])
            }
            Some(_) | None => only(key),
        }
    }

    /// Adds used ranges. If there are too many, it closes the gaps between the most similar keys.
    fn add(&mut self, ranges: impl IntoIterator<Item = KeyRange>) {
        self.used.extend(ranges.into_iter().map(with_short_bounds));
        close_gaps(&mut self.used, MAX_RANGES);
    }
}

/// Widens a range until its bounds have at most [`MAX_BOUND_BYTES`].
fn with_short_bounds(mut range: KeyRange) -> KeyRange {
    range.start.truncate(MAX_BOUND_BYTES);
    if range.end.len() > MAX_BOUND_BYTES {
        range.end = KeyRange::with_prefix(&range.end[..MAX_BOUND_BYTES]).end;
    }
    range
}

#[cfg(test)]
#[path = "starvation_tests.rs"]
mod tests;
