//! The newest changes that feeds have read from the engine, so that other feeds need not.
//!
//! A commit and its predecessor never change, and a feed asks only for positions that its index has.
//! So nothing here is invalidated. A change is used only under the leadership that read it, because
//! a rebuild or a recovery can replace a replica's history.

use std::collections::BTreeMap;

use prost::Message as _;
use quorate_proto::RegionId;
use quorate_proto::wire::change_feed::Position;
use quorate_proto::wire::change_feed::page::Entry;

use crate::core::mvcc::Leadership;

/// How a change was read: from which replica, and whether with its previous value.
pub(in crate::core) type Origin = (RegionId, Leadership, bool);

/// A bounded buffer of changes. The oldest is evicted first.
#[derive(Debug)]
pub(in crate::core) struct RecentChanges {
    changes: BTreeMap<Position, (Origin, Entry)>,
    bytes: usize,
    capacity: usize,
}

impl RecentChanges {
    pub(in crate::core) fn new(capacity: usize) -> Self {
        Self { changes: BTreeMap::new(), bytes: 0, capacity }
    }

    pub(in crate::core) fn get(&self, at: &Position, origin: Origin) -> Option<Entry> {
        self.changes.get(at).filter(|(known, _)| *known == origin).map(|(_, entry)| entry.clone())
    }

    pub(in crate::core) fn insert(&mut self, at: Position, origin: Origin, entry: &Entry) {
        if size(entry) > self.capacity / 2 {
            return;
        }
        self.bytes += size(entry);
        let replaced = self.changes.insert(at, (origin, entry.clone()));
        self.bytes -= replaced.map_or(0, |(_, entry)| size(&entry));
        while self.bytes > self.capacity
            && let Some((_, (_, oldest))) = self.changes.pop_first()
        {
            self.bytes -= size(&oldest);
        }
    }

    pub(in crate::core) fn clear(&mut self) {
        *self = Self::new(self.capacity);
    }
}

fn size(entry: &Entry) -> usize {
    2 * size_of::<(Position, Origin, Entry)>() + entry.encoded_len()
}
