//! Plans manual splits: groups the requested keys into one split per region.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::RegionId;
use quorate_proto::keys::show;
use quorate_proto::limits::{OutOfBounds, check_key};
use quorate_proto::text::plural;
use thiserror::Error;

use crate::core::changes::operators::{BY_REQUEST, OperatorCandidate, OperatorGoal};
use crate::core::cluster::tree::{RegionStatus, RegionTree};

/// Maximum number of keys per request.
pub const MAX_SPLIT_KEYS: usize = 1_024;
/// Maximum number of keys in one split of a region. Further keys need further splits.
pub const MAX_KEYS_PER_SPLIT: usize = 64;

/// The reason why a split request is refused.
#[derive(Debug, Error, PartialEq, Eq)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum SplitRefusal {
    #[error("name the keys to split at, or one region to split in half")]
    Nothing,
    #[error("a request may name at most {MAX_SPLIT_KEYS} keys, not {0}")]
    TooManyKeys(usize),
    #[error("cannot split at the empty key: it is the start of the key space")]
    EmptyKey,
    #[error(transparent)]
    LongKey(OutOfBounds),
    #[error("{0} is not known; `quorate region list` shows the known regions")]
    UnknownRegion(RegionId),
    #[error("no known region holds the key {0}; try again in a few seconds")]
    NoRegion(String),
}

/// Validates the keys of a request, once, before any split starts.
///
/// # Errors
/// If there are no keys or too many, or a key is empty or too long. Retrying does not help.
pub fn check_keys(keys: &[Bytes]) -> Result<BTreeSet<Bytes>, SplitRefusal> {
    if keys.is_empty() {
        return Err(SplitRefusal::Nothing);
    }
    if keys.len() > MAX_SPLIT_KEYS {
        return Err(SplitRefusal::TooManyKeys(keys.len()));
    }
    for key in keys {
        if key.is_empty() {
            return Err(SplitRefusal::EmptyKey);
        }
        check_key(key).map_err(SplitRefusal::LongKey)?;
    }
    Ok(keys.iter().cloned().collect())
}

/// Returns one split for each region that has any of `keys` strictly inside it. The result is empty
/// once every key is a region boundary.
///
/// # Errors
/// If no known region contains one of the keys.
pub fn plan(
    tree: &RegionTree,
    keys: &BTreeSet<Bytes>,
) -> Result<Vec<OperatorCandidate>, SplitRefusal> {
    let mut splits: BTreeMap<RegionId, (&RegionStatus, Vec<Bytes>)> = BTreeMap::new();
    for split_key in keys {
        let info = tree.find(split_key).ok_or_else(|| SplitRefusal::NoRegion(show(split_key)))?;
        if info.region.range.start == *split_key {
            continue;
        }
        let (_, region_keys) = splits.entry(info.region.id).or_insert((info, Vec::new()));
        if region_keys.len() < MAX_KEYS_PER_SPLIT {
            region_keys.push(split_key.clone());
        }
    }
    let candidate = |(info, keys): (&RegionStatus, Vec<Bytes>)| OperatorCandidate {
        region: info.region.id,
        epoch: info.region.epoch,
        reason: format!("split at {} on request", plural(keys.len(), "key")),
        goal: OperatorGoal::Split { keys },
        proposer: BY_REQUEST,
    };
    Ok(splits.into_values().map(candidate).collect())
}

/// Returns a split of one region in half by size.
///
/// # Errors
/// If the region is not known.
pub fn halve(tree: &RegionTree, region: RegionId) -> Result<OperatorCandidate, SplitRefusal> {
    let info = tree.get(region).ok_or(SplitRefusal::UnknownRegion(region))?;
    Ok(OperatorCandidate {
        region,
        epoch: info.region.epoch,
        goal: OperatorGoal::Split { keys: Vec::new() },
        proposer: BY_REQUEST,
        reason: "split in half on request".to_owned(),
    })
}
