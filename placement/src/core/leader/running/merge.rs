//! Drives region merges on the placement leader: sends merge steps to stores, ends operators and
//! records events.
//!
//! A merge first *freezes* its source region (`PrepareMerge`), which then serves no requests. A
//! frozen region that has no merge operator gets a rollback operator, regardless of how it was
//! frozen.

use quorate_proto::RegionId;

use super::RunningChanges;
use crate::core::changes::operators::{
    BY_REQUEST, MergeError, Operator, OperatorCandidate, OperatorError, OperatorGoal,
    OperatorOutcome, OperatorStep,
};
use crate::core::cluster::events::Severity;
use crate::core::cluster::tree::{RegionStatus, RegionTree, ReportedMerge};
use crate::core::leader::facts::Facts;
use crate::core::leader::journal::Journal;
use crate::core::scheduling::checker::merge as checker;
use crate::core::scheduling::merge::{self, MergeStep, rules};
use crate::core::scheduling::view::ClusterView;

const PROPOSER: &str = "merge-checker";

impl RunningChanges {
    /// Advances a region's merge, or starts its rollback. Returns false if the region is not the
    /// source of a merge.
    pub(super) fn advance_merge(
        &mut self,
        facts: &Facts<'_>,
        region: RegionId,
        journal: &mut Journal,
    ) -> bool {
        let frozen_merge = facts.tree.get(region).and_then(|info| info.merging);
        let operator = self.operators.of(region).cloned();
        match (operator, frozen_merge) {
            (Some(operator), _) if operator.goal.merge_target().is_some() => {
                self.drive_merge(facts, &operator, journal);
            }
            (Some(_), Some(merging)) => {
                let why = format!("{region} is frozen for a merge into {}", merging.target);
                self.abort_operator(
                    facts.tree,
                    region,
                    OperatorOutcome::Failed(why),
                    facts.now_ms,
                    journal,
                );
                self.regions_to_advance.insert(region);
            }
            (None, Some(merging)) => {
                self.start_rollback(facts.tree, region, &merging, facts.now_ms, journal)
            }
            (Some(_) | None, None) => return false,
        }
        true
    }

    fn drive_merge(&mut self, facts: &Facts<'_>, operator: &Operator, journal: &mut Journal) {
        let region = operator.region;
        let is_overdue = |store| facts.stores.is_report_overdue(store, facts.now);
        match merge::next(facts.tree, operator, is_overdue, facts.now_ms) {
            MergeStep::Finished(outcome) => {
                return self.end_merge(facts.tree, operator, outcome, facts.now_ms, journal);
            }
            MergeStep::Abort(outcome) => {
                return self.abort_merge(facts.tree, region, outcome, facts.now_ms, journal);
            }
            MergeStep::Wait(why) => self.operators.set_step(region, None, why),
            MergeStep::Order { at, epoch, step } => {
                check_merge_step(facts.tree, operator, at, &step);
                // Send the step only once the operator is in placement's replicated state.
                // `PrepareMerge` also needs the source's current peer list to be there, for the
                // reason that `Reports::routes_of` gives. That list is proposed before the
                // operator, but separately, so its proposal may have been rejected even though the
                // operator's was applied.
                let saved = facts.state.saved_regions().get(region).map(|info| info.region.epoch);
                let is_prepare_merge = matches!(step, OperatorStep::PrepareMerge { .. });
                let is_durable = facts.state.operators().get(&operator.id)
                    == self.operators.of(region)
                    && (!is_prepare_merge
                        || saved.is_some_and(|saved| saved.conf_ver >= epoch.conf_ver));
                let (step, wait_reason) = if is_durable {
                    (Some((step, epoch)), String::new())
                } else {
                    (None, "placement to persist the operator".to_owned())
                };
                self.operators.set_step_at(region, at, step, wait_reason);
            }
        }
        // Only a rollback gets here after its deadline: an overdue merge was aborted above.
        if facts.now_ms >= operator.deadline_ms {
            self.operators.extend_deadline(region, facts.now_ms);
            let text = format!(
                "{region} missed the deadline to {}: it serves again once both regions' leaders \
                 respond",
                operator.goal
            );
            journal.emit(Severity::Critical, "merge-stuck", text, region, facts.now_ms);
        }
    }

    fn start_rollback(
        &mut self,
        tree: &RegionTree,
        region: RegionId,
        merging: &ReportedMerge,
        now_ms: u64,
        journal: &mut Journal,
    ) {
        let Some(info) = tree.get(region) else { return };
        let target = merging.target;
        let candidate = OperatorCandidate {
            region,
            epoch: info.region.epoch,
            goal: OperatorGoal::RollBackMerge { target, start: info.region.range.start.clone() },
            proposer: PROPOSER,
            reason: "the region is frozen but no merge is running".to_owned(),
        };
        let what = format!("{}: {}", candidate.goal, candidate.reason);
        // Only an existing operator could block this one, and the region has none.
        if self.operators.start(candidate, now_ms).is_ok() {
            journal.record(region, PROPOSER, what, now_ms);
            self.regions_to_advance.insert(region);
        }
    }

    fn end_merge(
        &mut self,
        tree: &RegionTree,
        operator: &Operator,
        outcome: OperatorOutcome,
        now_ms: u64,
        journal: &mut Journal,
    ) {
        let region = operator.region;
        self.regions_to_advance.insert(region);
        let Some(target) = operator.goal.merge_target() else { return };
        // A rollback operator also ends here if the merge committed before it could roll back.
        let (at, kind, text) = if merge::is_merged(tree, operator) {
            (target, "merged", format!("{target} absorbed {region}"))
        } else if outcome == OperatorOutcome::Done {
            let text = format!("{region} resumed: {target} did not merge it");
            (region, "merge-rolled-back", text)
        } else {
            (region, "merge-overtaken", format!("{region} {}: {outcome}", operator.goal))
        };
        journal.record(at, &operator.proposer, text.clone(), now_ms);
        journal.emit(Severity::Info, kind, text, region, now_ms);
        self.operators.end(region, outcome, now_ms);
    }

    /// Aborts a merge. If one of its steps was already sent, the operator ends only once that step
    /// can no longer take effect.
    pub(super) fn abort_merge(
        &mut self,
        tree: &RegionTree,
        region: RegionId,
        why: OperatorOutcome,
        now_ms: u64,
        journal: &mut Journal,
    ) {
        self.regions_to_advance.insert(region);
        let Some(operator) = self.operators.of(region) else { return };
        let id = operator.id;
        let by = operator.proposer.clone();
        let what = operator.goal.to_string();
        let target = tree.get(region).and_then(|info| info.merging).map(|it| it.target);
        if !self.operators.convert_to_rollback(region, &why, target, now_ms) {
            return self.abort_operator(tree, region, why, now_ms, journal);
        }
        let text = format!("{what}: {why}; operator {id} rolls it back");
        journal.record(region, &by, text.clone(), now_ms);
        if why != OperatorOutcome::Cancelled {
            let text = format!("{region} {text}");
            journal.emit(Severity::Warning, "operator-failed", text, region, now_ms);
        }
    }

    /// Starts a merge that has passed its checks.
    pub(super) fn start_merge(
        &mut self,
        facts: &Facts<'_>,
        candidate: OperatorCandidate,
        journal: &mut Journal,
    ) -> Result<u64, OperatorError> {
        let region = candidate.region;
        let text = format!("{region} will {}: {}", candidate.goal, candidate.reason);
        let id = self.operators.start(candidate, facts.now_ms)?;
        journal.emit(Severity::Info, "merge-begun", text, region, facts.now_ms);
        self.regions_to_advance.insert(region);
        Ok(id)
    }

    /// Starts a merge that a user requested, into the best neighbour if `into` is `None`. Returns
    /// the operator id and the target region.
    ///
    /// # Errors
    /// If a rule forbids the merge.
    pub(crate) fn merge(
        &mut self,
        facts: &Facts<'_>,
        view: &ClusterView,
        region: RegionId,
        into: Option<RegionId>,
        journal: &mut Journal,
    ) -> Result<(u64, RegionId), OperatorError> {
        let source = facts.tree.get(region).cloned().ok_or(OperatorError::UnknownRegion(region))?;
        let checked = self.choose_merge_target(facts, view, &source, into);
        let target = match checked {
            Ok(target) => target,
            Err(why) => {
                let what = format!("merge: on request; refused: {why}");
                journal.record(region, BY_REQUEST, what, facts.now_ms);
                return Err(why);
            }
        };
        let candidate = OperatorCandidate {
            region,
            epoch: source.region.epoch,
            goal: OperatorGoal::MergeInto { target, start: source.region.range.start.clone() },
            proposer: BY_REQUEST,
            reason: "on request".to_owned(),
        };
        let what = format!("{}: {}", candidate.goal, candidate.reason);
        let started = self.start_operator(facts, None, candidate, false, journal);
        let what = match &started {
            Ok(_) => what,
            Err(why) => format!("{what}; refused: {why}"),
        };
        journal.record(region, BY_REQUEST, what, facts.now_ms);
        Ok((started?, target))
    }

    /// Validates the requested merge target, or chooses the best eligible neighbour.
    fn choose_merge_target(
        &self,
        facts: &Facts<'_>,
        view: &ClusterView,
        source: &RegionStatus,
        into: Option<RegionId>,
    ) -> Result<RegionId, OperatorError> {
        let id = source.region.id;
        let check = |target: &RegionStatus| -> Result<(), OperatorError> {
            rules::check(view, source, target)?;
            self.operators.may_merge(id, target.region.id)?;
            for region in [id, target.region.id] {
                if self.has_pending_change(region) {
                    return Err(MergeError::PendingChange(region).into());
                }
            }
            Ok(())
        };
        if let Some(target) = into {
            let info = facts.tree.get(target).ok_or(OperatorError::UnknownRegion(target))?;
            check(info)?;
            return Ok(target);
        }
        let (right, left) = merge::neighbours(facts.tree, source);
        let mut first_error = None;
        let mut eligible: Vec<&RegionStatus> = Vec::new();
        for target in [right, left].into_iter().flatten().filter(|info| !info.never_merges()) {
            match check(target) {
                Ok(()) => eligible.push(target),
                Err(why) => first_error = first_error.or(Some(why)),
            }
        }
        let best =
            eligible.into_iter().min_by_key(|target| checker::target_sort_key(source, target));
        match (best, first_error) {
            (Some(best), _) => Ok(best.region.id),
            (None, Some(why)) => Err(why),
            (None, None) if source.is_sentinel() => Err(MergeError::Sentinel(id).into()),
            (None, None) if source.never_merges() => Err(MergeError::FixedBoundary(id).into()),
            (None, None) => Err(MergeError::NoNeighbour(id).into()),
        }
    }

    /// Returns whether one of the region's replicas is joining, leaving or waiting to be promoted
    /// together with a second learner.
    pub(crate) fn has_pending_change(&self, region: RegionId) -> bool {
        self.lifecycles.of(region).iter().any(|record| record.has_pending_change())
    }
}

/// Asserts the preconditions of `CommitMerge` and `RollbackMerge`, which keep regions from
/// overlapping: a source is either merged completely or rolled back.
fn check_merge_step(tree: &RegionTree, operator: &Operator, at: RegionId, step: &OperatorStep) {
    let region = operator.region;
    let frozen_merge = tree.get(region).and_then(|info| info.merging);
    if let OperatorStep::CommitMerge { frozen, .. } = step {
        let is_expected_target =
            matches!(operator.goal, OperatorGoal::MergeInto { target, .. } if target == at);
        assert!(is_expected_target, "CommitMerge of {region} addressed to wrong target {at}");
        let is_fully_replicated =
            frozen_merge.is_some_and(|it| it.replicated_to_all && it.frozen_index == *frozen);
        assert!(
            is_fully_replicated,
            "CommitMerge of {region} issued before all its replicas have the PrepareMerge entry"
        );
    } else if let OperatorStep::RollbackMerge { target, .. } = step {
        let epoch_changed = |it: ReportedMerge| target.epoch != it.target_epoch;
        assert!(
            frozen_merge.is_some_and(epoch_changed),
            "RollbackMerge of {region} issued while the target could still commit the merge"
        );
    }
}
