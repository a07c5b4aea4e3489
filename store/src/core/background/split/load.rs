//! Picks the keys that divide a region's load into equal parts.
//!
//! The keys are chosen from one sample of the requests and verified on a second, later sample. A
//! split is declined unless it balances the load of both samples. It fails on the first sample if
//! one key takes most of the load, and on the second if the hotspot moves, as with ascending keys.

use bytes::Bytes;
use quorate_proto::KeyRange;
use thiserror::Error;

use super::MAX_PARTS;
use crate::core::state::key_sampler::SampledKey;

/// Minimum number of keys in each sample.
pub(in crate::core) const MIN_SAMPLES: usize = 32;
/// Maximum share of the load that one part may keep, in percent.
const MAX_SHARE_PERCENT: u64 = 80;
/// Each part must get at least `total load / parts / MIN_SHARE_DIVISOR`.
const MIN_SHARE_DIVISOR: u64 = 4;

/// The reason why a split would not divide a region's load.
#[derive(Debug, Error, PartialEq, Eq)]
pub(in crate::core) enum NoLoadSplit {
    #[error("too few requests arrived to choose split keys")]
    TooFewRequests,
    #[error("a single key takes most of the load")]
    SingleKey,
    #[error("the load moves through the keys, as in a sequential write or scan")]
    MovingHotspot,
}

/// Returns the split keys for at most `parts` parts, in ascending order.
pub(in crate::core) fn plan_by_load(
    range: &KeyRange,
    mut first: Vec<SampledKey>,
    mut second: Vec<SampledKey>,
    parts: usize,
) -> Result<Vec<Bytes>, NoLoadSplit> {
    for samples in [&mut first, &mut second] {
        samples.retain(|sample| range.contains(&sample.key));
        if samples.len() < MIN_SAMPLES {
            return Err(NoLoadSplit::TooFewRequests);
        }
    }
    first.sort_by(|left, right| left.key.cmp(&right.key));
    let keys = quantiles(&first, (parts as u64).clamp(2, MAX_PARTS));
    if !balances_load(&keys, &first) {
        Err(NoLoadSplit::SingleKey)
    } else if !balances_load(&keys, &second) {
        Err(NoLoadSplit::MovingHotspot)
    } else {
        Ok(keys)
    }
}

/// Returns the keys that come closest to dividing sorted samples into `parts` equal weights.
fn quantiles(sorted: &[SampledKey], parts: u64) -> Vec<Bytes> {
    // Each distinct key, with the weight of all smaller keys.
    let (mut boundaries, mut total) = (Vec::new(), 0_u64);
    for same in sorted.chunk_by(|left, right| left.key == right.key) {
        boundaries.push((&same[0].key, total));
        total += same.iter().map(|sample| sample.weight).sum::<u64>();
    }
    let min_weight = (total / parts / MIN_SHARE_DIVISOR).max(1);
    let (mut keys, mut taken) = (Vec::new(), 0_u64);
    for remaining in (2..=parts).rev() {
        // Divide what is left, since a frequent key may have made the previous part too large.
        let target = taken + (total - taken) / remaining;
        let allowed = boundaries
            .iter()
            .filter(|(_, before)| *before >= taken + min_weight && before + min_weight <= total);
        if let Some(&(key, before)) = allowed.min_by_key(|(_, before)| before.abs_diff(target)) {
            keys.push(key.clone());
            taken = before;
        }
    }
    keys
}

/// Returns whether a split at `keys` leaves no part with most of the samples' weight.
fn balances_load(keys: &[Bytes], samples: &[SampledKey]) -> bool {
    let mut weights = vec![0_u64; keys.len() + 1];
    for sample in samples {
        weights[keys.partition_point(|key| *key <= sample.key)] += sample.weight;
    }
    let total: u64 = weights.iter().sum();
    weights.iter().all(|weight| weight * 100 <= total * MAX_SHARE_PERCENT)
}
