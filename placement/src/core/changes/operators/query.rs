//! Read-only queries about running and ended operators.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::{RegionId, StoreId};

use super::{
    EndedOperator, Operator, OperatorController, OperatorGoal, OperatorStep, RunningOperator,
};

impl OperatorController {
    /// Returns the region's running operator.
    pub fn of(&self, region: RegionId) -> Option<&Operator> {
        self.running.get(&region).map(|running| &running.operator)
    }

    /// Returns the operator that merges another region into `target`.
    pub fn merge_into(&self, target: RegionId) -> Option<&Operator> {
        let mut sources = self.merge_index.sources(target).filter_map(|source| self.of(source));
        sources.find(|operator| matches!(operator.goal, OperatorGoal::MergeInto { .. }))
    }

    /// Iterates over the regions that have a merge, or a merge rollback, into `target`.
    pub fn sources_of(&self, target: RegionId) -> impl Iterator<Item = RegionId> {
        self.merge_index.sources(target)
    }

    /// Returns whether an unapplied `EnterJoint` entry may be in the region's log.
    pub fn may_enter_joint(&self, region: RegionId) -> bool {
        self.running.get(&region).is_some_and(RunningOperator::may_enter_joint)
    }

    /// Iterates over the regions whose leadership is being transferred to `store`.
    pub fn transfers_to(&self, store: StoreId) -> impl Iterator<Item = RegionId> {
        let step = OperatorStep::TransferLeader { to: store };
        let is_selected = move |running: &&RunningOperator| {
            running.step.as_ref().is_some_and(|(current, _)| *current == step)
        };
        self.running.values().filter(is_selected).map(|running| running.operator.region)
    }

    /// Iterates over the running operators, in region order.
    pub fn iter(&self) -> impl Iterator<Item = &Operator> {
        self.running.values().map(|running| &running.operator)
    }

    /// Iterates over the running operators with their execution state.
    pub fn running(&self) -> impl Iterator<Item = &RunningOperator> {
        self.running.values()
    }

    /// Iterates over the most recently ended operators, oldest first.
    pub fn ended(&self) -> impl DoubleEndedIterator<Item = &EndedOperator> {
        self.ended.iter()
    }

    /// Returns the number of operators that ended in this term, by outcome.
    pub fn outcome_counts(&self) -> &BTreeMap<&'static str, u64> {
        &self.outcome_counts
    }

    /// Returns the regions that schedulers must skip: those that a running operator involves, and
    /// those in backoff after a failed one.
    pub fn busy_regions(&self, now_ms: u64) -> BTreeSet<RegionId> {
        let backing_off = self.backoffs.iter().filter(|(_, until_ms)| now_ms < **until_ms);
        let regions = self.running.keys().chain(backing_off.map(|(region, _)| region)).copied();
        regions
            .chain(self.merge_index.targets().filter(|target| self.merge_into(*target).is_some()))
            .collect()
    }

    /// Returns the (region, store) pairs that are in backoff after a failure to add a replica, with
    /// the number of consecutive failures and the remaining milliseconds.
    pub fn failed_additions(&self, now_ms: u64) -> BTreeMap<(RegionId, StoreId), (u32, u64)> {
        self.failures.in_backoff(now_ms)
    }

    /// Iterates over the regions that have recently failed to split at the bound of a rule or quota.
    pub fn failed_splits(&self) -> impl Iterator<Item = RegionId> {
        self.split_backoffs.keys().copied()
    }

    /// Returns whether a region is one of [`Self::failed_splits`].
    pub fn has_failed_to_split(&self, region: RegionId) -> bool {
        self.split_backoffs.contains_key(&region)
    }

    /// Returns whether a region is in backoff after a failed operator.
    pub fn in_backoff(&self, region: RegionId, now_ms: u64) -> bool {
        self.backoffs.get(&region).is_some_and(|until_ms| now_ms < *until_ms)
    }
}
