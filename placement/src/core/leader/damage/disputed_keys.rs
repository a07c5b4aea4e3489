//! Keeps placement from changing a region whose replicas differ without a majority.
//!
//! Any of those replicas may be the only right one, and a move replaces it with a copy of the
//! leader. Requests of users are not restricted.

use std::collections::BTreeSet;

use quorate_consensus::consistency::{CheckHistory, UNRESOLVED};
use quorate_proto::wire::placement::Condition;
use quorate_proto::{KeyRange, NodeId, RangeSet, RegionId, StoreId};

use super::Disputes;
use crate::core::changes::lifecycle::MemberChange;
use crate::core::changes::operators::OperatorGoal;
use crate::core::cluster::tree::RegionTree;
use crate::core::replicated::state::ClusterState;

/// The reason why a disputed region is not changed.
pub(crate) const DISPUTED: &str =
    "its replicas differ without a majority; see `quorate region repair --help`";

impl Disputes {
    /// Returns whether any key of `range` is recorded as disputed, or has an open alert.
    pub(crate) fn is_disputed(&self, state: &ClusterState, range: &KeyRange) -> bool {
        state.is_disputed(range) || self.alerted_keys().any(|keys| keys.overlaps(range))
    }

    /// Returns the keys that are recorded as disputed, or have an open alert.
    pub(crate) fn disputed_keys(&self, state: &ClusterState) -> RangeSet {
        state.disputed_keys().iter().chain(self.alerted_keys()).cloned().collect()
    }

    /// Returns the regions that have disputed keys, including the parent of a partly reported split.
    pub(crate) fn disputed_regions(
        &self,
        state: &ClusterState,
        tree: &RegionTree,
    ) -> BTreeSet<RegionId> {
        let all = state.disputed_keys().iter().chain(self.alerted_keys());
        all.flat_map(|keys| tree.overlapping(keys).chain(tree.former_in_holes(keys)))
            .map(|info| info.region.id)
            .collect()
    }

    /// Returns whether a goal could cost a disputed region a replica that still exists, or would
    /// merge such a region.
    pub(crate) fn is_endangered(
        &self,
        state: &ClusterState,
        tree: &RegionTree,
        region: RegionId,
        goal: &OperatorGoal,
    ) -> bool {
        let is_disputed =
            |id| tree.get(id).is_some_and(|it| self.is_disputed(state, &it.region.range));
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

    /// Returns whether no key is recorded as disputed, or has an open alert.
    pub(crate) fn is_empty(&self, state: &ClusterState) -> bool {
        state.disputed_keys().is_empty() && self.alerted_keys().next().is_none()
    }

    /// Replaces the stores' own reports of differing replicas with one condition for all regions.
    pub(crate) fn describe_disputed(
        &self,
        state: &ClusterState,
        tree: &RegionTree,
        conditions: &mut Vec<Condition>,
    ) {
        let regions = self.disputed_regions(state, tree);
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
