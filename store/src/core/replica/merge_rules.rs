//! The deterministic rules of a merge, which the leader checks before it proposes a step and every
//! replica checks when it applies one.
//!
//! **The rollback proof.** Freezing raises the source's version to [`MERGE_VERSION_GAP`] above the
//! greater of the two regions' versions. The target commits only at the epoch that the merge
//! expects. Committing raises its version above the source's, and epochs never decrease. So if the
//! target's epoch is newer than the merge expects, but its version is below the frozen source's, it
//! has not committed the merge and never will. The gap keeps a rollback possible: splits cannot
//! raise the target's version that far. Another merge could, so the target must not take part in
//! one while the source is frozen. The target's range would prove nothing: it may have committed
//! the merge and split those keys off.

use quorate_consensus::members::is_joint;
use quorate_proto::generation::MAX_RAISED;
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::{Epoch, KeyRange, Region};

use crate::core::state::directory::{PendingMerge, members};

/// How far freezing raises a source's version above the target's. It exceeds what splits and other
/// changes can add to the target's version while the source waits.
pub const MERGE_VERSION_GAP: u64 = 1 << 16;

/// Returns the result of the merge: the target with both ranges and a version above both.
///
/// # Errors
/// The two regions cannot be merged.
pub(in crate::core) fn merged_region(
    target: &Region,
    source: &Region,
) -> Result<Region, &'static str> {
    check_pair(target, source)?;
    let (left, right) = ordered(target, source);
    let range = KeyRange::new(left.range.start.clone(), right.range.end.clone());
    let version = target.epoch.version.max(source.epoch.version).checked_add(1);
    let version = version.ok_or("the epoch version is too large to increment")?;
    let epoch = Epoch { version, ..target.epoch };
    Ok(Region { id: target.id, range, epoch, peers: target.peers.clone() })
}

/// Returns whether an epoch may be raised from `from` to `to`: both counters grow, and leave room
/// for later splits and merges.
pub(in crate::core) fn is_valid_raise(from: Epoch, to: Epoch) -> bool {
    let grows = |from, to| from < to && to <= MAX_RAISED;
    grows(from.version, to.version) && grows(from.conf_ver, to.conf_ver)
}

/// Returns true for the region that starts at `SENTINEL_START`, where a new cluster's last region
/// begins. Every release refuses to merge it, and all replicas must apply an old command
/// identically, so that boundary is permanent.
pub(in crate::core) fn starts_at_initial_sentinel(region: &Region) -> bool {
    region.range.start == SENTINEL_START
}

fn ordered<'a>(one: &'a Region, other: &'a Region) -> (&'a Region, &'a Region) {
    if one.range.start < other.range.start { (one, other) } else { (other, one) }
}

/// Checks that two regions can be merged.
pub(in crate::core) fn check_pair(target: &Region, source: &Region) -> Result<(), &'static str> {
    let (left, right) = ordered(target, source);
    if source.id == target.id {
        return Err("a region cannot merge with itself");
    }
    if left.range.end.is_empty() || left.range.end != right.range.start {
        return Err("source and target are not adjacent");
    }
    if starts_at_initial_sentinel(target) || starts_at_initial_sentinel(source) {
        return Err("source or target starts at a permanent region boundary, created at bootstrap");
    }
    if is_joint(&members(target)) || is_joint(&members(source)) {
        return Err("source or target has a membership change in progress");
    }
    let is_colocated = source.peers.iter().all(|peer| target.peer_on(peer.store).is_some());
    if !is_colocated || source.peers.len() != target.peers.len() {
        return Err("the replicas of source and target are not on the same stores");
    }
    Ok(())
}

/// Checks that the target's observed epoch proves that it has not committed the merge and never
/// will.
///
/// # Errors
/// Returns the reason why the epoch does not prove that.
pub(in crate::core) fn check_rollback_proof(
    source: &Region,
    merging: &PendingMerge,
    seen: Epoch,
) -> Result<(), &'static str> {
    if seen == merging.target_epoch || seen.is_stale_against(merging.target_epoch) {
        return Err("the target may still commit the merge: send it RefuseMerge first");
    }
    if seen.version >= source.epoch.version {
        return Err("the target may have committed the merge: its version is too high");
    }
    Ok(())
}
