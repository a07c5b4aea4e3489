//! Placement's four steps of a merge, made into commands for the logs of source and target.
//!
//! Each is checked here against what this store has, before it is proposed; the state machine
//! checks again what all replicas see alike. What only the leader can see is checked here alone:
//! that every replica of the source is in step before it stops, that every replica of the target
//! has data before the merge is committed (one that came empty could get a snapshot of before the
//! merge, on a store that has no source any more), and that the target is past the merge before the
//! source goes on.
//!
//! **The proof.** A region that stops is lifted to a version [`MERGE_LEAP`] above its own and the
//! target's. The merged target goes one higher, and no version ever falls: so a target that is
//! newer than it was to be, and not above the stopped source, has not merged it and never will. A
//! glance at its range would not do: it may have committed the merge and split off its keys since.
//! What may lift a target by itself so far is another merge; none is begun with it meanwhile.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::multi_raft::{MAX_BEHIND, is_joint};
use quorate_proto::limits::{INITIAL_INDEX, SENTINEL_START};
use quorate_proto::wire::metapb::RegionEpoch;
use quorate_proto::wire::placement::{
    CommitMergeStep, PrepareMergeStep, RefuseMergeStep, RollbackMergeStep,
};
use quorate_proto::{Epoch, KeyRange, LogIndex, Region, RegionId};
use thiserror::Error;

use super::command::{self, CommandError, Stamp};
use super::directory::{LocalRegion, PendingMerge, RegionDirectory, members};
use super::error::RegionError;

/// How far a region that stops is lifted above the target: more than the target can move by splits
/// and changes while the source waits.
pub const MERGE_LEAP: u64 = 1 << 16;

/// Why a step is not taken.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum MergeError {
    /// A rule stands in the way.
    #[error("{region} cannot be merged like that: {reason}")]
    Rule {
        /// The region whose log the step is for.
        region: RegionId,
        /// Which.
        reason: String,
    },
    /// Soon, perhaps: this store lags.
    #[error("{region} cannot be merged yet: {reason}")]
    NotYet {
        /// The region whose log the step is for.
        region: RegionId,
        /// What is missing.
        reason: &'static str,
    },
    /// The region changed meanwhile, or is led elsewhere.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// The command is out of bounds.
    #[error(transparent)]
    Command(#[from] CommandError),
}

/// What two regions are together: the target, one version above both.
///
/// # Errors
/// The source is no neighbour that can be merged.
pub(super) fn union(target: &Region, source: &Region) -> Result<Region, &'static str> {
    check_pair(target, source)?;
    let (left, right) = ordered(target, source);
    let range = KeyRange::new(left.range.start.clone(), right.range.end.clone());
    let version = target.epoch.version.max(source.epoch.version).checked_add(1);
    let version = version.ok_or("its version cannot be")?;
    let epoch = Epoch { version, ..target.epoch };
    Ok(Region { id: target.id, range, epoch, peers: target.peers.clone() })
}

/// True for the region that begins where the first sentinel did. The first versions let no replica merge
/// it, and all replicas have to do the same: so that border stays.
pub(super) fn is_fixed(region: &Region) -> bool {
    region.range.start == SENTINEL_START
}

fn ordered<'a>(one: &'a Region, other: &'a Region) -> (&'a Region, &'a Region) {
    if one.range.start < other.range.start { (one, other) } else { (other, one) }
}

/// Whether two regions may become one.
fn check_pair(target: &Region, source: &Region) -> Result<(), &'static str> {
    let (left, right) = ordered(target, source);
    if source.id == target.id {
        return Err("a region cannot take itself in");
    }
    if left.range.end.is_empty() || left.range.end != right.range.start {
        return Err("source and target are no neighbours");
    }
    if is_fixed(target) || is_fixed(source) {
        return Err("one begins where the first last region did, and is never merged");
    }
    if is_joint(&members(target)) || is_joint(&members(source)) {
        return Err("the replicas of source or target are changing");
    }
    let together = source.peers.iter().all(|peer| target.peer_on(peer.store).is_some());
    if !together || source.peers.len() != target.peers.len() {
        return Err("the replicas of source and target are not on the same stores");
    }
    Ok(())
}

/// The command that stops the source. Propose it with `suspends_lease`.
///
/// # Errors
/// Which rule stands in the way; nothing is to be proposed.
pub fn prepare(
    directory: &RegionDirectory,
    source: &LocalRegion,
    step: &PrepareMergeStep,
    time_ms: u64,
) -> Result<Bytes, MergeError> {
    let region = source.region().ok_or(RegionError::Merging(source.id()))?;
    let id = region.id;
    let rule = |reason: &str| MergeError::Rule { region: id, reason: reason.to_owned() };
    check_leader(source)?;
    check_epoch(&region, step.epoch)?;
    let target = RegionId(step.target_id);
    let target_epoch = Epoch::from(step.target_epoch.ok_or_else(|| rule("it names no epoch"))?);
    let here = directory.get(target).and_then(|target| target.region());
    let here = here.ok_or_else(|| rule("the target is not here, or does not serve"))?;
    if here.epoch != target_epoch {
        let reason = "the target is at another epoch here";
        return Err(MergeError::NotYet { region: id, reason });
    }
    check_pair(&here, &region).map_err(rule)?;
    if here.is_sentinel() || region.is_sentinel() {
        return Err(rule("the cluster's last region is kept empty, and never merged"));
    }
    if waiting_for(directory, id).is_some() {
        return Err(rule("another region waits to be merged into it"));
    }
    if waiting_for(directory, target).is_some() {
        return Err(rule("another region waits to be merged into the target"));
    }
    check_in_step(source).map_err(rule)?;
    Ok(command::prepare_merge(Stamp::of(&region, time_ms), target, target_epoch)?)
}

/// Every replica has answered the leader in its term, none is silent, and none lags by far.
fn check_in_step(local: &LocalRegion) -> Result<(), &'static str> {
    let view = local.view();
    let (lowest_match, committed) = (view.lowest_match().0, view.committed().0);
    if lowest_match == 0 || lowest_match + MAX_BEHIND < committed {
        return Err("a replica of it lags behind, or its leader does not know");
    }
    let peers = view.replication().map(|replication| replication.peers).unwrap_or_default();
    match peers.iter().any(|peer| peer.snapshot || peer.silent_since.is_some()) {
        true => Err("a replica of it is silent, or gets a snapshot"),
        false => Ok(()),
    }
}

/// A region on this store that waits to be merged into this one, as it is now.
fn waiting_for(directory: &RegionDirectory, target: RegionId) -> Option<RegionId> {
    let at = directory.get(target)?.replicated()?.epoch;
    let all = directory.all();
    let waits = |local: &LocalRegion| {
        local.merging().is_some_and(|(_, it)| it.target == target && it.target_epoch == at)
    };
    all.iter().find(|local| waits(local)).map(|local| local.id())
}

/// The command that merges the source into the target. Propose it with `suspends_lease`, so that
/// all replicas hear of it at once.
///
/// # Errors
/// Which rule stands in the way; nothing is to be proposed.
pub fn commit(
    directory: &RegionDirectory,
    target: &LocalRegion,
    step: &CommitMergeStep,
    time_ms: u64,
) -> Result<Bytes, MergeError> {
    let region = target.region().ok_or(RegionError::Merging(target.id()))?;
    let id = region.id;
    let rule = |reason: &str| MergeError::Rule { region: id, reason: reason.to_owned() };
    check_leader(target)?;
    check_epoch(&region, step.epoch)?;
    let asked = Region::try_from(step.source.clone().unwrap_or_default());
    let asked = asked.map_err(|error| rule(&error.to_string()))?;
    let frozen = LogIndex(step.frozen_index);
    let expected = PendingMerge { target: id, target_epoch: region.epoch, frozen };
    let here = directory.get(asked.id).and_then(|source| source.merging());
    let Some((source, merging)) = here else {
        let reason = "the source is not stopped on this store";
        return Err(MergeError::NotYet { region: id, reason });
    };
    if merging != expected || *source != asked {
        return Err(rule("the source is stopped for another target, or by another entry"));
    }
    union(&region, &source).map_err(rule)?;
    if target.view().lowest_match().0 < INITIAL_INDEX {
        let reason = "a replica of the target has no data yet, or its leader does not know";
        return Err(MergeError::NotYet { region: id, reason });
    }
    Ok(command::commit_merge(Stamp::of(&region, time_ms), &source, frozen)?)
}

/// The command that lets a stopped source go on.
///
/// # Errors
/// Which rule stands in the way; nothing is to be proposed.
pub fn rollback(
    source: &LocalRegion,
    step: &RollbackMergeStep,
    time_ms: u64,
) -> Result<Bytes, MergeError> {
    let id = source.id();
    let rule = |reason: &str| MergeError::Rule { region: id, reason: reason.to_owned() };
    let (region, merging) = source.merging().ok_or_else(|| rule("it is not stopped"))?;
    check_leader(source)?;
    check_epoch(&region, step.epoch)?;
    if merging.frozen.0 != step.frozen_index {
        return Err(rule("it is stopped by another entry"));
    }
    let target = Region::try_from(step.target.clone().unwrap_or_default());
    let target = target.map_err(|error| rule(&error.to_string()))?;
    if target.id != merging.target {
        return Err(rule(
            "only the target itself can prove that the region is never merged into it",
        ));
    }
    check_proof(&region, &merging, target.epoch).map_err(rule)?;
    Ok(command::rollback_merge(Stamp::of(&region, time_ms), merging.frozen, target.epoch)?)
}

/// Whether the target's epoch, as it was seen, proves that it has not committed the merge and never
/// will.
///
/// # Errors
/// Why it does not.
pub(super) fn check_proof(
    source: &Region,
    merging: &PendingMerge,
    seen: Epoch,
) -> Result<(), &'static str> {
    if seen == merging.target_epoch || seen.is_stale_against(merging.target_epoch) {
        return Err("the target may still commit the merge: refuse it there first");
    }
    if seen.version >= source.epoch.version {
        return Err("the target may have committed the merge: its version is not below");
    }
    Ok(())
}

/// The command by which a region moves on, so that nothing planned before can apply: a source is
/// merged into it, or it is stopped.
///
/// # Errors
/// The region changed meanwhile, or is led elsewhere.
pub fn refuse(
    target: &LocalRegion,
    step: &RefuseMergeStep,
    time_ms: u64,
) -> Result<Bytes, MergeError> {
    let region = target.region().ok_or(RegionError::Merging(target.id()))?;
    check_leader(target)?;
    check_epoch(&region, step.epoch)?;
    Ok(command::refuse_merge(Stamp::of(&region, time_ms))?)
}

fn check_leader(local: &LocalRegion) -> Result<(), RegionError> {
    if local.view().is_leader() {
        return Ok(());
    }
    Err(RegionError::NotLeader { region: local.id(), leader: local.leader() })
}

fn check_epoch(region: &Arc<Region>, seen: Option<RegionEpoch>) -> Result<(), RegionError> {
    if seen.map(Epoch::from) == Some(region.epoch) {
        return Ok(());
    }
    Err(RegionError::EpochNotMatch { current: vec![Arc::clone(region)] })
}
