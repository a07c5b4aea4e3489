//! Divides the events of a large revision into pages, without keeping them.
//!
//! A feed has key order, but watchers get the order of the writes: by [run](layout::order_key), and
//! within a run by key. A page is an interval in that order.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;
use quorate_proto::KeyRange;

use super::log::{key_of, memory};
use crate::{
    core::layout::{self, StoredKey},
    pb,
};

/// An event's run and key.
type Position = (u16, Bytes);

/// An event whose run is known.
pub(super) struct Placed {
    pub(super) position: Position,
    pub(super) event: pb::Event,
    /// The stored key before which all markers of the keys up to this one lie.
    horizon: Bytes,
}

/// Joins events with their order markers, which follow them in the feed.
#[derive(Default)]
pub(super) struct Runs {
    /// The events whose markers may still come. Each key is a prefix of the next.
    open: Vec<Placed>,
}

impl Runs {
    /// Takes the next changed key with its event, if it has one, and emits earlier events.
    pub(super) fn push(
        &mut self,
        stored: &Bytes,
        event: Option<pb::Event>,
        emit: &mut impl FnMut(Placed),
    ) {
        while let Some(done) = self.open.pop_if(|it| markers_end(&it.position.1) <= *stored) {
            emit(done);
        }
        if let Some(event) = event {
            let horizon = self.open.last().map(|it| it.horizon.clone()).unwrap_or_default();
            let key = key_of(&event).clone();
            self.open.push(Placed {
                horizon: horizon.max(markers_end(&key)),
                position: (0, key),
                event,
            });
        } else if let Some(StoredKey::Data(marker)) = layout::parse(stored)
            && let Some((key, run)) = layout::parse_order(&marker)
            && let Some(marked) = self.open.iter_mut().rfind(|it| it.position.1 == key)
        {
            marked.position.0 = run;
        }
    }

    /// Emits the remaining events.
    pub(super) fn finish(self, emit: impl FnMut(Placed)) {
        self.open.into_iter().for_each(emit);
    }
}

fn markers_end(key: &[u8]) -> Bytes {
    quorate_client::only(layout::order_key(key, u16::MAX)).end
}

/// Where the events of a page are, and their size.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    pub(super) positions: RangeInclusive<Position>,
    /// The stored keys that contain the events and their markers.
    pub(super) stored: KeyRange,
    pub(super) events: usize,
    /// Their length in a response.
    pub(super) encoded_len: usize,
    memory: usize,
}

impl Extent {
    /// Adds events that do not precede the first.
    fn extend(&mut self, other: &Self) {
        let last = self.positions.end().max(other.positions.end());
        self.positions = self.positions.start().clone()..=last.clone();
        self.stored.start = self.stored.start.clone().min(other.stored.start.clone());
        self.stored.end = self.stored.end.clone().max(other.stored.end.clone());
        self.events += other.events;
        self.encoded_len += other.encoded_len;
        self.memory += other.memory;
    }
}

/// Finds the pages of events that arrive in about the order of their keys.
pub(super) struct Survey {
    page_bytes: usize,
    /// Disjoint extents within one run each, by their first position.
    extents: BTreeMap<Position, Extent>,
    /// All events, for as long as they fit in one page.
    kept: Vec<Placed>,
    memory: usize,
}

impl Survey {
    pub(super) fn new(page_bytes: usize) -> Self {
        Self { page_bytes, extents: BTreeMap::new(), kept: Vec::new(), memory: 0 }
    }

    pub(super) fn add(&mut self, placed: Placed) {
        let Placed { position, event, horizon } = &placed;
        let one = Extent {
            positions: position.clone()..=position.clone(),
            stored: KeyRange::new(layout::data_key(&position.1), horizon.clone()),
            events: 1,
            encoded_len: encoded_len(std::slice::from_ref(event)),
            memory: memory(event),
        };
        self.memory += one.memory;
        match self.extents.range_mut((position.0, Bytes::new())..position.clone()).next_back() {
            Some((_, before))
                if before.memory + one.memory <= self.page_bytes
                    || before.positions.contains(position) =>
            {
                before.extend(&one);
            }
            Some(_) | None => _ = self.extents.insert(position.clone(), one),
        }
        self.kept.push(placed);
        if self.memory > self.page_bytes && self.extents.len() > 1 {
            self.kept.clear();
        }
    }

    /// Returns the pages in order, and the events if there is only one page.
    pub(super) fn finish(self) -> (Vec<Extent>, Vec<Placed>) {
        let mut pages = Vec::from_iter(self.extents.into_values());
        pages.dedup_by(|next, page| {
            let fits = page.memory + next.memory <= self.page_bytes;
            if fits {
                page.extend(next);
            }
            fits
        });
        (pages, self.kept)
    }
}

/// Returns the events in the order of their writes.
pub(super) fn in_order(mut placed: Vec<Placed>) -> Vec<pb::Event> {
    placed.sort_by(|a, b| a.position.cmp(&b.position));
    placed.into_iter().map(|it| it.event).collect()
}

/// Returns the length of events as a repeated protobuf field with a one-byte tag.
pub(super) fn encoded_len(events: &[pb::Event]) -> usize {
    prost::encoding::message::encoded_len_repeated(1, events)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    fn event(key: &Bytes) -> pb::Event {
        let kv = Some(pb::KeyValue { key: key.clone(), ..Default::default() });
        pb::Event { kv, ..Default::default() }
    }

    /// Returns what a feed of the stored `range` yields for a commit of these keys and runs.
    fn read(commit: &BTreeMap<Bytes, u16>, range: &KeyRange) -> Vec<Placed> {
        let mut changes = BTreeMap::new();
        for (key, run) in commit {
            changes.insert(layout::data_key(key), Some(event(key)));
            changes.extend((*run > 0).then(|| (layout::order_key(key, *run), None)));
        }
        let (mut runs, mut placed) = (Runs::default(), Vec::new());
        for (stored, event) in changes.into_iter().filter(|(key, _)| range.contains(key)) {
            runs.push(&stored, event, &mut |it| placed.push(it));
        }
        runs.finish(|it| placed.push(it));
        placed
    }

    #[test]
    fn pages_have_all_events_in_the_order_of_their_writes() {
        for seed in 0..300 {
            let rng = &mut StdRng::seed_from_u64(seed);
            // Keys with zero bytes lie between other keys and their markers.
            let commit = BTreeMap::from_iter((0..rng.random_range(1..60)).map(|_| {
                let key = (0..rng.random_range(1..5)).map(|_| [0, 1, 255][rng.random_range(0..3)]);
                (key.collect::<Bytes>(), rng.random_range(0..3))
            }));
            let page_events = rng.random_range(0..20);
            let mut survey = Survey::new(page_events * 520);
            read(&commit, &layout::all()).into_iter().for_each(|it| survey.add(it));
            let (pages, kept) = survey.finish();
            let mut found = Vec::new();
            for page in &pages {
                let mut placed = read(&commit, &page.stored);
                placed.retain(|it| page.positions.contains(&it.position));
                let events = in_order(placed);
                assert_eq!((events.len(), encoded_len(&events)), (page.events, page.encoded_len));
                // An event that waits for its marker may join a full page.
                assert!(events.len() <= page_events + 4, "seed {seed}");
                found.extend(events);
            }
            let mut expected = Vec::from_iter(commit.keys().map(event));
            expected.sort_by_key(|it| commit[key_of(it)]);
            assert_eq!(found, expected, "seed {seed}");
            assert_eq!(in_order(kept), if pages.len() == 1 { expected } else { Vec::new() });
        }
    }
}
