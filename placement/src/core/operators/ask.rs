//! Read-only queries about running and ended operators.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::{RegionId, StoreId};

use super::{EndedOperator, Goal, Operator, OperatorStep, Operators, UnderWay};

impl Operators {
    /// Returns the region's running operator.
    pub fn of(&self, region: RegionId) -> Option<&Operator> {
        self.under_way.get(&region).map(|under_way| &under_way.operator)
    }

    /// Returns the operator that merges another region into `target`.
    pub fn takes_in(&self, target: RegionId) -> Option<&Operator> {
        let mut sources = self.pairs.sources(target).filter_map(|source| self.of(source));
        sources.find(|operator| matches!(operator.goal, Goal::MergeInto { .. }))
    }

    /// Iterates over the regions that have a merge, or a merge rollback, into `target`.
    pub fn sources_of(&self, target: RegionId) -> impl Iterator<Item = RegionId> {
        self.pairs.sources(target)
    }

    /// Returns whether an unapplied `EnterJoint` entry may be in the region's log.
    pub fn may_be_entering(&self, region: RegionId) -> bool {
        self.under_way.get(&region).is_some_and(UnderWay::may_be_entering)
    }

    /// Iterates over the regions whose leadership is being transferred to `store`.
    pub fn transfers_to(&self, store: StoreId) -> impl Iterator<Item = RegionId> {
        let step = OperatorStep::TransferLeader { to: store };
        let goes =
            move |under_way: &&UnderWay| under_way.step.as_ref().is_some_and(|(is, _)| *is == step);
        self.under_way.values().filter(goes).map(|under_way| under_way.operator.region)
    }

    /// Iterates over the running operators, in region order.
    pub fn iter(&self) -> impl Iterator<Item = &Operator> {
        self.under_way.values().map(|under_way| &under_way.operator)
    }

    /// Iterates over the running operators with their execution state.
    pub fn under_way(&self) -> impl Iterator<Item = &UnderWay> {
        self.under_way.values()
    }

    /// Iterates over the most recently ended operators, oldest first.
    pub fn ended(&self) -> impl DoubleEndedIterator<Item = &EndedOperator> {
        self.ended.iter()
    }

    /// Returns the number of operators that ended in this term, by outcome.
    pub fn ends(&self) -> &BTreeMap<&'static str, u64> {
        &self.ends
    }

    /// Returns the regions that schedulers must skip: those in an operator or in backoff.
    pub fn busy(&self, now_ms: u64) -> BTreeSet<RegionId> {
        let resting = self.resting.iter().filter(|(_, until_ms)| now_ms < **until_ms);
        let own = self.under_way.keys().chain(resting.map(|(region, _)| region)).copied();
        own.chain(self.pairs.targets().filter(|target| self.takes_in(*target).is_some())).collect()
    }

    /// Returns the (region, store) pairs that are in backoff after a failure to add a replica, with
    /// the number of consecutive failures and the remaining milliseconds.
    pub fn failed(&self, now_ms: u64) -> BTreeMap<(RegionId, StoreId), (u32, u64)> {
        self.failures.resting(now_ms)
    }

    /// Returns whether a region is in backoff after a failed operator.
    pub fn rests(&self, region: RegionId, now_ms: u64) -> bool {
        self.resting.get(&region).is_some_and(|until_ms| now_ms < *until_ms)
    }
}
