//! The region merge protocol: derives the next step of a merge or of its rollback.
//!
//! The step is derived afresh each time from the two reported regions and the operator's goal;
//! there is no other state (`docs/design/regions.md#merges`). There are two goals:
//! * [`OperatorGoal::MergeInto`]: the source freezes, which means that it stops serving
//!   ([`OperatorStep::PrepareMerge`]). Once all its replicas have its whole log, it is merged into
//!   the target ([`OperatorStep::CommitMerge`]). The merge is done when the target owns the
//!   source's keys. If it times out or is cancelled, if it waits for an unreachable replica, or if
//!   the target changes for another reason, the operator becomes a rollback.
//! * [`OperatorGoal::RollBackMerge`]: if the source is frozen, the target bumps its epoch version,
//!   so that a pending `CommitMerge` cannot apply ([`OperatorStep::RefuseMerge`]), and then the
//!   source resumes ([`OperatorStep::RollbackMerge`]). A source that is not frozen may still have
//!   `PrepareMerge` in its log, so it bumps its own version, after which that entry cannot apply.
//!
//! An operator therefore ends only when another region with a higher version owns the source's
//! keys, or when the source is reported to serve at a newer epoch than that of `PrepareMerge`.
//! Until then, neither region takes part in another merge ([`OperatorController::may_merge`]).
//!
//! A source may safely resume if the target's epoch is newer than the one the merge expected (so
//! the merge can no longer commit), and the target's version is below the source's (so it has not
//! committed). Freezing raises the source's version far above the target's, and a committed merge
//! raises the target's higher still.
//!
//! [`rules`] decides which regions may be merged at all, and [`ages`] which are too new to merge.
//!
//! [`OperatorController::may_merge`]: crate::core::changes::operators::OperatorController::may_merge

use std::time::Duration;

use quorate_proto::limits::INITIAL_INDEX;
use quorate_proto::{Epoch, RegionId, StoreId};

pub mod ages;
pub mod rules;

use crate::core::changes::operators::{
    Operator, OperatorGoal, OperatorOutcome, OperatorProgress, OperatorStep,
};
use crate::core::cluster::tree::{RegionStatus, RegionTree, ReportedMerge};

/// How long a frozen source waits for a silent replica whose store has also stopped reporting.
const FAILED_STORE_WAIT: Duration = Duration::from_secs(1);
/// The same if the store still reports. This leaves time for a better-connected voter to take over
/// the source and finish the merge.
const BROKEN_LINK_WAIT: Duration = Duration::from_millis(2_500);

/// The next action for a merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeStep {
    /// Send this step to the leader of a region, for exactly this epoch.
    Order {
        /// The region that executes the step: the source or the target.
        at: RegionId,
        /// That region's reported epoch.
        epoch: Epoch,
        /// The step to send.
        step: OperatorStep,
    },
    /// Wait for the described condition.
    Wait(String),
    /// The merge can no longer succeed and must be rolled back, with this outcome.
    Abort(OperatorOutcome),
    /// The operator has ended.
    Finished(OperatorOutcome),
}

/// Returns the next action for a merge or its rollback. Any other operator ends as superseded.
/// `is_overdue` returns whether a store's report to placement is overdue.
pub fn next(
    tree: &RegionTree,
    operator: &Operator,
    is_overdue: impl Fn(StoreId) -> bool,
    now_ms: u64,
) -> MergeStep {
    let (is_merge, target, start) = match &operator.goal {
        OperatorGoal::MergeInto { target, start } => (true, *target, start),
        OperatorGoal::RollBackMerge { target, start } => (false, *target, start),
        OperatorGoal::TransferLeader { .. }
        | OperatorGoal::Split { .. }
        | OperatorGoal::SplitByLoad { .. }
        | OperatorGoal::Members(_)
        | OperatorGoal::LeaveJoint => {
            return MergeStep::Finished(OperatorOutcome::Superseded);
        }
    };
    let id = operator.region;
    let Some(source) = tree.get(id) else {
        // Either a region with a higher version has replaced the source in the tree, or the source
        // was never reported to this placement leader.
        let newer =
            tree.find(start).filter(|info| info.region.epoch.version > operator.epoch.version);
        return match newer {
            Some(info) if info.region.id == target && is_merge => {
                MergeStep::Finished(OperatorOutcome::Done)
            }
            Some(_) => MergeStep::Finished(OperatorOutcome::Superseded),
            None => MergeStep::Wait(format!("a report of {id}")),
        };
    };
    let is_timed_out = is_merge && now_ms >= operator.deadline_ms;
    match &source.merging {
        _ if is_timed_out => MergeStep::Abort(OperatorOutcome::TimedOut),
        // Region metadata saved by a previous placement leader does not say whether the region is
        // frozen.
        None if !source.leader_reported => {
            MergeStep::Wait(format!("a report from the leader of {id}"))
        }
        None if operator.epoch.is_stale_against(source.region.epoch) => {
            MergeStep::Finished(match is_merge {
                true => OperatorOutcome::Superseded,
                false => OperatorOutcome::Done,
            })
        }
        // A stale report from a former leader of the region.
        None if source.region.epoch != operator.epoch => {
            MergeStep::Wait(format!("the newest epoch of {id}, which is not reported yet"))
        }
        None if is_merge => prepare(tree, source, target),
        None => {
            MergeStep::Order { at: id, epoch: source.region.epoch, step: OperatorStep::RefuseMerge }
        }
        Some(merging) if is_merge => commit(tree, source, merging, target, is_overdue),
        Some(merging) => roll_back(tree, source, merging),
    }
}

/// Returns whether the operator's region is gone and the target owns its keys. The version check
/// rules out a stale target from before the source was split from it.
pub fn is_merged(tree: &RegionTree, operator: &Operator) -> bool {
    // A rollback can end in a merge too, if `CommitMerge` applied first.
    let (OperatorGoal::MergeInto { target, start } | OperatorGoal::RollBackMerge { target, start }) =
        &operator.goal
    else {
        return false;
    };
    tree.get(operator.region).is_none()
        && tree.find(start).is_some_and(|info| {
            info.region.id == *target && info.region.epoch.version > operator.epoch.version
        })
}

/// Returns the next action for a source that is not yet frozen.
fn prepare(tree: &RegionTree, source: &RegionStatus, target: RegionId) -> MergeStep {
    let Some(neighbour) = tree.get(target) else {
        return MergeStep::Abort(OperatorOutcome::Failed(format!("{target} is gone")));
    };
    if !neighbour.leader_reported {
        return MergeStep::Wait(format!("a report from the leader of {target}"));
    }
    if let Err(why) = rules::check_pair(source, neighbour) {
        return MergeStep::Abort(OperatorOutcome::Failed(why.to_string()));
    }
    let target_epoch = neighbour.region.epoch;
    let step = OperatorStep::PrepareMerge { target, target_epoch };
    MergeStep::Order { at: source.region.id, epoch: source.region.epoch, step }
}

/// Returns the next action for a frozen source.
fn commit(
    tree: &RegionTree,
    source: &RegionStatus,
    merging: &ReportedMerge,
    target: RegionId,
    is_overdue: impl Fn(StoreId) -> bool,
) -> MergeStep {
    if merging.target != target {
        let why = format!("it is frozen for a merge into {}, not into {target}", merging.target);
        return MergeStep::Abort(OperatorOutcome::Failed(why));
    }
    match target_epoch_state(tree, merging) {
        TargetEpoch::Newer(_) => {
            MergeStep::Abort(OperatorOutcome::Failed(format!("{target} changed during the merge")))
        }
        TargetEpoch::Unknown => wait_for_target_epoch(target),
        TargetEpoch::Expected if !merging.replicated_to_all => {
            await_replicas(source, merging, is_overdue)
        }
        TargetEpoch::Expected => {
            // A new leader of the target does not commit the merge until all replicas have responded.
            let unreachable = tree
                .get(target)
                .and_then(|info| unreachable_without(info, INITIAL_INDEX, is_overdue));
            if let Some(store) = unreachable {
                let why = format!("the replica of {target} on {store} is unreachable");
                return MergeStep::Abort(OperatorOutcome::Failed(why));
            }
            let (source, frozen) = (source.region.clone(), merging.frozen_index);
            let step = OperatorStep::CommitMerge { source, frozen };
            MergeStep::Order { at: target, epoch: merging.target_epoch, step }
        }
    }
}

/// Returns the next action for a frozen source whose `PrepareMerge` entry is not on all replicas.
fn await_replicas(
    source: &RegionStatus,
    merging: &ReportedMerge,
    is_overdue: impl Fn(StoreId) -> bool,
) -> MergeStep {
    match unreachable_without(source, merging.frozen_index.0, is_overdue) {
        Some(store) => {
            let why = format!("its replica on {store} is unreachable");
            MergeStep::Abort(OperatorOutcome::Failed(why))
        }
        None => MergeStep::Wait(format!(
            "every replica of {} to catch up to log entry {}",
            source.region.id, merging.frozen_index.0
        )),
    }
}

/// Returns the store of an unreachable replica that is not known to have the log entry `index`.
fn unreachable_without(
    info: &RegionStatus,
    index: u64,
    is_overdue: impl Fn(StoreId) -> bool,
) -> Option<StoreId> {
    info.progress.iter().filter(|it| it.matched.0 < index).find_map(|progress| {
        let store = info.region.peer(progress.peer)?.store;
        let limit = if is_overdue(store) { FAILED_STORE_WAIT } else { BROKEN_LINK_WAIT };
        (progress.silent_for >= limit).then_some(store)
    })
}

/// Returns the next action for a frozen source that is to resume.
fn roll_back(tree: &RegionTree, source: &RegionStatus, merging: &ReportedMerge) -> MergeStep {
    let (id, target) = (source.region.id, merging.target);
    match target_epoch_state(tree, merging) {
        TargetEpoch::Expected => {
            let (epoch, step) = (merging.target_epoch, OperatorStep::RefuseMerge);
            MergeStep::Order { at: target, epoch, step }
        }
        TargetEpoch::Unknown => wait_for_target_epoch(target),
        TargetEpoch::Newer(info) if info.region.epoch.version < source.region.epoch.version => {
            let (epoch, target) = (source.region.epoch, info.region.clone());
            let step = OperatorStep::RollbackMerge { frozen: merging.frozen_index, target };
            MergeStep::Order { at: id, epoch, step }
        }
        // The target's version shows that the merge has committed. The source is still in the tree,
        // so the target has split the source's keys off again, to a region that is not reported
        // yet.
        TargetEpoch::Newer(_) => {
            MergeStep::Wait(format!("a report from the region that now owns the keys of {id}"))
        }
    }
}

/// How the target's reported epoch compares with the one that the merge expects.
enum TargetEpoch<'a> {
    /// The target is at exactly that epoch.
    Expected,
    /// The target is at a newer epoch.
    Newer(&'a RegionStatus),
    /// The target has not been reported at that epoch or later.
    Unknown,
}

fn target_epoch_state<'a>(tree: &'a RegionTree, merging: &ReportedMerge) -> TargetEpoch<'a> {
    let Some(target) = tree.get(merging.target) else { return TargetEpoch::Unknown };
    let epoch = target.region.epoch;
    if epoch == merging.target_epoch {
        TargetEpoch::Expected
    } else if epoch.is_stale_against(merging.target_epoch) {
        TargetEpoch::Unknown
    } else {
        TargetEpoch::Newer(target)
    }
}

fn wait_for_target_epoch(target: RegionId) -> MergeStep {
    MergeStep::Wait(format!("the newest epoch of {target}, which is not reported yet"))
}

/// Returns the regions after and before `info`, if they are known.
pub fn neighbours<'a>(
    tree: &'a RegionTree,
    info: &RegionStatus,
) -> (Option<&'a RegionStatus>, Option<&'a RegionStatus>) {
    let range = &info.region.range;
    let right = tree.find(&range.end).filter(|other| other.region.range.start == range.end);
    let right = right.filter(|_| !range.end.is_empty());
    let left = tree.left_neighbour(&range.start);
    (right.map(AsRef::as_ref), left.map(AsRef::as_ref))
}

/// Returns the progress of a merge or its rollback as a list of steps; `None` for other goals.
pub fn progress(tree: &RegionTree, operator: &Operator) -> Option<OperatorProgress> {
    let id = operator.region;
    let source = tree.get(id);
    let merging = source.and_then(|source| source.merging);
    let has_merged = is_merged(tree, operator);
    let steps = match &operator.goal {
        OperatorGoal::MergeInto { target, .. } => vec![
            (format!("freeze {id}"), merging.is_some() || has_merged),
            (
                format!("every replica of {id} has caught up"),
                merging.is_some_and(|merging| merging.replicated_to_all) || has_merged,
            ),
            (format!("{target} absorbs {id}"), has_merged),
        ],
        OperatorGoal::RollBackMerge { target, .. } => {
            let target_epoch_changed =
                merging.is_none_or(|merging| match target_epoch_state(tree, &merging) {
                    TargetEpoch::Expected | TargetEpoch::Unknown => false,
                    TargetEpoch::Newer(_) => true,
                });
            let has_resumed = source.is_some_and(|source| {
                source.merging.is_none() && source.region.epoch != operator.epoch
            });
            vec![
                (
                    format!("{target} can no longer absorb {id}"),
                    target_epoch_changed && source.is_some(),
                ),
                (format!("{id} resumes"), has_resumed),
            ]
        }
        OperatorGoal::TransferLeader { .. }
        | OperatorGoal::Split { .. }
        | OperatorGoal::SplitByLoad { .. }
        | OperatorGoal::Members(_)
        | OperatorGoal::LeaveJoint => {
            return None;
        }
    };
    let done = steps.iter().take_while(|(_, done)| *done).count();
    Some(OperatorProgress {
        steps: steps.into_iter().map(|(step, _)| step).collect(),
        steps_done: done,
    })
}
