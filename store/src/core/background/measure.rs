//! Scans a region to measure its [size](crate::core::state::size) and to plan its split.
//!
//! [`need`] decides without IO whether a scan is worth its cost, and [`scan`] runs it. The agent
//! limits the rate of scans.

use quorate_engine::{Engine, EngineError};

use super::split::{self, SplitOptions};
use crate::core::state::directory::LocalRegion;
use crate::core::state::quotas::Quotas;
use crate::core::state::size::SizeSample;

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
    let has_changed = reading.scan.is_some() && reading.unconfirmed_bytes() > 0;
    let needs_size = reading.is_stale || (has_changed && quotas.needs_scan(&region.range));
    if needs_plan { Some(ScanNeed::Split) } else { needs_size.then_some(ScanNeed::Size) }
}

/// Scans a region, and stores the result in its size meter. Returns the cost in bytes.
///
/// # Errors
/// The engine failed, other than by finding damage.
pub fn scan(
    engine: &dyn Engine,
    local: &LocalRegion,
    options: &SplitOptions,
) -> Result<u64, EngineError> {
    let meter = local.size();
    meter.begin_scan();
    let Some(region) = local.replicated_region() else {
        meter.discard(None);
        return Ok(0);
    };
    let (snapshot, tombstones) = (engine.snapshot(), engine.skipped_tombstones());
    let (mut sample, mut cost) = (SizeSample::default(), REGION_COST);
    let result = split::scan_and_plan(snapshot.as_ref(), &region, options, &mut |record| {
        cost += record.size().bytes + STEP_COST;
        sample.set(record);
    });
    let result = match result {
        Ok(scan) => Ok(Some((sample, scan))),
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
