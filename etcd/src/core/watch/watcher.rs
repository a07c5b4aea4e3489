//! One watcher: its options, its cursor, and the responses that it reads from a log.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::KeyRange;

use super::{
    log::{Batch, Log, key_of},
    quiet::{Events, KeptEvents},
};
use crate::{
    core::{error::Error, layout, limits::Reservation},
    pb::{self, event::EventType, watch_create_request::FilterType},
};

/// New revisions get a response each, as in etcd, unless more than this many are waiting.
const MAX_UNBATCHED: usize = 8;
/// Maximum revisions in one response, as in etcd.
const MAX_REVISIONS: usize = 1000;
/// Maximum size of a response with several revisions.
const MAX_BATCHED_BYTES: usize = 256 << 10;

/// After this many periods, which is etcd's interval, an unchanged revision is announced again.
const MAX_SILENT_PERIODS: u32 = 120;

pub(super) type StreamId = u64;
/// A watcher's stream and its id on that stream.
pub(super) type WatcherId = (StreamId, i64);
pub(super) type Watchers = BTreeMap<WatcherId, Box<Watcher>>;

pub(super) struct Watcher {
    pub(super) range: KeyRange,
    pub(super) state: State,
    /// Its weight in the budget of watchers, once the hub has admitted it.
    pub(super) reservation: Option<Reservation>,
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
    /// It has had no event from this revision up to `next`.
    quiet_from: i64,
    /// Its events in the revision before that, if they are known and its client may ask for them.
    /// etcd's Go client resumes a watch without a start revision *at* the revision of its creation.
    pub(super) preceding: Option<Events>,
    /// Events from before `next` that were found without the history, and are yet to be sent.
    pub(super) found: Vec<pb::Event>,
    /// The periods since it was last notified of progress.
    silent_periods: u32,
    periodic: Periodic,
    pub(super) options: Options,
}

/// Which events of its keys a watcher gets, and in which form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
    no_put: bool,
    no_delete: bool,
}

impl Options {
    pub(super) fn admits(self, event: &pb::Event) -> bool {
        match event.r#type() {
            EventType::Put => !self.no_put,
            EventType::Delete => !self.no_delete,
        }
    }
}

/// A watcher's events of one revision, which only the stores have.
#[derive(Debug, PartialEq)]
pub(super) struct Reread {
    pub(super) revision: i64,
    pub(super) range: KeyRange,
    pub(super) options: Options,
    /// The response that they belong in.
    pub(super) response: pb::WatchResponse,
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
    /// A region of its keys is unavailable.
    Blocked,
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
            reservation: None,
            next,
            last: 0,
            created: now,
            start,
            announced: 0,
            windows: 0,
            quiet_from: next,
            preceding: None,
            found: Vec::new(),
            silent_periods: 0,
            periodic: if request.progress_notify { Periodic::Quiet } else { Periodic::Off },
            options: Options {
                prev_kv: request.prev_kv,
                fragment: request.fragment,
                no_put: request.filters.contains(&FilterType::Noput.into()),
                no_delete: request.filters.contains(&FilterType::Nodelete.into()),
            },
        })
    }

    /// Returns how many watchers it counts as, which depends on the length of its keys.
    pub(super) fn weight(&self) -> usize {
        1 + (self.range.start.len() + self.range.end.len()) / 512
    }

    /// Returns a hash of all that determines its events.
    pub(super) fn identity(&self) -> Bytes {
        let KeyRange { start, end } = &self.range;
        let mut hasher = blake3::Hasher::new();
        let Options { prev_kv, no_put, no_delete, .. } = self.options;
        hasher.update(&[prev_kv, no_put, no_delete].map(u8::from));
        hasher.update(&(start.len() as u64).to_be_bytes()).update(start).update(end);
        Bytes::copy_from_slice(&hasher.finalize().as_bytes()[..16])
    }

    /// Advances to `next`. Of the skipped revisions, only those of `events` have any.
    pub(super) fn skip_to(&mut self, next: i64, events: &[pb::Event]) {
        for event in events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision >= self.next && self.wants(event) {
                self.found.push(event.clone());
                self.quiet_from = revision + 1;
            }
        }
        self.next = self.next.max(next);
    }

    /// Looks up its events at the revision of its creation in `log`, which has that revision.
    pub(super) fn find_preceding(&mut self, log: &Log, kept: &mut KeptEvents) {
        let batch = log.search(&self.range, self.created, self.created).next();
        let events = batch.map_or(Some(Vec::new()), |batch| self.select(batch));
        let events = events.filter(|_| self.quiet_from == self.created + 1);
        self.preceding = events.and_then(|events| {
            let copies = events.iter().map(|event| event.copy(self.options.prev_kv));
            kept.keep((self.identity(), self.created), copies)
        });
    }

    /// Returns the first revision whose events it knows, if it is idle and has been quiet since `before`.
    pub(super) fn known_from(&self, before: i64) -> Option<i64> {
        let is_quiet =
            self.state == State::Idle && !self.has_backlog() && self.quiet_from <= before;
        is_quiet.then(|| self.quiet_from - i64::from(self.preceding.is_some()))
    }

    pub(super) fn wants(&self, event: &pb::Event) -> bool {
        self.options.admits(event) && self.range.contains(key_of(event))
    }

    pub(super) fn is_affected_by(&self, batch: &Batch) -> bool {
        batch.has_dropped(&self.range)
            || batch.within(&self.range).any(|at| self.wants(&batch.events[at]))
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
        self.silent_periods = self.silent_periods.saturating_add(1);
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
        let is_news = resolved > self.announced || self.silent_periods >= MAX_SILENT_PERIODS;
        let is_due = self.periodic == Periodic::Due && resolved >= self.start && is_news;
        if is_due {
            (self.periodic, self.announced, self.silent_periods) = (Periodic::Quiet, resolved, 0);
        }
        is_due
    }

    /// Advances through `log`, which contains `next`, by one response. Returns the response's
    /// revision and events, or fails with a revision that was too large to keep.
    pub(super) fn read(&mut self, log: &Log) -> Result<(i64, Vec<EventRef>), i64> {
        let to = self.last.min(log.resolved);
        let mut batches =
            log.search(&self.range, self.next, to).filter(|batch| self.is_affected_by(batch));
        let ahead: Vec<_> = batches.by_ref().take(MAX_UNBATCHED + 1).collect();
        let is_live = ahead.len() <= MAX_UNBATCHED && self.next > self.created;
        let limit = if is_live { 1 } else { MAX_REVISIONS };
        let (mut events, mut bytes, mut revision, mut next) = (Vec::new(), 0, 0, to + 1);
        for (count, batch) in ahead.into_iter().chain(batches).enumerate() {
            let more = if count < limit { self.select(batch) } else { None };
            bytes += more.iter().flatten().map(|it| it.get().encoded_len()).sum::<usize>();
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
        self.next = next;
        if !events.is_empty() {
            self.on_sent(revision);
        }
        Ok((revision, events))
    }

    /// Records that it has been sent events up to `revision`.
    pub(super) fn on_sent(&mut self, revision: i64) {
        self.announced = self.announced.max(revision);
        (self.quiet_from, self.preceding, self.silent_periods) = (revision + 1, None, 0);
        if self.periodic != Periodic::Off {
            self.periodic = Periodic::Active;
        }
    }

    /// Returns its events of `batch` in the order of their writes, unless a part was dropped.
    fn select(&self, batch: &Arc<Batch>) -> Option<Vec<EventRef>> {
        if batch.has_dropped(&self.range) || (self.options.prev_kv && batch.lacks_previous) {
            return None;
        }
        let wanted = batch.within(&self.range).filter(|at| self.wants(&batch.events[*at]));
        let mut events: Vec<_> = wanted.map(|at| EventRef(Arc::clone(batch), at)).collect();
        events.sort_by_key(|event| batch.ordinals.get(key_of(event.get())).copied().unwrap_or(0));
        Some(events)
    }

    /// Prepares to send `events` in copies of the empty `response`.
    pub(super) fn deliver(
        &self,
        response: pb::WatchResponse,
        events: Vec<EventRef>,
        fragment_bytes: usize,
    ) -> Delivery {
        Delivery {
            response,
            events: events.into(),
            prev_kv: self.options.prev_kv,
            fragment_bytes: self.options.fragment.then_some(fragment_bytes),
        }
    }
}

/// An event of a batch, which all watchers share.
pub(super) struct EventRef(Arc<Batch>, usize);

impl EventRef {
    fn get(&self) -> &pb::Event {
        &self.0.events[self.1]
    }

    fn copy(&self, with_previous: bool) -> pb::Event {
        let pb::Event { r#type, kv, prev_kv } = self.get();
        let prev_kv = prev_kv.as_ref().filter(|_| with_previous).cloned();
        pb::Event { r#type: *r#type, kv: kv.clone(), prev_kv }
    }
}

/// Yields one response, or its fragments, which are built only as the client takes them.
#[derive(Default)]
pub(super) struct Delivery {
    response: pb::WatchResponse,
    events: VecDeque<EventRef>,
    prev_kv: bool,
    fragment_bytes: Option<usize>,
}

impl Iterator for Delivery {
    type Item = pb::WatchResponse;

    fn next(&mut self) -> Option<pb::WatchResponse> {
        self.events.front()?;
        let mut response = pb::WatchResponse { fragment: true, ..self.response.clone() };
        let mut bytes = response.encoded_len();
        while let Some(event) = self.events.front().map(|event| event.copy(self.prev_kv)) {
            if let Some(limit) = self.fragment_bytes {
                bytes += 1 + prost::length_delimiter_len(event.encoded_len()) + event.encoded_len();
                if bytes >= limit && !response.events.is_empty() {
                    return Some(response);
                }
            }
            response.events.push(event);
            self.events.pop_front();
        }
        self.events.shrink_to_fit();
        Some(pb::WatchResponse { fragment: false, ..response })
    }
}
