//! The background task of a change feed: routing, reads, lock resolution and pacing.
//!
//! The task works in *rounds*: it gets a fresh timestamp, and reads from each store one page of the
//! commits up to it. A store serves the pages from an *index*, a cache of this feed's unread
//! commits, which expires if the feed stops reading.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    future::{BoxFuture, Either, join_all, select},
    stream,
};
use quorate_proto::history::tag_of;
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::wire::change_feed::{ReadRequest, Retry};
use quorate_proto::wire::kvrpcpb::LockInfo;
use quorate_proto::{KeyRange, RangeSet, StoreId, Tso, key};

use super::{
    Demand, FeedError, FeedEvent, FeedMerger, FeedOptions, NextRound, PageBudget,
    pacer::{IDLE_INTERVAL, Pacer, ROUND_INTERVAL, idle_pause},
};
use crate::{
    base::{
        error::{Error, Result},
        options::MAX_TIMEOUT,
    },
    dispatch::{client::Client, execute::RegionLookup},
    history::HistoryGuard,
    placement::Timestamp,
    raw::scan::lower_end,
    router::routers::KeyMode,
    transport::{
        feed::{OwnedSemaphorePermit, mpsc},
        io::Io,
    },
    txn::TxnOutcome,
};

const OPERATION: &str = "change_feed";
/// How long locks may block the feed before their transactions are checked.
const LOCK_CHECK_DELAY: Duration = Duration::from_millis(200);
/// Time between two rounds while the consumer is behind. These rounds keep the stores' indexes from
/// expiring.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a quiet round keeps its permit, so that a failed store does not block other feeds.
const MAX_PERMIT_TIME: Duration = Duration::from_secs(1);
/// Maximum number of regions whose leaders are looked up at the same time.
const CONCURRENT_LOOKUPS: usize = 256;
/// How long a feed waits for its [`PageBudget`] before it reports a stall.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(60);
const NO_MEMORY: &str = "other change feeds use this store's memory (`limits.answer_bytes`)";

pub(super) type EventBatch = Result<Vec<FeedEvent>, FeedError>;

pub(super) struct FeedDriver {
    client: Client,
    range: KeyRange,
    /// The sorted parts of the range that are not read.
    skipped: Arc<[KeyRange]>,
    /// Keys whose regions are read, but whose changes are not needed.
    ignored: Option<KeyRange>,
    merger: FeedMerger,
    /// `None` in the simulator, whose history never forks.
    history: Option<HistoryGuard>,
    budget: Option<Arc<dyn PageBudget>>,
    /// The first watched key of each region, by region id. Empty if the routes must be rebuilt.
    first_keys: BTreeMap<u64, Bytes>,
    /// Timeout of one read. It grows while reads are slow.
    read_timeout: Duration,
    pacer: Pacer,
    /// True if the last wait for changes ended without any.
    is_quiet: bool,
    /// The stores with a running long poll. When one returns, the others keep running: cancelling
    /// them would reset one HTTP/2 stream per store each time.
    polled_stores: BTreeSet<StoreId>,
    /// Each long poll sends its store here when it returns.
    poll_sender: mpsc::UnboundedSender<StoreId>,
    ended_polls: mpsc::UnboundedReceiver<StoreId>,
}

/// The outcome of a round of reads.
enum RoundOutcome {
    /// Every store has returned a page.
    Read,
    /// The feed cannot advance for this reason.
    Blocked(String),
    /// Routes were stale for this reason, and have been replaced. The next round starts at once:
    /// while regions split or move, a pause would only let more routes go stale.
    Rerouted(String),
}

impl FeedDriver {
    /// Runs rounds until every store has returned a page. Also returns the feed's start timestamp.
    pub(super) fn open(
        client: &Client,
        range: KeyRange,
        skipped: Arc<[KeyRange]>,
        options: FeedOptions,
        budget: Option<Arc<dyn PageBudget>>,
    ) -> BoxFuture<'_, Result<(Self, Timestamp), FeedError>> {
        Box::pin(async move {
            let io = &client.inner.io;
            let (started_at, now) = (io.now(), Timestamp::from_u64(io.timestamp().await?.0));
            let mut after = options.after.unwrap_or(now);
            if after > now {
                let (after, now) = (after.as_u64(), now.as_u64());
                let reason = format!("timestamp {after} is in the future: the cluster is at {now}");
                return Err(Error::InvalidArgument(reason).into());
            }
            let mut driver = Self::new(client, range, Arc::clone(&skipped), after, options, budget);
            driver.check_start(Tso(after.as_u64())).await?;
            loop {
                driver.wait_for_memory().await?;
                let reason = match driver.round(false).await {
                    Ok(RoundOutcome::Read) => return Ok((driver, after)),
                    Ok(RoundOutcome::Blocked(reason) | RoundOutcome::Rerouted(reason)) => reason,
                    // A feed without a start timestamp may start at any time during this call, so
                    // start it after the gap.
                    Err(error @ FeedError::HistoryGap { until, .. }) if options.after.is_none() => {
                        after = until;
                        let (range, budget) = (driver.range.clone(), driver.budget.take());
                        let skipped = Arc::clone(&skipped);
                        driver = Self::new(client, range, skipped, after, options, budget);
                        error.to_string()
                    }
                    Err(error) => return Err(error),
                };
                if io.now() - started_at >= client.inner.options.deadline {
                    return Err(FeedError::Stalled { reason });
                }
                io.sleep(ROUND_INTERVAL).await;
            }
        })
    }

    fn new(
        client: &Client,
        range: KeyRange,
        skipped: Arc<[KeyRange]>,
        after: Timestamp,
        options: FeedOptions,
        budget: Option<Arc<dyn PageBudget>>,
    ) -> Self {
        let is_real = matches!(client.inner.io, Io::Network { .. });
        let ids = (if is_real { client.cluster_id() } else { 0 }, client.inner.io.random());
        let (poll_sender, ended_polls) = mpsc::unbounded_channel();
        Self {
            client: client.clone(),
            history: is_real.then(|| HistoryGuard::new(client, Tso::ZERO)),
            merger: FeedMerger::new(ids, range.clone(), Tso(after.as_u64()), options),
            range,
            skipped,
            ignored: options.ignored_prefix.map(KeyRange::with_prefix),
            budget,
            first_keys: BTreeMap::new(),
            read_timeout: client.inner.options.read_attempt.min(MAX_TIMEOUT),
            pacer: Pacer::default(),
            is_quiet: false,
            polled_stores: BTreeSet::new(),
            poll_sender,
            ended_polls,
        }
    }

    /// Fails if `after` was issued in another history.
    async fn check_start(&self, after: Tso) -> Result<(), FeedError> {
        let Some(guard) = &self.history else { return Ok(()) };
        let history = guard.check(after).await?;
        // Subtracting a duration from a fresh timestamp keeps its tag, but can leave its era.
        let is_relative = tag_of(after).is_some() && tag_of(after) == history.tag();
        if history.excludes(after) && !is_relative { Err(FeedError::Forked) } else { Ok(()) }
    }

    /// Runs the feed until it fails permanently or the receiver of `batches` is dropped.
    pub(super) fn spawn(mut self, batches: mpsc::Sender<EventBatch>, demand: Arc<Demand>) {
        self.client.inner.io.clone().spawn(async move {
            select(pin!(batches.closed()), pin!(self.run(&batches, &demand))).await;
        });
    }

    async fn run(&mut self, batches: &mpsc::Sender<EventBatch>, demand: &Demand) -> Option<()> {
        let io = self.client.inner.io.clone();
        // The time spent in rounds without progress, and how much of it has been reported.
        let (mut stalled, mut reported) = (Duration::ZERO, Duration::ZERO);
        loop {
            // Waiting here is the backpressure of a slow consumer.
            let Some(slot) = io.timeout_at(io.now() + KEEPALIVE_INTERVAL, batches.reserve()).await
            else {
                // This round keeps the stores' indexes from expiring. Ignore its error: a lasting
                // one recurs in the first round after the consumer reads again.
                let permit =
                    Arc::clone(&self.client.inner.quiet_round_permits).acquire_owned().await.ok();
                let _ = self.round_with(permit, false).await;
                continue;
            };
            let slot = slot.ok()?;
            if let Err(error) = self.wait_for_memory().await {
                slot.send(Err(error));
                continue;
            }
            let permit = self.wait_for_permit(demand).await;
            // This round serves all requests so far.
            demand.round.notified().now_or_never();
            let started_at = io.now();
            let outcome = match self.round_with(permit, stalled >= LOCK_CHECK_DELAY).await {
                Ok(outcome) => outcome,
                Err(error) if error.is_retryable() => RoundOutcome::Blocked(error.to_string()),
                Err(error) => {
                    slot.send(Err(error));
                    return None;
                }
            };
            let events = self.merger.take_events();
            let has_commits = events.iter().any(|event| matches!(event, FeedEvent::Commit(_)));
            let mut has_advanced = !events.is_empty();
            if has_advanced {
                slot.send(Ok(events));
            } else if stalled + (io.now() - started_at) - reported
                >= self.client.inner.options.deadline
            {
                let reason = match &outcome {
                    RoundOutcome::Blocked(reason) | RoundOutcome::Rerouted(reason) => reason,
                    RoundOutcome::Read => {
                        "waiting for transactions to finish committing; see `quorate txn locks`"
                    }
                };
                slot.send(Err(FeedError::Stalled { reason: reason.to_owned() }));
                reported = stalled + (io.now() - started_at);
            }
            match (outcome, self.merger.next_round()) {
                (RoundOutcome::Read, NextRound::Now) => has_advanced = true,
                (RoundOutcome::Read, next) => {
                    self.pacer.is_low_latency = demand.is_low_latency.load(Ordering::Relaxed);
                    self.pacer.stalled = if has_advanced { Duration::ZERO } else { stalled };
                    let pause = self.pacer.pause_after(started_at, self.first_keys.len());
                    let usual_wait = async {
                        if next == NextRound::OnChange && !(has_commits && pause.is_busy) {
                            self.wait_for_changes().await;
                        }
                        sleep_until(&io, pause.due).await;
                    };
                    select(pin!(demand.round.notified()), pin!(usual_wait)).await;
                    sleep_until(&io, pause.earliest).await;
                }
                (RoundOutcome::Rerouted(_), _) => {}
                (RoundOutcome::Blocked(_), _) => {
                    io.sleep((stalled / 8).clamp(ROUND_INTERVAL, IDLE_INTERVAL)).await;
                }
            }
            stalled += io.now() - started_at;
            if has_advanced {
                (stalled, reported) = (Duration::ZERO, Duration::ZERO);
            }
        }
    }

    /// Makes a quiet feed wait for a permit, a change or a request for a round. However many quiet
    /// feeds there are, the reads of an active one thus queue behind only a few of theirs.
    async fn wait_for_permit(&mut self, demand: &Demand) -> Option<OwnedSemaphorePermit> {
        if !std::mem::take(&mut self.is_quiet) {
            return None;
        }
        let permit = pin!(Arc::clone(&self.client.inner.quiet_round_permits).acquire_owned());
        let ended_poll = pin!(self.ended_polls.recv());
        let request = pin!(demand.round.notified());
        match select(permit, select(ended_poll, request)).await {
            Either::Left((permit, _)) => permit.ok(),
            Either::Right((Either::Left((store, _)), _)) => {
                self.polled_stores.remove(&store?);
                None
            }
            Either::Right((Either::Right(_), _)) => None,
        }
    }

    /// Runs a round, and holds `permit` for at most [`MAX_PERMIT_TIME`].
    async fn round_with(
        &mut self,
        permit: Option<OwnedSemaphorePermit>,
        checks_locks: bool,
    ) -> Result<RoundOutcome, FeedError> {
        let client = self.client.clone();
        let io = &client.inner.io;
        let mut round = pin!(self.round(checks_locks));
        if permit.is_some()
            && let Some(outcome) = io.timeout_at(io.now() + MAX_PERMIT_TIME, round.as_mut()).await
        {
            return outcome;
        }
        drop(permit);
        round.await
    }

    async fn wait_for_memory(&self) -> Result<(), FeedError> {
        let Some(budget) = &self.budget else { return Ok(()) };
        let io = &self.client.inner.io;
        let ready = io.timeout_at(io.now() + MEMORY_TIMEOUT, budget.ready()).await;
        ready.ok_or_else(|| FeedError::Stalled { reason: NO_MEMORY.to_owned() })
    }

    /// Replaces a page for which there is no memory by a request to retry.
    fn admit(&self, mut result: ReadResult) -> ReadResult {
        let ReadResult::Page(page) = &mut result else { return result };
        // Copy the position, or it would keep the whole page in memory.
        if let Some(next) = &mut page.next {
            next.key = Bytes::copy_from_slice(&next.key);
        }
        if self.budget.as_ref().is_none_or(|budget| budget.admit(page)) {
            return result;
        }
        ReadResult::Retry(Retry { reason: NO_MEMORY.to_owned(), region_ids: Vec::new() })
    }

    /// Reads one page from each store. With `checks_locks`, also resolves blocking locks.
    async fn round(&mut self, checks_locks: bool) -> Result<RoundOutcome, FeedError> {
        if self.first_keys.is_empty() {
            self.build_routes().await?;
        }
        let io = &self.client.inner.io;
        let to_ts = match &self.history {
            Some(guard) => guard.timestamp().await?,
            None => io.timestamp().await?,
        };
        let requests = self.merger.start_round(to_ts, checks_locks);
        let started_at = io.now();
        let responses = join_all(requests.into_iter().map(|request| self.read(request))).await;
        let duration = io.now() - started_at;
        self.pacer.on_reads(duration);
        let shortest = self.client.inner.options.read_attempt;
        self.read_timeout = (duration * 2).max(shortest).min(MAX_TIMEOUT);
        let (mut locks, mut stale, mut obstacle) = (Vec::new(), Vec::new(), None);
        for (store, response) in responses {
            match response {
                ReadResult::Page(mut page) => {
                    locks.append(&mut page.locks);
                    self.merger.add_page(store, page);
                }
                ReadResult::Retry(Retry { reason, region_ids }) => {
                    stale.extend(region_ids.iter().filter_map(|id| self.first_keys.remove(id)));
                    obstacle = Some(format!("{store}: {reason}"));
                }
                ReadResult::SafePoint(at) => {
                    return Err(FeedError::TooOld { safe_point: Timestamp::from_u64(at) });
                }
                ReadResult::Gap(gap) => {
                    let range = KeyRange::new(gap.start, gap.end);
                    let until = Timestamp::from_u64(gap.until_ts);
                    return Err(FeedError::HistoryGap { range, until });
                }
                ReadResult::Invalid(reason) => {
                    return Err(Error::Refused { operation: OPERATION, reason }.into());
                }
            }
        }
        if !stale.is_empty() {
            self.first_keys.clear();
            let refresh = |key| self.client.refresh_txn_route(OPERATION, key, to_ts);
            stream::iter(stale)
                .map(Ok)
                .try_for_each_concurrent(CONCURRENT_LOOKUPS, refresh)
                .await?;
            if self.build_routes().await? {
                return Ok(RoundOutcome::Rerouted(obstacle.unwrap_or_default()));
            }
        }
        Ok(match obstacle {
            Some(reason) => RoundOutcome::Blocked(reason),
            None if locks.is_empty() => RoundOutcome::Read,
            None => self.resolve(locks, to_ts).await,
        })
    }

    /// Passes the cached routes of the range to the `FeedMerger`, which combines the stores' pages.
    /// Returns true if they have changed.
    async fn build_routes(&mut self) -> Result<bool> {
        let (inner, keys) = (&self.client.inner, KeyMode::Transactional);
        let (mut routes, mut first_keys) = (Vec::new(), BTreeMap::new());
        let (mut key, mut skipped_parts) = (self.range.start.clone(), Vec::new());
        loop {
            if let Some(skipped) = self.skipped.iter().find(|it| it.contains(&key)) {
                key = lower_end(&self.range.end, &skipped.end);
                if key == self.range.end {
                    break;
                }
                continue;
            }
            let mut attempt = inner.txn_retry_state(OPERATION);
            let route =
                inner.route(&mut attempt, &RegionLookup::At(keys.routing_key(&key))).await?;
            let Some(leader) = route.target() else {
                inner.routers.for_mode(keys).write().invalidate(&route.region);
                attempt.last_error = format!("{} has no voters", route.region.id);
                return Err(attempt.timeout_error());
            };
            first_keys.insert(route.region.id.0, key);
            let (start, end) = (&route.region.range.start, &route.region.range.end);
            let region = KeyRange::new(keys.plain_key(start), keys.plain_key(end));
            skipped_parts.extend(self.skipped.iter().filter(|it| it.overlaps(&region)).cloned());
            key = lower_end(&self.range.end, &region.end);
            routes.push((route, leader));
            if key == self.range.end {
                break;
            }
        }
        if routes.is_empty() {
            return Err(Error::InvalidArgument("the feed skips its whole range".to_owned()));
        }
        self.first_keys = first_keys;
        let skipped = RangeSet::from_iter(skipped_parts.into_iter().chain(self.ignored.clone()));
        self.merger.set_skipped(skipped.to_vec());
        Ok(self.merger.set_routes(routes.iter().map(|(route, leader)| (&*route.region, *leader))))
    }

    async fn read(&self, request: ReadRequest) -> (StoreId, ReadResult) {
        let store = StoreId(request.store_id);
        (store, self.admit(self.client.inner.io.read_feed(request, self.read_timeout).await))
    }

    /// Releases the locks of finished or abandoned transactions, and pushes the `min_commit_ts` of
    /// running ones past `to_ts`.
    async fn resolve(&mut self, locks: Vec<LockInfo>, to_ts: Tso) -> RoundOutcome {
        let mut outcome = RoundOutcome::Read;
        for (lock, result) in self.client.resolve_or_push(locks, to_ts).await {
            let (key, start_ts) = (key::display(&lock.key), Tso(lock.lock_version));
            match result {
                Ok(TxnOutcome::Committed(_) | TxnOutcome::RolledBack) => {}
                Ok(TxnOutcome::Alive { pushed: true }) => self.merger.on_pushed(start_ts, to_ts),
                Ok(TxnOutcome::Alive { pushed: false }) => {
                    outcome = RoundOutcome::Blocked(format!(
                        "{key} is locked by the transaction that began at {start_ts}; see \
                         `quorate txn locks` and `quorate txn resolve`"
                    ));
                }
                Err(error) => {
                    outcome =
                        RoundOutcome::Blocked(format!("cannot resolve the lock on {key}: {error}"));
                }
            }
        }
        outcome
    }

    /// Waits until a store may have changes, for at most an [`idle_pause`].
    async fn wait_for_changes(&mut self) {
        let io = &self.client.inner.io;
        while let Ok(store) = self.ended_polls.try_recv() {
            self.polled_stores.remove(&store);
        }
        for (store, request) in self.merger.long_polls() {
            if self.polled_stores.insert(store) {
                let (client, ended) = (self.client.clone(), self.poll_sender.clone());
                io.spawn(async move {
                    let poll = client.inner.io.wait_for_feed(store, request);
                    select(pin!(ended.closed()), pin!(poll)).await;
                    let _ = ended.send(store);
                });
            }
        }
        let pause = idle_pause(io.long_polls(), || io.random());
        let ended = io.timeout_at(io.now() + pause, self.ended_polls.recv()).await;
        self.is_quiet = ended.is_none();
        if let Some(store) = ended.flatten() {
            self.polled_stores.remove(&store);
        }
    }
}

impl Drop for FeedDriver {
    /// Closes the feed on its stores, which would otherwise fill their indexes until those expire.
    fn drop(&mut self) {
        let (reads, timeout) = (self.merger.closing_reads(), self.read_timeout);
        if !reads.is_empty() {
            let io = self.client.inner.io.clone();
            self.client.inner.io.spawn(async move {
                join_all(reads.into_iter().map(|request| io.read_feed(request, timeout))).await;
            });
        }
    }
}

/// Sets no timer if `deadline` has passed, because timers round up to a millisecond.
async fn sleep_until(io: &Io, deadline: Instant) {
    if let Some(rest) = deadline.checked_duration_since(io.now()) {
        io.sleep(rest).await;
    }
}
