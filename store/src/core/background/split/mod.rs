//! Decides where to split a region, and builds the split command.
//!
//! The scan that [measures](super::measure) a region also picks its split keys, which [`planned`]
//! returns until the region has split. Placement allocates the new ids ([`ids_request`]), and
//! [`command`] builds the proposal.
//!
//! The last region of the key space is kept empty, so it is split as soon as it has any keys: see
//! `sentinel`. Placement decides on splits by load, for which `key_sampler` collects the keys of
//! requests and `load` picks the split keys.

mod load;
mod plan;
mod sentinel;

use bytes::Bytes;
use quorate_engine::{EngineError, Reader};
use quorate_proto::wire::command::SplitTo;
use quorate_proto::wire::placement::{AskSplitRequest, SplitIds};
use quorate_proto::{Region, RegionId, keys};
use thiserror::Error;

pub(in crate::core) use self::load::{MIN_SAMPLES, plan_by_load};
pub use self::plan::{MAX_PARTS, plan_half};
use crate::core::format::command::{CommandError, split as split_command};
use crate::core::format::region_error::RegionError;
use crate::core::state::directory::{AdmittedRegion, LocalRegion};
use crate::core::state::size::{RegionSize, Scan};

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

impl SplitOptions {
    /// Returns the largest size at which a region is not split.
    pub fn limit(&self) -> RegionSize {
        RegionSize { bytes: self.max_bytes, keys: self.max_keys }
    }
}

/// The reason why a split is not proposed.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum SplitError {
    /// The split key is not strictly inside the region.
    #[error("split key {} must be inside {region} and above its start key", keys::show(key))]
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

/// Passes each record of a region to `visit`. Returns the region's size, and its split keys if it
/// exceeds a threshold or is a sentinel with keys.
pub(super) fn scan_and_plan(
    reader: &dyn Reader,
    region: &Region,
    options: &SplitOptions,
    visit: plan::Visit<'_>,
) -> Result<Scan, EngineError> {
    let mut scan = plan::plan_split(reader, region, options.limit(), visit)?;
    if region.is_sentinel() {
        scan.split_keys.extend(sentinel::next_sentinel_start(reader, &region.range)?);
    }
    Ok(scan)
}

/// Returns the keys at which a region should split now, if this store leads it.
pub fn planned(local: &LocalRegion, options: &SplitOptions) -> Option<Vec<Bytes>> {
    let region = local.region().filter(|_| local.view().is_leader())?;
    let (reading, limit) = (local.size().read(), options.limit());
    let scan = reading.scan.filter(|scan| !scan.split_keys.is_empty())?;
    let is_needed = region.is_sentinel() || (scan.limit == limit && reading.size.exceeds(limit));
    is_needed.then(|| scan.split_keys.clone())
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
