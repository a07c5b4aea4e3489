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
//! Only leaders scan (`background::measure`). Without a sample the size is a guess, which placement
//! uses only if it knows nothing better.

mod sample;
mod writes;

use std::ops::AddAssign;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

pub(in crate::core) use self::sample::{SizeSample, SizedRecord};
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
    /// What was put since the last scan began. A follower without a sample counts nothing.
    pub written: RegionSize,
    /// The number of scans that this replica has ended.
    pub scans: u64,
}

impl SizeReading {
    /// Returns the part of the estimate that no scan has confirmed: its change since the last one.
    pub fn unconfirmed_bytes(&self) -> u64 {
        match self.scan.as_ref().filter(|_| !self.is_stale) {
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

/// Keeps a replica's size. The applier records writes, and a background thread runs scans.
#[derive(Debug, Default)]
pub struct SizeMeter(Mutex<MeterState>);

#[derive(Debug, Default)]
struct MeterState {
    measurement: Option<(SizeSample, Arc<Scan>)>,
    /// A guess of what the sample lacks.
    unsampled: RegionSize,
    /// True if a scan has begun since the last change that a sample cannot follow.
    is_scanned: bool,
    /// The writes since a running scan began, which it may have missed.
    concurrent: Option<Vec<SizedRecord>>,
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
            written: state.written,
            scans: state.scans,
        }
    }

    /// Records writes that are in the engine.
    pub(in crate::core) fn record(&self, writes: &RegionWrites, is_leader: bool) {
        let state = &mut *self.0.lock();
        let mut added = RegionSize::default();
        writes.changes.iter().for_each(|record| added += record.size());
        match &mut state.measurement {
            Some((sample, _)) => writes.changes.iter().for_each(|record| sample.set(*record)),
            None => state.unsampled += added,
        }
        if let Some(concurrent) = &mut state.concurrent {
            concurrent.extend(&writes.changes);
        }
        if let Some(unlisted) = writes.unlisted {
            state.unsampled += unlisted;
            state.is_scanned = false;
            added += unlisted;
        }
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
        state.concurrent = Some(Vec::new());
    }

    /// Ends a scan. Without a result, the size is a guess until the next one.
    pub(in crate::core) fn end_scan(&self, result: Option<(SizeSample, Scan)>) {
        let mut state = self.0.lock();
        let Some(concurrent) = state.concurrent.take() else { return };
        state.unsampled = if result.is_some() { RegionSize::default() } else { state.size() };
        state.measurement = result.map(|(mut sample, scan)| {
            sample.calibrate(scan.size);
            concurrent.into_iter().for_each(|record| sample.set(record));
            (sample, Arc::new(scan))
        });
        state.scans += 1;
    }
}

#[cfg(test)]
mod tests;
