//! Decides when and where to split a region, and builds the split command.
//!
//! The leader's store checks its regions periodically. [`needs_check`] uses only counters to find
//! regions that may exceed a threshold; [`check`] scans such a region and picks split keys.
//! Placement allocates the new ids ([`ids_request`]), and [`command`] builds the proposal. Nothing
//! is cached: a failed split is planned again.
//!
//! The last region of the key space is kept empty, so it is split as soon as it has any keys: see
//! `sentinel`. Placement decides on splits by load, for which `key_sampler` collects the keys of
//! requests and `load` picks the split keys.

mod load;
mod plan;
mod sentinel;

use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::{Engine, EngineError};
use quorate_proto::{Region, RegionId, key};
use quorate_wire::command::SplitTo;
use quorate_wire::placement::{AskSplitRequest, SplitIds};
use thiserror::Error;

pub(in crate::core) use self::load::{MIN_SAMPLES, plan_by_load};
pub use self::plan::{MAX_PARTS, SplitPlan, plan_half, plan_split};
use crate::core::format::command::{CommandError, split as split_command};
use crate::core::format::region_error::RegionError;
use crate::core::state::directory::{AdmittedRegion, LocalRegion};

/// Split thresholds. The defaults are TiKV's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SplitOptions {
    /// A region with more bytes of keys and values is split.
    pub max_bytes: u64,
    /// A region with more keys is split.
    pub max_keys: u64,
}

impl Default for SplitOptions {
    fn default() -> Self {
        Self { max_bytes: 96 * 1024 * 1024, max_keys: 960_000 }
    }
}

/// The reason why a split is not proposed.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum SplitError {
    /// The split key is not strictly inside the region.
    #[error("split key {} must be inside {region} and above its start key", key::display(key))]
    BadKey {
        /// The region to split.
        region: RegionId,
        /// The invalid split key.
        key: Bytes,
    },
    /// The region has too few keys.
    #[error("{0} has too few keys to be split: at least two are needed")]
    TooSmall(RegionId),
    /// The region has changed, or this store is not its leader.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// Placement's response does not match the request.
    #[error("placement sent {got} sets of ids for {wanted} new regions: retry")]
    Ids {
        /// The number of new regions.
        wanted: usize,
        /// The number of valid id sets received.
        got: usize,
    },
    /// The command is invalid or exceeds a size limit.
    #[error(transparent)]
    Command(#[from] CommandError),
}

/// Minimum number of deletes that triggers a new measurement of a small region.
const MIN_REMOVED_KEYS: u64 = 1_024;
/// Deletes that may only undo small puts trigger a measurement once there is one for each this many
/// bytes that it reads.
const BYTES_PER_REMOVED_KEY: u64 = 4 << 10;

/// Returns true if this store leads the region and [`check`] is worth its cost, because:
///
/// - the region was not measured since the process started or installed a snapshot of it;
/// - its estimated size exceeds a threshold, and an eighth of a threshold was written since the
///   last check;
/// - a quarter of its keys may have been deleted, which the estimate does not reflect;
/// - its size may limit its Raft log, and half of the estimate may be overwritten data; or
/// - it is the cluster's last region (the sentinel) and was written to.
pub fn needs_check(local: &LocalRegion, options: &SplitOptions) -> bool {
    let stats = local.stats();
    let exceeds_threshold = stats.bytes() > options.max_bytes || stats.keys() > options.max_keys;
    let grown = stats.unchecked_bytes() >= options.max_bytes / 8
        || stats.unchecked_keys() >= options.max_keys / 8;
    let Some(region) = local.region().filter(|_| local.view().is_leader()) else { return false };
    let is_sentinel_written = region.is_sentinel() && stats.unchecked_keys() > 0;
    let may_limit_log = local.view().has_long_log() && stats.unchecked_bytes() > stats.bytes() / 2;
    !stats.is_measured()
        || may_limit_log
        || (exceeds_threshold && grown)
        || may_have_shrunk(local, options)
        || is_sentinel_written
}

/// Tells Raft the region's size, which limits the log that it retains for an absent member.
pub(in crate::core) fn publish_size(local: &LocalRegion) {
    let stats = local.stats();
    local.view().set_data_bytes(stats.is_measured().then(|| stats.bytes()));
}

/// Returns true if enough was deleted to justify reading the whole region.
fn may_have_shrunk(local: &LocalRegion, options: &SplitOptions) -> bool {
    let stats = local.stats();
    let min_removed = if stats.bytes() > options.max_bytes / 8 { 1 } else { MIN_REMOVED_KEYS };
    let (removed, keys) = (stats.removed_keys(), stats.keys());
    let added = stats.unchecked_keys().saturating_sub(removed);
    // Small keys that come and go, such as locks, must not cause rereads of large values.
    let is_churn = removed < keys
        && removed.saturating_sub(added) < keys.saturating_sub(added).div_ceil(4)
        && stats.unchecked_bytes() < stats.bytes() / 8
        && removed < stats.bytes() / BYTES_PER_REMOVED_KEY;
    removed >= min_removed.max(keys / 4) && !is_churn
}

/// Assumed minimum size of a pair, for estimating a key count from a size.
const MIN_PAIR_BYTES: u64 = 16;

/// Measures a region and plans its split. Returns `None` if it is within the thresholds or cannot
/// be split. An unmeasured region is scanned only if the engine's estimate suggests that it is
/// large. If a plan is returned, [`needs_check`] stays true until the region has split.
///
/// # Errors
/// The engine failed.
pub fn check(
    engine: &dyn Engine,
    local: &LocalRegion,
    options: &SplitOptions,
) -> Result<Option<SplitPlan>, EngineError> {
    match measure(engine, local, options) {
        // A region with one voter keeps its damage. It must not be read again at every check, or
        // hold up the splits of other regions. It counts as large, so that it is not merged.
        Err(EngineError::Damaged { .. }) => {
            local
                .stats()
                .set_measured(local.stats().bytes().max(options.max_bytes), local.stats().keys());
            Ok(None)
        }
        result => result.inspect(|_| publish_size(local)),
    }
}

fn measure(
    engine: &dyn Engine,
    local: &LocalRegion,
    options: &SplitOptions,
) -> Result<Option<SplitPlan>, EngineError> {
    let Some(region) = local.region() else { return Ok(None) };
    let stats = local.stats();
    let is_sentinel = region.is_sentinel();
    if !stats.is_measured() && !is_sentinel {
        let range = &region.range;
        let bytes = engine.approximate_region_size(&range.start, &range.end)?;
        // Allow for a compression ratio of up to 4.
        let (bytes, small) = (bytes.max(stats.bytes()), options.max_bytes / 4);
        if bytes < small && bytes / MIN_PAIR_BYTES < options.max_keys {
            stats.set_measured(bytes, stats.keys());
            return Ok(None);
        }
    }
    let written_before = stats.written_keys();
    let snapshot = engine.snapshot();
    let mut plan = plan_split(snapshot.as_ref(), &region, options)?;
    if is_sentinel {
        plan.split_keys.extend(sentinel::next_sentinel_start(snapshot.as_ref(), &region.range)?);
    }
    if plan.split_keys.is_empty() {
        stats.set_measured(plan.bytes, plan.keys);
        // Measure again if the region changed during the scan. Writes that the scan missed matter
        // only for the last region (the sentinel), which must be split even for a single key.
        let is_replaced = local.region().is_none_or(|current| !Arc::ptr_eq(&current, &region));
        if is_replaced || (is_sentinel && stats.written_keys() != written_before) {
            stats.invalidate_measurement();
        }
        return Ok(None);
    }
    Ok(Some(plan))
}

/// Sorts, deduplicates and validates split keys.
///
/// # Errors
/// There is no key, or a key is not strictly inside the region.
pub fn validate_keys(region: &Region, keys: Vec<Bytes>) -> Result<Vec<Bytes>, SplitError> {
    let mut keys = keys;
    keys.sort();
    keys.dedup();
    match keys.iter().find(|key| !region.range.can_split_at(key)) {
        Some(key) => Err(SplitError::BadKey { region: region.id, key: key.clone() }),
        None if keys.is_empty() => Err(SplitError::TooSmall(region.id)),
        None => Ok(keys),
    }
}

/// Builds the request to placement for the ids of `count` new regions.
pub fn ids_request(cluster_id: u64, region: &Region, count: usize) -> AskSplitRequest {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    AskSplitRequest { cluster_id, region: Some(region.into()), count }
}

/// Returns the command that splits `admitted` at `keys`, with the ids from placement. Propose it
/// with `suspends_lease`. It is rejected at apply time if the region has changed by then.
///
/// # Errors
/// The region has changed, this store is not its leader, or the keys or ids are invalid.
pub fn command(
    admitted: &AdmittedRegion,
    keys: Vec<Bytes>,
    ids: Vec<SplitIds>,
    time_ms: u64,
) -> Result<Bytes, SplitError> {
    let keys = validate_keys(&admitted.region, keys)?;
    admitted.check_leader()?;
    if !admitted.is_unchanged() {
        let current = admitted.local.region().unwrap_or_else(|| admitted.region.clone());
        return Err(RegionError::EpochNotMatch { current: vec![current] }.into());
    }
    let peers = admitted.region.peers.len();
    let valid_id_sets = ids.iter().filter(|ids| ids.peer_ids.len() == peers).count();
    if ids.len() != keys.len() || valid_id_sets != keys.len() {
        return Err(SplitError::Ids { wanted: keys.len(), got: valid_id_sets });
    }
    let child = |(key, ids): (Bytes, SplitIds)| SplitTo {
        key,
        region_id: ids.region_id,
        peer_ids: ids.peer_ids,
    };
    let children = keys.into_iter().zip(ids).map(child).collect();
    Ok(split_command(admitted.stamp(time_ms), children)?)
}
