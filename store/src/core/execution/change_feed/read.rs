//! The steps of one read of a change feed. Any time may pass between them.
//!
//! 1. [`ChangeFeeds::admit`] checks each region's route and lease. Like any transactional read, it
//!    records its timestamp and then checks the memory locks.
//! 2. The caller runs [`FeedRead::take_tasks`], of which there are normally none.
//! 3. [`ChangeFeeds::execute`] reads the feed's in-memory index of unread commits and locks
//!    (`FeedIndex`), and their changes from `RecentChanges` or the engine. It then checks that no
//!    region has changed its term or epoch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use prost::Message as _;
use quorate_consensus::time::Instant;
use quorate_engine::{EngineError, NonBlocking};
use quorate_proto::limits::{MAX_FEED_LOCKS, MAX_FEED_PAGE_BYTES, check_bound};
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::wire::change_feed::{Page, Position, ReadRequest, Retry, page, read_request};
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::wire::metapb;
use quorate_proto::{KeyRange, RegionId, Tso};

use super::{ChangeFeeds, closing_task};
use crate::core::execution::read::ReadMode;
use crate::core::execution::txn_scheduler::{MaintenanceTask, TxnRuntime, TxnTask};
use crate::core::format::region_error::RegionError;
use crate::core::mvcc::history::{read_change, read_lock};
use crate::core::mvcc::wire::{clip_to_region, scan_lock_response};
use crate::core::mvcc::{Leadership, MvccReader, encoded_range};
use crate::core::state::directory::AdmittedRegion;
use crate::core::state::feed_cache::{CachedFeed, scan};
use crate::core::state::history_gaps;

const TOO_MANY_FEEDS: &str =
    "too many change feeds read from this store, in total or for this caller";
/// The largest index and the largest page of a read that must not block.
const NON_BLOCKING_BYTES: usize = 256 << 10;
/// The most commits of such a page. Each can take two lookups in the engine.
const NON_BLOCKING_COMMITS: usize = 128;

/// A read that has been admitted.
#[derive(Debug)]
pub struct FeedRead {
    request: ReadRequest,
    from: Position,
    /// Exclusive upper bound of the page's commit timestamps: `to_ts + 1`, or the lowest timestamp
    /// that a commit in flight can get, if that is lower.
    end_ts: Tso,
    feed: Arc<CachedFeed>,
    regions: BTreeMap<RegionId, ReadRegion>,
    /// Tasks that wait for earlier proposals (*barriers*) or that set the end timestamp of *history
    /// gaps*: key ranges that were changed outside MVCC, for example by a range deletion.
    tasks: Vec<TxnTask>,
    renewals: Vec<RegionId>,
}

#[derive(Debug)]
struct ReadRegion {
    admitted: AdmittedRegion,
    leadership: Leadership,
    /// The watched memcomparable keys of the region.
    range: KeyRange,
    /// Whether this store is known to have led the region after `to_ts` was issued.
    is_confirmed: bool,
}

/// Returns the response that makes the client repeat its read with the same routes.
pub(crate) fn retry(reason: &str) -> ReadResult {
    ReadResult::Retry(Retry { reason: reason.to_owned(), region_ids: Vec::new() })
}

/// Like [`retry`], and marks all routes as stale. A store that is cut off from placement loses its
/// leaders, so the feed must not keep asking it.
pub(crate) fn reroute(request: &ReadRequest, reason: &str) -> ReadResult {
    let region_ids = request.regions.iter().map(|region| region.id).collect();
    ReadResult::Retry(Retry { reason: reason.to_owned(), region_ids })
}

impl FeedRead {
    /// Returns the tasks to run before [`ChangeFeeds::execute`]. Call [`Self::on_task_succeeded`]
    /// for each one that succeeds.
    pub fn take_tasks(&mut self) -> Vec<TxnTask> {
        std::mem::take(&mut self.tasks)
    }

    /// Records that a region's task has succeeded, which confirms this store's leadership.
    pub fn on_task_succeeded(&mut self, region: RegionId) {
        self.regions.entry(region).and_modify(|region| region.is_confirmed = true);
    }

    /// Returns the regions whose leases the caller should renew.
    pub fn lease_renewals(&self) -> &[RegionId] {
        &self.renewals
    }

    /// Returns the number of bytes after which the page ends.
    pub fn limit_bytes(&self) -> usize {
        self.request.limit_bytes.min(MAX_FEED_PAGE_BYTES as u64) as usize
    }

    /// Returns the response to send instead of a page, if the regions cannot serve the read.
    fn refusal(&self) -> Option<ReadResult> {
        let has_changed = |ReadRegion { admitted, leadership, is_confirmed, .. }: &ReadRegion| {
            !is_confirmed
                || !admitted.is_unchanged()
                || admitted.local.view().term() != leadership.term
        };
        let changed = self.regions.iter().filter(|(_, region)| has_changed(region));
        let region_ids: Vec<u64> = changed.map(|(id, _)| id.0).collect();
        if let Some(id) = region_ids.first() {
            let reason = format!("the leader or epoch of {} is changing", RegionId(*id));
            return Some(ReadResult::Retry(Retry { reason, region_ids }));
        }
        // Read the history gaps before the safe point. A gap is dropped once the safe point reaches
        // its end, so the opposite order could miss both the gap and the new safe point.
        let regions = || self.regions.values();
        let gap = regions()
            .filter_map(|it| history_gaps::newest(&it.admitted.local.history_gaps(), &it.range))
            .max_by_key(|gap| gap.until_ts);
        let safe_point = regions().map(|it| it.admitted.local.safe_point().0).max()?;
        if self.from.commit_ts <= safe_point {
            return Some(ReadResult::SafePoint(safe_point));
        }
        gap.filter(|gap| gap.until_ts >= self.from.commit_ts).map(|gap| match gap.until_ts {
            history_gaps::OPEN => retry("a range deletion, restore or recovery has not finished"),
            _ => ReadResult::Gap(gap),
        })
    }
}

impl ChangeFeeds {
    /// Admits a read that arrived at `now`. Placement must already have issued its `to_ts`.
    ///
    /// # Errors
    /// Returns the response if the request is invalid or a route is stale.
    pub fn admit<W: Clone>(
        &self,
        request: ReadRequest,
        transactions: &TxnRuntime<W>,
        now: Instant,
    ) -> Result<FeedRead, ReadResult> {
        self.admit_for(None, request, transactions, now)
    }

    /// Admits a read like [`Self::admit`]. A new feed counts against the shares of `caller`.
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub fn admit_for<W: Clone>(
        &self,
        caller: Option<&str>,
        request: ReadRequest,
        transactions: &TxnRuntime<W>,
        now: Instant,
    ) -> Result<FeedRead, ReadResult> {
        let range = KeyRange::new(request.start_key.clone(), request.end_key.clone());
        let from = request.from.clone().unwrap_or_default();
        self.check(&request, &from)?;
        let feed =
            self.open(caller, request.feed_id, &range, now).ok_or_else(|| retry(TOO_MANY_FEEDS))?;
        let (store, to_ts) = (self.directory.store(), Tso(request.to_ts));
        let watched = encoded_range(&range.start, &range.end);
        let (mut regions, mut tasks, mut renewals) = (BTreeMap::new(), Vec::new(), Vec::new());
        let (mut end_ts, mut stale) = (to_ts.next(), Retry::default());
        for route in &request.regions {
            let id = RegionId(route.id);
            let (admitted, leadership) = match self.admit_region(request.store_id, route) {
                Ok(_) if regions.contains_key(&id) => continue,
                Ok(admitted) => admitted,
                Err(error) => {
                    stale.region_ids.push(route.id);
                    stale.reason = error.to_string();
                    continue;
                }
            };
            let lease = admitted.local.view().lease(now);
            renewals.extend(lease.is_some_and(|lease| lease.should_renew).then_some(id));
            let range = clip_to_region(watched.clone(), &admitted.region.range);
            let in_flight = transactions.first_commit_in_flight(id, leadership, &range, to_ts);
            end_ts = end_ts.min(in_flight.unwrap_or(Tso::MAX));
            // After a proposal with an unknown outcome, the scheduler discards the region's table
            // of latches. A memory lock that remains without a table belongs to such a proposal,
            // and holds back `end_ts` until a barrier resolves it.
            let needs_barrier =
                lease.is_none() || (in_flight.is_some() && !transactions.has_latch_table(id));
            let barrier =
                || TxnTask::maintenance(&admitted.region, store, MaintenanceTask::Barrier);
            let task = closing_task(&admitted.local, store);
            tasks.extend(task.or_else(|| needs_barrier.then(barrier)));
            let is_confirmed = lease.is_some();
            regions.insert(id, ReadRegion { admitted, leadership, range, is_confirmed });
        }
        if !stale.region_ids.is_empty() {
            return Err(ReadResult::Retry(stale));
        }
        Ok(FeedRead { request, from, end_ts, feed, regions, tasks, renewals })
    }

    fn check(&self, request: &ReadRequest, from: &Position) -> Result<(), ReadResult> {
        let invalid = |reason: String| Err(ReadResult::Invalid(reason));
        self.directory.check_cluster(request.cluster_id).map_err(ReadResult::Invalid)?;
        if request.pushed.len().max(request.skipped.len()) > MAX_FEED_LOCKS {
            return invalid(format!(
                "a read may list at most {MAX_FEED_LOCKS} pushed transactions or skipped ranges"
            ));
        }
        let delivered = request.delivered.as_ref().unwrap_or(from);
        let keys = [&request.start_key, &request.end_key, &from.key, &delivered.key];
        let bounds = request.skipped.iter().flat_map(|range| [&range.start, &range.end]);
        keys.into_iter()
            .chain(bounds)
            .try_for_each(|key| check_bound(key))
            .or_else(|it| invalid(it.to_string()))
    }

    fn admit_region(
        &self,
        store_id: u64,
        route: &read_request::Region,
    ) -> Result<(AdmittedRegion, Leadership), RegionError> {
        let admitted = self.directory.admit(&Context {
            region_id: route.id,
            region_epoch: Some(metapb::RegionEpoch { version: route.version, conf_ver: 0 }),
            peer: Some(metapb::Peer { id: route.peer_id, store_id, ..metapb::Peer::default() }),
            ..Context::default()
        })?;
        // Read the term first, so that `FeedRead::refusal` notices any later election.
        let leadership = Leadership { term: admitted.local.view().term(), version: route.version };
        admitted.check_leader()?;
        Ok((admitted, leadership))
    }

    /// Returns the response to a read.
    ///
    /// # Errors
    /// The engine failed. With [`ReadMode::NonBlocking`], [`EngineError::Incomplete`] and
    /// [`EngineError::TooLarge`] mean that the read must be repeated where it may block.
    pub fn execute(&self, read: &FeedRead, mode: ReadMode) -> Result<ReadResult, EngineError> {
        let Some(_reading) = read.feed.reading.try_lock() else {
            return Ok(retry("an earlier read of this feed is still running"));
        };
        if let Some(refusal) = read.refusal() {
            return Ok(refusal);
        }
        let index = &read.feed.index;
        if mode == ReadMode::NonBlocking && index.lock().bytes() > NON_BLOCKING_BYTES {
            return Err(EngineError::TooLarge);
        }
        if !prepare_index(read) {
            return Ok(retry(TOO_MANY_FEEDS));
        }
        let page = match mode {
            ReadMode::NonBlocking if index.lock().is_scanning() => Err(EngineError::Incomplete),
            ReadMode::NonBlocking => {
                let reader = NonBlocking(&*self.engine);
                self.read_page(read, &MvccReader::new(&reader, Tso::ZERO), mode)
            }
            ReadMode::Blocking => {
                let reader = MvccReader::new(&*self.engine, Tso::ZERO);
                scan::fill(index, &reader, self.scan_bytes).and_then(|records| {
                    self.scanned_records.fetch_add(records as u64, Ordering::Relaxed);
                    self.read_page(read, &reader, mode)
                })
            }
        };
        // GC, a range deletion or a snapshot may have removed records meanwhile.
        read.refusal().map_or(page, Ok)
    }

    fn read_page(
        &self,
        read: &FeedRead,
        reader: &MvccReader<'_>,
        mode: ReadMode,
    ) -> Result<ReadResult, EngineError> {
        let FeedRead { request, from, .. } = read;
        let index = read.feed.index.lock();
        let read_end = Position { commit_ts: read.end_ts.0, ..Position::default() };
        let resolved = index.first_lock().map_or(&read_end, |lock| lock.min(&read_end)).max(from);
        let mut next =
            index.incomplete_from().map_or(resolved, |at| at.clamp(from, resolved)).clone();
        let mut has_more = next < *resolved;
        // Take more positions than fit in the page: the first one left over starts the next page.
        let max_entries = read.limit_bytes() / size_of::<page::Entry>() + 2;
        let commits = index.commits(from).take_while(|(at, _)| **at < next).take(max_entries);
        let commits: Vec<_> = commits.map(|(at, region)| (at.clone(), region)).collect();
        let blocking = index.locks().take_while(|at| request.wants_locks && **at < read_end);
        let locked_keys: Vec<_> = blocking.take(MAX_FEED_LOCKS).map(|at| at.key.clone()).collect();
        drop(index);
        let may_block = mode == ReadMode::Blocking;
        if !may_block && commits.len() > NON_BLOCKING_COMMITS {
            return Err(EngineError::TooLarge);
        }

        let (mut entries, mut bytes, is_shared) = (Vec::new(), 0, self.count() > 1);
        let mut unshared = Vec::new();
        for (at, region) in commits {
            if bytes >= read.limit_bytes() {
                (next, has_more) = (at, true);
                break;
            }
            if !may_block && bytes >= NON_BLOCKING_BYTES {
                return Err(EngineError::TooLarge);
            }
            let origin = (region, read.regions[&region].leadership, request.previous_values);
            let known = self.recent.lock().get(&at, origin);
            let entry = match known {
                Some(entry) => entry,
                None => {
                    let Some(entry) = read_change(reader, &at, request.previous_values)? else {
                        return Ok(retry("a commit record was removed during the read"));
                    };
                    unshared.extend(is_shared.then_some((at, origin, entries.len())));
                    entry
                }
            };
            bytes += size_of::<page::Entry>() + entry.encoded_len();
            entries.push(entry);
        }
        // If GC or a range deletion has overtaken the read, a previous value may be missing.
        if !unshared.is_empty() && read.refusal().is_none() {
            let mut recent = self.recent.lock();
            unshared
                .into_iter()
                .for_each(|(at, origin, it)| recent.insert(at, origin, &entries[it]));
        }
        let mut locks = Vec::new();
        for key in locked_keys {
            if bytes >= read.limit_bytes() {
                break;
            }
            locks.extend(read_lock(reader, key)?.inspect(|lock| bytes += lock.wire_bytes()));
        }
        let locks = scan_lock_response(locks).locks;
        Ok(ReadResult::Page(Page { entries, next: Some(next), has_more, locks }))
    }
}

/// Starts the scans that the read needs. Returns false if the `FeedIndex` would be too large.
fn prepare_index(FeedRead { request, from, feed, regions, .. }: &FeedRead) -> bool {
    let leaderships = regions.iter().map(|(id, region)| (*id, region.leadership)).collect();
    let mut index = feed.index.lock();
    if !index.begin_read(request, from, &leaderships) {
        return false;
    }
    let scanned: Vec<_> = regions
        .iter()
        .filter(|(id, it)| index.scan_if_needed((**id, it.leadership), &it.range, from))
        .collect();
    // Avoid a deadlock: the applier locks the region's list of feeds before the `FeedIndex`.
    drop(index);
    scanned.iter().for_each(|(_, region)| region.admitted.local.feeds().add(feed));
    true
}
