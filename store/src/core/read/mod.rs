//! Reads that do not go through the log.
//!
//! A read is admitted, looks into the engine, and is confirmed; only then may its answer leave.
//! One code for network threads and the simulator:
//!
//! 1. [`ReadPath::admit`] checks the request against the directory and takes the leader's lease
//!    ([`ReadAdmission::Lease`]). Without a valid lease, or for a read from any replica, the log
//!    must say up to where to read ([`ReadAdmission::NeedsIndex`]): send `Event::Read`, wait for
//!    `Reply::ReadAt`, go on with [`ReadPath::admit_at_index`].
//! 2. [`ReadPath::get`] and the others read. What they return is not an answer yet.
//! 3. [`ReadPath::confirm`], with a fresh clock: the lease still holds, and the region is still the
//!    same. Between 1 and 3 the process may have been paused, leadership lost, the region split,
//!    replaced by a snapshot or removed; then what was read is worth nothing.
//!
//! A stale read ([`ReadPath::admit_stale`]) asks nobody: the replica knows up to when it has
//! everything, and how old that is by now.
//!
//! A scan must begin inside the region and ends with it; the client goes on in the next one. Fewer
//! rows than asked for mean to clients that the region has no more, so an answer that would be too
//! large is refused ([`RegionError::AnswerTooLarge`]), never cut. It can then be read page by page from
//! a [`snapshot`].

mod collect;
mod expiry;
mod feed;
mod inspect;
mod locks;
mod scan;
mod snapshot;
mod stale;
mod transactional;

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::engine::{Cf, Engine, EngineError};
use quorate_consensus::time::Instant;
use quorate_consensus::view::Lease;
use quorate_proto::RegionId;
use quorate_proto::limits::{MAX_ANSWER_BYTES, MAX_BATCH_ITEMS, MAX_READ_BYTES};
use quorate_wire::kvrpcpb::{Context, KvPair};
use thiserror::Error;

use self::collect::Collector;
pub use self::feed::{FeedPoll, FeedPolls, FeedRound};
pub use self::locks::LockScan;
pub use self::scan::RawScan;
pub(super) use self::snapshot::{PageSink, RegionSnapshot};
pub use self::stale::StaleClock;
pub use self::transactional::TxnRead;
use super::directory::{Admitted, RegionDirectory};
use super::error::RegionError;
use super::transacting::Published;

/// Keys that are read together: an answer that becomes too large is noticed before much more of it is
/// in memory.
const GET_AT_ONCE: usize = 16;

/// What reads need of a store. Cheap to clone.
#[derive(Clone)]
pub struct ReadPath {
    directory: Arc<RegionDirectory>,
    engine: Arc<dyn Engine>,
    published: Arc<Published>,
}

/// How much a read may take upon itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// In a thread that others wait for: `EngineError::Incomplete` rather than a wait for the disk or
    /// a long pass over what is deleted, `EngineError::TooMuch` rather than much to copy.
    Brief,
    /// As long as it takes.
    Whole,
}

/// How a read may go on.
#[derive(Debug)]
pub enum ReadAdmission {
    /// Read now.
    Lease(AdmittedRead),
    /// Ask the group first.
    NeedsIndex(RegionId),
}

/// A read that may look into the engine.
#[derive(Debug, Clone)]
pub struct AdmittedRead {
    admitted: Admitted,
    grant: Grant,
    /// The region's time before anything was read.
    applied_ms: u64,
    /// Placement's time when the read arrived; 0: not known.
    time_ms: u64,
    /// A larger response is refused.
    max_bytes: usize,
}

/// What makes the engine current enough.
#[derive(Debug, Clone, Copy)]
enum Grant {
    /// The leader's lease, if it holds afterwards.
    Lease(Lease),
    /// An index that was applied before.
    Index,
    /// The replica is fresh enough until then, by the local clock.
    Fresh(Instant),
}

/// Why a read failed.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The region refuses it: an answer for the client.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// Something is about to be committed that it may have to see: it waits for a change in the region,
    /// and reads again.
    #[error("a commit is being applied")]
    Unsettled,
    /// A key has expired, but not yet by the time in the region's log.
    #[error("a key is expiring")]
    Expiring,
    /// The engine. Where it is fatal, stop the process.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// Why what was read must not be answered.
#[derive(Debug, PartialEq, Eq)]
pub enum Unconfirmed {
    /// The lease is gone: ask the group, then read again.
    NeedsIndex(RegionId),
    /// The region is another one: an answer for the client.
    Region(RegionError),
}

impl AdmittedRead {
    fn new(admitted: Admitted, grant: Grant) -> Self {
        let applied_ms = admitted.local.raw().time_ms();
        Self { applied_ms, admitted, grant, time_ms: 0, max_bytes: MAX_READ_BYTES }
    }

    /// Sets the size in bytes above which the response is refused.
    pub(super) fn limited_to(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// The keys of its region.
    pub(super) fn range(&self) -> &quorate_proto::KeyRange {
        &self.admitted.region.range
    }

    /// The region that is read.
    pub fn region(&self) -> RegionId {
        self.admitted.region.id
    }
    /// True where the lease lapses soon: send `Event::RenewLease`. One reader is told.
    pub fn renew(&self) -> bool {
        match self.grant {
            Grant::Lease(lease) => lease.renew,
            Grant::Index | Grant::Fresh(_) => false,
        }
    }
}

impl ReadPath {
    /// The reads of a store.
    pub fn new(directory: Arc<RegionDirectory>, engine: Arc<dyn Engine>) -> Self {
        Self { directory, engine, published: Arc::default() }
    }

    /// What transactions are about to do, which reads at a timestamp must not miss.
    pub fn published(&self) -> &Arc<Published> {
        &self.published
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.directory.cluster_id()
    }

    /// Admits a read at `now`. Where a `stale_read` finds no lease here, which would be fresher
    /// than asked for, go on with [`ReadPath::admit_stale`].
    ///
    /// # Errors
    /// What the client must look up again.
    pub fn admit(&self, context: &Context, now: Instant) -> Result<ReadAdmission, RegionError> {
        let admitted = self.directory.admit(context)?;
        if let Some(lease) = admitted.local.view().lease(now) {
            return Ok(ReadAdmission::Lease(AdmittedRead::new(admitted, Grant::Lease(lease))));
        }
        if !(context.replica_read || context.stale_read) {
            admitted.check_leader()?;
        }
        Ok(ReadAdmission::NeedsIndex(admitted.region.id))
    }

    /// Admits a read whose group has said that this replica has applied enough. It counts from
    /// then on, whoever leads now.
    ///
    /// # Errors
    /// What the client must look up again.
    pub fn admit_at_index(&self, context: &Context) -> Result<AdmittedRead, RegionError> {
        Ok(AdmittedRead::new(self.directory.admit(context)?, Grant::Index))
    }

    /// Whether what was read under `pass` may be answered at `now`, a clock read since.
    ///
    /// # Errors
    /// What to do instead.
    pub fn confirm(&self, pass: &AdmittedRead, now: Instant) -> Result<(), Unconfirmed> {
        let holds = match pass.grant {
            Grant::Lease(lease) => pass.admitted.local.view().still_holds(lease, now),
            Grant::Index => true,
            Grant::Fresh(until) => now <= until,
        };
        if !pass.admitted.unchanged() {
            return Err(Unconfirmed::Region(self.changed(&pass.admitted)));
        }
        if let (Grant::Fresh(_), false) = (pass.grant, holds) {
            return Err(Unconfirmed::Region(stale::too_old(&pass.admitted, 0)));
        }
        if holds { Ok(()) } else { Err(Unconfirmed::NeedsIndex(pass.region())) }
    }

    fn changed(&self, admitted: &Admitted) -> RegionError {
        let id = admitted.region.id;
        let Some(local) = self.directory.get(id) else { return RegionError::RegionNotFound(id) };
        match (local.region().filter(|_| !local.view().is_quarantined()), local.merging()) {
            (Some(now), _) => self.directory.epoch_not_match(&now, admitted.region.epoch.version),
            (None, Some(_)) => RegionError::Merging(id),
            (None, None) => RegionError::NotInitialized(id),
        }
    }

    /// The value of a key.
    ///
    /// # Errors
    /// The key lies outside of the region, or the engine.
    pub fn get(
        &self,
        pass: &AdmittedRead,
        key: &[u8],
        effort: Effort,
    ) -> Result<Option<Bytes>, ReadError> {
        Ok(self.get_with_expiry(pass, key, effort)?.map(|(value, _)| value))
    }

    fn get_with_expiry(
        &self,
        pass: &AdmittedRead,
        key: &[u8],
        effort: Effort,
    ) -> Result<Option<(Bytes, u64)>, ReadError> {
        pass.admitted.check_key(key)?;
        let stored = match effort {
            Effort::Brief => self.engine.get_briefly(Cf::Data, key)?,
            Effort::Whole => self.engine.get(Cf::Data, key)?,
        };
        pass.admitted.local.stats().record_read(1);
        let Some(stored) = stored else { return Ok(None) };
        Ok(pass.live(&stored)?.map(|(value, expires_ms)| (stored.slice(..value.len()), expires_ms)))
    }

    /// The pairs of those keys that have a value, in the order asked for, all of one moment.
    ///
    /// # Errors
    /// A key lies outside of the region, too many keys or too large an answer, or the engine.
    pub fn batch_get(
        &self,
        pass: &AdmittedRead,
        keys: &[Bytes],
        effort: Effort,
    ) -> Result<Vec<KvPair>, ReadError> {
        let region = pass.region();
        if keys.len() > MAX_BATCH_ITEMS {
            let (items, limit) = (keys.len(), MAX_BATCH_ITEMS);
            return Err(RegionError::TooManyItems { region, items, limit }.into());
        }
        pass.admitted.check_keys(keys.iter().map(Bytes::as_ref))?;
        let snapshot = (effort == Effort::Whole && keys.len() > 2).then(|| self.engine.snapshot());
        let mut size = collect::AnswerSize::new(pass);
        let mut pairs = Vec::with_capacity(keys.len());
        // The first value tells how many more can be fetched at once.
        let mut at_once = if snapshot.is_some() { 1 } else { keys.len() };
        let (mut rest, mut largest) = (keys, 1);
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(at_once.min(rest.len()));
            let wanted: Vec<&[u8]> = part.iter().map(Bytes::as_ref).collect();
            let found = match (effort, &snapshot) {
                (Effort::Brief, _) => self.engine.multi_get_briefly(Cf::Data, &wanted)?,
                (Effort::Whole, None) => self.engine.multi_get(Cf::Data, &wanted)?,
                (Effort::Whole, Some(snapshot)) => snapshot.multi_get(Cf::Data, &wanted)?,
            };
            for (key, stored) in part.iter().zip(found) {
                let Some(stored) = stored else { continue };
                let Some((value, _)) = pass.live(&stored)? else { continue };
                let value = stored.slice(..value.len());
                size.add(key.len() + value.len())?;
                largest = largest.max(value.len());
                pairs.push(KvPair { error: None, key: key.clone(), value, commit_ts: 0 });
            }
            at_once = (MAX_ANSWER_BYTES / largest).clamp(1, GET_AT_ONCE);
        }
        pass.admitted.local.stats().record_read(keys.len() as u64);
        Ok(pairs)
    }

    /// The pairs of a range, up to its limit, in its direction, all of one moment.
    ///
    /// # Errors
    /// The scan does not begin inside the region, too large an answer, or the engine.
    pub fn scan(
        &self,
        pass: &AdmittedRead,
        scan: &RawScan,
        effort: Effort,
    ) -> Result<Vec<KvPair>, ReadError> {
        let mut collector = Collector::new(pass);
        scan.run(self.engine.as_ref(), pass, &mut collector, effort)?;
        self.collected(pass, collector)
    }

    /// As [`ReadPath::scan`], each value followed by its expiry.
    pub(in crate::core) fn scan_with_expiry(
        &self,
        pass: &AdmittedRead,
        scan: &RawScan,
        effort: Effort,
    ) -> Result<Vec<KvPair>, ReadError> {
        let mut collector = Collector::new(pass);
        collector.with_expiry = true;
        scan.run(self.engine.as_ref(), pass, &mut collector, effort)?;
        self.collected(pass, collector)
    }

    /// The pairs of several ranges, one behind the other, each up to its limit, all of one moment.
    ///
    /// # Errors
    /// As [`ReadPath::scan`], or too many ranges.
    pub fn batch_scan(
        &self,
        pass: &AdmittedRead,
        scans: &[RawScan],
        effort: Effort,
    ) -> Result<Vec<KvPair>, ReadError> {
        let region = pass.region();
        if scans.len() > MAX_BATCH_ITEMS {
            let (items, limit) = (scans.len(), MAX_BATCH_ITEMS);
            return Err(RegionError::TooManyItems { region, items, limit }.into());
        }
        let snapshot = self.engine.snapshot();
        let mut collector = Collector::new(pass);
        for scan in scans {
            scan.run(snapshot.as_ref(), pass, &mut collector, effort)?;
        }
        self.collected(pass, collector)
    }

    fn collected(
        &self,
        pass: &AdmittedRead,
        collector: Collector,
    ) -> Result<Vec<KvPair>, ReadError> {
        let pairs = collector.finish();
        pass.admitted.local.stats().record_read(pairs.len() as u64);
        Ok(pairs)
    }
}
