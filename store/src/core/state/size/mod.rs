//! A replica's size: the uncompressed keys and values that it stores, old versions included.
//!
//! A scan measures the size and draws a `sample` of the records. Every applied put and delete then
//! updates the sample, so writes, overwrites, locks, expiry and GC need no further scan.
//!
//! The measurement is *stale* whenever the sample does not describe the data:
//!
//! - there is none, because the process has restarted, the range has changed or a snapshot has
//!   replaced the data;
//! - a range tombstone or an SST file has changed records without naming them; or
//! - so much was deleted that too few records are sampled.
//!
//! On a leader, a range tombstone leaves the result of the last scan *confirmed* until the next one
//! replaces it. Otherwise no scan would ever confirm the size of a queue that is trimmed all the
//! time, and its quota would never refuse a write.
//!
//! Only leaders scan (`background::measure`). Without a sample the size is a guess, which placement
//! uses only if it knows nothing better.
//!
//! A region that belongs to a quota has a second sample, for its `live` size.

mod live;
mod sample;
mod writes;

use std::ops::AddAssign;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::quota::Measure;

use self::live::LiveSample;
pub(in crate::core) use self::live::{LiveScan, VersionRemoval};
pub(in crate::core) use self::sample::{SizeSample, SizedRecord};
use self::writes::Change;
pub(in crate::core) use self::writes::RegionWrites;

/// An amount of region data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionSize {
    /// The uncompressed bytes of all records, as the engine stores them.
    pub bytes: u64,
    /// The number of raw keys, and of the versions and locks of transactional keys.
    pub keys: u64,
}

impl RegionSize {
    /// Returns true if the bytes or the keys exceed those of `limit`.
    pub fn exceeds(self, limit: Self) -> bool {
        self.bytes > limit.bytes || self.keys > limit.keys
    }
}

impl AddAssign for RegionSize {
    fn add_assign(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.keys = self.keys.saturating_add(other.keys);
    }
}

/// What a scan of a region found.
#[derive(Debug, PartialEq, Eq)]
pub struct Scan {
    /// The exact size.
    pub size: RegionSize,
    /// The split thresholds at that time.
    pub limit: RegionSize,
    /// The keys at which the region should split, in ascending order.
    pub split_keys: Vec<Bytes>,
}

/// A replica's size, and how well it is known.
#[derive(Clone, Debug)]
pub struct SizeReading {
    /// The estimated size. It is a guess if there is no `scan`.
    pub size: RegionSize,
    /// The scan that drew the sample.
    pub scan: Option<Arc<Scan>>,
    /// Whether the region needs a scan for its size to be known.
    pub is_stale: bool,
    /// Whether the result of the last scan still counts.
    is_confirmed: bool,
    /// Whether any record was put or deleted since the last scan began.
    pub has_changed: bool,
    /// The live size, if the scan has measured it.
    pub live: Option<Estimate>,
    /// What was put since the last scan began. A follower without a sample counts nothing.
    pub written: RegionSize,
    /// The number of scans that this replica has ended.
    pub scans: u64,
}

/// A size that a scan has measured, and that a sample has followed since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Estimate {
    /// The estimated size.
    pub bytes: u64,
    /// The part that no scan has confirmed: the change since the last one, or all if its
    /// result no longer counts.
    pub unconfirmed_bytes: u64,
    /// Whether the size needs a scan to be known.
    pub is_stale: bool,
    /// Whether the size may have changed since the scan, also by writes that were not sampled.
    pub has_changed: bool,
}

impl SizeReading {
    /// Returns one of the sizes, unless it is not measured.
    pub fn estimate(&self, measure: Measure) -> Option<Estimate> {
        match measure {
            Measure::Live => self.live,
            Measure::Stored => self.scan.is_some().then(|| Estimate {
                bytes: self.size.bytes,
                unconfirmed_bytes: self.unconfirmed_bytes(),
                is_stale: self.is_stale,
                has_changed: self.has_changed,
            }),
        }
    }

    /// Returns the part of the estimate that no scan has confirmed: its change since the last one.
    pub fn unconfirmed_bytes(&self) -> u64 {
        match self.scan.as_ref().filter(|_| self.is_confirmed) {
            Some(scan) => self.size.bytes.abs_diff(scan.size.bytes),
            None => self.size.bytes,
        }
    }

    /// Returns true if the region is too large, but nearly all of it belongs to its first key.
    pub fn cannot_split(&self) -> bool {
        self.scan.as_ref().is_some_and(|scan| {
            scan.split_keys.is_empty()
                && scan.size.exceeds(scan.limit)
                && self.size.exceeds(scan.limit)
        })
    }
}

/// What a scan hands to the [`SizeMeter`].
#[derive(Debug)]
pub(in crate::core) struct ScanResult {
    pub(in crate::core) scan: Scan,
    pub(in crate::core) sample: SizeSample,
    /// Set if the region belongs to a quota.
    pub(in crate::core) live: Option<LiveScan>,
}

/// Keeps a replica's size. The applier records writes, and a background thread runs scans.
#[derive(Debug, Default)]
pub struct SizeMeter(Mutex<MeterState>);

#[derive(Debug, Default)]
struct MeterState {
    measurement: Option<(SizeSample, Arc<Scan>)>,
    live: Option<LiveSample>,
    /// A guess of what the samples lack.
    unsampled: RegionSize,
    /// True if a scan has begun since the last change that a sample cannot follow.
    is_scanned: bool,
    /// True if the measurement is stale on a follower, where no scan will replace it soon.
    is_outdated: bool,
    /// The writes since a running scan began, which it may have missed.
    concurrent: Option<Vec<Change>>,
    has_changed: bool,
    written: RegionSize,
    scans: u64,
}

impl MeterState {
    fn size(&self) -> RegionSize {
        let mut size = self.unsampled;
        if let Some((sample, _)) = &self.measurement {
            size += sample.estimate();
        }
        size
    }

    fn live_estimate(&self) -> Option<Estimate> {
        let live = self.live.as_ref()?;
        let bytes = live.estimate().saturating_add(self.unsampled.bytes);
        let is_stale = !self.is_scanned || !live.is_precise();
        let is_confirmed = live.is_precise() && !self.is_outdated;
        let unconfirmed_bytes =
            if is_confirmed { bytes.abs_diff(live.scanned_bytes()) } else { bytes };
        Some(Estimate { bytes, unconfirmed_bytes, is_stale, has_changed: live.has_changed() })
    }

    /// Updates the samples, if there are any.
    fn follow(&mut self, changes: &[Change]) {
        if let Some((sample, _)) = &mut self.measurement {
            changes.iter().for_each(|change| sample.set(change.record));
        }
        if let Some(live) = &mut self.live {
            changes.iter().filter_map(|change| change.live).for_each(|change| live.apply(change));
        }
    }
}

impl SizeMeter {
    /// Returns the current size.
    pub fn read(&self) -> SizeReading {
        let state = self.0.lock();
        let measurement = state.measurement.as_ref();
        SizeReading {
            size: state.size(),
            scan: measurement.map(|(_, scan)| Arc::clone(scan)),
            is_stale: !state.is_scanned || measurement.is_some_and(|(it, _)| !it.is_precise()),
            is_confirmed: !state.is_outdated && measurement.is_some_and(|(it, _)| it.is_precise()),
            has_changed: state.has_changed,
            live: state.live_estimate(),
            written: state.written,
            scans: state.scans,
        }
    }

    /// Records writes that are in the engine.
    pub(in crate::core) fn record(&self, writes: &RegionWrites, is_leader: bool) {
        let state = &mut *self.0.lock();
        let mut added = RegionSize::default();
        writes.changes.iter().for_each(|change| added += change.record.size());
        state.has_changed |= writes.records > 0;
        state.follow(&writes.changes);
        if state.measurement.is_none() {
            state.unsampled += added;
        }
        if let Some(concurrent) = &mut state.concurrent {
            concurrent.extend(&writes.changes);
        }
        if let Some(unlisted) = writes.unlisted {
            state.unsampled += unlisted;
            state.is_scanned = false;
            added += unlisted;
        }
        state.is_outdated |= !is_leader && !state.is_scanned;
        if is_leader || state.measurement.is_some() {
            state.written += added;
        }
    }

    /// Drops the measurement and the result of a running scan. The size becomes `guess`, or else
    /// keeps its value. Call it after the change of the replica's range or data is visible.
    pub(in crate::core) fn discard(&self, guess: Option<RegionSize>) {
        let mut state = self.0.lock();
        let unsampled = guess.unwrap_or_else(|| state.size());
        *state = MeterState { unsampled, scans: state.scans, ..MeterState::default() };
    }

    /// Starts to collect the writes that a scan may miss. Call it before reading the replica's range
    /// and data, and for one scan at a time.
    pub(in crate::core) fn begin_scan(&self) {
        let mut state = self.0.lock();
        (state.is_scanned, state.written) = (true, RegionSize::default());
        state.has_changed = false;
        state.concurrent = Some(Vec::new());
    }

    /// Ends a scan. Without a result, the size is a guess until the next one.
    pub(in crate::core) fn end_scan(&self, result: Option<ScanResult>) {
        let mut state = self.0.lock();
        let Some(concurrent) = state.concurrent.take() else { return };
        state.unsampled = if result.is_some() { RegionSize::default() } else { state.size() };
        state.measurement = None;
        state.live = None;
        state.is_outdated = false;
        if let Some(ScanResult { scan, mut sample, live }) = result {
            sample.calibrate(scan.size);
            state.measurement = Some((sample, Arc::new(scan)));
            state.live = live.map(LiveScan::finish);
            state.follow(&concurrent);
        }
        state.scans += 1;
    }
}

#[cfg(test)]
mod tests;
