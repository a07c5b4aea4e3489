//! Picks split keys: scans a region once, samples its keys and divides it into equal parts.
//!
//! All column families count. A region with transactional data is split at memcomparable keys
//! (unless they exceed the key size limit), so that raw and transactional clients see the same
//! boundary.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, EngineError, Reader};
use quorate_proto::{KeyRange, Region, memcomparable};

use super::SplitOptions;
use crate::core::mvcc::key_of;

/// Maximum number of parts of one split.
pub const MAX_PARTS: u64 = 64;
/// Maximum amount scanned for one plan, as a multiple of the threshold. The remainder stays in the
/// last part and is split later.
const MAX_SCAN_FACTOR: u64 = 16;
/// Maximum number of sampled keys. When it is reached, every second sample is dropped. At least
/// half remain, so for small pairs, parts are equal to within half a percent of the scanned bytes.
const MAX_SAMPLES: usize = 1024;

/// A region's measured size and its split keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SplitPlan {
    /// Bytes of keys and stored values that were read.
    pub bytes: u64,
    /// Keys that were read.
    pub keys: u64,
    /// Split keys in ascending order, each strictly inside the region. Empty if there is no split.
    pub split_keys: Vec<Bytes>,
    /// False if the scan stopped before the end of the region.
    pub complete: bool,
}

/// A sampled key, with the bytes and keys that precede it.
#[derive(Clone)]
struct KeySample {
    key: Bytes,
    bytes: u64,
    keys: u64,
}

/// Measures a region. If it exceeds a threshold of `options`, plans equal parts of at most two
/// thirds of that threshold, so that none needs another split soon.
///
/// # Errors
/// The engine failed.
pub fn plan_split(
    reader: &dyn Reader,
    region: &Region,
    options: &SplitOptions,
) -> Result<SplitPlan, EngineError> {
    let bound = |limit: u64| limit.saturating_mul(MAX_SCAN_FACTOR);
    let (mut plan, samples) =
        scan_region(reader, region, bound(options.max_bytes), bound(options.max_keys))?;
    let parts = |size: u64, limit: u64| match size > limit {
        true => size.div_ceil((limit * 2 / 3).max(1)).clamp(2, MAX_PARTS),
        false => 1,
    };
    let by_bytes = parts(plan.bytes, options.max_bytes);
    let by_keys = parts(plan.keys, options.max_keys);
    plan.split_keys = match by_bytes >= by_keys {
        true => pick_split_keys(region, &samples, by_bytes, plan.bytes, |sample| sample.bytes),
        false => pick_split_keys(region, &samples, by_keys, plan.keys, |sample| sample.keys),
    };
    Ok(plan)
}

/// Plans a split into two halves by size. The plan has no split key if the region has no key above
/// its start key.
///
/// # Errors
/// The engine failed.
pub fn plan_half(reader: &dyn Reader, region: &Region) -> Result<SplitPlan, EngineError> {
    let (mut plan, samples) = scan_region(reader, region, u64::MAX, u64::MAX)?;
    plan.split_keys = pick_split_keys(region, &samples, 2, plan.bytes, |sample| sample.bytes);
    if plan.split_keys.is_empty() {
        // The last key holds most of the data, so split just before it.
        let last = samples.into_iter().rev().map(|sample| sample.key);
        plan.split_keys = last.filter(|key| region.range.can_split_at(key)).take(1).collect();
    }
    Ok(plan)
}

/// Scans a region up to the limits and returns its size and samples.
fn scan_region(
    reader: &dyn Reader,
    region: &Region,
    max_bytes: u64,
    max_keys: u64,
) -> Result<(SplitPlan, Vec<KeySample>), EngineError> {
    let mut plan = SplitPlan { complete: true, ..SplitPlan::default() };
    let mut all: Vec<(KeySample, Cf)> = Vec::new();
    for (cf, range) in Cf::user_data_ranges(&region.range.start, &region.range.end) {
        let remaining = (max_bytes - plan.bytes.min(max_bytes), max_keys - plan.keys.min(max_keys));
        let (part, samples) = scan_family(reader, cf, &range, remaining.0, remaining.1)?;
        plan.bytes += part.bytes;
        plan.keys += part.keys;
        plan.complete &= part.complete;
        all.extend(samples.into_iter().map(|sample| (sample, cf)));
    }
    if all.iter().all(|(_, cf)| *cf == Cf::Data) {
        return Ok((plan, all.into_iter().map(|(sample, _)| sample).collect()));
    }
    Ok((plan, merge_samples(all)))
}

/// Merges the samples of several column families. Each sample then counts the bytes and keys that
/// precede it in all of them.
fn merge_samples(mut all: Vec<(KeySample, Cf)>) -> Vec<KeySample> {
    for (sample, cf) in &mut all {
        sample.key = match cf {
            Cf::Data => Bytes::from(memcomparable::up(&sample.key)),
            cf => sample.key.slice(..key_of(*cf, &sample.key).len()),
        };
        // An encoded key can be too long for a boundary. Its prefix is not memcomparable, but any
        // byte string can be a boundary: transactional clients see it rounded up.
        sample.key.truncate(quorate_proto::limits::MAX_KEY_BYTES);
    }
    all.sort_by(|(left, _), (right, _)| left.key.cmp(&right.key));
    let mut before = [(0, 0); Cf::ALL.len()];
    let sum = |(sample, cf): (KeySample, Cf)| {
        before[cf.index()] = (sample.bytes, sample.keys);
        let (bytes, keys) =
            before.iter().fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1));
        KeySample { key: sample.key, bytes, keys }
    };
    all.into_iter().map(sum).collect()
}

fn scan_family(
    reader: &dyn Reader,
    cf: Cf,
    range: &KeyRange,
    max_bytes: u64,
    max_keys: u64,
) -> Result<(SplitPlan, Vec<KeySample>), EngineError> {
    let mut plan = SplitPlan { complete: true, ..SplitPlan::default() };
    let mut samples: Vec<KeySample> = Vec::with_capacity(MAX_SAMPLES);
    // Sample a key once this many bytes have been scanned since the last sample.
    let mut step = 0;
    reader.scan_uncached(cf, &range.start, &range.end, &mut |key, value| {
        if plan.bytes >= max_bytes || plan.keys >= max_keys {
            plan.complete = false;
            return ControlFlow::Break(());
        }
        if samples.last().is_none_or(|last| plan.bytes - last.bytes >= step) {
            if samples.len() == MAX_SAMPLES {
                let mut odd = true;
                samples.retain(|_| {
                    odd = !odd;
                    !odd
                });
                step = (plan.bytes / MAX_SAMPLES as u64 * 2).max(1);
            }
            let key = Bytes::copy_from_slice(key);
            samples.push(KeySample { key, bytes: plan.bytes, keys: plan.keys });
        }
        plan.bytes += (key.len() + value.len()) as u64;
        plan.keys += 1;
        ControlFlow::Continue(())
    })?;
    Ok((plan, samples))
}

/// Returns the keys that divide `total` into `parts` equal parts.
fn pick_split_keys(
    region: &Region,
    samples: &[KeySample],
    parts: u64,
    total: u64,
    before: impl Fn(&KeySample) -> u64,
) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = Vec::new();
    for part in 1..parts {
        let target = u128::from(total) * u128::from(part) / u128::from(parts);
        let at = samples.partition_point(|sample| u128::from(before(sample)) < target);
        let Some(sample) = samples.get(at) else { break };
        let above = keys.last().is_none_or(|last| *last < sample.key);
        if above && region.range.can_split_at(&sample.key) {
            keys.push(sample.key.clone());
        }
    }
    keys
}
