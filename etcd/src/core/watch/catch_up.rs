//! Shares a few change feeds among the watchers that need events older than the ring.
//!
//! A *sweep* is one feed over the keys of many watchers, from the oldest of their revisions. It
//! delivers a series of *windows*, which are logs of limited size. Any watcher may read any window
//! that has its keys and its next revision. A watcher that is too slow for a sweep, or far ahead of
//! it, waits for another.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    task::{Poll, Waker},
};

use quorate_proto::KeyRange;

use super::{
    holes::overlaps,
    log::Log,
    watcher::{State, Watcher, WatcherId, Watchers},
};

/// Maximum concurrent sweeps.
pub(super) const SWEEPS: usize = 4;
/// This many waiting watchers suggest that more will follow, as after the loss of a gateway. Their
/// sweep reads all keys, so that its last window also serves those.
const CROWD: usize = 32;

/// What a sweep has to read.
#[derive(Debug)]
pub(super) struct Sweep {
    pub(super) range: KeyRange,
    pub(super) first: i64,
}

#[derive(Default)]
pub(super) struct CatchUp {
    /// The watchers that wait for a window, each with the slot of the sweep that it follows.
    behind: BTreeMap<WatcherId, Option<usize>>,
    slots: [Slot; SWEEPS],
}

#[derive(Default)]
struct Slot {
    is_running: bool,
    range: KeyRange,
    /// The parts of the range that the sweep skips.
    holes: Vec<KeyRange>,
    /// The latest window, which outlasts its sweep.
    window: Log,
    readers: Vec<WatcherId>,
    waker: Option<Waker>,
}

impl Slot {
    fn serves(&self, watcher: &Watcher) -> bool {
        (self.window.first..=self.window.resolved).contains(&watcher.next) && self.covers(watcher)
    }

    fn covers(&self, watcher: &Watcher) -> bool {
        self.range.covers(&watcher.range) && !overlaps(&self.holes, &watcher.range)
    }
}

impl CatchUp {
    pub(super) fn window_for(&self, watcher: &Watcher) -> Option<&Log> {
        self.slots.iter().find(|slot| slot.serves(watcher)).map(|slot| &slot.window)
    }

    /// Adds a watcher for which there is no window.
    pub(super) fn add(&mut self, id: WatcherId, watcher: &Watcher) {
        let followed = self.slots.iter().position(|slot| {
            slot.is_running && slot.window.resolved + 1 == watcher.next && slot.covers(watcher)
        });
        self.behind.insert(id, followed);
        if followed.is_none() {
            self.wake_free_slots();
        }
    }

    pub(super) fn remove(&mut self, id: WatcherId) {
        self.behind.remove(&id);
    }

    pub(super) fn waiting(&self) -> usize {
        self.behind.len()
    }

    pub(super) fn has_any(&self, ids: RangeInclusive<WatcherId>) -> bool {
        self.behind.range(ids).next().is_some()
    }

    /// Returns true if a watcher waits for a free slot.
    pub(super) fn is_contended(&self) -> bool {
        self.behind.values().any(Option::is_none)
    }

    /// Returns the watchers that wait for the next window in `slot`.
    pub(super) fn followers(&self, slot: usize) -> impl Iterator<Item = WatcherId> {
        self.behind.iter().filter(move |(_, it)| **it == Some(slot)).map(|(id, _)| *id)
    }

    /// Starts a sweep for the waiting watchers that have had the fewest windows, within a factor of
    /// two, so that long replays do not starve short ones.
    pub(super) fn poll_sweep(
        &mut self,
        slot: usize,
        watchers: &Watchers,
        holes: &[KeyRange],
        waker: &Waker,
    ) -> Poll<Sweep> {
        let rank = |id: &WatcherId| watchers[id].windows.checked_ilog2();
        let lowest =
            self.behind.iter().filter(|(_, it)| it.is_none()).map(|(id, _)| rank(id)).min();
        let mut chosen = Vec::new();
        for (id, followed) in &mut self.behind {
            if followed.is_none() && Some(rank(id)) == lowest {
                *followed = Some(slot);
                chosen.push(&watchers[id]);
            }
        }
        let Some(oldest) = chosen.iter().min_by_key(|watcher| watcher.next) else {
            self.slots[slot].waker = Some(waker.clone());
            return Poll::Pending;
        };
        let mut range = oldest.range.clone();
        if chosen.len() >= CROWD && chosen.iter().any(|watcher| watcher.range != range) {
            range = KeyRange::default();
        }
        for KeyRange { start, end } in chosen.iter().map(|watcher| &watcher.range) {
            range.start = range.start.min(start.clone());
            if !range.end.is_empty() && (end.is_empty() || *end > range.end) {
                range.end = end.clone();
            }
        }
        let (window, holes) = (Log::starting_at(oldest.next), holes.to_vec());
        self.slots[slot] =
            Slot { is_running: true, range: range.clone(), holes, window, ..Slot::default() };
        Poll::Ready(Sweep { range, first: oldest.next })
    }

    /// Installs a window, and returns the watchers that no longer wait.
    pub(super) fn offer(&mut self, slot: usize, window: Log, watchers: &Watchers) -> &[WatcherId] {
        self.release_followers(slot);
        let slot = &mut self.slots[slot];
        slot.window = window;
        slot.readers =
            self.behind.keys().copied().filter(|id| slot.serves(&watchers[id])).collect();
        for id in &slot.readers {
            self.behind.remove(id);
        }
        &slot.readers
    }

    pub(super) fn has_readers(&mut self, slot: usize, watchers: &Watchers) -> bool {
        let Slot { readers, window, .. } = &mut self.slots[slot];
        // A watcher just past the window has yet to become a follower.
        let is_reading = |it: &Watcher| it.state == State::Ready && it.next <= window.resolved + 1;
        while readers.pop_if(|id| !watchers.get(id).is_some_and(|it| is_reading(it))).is_some() {}
        !readers.is_empty()
    }

    /// Frees the window in `slot` and returns true, if a watcher waits for the next one.
    pub(super) fn advance(&mut self, slot: usize) -> bool {
        let is_needed = self.followers(slot).next().is_some();
        if is_needed {
            self.slots[slot].window = Log::starting_at(self.slots[slot].window.resolved + 1);
        }
        is_needed
    }

    pub(super) fn end_sweep(&mut self, slot: usize) {
        self.slots[slot].is_running = false;
        self.release_followers(slot);
    }

    fn release_followers(&mut self, slot: usize) {
        self.behind.values_mut().filter(|it| **it == Some(slot)).for_each(|it| *it = None);
        self.wake_free_slots();
    }

    fn wake_free_slots(&mut self) {
        self.slots.iter_mut().filter_map(|slot| slot.waker.take()).for_each(Waker::wake);
    }
}
