//! Serves the long polls of watchers on one region's watch log of raw key changes. A *revision* is
//! a change's sequence number in the watch log.
//!
//! Polls are served together in rounds: the watch log is read once for all watchers at a similar
//! position, and each finds its keys by binary search. There are no per-watcher queues. A slow
//! watcher costs at most one pending request, and catches up from the changes stored in
//! `Cf::Journal` when it polls again.
//!
//! The watch log contains only committed changes, so no lease is needed. Still, only leaders serve
//! it, because a partitioned replica would keep its watchers waiting. A *timed* poll asks for each
//! change's time and expiry. Its response also reports whether the watcher has caught up. That does
//! need the lease, because a deposed leader may lack the latest changes.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::limits::PAIR_OVERHEAD;
use quorate_proto::wire::command::FeedRecord;
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::wire::raw::change::Kind;
use quorate_proto::wire::raw::{Change, ChangeTime, Cursor, WatchResponse, WatchTimes};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, RegionId};

use super::{ReadError, ReadPath};
use crate::core::execution::result::RequestResult;
use crate::core::state::journal::watch_log;

/// How long a poll waits for changes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Approximate size of one read from the watch log.
const PAGE_BYTES: usize = 2 << 20;
/// The pause after a round, in microseconds: a base, an amount per waiting poll and an amount per
/// completed poll. These far exceed the CPU time that a round takes, so that with many watchers,
/// changes are delivered later in larger batches and writers are not starved of CPU.
const PAUSES_US: (u64, u64, u64) = (2_000, 50, 200);

/// One request for changes.
#[derive(Debug)]
pub struct WatchPoll {
    pub(in crate::core) context: Context,
    cursor: Cursor,
    limit_bytes: usize,
    is_timed: bool,
    /// The times of the changes in the response to a timed poll.
    times: Vec<ChangeTime>,
    /// The watch log's last revision, read under the lease after the poll arrived.
    confirmed_revision: Option<u64>,
}

/// The waiting polls of one region, each with its response token and deadline.
#[derive(Debug)]
pub struct WatchPolls<T>(Vec<(Box<WatchPoll>, T, Instant)>);

/// The schedule of the next round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchRound {
    /// Minimum delay before the next round.
    pub pause: Duration,
    /// Run the round once the watch log reaches this revision or a new poll arrives.
    pub revision: u64,
    /// Run the round by this time at the latest. `None` if no poll is waiting.
    pub deadline: Option<Instant>,
}

/// A page of changes starting at a cursor.
struct FeedPage {
    from: Cursor,
    record: FeedRecord,
    /// Indexes of the single-key changes, sorted by key.
    by_key: Vec<usize>,
    /// Indexes of the range deletions.
    range_deletions: Vec<usize>,
}

impl<T> Default for WatchPolls<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> WatchPolls<T> {
    /// Adds a poll.
    pub fn push(&mut self, poll: Box<WatchPoll>, token: T, now: Instant) {
        self.0.push((poll, token, now + LONG_POLL_TIMEOUT));
    }

    /// Responds to the polls that have changes or have timed out. May block on the disk. `now`
    /// must be read after the polls arrived.
    pub fn run_round(
        &mut self,
        reads: &ReadPath,
        now: Instant,
        mut respond: impl FnMut(T, RequestResult),
    ) -> WatchRound {
        let mut all = std::mem::take(&mut self.0);
        all.sort_by(|(one, ..), (other, ..)| one.position().cmp(&other.position()));
        let (mut page, mut pause_us) = (None, PAUSES_US.0);
        for (mut poll, token, deadline) in all {
            let response = match poll.advance(reads, now, &mut page).transpose() {
                Some(update) => update,
                None if now >= deadline => {
                    Ok(WatchResponse { next: vec![poll.cursor.clone()], ..Default::default() })
                }
                None => {
                    pause_us += PAUSES_US.1;
                    self.0.push((poll, token, deadline));
                    continue;
                }
            };
            pause_us += PAUSES_US.2;
            respond(
                token,
                response
                    .map(|it| ResponseCmd::Watch(Box::new(poll.finish(it))).into())
                    .map_err(Into::into),
            );
        }
        // Keep the pause short if a watcher is a full page behind, so that it can catch up.
        let is_behind =
            page.is_some_and(|page| prost::Message::encoded_len(&page.record) >= PAGE_BYTES);
        WatchRound {
            pause: Duration::from_micros(if is_behind { PAUSES_US.0 } else { pause_us })
                .min(LONG_POLL_TIMEOUT / 4),
            revision: self
                .0
                .iter()
                .map(|(poll, ..)| poll.cursor.revision)
                .min()
                .unwrap_or(u64::MAX),
            deadline: self.0.iter().map(|(.., deadline)| *deadline).min(),
        }
    }
}

impl WatchPoll {
    pub(in crate::core) fn new(
        context: Context,
        cursor: Cursor,
        limit_bytes: u64,
        is_timed: bool,
    ) -> Self {
        let limit_bytes = limit_bytes.min(2 * PAGE_BYTES as u64) as usize;
        Self { context, cursor, limit_bytes, is_timed, times: Vec::new(), confirmed_revision: None }
    }

    /// Returns the polled region.
    pub fn region(&self) -> RegionId {
        RegionId(self.context.region_id)
    }

    fn position(&self) -> (&[u8], u64) {
        (&self.cursor.feed_start, self.cursor.revision)
    }

    /// Advances the cursor, reusing the page `last` if possible. Returns a response if one is
    /// ready.
    fn advance(
        &mut self,
        reads: &ReadPath,
        now: Instant,
        last: &mut Option<FeedPage>,
    ) -> Result<Option<WatchResponse>, ReadError> {
        let admitted = reads.directory.admit(&self.context)?;
        admitted.check_leader()?;
        admitted.check_key(&self.cursor.feed_start)?;
        admitted.local.raw().record_poll();
        admitted.local.view().mark_changed();
        let KeyRange { start, end } = &admitted.region.range;
        if self.is_timed
            && (start, end) == (&self.cursor.feed_start, &self.cursor.feed_end)
            && admitted.local.view().holds_lease(now)
        {
            self.confirmed_revision.get_or_insert(admitted.local.raw().revision());
        }
        if self.cursor.revision > admitted.local.raw().revision() {
            return Ok(None);
        }
        let page = match last.take().filter(|page| page.has(&self.cursor)) {
            Some(page) => page,
            None => {
                let record = watch_log::read(reads.engine.as_ref(), &self.cursor, PAGE_BYTES)?;
                FeedPage::new(self.cursor.clone(), record)
            }
        };
        // If the region has changed, missing records may have moved to another region, so they do
        // not prove that changes were lost.
        if !admitted.is_unchanged() {
            return Err(reads.region_changed_error(&admitted).into());
        }
        Ok(self.take(last.insert(page)))
    }

    /// Appends the times to the response if the poll is timed.
    fn finish(self, mut response: WatchResponse) -> WatchResponse {
        if self.is_timed {
            let is_current = self
                .confirmed_revision
                .is_some_and(|last| response.next.iter().all(|next| next.revision > last));
            response.times = Some(WatchTimes { times: self.times, is_current });
        }
        response
    }

    /// Moves the cursor through `page`. Returns a response if the page has changes to the watched
    /// keys, or if the watcher must resubscribe or continue in other regions.
    fn take(&mut self, page: &FeedPage) -> Option<WatchResponse> {
        let keys = KeyRange::new(self.cursor.start.clone(), self.cursor.end.clone());
        let (mut update, mut bytes) = (WatchResponse::default(), 0);
        let revision = self.cursor.revision;
        let (timed_from, has_lost) = match &page.record.thinned {
            Some(span) => (span.timed_from, watch_log::has_lost(span, &keys, revision)),
            None => (if page.record.times.is_empty() { page.end() } else { 0 }, false),
        };
        // A timed watch treats changes recorded without times as missed, because they lack TTLs.
        if has_lost || (self.is_timed && revision < timed_from) || !page.has(&self.cursor) {
            update.next.push(watch_log::unsubscribed_cursor(keys.start, keys.end));
            return Some(update);
        }
        for (at, change) in page.changes(&keys, revision) {
            bytes += change.key.len() + change.value.len() + PAIR_OVERHEAD;
            self.cursor.revision = change.revision + 1;
            if self.is_timed {
                self.times.push(page.record.times[at]);
            }
            update.changes.push(change);
            if bytes >= self.limit_bytes {
                update.next.push(self.cursor.clone());
                return Some(update);
            }
        }
        self.cursor.revision = page.end();
        for successor in &page.record.successors {
            let region = KeyRange::new(successor.feed_start.clone(), successor.feed_end.clone());
            let part = keys.intersection(&region);
            update.next.extend(part.map(|KeyRange { start, end }| Cursor {
                start,
                end,
                ..successor.clone()
            }));
        }
        if page.record.successors.is_empty() {
            if update.changes.is_empty() {
                return None;
            }
            update.next.push(self.cursor.clone());
        }
        Some(update)
    }
}

impl FeedPage {
    fn new(from: Cursor, record: FeedRecord) -> Self {
        let changes = &record.changes;
        let (ranges, mut by_key): (Vec<_>, Vec<_>) =
            (0..changes.len()).partition(|at| changes[*at].kind() == Kind::DeleteRange);
        by_key.sort_unstable_by_key(|at| &changes[*at].key);
        Self { from, record, by_key, range_deletions: ranges }
    }

    /// Returns the first revision that the page does not cover.
    fn end(&self) -> u64 {
        match &self.record.thinned {
            Some(span) => span.last_revision + 1,
            None => self.from.revision + self.record.changes.len() as u64,
        }
    }

    fn has(&self, cursor: &Cursor) -> bool {
        let revisions =
            self.from.revision..self.end() + u64::from(!self.record.successors.is_empty());
        cursor.feed_start == self.from.feed_start && revisions.contains(&cursor.revision)
    }

    /// Returns the changes to `keys` from `revision` on, in log order and with their indexes.
    fn changes(&self, keys: &KeyRange, revision: u64) -> impl Iterator<Item = (usize, Change)> {
        let changes = &self.record.changes;
        let first = self.by_key.partition_point(|at| changes[*at].key < keys.start);
        let inside = self.by_key[first..].iter().take_while(|at| keys.contains(&changes[**at].key));
        let mut positions: Vec<usize> = inside.chain(&self.range_deletions).copied().collect();
        positions.retain(|at| changes[*at].revision >= revision);
        positions.sort_unstable();
        positions
            .into_iter()
            .filter_map(|at| Some((at, watch_log::clip_change(&changes[at], keys)?)))
    }
}
