//! Watchers that run alongside the writers. Their deliveries are checked against the writes,
//! because a feed that delivers nothing would look cheap.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use quorate_client::{Client, WatchEvent};
use quorate_commands::exit::{CliFailure, CliResult};
use tokio::task::JoinSet;

use super::keys::BenchKeys;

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
}

impl WatchShape {
    /// Returns the name used in reports.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Share => "share",
        }
    }
}

/// All watchers of a run; there may be none.
#[derive(Default)]
pub(super) struct WatcherSet {
    /// The watched ranges, sorted and disjoint.
    ranges: Vec<Range<Bytes>>,
    due: AtomicU64,
    delivered: AtomicU64,
    first_error: Mutex<Option<String>>,
}

impl WatcherSet {
    /// Spreads watchers evenly over the keys. There must be no more watchers than keys.
    pub(super) fn new(keys: &BenchKeys, watchers: u64, shape: WatchShape) -> Self {
        let edge = |watcher| keys.boundary(watcher, watchers);
        let range = |watcher| match shape {
            WatchShape::Key => edge(watcher)..[&edge(watcher)[..], &[0]].concat().into(),
            WatchShape::Share => edge(watcher)..edge(watcher + 1),
        };
        Self { ranges: (0..watchers).map(range).collect(), ..Self::default() }
    }

    /// Opens the watches, which are consumed until the returned set is dropped.
    pub(super) async fn listen(self: &Arc<Self>, client: &Client) -> CliResult<JoinSet<()>> {
        let watches = self.ranges.iter().map(|range| client.watch(range.clone()));
        let mut watches = stream::iter(watches).buffer_unordered(MAX_CONCURRENT_OPENS);
        let mut readers = JoinSet::new();
        while let Some(watch) = watches.next().await {
            let watcher_set = Arc::clone(self);
            readers.spawn(watch?.for_each(move |event| {
                watcher_set.count(event);
                std::future::ready(())
            }));
        }
        Ok(readers)
    }

    /// Records that `key` is about to be written, so that its delivery is expected.
    pub(super) fn expect_write(&self, key: &Bytes) {
        let at = self.ranges.partition_point(|range| range.end <= key);
        if self.ranges.get(at).is_some_and(|range| range.contains(key)) {
            self.due.fetch_add(1, Relaxed);
        }
    }

    /// Waits for delivery of the writes since the last call, and returns their number.
    ///
    /// # Errors
    /// The number of deliveries differs from the number of writes.
    pub(super) async fn deliveries(&self, timeout: Duration) -> CliResult<u64> {
        let (due, started_at) = (self.due.swap(0, Relaxed), Instant::now());
        while self.delivered.load(Relaxed) < due && started_at.elapsed() < timeout {
            tokio::time::sleep(POLL).await;
        }
        let delivered = self.delivered.swap(0, Relaxed);
        if delivered == due {
            return Ok(delivered);
        }
        let why = self.first_error.lock().take().unwrap_or_else(|| {
            "allow a longer --timeout, and a --prefix that no other client writes to".to_owned()
        });
        Err(CliFailure::error(format!("watchers got {delivered} changes for {due} writes: {why}")))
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
            Ok(WatchEvent::Missed { .. }) => "they fell behind; write at a lower --rate".to_owned(),
            Err(error) => error.to_string(),
        };
        self.first_error.lock().get_or_insert(first_error);
    }
}
