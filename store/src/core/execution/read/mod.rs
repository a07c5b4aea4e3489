//! Reads that bypass the Raft log: lease reads, ReadIndex reads and stale reads.
//!
//! A read is admitted, executed and confirmed; only then may its response be sent. Network threads
//! and the simulator share this code:
//!
//! 1. [`ReadPath::admit`] validates the request against `RegionDirectory` and checks the lease
//!    ([`ReadAdmission::Lease`]). Without a valid lease, as on a follower, the read needs a
//!    ReadIndex ([`ReadAdmission::NeedsIndex`]): send `RaftEvent::Read`, wait for `Reply::ReadAt`
//!    and continue with [`ReadPath::admit_at_index`].
//! 2. [`ReadPath::get`] or another read method reads the engine. The result is provisional.
//! 3. [`ReadPath::confirm`] checks, with a fresh clock reading, that the lease still holds and the
//!    region is unchanged. Since step 1 the process may have been paused or lost leadership, or the
//!    region may have been split, replaced by a snapshot or removed. In those cases the result is
//!    discarded.
//!
//! A stale read ([`ReadPath::admit_stale`]) needs no round trip: the replica knows its closed
//! timestamp (the time up to which it has applied all writes) and how old that is.
//!
//! A scan must start inside the region and stops at its end; the client continues in the next
//! region. If clients get fewer rows than requested, they assume that the region has no more. So an
//! oversized response is rejected ([`RegionError::ResponseTooLarge`]), never truncated. The rows
//! can then be read page by page from an engine snapshot (module `snapshot`).

mod collect;
mod expiry;
mod inspect;
mod locks;
mod scan;
mod snapshot;
mod stale;
mod transactional;
mod watch;

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_consensus::view::Lease;
use quorate_engine::{Cf, Engine, EngineError};
use quorate_proto::RegionId;
use quorate_proto::limits::{MAX_ANSWER_BYTES, MAX_READ_BYTES};
use quorate_proto::wire::kvrpcpb::{Context, KvPair};
use thiserror::Error;

use self::collect::Collector;
pub use self::locks::LockScan;
pub use self::scan::RawScan;
pub(in crate::core) use self::snapshot::{PageSink, RegionSnapshot};
pub use self::stale::StaleClock;
pub use self::transactional::TxnRead;
pub use self::watch::{WatchPoll, WatchPolls, WatchRound};
use super::result::RequestFailure;
use crate::core::format::region_error::RegionError;
use crate::core::mvcc::{ConcurrencyManager, ScanSpans, SpanBudget};
use crate::core::state::directory::{AdmittedRegion, RegionDirectory};

/// Maximum keys per multi-get, so that an oversized response is detected before it uses much
/// memory.
const MAX_MULTI_GET_KEYS: usize = 16;
/// Memory for the span caches of all regions. A span takes about 300 bytes, and covers hundreds of
/// keys unless live and deleted ones alternate.
const SPAN_CACHE_BYTES: usize = 16 << 20;

/// The store's entry point for reads. Cheap to clone.
#[derive(Clone)]
pub struct ReadPath {
    directory: Arc<RegionDirectory>,
    engine: Arc<dyn Engine>,
    concurrency: Arc<ConcurrencyManager>,
    span_budget: Arc<SpanBudget>,
}

/// Whether a read may block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadMode {
    /// For network threads. Fails with `EngineError::Incomplete` instead of waiting for the disk or
    /// skipping many tombstones, and with `EngineError::TooLarge` instead of copying much data.
    NonBlocking,
    /// The read may take as long as it needs.
    Blocking,
}

/// The result of admitting a read.
#[derive(Debug)]
pub enum ReadAdmission {
    /// The leader lease is valid: read now.
    Lease(AdmittedRead),
    /// Get a ReadIndex from the region's Raft group first.
    NeedsIndex(RegionId),
}

/// A permit to read a region from the engine.
#[derive(Debug, Clone)]
pub struct AdmittedRead {
    admitted: AdmittedRegion,
    guarantee: ReadGuarantee,
    /// The region's replicated TTL clock (the time of its last applied command) before the read.
    applied_ms: u64,
    /// Placement's time when the read arrived, or 0 if unknown.
    time_ms: u64,
    /// Maximum response size.
    max_bytes: usize,
}

/// The reason why the local data is current enough for a read.
#[derive(Debug, Clone, Copy)]
enum ReadGuarantee {
    /// The leader lease, which must still hold after the read.
    Lease(Lease),
    /// The replica has applied the read index.
    Index,
    /// The replica is within the staleness bound until this local time.
    Fresh(Instant),
}

/// The reason why a read failed.
#[derive(Debug, Error)]
pub enum ReadError {
    /// A region error to return to the client.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// A commit that the read may need to see is in flight. Wait for the region to change and
    /// retry.
    #[error("the read must wait for an in-flight commit to be applied")]
    CommitPending,
    /// A key has expired by placement's clock, but not yet by the region's replicated TTL clock.
    #[error("a key's TTL has passed, but its expiry is not replicated yet")]
    Expiring,
    /// An engine error. If it is fatal, stop the process.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// The reason why a read's result must be discarded.
#[derive(Debug, PartialEq, Eq)]
pub enum ConfirmError {
    /// The lease has expired: get a ReadIndex, then read again.
    NeedsIndex(RegionId),
    /// The region has changed or become too stale: return this error to the client.
    Region(RegionError),
}

impl AdmittedRead {
    /// Adds a read to the region's load, and attributes it to these stored keys.
    fn record_read(
        &self,
        keys: impl ExactSizeIterator<Item = impl AsRef<[u8]>>,
        rows: usize,
        bytes: usize,
    ) {
        let (local, rows, bytes) = (&self.admitted.local, rows as u64, bytes as u64);
        local.record_read(rows, bytes);
        local.sampler().record_reads(keys, rows, bytes);
    }

    fn new(admitted: AdmittedRegion, guarantee: ReadGuarantee) -> Self {
        let applied_ms = admitted.local.raw().time_ms();
        Self { applied_ms, admitted, guarantee, time_ms: 0, max_bytes: MAX_READ_BYTES }
    }

    /// Sets the size in bytes above which the response is refused.
    pub(in crate::core) fn limited_to(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Returns the region's key range.
    pub(in crate::core) fn range(&self) -> &quorate_proto::KeyRange {
        &self.admitted.region.range
    }

    /// Returns the region's id.
    pub fn region(&self) -> RegionId {
        self.admitted.region.id
    }
    /// Returns true if the lease expires soon and the caller should send `RaftEvent::RenewLease`.
    /// Only one of the concurrent readers gets true.
    pub fn should_renew_lease(&self) -> bool {
        match self.guarantee {
            ReadGuarantee::Lease(lease) => lease.should_renew,
            ReadGuarantee::Index | ReadGuarantee::Fresh(_) => false,
        }
    }
}

impl ReadPath {
    /// Creates the read path of a store.
    pub fn new(directory: Arc<RegionDirectory>, engine: Arc<dyn Engine>) -> Self {
        let span_budget = Arc::new(SpanBudget::new(SPAN_CACHE_BYTES));
        Self { directory, engine, concurrency: Arc::default(), span_budget }
    }

    /// Returns the in-flight transactional state that timestamped reads must check.
    pub fn concurrency(&self) -> &Arc<ConcurrencyManager> {
        &self.concurrency
    }

    pub(in crate::core) fn cluster_id(&self) -> u64 {
        self.directory.cluster_id()
    }

    /// Admits a read at `now`. A stale read also uses the lease if there is one; otherwise continue
    /// with [`ReadPath::admit_stale`].
    ///
    /// # Errors
    /// Returns a region error if the client's region cache is stale.
    pub fn admit(&self, context: &Context, now: Instant) -> Result<ReadAdmission, RegionError> {
        let admitted = self.directory.admit(context)?;
        if let Some(lease) = admitted.local.view().lease(now) {
            return Ok(ReadAdmission::Lease(AdmittedRead::new(
                admitted,
                ReadGuarantee::Lease(lease),
            )));
        }
        if !(context.replica_read || context.stale_read) {
            admitted.check_leader()?;
        }
        Ok(ReadAdmission::NeedsIndex(admitted.region.id))
    }

    /// Admits a read after the replica has applied its read index. The read stays valid even if
    /// leadership changes.
    ///
    /// # Errors
    /// Returns a region error if the client's region cache is stale.
    pub fn admit_at_index(&self, context: &Context) -> Result<AdmittedRead, RegionError> {
        Ok(AdmittedRead::new(self.directory.admit(context)?, ReadGuarantee::Index))
    }

    /// Checks that a result read under `permit` may be returned. `now` must be taken after the
    /// read.
    ///
    /// # Errors
    /// The result must be discarded; the error says what to do instead.
    pub fn confirm(&self, permit: &AdmittedRead, now: Instant) -> Result<(), ConfirmError> {
        let is_still_valid = match permit.guarantee {
            ReadGuarantee::Lease(lease) => permit.admitted.local.view().still_holds(lease, now),
            ReadGuarantee::Index => true,
            ReadGuarantee::Fresh(until) => now <= until,
        };
        if !permit.admitted.is_unchanged() {
            return Err(ConfirmError::Region(self.region_changed_error(&permit.admitted)));
        }
        if let (ReadGuarantee::Fresh(_), false) = (permit.guarantee, is_still_valid) {
            return Err(ConfirmError::Region(stale::data_not_ready(&permit.admitted, 0)));
        }
        if is_still_valid { Ok(()) } else { Err(ConfirmError::NeedsIndex(permit.region())) }
    }

    /// Opens the region's span cache for a scan. Must precede the scan's engine snapshot.
    fn open_spans(&self, admitted: &AdmittedRegion) -> ScanSpans {
        admitted.local.spans().open(&admitted.region, &self.span_budget)
    }

    fn region_changed_error(&self, admitted: &AdmittedRegion) -> RegionError {
        let id = admitted.region.id;
        let Some(local) = self.directory.get(id) else { return RegionError::RegionNotFound(id) };
        match (local.region().filter(|_| !local.view().is_quarantined()), local.merging()) {
            (Some(current), _) => {
                self.directory.epoch_not_match(&current, admitted.region.epoch.version)
            }
            (None, Some(_)) => RegionError::Merging(id),
            (None, None) => RegionError::NotInitialized(id),
        }
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// The key is outside the region, or the engine failed.
    pub fn get(
        &self,
        permit: &AdmittedRead,
        key: &[u8],
        mode: ReadMode,
    ) -> Result<Option<Bytes>, ReadError> {
        Ok(self.get_with_expiry(permit, key, mode)?.map(|(value, _)| value))
    }

    fn get_with_expiry(
        &self,
        permit: &AdmittedRead,
        key: &[u8],
        mode: ReadMode,
    ) -> Result<Option<(Bytes, u64)>, ReadError> {
        permit.admitted.check_key(key)?;
        let stored = match mode {
            ReadMode::NonBlocking => self.engine.get_nonblocking(Cf::Data, key)?,
            ReadMode::Blocking => self.engine.get(Cf::Data, key)?,
        };
        permit.record_read([key].iter(), 1, stored.as_ref().map_or(0, Bytes::len));
        let Some(stored) = stored else { return Ok(None) };
        Ok(permit
            .unexpired_value(&stored)?
            .map(|(value, expires_ms)| (stored.slice(..value.len()), expires_ms)))
    }

    /// Returns the pairs of the keys that exist, in request order, from one consistent view.
    ///
    /// # Errors
    /// A key is outside the region, a size limit is exceeded, or the engine failed.
    pub fn batch_get(
        &self,
        permit: &AdmittedRead,
        keys: &[Bytes],
        mode: ReadMode,
    ) -> Result<Vec<KvPair>, ReadError> {
        permit.admitted.check_keys(keys.iter().map(Bytes::as_ref))?;
        let snapshot =
            (mode == ReadMode::Blocking && keys.len() > 2).then(|| self.engine.snapshot());
        let mut size = collect::ResponseSize::new(permit);
        let mut pairs = Vec::with_capacity(keys.len().min(MAX_MULTI_GET_KEYS));
        // Fetch one key first; value sizes then determine how many to fetch at once.
        let mut chunk_len = if snapshot.is_some() { 1 } else { keys.len() };
        let (mut rest, mut largest) = (keys, 1);
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(chunk_len.min(rest.len()));
            let wanted: Vec<&[u8]> = part.iter().map(Bytes::as_ref).collect();
            let found = match (mode, &snapshot) {
                (ReadMode::NonBlocking, _) => {
                    self.engine.multi_get_nonblocking(Cf::Data, &wanted)?
                }
                (ReadMode::Blocking, None) => self.engine.multi_get(Cf::Data, &wanted)?,
                (ReadMode::Blocking, Some(snapshot)) => snapshot.multi_get(Cf::Data, &wanted)?,
            };
            for (key, stored) in part.iter().zip(found) {
                let Some(stored) = stored else { continue };
                let Some((value, _)) = permit.unexpired_value(&stored)? else { continue };
                let value = stored.slice(..value.len());
                size.add(key.len() + value.len())?;
                largest = largest.max(value.len());
                pairs.push(KvPair { error: None, key: key.clone(), value, commit_ts: 0 });
            }
            chunk_len = (MAX_ANSWER_BYTES / largest).clamp(1, MAX_MULTI_GET_KEYS);
        }
        permit.record_read(keys.iter(), keys.len(), size_of_pairs(&pairs));
        Ok(pairs)
    }

    /// Returns the pairs of a range in scan order, up to the limit, from one consistent view.
    ///
    /// # Errors
    /// The scan starts outside the region, the response is too large, or the engine failed.
    pub fn scan(
        &self,
        permit: &AdmittedRead,
        scan: &RawScan,
        mode: ReadMode,
    ) -> Result<Vec<KvPair>, ReadError> {
        let mut collector = Collector::new(permit);
        scan.run(self.engine.as_ref(), permit, &mut collector, mode)?;
        self.finish_scan(permit, collector)
    }

    /// Scans like [`ReadPath::scan`], and appends each key's expiry time to its value.
    pub(in crate::core) fn scan_with_expiry(
        &self,
        permit: &AdmittedRead,
        scan: &RawScan,
        mode: ReadMode,
    ) -> Result<Vec<KvPair>, ReadError> {
        let mut collector = Collector::new(permit);
        collector.with_expiry = true;
        scan.run(self.engine.as_ref(), permit, &mut collector, mode)?;
        self.finish_scan(permit, collector)
    }

    /// Returns the concatenated results of several scans, from one snapshot.
    ///
    /// # Errors
    /// As [`ReadPath::scan`].
    pub fn batch_scan(
        &self,
        permit: &AdmittedRead,
        scans: &[RawScan],
        mode: ReadMode,
    ) -> Result<Vec<KvPair>, ReadError> {
        let snapshot = self.engine.snapshot();
        let mut collector = Collector::new(permit);
        for scan in scans {
            scan.run(snapshot.as_ref(), permit, &mut collector, mode)?;
        }
        self.finish_scan(permit, collector)
    }

    fn finish_scan(
        &self,
        permit: &AdmittedRead,
        collector: Collector,
    ) -> Result<Vec<KvPair>, ReadError> {
        let pairs = collector.finish();
        let first = pairs.iter().take(1).map(|pair| &pair.key);
        permit.record_read(first, pairs.len(), size_of_pairs(&pairs));
        Ok(pairs)
    }
}

fn size_of_pairs(pairs: &[KvPair]) -> usize {
    pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum()
}

impl From<ReadError> for RequestFailure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Region(error) => RequestFailure::Region(error),
            ReadError::Engine(error) => RequestFailure::Engine(error),
            // Callers normally wait and retry instead of returning these two.
            ReadError::Expiring => RequestFailure::Region(RegionError::Busy(
                "a key's TTL has passed, but its expiry is not replicated yet; retry later",
            )),
            ReadError::CommitPending => {
                RequestFailure::Region(RegionError::Busy("an in-flight commit blocks this read"))
            }
        }
    }
}
