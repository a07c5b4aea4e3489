//! The memory locks and read timestamps of all regions, like TiKV's concurrency manager.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use quorate_proto::{RegionId, Term, Tso};

use crate::core::mvcc::{MemoryLockId, MemoryLocks, PendingCommit, ReadTimestamps};

/// The term and region version under which a command is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's term.
    pub term: Term,
    /// Version of the region's epoch.
    pub version: u64,
}

/// The [`MemoryLocks`] of each region. A reader ignores the locks of another Raft term or epoch
/// version: a write from an earlier term or version was either applied before the read passed its
/// lease or read index check, or will never be applied.
#[derive(Debug, Default)]
pub struct ConcurrencyManager {
    regions: RwLock<BTreeMap<RegionId, (Leadership, MemoryLocks)>>,
    /// A read records its timestamp before checking the locks, and a commit checks these timestamps
    /// after adding its locks, so at least one of them sees the other.
    pub(in crate::core) reads: ReadTimestamps,
}

impl ConcurrencyManager {
    /// Returns true if `check` finds that a memory lock of this term and version blocks a read.
    pub(in crate::core) fn blocks_read(
        &self,
        region: RegionId,
        leadership: Leadership,
        check: impl FnOnce(&MemoryLocks) -> bool,
    ) -> bool {
        self.inspect(region, leadership, check).unwrap_or(false)
    }

    /// Calls `inspect` with the memory locks of this term and version, if there are any.
    pub(in crate::core) fn inspect<T>(
        &self,
        region: RegionId,
        leadership: Leadership,
        inspect: impl FnOnce(&MemoryLocks) -> T,
    ) -> Option<T> {
        let regions = self.regions.read();
        let (known, locks) = regions.get(&region)?;
        (*known == leadership && !locks.is_empty()).then(|| inspect(locks))
    }

    /// Records a read of the newest version (at `Tso::MAX`). Call it before checking the locks.
    pub(in crate::core) fn record_newest_read(&self, region: RegionId) {
        if let Some((_, locks)) = self.regions.read().get(&region) {
            locks.record_newest_read();
        }
    }

    /// Replaces the region's memory locks with an empty set for this term and version.
    pub(in crate::core) fn open(&self, region: RegionId, leadership: Leadership) {
        self.regions.write().insert(region, (leadership, MemoryLocks::default()));
    }

    pub(in crate::core) fn forget(&self, region: RegionId) {
        self.regions.write().remove(&region);
    }

    /// Adds a prewrite's memory locks. Also returns the commit timestamp that its client proposed,
    /// if that is above the timestamp of every read that may have missed those locks.
    pub(in crate::core) fn add_memory_lock(
        &self,
        region: RegionId,
        leadership: Leadership,
        prewrite: &impl PendingCommit,
    ) -> Option<(MemoryLockId, Option<Tso>)> {
        let mut added = None;
        self.change(region, leadership, |locks| {
            let memory_lock = locks.add(prewrite);
            // `self.reads` does not record reads that earlier leaders served, or reads of the
            // newest version (`Tso::MAX`), which are equivalent to reads at a fresh timestamp.
            // `floor` was fetched after all those reads, so it is an upper bound for them.
            let accepted = prewrite.proposed_commit_ts().filter(|at| {
                locks.floor().is_some_and(|floor| *at > floor)
                    && *at > self.reads.latest(region, prewrite.user_keys())
            });
            added = Some((memory_lock, accepted));
        });
        added
    }

    pub(in crate::core) fn change(
        &self,
        region: RegionId,
        leadership: Leadership,
        change: impl FnOnce(&mut MemoryLocks),
    ) {
        if let Some((known, locks)) = self.regions.write().get_mut(&region)
            && *known == leadership
        {
            change(locks);
        }
    }
}
