//! Validates placement's four merge steps and turns them into commands for the source and target.
//!
//! Each step is checked against local state before it is proposed, and the state machine repeats
//! the checks that are deterministic. Three are made only here, because only the leader can make
//! them:
//!
//! - every source replica is caught up before `PrepareMerge` *freezes* (stops) the source;
//! - every target replica has data before the merge commits (otherwise it could receive a pre-merge
//!   snapshot on a store that no longer has the source);
//! - the target can no longer commit the merge before the source resumes.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::members::MAX_BEHIND;
use quorate_proto::limits::INITIAL_INDEX;
use quorate_proto::wire::metapb::RegionEpoch;
use quorate_proto::wire::placement::{
    CommitMergeStep, PrepareMergeStep, RefuseMergeStep, RollbackMergeStep,
};
use quorate_proto::{Epoch, LogIndex, Region, RegionId};
use thiserror::Error;

use crate::core::format::command::{self, CommandError, Stamp};
use crate::core::format::region_error::RegionError;
use crate::core::replica::merge_rules::{check_pair, check_rollback_proof, merged_region};
use crate::core::state::directory::{LocalRegion, PendingMerge, RegionDirectory};

/// The reason why a merge step is not proposed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum MergeError {
    /// The step violates a rule.
    #[error("{region} cannot be merged as requested: {reason}")]
    Rule {
        /// The region whose log the step is for.
        region: RegionId,
        /// The violated rule.
        reason: String,
    },
    /// This store lags; the step may succeed later.
    #[error("{region} cannot be merged yet: {reason}")]
    NotReady {
        /// The region whose log the step is for.
        region: RegionId,
        /// The unmet precondition.
        reason: &'static str,
    },
    /// The region has changed, or this store is not its leader.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// The command is invalid or exceeds a size limit.
    #[error(transparent)]
    Command(#[from] CommandError),
}

/// Returns the `PrepareMerge` command, which freezes the source. Propose it with `suspends_lease`,
/// which blocks lease reads until it is applied.
///
/// # Errors
/// Returns the failed precondition; nothing must be proposed.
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
    let target_epoch = Epoch::from(step.target_epoch.ok_or_else(|| rule("no target epoch"))?);
    let local_target = directory.get(target).and_then(|target| target.region());
    let local_target =
        local_target.ok_or_else(|| rule("the target is not serving on this store"))?;
    if local_target.epoch != target_epoch {
        let reason = "the target has a different epoch on this store";
        return Err(MergeError::NotReady { region: id, reason });
    }
    check_pair(&local_target, &region).map_err(rule)?;
    if local_target.is_sentinel() || region.is_sentinel() {
        return Err(rule("the cluster's last region is kept empty, and never merged"));
    }
    if pending_source(directory, id).is_some() {
        return Err(rule("another region waits to be merged into it"));
    }
    if pending_source(directory, target).is_some() {
        return Err(rule("another region waits to be merged into the target"));
    }
    check_replicas_caught_up(source)?;
    Ok(command::prepare_merge(Stamp::of(&region, time_ms), target, target_epoch)?)
}

/// Checks that every replica has responded in this term, is reachable and does not lag far behind.
fn check_replicas_caught_up(local: &LocalRegion) -> Result<(), MergeError> {
    let (region, view) = (local.id(), local.view());
    let rule = |reason: &str| Err(MergeError::Rule { region, reason: reason.to_owned() });
    let (lowest_match, committed) = (view.lowest_match().0, view.committed().0);
    let peers = view.replication().map(|replication| replication.peers).unwrap_or_default();
    if peers.iter().any(|peer| peer.needs_snapshot || peer.unresponsive_since.is_some()) {
        rule("a replica is unreachable or is receiving a snapshot")
    } else if lowest_match == 0 {
        // A new leader learns its replicas' progress within a tick.
        Err(MergeError::NotReady { region, reason: "the progress of a replica is unknown" })
    } else if peers.iter().any(|peer| peer.stalled) || lowest_match + MAX_BEHIND < committed {
        rule("a replica lags behind")
    } else {
        Ok(())
    }
}

/// Returns a local region that is frozen for a merge into `target` at its current epoch, if any.
fn pending_source(directory: &RegionDirectory, target: RegionId) -> Option<RegionId> {
    let epoch = directory.get(target)?.replicated_region()?.epoch;
    let all = directory.all();
    let is_frozen_for_target = |local: &LocalRegion| {
        local.merging().is_some_and(|(_, it)| it.target == target && it.target_epoch == epoch)
    };
    all.iter().find(|local| is_frozen_for_target(local)).map(|local| local.id())
}

/// Returns the `CommitMerge` command for the target. Propose it with `suspends_lease`, which also
/// makes the leader broadcast the commit index immediately, so that followers apply the merge
/// without waiting for a heartbeat.
///
/// # Errors
/// Returns the failed precondition; nothing must be proposed.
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
    let requested = Region::try_from(step.source.clone().unwrap_or_default());
    let requested = requested.map_err(|error| rule(&error.to_string()))?;
    let frozen = LogIndex(step.frozen_index);
    let expected = PendingMerge { target: id, target_epoch: region.epoch, frozen_index: frozen };
    let local_source = directory.get(requested.id).and_then(|source| source.merging());
    let Some((source, merging)) = local_source else {
        let reason = "the source has no pending PrepareMerge on this store";
        return Err(MergeError::NotReady { region: id, reason });
    };
    if merging != expected || *source != requested {
        return Err(rule("the source's PrepareMerge has another target or log index"));
    }
    merged_region(&region, &source).map_err(rule)?;
    if target.view().lowest_match().0 < INITIAL_INDEX {
        let reason = "a replica of the target has no data yet, or its progress is unknown";
        return Err(MergeError::NotReady { region: id, reason });
    }
    Ok(command::commit_merge(Stamp::of(&region, time_ms), &source, frozen)?)
}

/// Returns the `RollbackMerge` command, which resumes a frozen source.
///
/// # Errors
/// Returns the failed precondition; nothing must be proposed.
pub fn rollback(
    source: &LocalRegion,
    step: &RollbackMergeStep,
    time_ms: u64,
) -> Result<Bytes, MergeError> {
    let id = source.id();
    let rule = |reason: &str| MergeError::Rule { region: id, reason: reason.to_owned() };
    let (region, merging) =
        source.merging().ok_or_else(|| rule("it has no pending PrepareMerge"))?;
    check_leader(source)?;
    check_epoch(&region, step.epoch)?;
    if merging.frozen_index.0 != step.frozen_index {
        return Err(rule("its pending PrepareMerge is at another log index"));
    }
    let target = Region::try_from(step.target.clone().unwrap_or_default());
    let target = target.map_err(|error| rule(&error.to_string()))?;
    if target.id != merging.target {
        return Err(rule("the rollback step names a region other than the merge's target"));
    }
    check_rollback_proof(&region, &merging, target.epoch).map_err(rule)?;
    Ok(command::rollback_merge(Stamp::of(&region, time_ms), merging.frozen_index, target.epoch)?)
}

/// Returns the `RefuseMerge` command. It raises the region's version, which invalidates any merge
/// step planned earlier, whether the region is its source or its target.
///
/// # Errors
/// The region has changed, or this store is not its leader.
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

/// Returns the `CommitMerge` command for a local region that is frozen for a merge into `target` at
/// its current epoch, if there is one. Replicas that lack the source's log are rebuilt.
pub(in crate::core) fn commit_pending(
    directory: &RegionDirectory,
    target: &Region,
    time_ms: u64,
) -> Option<Result<Bytes, MergeError>> {
    let (source, merging) = directory.get(pending_source(directory, target.id)?)?.merging()?;
    let command = command::commit_merge(Stamp::of(target, time_ms), &source, merging.frozen_index);
    Some(command.map_err(MergeError::from))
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
