//! Administrative requests. Each is validated first; a refusal names the rule that it violates.

use quorate_proto::{NodeId, RegionId, Role, StoreId};
use thiserror::Error;

use super::{PLACEMENT_GROUP, RunningChanges};
use crate::core::changes::lifecycle::{
    self, LearnerPurpose, MemberChange, MemberChangeError, MemberIntent,
};
use crate::core::changes::operators::{
    BY_REQUEST, Operator, OperatorCandidate, OperatorError, OperatorGoal, OperatorOutcome,
};
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::cluster::stores::{PersistedStoreState, StoreState};
use crate::core::cluster::tree::RegionTree;
use crate::core::leader::facts::Facts;
use crate::core::leader::journal::Journal;
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::checker::{merge, replica};
use crate::core::scheduling::schedulers::{balance_region, hot_region};
use crate::core::scheduling::view::ClusterView;

/// The reason why a leader transfer is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum TransferRefusal {
    #[error("{0} is not known; `quorate region list` shows the known regions")]
    UnknownRegion(RegionId),
    #[error("{0} has no known leader now; try again in a few seconds")]
    NoLeader(RegionId),
    #[error("{region} has no up-to-date voter on {to}; its up-to-date voters are on {voters}")]
    NoEligibleVoter { region: RegionId, to: StoreId, voters: String },
    #[error(
        "{0} has a broken link or a full disk, and would hand leadership back; see `quorate status`"
    )]
    PoorlyConnected(StoreId),
    #[error(
        "{0} has a slow disk and may not lead; to allow it, run `quorate settings set \
         slow_store.enabled=off`"
    )]
    SlowStore(StoreId),
    #[error(
        "{0} keeps failing and may not lead yet; see `quorate status`, or run `quorate settings \
         set slow_store.enabled=off`"
    )]
    FailingStore(StoreId),
    #[error("{0} is drained and may not lead; to allow it, run `quorate store undrain {0}`")]
    Drained(StoreId),
    #[error(transparent)]
    Operator(#[from] OperatorError),
}

/// An administrative action on a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberAction {
    /// Changes the member's role or location.
    Change(MemberChange),
    /// Pauses the member's pending change.
    Hold,
    /// Resumes the member's pending change.
    Release,
    /// Cancels the member's pending change.
    Cancel,
}

impl RunningChanges {
    /// Returns whether the next leader would know a group's current operator and member records.
    pub(crate) fn is_replicated(&self, group: RegionId, state: &ClusterState) -> bool {
        let stored = state.operators().values().find(|operator| operator.region == group);
        let [stored, running] =
            [stored, self.operators.of(group)].map(|it| it.map(|it| (it.id, &it.goal)));
        stored == running && self.lifecycles.is_durable(group, state)
    }

    /// Checks that a requested split or transfer could start, or replace or share the region's
    /// operator.
    ///
    /// # Errors
    /// If the region has another operator, or too many operators are running.
    pub(crate) fn check_request(
        &self,
        tree: &RegionTree,
        candidate: &OperatorCandidate,
    ) -> Result<(), OperatorError> {
        let gives_way = self.operators.of(candidate.region).is_some_and(|running| {
            running.goal == candidate.goal
                || matches!(
                    (&running.goal, &candidate.goal),
                    (OperatorGoal::SplitByLoad { .. }, _)
                        | (
                            OperatorGoal::TransferLeader { .. },
                            OperatorGoal::TransferLeader { .. }
                        )
                )
        });
        let cancels_move = matches!(candidate.goal, OperatorGoal::Split { .. })
            && self.optional_move(tree, candidate.region).is_some();
        if gives_way || cancels_move {
            Ok(())
        } else {
            self.operators.check_start(candidate.region)
        }
    }

    /// Returns a region's operator if it is a move that only improves the layout, and has not
    /// promoted its new replica yet.
    fn optional_move(&self, tree: &RegionTree, region: RegionId) -> Option<&Operator> {
        let operator = self.operators.of(region)?;
        let OperatorGoal::Members(MemberChange::Move { to, .. }) = operator.goal else {
            return None;
        };
        let peer = tree.get(region)?.region.peer_on(to.into());
        let proposers = [balance_region::NAME, hot_region::NAME, merge::NAME];
        (proposers.contains(&operator.proposer.as_str())
            && peer.is_none_or(|it| it.role == Role::Learner))
        .then_some(operator)
    }

    /// Starts a split on request. Cancels an optional move of the region, whose copy may take longer
    /// than the user waits. The split can start once that has been rolled back.
    ///
    /// # Errors
    /// If the region had an operator, or too many operators are running.
    pub(crate) fn split(
        &mut self,
        tree: &RegionTree,
        candidate: OperatorCandidate,
        now_ms: u64,
        journal: &mut Journal,
    ) -> Result<u64, OperatorError> {
        let region = candidate.region;
        self.preempt_load_split(region, now_ms);
        if let Some(operator) = self.optional_move(tree, region) {
            let id = operator.id;
            let busy = OperatorError::busy(region, operator);
            self.cancel(tree, id, now_ms, journal)?;
            let text = format!("operator {id} gave way to a requested split");
            journal.record(region, BY_REQUEST, text, now_ms);
            return Err(busy);
        }
        self.operators.start(candidate, now_ms)
    }

    /// Validates a requested leader transfer. Returns `None` if the store already leads the region.
    ///
    /// # Errors
    /// As [`Self::transfer`].
    pub(crate) fn plan_transfer(
        &self,
        tree: &RegionTree,
        slow_stores: &SlowStores,
        region: RegionId,
        to: StoreId,
    ) -> Result<Option<OperatorCandidate>, TransferRefusal> {
        let info = tree.get(region).ok_or(TransferRefusal::UnknownRegion(region))?;
        let from = info.leader.ok_or(TransferRefusal::NoLeader(region))?.store;
        if from == to && info.leader_reported {
            return Ok(None);
        }
        if info.is_poorly_connected(to) {
            return Err(TransferRefusal::PoorlyConnected(to));
        }
        if !info.can_lead_on(to) {
            let eligible = info.region.peers.iter().filter(|peer| info.can_lead_on(peer.store));
            let voters = eligible.map(|peer| peer.store.to_string()).collect::<Vec<_>>().join(", ");
            return Err(TransferRefusal::NoEligibleVoter { region, to, voters });
        }
        match slow_stores.get(&to) {
            Some(slow) if slow.is_failing() => return Err(TransferRefusal::FailingStore(to)),
            Some(_) => return Err(TransferRefusal::SlowStore(to)),
            None => {}
        }
        let candidate = OperatorCandidate {
            region,
            epoch: info.region.epoch,
            goal: OperatorGoal::TransferLeader { from, to },
            proposer: BY_REQUEST,
            reason: format!("transfer to {to} on request"),
        };
        self.check_request(tree, &candidate)?;
        Ok(Some(candidate))
    }

    /// Starts a leader transfer on request, preempting any running transfer of the region. Returns
    /// `None` if the store already leads it.
    ///
    /// # Errors
    /// If the region or its leader is unknown, `to` cannot lead, or the operator cannot start.
    pub(crate) fn transfer(
        &mut self,
        tree: &RegionTree,
        slow_stores: &SlowStores,
        region: RegionId,
        to: StoreId,
        now_ms: u64,
    ) -> Result<Option<u64>, TransferRefusal> {
        let Some(candidate) = self.plan_transfer(tree, slow_stores, region, to)? else {
            return Ok(None);
        };
        self.preempt_load_split(region, now_ms);
        let running_goal = self.operators.of(region).map(|operator| &operator.goal);
        if matches!(running_goal, Some(OperatorGoal::TransferLeader { .. })) {
            self.operators.end(region, OperatorOutcome::Superseded, now_ms);
        }
        Ok(Some(self.operators.start(candidate, now_ms)?))
    }

    /// Starts an operator. A membership change is first validated by `lifecycle::begin`, which
    /// creates a `MemberRecord` for each affected member. `force` skips the checks that a user may
    /// override.
    ///
    /// If a second voter must leave, `view` tells which store has the most replicas. A request has
    /// no view, so that it removes the voter that its dry run has named.
    ///
    /// # Errors
    /// If a rule forbids the operator. Nothing changes in that case.
    pub(crate) fn start_operator(
        &mut self,
        facts: &Facts<'_>,
        view: Option<&ClusterView>,
        candidate: OperatorCandidate,
        force: bool,
        journal: &mut Journal,
    ) -> Result<u64, OperatorError> {
        let region = candidate.region;
        if candidate.proposer == BY_REQUEST {
            for region in [region].into_iter().chain(candidate.goal.merge_target()) {
                self.preempt_load_split(region, facts.now_ms);
            }
        }
        self.operators.check_start(region)?;
        if candidate.goal.merge_target().is_some() {
            return self.start_merge(facts, candidate, journal);
        }
        let goal = candidate.goal.clone();
        let OperatorGoal::Members(change) = &goal else {
            return self.operators.start(candidate, facts.now_ms);
        };
        let info = facts.tree.get(region).cloned().ok_or(OperatorError::UnknownRegion(region))?;
        let mut group = self.group(facts, &info);
        if group.leader.is_none() {
            return Err(OperatorError::NoLeader(region));
        }
        for member in &mut group.members {
            member.replica_count =
                view.map_or(0, |view| view.replicas_for_disk(member.node.into()));
        }
        let limits = facts.state.settings().limits();
        let records = self.lifecycles.of(region);
        let is_shrink = replica::is_shrink(candidate.proposer, &goal);
        let force = force || is_shrink;
        let new_records =
            |id| lifecycle::begin(&group, records, change, force, id, &limits, facts.now_ms);
        // Validate with a dummy id: the real id exists only once the operator has started.
        new_records(0)?;
        let id = self.operators.start(candidate, facts.now_ms)?;
        let mut records = new_records(id)?;
        self.record_purposes(facts, &info, change, &mut records);
        for record in records.iter_mut().filter(|record| is_shrink && record.operator == id) {
            // The replica on the remaining node becomes a standby learner, because no rule wants a
            // learner there. It votes again once a third node joins.
            match facts.state.stores().get(&record.node.into()).map(|store| store.persisted_state) {
                Some(PersistedStoreState::Active) => record.is_for_rule = true,
                Some(_) | None => record.intent = MemberIntent::Leave { replaced_by: None },
            }
        }
        self.lifecycles.put(region, records);
        self.limits.consume(&goal, info.stats.bytes, facts.now);
        self.regions_to_advance.insert(region);
        Ok(id)
    }

    /// Starts a change of a region's replicas on request.
    ///
    /// # Errors
    /// If a rule forbids the change.
    pub(crate) fn change_replica(
        &mut self,
        facts: &Facts<'_>,
        region: RegionId,
        change: MemberChange,
        force: bool,
        journal: &mut Journal,
    ) -> Result<u64, OperatorError> {
        let info = facts.tree.get(region).cloned().ok_or(OperatorError::UnknownRegion(region))?;
        let partners = self.voters_leaving_with(facts, region, &change, force).unwrap_or_default();
        let goal = OperatorGoal::Members(change);
        if let (_, Some(to)) = goal.moves_replica() {
            match facts.state.stores().get(&to).map(|store| facts.stores.state(store, facts.now)) {
                Some(StoreState::Up) => {}
                None => return Err(OperatorError::NoStore(to, "is not known to this cluster")),
                Some(_) => return Err(OperatorError::NoStore(to, "is not up")),
            }
        }
        let partner_names: Vec<String> =
            partners.into_iter().map(|node| StoreId::from(node).to_string()).collect();
        let reason = if partner_names.is_empty() {
            "on request".to_owned()
        } else {
            format!(
                "on request, together with {}: voters change in pairs",
                partner_names.join(", ")
            )
        };
        let description = format!("{goal}: {reason}");
        let candidate = OperatorCandidate {
            region,
            epoch: info.region.epoch,
            goal,
            proposer: BY_REQUEST,
            reason,
        };
        let started = self.start_operator(facts, None, candidate, force, journal);
        let description = match &started {
            Ok(_) => description,
            Err(why) => format!("{description}; refused: {why}"),
        };
        journal.record(region, BY_REQUEST, description, facts.now_ms);
        started
    }

    /// Returns the voters that would leave along with those that `change` names, to keep the number
    /// of voters odd. Starts nothing.
    ///
    /// # Errors
    /// If a rule forbids the change.
    pub(crate) fn voters_leaving_with(
        &self,
        facts: &Facts<'_>,
        region: RegionId,
        change: &MemberChange,
        force: bool,
    ) -> Result<Vec<NodeId>, OperatorError> {
        let info = facts.tree.get(region).ok_or(OperatorError::UnknownRegion(region))?;
        let group = self.group(facts, info);
        let limits = facts.state.settings().limits();
        let records = self.lifecycles.of(region);
        Ok(lifecycle::voters_leaving_with(&group, records, change, force, &limits, facts.now_ms)?)
    }

    /// Returns the id of the operator that changes a region's replica on `store`.
    ///
    /// # Errors
    /// If the region has no operator, or that does not concern the store.
    pub(crate) fn operator_of_member(
        &self,
        region: RegionId,
        store: StoreId,
    ) -> Result<u64, OperatorError> {
        let operator = self.operators.of(region).ok_or(OperatorError::NoOperator(region))?;
        let id = operator.id;
        let node = NodeId::from(store);
        // Check the records too: voters are removed in pairs, and the goal names only one of them.
        let records = self.lifecycles.of(region).iter();
        let mut operator_records = records.filter(|record| record.operator == id);
        if !operator.goal.involves(store) && !operator_records.any(|record| record.node == node) {
            let what = operator.goal.to_string();
            return Err(OperatorError::UnrelatedStore { region, store, operator: id, what });
        }
        Ok(id)
    }

    /// Pauses a member's pending change if `held` is set, and resumes it otherwise.
    pub(crate) fn set_held(
        &mut self,
        region: RegionId,
        node: NodeId,
        held: bool,
        now_ms: u64,
        journal: &mut Journal,
    ) -> Result<(), OperatorError> {
        let mut records = self.lifecycles.of(region).to_vec();
        let record = records.iter_mut().find(|record| record.node == node);
        let Some(record) = record else {
            let name = lifecycle::name(region, node);
            return Err(MemberChangeError::WrongRole(
                name,
                "member with a pending change",
                lifecycle::title(region),
            )
            .into());
        };
        record.held = held;
        // An administrator claims a learner of unknown purpose by holding it.
        if held && record.purpose == LearnerPurpose::Unknown && region != PLACEMENT_GROUP {
            record.purpose = LearnerPurpose::Request;
        }
        self.lifecycles.put(region, records);
        let description = format!(
            "{} is {}",
            lifecycle::name(region, node),
            if held { "held" } else { "released" }
        );
        journal.record(region, BY_REQUEST, description, now_ms);
        self.regions_to_advance.insert(region);
        Ok(())
    }

    /// Cancels an operator and rolls back the changes that it started. Returns the operator.
    ///
    /// # Errors
    /// If the operator is not running or can no longer be rolled back.
    pub(crate) fn cancel(
        &mut self,
        tree: &RegionTree,
        id: u64,
        now_ms: u64,
        journal: &mut Journal,
    ) -> Result<Operator, OperatorError> {
        let operator: Operator =
            self.operator(id).ok_or(OperatorError::UnknownOperator(id))?.operator.clone();
        let region = operator.region;
        let joint = tree.get(region).is_some_and(|info| info.is_joint());
        if joint && operator.goal.changes_members() {
            let why = "a joint configuration is always completed";
            return Err(OperatorError::NotCancellable(id, why));
        }
        match &operator.goal {
            OperatorGoal::Members(MemberChange::Remove { from }) => {
                let is_learner = tree.get(region).is_some_and(|info| {
                    let peer = info.region.peer_on((*from).into());
                    peer.is_none_or(|peer| peer.role == Role::Learner)
                });
                if is_learner {
                    return Err(OperatorError::NotCancellable(
                        id,
                        "removing a learner is a single step that cannot be rolled back",
                    ));
                }
            }
            OperatorGoal::RollBackMerge { .. } => {
                return Err(OperatorError::NotCancellable(id, "a merge rollback must complete"));
            }
            OperatorGoal::MergeInto { .. } => {
                self.abort_merge(tree, region, OperatorOutcome::Cancelled, now_ms, journal);
                return Ok(operator);
            }
            OperatorGoal::TransferLeader { .. }
            | OperatorGoal::Split { .. }
            | OperatorGoal::SplitByLoad { .. }
            | OperatorGoal::Members(_)
            | OperatorGoal::LeaveJoint => {}
        }
        self.abort_operator(tree, region, OperatorOutcome::Cancelled, now_ms, journal);
        self.regions_to_advance.insert(region);
        Ok(operator)
    }

    /// Ends a region's split by load, if one is running. Such a split samples requests for seconds,
    /// and a user's request must not fail because of it.
    fn preempt_load_split(&mut self, region: RegionId, now_ms: u64) {
        let goal = self.operators.of(region).map(|operator| &operator.goal);
        if matches!(goal, Some(OperatorGoal::SplitByLoad { .. })) {
            self.operators.end(region, OperatorOutcome::Superseded, now_ms);
        }
    }
}
