//! Keeps placement from changing a region whose replicas differ without a majority.
//!
//! Any of those replicas may be the only right one, and a move replaces it with a copy of the
//! leader. Requests of users are not restricted.

use std::collections::BTreeSet;

use quorate_consensus::consistency::{CheckHistory, UNRESOLVED};
use quorate_consensus::time::Instant;
use quorate_proto::{KeyRange, NodeId, RegionId, StoreId};
use quorate_wire::placement::Condition;
use quorate_wire::range_set::RangeSet;

use super::Leader;
use crate::core::changes::lifecycle::MemberChange;
use crate::core::changes::operators::{Operator, OperatorGoal};
use crate::core::replicated::state::ClusterState;

/// The reason why a disputed region is not changed.
pub(super) const DISPUTED: &str =
    "its replicas differ without a majority; see `quorate region repair --help`";

impl Leader {
    /// Returns whether any key of `range` is recorded as disputed, or has an open alert.
    pub fn is_disputed(&self, state: &ClusterState, range: &KeyRange) -> bool {
        state.is_disputed(range) || self.alerts.keys().any(|keys| keys.overlaps(range))
    }

    /// Returns the keys that are recorded as disputed, or have an open alert.
    pub fn disputed_keys(&self, state: &ClusterState) -> RangeSet {
        state.disputed_keys().iter().chain(self.alerts.keys()).cloned().collect()
    }

    /// Returns the regions that have disputed keys, including the parent of a partly reported split.
    pub fn disputed_regions(&self, state: &ClusterState) -> BTreeSet<RegionId> {
        let all = state.disputed_keys().iter().chain(self.alerts.keys());
        all.flat_map(|keys| self.tree.overlapping(keys).chain(self.tree.former_in_holes(keys)))
            .map(|info| info.region.id)
            .collect()
    }

    /// Returns whether a goal could cost a disputed region a replica that still exists, or would
    /// merge such a region.
    pub(super) fn endangers_disputed(
        &self,
        state: &ClusterState,
        region: RegionId,
        goal: &OperatorGoal,
    ) -> bool {
        let is_disputed =
            |id| self.tree.get(id).is_some_and(|it| self.is_disputed(state, &it.region.range));
        // A store that seems to have lost its data may only have started without its volume.
        let has_data = |node: &NodeId| {
            state
                .stores()
                .get(&StoreId::from(*node))
                .is_some_and(|store| !store.persisted_state.is_gone())
        };
        match goal {
            OperatorGoal::Members(
                MemberChange::Move { from, .. } | MemberChange::Remove { from },
            ) => is_disputed(region) && has_data(from),
            OperatorGoal::Members(MemberChange::Demote { .. }) => is_disputed(region),
            OperatorGoal::MergeInto { target, .. } => is_disputed(region) || is_disputed(*target),
            OperatorGoal::Members(MemberChange::Add { .. } | MemberChange::Promote { .. })
            | OperatorGoal::TransferLeader { .. }
            | OperatorGoal::Split { .. }
            | OperatorGoal::SplitByLoad { .. }
            | OperatorGoal::RollBackMerge { .. }
            | OperatorGoal::LeaveJoint => false,
        }
    }

    /// Cancels the operators that placement had started before their regions became disputed.
    pub(super) fn cancel_in_disputed_regions(&mut self, state: &ClusterState, now: Instant) {
        if state.disputed_keys().is_empty() && self.alerts.keys().next().is_none() {
            return;
        }
        let is_unsafe = |it: &&Operator| {
            !it.is_requested() && self.endangers_disputed(state, it.region, &it.goal)
        };
        let ids: Vec<u64> = self.operators.iter().filter(is_unsafe).map(|it| it.id).collect();
        for id in ids {
            // A joint configuration must be left first. This runs again before the next step.
            let _ = self.cancel(id, now);
        }
    }

    /// Replaces the stores' own reports of differing replicas with one condition for all regions.
    pub fn describe_disputed(&self, state: &ClusterState, conditions: &mut Vec<Condition>) {
        let regions = self.disputed_regions(state);
        if regions.is_empty() {
            return;
        }
        let is_member = |name: &str| state.members().values().any(|member| member.name == name);
        conditions.retain(|it| it.kind != UNRESOLVED || is_member(&it.process));
        let text = format!(
            "does not schedule the regions whose replicas differ without a majority ({}): see \
             `quorate region repair --help`",
            CheckHistory::group_names(&regions)
        );
        conditions.push(Condition {
            kind: UNRESOLVED.to_owned(),
            text,
            process: "placement".to_owned(),
        });
    }
}
