//! Administrative requests. Each is validated first; a refusal names the rule that it violates.

use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, RegionId, Role, StoreId};
use quorate_wire::placement_state::ChangeReceipt;
use thiserror::Error;

use super::Leader;
use crate::core::changes::lifecycle::{
    self, LearnerPurpose, MemberChange, MemberChangeError, MemberIntent,
};
use crate::core::changes::operators::{
    BY_REQUEST, Operator, OperatorCandidate, OperatorError, OperatorGoal, OperatorOutcome,
};
use crate::core::cluster::events::Severity;
use crate::core::cluster::stores::{PersistedStoreState, StoreState};
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::checker::{merge, replica};
use crate::core::scheduling::schedulers::{balance_region, hot_region, scatter};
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

impl Leader {
    /// Records an audit event. Returns its number in this term.
    pub fn audit(&mut self, text: String, now: Instant) -> u64 {
        self.emit(Severity::Info, "audit", text, RegionId(0), self.time_ms(now));
        self.batcher.last_event_number()
    }

    /// Queues a receipt, to be replicated in the same entry as the scheduling changes so far.
    pub fn queue_receipt(&mut self, receipt: ChangeReceipt) {
        self.batcher.receipts.push(receipt);
    }

    /// Returns the receipts that may not be replicated yet.
    pub fn queued_receipts(&self) -> &[ChangeReceipt] {
        &self.batcher.receipts
    }

    /// Returns whether the next leader would know a group's current operator and member records.
    pub fn is_replicated(&self, group: RegionId, state: &ClusterState) -> bool {
        let stored = state.operators().values().find(|operator| operator.region == group);
        let [stored, running] =
            [stored, self.operators.of(group)].map(|it| it.map(|it| (it.id, &it.goal)));
        !Self::supports_plans(state)
            || (stored == running && self.lifecycles.is_durable(group, state))
    }

    /// Checks that a requested split or transfer could start, or replace or share the region's
    /// operator.
    ///
    /// # Errors
    /// If the region has another operator, or too many operators are running.
    pub fn check_request(&self, candidate: &OperatorCandidate) -> Result<(), OperatorError> {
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
            && self.optional_move(candidate.region).is_some();
        if gives_way || cancels_move {
            Ok(())
        } else {
            self.operators.check_start(candidate.region)
        }
    }

    /// Returns a region's operator if it is a move that only improves the layout, and has not
    /// promoted its new replica yet.
    fn optional_move(&self, region: RegionId) -> Option<&Operator> {
        let operator = self.operators.of(region)?;
        let OperatorGoal::Members(MemberChange::Move { to, .. }) = operator.goal else {
            return None;
        };
        let peer = self.tree.get(region)?.region.peer_on(to.into());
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
    pub fn split(
        &mut self,
        candidate: OperatorCandidate,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        let now_ms = self.time_ms(now);
        let (region, goal) = (candidate.region, candidate.goal.clone());
        self.preempt_load_split(region, now_ms);
        self.ages.record_split_request(region, now_ms);
        if let Some(operator) = self.optional_move(region) {
            let (id, busy) = (operator.id, OperatorError::busy(region, operator));
            self.cancel(id, now)?;
            let text = format!("operator {id} gave way to a requested split");
            self.history.record(region, BY_REQUEST, text, now_ms);
            return Err(busy);
        }
        let id = self.operators.start(candidate, now_ms)?;
        if let (Some(info), OperatorGoal::Split { keys }) = (self.tree.get(region), goal) {
            self.ages.record_manual_split(info.region.range.clone(), &keys, now_ms);
        }
        Ok(id)
    }

    /// Queues a region to be scattered with the other regions of the scatter group `group`. Returns
    /// false if the region is unknown or too many are queued.
    pub fn scatter(&mut self, region: RegionId, group: &str, now: Instant) -> bool {
        self.tree.get(region).is_some() && self.schedulers.scatter.request(region, group, now)
    }

    /// Validates a requested leader transfer. Returns `None` if the store already leads the region.
    ///
    /// # Errors
    /// As [`Self::transfer`].
    pub fn plan_transfer(
        &self,
        region: RegionId,
        to: StoreId,
    ) -> Result<Option<OperatorCandidate>, TransferRefusal> {
        let info = self.tree.get(region).ok_or(TransferRefusal::UnknownRegion(region))?;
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
        match self.slow_stores().get(&to) {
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
        self.check_request(&candidate)?;
        Ok(Some(candidate))
    }

    /// Starts a leader transfer on request, preempting any running transfer of the region. Returns
    /// `None` if the store already leads it.
    ///
    /// # Errors
    /// If the region or its leader is unknown, `to` cannot lead, or the operator cannot start.
    pub fn transfer(
        &mut self,
        region: RegionId,
        to: StoreId,
        now: Instant,
    ) -> Result<Option<u64>, TransferRefusal> {
        let Some(candidate) = self.plan_transfer(region, to)? else { return Ok(None) };
        let now_ms = self.time_ms(now);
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
    /// # Errors
    /// If a rule forbids the operator. Nothing changes in that case.
    pub fn start_operator(
        &mut self,
        state: &ClusterState,
        candidate: OperatorCandidate,
        force: bool,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        self.start_with_view(state, None, candidate, force, now)
    }

    /// Like [`Self::start_operator`]. If a second voter must leave, `view` tells which store has the
    /// most replicas. A request has none, so that it removes the voter that its dry run has named.
    pub(super) fn start_with_view(
        &mut self,
        state: &ClusterState,
        view: Option<&ClusterView>,
        candidate: OperatorCandidate,
        force: bool,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        let (region, now_ms) = (candidate.region, self.time_ms(now));
        if candidate.proposer == BY_REQUEST {
            for region in [region].into_iter().chain(candidate.goal.merge_target()) {
                self.preempt_load_split(region, now_ms);
            }
        }
        self.operators.check_start(region)?;
        if candidate.goal.merge_target().is_some() {
            return self.start_merge(state, candidate, now);
        }
        let goal = candidate.goal.clone();
        let OperatorGoal::Members(change) = &goal else {
            return self.operators.start(candidate, now_ms);
        };
        if !Self::supports_plans(state) {
            return Err(OperatorError::ReplicaChangesUnsupported);
        }
        self.apply_settings(state);
        let info = self.tree.get(region).cloned().ok_or(OperatorError::UnknownRegion(region))?;
        let mut group = self.group(state, &info, now);
        if group.leader.is_none() {
            return Err(OperatorError::NoLeader(region));
        }
        for member in &mut group.members {
            member.replica_count =
                view.map_or(0, |view| view.replicas_for_disk(member.node.into()));
        }
        let (limits, records) = (state.settings().limits(), self.lifecycles.of(region));
        let is_shrink = replica::is_shrink(candidate.proposer, &goal);
        let force = force || is_shrink;
        let new_records =
            |id| lifecycle::begin(&group, records, change, force, id, &limits, now_ms);
        // Validate with a dummy id: the real id exists only once the operator has started.
        new_records(0)?;
        let id = self.operators.start(candidate, now_ms)?;
        let mut records = new_records(id)?;
        self.record_purposes(state, &info, change, &mut records);
        for record in records.iter_mut().filter(|record| is_shrink && record.operator == id) {
            // The replica on the remaining node becomes a standby learner, because no rule wants a
            // learner there. It votes again once a third node joins.
            match state.stores().get(&record.node.into()).map(|store| store.persisted_state) {
                Some(PersistedStoreState::Active) => record.is_for_rule = true,
                Some(_) | None => record.intent = MemberIntent::Leave { replaced_by: None },
            }
        }
        self.lifecycles.put(region, records);
        self.limits.consume(&goal, info.stats.bytes, now);
        self.regions_to_advance.insert(region);
        Ok(id)
    }

    /// Starts a change of a region's replicas on request.
    ///
    /// # Errors
    /// If a rule forbids the change.
    pub fn change_replica(
        &mut self,
        state: &ClusterState,
        region: RegionId,
        change: MemberChange,
        force: bool,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        let info = self.tree.get(region).cloned().ok_or(OperatorError::UnknownRegion(region))?;
        let partners =
            self.voters_leaving_with(state, region, &change, force, now).unwrap_or_default();
        let goal = OperatorGoal::Members(change);
        if let (_, Some(to)) = goal.moves_replica() {
            match state.stores().get(&to).map(|store| self.stores.state(store, now)) {
                Some(StoreState::Up) => {}
                None => return Err(OperatorError::NoStore(to, "is not known to this cluster")),
                Some(_) => return Err(OperatorError::NoStore(to, "is not up")),
            }
        }
        let partner_names: Vec<String> =
            partners.into_iter().map(|node| StoreId::from(node).to_string()).collect();
        let reason = match partner_names.is_empty() {
            true => "on request".to_owned(),
            false => {
                format!(
                    "on request, together with {}: voters change in pairs",
                    partner_names.join(", ")
                )
            }
        };
        let description = format!("{goal}: {reason}");
        let candidate = OperatorCandidate {
            region,
            epoch: info.region.epoch,
            goal,
            proposer: BY_REQUEST,
            reason,
        };
        let started = self.start_operator(state, candidate, force, now);
        let description = match &started {
            Ok(_) => description,
            Err(why) => format!("{description}; refused: {why}"),
        };
        self.history.record(region, BY_REQUEST, description, self.time_ms(now));
        started
    }

    /// Returns the voters that would leave along with those that `change` names, to keep the number
    /// of voters odd. Starts nothing.
    ///
    /// # Errors
    /// If a rule forbids the change.
    pub fn voters_leaving_with(
        &self,
        state: &ClusterState,
        region: RegionId,
        change: &MemberChange,
        force: bool,
        now: Instant,
    ) -> Result<Vec<NodeId>, OperatorError> {
        let info = self.tree.get(region).ok_or(OperatorError::UnknownRegion(region))?;
        let group = self.group(state, info, now);
        let (limits, now_ms) = (state.settings().limits(), self.time_ms(now));
        let records = self.lifecycles.of(region);
        Ok(lifecycle::voters_leaving_with(&group, records, change, force, &limits, now_ms)?)
    }

    /// Applies an administrative action to one replica. Returns the operator id, or 0 for none.
    ///
    /// # Errors
    /// If a rule forbids the action.
    pub fn change_member(
        &mut self,
        state: &ClusterState,
        region: RegionId,
        store: StoreId,
        action: MemberAction,
        force: bool,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        match action {
            MemberAction::Change(change) => self.change_replica(state, region, change, force, now),
            MemberAction::Hold => self.set_held(region, store.into(), true, now).map(|()| 0),
            MemberAction::Release => self.set_held(region, store.into(), false, now).map(|()| 0),
            MemberAction::Cancel => self.cancel_member(region, store, now),
        }
    }

    fn cancel_member(
        &mut self,
        region: RegionId,
        store: StoreId,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        let operator = self.operators.of(region).ok_or(OperatorError::NoOperator(region))?;
        let (id, node) = (operator.id, NodeId::from(store));
        // Check the records too: voters are removed in pairs, and the goal names only one of them.
        let records = self.lifecycles.of(region).iter();
        let mut operator_records = records.filter(|record| record.operator == id);
        if !operator.goal.involves(store) && !operator_records.any(|record| record.node == node) {
            let what = operator.goal.to_string();
            return Err(OperatorError::UnrelatedStore { region, store, operator: id, what });
        }
        self.cancel(id, now)?;
        Ok(id)
    }

    /// Pauses a member's pending change if `held` is set, and resumes it otherwise.
    pub(super) fn set_held(
        &mut self,
        region: RegionId,
        node: NodeId,
        held: bool,
        now: Instant,
    ) -> Result<(), OperatorError> {
        let now_ms = self.time_ms(now);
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
        if held && record.purpose == LearnerPurpose::Unknown && region != super::PLACEMENT_GROUP {
            record.purpose = LearnerPurpose::Request;
        }
        self.lifecycles.put(region, records);
        let description = format!(
            "{} is {}",
            lifecycle::name(region, node),
            if held { "held" } else { "released" }
        );
        self.history.record(region, BY_REQUEST, description, now_ms);
        self.regions_to_advance.insert(region);
        Ok(())
    }

    /// Cancels an operator and rolls back the changes that it started.
    ///
    /// # Errors
    /// If the operator is not running or can no longer be rolled back.
    pub fn cancel(&mut self, id: u64, now: Instant) -> Result<(), OperatorError> {
        let now_ms = self.time_ms(now);
        let operator: Operator =
            self.operator(id).ok_or(OperatorError::UnknownOperator(id))?.operator.clone();
        let region = operator.region;
        let joint = self.tree.get(region).is_some_and(|info| info.is_joint());
        if joint && operator.goal.changes_members() {
            let why = "a joint configuration is always completed";
            return Err(OperatorError::NotCancellable(id, why));
        }
        match &operator.goal {
            OperatorGoal::Members(MemberChange::Remove { from }) => {
                let is_learner = self.tree.get(region).is_some_and(|info| {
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
                self.abort_merge(region, OperatorOutcome::Cancelled, now_ms);
                return Ok(());
            }
            OperatorGoal::TransferLeader { .. }
            | OperatorGoal::Split { .. }
            | OperatorGoal::SplitByLoad { .. }
            | OperatorGoal::Members(_)
            | OperatorGoal::LeaveJoint => {}
        }
        if operator.proposer == scatter::NAME {
            self.schedulers.scatter.cancel(region, now);
        }
        self.abort_operator(region, OperatorOutcome::Cancelled, now_ms);
        self.regions_to_advance.insert(region);
        Ok(())
    }
}
