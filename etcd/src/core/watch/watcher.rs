//! One watcher: its options, its cursor, and the responses that it reads from a log.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::KeyRange;

use super::log::{Batch, Log, key_of};
use crate::{
    core::{error::Error, layout, limits::MAX_MESSAGE_BYTES},
    pb::{self, event::EventType, watch_create_request::FilterType},
};

/// New revisions get a response each, as in etcd, unless more than this many are waiting.
const MAX_UNBATCHED: usize = 8;
/// Maximum revisions in one response, as in etcd.
const MAX_REVISIONS: usize = 1000;
/// Maximum size of a response with several revisions.
const MAX_BATCHED_BYTES: usize = 256 << 10;

pub(super) type StreamId = u64;
/// A watcher's stream and its id on that stream.
pub(super) type WatcherId = (StreamId, i64);
pub(super) type Watchers = BTreeMap<WatcherId, Box<Watcher>>;

pub(super) struct Watcher {
    pub(super) range: KeyRange,
    pub(super) state: State,
    /// All events below this revision have been sent.
    pub(super) next: i64,
    /// No event above this revision is waiting. If it is below `next`, none is waiting at all.
    pub(super) last: i64,
    /// The current revision when the watcher was created.
    pub(super) created: i64,
    /// The start revision, or else `created`. Progress below it would make a client resume too early.
    pub(super) start: i64,
    /// The revision of the latest response for this watcher alone.
    announced: i64,
    /// The number of catch-up windows that it has been given.
    pub(super) windows: u64,
    periodic: Periodic,
    prev_kv: bool,
    fragment: bool,
    no_put: bool,
    no_delete: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It starts in the past, and waits for the feed to reach its creation. Its first response then
    /// has all earlier writes, as in etcd.
    Held,
    /// Nothing is waiting to be sent.
    Idle,
    /// It is in its stream's queue.
    Ready,
    /// Its next revision is not in memory.
    Behind,
    /// It has been cancelled. As in etcd, it keeps its id until the client cancels it too.
    Compacted,
}

/// The state of periodic progress notifications.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Periodic {
    Off,
    /// Events have been sent in this period.
    Active,
    Quiet,
    Due,
}

impl Watcher {
    /// Creates a watcher at the current revision `now`, or returns etcd's reason to refuse it.
    pub(super) fn new(request: &pb::WatchCreateRequest, now: i64) -> Result<Self, String> {
        // The request's keys are slices of a larger buffer.
        let key = Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key });
        let (start, next) = match request.start_revision {
            ..0 => return Err(Error::Compacted.to_string()),
            0 => (now, now + 1),
            start => (start, start),
        };
        let range = layout::span(&key, &Bytes::copy_from_slice(&request.range_end));
        Ok(Self {
            range: range.ok_or("mvcc: watcher range is empty")?,
            state: State::Idle,
            next,
            last: 0,
            created: now,
            start,
            announced: 0,
            windows: 0,
            periodic: if request.progress_notify { Periodic::Quiet } else { Periodic::Off },
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            no_put: request.filters.contains(&FilterType::Noput.into()),
            no_delete: request.filters.contains(&FilterType::Nodelete.into()),
        })
    }

    /// Returns how many watchers it counts as, which depends on the length of its keys.
    pub(super) fn weight(&self) -> usize {
        1 + (self.range.start.len() + self.range.end.len()) / 512
    }

    pub(super) fn wants(&self, event: &pb::Event) -> bool {
        let is_filtered = match event.r#type() {
            EventType::Put => self.no_put,
            EventType::Delete => self.no_delete,
        };
        !is_filtered && self.range.contains(key_of(event))
    }

    pub(super) fn is_affected_by(&self, batch: &Batch) -> bool {
        batch.has_dropped(&self.range) || batch.within(&self.range).iter().any(|it| self.wants(it))
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.next <= self.last
    }

    /// Records that the newest revision has an event for it, unless it starts later.
    pub(super) fn on_event(&mut self, revision: i64) {
        if !self.has_backlog() {
            self.next = self.next.max(revision);
        }
        self.last = revision;
    }

    /// Ends a period. Returns true if a progress notification is due.
    pub(super) fn end_period(&mut self) -> bool {
        self.periodic = match self.periodic {
            Periodic::Off => Periodic::Off,
            Periodic::Active => Periodic::Quiet,
            Periodic::Quiet | Periodic::Due => Periodic::Due,
        };
        self.periodic == Periodic::Due
    }

    /// Returns true if a watcher without a backlog is to be notified of progress to `resolved`.
    pub(super) fn take_progress(&mut self, resolved: i64) -> bool {
        // APISIX reloads everything if a response does not raise the revision.
        let is_due =
            self.periodic == Periodic::Due && resolved >= self.start && resolved > self.announced;
        if is_due {
            (self.periodic, self.announced) = (Periodic::Quiet, resolved);
        }
        is_due
    }

    /// Advances through `log`, which contains `next`, by one response. Returns the response's
    /// revision and events, or fails with a revision that was too large to keep.
    pub(super) fn read(&mut self, log: &Log) -> Result<(i64, Vec<pb::Event>), i64> {
        let to = self.last.min(log.resolved);
        let mut batches =
            log.search(&self.range, self.next, to).filter(|batch| self.is_affected_by(batch));
        let ahead: Vec<_> = batches.by_ref().take(MAX_UNBATCHED + 1).collect();
        let is_live = ahead.len() <= MAX_UNBATCHED && self.next > self.created;
        let limit = if is_live { 1 } else { MAX_REVISIONS };
        let (mut events, mut bytes, mut revision, mut next) = (Vec::new(), 0, 0, to + 1);
        for (count, batch) in ahead.into_iter().chain(batches).enumerate() {
            let more = if count < limit { self.select(batch) } else { None };
            bytes += more.iter().flatten().map(pb::Event::encoded_len).sum::<usize>();
            match more {
                Some(more) if count == 0 => events = more,
                None if count == 0 => return Err(batch.revision),
                Some(more) if bytes <= MAX_BATCHED_BYTES => events.extend(more),
                _ => {
                    next = batch.revision;
                    break;
                }
            }
            revision = batch.revision;
        }
        (self.next, self.announced) = (next, self.announced.max(revision));
        if !events.is_empty() && self.periodic != Periodic::Off {
            self.periodic = Periodic::Active;
        }
        Ok((revision, events))
    }

    /// Returns its events of `batch` in the order of their writes, unless a part was dropped.
    fn select(&self, batch: &Batch) -> Option<Vec<pb::Event>> {
        if batch.has_dropped(&self.range) || (self.prev_kv && batch.lacks_previous) {
            return None;
        }
        let copy = |event: &pb::Event| pb::Event {
            r#type: event.r#type,
            kv: event.kv.clone(),
            prev_kv: event.prev_kv.as_ref().filter(|_| self.prev_kv).cloned(),
        };
        let wanted = batch.within(&self.range).iter().filter(|event| self.wants(event));
        let mut events: Vec<_> = wanted.map(copy).collect();
        events.sort_by_key(|event| batch.ordinals.get(key_of(event)).copied().unwrap_or(0));
        Some(events)
    }

    /// Sends `events` in the empty `response`, or in fragments if the client allows that.
    pub(super) fn send(
        &self,
        mut response: pb::WatchResponse,
        events: Vec<pb::Event>,
        mut send: impl FnMut(pb::WatchResponse),
    ) {
        if !self.fragment {
            return send(pb::WatchResponse { events, ..response });
        }
        response.fragment = true;
        let empty = response.clone();
        let mut bytes = empty.encoded_len();
        for event in events {
            let size = 1 + prost::length_delimiter_len(event.encoded_len()) + event.encoded_len();
            if bytes + size >= MAX_MESSAGE_BYTES && !response.events.is_empty() {
                send(std::mem::replace(&mut response, empty.clone()));
                bytes = empty.encoded_len();
            }
            bytes += size;
            response.events.push(event);
        }
        send(pb::WatchResponse { fragment: false, ..response });
    }
}
