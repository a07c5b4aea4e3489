//! Scans a region to measure its [size](crate::core::state::size) and to plan its split.
//!
//! [`need`] decides without IO whether a scan is worth its cost, and [`scan`] runs it. The agent
//! limits the rate of scans.

use quorate_engine::{Cf, Engine, EngineError};
use quorate_proto::KeyRange;
use quorate_proto::quota::Measure;

use super::split::{self, SplitOptions};
use crate::core::state::directory::LocalRegion;
use crate::core::state::quotas::Quotas;
use crate::core::state::size::{LiveScan, ScanResult, SizeReading, SizeSample, SizedRecord};

/// The cost of starting a scan, as a number of bytes that take as long to read.
const REGION_COST: u64 = 64 << 10;
/// The cost of stepping to a record or over a tombstone, in the same unit.
const STEP_COST: u64 = 32;

/// The reason for a scan. The more urgent one sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScanNeed {
    /// The region may have to split, and has no current plan.
    Split,
    /// Its measurement is stale, or the verdict of a quota waits for a new one.
    Size,
    /// It refuses writes, and has changed. Its sample may have missed the deletions that made room.
    Recount,
}

/// Returns why a region should be scanned, if this store leads it.
pub fn need(local: &LocalRegion, options: &SplitOptions, quotas: &Quotas) -> Option<ScanNeed> {
    let region = local.region().filter(|_| local.view().is_leader())?;
    let (reading, limit) = (local.size().read(), options.limit());
    let (size, written) = (reading.size, reading.written);
    let has_grown =
        written.bytes >= limit.bytes.div_ceil(8) || written.keys >= limit.keys.div_ceil(8);
    let needs_plan = match &reading.scan {
        _ if region.is_sentinel() => written.bytes > 0,
        None => has_grown,
        Some(scan) if scan.limit != limit => size.exceeds(limit) || size.exceeds(scan.limit),
        Some(_) if !size.exceeds(limit) => false,
        // The region has failed to split. This limits scans to two bytes for each byte written.
        Some(scan) if scan.size.exceeds(limit) => written.bytes >= size.bytes.div_ceil(2),
        Some(_) => has_grown,
    };
    if needs_plan {
        Some(ScanNeed::Split)
    } else if reading.is_stale {
        Some(ScanNeed::Size)
    } else {
        quota_need(&reading, &region.range, quotas)
    }
}

/// Returns why the quotas of a region need a scan. Each watches only the size that it limits, so
/// rewrites, which add old versions, cause no scan for a quota on live data.
fn quota_need(reading: &SizeReading, range: &KeyRange, quotas: &Quotas) -> Option<ScanNeed> {
    // Without a scan, the region is damaged, and another would not measure it either.
    if reading.scan.is_none() || !quotas.covers(range) {
        return None;
    }
    let need_for = |measure| match reading.estimate(measure).filter(|size| !size.is_stale) {
        None => Some(ScanNeed::Size),
        Some(size) if size.unconfirmed_bytes > 0 && quotas.needs_scan(range, measure) => {
            Some(ScanNeed::Size)
        }
        Some(size) if size.has_changed && quotas.is_exceeded(range, measure) => {
            Some(ScanNeed::Recount)
        }
        Some(_) => None,
    };
    [Measure::Live, Measure::Stored].into_iter().filter_map(need_for).min()
}

/// Scans a region, and stores the result in its size meter. Returns the cost in bytes.
///
/// # Errors
/// The engine failed, other than by finding damage.
pub fn scan(
    engine: &dyn Engine,
    local: &LocalRegion,
    options: &SplitOptions,
    quotas: &Quotas,
) -> Result<u64, EngineError> {
    let meter = local.size();
    meter.begin_scan();
    let Some(region) = local.replicated_region() else {
        meter.discard(None);
        return Ok(0);
    };
    let (snapshot, tombstones) = (engine.snapshot(), engine.skipped_tombstones());
    let (mut sample, mut cost) = (SizeSample::default(), REGION_COST);
    let mut live = quotas.covers(&region.range).then(LiveScan::default);
    let mut visit = |cf: Cf, key: &[u8], value: &[u8], record: SizedRecord| {
        cost += record.size().bytes + STEP_COST;
        sample.set(record);
        if let Some(live) = &mut live {
            live.visit(cf, key, value);
        }
    };
    let result = split::scan_and_plan(snapshot.as_ref(), &region, options, &mut visit);
    let result = match result {
        Ok(scan) => Ok(Some(ScanResult { scan, sample, live })),
        // A region with one voter keeps its damage, so it must not count as stale: it would be read
        // at every check.
        Err(EngineError::Damaged { .. }) => Ok(None),
        Err(error) => Err(error),
    };
    let result = result.map(|found| meter.end_scan(found)).inspect_err(|_| meter.discard(None));
    publish_size(local);
    local.view().mark_changed();
    result?;
    Ok(cost + engine.skipped_tombstones().saturating_sub(tombstones) * STEP_COST)
}

/// Tells Raft the region's size, which limits the log that it retains for an absent member.
pub(in crate::core) fn publish_size(local: &LocalRegion) {
    let reading = local.size().read();
    local.view().set_data_bytes(reading.scan.map(|_| reading.size.bytes));
}
