//! Events in memory: those of one revision, and those of an interval of revisions.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::change_feed::KeyChange;
use quorate_proto::KeyRange;

use crate::{
    core::{error::Result, layout, record::Record, revision::Revisions},
    pb::{self, event::EventType},
};

/// Memory of an event apart from its key and values, including its share of a [`Log`].
const EVENT_OVERHEAD: usize = 512;
/// A search of more revisions than this tries the index by key first.
const SHORT_SCAN: usize = 32;
/// A key range with more events than this is searched by scanning.
const MAX_INDEX_HITS: usize = 1024;

/// The events of one revision.
#[derive(Clone, Debug, Default)]
pub(super) struct Batch {
    pub(super) revision: i64,
    /// In key order.
    pub(super) events: Vec<pb::Event>,
    /// The order in which a transaction wrote its keys. A missing key has ordinal 0.
    pub(super) ordinals: BTreeMap<Bytes, u16>,
    /// True if previous values were dropped for lack of memory.
    pub(super) lacks_previous: bool,
    /// The keys whose events were dropped for lack of memory.
    pub(super) dropped: Option<KeyRange>,
    bytes: usize,
}

impl Batch {
    pub(super) fn new(revision: i64) -> Self {
        Self { revision, events: Vec::with_capacity(1), ..Self::default() }
    }

    /// Adds the change of the user's key `key`. Changes must be added in key order.
    pub(super) fn add_change(
        &mut self,
        key: &Bytes,
        change: &KeyChange,
        revisions: Revisions,
        max_bytes: usize,
    ) -> Result<()> {
        if let Some(event) = event_of(key, change, self.revision, revisions)? {
            self.add(event, max_bytes);
        } else if let (Some((key, ordinal)), None) = (layout::parse_order(key), &self.dropped) {
            self.bytes += key.len() + EVENT_OVERHEAD / 4;
            self.ordinals.insert(Bytes::copy_from_slice(&key), ordinal);
        }
        Ok(())
    }

    /// Adds an event. Beyond `max_bytes`, drops all previous values, and then further events.
    pub(super) fn add(&mut self, mut event: pb::Event, max_bytes: usize) {
        if !self.lacks_previous && self.bytes + memory(&event) > max_bytes {
            self.lacks_previous = true;
            let previous = self.events.iter_mut().filter_map(|event| event.prev_kv.take());
            self.bytes -= previous.map(|kv| kv.value.len()).sum::<usize>();
        }
        event.prev_kv.take_if(|_| self.lacks_previous);
        if self.dropped.is_none() && self.bytes + memory(&event) <= max_bytes {
            self.bytes += memory(&event);
            self.events.push(event);
        } else {
            let first = self.dropped.take().map_or_else(|| key_of(&event).clone(), |it| it.start);
            self.dropped = Some(KeyRange::inclusive(first, key_of(&event)));
        }
    }

    /// Returns the positions of the events in `range`.
    pub(super) fn within(&self, range: &KeyRange) -> Range<usize> {
        let first = self.events.partition_point(|event| *key_of(event) < range.start);
        first..first + self.events[first..].partition_point(|event| range.contains(key_of(event)))
    }

    pub(super) fn has_dropped(&self, range: &KeyRange) -> bool {
        self.dropped.as_ref().is_some_and(|dropped| dropped.overlaps(range))
    }
}

/// All events of the revisions `first..=resolved`.
#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) first: i64,
    pub(super) resolved: i64,
    pub(super) bytes: usize,
    batches: VecDeque<Arc<Batch>>,
    by_key: Mutex<KeyIndex>,
    /// The revisions with dropped events, which `by_key` lacks.
    incomplete: BTreeSet<i64>,
}

/// The key and revision of each event, so that a watcher of few keys resumes without a scan. It is
/// extended only by such a search, because most events are evicted before any.
#[derive(Debug, Default)]
struct KeyIndex {
    events: BTreeSet<(Bytes, i64)>,
    /// The last revision that it has.
    last: i64,
}

impl Log {
    pub(super) fn starting_at(first: i64) -> Self {
        Self { first, resolved: first - 1, ..Self::default() }
    }

    /// Advances to the revision of `batch`, which may be empty. Ignores an earlier revision.
    pub(super) fn push(&mut self, mut batch: Batch) {
        if batch.revision <= self.resolved {
            return;
        }
        self.resolved = batch.revision;
        if batch.dropped.is_some() {
            self.incomplete.insert(batch.revision);
        } else if batch.events.is_empty() {
            return;
        }
        batch.events.shrink_to_fit();
        self.bytes += batch.bytes;
        self.batches.push_back(Arc::new(batch));
    }

    /// Evicts the oldest revisions until at most `max_bytes` remain.
    pub(super) fn trim(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes
            && let Some(batch) = self.batches.pop_front()
        {
            let index = self.by_key.get_mut();
            for event in batch.events.iter().filter(|_| batch.revision <= index.last) {
                index.events.remove(&(key_of(event).clone(), batch.revision));
            }
            self.incomplete.remove(&batch.revision);
            self.bytes -= batch.bytes;
            self.first = batch.revision + 1;
        }
    }

    /// Returns, in order, those of the revisions `from..=to` that may have events in `range`.
    pub(super) fn search(
        &self,
        range: &KeyRange,
        from: i64,
        to: i64,
    ) -> Box<dyn Iterator<Item = &Arc<Batch>> + '_> {
        let position = |revision| self.batches.partition_point(|it| it.revision < revision);
        let span = position(from)..position(to + 1);
        if span.len() > SHORT_SCAN {
            let index = &mut *self.by_key.lock();
            for batch in self.batches.range(position(index.last + 1)..) {
                index
                    .events
                    .extend(batch.events.iter().map(|it| (key_of(it).clone(), batch.revision)));
                index.last = batch.revision;
            }
            let hits = index.events.range((range.start.clone(), 0)..);
            let mut hits = hits.take_while(|(key, _)| range.contains(key)).map(|(_, at)| at).fuse();
            let found = hits.by_ref().take(span.len().min(MAX_INDEX_HITS)).chain(&self.incomplete);
            let found: BTreeSet<i64> =
                found.copied().filter(|at| (from..=to).contains(at)).collect();
            if hits.next().is_none() {
                return Box::new(found.into_iter().map(move |at| &self.batches[position(at)]));
            }
        }
        Box::new(self.batches.range(span))
    }
}

/// Returns the event of a change at `revision`, unless it deletes an absent key.
pub(super) fn event_of(
    key: &[u8],
    change: &KeyChange,
    revision: i64,
    revisions: Revisions,
) -> Result<Option<pb::Event>> {
    // Copy keys and values, or they would keep a whole page of the feed in memory.
    let key = Bytes::copy_from_slice(key);
    let decode = |stored: &[u8], revision| {
        let record = Record::decode(Bytes::copy_from_slice(stored));
        record.map(|record| record.into_key_value(key.clone(), revision))
    };
    let previous = change.previous.as_ref().zip(change.previous_commit_ts);
    let prev_kv = previous.map(|(it, at)| decode(it, revisions.revision(at))).transpose()?;
    let (kind, kv) = match (&change.value, &change.previous) {
        (Some(stored), _) => (EventType::Put, decode(stored, revision)?),
        (None, Some(_)) => {
            (EventType::Delete, pb::KeyValue { key, mod_revision: revision, ..Default::default() })
        }
        (None, None) => return Ok(None),
    };
    Ok(Some(pb::Event { r#type: kind.into(), kv: Some(kv), prev_kv }))
}

pub(super) fn key_of(event: &pb::Event) -> &Bytes {
    static NONE: Bytes = Bytes::new();
    event.kv.as_ref().map_or(&NONE, |kv| &kv.key)
}

pub(super) fn memory(event: &pb::Event) -> usize {
    let values = event.kv.iter().chain(&event.prev_kv).map(|kv| kv.value.len());
    EVENT_OVERHEAD + key_of(event).len() + values.sum::<usize>()
}
