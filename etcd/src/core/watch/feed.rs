//! Runs the change feeds: the one that fills the ring and informs the leases, and those of sweeps.

use std::{future::poll_fn, pin::pin, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{Either, join_all, select, select_all},
};
use quorate_client::{
    Timestamp,
    change_feed::{Blocked, ChangeFeed, FeedError, FeedEvent, FeedOptions},
};
use quorate_proto::KeyRange;
use tracing::{debug, info, warn};

use super::{
    catch_up::{SWEEPS, Sweep},
    log::{Batch, Log},
    service::{RETRY_DELAY, Source, TICK, Watches},
};
use crate::core::{
    context::Context,
    epoch,
    error::Error,
    kv::Kv,
    layout::{self, StoredKey},
    lease::Leases,
    revision::Revisions,
};

/// How far in the past the ring starts, for the clients of a gateway that has just restarted.
const LOOKBACK_MS: u64 = 5_000;
/// A client that GC has overtaken restarts this far after the safe point, which keeps moving.
const SAFE_POINT_MARGIN_MS: u64 = 60_000;
/// How long a window waits for slow readers if other watchers wait too, and otherwise.
const SHORT_GRACE: Duration = Duration::from_millis(200);
const LONG_GRACE: Duration = Duration::from_secs(5);
const READER_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// After this many windows, a sweep gives up its slot if another needs it.
const WINDOWS_PER_TURN: usize = 16;
/// The pause between two sweeps of a slot. It limits the load on stores, and lets watchers gather.
const SWEEP_PAUSE: Duration = Duration::from_millis(200);
/// Ticks without progress after which the gateway looks for unavailable regions.
const PROBE_TICKS: u64 = 2;
pub(super) const FOREIGN_WRITE: &str = "the data was changed by something other than a gateway";

/// The reason why a feed has ended.
#[derive(Debug)]
pub(super) enum End {
    /// GC's safe point has passed its position.
    TooOld(Timestamp),
    /// The data has changed in a way that events cannot describe.
    Broken(String),
    /// Another feed can continue at its position.
    Interrupted(String),
}

/// The progress of the feed that fills the ring.
struct Position {
    /// When the gateway began to read this epoch.
    opened_at: Timestamp,
    /// All commits up to this timestamp have been read.
    after: Timestamp,
    has_opened: bool,
}

/// The services that the ring's feed informs, and when it was first opened.
type Listeners<'a> = (&'a Kv, &'a Leases, Timestamp);

impl From<FeedError> for End {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::TooOld { safe_point } => Self::TooOld(safe_point),
            FeedError::HistoryGap { .. } => Self::Broken(
                "a restore, a recovery or a range deletion has changed the data".into(),
            ),
            FeedError::Forked => Self::Broken("the cluster has lost a part of its history".into()),
            error => Self::Interrupted(error.to_string()),
        }
    }
}

impl Watches {
    /// Delivers changes to the watchers, `kv` and `leases`. Never returns.
    pub async fn run(&self, kv: &Kv, leases: &Leases) {
        loop {
            let Ok(revisions) = self.context.revisions() else {
                self.context.io().sleep(RETRY_DELAY).await;
                continue;
            };
            let sweeps = join_all((0..SWEEPS).map(|slot| self.run_sweeps(slot, revisions)));
            let feed = self.run_feed(revisions, kv, leases);
            let (ticks, upkeep) = (self.run_ticks(revisions), self.run_upkeep(revisions));
            select_all([ticks.boxed(), feed.boxed(), sweeps.map(drop).boxed(), upkeep.boxed()])
                .await;
            self.context.set_unavailable(Blocked::default());
            // Clients resume on a new stream, and then learn if their revision is compacted.
            *self.source.lock() = None;
            self.hub.lock().reset(&self.context.revisions().err().unwrap_or(Error::Stopped));
        }
    }

    /// Ticks until the epoch ends. A paused process misses ticks, and so does not seem cut off.
    async fn run_ticks(&self, revisions: Revisions) {
        while self.context.revisions() == Ok(revisions) {
            if self.context.take_contact() {
                self.hub.lock().on_contact();
            }
            self.hub.lock().tick();
            let source = self.source.lock().clone();
            if let Some(source) = source {
                source.trigger.set_low_latency(self.stats().watchers > 0);
            }
            self.context.io().sleep(TICK).await;
        }
    }

    /// Fills the ring, for as long as that is possible without missing an event.
    async fn run_feed(&self, revisions: Revisions, kv: &Kv, leases: &Leases) {
        let io = self.context.io();
        let now = loop {
            match io.timestamp().await {
                Ok(now) => break now,
                Err(_) => io.sleep(RETRY_DELAY).await,
            }
        };
        // A new watcher may need the events of the current revision, however old that is.
        let current = self.context.revision_at(revisions, now);
        let first_ms = now
            .physical_ms
            .saturating_sub(LOOKBACK_MS)
            .min(revisions.timestamp(current - 1).physical_ms);
        let after = start_of_ms(first_ms).max(revisions.origin);
        let mut position = Position { opened_at: now, after, has_opened: false };
        let mut skipped_since = after;
        loop {
            let skipped = self.context.unavailable().all.clone();
            let outcome = {
                let reading = pin!(self.follow(revisions, &skipped, &mut position, kv, leases));
                match select(reading, pin!(self.watch_regions(&skipped, skipped_since))).await {
                    Either::Left((end, _)) => Err(end),
                    Either::Right((unavailable, _)) => unavailable,
                }
            };
            let end = match outcome {
                Ok(unavailable) => {
                    if skipped.is_empty() {
                        skipped_since = position.after;
                    }
                    self.skip(unavailable);
                    continue;
                }
                Err(end) => end,
            };
            match end {
                End::TooOld(safe_point) if !position.has_opened && position.after < now => {
                    position.after = start_of_ms(safe_point.physical_ms + 1).min(now);
                }
                End::TooOld(_) => {
                    return warn!("GC has overtaken the change feed; ending all watch streams");
                }
                End::Broken(reason) => return self.context.invalidate(revisions, &reason),
                End::Interrupted(reason) => {
                    warn!(%reason, "reopening the change feed");
                    io.sleep(TICK).await;
                }
            }
        }
    }

    /// Publishes the commits of one feed.
    async fn follow(
        &self,
        revisions: Revisions,
        skipped: &[KeyRange],
        position: &mut Position,
        kv: &Kv,
        leases: &Leases,
    ) -> End {
        let (context, limits) = (&*self.context, self.context.limits);
        let opened = self.open_feed(layout::all(), skipped, position.after, limits.feed_bytes / 8);
        let mut feed = match opened.await {
            Ok(feed) => feed,
            Err(end) => return end,
        };
        let (opened, trigger) =
            (context.revision_at(revisions, position.opened_at), feed.trigger());
        if !std::mem::replace(&mut position.has_opened, true) {
            // No revision lies between the current one and the present.
            let last = revisions.revision(position.after).min(opened);
            // The epoch's first revision has no events.
            let first = if last == revisions.base { last } else { last + 1 };
            let ring = &mut self.hub.lock().ring;
            *ring = Log::starting_at(first);
            ring.push(Batch::new(last));
        }
        *self.source.lock() = Some(Source { revisions, opened, trigger });
        leases.on_feed_start();
        kv.on_deletion_change();
        let listeners = Some((kv, leases, position.opened_at));
        loop {
            match read(context, &mut feed, revisions, limits.ring_bytes / 2, listeners).await {
                Ok(batch) => self.hub.lock().publish(batch),
                Err(end) => return end,
            }
            position.after = feed.position();
        }
    }

    /// Waits until the feed should skip other ranges than it has since `since`, and returns those.
    async fn watch_regions(&self, skipped: &[KeyRange], since: Timestamp) -> Result<Blocked, End> {
        let is_stalled = || self.hub.lock().silent_ticks >= PROBE_TICKS;
        loop {
            self.context.io().sleep(TICK / 2).await;
            if skipped.is_empty() && !is_stalled() {
                continue;
            }
            let Some(unavailable) = epoch::unavailable_ranges(&self.context).await else {
                continue;
            };
            self.hub.lock().on_contact();
            let is_within = |some: &[KeyRange], all: &[KeyRange]| {
                some.iter().all(|range| all.iter().any(|it| it.covers(range)))
            };
            if is_within(skipped, &unavailable.all) {
                if is_stalled() && unavailable.all != skipped {
                    return Ok(unavailable);
                }
                continue;
            }
            // A recovery may have brought the region back.
            let (io, check) =
                (self.context.io(), epoch::find_break(&self.context, since, &unavailable.all));
            match io.timeout_at(io.now() + LONG_GRACE, check).await {
                Some(Ok(None)) => return Ok(unavailable),
                Some(Ok(Some(reason))) => return Err(End::Broken(reason.to_owned())),
                Some(Err(_)) | None => {}
            }
        }
    }

    fn skip(&self, unavailable: Blocked) {
        match unavailable.all.len() {
            0 => info!("all regions of etcd's keys are available again"),
            ranges => {
                warn!(ranges, "some regions are unavailable; the watchers of their keys wait")
            }
        }
        self.hub.lock().set_holes(layout::client_ranges(&unavailable.all));
        self.context.set_unavailable(unavailable);
    }

    async fn run_sweeps(&self, slot: usize, revisions: Revisions) {
        loop {
            let sweep = poll_fn(|cx| self.hub.lock().poll_sweep(slot, cx.waker())).await;
            let skipped = self.context.unavailable();
            let outdated = async {
                while self.context.unavailable() == skipped {
                    self.context.io().sleep(TICK / 2).await;
                }
                Ok(())
            };
            let swept = self.sweep(slot, sweep, &skipped.all, revisions);
            match select(pin!(swept), pin!(outdated)).await.factor_first().0 {
                Ok(()) => {}
                Err(End::TooOld(safe_point)) => {
                    let later = |ms| revisions.revision(start_of_ms(safe_point.physical_ms + ms));
                    self.hub.lock().compact(slot, later(1), later(SAFE_POINT_MARGIN_MS));
                }
                Err(End::Broken(reason)) => self.context.invalidate(revisions, &reason),
                Err(End::Interrupted(reason)) => debug!(%reason, "a catch-up feed has failed"),
            }
            self.hub.lock().catch_up.end_sweep(slot);
            self.context.io().sleep(SWEEP_PAUSE).await;
        }
    }

    async fn sweep(
        &self,
        slot: usize,
        sweep: Sweep,
        skipped: &[KeyRange],
        revisions: Revisions,
    ) -> Result<(), End> {
        let (io, share) = (self.context.io(), self.context.limits.feed_bytes / SWEEPS);
        let Sweep { range, mut first } = sweep;
        let (range, after) = (with_markers(range), start_before(revisions, first));
        let mut feed = self.open_feed(range, skipped, after, share / 16).await?;
        for count in 1.. {
            let mut window = Log::starting_at(first);
            let target = self.stats().resolved.max(first);
            while window.resolved < target && window.bytes <= share / 8 {
                window.push(read(&self.context, &mut feed, revisions, share / 2, None).await?);
            }
            first = window.resolved + 1;
            self.hub.lock().offer(slot, window);
            let offered_at = io.now();
            while self.hub.lock().has_readers(slot) {
                let grace = if self.stats().catching_up > 0 { SHORT_GRACE } else { LONG_GRACE };
                if io.now() >= offered_at + grace {
                    break;
                }
                io.sleep(READER_POLL_INTERVAL).await;
            }
            let catch_up = &mut self.hub.lock().catch_up;
            if (count >= WINDOWS_PER_TURN && catch_up.is_contended()) || !catch_up.advance(slot) {
                break;
            }
        }
        Ok(())
    }

    pub(super) async fn open_feed(
        &self,
        range: KeyRange,
        skipped: &[KeyRange],
        after: Timestamp,
        bytes: usize,
    ) -> Result<ChangeFeed, End> {
        let options = FeedOptions::default().after(after).previous_values(true).buffer_bytes(bytes);
        let options = options.ignoring(layout::index_prefix());
        Ok(self.context.client.change_feed_except(range, skipped, options).await?)
    }
}

/// Reads up to the next complete revision, and passes its changes to `listeners`.
async fn read(
    context: &Context,
    feed: &mut ChangeFeed,
    revisions: Revisions,
    max_bytes: usize,
    listeners: Option<Listeners<'_>>,
) -> Result<Batch, End> {
    let foreign = || End::Broken(FOREIGN_WRITE.to_owned());
    let mut batch = Batch::new(0);
    loop {
        let commit = match feed.next().await {
            Some(Ok(FeedEvent::Commit(commit))) => commit,
            Some(Ok(FeedEvent::Resolved(at))) => {
                return Ok(Batch::new(context.revision_at(revisions, at)));
            }
            Some(Ok(_)) => continue,
            Some(Err(error)) if error.is_retryable() => {
                warn!(%error, "watches are delayed");
                continue;
            }
            Some(Err(error)) => return Err(error.into()),
            None => return Err(End::Interrupted("the change feed has ended".to_owned())),
        };
        let at = commit.commit_ts;
        batch.revision = context.revision_at(revisions, at);
        let has_revision = revisions.timestamp(batch.revision) == at;
        for change in &commit.changes {
            let value = change.value.as_deref();
            match (layout::parse(&change.key), listeners) {
                (None | Some(StoredKey::Data(_)), _) if !has_revision => return Err(foreign()),
                (Some(StoredKey::Data(key)), _) => {
                    batch.add_change(&key, change, revisions, max_bytes).map_err(|_| foreign())?;
                    if let Some((kv, ..)) = listeners {
                        kv.on_change(&change.key, value, at);
                    }
                }
                (Some(StoredKey::Grant(id) | StoredKey::Renewal(id)), Some((_, leases, now))) => {
                    leases.on_renewal(id, value, at, now);
                }
                (Some(StoredKey::Deletion(_) | StoredKey::DeletionMarker(..)), Some((kv, ..))) => {
                    kv.on_deletion_change();
                }
                (Some(StoredKey::Epoch), _) if !epoch::survives(revisions, value, at) => {
                    return Err(End::Broken("the epoch has ended".into()));
                }
                _ => {}
            }
        }
        if !commit.is_partial {
            return Ok(batch);
        }
    }
}

/// Returns the stored range that has these client keys and their order markers.
pub(super) fn with_markers(mut range: KeyRange) -> KeyRange {
    // The order marker of a key follows that key and a zero byte.
    if range.end.contains(&0) {
        range.end = KeyRange::with_prefix(&range.end).end;
    }
    let mut range = layout::data_range(&range);
    // Bounds that are too long are shortened, and may have become equal.
    range.start.truncate(layout::MAX_KEY_BYTES);
    range
}

/// Returns the start of a feed that includes `revision`.
pub(super) fn start_before(revisions: Revisions, revision: i64) -> Timestamp {
    start_of_ms(revisions.timestamp(revision - 1).physical_ms).max(revisions.origin)
}

/// Returns a timestamp at which a feed can start although placement never issued it. Other logical
/// parts could be mistaken for the tag of a foreign history (`docs/design/damage.md#eras`).
pub(super) fn start_of_ms(physical_ms: u64) -> Timestamp {
    Timestamp { physical_ms, logical: 0 }
}
