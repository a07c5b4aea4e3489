//! Shares a region's clock (the time of its last applied command) and the state of its journal
//! (deduplication records and watch log) with other threads. The applier publishes them after the
//! corresponding writes are in the engine and before it sends any response.

use std::sync::atomic::{
    AtomicBool, AtomicU64,
    Ordering::{Acquire, Relaxed, Release},
};
use std::task::Waker;

use parking_lot::{Mutex, MutexGuard};

use super::RegionJournal;
use super::expiries::Expiries;
use crate::core::format::value::NEVER;

/// A region's published clock and journal state. Times are milliseconds by placement's clock.
#[derive(Debug)]
pub struct RawRegionState {
    time_ms: AtomicU64,
    revision: AtomicU64,
    /// When the journal's oldest records are due for removal.
    trim_ms: AtomicU64,
    /// When the watchers' subscription is due for renewal, or `NEVER` if there is none.
    renew_ms: AtomicU64,
    expiries: Mutex<Expiries>,
    is_polled: AtomicBool,
    watchers: Mutex<Option<Waker>>,
}

impl Default for RawRegionState {
    fn default() -> Self {
        Self {
            time_ms: 0.into(),
            revision: 0.into(),
            trim_ms: NEVER.into(),
            renew_ms: NEVER.into(),
            expiries: Mutex::default(),
            is_polled: false.into(),
            watchers: Mutex::default(),
        }
    }
}

impl RawRegionState {
    pub(in crate::core) fn publish(&self, time_ms: u64, journal: &mut RegionJournal) {
        self.time_ms.store(time_ms, Release);
        self.trim_ms.store(journal.operations.trim_ms().min(journal.feed.trim_ms()), Relaxed);
        self.renew_ms.store(journal.feed.renew_ms(), Relaxed);
        if journal.expires_ms != NEVER || !journal.expiring.is_empty() {
            let mut expiries = self.expiries();
            expiries.add_unknown(std::mem::replace(&mut journal.expires_ms, NEVER));
            for (key, expires_ms) in std::mem::take(&mut journal.expiring) {
                expiries.add(&key, expires_ms);
            }
        }
        if self.revision() != journal.feed.revision() {
            self.revision.store(journal.feed.revision(), Release);
            self.watchers.lock().take().into_iter().for_each(Waker::wake);
        }
    }

    /// Returns the time of the last applied command.
    pub fn time_ms(&self) -> u64 {
        self.time_ms.load(Acquire)
    }

    /// Returns the last revision of the region's watch log of changes to watched keys.
    pub fn revision(&self) -> u64 {
        self.revision.load(Acquire)
    }

    /// Registers `waker` for the next change of [`Self::revision`], replacing any earlier waker.
    pub fn wake_on_change(&self, waker: &Waker) {
        *self.watchers.lock() = Some(waker.clone());
    }

    pub(in crate::core) fn is_watched(&self, time_ms: u64) -> bool {
        (time_ms.saturating_sub(super::watch_log::RETENTION_MS)..NEVER)
            .contains(&self.renew_ms.load(Relaxed))
    }

    pub(in crate::core) fn record_poll(&self) {
        self.is_polled.store(true, Relaxed);
    }

    /// Returns true if the watchers' subscription is due for renewal at `time_ms` and a watcher has
    /// polled since the last call.
    pub(in crate::core) fn take_renewal(&self, time_ms: u64) -> bool {
        self.is_polled.swap(false, Relaxed) && self.renew_ms.load(Relaxed) <= time_ms
    }

    /// Returns true if a command at `time_ms` would trim the journal.
    pub(in crate::core) fn can_trim(&self, time_ms: u64) -> bool {
        self.trim_ms.load(Relaxed) <= time_ms
    }

    /// Returns when the journal can be trimmed or a key may expire, or `NEVER`.
    pub(in crate::core) fn due_ms(&self) -> u64 {
        self.trim_ms.load(Relaxed).min(self.expiries().next_ms())
    }

    /// Locks the list of the keys that expire next.
    pub(in crate::core) fn expiries(&self) -> MutexGuard<'_, Expiries> {
        self.expiries.lock()
    }
}
