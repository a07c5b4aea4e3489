//! Decides when a gateway tries to expire a lease.
//!
//! A timer starts when the gateway learns of a renewal, which is after the client sent it, and runs
//! on the monotonic clock. It fires only while the change feed advances. A *stall* of the feed may
//! be an outage in which no client could renew, so it extends the timers, as an election does in
//! etcd. The extensions of each renewal are limited, so that frequent stalls cannot keep a lease.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorate_client::Timestamp;

/// The feed counts as stalled if it has not advanced for this long. An idle one advances every
/// 200 ms.
const STALL: Duration = Duration::from_millis(800);
/// After a stall, a lease lasts for its TTL again, up to this limit.
const MAX_EXTENSION: Duration = Duration::from_secs(60);
const MAX_EXTENSIONS: u8 = 3;
/// Time after which a timer fires again if its lease still exists.
const RETRY: Duration = Duration::from_millis(500);

/// The timers of all leases, by lease id.
#[derive(Debug, Default)]
pub(super) struct Timers {
    timers: BTreeMap<i64, Timer>,
    by_deadline: BTreeSet<(Instant, i64)>,
    /// The leases that [`Self::next_due`] has returned and [`Self::finish`] has not released.
    expiring: BTreeSet<i64>,
    progressed_at: Option<Instant>,
    stall_ended_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    renewed: Timestamp,
    ttl: Duration,
    deadline: Instant,
    extensions: u8,
    /// A full disk has refused a write to the lease since this renewal.
    was_refused: bool,
}

impl Timers {
    pub(super) fn len(&self) -> usize {
        self.timers.len()
    }

    pub(super) fn ids(&self) -> BTreeSet<i64> {
        self.timers.keys().copied().collect()
    }

    /// Returns the number of attempts at expiry that are running.
    pub(super) fn expiring(&self) -> usize {
        self.expiring.len()
    }

    /// Restarts a timer for the renewal that committed at `renewed`, unless that is known already.
    pub(super) fn renew(&mut self, id: i64, renewed: Timestamp, ttl: Duration, now: Instant) {
        if self.timers.get(&id).is_none_or(|timer| timer.renewed < renewed) {
            let deadline = now + ttl;
            self.set(id, Timer { renewed, ttl, deadline, extensions: 0, was_refused: false });
        }
    }

    /// Removes the timer of a lease that did not exist at `at`, unless it was granted again later.
    pub(super) fn remove(&mut self, id: i64, at: Timestamp) {
        if let Some(timer) = self.timers.get(&id).filter(|timer| timer.renewed <= at) {
            self.by_deadline.remove(&(timer.deadline, id));
            self.timers.remove(&id);
        }
    }

    /// Records that the feed has advanced.
    pub(super) fn on_progress(&mut self, now: Instant) {
        if self.progressed_at.replace(now).is_none_or(|before| now >= before + STALL) {
            self.on_outage(now);
        }
    }

    /// Records that clients may have been unable to renew until `now`.
    pub(super) fn on_outage(&mut self, now: Instant) {
        self.stall_ended_at = Some(now);
    }

    /// Records that a full disk has refused to renew or to end a lease.
    pub(super) fn on_refusal(&mut self, id: i64) {
        self.timers.entry(id).and_modify(|timer| timer.was_refused = true);
    }

    /// Returns true if [`Self::on_refusal`] was called since the lease's last renewal.
    pub(super) fn was_refused(&self, id: i64) -> bool {
        self.timers.get(&id).is_some_and(|timer| timer.was_refused)
    }

    /// Returns a lease whose time is up, and the renewal that was timed.
    pub(super) fn next_due(&mut self, now: Instant) -> Option<(i64, Timestamp)> {
        let progressed_at = self.progressed_at.filter(|at| now < *at + STALL)?;
        loop {
            let &(deadline, id) = self.by_deadline.first().filter(|it| it.0 <= progressed_at)?;
            let timer = *self.timers.get(&id)?;
            let extended = self.stall_ended_at? + timer.ttl.min(MAX_EXTENSION);
            if extended > deadline && timer.extensions < MAX_EXTENSIONS {
                let extensions = timer.extensions + 1;
                self.set(id, Timer { deadline: extended, extensions, ..timer });
                continue;
            }
            self.set(id, Timer { deadline: now.max(progressed_at) + RETRY, ..timer });
            if self.expiring.insert(id) {
                return Some((id, timer.renewed));
            }
        }
    }

    /// Ends an attempt at expiry. If the cluster has failed it, it has probably failed renewals
    /// too, so the lease is extended however often that has happened.
    pub(super) fn finish(&mut self, id: i64, has_failed: bool, now: Instant) {
        self.expiring.remove(&id);
        if let Some(&timer) = self.timers.get(&id).filter(|_| has_failed) {
            let deadline = timer.deadline.max(now + timer.ttl.min(MAX_EXTENSION));
            self.set(id, Timer { deadline, ..timer });
        }
    }

    fn set(&mut self, id: i64, timer: Timer) {
        if let Some(old) = self.timers.insert(id, timer) {
            self.by_deadline.remove(&(old.deadline, id));
        }
        self.by_deadline.insert((timer.deadline, id));
    }
}

#[cfg(test)]
#[path = "timers_tests.rs"]
mod tests;
