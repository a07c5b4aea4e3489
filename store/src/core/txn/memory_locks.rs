//! Keys that are about to be locked or committed at a timestamp that is being asked for.
//!
//! A transaction that commits with its locks, or in one phase, publishes its keys here, and only then
//! asks for its timestamp. A reader looks here first, and only then takes its view of the engine. So if
//! its timestamp is the later one, it finds the key here, or what came of it in the engine. What it
//! finds is about to be applied: it waits for that and goes on.
//!
//! One value for each region and term of leadership, shared with those who read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_proto::{KeyRange, Tso};

use super::key::Key;
use super::prewrite::Undated;
use super::read::ReadAt;

/// Names a transaction's keys here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Publication(u64);

/// See the module.
#[derive(Debug, Default)]
pub struct MemoryLocks {
    next: u64,
    /// A timestamp that was fresh after that publication: above all reads under earlier leaderships.
    floor: Option<(Publication, Tso)>,
    /// Somebody has read the newest after the publications below this one were made.
    newest_read: AtomicU64,
    keys: BTreeMap<Key, Publication>,
    published: BTreeMap<Publication, PublishedKeys>,
}

#[derive(Debug)]
struct PublishedKeys {
    keys: BTreeSet<Key>,
    /// It commits no earlier than this: after it began, or at its own timestamp once that is known.
    commit_ts: Tso,
}

impl MemoryLocks {
    /// Shows readers what a transaction is about to do. Ask for its timestamp after that.
    pub fn publish(&mut self, undated: &Undated) -> Publication {
        let publication = Publication(self.next);
        self.next += 1;
        // A client may name a key twice.
        let keys: BTreeSet<Key> = undated.keys().cloned().collect();
        for key in &keys {
            let before = self.keys.insert(key.clone(), publication);
            assert!(before.is_none(), "who publishes a key has its latch");
        }
        let commit_ts = undated.start_ts().next();
        self.published.insert(publication, PublishedKeys { keys, commit_ts });
        publication
    }

    /// Its timestamp is known: who reads earlier need not wait.
    pub fn date(&mut self, publication: Publication, commit_ts: Tso) {
        if let Some(published) = self.published.get_mut(&publication) {
            assert!(commit_ts >= published.commit_ts, "readers have passed what they should see");
            published.commit_ts = commit_ts;
            // A client may have pushed the one before far ahead.
            if self.floor().is_none_or(|floor| commit_ts < floor) {
                self.floor = Some((publication, commit_ts));
            }
        }
    }

    /// Somebody reads without a timestamp, which is as good as at one that is fresh now.
    pub(in crate::core) fn note_newest_read(&self) {
        self.newest_read.store(self.next, Ordering::Relaxed);
    }

    /// A timestamp above all reads whose own is not known here: those under earlier leaderships, and those of
    /// the newest.
    pub(in crate::core) fn floor(&self) -> Option<Tso> {
        let newest_read = Publication(self.newest_read.load(Ordering::Relaxed));
        self.floor.filter(|(publication, _)| *publication >= newest_read).map(|(_, at)| at)
    }

    /// It is applied, or never will be. A publication that is not there is fine.
    pub fn withdraw(&mut self, publication: Publication) {
        let published = self.published.remove(&publication);
        for key in published.iter().flat_map(|published| &published.keys) {
            let owner = self.keys.remove(key);
            assert_eq!(owner, Some(publication), "a key is withdrawn by who published it");
        }
    }

    /// True where no read has to wait.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether a read of these keys has to wait.
    pub fn meet<'a>(&self, at: &ReadAt, keys: impl IntoIterator<Item = &'a Key>) -> bool {
        keys.into_iter().filter_map(|key| self.keys.get(key)).any(|met| self.blocks(at, met))
    }

    /// Whether a read of this memcomparable range has to wait.
    pub fn meet_range(&self, at: &ReadAt, range: &KeyRange) -> bool {
        self.keys.iter().any(|(key, met)| range.contains(key.encoded()) && self.blocks(at, met))
    }

    fn blocks(&self, at: &ReadAt, publication: &Publication) -> bool {
        !at.ignores_locks
            && self.published[publication].commit_ts <= at.ts
            && publication < at.came_before.get_or_init(|| Publication(self.next))
    }
}
