//! Memory locks: the keys of 1PC and async-commit prewrites that are not applied yet.
//!
//! Such a prewrite adds its keys here before it fetches its timestamp, and a reader checks
//! here before it reads the engine. So a reader with a later timestamp finds either the memory lock
//! or the prewrite's result in the engine. If it finds the memory lock, it waits until the write is
//! applied.
//!
//! There is one instance per region and term, shared with readers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_proto::{KeyRange, Tso};

use super::key::Key;
use super::read::ReadAt;

/// An evaluated write that needs memory locks and then a commit timestamp.
pub trait PendingCommit {
    /// Returns the keys whose values change.
    fn keys(&self) -> impl Iterator<Item = &Key>;
    /// Returns the user keys whose reads a proposed commit timestamp must exceed.
    fn user_keys(&self) -> impl Iterator<Item = &[u8]>;
    /// Returns a timestamp below the commit timestamp.
    fn commits_after(&self) -> Tso;
    /// Returns the commit timestamp that the client proposes, if the keys' records allow it.
    fn proposed_commit_ts(&self) -> Option<Tso>;
}

/// Identifies one prewrite's memory locks. Ids increase in the order in which locks are added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemoryLockId(u64);

/// The memory locks of a region.
#[derive(Debug, Default)]
pub struct MemoryLocks {
    next: u64,
    /// The bound that a commit timestamp proposed by a client must exceed: the commit timestamp of
    /// an earlier prewrite, with that prewrite's memory lock id. That timestamp was fetched in this
    /// term, so it is above all reads under earlier leaders.
    floor: Option<(MemoryLockId, Tso)>,
    /// The value of `next` at the time of the last read at [`Tso::MAX`]. A prewrite with a lower id
    /// may have fetched its timestamp before that read, so it cannot serve as `floor`.
    newest_read: AtomicU64,
    keys: BTreeMap<Key, MemoryLockId>,
    by_id: BTreeMap<MemoryLockId, LockedKeys>,
}

#[derive(Debug)]
struct LockedKeys {
    keys: BTreeSet<Key>,
    /// A lower bound of the commit timestamp, until the real one is known.
    commit_ts: Tso,
}

impl MemoryLocks {
    /// Adds memory locks on a prewrite's keys. Fetch its timestamp only afterwards.
    pub fn add(&mut self, prewrite: &impl PendingCommit) -> MemoryLockId {
        let id = MemoryLockId(self.next);
        self.next += 1;
        // A client may name a key twice.
        let keys: BTreeSet<Key> = prewrite.keys().cloned().collect();
        for key in &keys {
            let before = self.keys.insert(key.clone(), id);
            assert!(before.is_none(), "a key has two memory locks despite its latch");
        }
        let commit_ts = prewrite.commits_after().next();
        self.by_id.insert(id, LockedKeys { keys, commit_ts });
        id
    }

    /// Sets the commit timestamp, so that reads below it no longer wait.
    pub fn set_commit_ts(&mut self, id: MemoryLockId, commit_ts: Tso) {
        if let Some(locked) = self.by_id.get_mut(&id) {
            assert!(commit_ts >= locked.commit_ts, "commit_ts is below its lower bound");
            locked.commit_ts = commit_ts;
            // Prefer a lower `floor`, which rejects fewer proposed commit timestamps. The current
            // one may come from a commit timestamp that a client pushed far ahead.
            if self.floor().is_none_or(|floor| commit_ts < floor) {
                self.floor = Some((id, commit_ts));
            }
        }
    }

    /// Records a read at [`Tso::MAX`], which is equivalent to a read at a fresh timestamp.
    pub(in crate::core) fn record_newest_read(&self) {
        self.newest_read.store(self.next, Ordering::Relaxed);
    }

    /// Returns a timestamp above all reads whose timestamps are not recorded, if one is known:
    /// reads under earlier leaders and reads at [`Tso::MAX`].
    pub(in crate::core) fn floor(&self) -> Option<Tso> {
        let newest_read = MemoryLockId(self.newest_read.load(Ordering::Relaxed));
        self.floor.filter(|(id, _)| *id >= newest_read).map(|(_, at)| at)
    }

    /// Removes a prewrite's memory locks once it is applied or never will be. Idempotent.
    pub fn remove(&mut self, id: MemoryLockId) {
        let locked = self.by_id.remove(&id);
        for key in locked.iter().flat_map(|locked| &locked.keys) {
            let owner = self.keys.remove(key);
            assert_eq!(owner, Some(id), "a key belongs to another memory lock");
        }
    }

    /// Returns true if there are no memory locks.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns true if a read of these keys must wait.
    pub fn blocks_keys<'a>(&self, at: &ReadAt, keys: impl IntoIterator<Item = &'a Key>) -> bool {
        keys.into_iter().filter_map(|key| self.keys.get(key)).any(|id| self.blocks(at, id))
    }

    /// Returns true if a read of this memcomparable range must wait.
    pub fn blocks_range(&self, at: &ReadAt, range: &KeyRange) -> bool {
        self.keys.iter().any(|(key, id)| range.contains(key.encoded()) && self.blocks(at, id))
    }

    /// Returns the lowest timestamp at which a locked key of this memcomparable range can commit.
    pub(in crate::core) fn min_commit_ts(&self, range: &KeyRange) -> Option<Tso> {
        let locked = self.keys.iter().filter(|(key, _)| range.contains(key.encoded()));
        locked.map(|(_, id)| self.by_id[id].commit_ts).min()
    }

    fn blocks(&self, at: &ReadAt, id: &MemoryLockId) -> bool {
        !at.ignores_locks
            && self.by_id[id].commit_ts <= at.ts
            && id < at.memory_lock_cutoff.get_or_init(|| MemoryLockId(self.next))
    }
}
