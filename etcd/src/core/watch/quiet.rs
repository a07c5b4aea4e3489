//! Records of the watchers whose keys have not changed for long (`docs/design/etcd.md#watches`).
//!
//! A client resumes a watch after the last revision that it has received, which GC may have passed
//! long ago. So each gateway stores up to which revision its watchers have missed nothing.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use prost::Message;

use crate::pb;

/// Events up to this encoded size are kept for every watcher.
const SMALL_EVENT_BYTES: usize = 4 << 10;
/// The most memory of the larger events of all watchers. Any of them fit in one response.
const LARGE_EVENT_BYTES: usize = 2 << 20;
/// The most bytes of one record, which holds those and about 80,000 watchers.
const MAX_BYTES: usize = LARGE_EVENT_BYTES + (3 << 20);

/// The quiet watchers of one gateway process, including those that have left it.
#[derive(Clone, PartialEq, Message)]
pub(super) struct QuietRecord {
    /// Sorted by identity.
    #[prost(message, repeated, tag = "1")]
    pub(super) watchers: Vec<QuietWatcher>,
}

/// All events of a watcher in the revisions `from..=through`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct QuietWatcher {
    /// A hash of its keys and options.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) identity: Bytes,
    #[prost(int64, tag = "2")]
    pub(super) from: i64,
    #[prost(int64, tag = "3")]
    pub(super) through: i64,
    /// They all have the revision `from`.
    #[prost(message, repeated, tag = "4")]
    pub(super) events: Vec<pb::Event>,
}

/// The large events that watchers keep of the revision of their creation. Equal watchers share them.
#[derive(Default)]
pub(super) struct KeptEvents {
    /// The events and their memory, by the watchers' identity and that revision.
    large: BTreeMap<(Bytes, i64), (Events, usize)>,
}

pub(super) type Events = Arc<[pb::Event]>;

impl KeptEvents {
    /// Returns a copy of `events` for a watcher to keep, if there is room.
    pub(super) fn keep(
        &mut self,
        watcher: (Bytes, i64),
        events: impl Iterator<Item = pb::Event>,
    ) -> Option<Events> {
        if let Some((shared, _)) = self.large.get(&watcher) {
            return Some(Arc::clone(shared));
        }
        let used: usize = self.large.values().map(|(_, memory)| memory).sum();
        let (mut kept, mut encoded, mut memory) = (Vec::new(), 0, 0);
        for event in events {
            encoded += event.encoded_len();
            kept.push(event);
            memory = encoded + size_of_val(&kept[..]);
            if encoded > SMALL_EVENT_BYTES && used + memory > LARGE_EVENT_BYTES {
                return None;
            }
        }
        let kept = Events::from(kept);
        if encoded > SMALL_EVENT_BYTES {
            self.large.insert(watcher, (Arc::clone(&kept), memory));
        }
        Some(kept)
    }

    /// Frees the events that no watcher keeps any longer.
    pub(super) fn trim(&mut self) {
        self.large.retain(|_, (events, _)| Arc::strong_count(events) > 1);
    }
}

impl QuietRecord {
    /// Adds the present watchers. Drops those that end before `oldest` or add nothing, and those
    /// that end first if there is no room.
    pub(super) fn updated(self, mut watchers: Vec<QuietWatcher>, oldest: i64) -> Self {
        watchers.extend(self.watchers.into_iter().filter(|it| it.through >= oldest));
        let order = |it: &QuietWatcher| (it.identity.clone(), it.from, Reverse(it.through));
        watchers.sort_by_key(order);
        watchers.dedup_by(|it, earlier| {
            it.identity == earlier.identity && it.through <= earlier.through
        });
        watchers.sort_by_key(|it| Reverse(it.through));
        let mut bytes = 0;
        watchers.retain(|watcher| {
            bytes += watcher.encoded_len() + 4;
            bytes <= MAX_BYTES
        });
        watchers.sort_by_key(order);
        Self { watchers }
    }

    pub(super) fn of<'a>(&'a self, identity: &'a Bytes) -> impl Iterator<Item = &'a QuietWatcher> {
        let first = self.watchers.partition_point(|it| it.identity < *identity);
        self.watchers[first..].iter().take_while(move |it| it.identity == *identity)
    }
}

impl QuietWatcher {
    /// Returns all events in the revisions `start..=self.through`, if they are known.
    pub(super) fn events_from(&self, start: i64) -> Option<&[pb::Event]> {
        let events = if start == self.from { &self.events[..] } else { &[] };
        (self.from..=self.through).contains(&start).then_some(events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watcher(identity: &'static str, from: i64, through: i64, events: usize) -> QuietWatcher {
        let events = vec![pb::Event::default(); events];
        QuietWatcher { identity: identity.into(), from, through, events }
    }

    #[test]
    fn a_watcher_vouches_only_for_its_revisions() {
        let watcher = watcher("a", 10, 20, 2);
        let events = [9, 10, 11, 20, 21].map(|start| watcher.events_from(start).map(<[_]>::len));
        assert_eq!(events, [None, Some(2), Some(0), Some(0), None]);
    }

    #[test]
    fn a_watcher_that_has_left_stays_until_gc_passes_it() {
        let present = |through| vec![watcher("b", 15, through, 0), watcher("b", 10, through, 0)];
        let first = [present(20), vec![watcher("a", 5, 20, 0)]].concat();
        let record = QuietRecord::default().updated(first, 0).updated(present(30), 20);
        assert_eq!(record.watchers, [watcher("a", 5, 20, 0), watcher("b", 10, 30, 0)]);
        assert_eq!(record.of(&"a".into()).count(), 1);
        assert_eq!(record.updated(present(40), 21).watchers, [watcher("b", 10, 40, 0)]);
    }
}
