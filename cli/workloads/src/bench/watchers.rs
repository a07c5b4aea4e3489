//! Watchers that run alongside the writers. Their deliveries are checked against the writes,
//! because a feed that delivers nothing would look cheap.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use quorate_client::change_feed::{FeedError, FeedEvent, FeedOptions};
use quorate_client::{Client, WatchEvent};
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_etcd::pb::WatchResponse;
use tokio::task::JoinSet;

use super::keys::BenchKeys;
use super::load::latency_histogram;
use super::target::BenchTarget;

/// Maximum number of watches opened concurrently.
const MAX_CONCURRENT_OPENS: usize = 32;
const POLL: Duration = Duration::from_millis(5);

/// The keys that one watcher watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum WatchShape {
    /// One key
    Key,
    /// An equal share of all keys, so that every write is delivered once
    Share,
    /// Like share, plus the idle keys beyond --keys, to measure the cost of idle regions
    All,
}

impl WatchShape {
    /// Returns the name used in reports.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Share => "share",
            Self::All => "all",
        }
    }
}

/// All watchers of a run; there may be none.
#[derive(Default)]
pub(super) struct WatcherSet {
    /// The watched ranges, sorted and disjoint.
    ranges: Vec<Range<Bytes>>,
    expected: AtomicU64,
    delivered: AtomicU64,
    first_error: Mutex<Option<String>>,
    /// Set if the watchers are change feeds or etcd's.
    feed_timer: Option<Mutex<DeliveryTimer>>,
}

/// Measures the time from the start of each write to its delivery.
struct DeliveryTimer {
    /// The start times of each key's undelivered writes.
    started: HashMap<Bytes, VecDeque<Instant>>,
    micros: Histogram<u64>,
}

impl DeliveryTimer {
    fn on_delivered(&mut self, key: Bytes) {
        let Some(mut started) = self.started.remove(&key) else { return };
        let Some(first) = started.pop_front() else { return };
        self.micros.saturating_record(first.elapsed().as_micros() as u64);
        if !started.is_empty() {
            self.started.insert(key, started);
        }
    }
}

impl WatcherSet {
    /// Spreads watchers evenly over the keys. There must be no more watchers than keys.
    pub(super) fn new(
        keys: &BenchKeys,
        watchers: u64,
        shape: WatchShape,
        is_transactional: bool,
    ) -> CliResult<Self> {
        let edge = |watcher| keys.boundary(watcher, watchers);
        let range = |watcher| match shape {
            WatchShape::Key => edge(watcher)..[&edge(watcher)[..], &[0]].concat().into(),
            WatchShape::All if watcher + 1 == watchers => edge(watcher)..keys.key(super::MAX_KEYS),
            WatchShape::Share | WatchShape::All => edge(watcher)..edge(watcher + 1),
        };
        let timer = DeliveryTimer { started: HashMap::new(), micros: latency_histogram()? };
        let feed_timer = is_transactional.then(|| Mutex::new(timer));
        Ok(Self { ranges: (0..watchers).map(range).collect(), feed_timer, ..Self::default() })
    }

    /// Opens the watches, which are consumed until the returned set is dropped.
    pub(super) async fn listen(self: &Arc<Self>, client: &Client) -> CliResult<JoinSet<()>> {
        let watches = self.ranges.iter().map(|range| Arc::clone(self).open(client, range.clone()));
        let mut watches = stream::iter(watches).buffer_unordered(MAX_CONCURRENT_OPENS);
        let mut readers = JoinSet::new();
        while let Some(watch) = watches.next().await {
            readers.spawn(watch?.collect());
        }
        Ok(readers)
    }

    /// Like [`Self::listen`], with an equal share of the watchers on one stream of each target.
    pub(super) async fn listen_to_etcd(
        self: &Arc<Self>,
        targets: Vec<BenchTarget>,
    ) -> Result<JoinSet<()>, String> {
        let mut readers = JoinSet::new();
        for (ranges, mut target) in
            self.ranges.chunks(self.ranges.len().div_ceil(targets.len())).zip(targets)
        {
            let (responses, set) = (target.etcd()?.watch(ranges).await?, Arc::clone(self));
            readers.spawn(responses.map(move |response| set.count_etcd(response)).collect());
        }
        Ok(readers)
    }

    /// Opens one watch or change feed, as a stream that counts its events.
    async fn open(
        self: Arc<Self>,
        client: &Client,
        range: Range<Bytes>,
    ) -> CliResult<BoxStream<'static, ()>> {
        if self.feed_timer.is_none() {
            return Ok(client.watch(range).await?.map(move |event| self.count(event)).boxed());
        }
        let feed = client.change_feed(range, FeedOptions::default()).await?;
        Ok(feed.map(move |event| self.count_commit(event)).boxed())
    }

    /// Records that `key` is about to be written, so that its delivery is expected.
    pub(super) fn expect_write(&self, key: &Bytes) {
        let at = self.ranges.partition_point(|range| range.end <= key);
        if self.ranges.get(at).is_some_and(|range| range.contains(key)) {
            self.expected.fetch_add(1, Relaxed);
            if let Some(timer) = &self.feed_timer {
                timer.lock().started.entry(key.clone()).or_default().push_back(Instant::now());
            }
        }
    }

    /// Waits for delivery of the writes since the last call, and returns their number.
    ///
    /// # Errors
    /// The number of deliveries differs from the number of writes.
    pub(super) async fn wait_for_deliveries(&self, timeout: Duration) -> CliResult<u64> {
        let (expected, started_at) = (self.expected.swap(0, Relaxed), Instant::now());
        while self.delivered.load(Relaxed) < expected && started_at.elapsed() < timeout {
            tokio::time::sleep(POLL).await;
        }
        let delivered = self.delivered.swap(0, Relaxed);
        if delivered == expected {
            return Ok(delivered);
        }
        let why = self.first_error.lock().take().unwrap_or_else(|| {
            "use a longer --timeout, and a --prefix that no other client writes to".to_owned()
        });
        Err(CliFailure::error(format!(
            "watchers got {delivered} changes for {expected} writes: {why}"
        )))
    }

    /// Returns the latencies of the change feeds' deliveries since the last call.
    pub(super) fn take_latencies(&self) -> Option<Histogram<u64>> {
        let micros = &mut self.feed_timer.as_ref()?.lock().micros;
        Some(std::mem::replace(micros, Histogram::new_from(micros)))
    }

    fn count_commit(&self, event: Result<FeedEvent, FeedError>) {
        match event {
            Ok(FeedEvent::Commit(commit)) => {
                commit.changes.into_iter().for_each(|it| self.count_timed(it.key))
            }
            Ok(_) => {}
            Err(error) => {
                self.first_error.lock().get_or_insert(error.to_string());
            }
        }
    }

    fn count_etcd(&self, response: tonic::Result<WatchResponse>) {
        let first_error = match response {
            Ok(response) if response.canceled => format!("canceled: {}", response.cancel_reason),
            Ok(response) => {
                let pairs = response.events.into_iter().filter_map(|event| event.kv);
                return pairs.for_each(|pair| self.count_timed(pair.key));
            }
            Err(status) => status.to_string(),
        };
        self.first_error.lock().get_or_insert(first_error);
    }

    fn count_timed(&self, key: Bytes) {
        if let Some(timer) = &self.feed_timer {
            timer.lock().on_delivered(key);
        }
        self.delivered.fetch_add(1, Relaxed);
    }

    fn count(&self, event: quorate_client::Result<WatchEvent>) {
        let first_error = match event {
            Ok(WatchEvent::Put { .. }) => {
                self.delivered.fetch_add(1, Relaxed);
                return;
            }
            Ok(
                WatchEvent::Delete { .. }
                | WatchEvent::Expire { .. }
                | WatchEvent::DeleteRange { .. },
            ) => return,
            Ok(WatchEvent::Missed { .. }) => "a watcher fell behind; use a lower --rate".to_owned(),
            Err(error) => error.to_string(),
        };
        self.first_error.lock().get_or_insert(first_error);
    }
}
