//! Merges the pages of several stores into one ordered feed, as a state machine without IO.
//!
//! Each store's pages are complete up to a position (a commit timestamp and a key). Changes below
//! the lowest of these positions are delivered, and the others stay buffered. If a route changes,
//! the buffers are dropped and all stores are read again from the delivered position, so splits,
//! merges and elections need no further handling.

use std::collections::{BTreeMap, VecDeque};

use prost::Message as _;
use quorate_proto::limits::{MAX_FEED_LOCKS, MAX_FEED_PAGE_BYTES};
use quorate_proto::wire::change_feed::page::Entry;
use quorate_proto::wire::change_feed::{
    Change, Page, Position, ReadRequest, WaitRequest, read_request,
};
use quorate_proto::{KeyRange, Peer, Region, StoreId, Tso};

use super::{Commit, FeedEvent, FeedOptions, KeyChange};
use crate::placement::Timestamp;

/// The state of one feed. Public only for the stores' tests: this is not a stable API.
#[derive(Debug)]
pub struct FeedMerger {
    /// The fields that all requests share.
    template: ReadRequest,
    buffer_bytes: usize,
    sources: BTreeMap<StoreId, Source>,
    /// All changes below this position are in `commit` or have been returned as events.
    delivered: Position,
    /// The commit that is being assembled, and its size in bytes.
    commit: Option<(Commit, usize)>,
    /// The upper timestamp bound of the last round (one read from every store).
    to_ts: Tso,
    /// The transactions whose `min_commit_ts` the feed has raised (pushed) to read past their
    /// locks: the new value, by start timestamp.
    pushed_txns: BTreeMap<Tso, Tso>,
}

/// The regions that one store leads, and their buffered changes.
#[derive(Debug, Default)]
struct Source {
    regions: Vec<read_request::Region>,
    buffer: VecDeque<Entry>,
    bytes: usize,
    /// The position at which the next page starts.
    next: Position,
    has_more: bool,
}

/// When to start the next round of reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextRound {
    /// At once, because a store has a backlog.
    Now,
    /// After a pause, because the feed waits for a lock or a leader.
    Soon,
    /// Once a store has changes, because the feed has caught up.
    OnChange,
}

impl FeedMerger {
    /// Creates a feed of the commits after `after`. `feed_id` must be random.
    pub fn new(
        (cluster_id, feed_id): (u64, u64),
        range: KeyRange,
        after: Tso,
        options: FeedOptions,
    ) -> Self {
        Self {
            template: ReadRequest {
                cluster_id,
                feed_id,
                start_key: range.start,
                end_key: range.end,
                previous_values: options.previous_values,
                ..ReadRequest::default()
            },
            buffer_bytes: options.buffer_bytes,
            sources: BTreeMap::new(),
            delivered: Position { commit_ts: after.next().0, ..Position::default() },
            commit: None,
            to_ts: after,
            pushed_txns: BTreeMap::new(),
        }
    }

    /// Sets the regions that cover the range, with their leaders. Responses to earlier requests
    /// must then be discarded. Returns true if the routes have changed.
    pub fn set_routes<'a>(&mut self, routes: impl IntoIterator<Item = (&'a Region, Peer)>) -> bool {
        let old = std::mem::take(&mut self.sources);
        for (region, leader) in routes {
            let empty = || Source { next: self.delivered.clone(), ..Source::default() };
            let (id, version, peer_id) = (region.id.0, region.epoch.version, leader.id.0);
            let source = self.sources.entry(leader.store).or_insert_with(empty);
            source.regions.push(read_request::Region { id, version, peer_id });
        }
        old.values().map(|it| &it.regions).ne(self.sources.values().map(|it| &it.regions))
    }

    /// Sets the sorted, disjoint ranges whose locks and commits the stores should ignore.
    pub fn set_skipped(&mut self, ranges: impl IntoIterator<Item = KeyRange>) {
        let ranges = ranges.into_iter().take(MAX_FEED_LOCKS);
        self.template.skipped =
            ranges.map(|KeyRange { start, end }| read_request::Range { start, end }).collect();
    }

    /// Starts a round of reads at a fresh timestamp. Returns a request for each store. If its
    /// buffer is full, the request asks for no changes and only keeps the store's index of this
    /// feed's unread commits from expiring.
    pub fn start_round(&mut self, to_ts: Tso, wants_locks: bool) -> Vec<ReadRequest> {
        self.to_ts = to_ts;
        self.pushed_txns.retain(|_, min_commit_ts| min_commit_ts.0 >= self.delivered.commit_ts);
        let pushed = self.pushed_txns.iter().map(|(&Tso(start_ts), &Tso(min_commit_ts))| {
            read_request::PushedTxn { start_ts, min_commit_ts }
        });
        let request = |(store, source): (&StoreId, &Source)| ReadRequest {
            store_id: store.0,
            regions: source.regions.clone(),
            from: Some(source.next.clone()),
            delivered: Some(self.delivered.clone()),
            to_ts: to_ts.0,
            limit_bytes: if self.has_room(source) { self.page_bytes() as u64 } else { 0 },
            wants_locks,
            pushed: pushed.clone().collect(),
            ..self.template.clone()
        };
        self.sources.iter().map(request).collect()
    }

    /// Ends the feed. Returns a read of no regions for each store, which empties its index.
    pub fn close(mut self) -> Vec<ReadRequest> {
        self.closing_reads()
    }

    /// Like [`Self::close`], for an owner that is being dropped.
    pub(super) fn closing_reads(&mut self) -> Vec<ReadRequest> {
        let requests = self.start_round(self.to_ts, false).into_iter();
        requests.map(|it| ReadRequest { regions: Vec::new(), limit_bytes: 0, ..it }).collect()
    }

    /// Returns the page size: a quarter of each store's share of `buffer_bytes`. A store's buffer
    /// holds up to two pages, and about two more are queued as events for the consumer.
    fn page_bytes(&self) -> usize {
        (self.buffer_bytes / 4 / self.sources.len().max(1)).clamp(1, MAX_FEED_PAGE_BYTES)
    }

    fn has_room(&self, source: &Source) -> bool {
        source.bytes < self.page_bytes()
    }

    /// Accepts a store's response to its request in the current round.
    pub fn add_page(&mut self, store: StoreId, page: Page) {
        let (Some(source), Some(next)) = (self.sources.get_mut(&store), page.next) else { return };
        source.bytes += page.entries.iter().map(size).sum::<usize>();
        source.buffer.extend(page.entries);
        (source.next, source.has_more) = (next, page.has_more);
    }

    /// Records that the transaction that started at `start_ts` can only commit above `past`.
    pub fn on_pushed(&mut self, start_ts: Tso, past: Tso) {
        self.pushed_txns.insert(start_ts, past.next());
        // Forget the oldest push. If a store still needs it, the store reports that lock again.
        if self.pushed_txns.len() > MAX_FEED_LOCKS
            && let Some((&oldest, _)) = self.pushed_txns.iter().min_by_key(|(_, at)| **at)
        {
            self.pushed_txns.remove(&oldest);
        }
    }

    /// Removes and returns the events below the position that every store has reached.
    pub fn take_events(&mut self) -> Vec<FeedEvent> {
        let Some(end) = self.sources.values().map(|source| &source.next).min().cloned() else {
            return Vec::new();
        };
        let mut entries = Vec::new();
        for Source { buffer, bytes, .. } in self.sources.values_mut() {
            let ready = buffer.partition_point(|it| position(it) < (end.commit_ts, &end.key));
            entries.extend(buffer.drain(..ready).inspect(|entry| *bytes -= size(entry)));
        }
        entries.sort_by(|one, other| position(one).cmp(&position(other)));
        let mut events = Vec::new();
        for entry in entries {
            self.finish_commit_below(entry.commit_ts, &mut events);
            self.extend_commit(entry, &mut events);
        }
        self.finish_commit_below(end.commit_ts, &mut events);
        // A resolved timestamp must not come between the parts of a commit.
        if end.commit_ts > self.delivered.commit_ts && self.commit.is_none() {
            events.push(FeedEvent::Resolved(Timestamp::from_u64(end.commit_ts - 1)));
        }
        self.delivered = end;
        events
    }

    fn finish_commit_below(&mut self, commit_ts: u64, events: &mut Vec<FeedEvent>) {
        let finished = self.commit.take_if(|(commit, _)| commit.commit_ts.as_u64() < commit_ts);
        events.extend(finished.map(|(commit, _)| FeedEvent::Commit(commit)));
    }

    fn extend_commit(&mut self, entry: Entry, events: &mut Vec<FeedEvent>) {
        let added = size(&entry);
        if let Some((part, _)) = self.commit.take_if(|(_, it)| *it + added > self.buffer_bytes) {
            events.push(FeedEvent::Commit(Commit { is_partial: true, ..part }));
        }
        let (commit, bytes) = self.commit.get_or_insert_with(|| {
            let commit_ts = Timestamp::from_u64(entry.commit_ts);
            (Commit { commit_ts, changes: Vec::with_capacity(1), is_partial: false }, 0)
        });
        let Change { key, value, previous, start_ts } = entry.change.unwrap_or_default();
        let start_ts = Timestamp::from_u64(start_ts);
        let previous_commit_ts =
            (entry.previous_commit_ts > 0).then_some(Timestamp::from_u64(entry.previous_commit_ts));
        commit.changes.push(KeyChange { key, value, previous, previous_commit_ts, start_ts });
        *bytes += added;
    }

    /// Returns the timestamp up to which all commits have been returned as events.
    pub fn resolved_ts(&self) -> Tso {
        Tso(self.delivered.commit_ts).prev()
    }

    /// Returns when to start the next round. Call it after [`Self::take_events`].
    pub fn next_round(&self) -> NextRound {
        if self.sources.values().any(|source| source.has_more && self.has_room(source)) {
            NextRound::Now
        } else if self.resolved_ts() < self.to_ts {
            NextRound::Soon
        } else {
            NextRound::OnChange
        }
    }

    /// Returns the long poll with which to wait for changes on each store.
    pub(super) fn long_polls(&self) -> impl Iterator<Item = (StoreId, WaitRequest)> {
        let feed_id = self.template.feed_id;
        let request = move |it: &Source| WaitRequest { feed_id, from: Some(it.next.clone()) };
        self.sources.iter().map(move |(store, source)| (*store, request(source)))
    }
}

fn position(entry: &Entry) -> (u64, &[u8]) {
    (entry.commit_ts, entry.change.as_ref().map_or(&[], |change| &change.key))
}

fn size(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.encoded_len()
}
