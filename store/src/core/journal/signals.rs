//! Shares a region's clock (the time of its last applied command) and the state of its journal
//! (deduplication records and change feed) with other threads. The applier publishes them after the
//! corresponding writes are in the engine and before it sends any response.

use std::sync::atomic::{
    AtomicBool, AtomicU64,
    Ordering::{AcqRel, Acquire, Relaxed, Release},
};
use std::task::Waker;

use parking_lot::Mutex;

use super::RegionJournal;
use crate::core::value::NEVER;

/// A region's published clock and journal state. Times are milliseconds by placement's clock.
#[derive(Debug)]
pub struct RawRegionState {
    time_ms: AtomicU64,
    revision: AtomicU64,
    /// When the journal's oldest records are due for removal.
    trim_ms: AtomicU64,
    /// When the watchers' subscription is due for renewal, or `NEVER` if there is none.
    renew_ms: AtomicU64,
    /// The earliest time at which a key's TTL may end.
    expires_ms: AtomicU64,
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
            expires_ms: NEVER.into(),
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
        self.record_expiry(std::mem::replace(&mut journal.expires_ms, NEVER));
        if self.revision() != journal.feed.revision() {
            self.revision.store(journal.feed.revision(), Release);
            self.watchers.lock().take().into_iter().for_each(Waker::wake);
        }
    }

    /// Returns the time of the last applied command.
    pub fn time_ms(&self) -> u64 {
        self.time_ms.load(Acquire)
    }

    /// Returns the last revision of the region's feed of changes to watched keys.
    pub fn revision(&self) -> u64 {
        self.revision.load(Acquire)
    }

    /// Registers `waker` for the next change of [`Self::revision`], replacing any earlier waker.
    pub fn wake_on_change(&self, waker: &Waker) {
        *self.watchers.lock() = Some(waker.clone());
    }

    pub(in crate::core) fn is_watched(&self, time_ms: u64) -> bool {
        (time_ms.saturating_sub(super::feed::RETENTION_MS)..NEVER)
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

    /// Records that a key may expire at `expires_ms`.
    pub(in crate::core) fn record_expiry(&self, expires_ms: u64) {
        if expires_ms != NEVER {
            self.expires_ms.fetch_min(expires_ms, AcqRel);
        }
    }

    /// Returns true if a key may have expired by `time_ms`, and resets the earliest expiry. The
    /// caller must then scan all keys and record the expiry times of the remaining ones.
    pub(in crate::core) fn take_expiry(&self, time_ms: u64) -> bool {
        self.expires_ms.fetch_update(AcqRel, Acquire, |at| (at <= time_ms).then_some(NEVER)).is_ok()
    }
}
