//! Picks split keys: scans a region once, samples its keys and divides it into equal parts.
//!
//! All column families count. A region with transactional data is split at memcomparable keys
//! where possible, so that raw and transactional clients see the same boundary.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, EngineError, Reader};
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::{KeyRange, Region, memcomparable};

use crate::core::mvcc::key_of;
use crate::core::state::size::{RegionSize, Scan, SizedRecord};

/// Maximum number of parts of one split.
pub const MAX_PARTS: u64 = 64;
/// Maximum number of sampled keys. When it is reached, every second sample is dropped. At least
/// half remain, so for small pairs, parts are equal to within half a percent of the scanned bytes.
const MAX_SAMPLES: usize = 1024;

/// Receives the family, the key, the value and the size of each record, one family after another.
pub(in crate::core) type Visit<'a> = &'a mut dyn FnMut(Cf, &[u8], &[u8], SizedRecord);

/// A possible split key, with the data that precedes it.
#[derive(Clone)]
struct KeySample {
    cf: Cf,
    key: Bytes,
    before: RegionSize,
}

/// Measures a region, and passes each record to `visit`. If the region exceeds `limit`, plans equal
/// parts of at most two thirds of it, so that none needs another split soon.
pub(super) fn plan_split(
    reader: &dyn Reader,
    region: &Region,
    limit: RegionSize,
    visit: Visit<'_>,
) -> Result<Scan, EngineError> {
    let (size, samples) = scan_region(reader, region, visit)?;
    let parts = |size: u64, limit: u64| match size > limit {
        true => size.div_ceil((limit * 2 / 3).max(1)).clamp(2, MAX_PARTS),
        false => 1,
    };
    let (by_bytes, by_keys) = (parts(size.bytes, limit.bytes), parts(size.keys, limit.keys));
    let split_keys = match by_bytes >= by_keys {
        _ if !size.exceeds(limit) => Vec::new(),
        true => pick_split_keys(region, &samples, by_bytes, size, |size| size.bytes),
        false => pick_split_keys(region, &samples, by_keys, size, |size| size.keys),
    };
    Ok(Scan { size, limit, split_keys })
}

/// Returns the key that splits a region into two halves by size, or no key if the region has none
/// above its start key.
///
/// # Errors
/// The engine failed.
pub fn plan_half(reader: &dyn Reader, region: &Region) -> Result<Vec<Bytes>, EngineError> {
    let (size, samples) = scan_region(reader, region, &mut |_, _, _, _| {})?;
    Ok(pick_split_keys(region, &samples, 2, size, |size| size.bytes))
}

/// Scans a region, and returns its size and the samples of each column family in turn.
fn scan_region(
    reader: &dyn Reader,
    region: &Region,
    visit: Visit<'_>,
) -> Result<(RegionSize, Vec<KeySample>), EngineError> {
    let (mut size, mut all) = (RegionSize::default(), Vec::new());
    for (cf, range) in Cf::user_data_ranges(&region.range.start, &region.range.end) {
        let (part, samples) = scan_family(reader, cf, &range, visit)?;
        size += part;
        all.extend(samples);
    }
    Ok((size, all))
}

fn scan_family(
    reader: &dyn Reader,
    cf: Cf,
    range: &KeyRange,
    visit: Visit<'_>,
) -> Result<(RegionSize, Vec<KeySample>), EngineError> {
    let (mut size, mut samples) = (RegionSize::default(), Vec::<KeySample>::new());
    // Sample a key once this many bytes have been scanned since the last sample.
    let mut step = 0;
    reader.scan_uncached(cf, &range.start, &range.end, &mut |key, value| {
        if samples.last().is_none_or(|last| size.bytes - last.before.bytes >= step) {
            if samples.len() == MAX_SAMPLES {
                samples = std::mem::take(&mut samples).into_iter().step_by(2).collect();
                step = (size.bytes / MAX_SAMPLES as u64 * 2).max(1);
            }
            let key = Bytes::copy_from_slice(key_of(cf, key));
            samples.push(KeySample { cf, key, before: size });
        }
        if let Some(record) = SizedRecord::new(cf, key, Some(value)) {
            size += record.size();
            visit(cf, key, value, record);
        }
        ControlFlow::Continue(())
    })?;
    Ok((size, samples))
}

/// Returns the keys that divide a region of size `total` into `parts` parts of equal `weight`.
fn pick_split_keys(
    region: &Region,
    samples: &[KeySample],
    parts: u64,
    total: RegionSize,
    weight: fn(RegionSize) -> u64,
) -> Vec<Bytes> {
    let pick = |rounds_raw_keys| {
        let samples = merge_samples(samples, rounds_raw_keys);
        let position = |part: u64, parts: u64| {
            let target = u128::from(weight(total)) * u128::from(part) / u128::from(parts);
            samples.partition_point(|sample| u128::from(weight(sample.before)) < target)
        };
        let usable =
            |sample: &KeySample| region.range.can_split_at(&sample.key).then(|| sample.key.clone());
        let targets = (1..parts).filter_map(|part| samples.get(position(part, parts)));
        let mut keys: Vec<Bytes> = targets.filter_map(usable).collect();
        keys.dedup();
        if keys.is_empty() {
            // The first or the last key holds most of the data, so separate it from the others.
            let (below, above) = samples.split_at(position(1, 2));
            keys.extend(above.iter().chain(below.iter().rev()).find_map(usable));
        }
        keys
    };
    // Raw keys that share their first eight bytes usually round to the same memcomparable key, so
    // they must not be rounded if they make up more than one part.
    let raw = samples.iter().filter(|sample| sample.cf == Cf::Data);
    let rounded: Vec<_> = raw.map(|sample| (memcomparable::up(&sample.key), sample)).collect();
    let is_indivisible = rounded.chunk_by(|left, right| left.0 == right.0).any(|same| {
        weight(same[same.len() - 1].1.before) - weight(same[0].1.before) > weight(total) / parts
    });
    let may_round = rounded.len() < samples.len() && !is_indivisible;
    let keys = if may_round { pick(true) } else { Vec::new() };
    if keys.is_empty() { pick(false) } else { keys }
}

/// Sorts the samples of all column families into region boundaries. Each sample then counts the
/// data that precedes it in all families.
fn merge_samples(samples: &[KeySample], rounds_raw_keys: bool) -> Vec<KeySample> {
    let mut all = samples.to_vec();
    for sample in &mut all {
        if rounds_raw_keys && sample.cf == Cf::Data {
            sample.key = memcomparable::up(&sample.key).into();
        }
        // An encoded key can be too long for a boundary. Its prefix is not memcomparable, but any
        // byte string can be a boundary: transactional clients see it rounded up.
        sample.key.truncate(MAX_KEY_BYTES);
    }
    all.sort_by(|left, right| left.key.cmp(&right.key));
    let mut before = [RegionSize::default(); Cf::ALL.len()];
    for sample in &mut all {
        before[sample.cf.index()] = std::mem::take(&mut sample.before);
        before.iter().for_each(|part| sample.before += *part);
    }
    all
}
