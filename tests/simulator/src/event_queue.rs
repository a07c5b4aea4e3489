//! The event queue, ordered by virtual time.
//!
//! Simultaneous events are ordered by a seeded random number, so that no component systematically
//! runs before another.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

/// One millisecond in nanoseconds, the unit of virtual time.
pub(crate) const MS: u64 = 1_000_000;

struct ScheduledEvent<E> {
    at: u64,
    tie_breaker: u64,
    number: u64,
    event: E,
}

impl<E> ScheduledEvent<E> {
    fn key(&self) -> (u64, u64, u64) {
        (self.at, self.tie_breaker, self.number)
    }
}
impl<E> PartialEq for ScheduledEvent<E> {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}
impl<E> Eq for ScheduledEvent<E> {}
impl<E> PartialOrd for ScheduledEvent<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<E> Ord for ScheduledEvent<E> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(&other.key())
    }
}

/// A priority queue of events that also holds the current virtual time.
pub(crate) struct EventQueue<E> {
    now: u64,
    number: u64,
    heap: BinaryHeap<Reverse<ScheduledEvent<E>>>,
}

impl<E> EventQueue<E> {
    pub(crate) fn new() -> Self {
        Self { now: 0, number: 0, heap: BinaryHeap::new() }
    }

    /// Returns the current virtual time.
    pub(crate) fn now(&self) -> u64 {
        self.now
    }

    /// Schedules an event for `at`, or for now if `at` is past. `tie_breaker` orders simultaneous
    /// events.
    pub(crate) fn schedule_at(&mut self, at: u64, tie_breaker: u64, event: E) {
        self.number += 1;
        let slot = ScheduledEvent { at: at.max(self.now), tie_breaker, number: self.number, event };
        self.heap.push(Reverse(slot));
    }

    /// Removes the next event and advances the time to it.
    pub(crate) fn pop(&mut self) -> Option<E> {
        let Reverse(slot) = self.heap.pop()?;
        self.now = slot.at;
        Some(slot.event)
    }

    /// Returns whether an event is due by `end`. If not, advances the time to `end`.
    pub(crate) fn is_due_by(&mut self, end: u64) -> bool {
        let is_due = self.heap.peek().is_some_and(|Reverse(slot)| slot.at <= end);
        if !is_due {
            self.now = self.now.max(end);
        }
        is_due
    }
}
