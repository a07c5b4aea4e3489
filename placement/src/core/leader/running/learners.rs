//! Records why each learner of a region exists, and keeps that current through splits, merges and
//! rule changes (`docs/design/regions.md#learner-purposes`). The replica checker removes the
//! learners that are no longer needed.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::{KeyRange, NodeId, RegionId, Role, StoreId};

use super::RunningChanges;
use crate::core::changes::lifecycle::{
    self, Group, LearnerPurpose, MemberChange, MemberIntent, MemberRecord, MemberState,
    MemberStatus, ReplicaRole,
};
use crate::core::changes::operators::{OperatorCandidate, OperatorGoal};
use crate::core::cluster::events::Severity;
use crate::core::cluster::policy::Policy;
use crate::core::cluster::rule::fit::Labels;
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::leader::facts::Facts;
use crate::core::leader::journal::Journal;
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::checker::learners::LearnerNeeds;

/// The proposer of the operators that lifecycle records require.
pub(super) const PROPOSER: &str = "learner-checker";

impl RunningChanges {
    /// Returns the learners whose purpose is unknown, and which no rule or missing voter needs.
    /// `store` selects those on one store.
    pub(crate) fn unexplained_learners(
        &self,
        tree: &RegionTree,
        policy: &Policy,
        state: &ClusterState,
        store: Option<StoreId>,
    ) -> Vec<(RegionId, StoreId)> {
        let mut found = Vec::new();
        for region in self.lifecycles.groups(|it| it.purpose == LearnerPurpose::Unknown) {
            let Some(info) = tree.get(region) else { continue };
            let needs = learner_needs(policy, state, info);
            let records = self.lifecycles.of(region);
            let nodes = needs.unneeded(records, LearnerPurpose::Unknown);
            found.extend(nodes.into_iter().map(|node| (region, StoreId::from(node))));
        }
        found.retain(|(_, on)| store.is_none_or(|store| store == *on));
        found
    }

    /// Hands the [unexplained learners](Self::unexplained_learners) of one store, or of all, to the
    /// replica checker for removal.
    pub(crate) fn prune_learners(&mut self, facts: &Facts<'_>, store: Option<StoreId>) {
        for (region, store) in
            &self.unexplained_learners(facts.tree, facts.policy, facts.state, store)
        {
            let mut records = self.lifecycles.of(*region).to_vec();
            for record in records.iter_mut().filter(|it| it.node == NodeId::from(*store)) {
                record.purpose = LearnerPurpose::Voter;
                record.stand_by("pruned on request", facts.now_ms);
            }
            self.lifecycles.put(*region, records);
        }
    }

    /// Returns whether the next leader would know of all learners that this one has pruned.
    pub(crate) fn is_pruning_replicated(&self, state: &ClusterState) -> bool {
        self.lifecycles.iter().all(|(region, record)| {
            let mut stored = state.lifecycles().get(&region).into_iter().flatten();
            record.purpose != LearnerPurpose::Voter
                || !stored.any(|it| it.node == record.node && it.purpose == LearnerPurpose::Unknown)
        })
    }

    /// Returns the learners that an administrator has placed or held.
    pub(crate) fn pinned_learners(&self) -> BTreeSet<(RegionId, StoreId)> {
        let pinned = self.lifecycles.iter().filter(|(_, record)| {
            record.state != MemberState::Removed
                && (record.held || record.purpose == LearnerPurpose::Request)
        });
        pinned.map(|(region, record)| (region, record.node.into())).collect()
    }

    /// Sets the purposes in the records that the region's operator has just created.
    pub(super) fn record_purposes(
        &self,
        facts: &Facts<'_>,
        info: &RegionStatus,
        change: &MemberChange,
        records: &mut [MemberRecord],
    ) {
        lifecycle::record_spans(records, &info.region);
        let Some(operator) = self.operators.of(info.region.id) else { return };
        let is_learner = |node: NodeId| {
            info.region.peer_on(node.into()).is_some_and(|peer| peer.role == Role::Learner)
        };
        let purpose = match change {
            MemberChange::Add { .. } | MemberChange::Demote { .. } if operator.is_requested() => {
                LearnerPurpose::Request
            }
            MemberChange::Add { role: ReplicaRole::PermanentLearner, .. } => LearnerPurpose::Rule,
            // A moved learner keeps its purpose, unless an administrator takes it out of the rules.
            MemberChange::Move { from, to } if is_learner(*from) => {
                let is_allowed =
                    learner_needs(facts.policy, facts.state, info).allows_learner((*to).into());
                if is_allowed || !operator.is_requested() {
                    return;
                }
                LearnerPurpose::Request
            }
            MemberChange::Add { .. }
            | MemberChange::Move { .. }
            | MemberChange::Remove { .. }
            | MemberChange::Promote { .. }
            | MemberChange::Demote { .. } => LearnerPurpose::Voter,
        };
        let is_for_rule = purpose == LearnerPurpose::Rule;
        for record in records.iter_mut().filter(|it| it.operator == operator.id) {
            if !is_learner(record.node) {
                (record.purpose, record.is_for_rule) = (purpose, is_for_rule);
            }
        }
    }

    /// Creates the records of the learners that a split has copied from the region's parent.
    pub(super) fn inherit_learners(
        &self,
        tree: &RegionTree,
        info: &RegionStatus,
        group: &Group,
        records: &mut Vec<MemberRecord>,
        now_ms: u64,
    ) {
        let lacks_record = |member: &MemberStatus| {
            matches!(member.role, Role::Learner | Role::DemotingVoter)
                && records.iter().all(|record| record.node != member.node)
        };
        if group.leader.is_some() && group.members.iter().any(lacks_record) {
            let votes_in = |node: NodeId, range: &KeyRange| {
                let regions = tree.overlapping(range);
                regions
                    .filter_map(|it| it.region.peer_on(node.into()))
                    .any(|it| it.role != Role::Learner)
            };
            let parent = self.lifecycles.of_parent(&info.region);
            lifecycle::inherit(group, records, &parent, votes_in, now_ms);
        }
    }

    /// Starts an operator for a move that the region has inherited, so that the move is counted,
    /// can be cancelled, and times out like the parent's.
    pub(super) fn resume_inherited_move(
        &mut self,
        info: &RegionStatus,
        now_ms: u64,
        journal: &mut Journal,
    ) {
        let region = info.region.id;
        let moving = self.lifecycles.of(region).iter().find_map(|record| match record.intent {
            MemberIntent::Leave { replaced_by } => Some((record.node, replaced_by?)),
            MemberIntent::Vote { .. } | MemberIntent::Learn => None,
        });
        let Some((from, to)) = moving else { return };
        if self.operators.of(region).is_some() || info.is_joint() || !info.leader_reported {
            return;
        }
        let goal = OperatorGoal::Members(MemberChange::Move { from, to });
        let reason = "the region was split off during this move".to_owned();
        let what = format!("{goal}: {reason}");
        let epoch = info.region.epoch;
        let candidate = OperatorCandidate { region, epoch, goal, proposer: PROPOSER, reason };
        // If too many operators are running, the next round tries again.
        let Ok(id) = self.operators.start(candidate, now_ms) else { return };
        let mut records = self.lifecycles.of(region).to_vec();
        for record in records.iter_mut().filter(|record| [from, to].contains(&record.node)) {
            // A rollback removes the operator's learner, but must spare an earlier standby.
            let was_standby = record.intent == MemberIntent::Vote { replacing: Some(from) }
                && record.purpose != LearnerPurpose::Voter
                && record.former_intent.is_none();
            record.operator = if was_standby { 0 } else { id };
        }
        self.lifecycles.put(region, records);
        journal.record(region, PROPOSER, what, now_ms);
    }

    /// Passes the records of a merged region on to its successors. They are dropped once every
    /// region that may inherit from them is known.
    pub(super) fn retire_records(&mut self, facts: &Facts<'_>, region: RegionId) {
        let source = self.lifecycles.of(region).to_vec();
        let former = facts.tree.former(region).filter(|_| !source.is_empty());
        let successors = former.into_iter().flat_map(|it| facts.tree.overlapping(&it.region.range));
        for info in successors.cloned().collect::<Vec<_>>() {
            let group = self.group(facts, &info);
            let mut records = self.lifecycles.of(info.region.id).to_vec();
            self.inherit_learners(facts.tree, &info, &group, &mut records, facts.now_ms);
            lifecycle::absorb(&mut records, &source, &info.region);
            self.lifecycles.put(info.region.id, records);
        }
        let is_settled = |info: &RegionStatus| {
            info.voter_count() == info.region.peers.len()
                || !self.lifecycles.of(info.region.id).is_empty()
        };
        if source.iter().flat_map(|record| &record.span).all(|span| {
            facts.tree.covers(&span.range)
                && facts.tree.overlapping(&span.range).all(|info| is_settled(info))
        }) {
            self.lifecycles.put(region, Vec::new());
        }
    }

    /// Adjusts the learners of a region without an operator to the current placement rules.
    pub(super) fn follow_learner_rules(
        &mut self,
        facts: &Facts<'_>,
        info: &RegionStatus,
        group: &Group,
        records: &mut [MemberRecord],
        journal: &mut Journal,
    ) {
        let region = info.region.id;
        if !info.leader_reported || self.operators.of(region).is_some() {
            return;
        }
        let voters = group.voters().filter(|voter| voter.alive && !voter.is_leaving).count();
        let grace_ms = facts.state.settings().limits().promotion_ms;
        let needs = learner_needs(facts.policy, facts.state, info);
        for node in
            needs.follow_rules(records, voters >= group.target_voters, grace_ms, facts.now_ms)
        {
            let name = group.qualified_name(node);
            let text = name.and(" is now a standby learner: no rule wants a learner there");
            journal.emit(Severity::Info, "member-standby", text, region, facts.now_ms);
        }
    }
}

fn learner_needs<'a>(
    policy: &'a Policy,
    state: &'a ClusterState,
    info: &'a RegionStatus,
) -> LearnerNeeds<'a, ClusterState> {
    let rules = policy.rules.of_region(&info.region).leading();
    LearnerNeeds { info, rules, labels: state }
}

impl Labels for ClusterState {
    fn labels_of(&self, store: StoreId) -> Option<&BTreeMap<String, String>> {
        self.stores().get(&store).map(|store| &store.labels)
    }
}
