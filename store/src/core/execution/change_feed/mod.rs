//! The store's side of the change feed for transactional keys
//! (`docs/design/feeds.md#the-change-feed`).
//!
//! A feed is a series of MVCC reads. Each returns the commits of some regions between the
//! consumer's position and a fresh timestamp, in timestamp order, and stops at the first lock. No
//! commit can appear in that interval later: as with a snapshot read, a transaction that locks a
//! key after the read commits above the read's timestamp.
//!
//! `read` has the steps of one read. It finds the commits in `state::feed_cache`, and changes that
//! left no MVCC versions in `state::history_gaps`.

mod read;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_budgets::Budget;
use quorate_consensus::time::Instant;
use quorate_engine::{Engine, EngineError};
use quorate_proto::wire::change_feed::Position;
use quorate_proto::{KeyRange, RegionId, StoreId};

pub use self::read::FeedRead;
pub(crate) use self::read::{reroute, retry};
use super::txn_scheduler::{MaintenanceTask, TxnTask};
use crate::core::state::directory::{LocalRegion, RegionDirectory};
use crate::core::state::feed_cache::CachedFeed;
use crate::core::state::feed_cache::index::FeedIndex;
use crate::core::state::feed_cache::recent::RecentChanges;
use crate::core::state::{commit_log, history_gaps};

/// Maximum number of feeds that read from one store.
const MAX_FEEDS: usize = 4_096;
/// Maximum number of indexed regions, summed over all indexes.
const MAX_INDEXED_REGIONS: usize = 1 << 18;
/// How long the index of a feed is kept after its last read.
const INDEX_TTL: Duration = Duration::from_secs(30);
/// Replaces [`INDEX_TTL`] for the feeds of a caller that may open no more.
const INDEX_TTL_WHEN_FULL: Duration = Duration::from_secs(1);

/// Limits on the resources that change feeds use in one store.
#[derive(Clone, Copy, Debug)]
pub struct FeedLimits {
    /// Memory for the entries of all indexes. Recent changes take a further 1/32 of it.
    pub index_bytes: usize,
    /// Bytes of MVCC records that one read scans to fill its index.
    pub scan_bytes: usize,
}

/// The feeds that read from this store.
pub struct ChangeFeeds {
    directory: Arc<RegionDirectory>,
    engine: Arc<dyn Engine>,
    memory: Budget,
    feed_slots: Budget,
    region_slots: Budget,
    scan_bytes: usize,
    scanned_records: AtomicU64,
    recent: Mutex<RecentChanges>,
    /// The feeds by id, each with the time of its last read.
    feeds: Mutex<BTreeMap<u64, (Arc<CachedFeed>, Instant)>>,
}

impl ChangeFeeds {
    /// Creates the state of a store without feeds.
    pub fn new(
        directory: Arc<RegionDirectory>,
        engine: Arc<dyn Engine>,
        limits: FeedLimits,
    ) -> Self {
        Self {
            directory,
            engine,
            memory: Budget::halving(limits.index_bytes),
            feed_slots: Budget::halving(MAX_FEEDS),
            region_slots: Budget::halving(MAX_INDEXED_REGIONS),
            scan_bytes: limits.scan_bytes,
            scanned_records: AtomicU64::new(0),
            recent: Mutex::new(RecentChanges::new(limits.index_bytes / 32)),
            feeds: Mutex::default(),
        }
    }

    /// Returns the number of feeds that have read recently.
    pub fn count(&self) -> usize {
        self.feeds.lock().len()
    }

    /// Returns the memory that the entries of all indexes use.
    pub fn index_bytes(&self) -> usize {
        self.memory.used()
    }

    /// Returns how many locks and commits have been read to fill indexes.
    pub fn scanned_records(&self) -> u64 {
        self.scanned_records.load(Ordering::Relaxed)
    }

    /// Truncates the store's log of recent commits to about `max_bytes`, and continues its survey
    /// of the data of older releases. May block on the disk. Call it every few seconds, or sooner
    /// if it returns true, but not concurrently.
    ///
    /// # Errors
    /// The engine failed.
    pub fn maintain_commit_log(&self, max_bytes: u64) -> Result<bool, EngineError> {
        let safe_point =
            || self.directory.all().iter().map(|it| it.safe_point().0).max().unwrap_or(0);
        commit_log::truncate(&*self.engine, safe_point, max_bytes)?;
        commit_log::survey(&*self.engine, self.scan_bytes)
    }

    /// Drops the indexes of feeds that have stopped reading. Call it every few seconds.
    pub fn expire(&self, now: Instant) {
        self.feeds.lock().retain(|_, (_, read_at)| now.since(*read_at) < INDEX_TTL);
        if self.count() < 2 {
            self.recent.lock().clear();
        }
    }

    /// Returns `Ready` if a read from `from` may find changes. Otherwise registers `waker`.
    pub fn poll_changes(&self, feed_id: u64, from: &Position, waker: &Waker) -> Poll<()> {
        let feed = self.feeds.lock().get(&feed_id).map(|(feed, _)| Arc::clone(feed));
        feed.map_or(Poll::Ready(()), |feed| feed.index.lock().poll_changes(from, waker))
    }

    /// Returns the task that sets the end timestamp of a region's history gaps (key ranges changed
    /// outside MVCC), if any of them lacks one.
    pub fn close_gaps(&self, region: RegionId) -> Option<TxnTask> {
        closing_task(&*self.directory.get(region)?, self.directory.store())
    }

    /// Returns the feed with this id, and creates it if necessary. Returns `None` if there are too
    /// many.
    fn open(
        &self,
        caller: Option<&str>,
        id: u64,
        range: &KeyRange,
        now: Instant,
    ) -> Option<Arc<CachedFeed>> {
        let mut feeds = self.feeds.lock();
        if let Some((feed, read_at)) = feeds.get_mut(&id).filter(|(it, _)| it.range == *range) {
            *read_at = now;
            return Some(Arc::clone(feed));
        }
        let slot = self.feed_slots.share_of(caller).try_acquire(1).or_else(|| {
            feeds.retain(|_, (feed, read_at)| {
                let is_protected = caller.is_some() && feed.caller.as_deref() != caller;
                is_protected || now.since(*read_at) < INDEX_TTL_WHEN_FULL
            });
            self.feed_slots.share_of(caller).try_acquire(1)
        });
        slot.map(|slot| {
            let index = FeedIndex::new(
                self.memory.share_of(caller).reservation(),
                self.region_slots.share_of(caller).reservation(),
            );
            let feed = Arc::new(CachedFeed {
                // Copy the keys, or they would keep the whole request in memory.
                range: KeyRange::new(range.start.to_vec(), range.end.to_vec()),
                reading: Mutex::default(),
                index: Mutex::new(index),
                caller: caller.map(str::to_owned),
                _slot: slot,
            });
            feeds.insert(id, (Arc::clone(&feed), now));
            feed
        })
    }
}

/// Returns the task that sets the end timestamp of a region's open gaps, if it has any.
fn closing_task(local: &LocalRegion, store: StoreId) -> Option<TxnTask> {
    let is_needed = local.history_gaps().iter().any(|gap| gap.until_ts == history_gaps::OPEN);
    let region = is_needed.then(|| local.region())??;
    Some(TxnTask::maintenance(&region, store, MaintenanceTask::CloseHistoryGaps))
}
