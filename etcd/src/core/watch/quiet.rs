//! Records of the watchers whose keys have not changed for long (ADR 99).
//!
//! A client resumes a watch after the last revision that it has received, which GC may have passed
//! long ago. So each gateway stores up to which revision its watchers have missed nothing.

use bytes::Bytes;
use prost::Message;

use crate::pb;

/// The most bytes of one record, which holds about 100,000 watchers.
const MAX_BYTES: usize = 3 << 20;

/// The quiet watchers of one gateway process.
#[derive(Clone, PartialEq, Message)]
pub(super) struct QuietRecord {
    /// The revision up to which they have received all events.
    #[prost(int64, tag = "1")]
    pub(super) through: i64,
    /// Sorted.
    #[prost(message, repeated, tag = "2")]
    pub(super) watchers: Vec<QuietWatcher>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct QuietWatcher {
    /// A hash of its keys and options.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) identity: Bytes,
    /// The first revision of which all events are known.
    #[prost(int64, tag = "2")]
    pub(super) from: i64,
    /// The events of that revision. No later one has any.
    #[prost(message, repeated, tag = "3")]
    pub(super) events: Vec<pb::Event>,
}

impl QuietRecord {
    /// Keeps the earliest of each kind of watcher, as far as there is room.
    pub(super) fn new(through: i64, mut watchers: Vec<QuietWatcher>) -> Self {
        watchers.sort_by(|a, b| (&a.identity, a.from).cmp(&(&b.identity, b.from)));
        watchers.dedup_by(|later, earlier| later.identity == earlier.identity);
        let mut bytes = 0;
        watchers.retain(|watcher| {
            bytes += watcher.encoded_len() + 4;
            bytes <= MAX_BYTES
        });
        Self { through, watchers }
    }

    /// Returns all events of a watcher in the revisions `start..=self.through`, if they are known.
    pub(super) fn events_from(&self, identity: &Bytes, start: i64) -> Option<&[pb::Event]> {
        let found = self.watchers.binary_search_by(|it| it.identity.cmp(identity)).ok()?;
        let QuietWatcher { from, events, .. } = &self.watchers[found];
        (*from..=self.through)
            .contains(&start)
            .then(|| if start == *from { &events[..] } else { &[] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_vouches_only_for_the_same_watcher_within_its_revisions() {
        let watcher = |identity: &'static str, from, events| QuietWatcher {
            identity: identity.into(),
            from,
            events: vec![pb::Event::default(); events],
        };
        let record = QuietRecord::new(
            20,
            vec![watcher("b", 15, 0), watcher("b", 10, 2), watcher("a", 5, 0)],
        );
        let events = |identity: &'static str, start| {
            record.events_from(&identity.into(), start).map(<[_]>::len)
        };
        assert_eq!(
            [9, 10, 11, 20, 21].map(|start| events("b", start)),
            [None, Some(2), Some(0), Some(0), None]
        );
        assert_eq!([events("a", 5), events("c", 10)], [Some(0), None]);
    }
}
