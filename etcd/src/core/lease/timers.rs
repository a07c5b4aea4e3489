//! Decides when a gateway tries to expire a lease.
//!
//! A timer starts when the gateway learns of a renewal, which is after the client sent it, and runs
//! on the monotonic clock. Whether the lease is then due depends on its stored state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorate_client::Timestamp;

/// Number of leases that a gateway expires at the same time.
const CONCURRENCY: usize = 32;
/// An attempt that takes longer probably waits for an unavailable region, and no longer counts.
const SLOW_ATTEMPT: Duration = Duration::from_secs(1);
/// Number of attempts at the same time, including slow ones.
const MAX_ATTEMPTS: usize = 4_096;
/// The least time after which a timer fires again if its lease still exists.
const RETRY: Duration = Duration::from_millis(200);

/// The timers of all leases, by lease id.
#[derive(Debug, Default)]
pub(super) struct Timers {
    timers: BTreeMap<i64, Timer>,
    /// The timers that have not fired.
    by_deadline: BTreeSet<(Instant, i64)>,
    /// The leases that [`Self::next_due`] has returned and [`Self::finish`] has not released.
    expiring: BTreeSet<i64>,
    /// Those of them that are not slow yet, with the starts of their attempts.
    recent: Vec<(i64, Instant)>,
    /// The ended leases that wait for an unavailable region. Their timers do not fire.
    parked: BTreeSet<i64>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    renewed: Timestamp,
    deadline: Instant,
}

impl Timers {
    pub(super) fn len(&self) -> usize {
        self.timers.len()
    }

    pub(super) fn ids(&self) -> BTreeSet<i64> {
        self.timers.keys().copied().collect()
    }

    /// Returns true if a timer has fired, or will before `limit`.
    pub(super) fn has_deadline_before(&self, limit: Instant) -> bool {
        !self.expiring.is_empty() || self.by_deadline.first().is_some_and(|it| it.0 < limit)
    }

    /// Restarts a timer for the renewal that committed at `renewed`, unless that is known already.
    pub(super) fn renew(&mut self, id: i64, renewed: Timestamp, deadline: Instant) {
        if self.timers.get(&id).is_none_or(|timer| timer.renewed < renewed) {
            self.set(id, Timer { renewed, deadline });
        }
    }

    /// Removes the timer of a lease that did not exist at `at`, unless it was granted again later.
    pub(super) fn remove(&mut self, id: i64, at: Timestamp) {
        if let Some(timer) = self.timers.get(&id).filter(|timer| timer.renewed <= at) {
            self.by_deadline.remove(&(timer.deadline, id));
            self.timers.remove(&id);
            self.parked.remove(&id);
        }
    }

    /// Returns a lease whose time is up, and the renewal that was timed.
    pub(super) fn next_due(&mut self, now: Instant) -> Option<(i64, Timestamp)> {
        self.recent.retain(|(_, started_at)| now < *started_at + SLOW_ATTEMPT);
        while self.recent.len() < CONCURRENCY && self.expiring.len() < MAX_ATTEMPTS {
            self.by_deadline.first().filter(|(deadline, _)| *deadline <= now)?;
            let (_, id) = self.by_deadline.pop_first()?;
            if self.expiring.insert(id) {
                self.recent.push((id, now));
                return Some((id, self.timers.get(&id)?.renewed));
            }
        }
        None
    }

    /// Ends an attempt at expiry. If the lease still exists, the next is made after `wait`.
    pub(super) fn finish(&mut self, id: i64, wait: Duration, now: Instant) {
        self.expiring.remove(&id);
        self.recent.retain(|(recent, _)| *recent != id);
        if let Some(&timer) = self.timers.get(&id) {
            self.set(id, Timer { deadline: timer.deadline.max(now + wait.max(RETRY)), ..timer });
        }
    }

    /// Ends an attempt at expiry, and makes no other until [`Self::resume`] or a renewal after
    /// `renewed`.
    pub(super) fn park(&mut self, id: i64, renewed: Timestamp, now: Instant) {
        self.finish(id, Duration::ZERO, now);
        if let Some(timer) = self.timers.get(&id).filter(|timer| timer.renewed <= renewed) {
            self.by_deadline.remove(&(timer.deadline, id));
            self.parked.insert(id);
        }
    }

    /// Lets the timers of all parked leases fire again.
    pub(super) fn resume(&mut self) {
        for id in std::mem::take(&mut self.parked) {
            self.by_deadline.extend(self.timers.get(&id).map(|timer| (timer.deadline, id)));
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
