//! The streams and watchers of a gateway, as a state machine without IO.
//!
//! A watcher is a cursor into the *ring*, the log of the most recent events. A new event only puts
//! its watchers into their streams' queues, and a response is built when a stream is polled. A
//! client that does not read therefore accumulates nothing: its cursors fall behind the ring, and
//! [catch up](super::catch_up) once it reads again.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::RangeInclusive,
    task::{Poll, Waker},
};

use quorate_proto::KeyRange;

use super::{
    catch_up::{CatchUp, Sweep},
    holes::Holes,
    intervals::Intervals,
    log::{Batch, Log, key_of},
    quiet::{KeptEvents, QuietWatcher},
    watcher::{Delivery, Reread, State, StreamId, Watcher, WatcherId, Watchers},
};
use crate::{
    core::{
        error::{Error, Result},
        limits::{Budget, Limits},
    },
    pb,
};

/// The watch id of a response that concerns no single watcher.
pub(super) const NO_WATCHER: i64 = -1;
/// Ticks between periodic progress notifications.
pub(super) const PROGRESS_TICKS: u64 = 10;
/// Ticks without contact with any region after which the gateway counts as cut off.
pub(super) const CUT_OFF_TICKS: u64 = 8;
/// Ticks of waiting for a region after which a watcher's client had better try another gateway.
/// This outlasts an election.
pub(super) const STALL_TICKS: u64 = 16;
/// The same if the feed makes no progress although its regions respond. This outlasts the locks of
/// a large write, for which all gateways wait.
pub(super) const FEED_STALL_TICKS: u64 = 120;
/// Maximum unanswered progress requests of a stream. Further ones share the last response.
const MAX_PROGRESS_REQUESTS: usize = 64;

/// A client's request, with what had to be read for it.
pub(super) enum Command {
    /// Adds a watcher, under a free id if `id` is 0. Revisions below `compacted` are refused.
    Create {
        id: i64,
        watcher: Watcher,
        compacted: i64,
    },
    Refuse {
        reason: String,
        now: i64,
    },
    Cancel {
        id: i64,
    },
    /// Requests a progress notification of at least the revision `now`.
    Progress {
        now: i64,
    },
}

/// What a stream does next.
#[derive(Debug, PartialEq)]
pub(super) enum Next {
    Send(pb::WatchResponse),
    /// It must send these events before it is polled again. The hub repeats this until it gets
    /// [`Hub::on_reread`].
    Reread(Box<Reread>),
}

/// The state of a gateway's watches, for metrics.
#[derive(Clone, Copy, Debug)]
pub struct WatchStats {
    /// Open streams, including those of waiting Lock and Election calls.
    pub streams: usize,
    /// Watchers on all streams.
    pub watchers: usize,
    /// Watchers that wait for a catch-up feed.
    pub catching_up: usize,
    /// Memory of the recent events.
    pub buffered_bytes: usize,
    /// Events sent since the gateway started.
    pub events_sent: u64,
    /// The revision up to which the gateway has received all events.
    pub resolved: i64,
}

pub(super) struct Hub {
    header: pb::ResponseHeader,
    limits: Limits,
    pub(super) ring: Log,
    pub(super) holes: Holes,
    pub(super) catch_up: CatchUp,
    streams: BTreeMap<StreamId, Stream>,
    next_stream: StreamId,
    watchers: Watchers,
    intervals: Intervals<WatcherId>,
    /// The held watchers, by the revision that they wait for.
    held: BTreeSet<(i64, WatcherId)>,
    /// The blocked watchers, each with the tick at which it was blocked.
    blocked: BTreeMap<WatcherId, u64>,
    /// The watchers without a start revision whose creation the ring has yet to be searched for.
    fresh: BTreeSet<WatcherId>,
    kept: KeptEvents,
    /// The streams whose progress notification waits for the feed.
    awaiting_feed: BTreeSet<StreamId>,
    /// The highest revision that is known to have been current.
    now: i64,
    ticks: u64,
    /// Ticks since the feed has advanced.
    pub(super) silent_ticks: u64,
    /// Ticks since any region has responded.
    isolated_ticks: u64,
    events_sent: u64,
}

struct Stream {
    requires_leader: bool,
    /// The budget from which its watchers reserve their weights.
    budget: Budget,
    /// The tick at which it was opened.
    opened_at: u64,
    next_id: i64,
    /// The events that are being sent. No other response may come between their fragments.
    delivery: Delivery,
    /// Responses without events, which precede the next delivery.
    outbox: VecDeque<pb::WatchResponse>,
    /// The watchers that may have something to send, which take turns.
    ready: VecDeque<i64>,
    /// The lowest revision that answers each progress request.
    progress: VecDeque<i64>,
    failure: Option<Error>,
    response_waker: Option<Waker>,
    request_waker: Option<Waker>,
}

impl Stream {
    fn new(requires_leader: bool, budget: Budget, opened_at: u64) -> Self {
        Self {
            requires_leader,
            budget,
            opened_at,
            next_id: 0,
            delivery: Delivery::default(),
            outbox: VecDeque::new(),
            ready: VecDeque::new(),
            progress: VecDeque::new(),
            failure: None,
            response_waker: None,
            request_waker: None,
        }
    }

    fn schedule(&mut self, id: i64, watcher: &mut Watcher) {
        watcher.state = State::Ready;
        self.ready.push_back(id);
        wake(&mut self.response_waker);
    }

    fn fail(&mut self, error: &Error) {
        self.failure.get_or_insert_with(|| error.clone());
        wake(&mut self.response_waker);
    }
}

impl Hub {
    pub(super) fn new(header: pb::ResponseHeader, limits: Limits) -> Self {
        Self {
            header,
            limits,
            ring: Log::default(),
            holes: Holes::default(),
            catch_up: CatchUp::default(),
            streams: BTreeMap::new(),
            next_stream: 0,
            watchers: BTreeMap::new(),
            intervals: Intervals::default(),
            held: BTreeSet::new(),
            blocked: BTreeMap::new(),
            fresh: BTreeSet::new(),
            kept: KeptEvents::default(),
            awaiting_feed: BTreeSet::new(),
            now: 0,
            ticks: 0,
            silent_ticks: 0,
            isolated_ticks: 0,
            events_sent: 0,
        }
    }

    /// Ends all streams with `error`, and forgets all events.
    pub(super) fn reset(&mut self, error: &Error) {
        let mut streams = std::mem::take(&mut self.streams);
        streams.values_mut().for_each(|stream| stream.fail(error));
        let Self { next_stream, ticks, events_sent, .. } = *self;
        *self = Self {
            streams,
            next_stream,
            ticks,
            events_sent,
            ..Self::new(self.header, self.limits)
        };
    }

    pub(super) fn open(&mut self, requires_leader: bool, budget: Budget) -> Result<StreamId> {
        if requires_leader && self.is_stalled() {
            return Err(Error::NoLeader);
        }
        if self.streams.len() >= self.limits.streams {
            return Err(Error::TooManyRequests);
        }
        self.next_stream += 1;
        self.streams.insert(self.next_stream, Stream::new(requires_leader, budget, self.ticks));
        Ok(self.next_stream)
    }

    pub(super) fn close(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
        self.awaiting_feed.remove(&stream);
        while let Some((&id, _)) = self.watchers.range(ids_of(stream)).next() {
            self.remove(id);
        }
    }

    pub(super) fn fail(&mut self, stream: StreamId, error: &Error) {
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.fail(error);
        }
    }

    /// Is ready once the responses to the stream's earlier commands have been taken.
    pub(super) fn poll_room(&mut self, stream: StreamId, waker: &Waker) -> Poll<()> {
        match self.streams.get_mut(&stream) {
            Some(stream) if !stream.outbox.is_empty() => {
                stream.request_waker = Some(waker.clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    pub(super) fn apply(&mut self, stream_id: StreamId, command: Command) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        wake(&mut stream.response_waker);
        match command {
            Command::Create { id, watcher, compacted } => {
                let now = watcher.created;
                self.now = self.now.max(now);
                if let Err(reason) = self.create((stream_id, id), watcher, compacted) {
                    self.apply(stream_id, Command::Refuse { reason, now });
                }
            }
            Command::Refuse { reason, now } => stream.outbox.push_back(pb::WatchResponse {
                created: true,
                canceled: true,
                cancel_reason: reason,
                ..response(self.header, NO_WATCHER, now)
            }),
            Command::Cancel { id } if self.watchers.contains_key(&(stream_id, id)) => {
                let response = response(self.header, id, self.now);
                stream.outbox.push_back(pb::WatchResponse { canceled: true, ..response });
                stream.ready.retain(|ready| *ready != id);
                self.remove((stream_id, id));
            }
            Command::Cancel { .. } => {}
            Command::Progress { now } => {
                self.now = self.now.max(now);
                // etcd ignores the request without watchers, or if one starts in the future.
                if latest_start(&self.watchers, stream_id).is_some_and(|start| start <= now + 1) {
                    stream.progress.truncate(MAX_PROGRESS_REQUESTS - 1);
                    stream.progress.push_back(now);
                }
            }
        }
    }

    fn create(
        &mut self,
        (stream_id, mut id): WatcherId,
        mut watcher: Watcher,
        compacted: i64,
    ) -> Result<(), String> {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return Ok(()) };
        let reservation = stream.budget.reservation();
        let weight = watcher.weight();
        if watcher.reservation.insert(reservation).grow(weight).is_err() {
            return Err(Error::TooManyRequests.to_string());
        }
        if id == 0 {
            while self.watchers.contains_key(&(stream_id, stream.next_id)) {
                stream.next_id += 1;
            }
            id = stream.next_id;
            stream.next_id += 1;
        } else if self.watchers.contains_key(&(stream_id, id)) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        }
        let created = response(self.header, id, watcher.created);
        stream.outbox.push_back(pb::WatchResponse { created: true, ..created });
        watcher.last = self.ring.resolved;
        let events = std::mem::take(&mut watcher.found);
        if watcher.start < compacted {
            watcher.state = State::Compacted;
            stream.outbox.push_back(compaction(self.header, id, compacted));
        } else if let Some(revision) =
            events.last().and_then(|it| Some(it.kv.as_ref()?.mod_revision))
        {
            stream
                .outbox
                .push_back(pb::WatchResponse { events, ..response(self.header, id, revision) });
        }
        if watcher.start < watcher.next && watcher.start == watcher.created {
            self.fresh.insert((stream_id, id));
        }
        self.intervals.insert(&watcher.range, (stream_id, id));
        self.watchers.insert((stream_id, id), Box::new(watcher));
        self.place((stream_id, id));
        Ok(())
    }

    /// Lets an idle watcher wait for what it needs next.
    fn place(&mut self, id: WatcherId) {
        let Some(stream) = self.streams.get_mut(&id.0) else { return };
        let Some(watcher) = self.watchers.get_mut(&id).filter(|it| it.state == State::Idle) else {
            return;
        };
        if self.holes.blocks(&watcher.range) {
            if !watcher.has_backlog() {
                watcher.next = watcher.next.max(self.ring.resolved + 1);
            }
            watcher.state = State::Blocked;
            self.blocked.insert(id, self.ticks);
        } else if watcher.next <= watcher.created && self.ring.resolved < watcher.created {
            watcher.state = State::Held;
            self.held.insert((watcher.created, id));
        } else if watcher.has_backlog() {
            stream.schedule(id.1, watcher);
        }
    }

    /// Sets the ranges that the feed skips from now on. Their watchers wait, and later catch up.
    pub(super) fn set_holes(&mut self, open: Vec<KeyRange>) {
        self.holes.set(open, self.ring.first, self.ring.resolved);
        let mut changed = Vec::new();
        for (id, watcher) in &mut self.watchers {
            let was_blocked = watcher.state == State::Blocked;
            if watcher.state == State::Compacted || was_blocked == self.holes.blocks(&watcher.range)
            {
                continue;
            }
            if was_blocked {
                watcher.last = self.ring.resolved;
            }
            watcher.state = State::Idle;
            self.blocked.remove(id);
            self.held.remove(&(watcher.created, *id));
            self.catch_up.remove(*id);
            changed.push(*id);
        }
        for (id, stream) in &mut self.streams {
            stream.ready.retain(|ready| changed.binary_search(&(*id, *ready)).is_err());
            wake(&mut stream.response_waker);
        }
        changed.into_iter().for_each(|id| self.place(id));
    }

    /// Returns the distinct watchers that have been quiet since `before`.
    pub(super) fn quiet_watchers(&self, before: i64) -> Vec<QuietWatcher> {
        let quiet = self
            .watchers
            .values()
            .filter_map(|it| Some(((it.known_from(before)?, it.identity()), it)));
        let described =
            BTreeMap::from_iter(quiet).into_iter().map(|((from, identity), watcher)| {
                let events = watcher.preceding.as_deref().unwrap_or_default().to_vec();
                QuietWatcher { identity, from, through: self.ring.resolved, events }
            });
        described.collect()
    }

    fn remove(&mut self, id: WatcherId) {
        let Some(watcher) = self.watchers.remove(&id) else { return };
        self.held.remove(&(watcher.created, id));
        self.blocked.remove(&id);
        self.fresh.remove(&id);
        self.intervals.remove(&watcher.range, id);
        self.catch_up.remove(id);
    }

    /// Adds the feed's next revision. An empty batch reports progress.
    pub(super) fn publish(&mut self, batch: Batch) {
        (self.silent_ticks, self.isolated_ticks) = (0, 0);
        if batch.revision <= self.ring.resolved {
            return;
        }
        let mut notify = |(stream, id): WatcherId, watcher: &mut Watcher| {
            // The ring may lack earlier events of a blocked watcher.
            if watcher.state == State::Blocked {
                return;
            }
            watcher.on_event(batch.revision);
            if watcher.state == State::Idle
                && watcher.has_backlog()
                && let Some(stream) = self.streams.get_mut(&stream)
            {
                stream.schedule(id, watcher);
            }
        };
        // For a large revision, one search per watcher costs less than one per event.
        let mut budget = self.watchers.len();
        'events: for event in &batch.events {
            for id in self.intervals.candidates(key_of(event)) {
                if budget == 0 {
                    break 'events;
                }
                budget -= 1;
                if let Some(watcher) = self.watchers.get_mut(&id).filter(|it| it.wants(event)) {
                    notify(id, watcher);
                }
            }
        }
        if (budget == 0 && batch.events.len() > 1) || batch.dropped.is_some() {
            let affected = self.watchers.iter_mut().filter(|(_, it)| it.is_affected_by(&batch));
            affected.for_each(|(id, watcher)| notify(*id, watcher));
        }
        self.now = self.now.max(batch.revision);
        self.ring.push(batch);
        self.ring.trim(self.limits.ring_bytes);
        while self.held.first().is_some_and(|(created, _)| *created <= self.ring.resolved)
            && let Some((_, id)) = self.held.pop_first()
            && let Some((stream, watcher)) =
                self.streams.get_mut(&id.0).zip(self.watchers.get_mut(&id))
        {
            stream.schedule(id.1, watcher);
        }
        while let Some(id) = self.awaiting_feed.pop_first() {
            self.streams.entry(id).and_modify(|stream| wake(&mut stream.response_waker));
        }
    }

    /// Returns the error that has ended the stream, or else arranges a wake-up for it.
    pub(super) fn check(&mut self, id: StreamId, waker: &Waker) -> Result<()> {
        let stream = self.streams.get_mut(&id).ok_or(Error::Stopped)?;
        stream.response_waker = Some(waker.clone());
        stream.failure.clone().map_or(Ok(()), Err)
    }

    /// Returns the stream's next step.
    pub(super) fn poll(&mut self, id: StreamId, waker: &Waker) -> Poll<Result<Next>> {
        loop {
            let stream = self.streams.get_mut(&id).ok_or(Error::Stopped)?;
            if let Some(error) = &stream.failure {
                return Poll::Ready(Err(error.clone()));
            }
            if let Some(response) = stream.delivery.next().or_else(|| stream.outbox.pop_front()) {
                wake(&mut stream.request_waker);
                self.events_sent += response.events.len() as u64;
                return Poll::Ready(Ok(Next::Send(response)));
            }
            if let Some(watcher) = stream.ready.pop_front() {
                if let Some(reread) = self.serve((id, watcher)) {
                    return Poll::Ready(Ok(Next::Reread(Box::new(reread))));
                }
                continue;
            }
            // Unless a watcher is behind, the stream has received exactly the resolved revisions.
            if let Some(&wanted) = stream.progress.front()
                && !self.catch_up.has_any(ids_of(id))
                && self.blocked.range(ids_of(id)).next().is_none()
            {
                let resolved = self.ring.resolved;
                if wanted <= resolved {
                    match latest_start(&self.watchers, id) {
                        Some(start) if start <= resolved => {
                            stream.progress.pop_front();
                            let progress = response(self.header, NO_WATCHER, resolved);
                            return Poll::Ready(Ok(Next::Send(progress)));
                        }
                        Some(start) if start <= self.now + 1 => {}
                        _ => stream.progress.clear(),
                    }
                }
                self.awaiting_feed.insert(id);
            }
            stream.response_waker = Some(waker.clone());
            return Poll::Pending;
        }
    }

    /// Gives a ready watcher its turn, in which it sends at most one response.
    fn serve(&mut self, (stream_id, id): WatcherId) -> Option<Reread> {
        let stream = self.streams.get_mut(&stream_id)?;
        let watcher = self.watchers.get_mut(&(stream_id, id))?;
        watcher.state = State::Idle;
        if watcher.has_backlog() {
            let is_whole =
                watcher.next >= self.ring.first && !self.holes.hides(&watcher.range, watcher.next);
            let ring = is_whole.then_some(&self.ring);
            let Some(log) = ring.or_else(|| self.catch_up.window_for(watcher)) else {
                watcher.state = State::Behind;
                self.catch_up.add((stream_id, id), watcher);
                return None;
            };
            match watcher.read(log) {
                Ok((revision, events)) => {
                    stream.delivery = watcher.deliver(
                        response(self.header, id, revision),
                        events,
                        self.limits.request.message_bytes(),
                    );
                }
                Err(revision) => {
                    stream.schedule(id, watcher);
                    let (range, options) = (watcher.range.clone(), watcher.options);
                    let response = response(self.header, id, revision);
                    return Some(Reread { revision, range, options, response });
                }
            }
        }
        if watcher.has_backlog() {
            stream.schedule(id, watcher);
        } else if watcher.take_progress(self.ring.resolved) {
            stream.outbox.push_back(response(self.header, id, self.ring.resolved));
        }
        None
    }

    /// Advances a watcher past a revision, of which its stream is about to send this many events.
    pub(super) fn on_reread(&mut self, id: WatcherId, revision: i64, events: usize) {
        self.events_sent += events as u64;
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.next = revision + 1;
            if events > 0 {
                watcher.on_sent(revision);
            }
        }
    }

    /// Advances time by one tick.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        self.silent_ticks += 1;
        self.isolated_ticks += 1;
        self.kept.trim();
        self.fresh.retain(|id| {
            let Some(watcher) = self.watchers.get_mut(id) else { return false };
            let is_resolved = watcher.created <= self.ring.resolved;
            if is_resolved
                && watcher.created >= self.ring.first
                && !self.holes.hides(&watcher.range, watcher.created)
            {
                watcher.find_preceding(&self.ring, &mut self.kept);
            }
            !is_resolved
        });
        let is_feed_stalled = self.is_stalled();
        for (&id, stream) in &mut self.streams {
            // Ending a stream would also end those of its watchers that work.
            let is_stalled =
                |id| self.blocked.get(id).is_some_and(|since| self.ticks >= since + STALL_TICKS);
            let is_useless = || {
                self.blocked.range(ids_of(id)).next().is_some()
                    && self.watchers.range(ids_of(id)).all(|(id, _)| is_stalled(id))
            };
            if stream.requires_leader && (is_feed_stalled || is_useless()) {
                stream.fail(&Error::NoLeader);
            }
            if (self.ticks - stream.opened_at).is_multiple_of(PROGRESS_TICKS) {
                for (&(_, id), watcher) in self.watchers.range_mut(ids_of(id)) {
                    if watcher.end_period() && watcher.state == State::Idle {
                        stream.schedule(id, watcher);
                    }
                }
            }
        }
    }

    /// Records that a region has responded, although the feed may be stalled.
    pub(super) fn on_contact(&mut self) {
        self.isolated_ticks = 0;
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.isolated_ticks >= CUT_OFF_TICKS
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_cut_off() || self.silent_ticks >= FEED_STALL_TICKS
    }

    /// Starts a sweep in the free `slot`, once a watcher needs one.
    pub(super) fn poll_sweep(&mut self, slot: usize, waker: &Waker) -> Poll<Sweep> {
        self.catch_up.poll_sweep(slot, &self.watchers, self.holes.open(), waker)
    }

    /// Lets watchers read the next window of a sweep.
    pub(super) fn offer(&mut self, slot: usize, window: Log) {
        for id in self.catch_up.offer(slot, window, &self.watchers) {
            if let Some((stream, watcher)) =
                self.streams.get_mut(&id.0).zip(self.watchers.get_mut(id))
            {
                watcher.windows += 1;
                stream.schedule(id.1, watcher);
            }
        }
    }

    /// Returns true if a watcher has yet to finish the window in `slot`.
    pub(super) fn has_readers(&mut self, slot: usize) -> bool {
        self.catch_up.has_readers(slot, &self.watchers)
    }

    /// Returns the revision from which the ring has all events in `range`, apart from those of the
    /// regions that are unavailable now.
    pub(super) fn complete_from(&self, range: &KeyRange) -> i64 {
        let after_outages = self.holes.last_skipped(range).map_or(0, |last| last + 1);
        self.ring.first.max(after_outages)
    }

    /// Cancels the watchers of a sweep that need a revision up to `lost`, and tells each to start
    /// again at `restart` or where the ring can serve it, whichever comes first.
    pub(super) fn compact(&mut self, slot: usize, lost: i64, restart: i64) {
        for id in self.catch_up.followers(slot).collect::<Vec<_>>() {
            if let Some(watcher) = self.watchers.get(&id).filter(|it| it.next <= lost) {
                let restart = restart.min(self.complete_from(&watcher.range));
                self.cancel_as_compacted(id, restart);
            }
        }
    }

    /// Cancels a watcher whose next events GC has removed, and tells it to start again at `restart`.
    pub(super) fn cancel_as_compacted(&mut self, id: WatcherId, restart: i64) {
        let Some(stream) = self.streams.get_mut(&id.0) else { return };
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        if std::mem::replace(&mut watcher.state, State::Compacted) == State::Ready {
            stream.ready.retain(|ready| *ready != id.1);
        }
        self.held.remove(&(watcher.created, id));
        self.blocked.remove(&id);
        self.catch_up.remove(id);
        stream.outbox.push_back(compaction(self.header, id.1, restart));
        wake(&mut stream.response_waker);
    }

    pub(super) fn stats(&self) -> WatchStats {
        WatchStats {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            catching_up: self.catch_up.waiting(),
            buffered_bytes: self.ring.bytes,
            events_sent: self.events_sent,
            resolved: self.ring.resolved,
        }
    }
}

fn ids_of(stream: StreamId) -> RangeInclusive<WatcherId> {
    (stream, i64::MIN)..=(stream, i64::MAX)
}

/// Returns the highest start or creation revision of a stream's running watchers.
fn latest_start(watchers: &Watchers, stream: StreamId) -> Option<i64> {
    let running = watchers.range(ids_of(stream)).filter(|(_, it)| it.state != State::Compacted);
    running.map(|(_, watcher)| watcher.start.max(watcher.created)).max()
}

fn response(header: pb::ResponseHeader, watch_id: i64, revision: i64) -> pb::WatchResponse {
    let header = Some(pb::ResponseHeader { revision, ..header });
    pb::WatchResponse { header, watch_id, ..Default::default() }
}

fn compaction(header: pb::ResponseHeader, id: i64, compact_revision: i64) -> pb::WatchResponse {
    pb::WatchResponse { canceled: true, compact_revision, ..response(header, id, 0) }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
