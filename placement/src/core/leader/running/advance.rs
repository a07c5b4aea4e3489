//! Advances one region's membership change by one step, and decides when its operator has
//! succeeded or failed.
//!
//! Each step is recomputed from the reported region and its lifecycle records (a `MemberRecord` for
//! each replica in transition), so it depends on no unreplicated state. A step goes to the operator
//! controller only after the records and the operator that require it are replicated, and, unless a
//! user has requested it, only if the [`RuleGuard`] accepts it.

use quorate_proto::{NodeId, PeerId, RegionId, Role, StoreId};

use super::RunningChanges;
use crate::core::changes::lifecycle::{
    self, ConfChange, ConfStep, Group, MemberChange, MemberRecord, MemberState, ReplicaRole,
};
use crate::core::changes::operators::{
    Operator, OperatorCandidate, OperatorGoal, OperatorOutcome, OperatorStep, Order,
};
use crate::core::changes::rule_guard::{Exception, RuleBreach, RuleGuard};
use crate::core::cluster::events::Severity;
use crate::core::cluster::stores::PersistedStoreState;
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::leader::facts::Facts;
use crate::core::leader::journal::Journal;
use crate::core::leader::node_counts::shrinking_to;
use crate::core::scheduling::checker::{replica, rescue};

impl RunningChanges {
    /// Advances a region's merge or membership change by one step.
    pub(super) fn advance(&mut self, facts: &Facts<'_>, region: RegionId, journal: &mut Journal) {
        // A merge excludes all other changes to the region.
        let is_merge_source = self.advance_merge(facts, region, journal);
        if is_merge_source && facts.tree.get(region).is_some() {
            return;
        }
        let Some(info) = facts.tree.get(region).cloned() else {
            if facts.reports.is_gone(region) {
                // The region was merged or split into regions with other ids. Its operator is
                // ended by `expire_operators`.
                self.retire_records(facts, region);
            }
            return;
        };
        let is_idle = info.voter_count() == info.region.peers.len()
            && self.lifecycles.of(region).is_empty()
            && self.operators.of(region).is_none();
        if is_idle {
            return;
        }
        let group = self.group(facts, &info);
        self.lifecycles.sync_peer_ids(region, facts.state);
        let mut records = self.lifecycles.of(region).to_vec();
        self.inherit_learners(facts.tree, &info, &group, &mut records, facts.now_ms);
        lifecycle::record_spans(&mut records, &info.region);
        if records.is_empty() && !group.is_joint() && self.operators.of(region).is_none() {
            return;
        }
        let limits = facts.state.settings().limits_for(info.stats.bytes);
        if records.iter().any(|record| record.first_conf_ver > group.conf_ver) {
            // A lifecycle record has seen a newer `conf_ver`, so the report is stale: it shows
            // neither the next step nor the operator's outcome.
            if self.operators.of(region).is_some_and(|operator| operator.goal.changes_members()) {
                let wait_reason =
                    "the region's newest configuration is not reported yet".to_owned();
                self.operators.set_step(region, None, wait_reason);
            }
            return;
        }
        self.follow_learner_rules(facts, &info, &group, &mut records, journal);
        let step_result = lifecycle::step(&group, &records, &limits, facts.now_ms);
        journal.push_lifecycle_events(step_result.events);
        self.lifecycles.put(region, step_result.records);
        self.destroy_removed(&info, &group);
        if !facts.is_disputed(&info.region.range) {
            self.resume_inherited_move(&info, facts.now_ms, journal);
        }
        match self.operators.of(region).cloned() {
            Some(operator) if operator.goal.changes_members() => {
                self.drive_operator(facts, &info, &group, &operator, step_result.next, journal);
            }
            // Wait for the running leader transfer or split, which ends soon.
            Some(_) => {}
            None => self.start_lifecycle_operator(facts, &info, &group, step_result.next, journal),
        }
    }

    /// Orders stores to destroy the data of removed replicas, once per replica and placement leader
    /// term. Skips a replica that was never seen in a configuration, because it may still appear in
    /// one.
    fn destroy_removed(&mut self, info: &RegionStatus, group: &Group) {
        let region = info.region.id;
        let records = self.lifecycles.of(region).to_vec();
        for record in records.iter().filter(|record| record.state == MemberState::Removed) {
            let key = (region, record.peer);
            if group.peer(record.peer).is_some() {
                self.destroyed.remove(&key);
            } else if record.first_conf_ver != 0
                && info.region.epoch.conf_ver > record.first_conf_ver
                && !self.destroyed.contains_key(&key)
            {
                let epoch = info.region.epoch;
                self.destroyed.insert(key, epoch);
                let order = Order {
                    operator: self.operators.of(region).map_or(0, |operator| operator.id),
                    region,
                    epoch,
                    reason: format!("removed: {}", record.reason),
                    step: OperatorStep::Destroy { peer: record.peer },
                };
                self.orders.push(StoreId::from(record.node), order);
            }
        }
    }

    /// Drives a membership operator: ends it, or hands its next step to the controller.
    fn drive_operator(
        &mut self,
        facts: &Facts<'_>,
        info: &RegionStatus,
        group: &Group,
        operator: &Operator,
        next: ConfStep,
        journal: &mut Journal,
    ) {
        let region = operator.region;
        if group.leader.is_none() {
            // Only a report from the region's leader can show whether the operator has finished.
            let wait_reason = "the region has no reporting leader".to_owned();
            return self.operators.set_step(region, None, wait_reason);
        }
        match outcome(&operator.goal, group, self.lifecycles.of(region), &next) {
            Some(Ok(())) => return self.finish(operator, facts.now_ms, journal),
            Some(Err(why)) => {
                return self.abort_operator(
                    facts.tree,
                    region,
                    OperatorOutcome::Failed(why),
                    facts.now_ms,
                    journal,
                );
            }
            None => {}
        }
        if let Some(to) = lost_target(facts, info, operator)
            && !group.is_joint()
            && !self.operators.may_enter_joint(region)
        {
            let why = format!("{to} was declared dead, or has lost its data");
            journal.record(region, &operator.proposer, why, facts.now_ms);
            // Unlike a failure, this does not delay the region's next operator.
            return self.abort_operator(
                facts.tree,
                region,
                OperatorOutcome::Cancelled,
                facts.now_ms,
                journal,
            );
        }
        if self.has_timed_out(group, operator, facts.now_ms) {
            return self.abort_operator(
                facts.tree,
                region,
                OperatorOutcome::TimedOut,
                facts.now_ms,
                journal,
            );
        }
        if let Err(breach) = self.check_rules(facts, info, group, operator, &next) {
            return self.refuse_step(facts, group, operator, &next, &breach, journal);
        }
        let is_durable = self.lifecycles.is_durable(region, facts.state)
            && facts.state.operators().get(&operator.id) == self.operators.of(region);
        if !is_durable {
            // The step follows as soon as the change is replicated, not with the next round.
            self.regions_to_advance.insert(region);
            let wait_reason = "the change is being replicated".to_owned();
            return self.operators.set_step(region, None, wait_reason);
        }
        let epoch = info.region.epoch;
        assert_eq!(
            epoch.conf_ver, group.conf_ver,
            "{region}: step was validated for another config"
        );
        match next {
            ConfStep::Change(change) => {
                self.operators.set_step(
                    region,
                    Some((OperatorStep::Change(change), epoch)),
                    String::new(),
                );
            }
            ConfStep::TransferLeader { to, why } => {
                let step = OperatorStep::TransferLeader { to: StoreId::from(to) };
                self.operators.set_step(region, Some((step, epoch)), why);
            }
            ConfStep::Wait(why) => self.operators.set_step(region, None, why),
            ConfStep::Nothing => {
                self.operators.set_step(region, None, "the change is not reported yet".to_owned());
            }
        }
    }

    /// Checks an operator's next step against the placement rules, unless a user has requested it.
    fn check_rules(
        &self,
        facts: &Facts<'_>,
        info: &RegionStatus,
        group: &Group,
        operator: &Operator,
        next: &ConfStep,
    ) -> Result<(), RuleBreach> {
        if operator.is_requested() {
            return Ok(());
        }
        let exception = if operator.proposer == rescue::NAME {
            Some(Exception::Rescue)
        } else if replica::is_shrink(&operator.proposer, &operator.goal) {
            // The removal may have been cancelled since.
            shrinking_to(facts.state).map(|_| Exception::Shrink)
        } else {
            None
        };
        let guard = RuleGuard {
            group,
            records: self.lifecycles.of(operator.region),
            rules: facts.policy.rules.of_region(&info.region),
            labels: facts.state,
            exception,
        };
        guard.check(next, operator.goal.moves_replica().1.map(NodeId::from))
    }

    /// Rolls back an operator whose step the rules forbid. That is no failure, so the checkers plan
    /// again at once, and split the region if its keys have different rules.
    fn refuse_step(
        &mut self,
        facts: &Facts<'_>,
        group: &Group,
        operator: &Operator,
        next: &ConfStep,
        breach: &RuleBreach,
        journal: &mut Journal,
    ) {
        let region = operator.region;
        // The step may continue a change that an earlier operator has left behind. That change must
        // be rolled back too, or the next operator would derive the same step.
        let is_changed = |record: &&mut MemberRecord| match next {
            ConfStep::Change(ConfChange::AddLearner { node, .. }) => record.node == *node,
            ConfStep::Change(ConfChange::EnterJoint { demote, .. }) => {
                group.member_on(record.node).is_some_and(|member| demote.contains(&member.peer))
            }
            ConfStep::Change(ConfChange::LeaveJoint | ConfChange::RemoveLearner { .. })
            | ConfStep::Nothing
            | ConfStep::Wait(_)
            | ConfStep::TransferLeader { .. } => false,
        };
        let mut records = self.lifecycles.of(region).to_vec();
        for record in records.iter_mut().filter(is_changed) {
            record.operator = operator.id;
        }
        self.lifecycles.put(region, records);
        journal.record(region, &operator.proposer, format!("step refused: {breach}"), facts.now_ms);
        self.abort_operator(facts.tree, region, OperatorOutcome::Cancelled, facts.now_ms, journal);
        self.regions_to_advance.insert(region);
    }

    /// Returns whether the operator has timed out: none of its own learners has made progress for
    /// the whole timeout. There is no timeout in a joint configuration, which must be completed.
    fn has_timed_out(&mut self, group: &Group, operator: &Operator, now_ms: u64) -> bool {
        let timeout_ms = operator.goal.timeout_ms();
        let records = self.lifecycles.of(operator.region).iter();
        let syncing = records.filter(|record| {
            record.operator == operator.id && record.state == MemberState::Syncing
        });
        let last_progress_ms =
            syncing.map(|record| record.catch_up.progressed_ms()).max().unwrap_or(0);
        // Extend the deadline rarely, since each extension is replicated.
        if last_progress_ms + timeout_ms / 2 > operator.deadline_ms
            && self.operators.extend_deadline(operator.region, now_ms)
        {
            return false;
        }
        now_ms >= operator.deadline_ms && !group.is_joint()
    }

    fn finish(&mut self, operator: &Operator, now_ms: u64, journal: &mut Journal) {
        let region = operator.region;
        let mut records = self.lifecycles.of(region).to_vec();
        for record in &mut records {
            if record.operator == operator.id {
                record.operator = 0;
            }
        }
        self.lifecycles.put(region, records);
        self.operators.end(region, OperatorOutcome::Done, now_ms);
        journal.record(region, &operator.proposer, format!("{}: done", operator.goal), now_ms);
    }

    /// Aborts an operator and rolls back the changes that it started.
    pub(crate) fn abort_operator(
        &mut self,
        tree: &RegionTree,
        region: RegionId,
        end: OperatorOutcome,
        now_ms: u64,
        journal: &mut Journal,
    ) {
        let Some(operator) = self.operators.of(region).cloned() else { return };
        let what = format!("{}: {end}", operator.goal);
        if let Some(info) = tree.get(region)
            && operator.goal.changes_members()
        {
            let records = self.records_after_abort(info, &operator, &end, now_ms);
            self.lifecycles.put(region, records);
        }
        journal.record(region, &operator.proposer, what.clone(), now_ms);
        if end != OperatorOutcome::Cancelled {
            let text = format!("{region} {what}");
            journal.emit(Severity::Warning, "operator-failed", text, region, now_ms);
        }
        self.operators.end(region, end, now_ms);
    }

    /// Returns a region's lifecycle records as they would be after aborting its membership change.
    pub(crate) fn records_after_abort(
        &self,
        info: &RegionStatus,
        operator: &Operator,
        end: &OperatorOutcome,
        now_ms: u64,
    ) -> Vec<MemberRecord> {
        let is_kept = |record: &MemberRecord| match (&operator.goal, end) {
            // Keep replicating to a learner that failed to catch up: it may still catch up later.
            (OperatorGoal::Members(MemberChange::Add { to, .. }), OperatorOutcome::Failed(_)) => {
                record.node == *to
            }
            // Preempted by a replica repair: keep the records, so that the change resumes
            // afterwards.
            (
                OperatorGoal::Members(MemberChange::Add { .. } | MemberChange::Promote { .. }),
                OperatorOutcome::Superseded,
            ) => record.operator == operator.id,
            // Preempted by a replica repair: a caught-up learner is the fastest replacement for the
            // lost voter.
            (OperatorGoal::Members(MemberChange::Move { to, .. }), OperatorOutcome::Superseded) => {
                record.node == *to && record.state.ready_since().is_some()
            }
            (_, _) => false,
        };
        let is_voter = |node: NodeId| {
            info.region.peer_on(node.into()).is_some_and(|peer| peer.role != Role::Learner)
        };
        let mut records = self.lifecycles.of(info.region.id).to_vec();
        records.iter_mut().filter(|record| is_kept(record)).for_each(|record| record.operator = 0);
        let why = format!("operator {} was aborted: {end}", operator.id);
        lifecycle::cancel(&records, is_voter, operator.id, &why, now_ms)
    }

    /// Starts an operator for a step that the lifecycle records require while no operator is
    /// running: leaving a joint configuration, promoting two learners together, removing a
    /// long-unreachable (`Zombie`) learner, or cleaning up after a rollback.
    fn start_lifecycle_operator(
        &mut self,
        facts: &Facts<'_>,
        info: &RegionStatus,
        group: &Group,
        next: ConfStep,
        journal: &mut Journal,
    ) {
        let region = info.region.id;
        let nodes = |peers: &[PeerId]| -> Vec<NodeId> {
            peers.iter().filter_map(|peer| group.peer(*peer)).map(|member| member.node).collect()
        };
        let record = |node: NodeId| self.lifecycles.of(region).iter().find(|it| it.node == node);
        let default_reason = || "continuing the member's lifecycle".to_owned();
        let (goal, reason) = match next {
            ConfStep::Nothing => return,
            ConfStep::Wait(why) => {
                if group.is_joint() {
                    journal.record(region, "joint-checker", why, facts.now_ms);
                }
                return;
            }
            ConfStep::TransferLeader { to, .. } => {
                let Some(leader) = group.leader_member() else { return };
                let from = leader.node.into();
                let to = to.into();
                (OperatorGoal::TransferLeader { from, to }, default_reason())
            }
            ConfStep::Change(ConfChange::LeaveJoint) => {
                (OperatorGoal::LeaveJoint, "a joint configuration is always completed".to_owned())
            }
            ConfStep::Change(ConfChange::EnterJoint { promote, demote }) => {
                let change = match (&nodes(&promote)[..], &nodes(&demote)[..]) {
                    ([to], [from]) => MemberChange::Move { from: *from, to: *to },
                    ([], demote) => MemberChange::Demote { nodes: demote.to_vec() },
                    (promote, _) => MemberChange::Promote { nodes: promote.to_vec() },
                };
                (OperatorGoal::Members(change), format!("ready (target {})", group.target_voters))
            }
            ConfStep::Change(ConfChange::RemoveLearner { peer }) => {
                let Some(from) = nodes(&[peer]).first().copied() else { return };
                let why = record(from).map(|record| format!("{}: {}", record.state, record.reason));
                (OperatorGoal::Members(MemberChange::Remove { from }), why.unwrap_or_default())
            }
            ConfStep::Change(ConfChange::AddLearner { node: to, .. }) => {
                let role = record(to).map_or(ReplicaRole::Standard, MemberRecord::role);
                (OperatorGoal::Members(MemberChange::Add { to, role }), default_reason())
            }
        };
        let is_leave_joint = goal == OperatorGoal::LeaveJoint;
        let backs_off = !is_leave_joint && self.operators.in_backoff(region, facts.now_ms);
        if backs_off || facts.endangers_disputed(region, &goal) {
            return;
        }
        let by = if is_leave_joint { "joint-checker" } else { super::learners::PROPOSER };
        let candidate =
            OperatorCandidate { region, epoch: info.region.epoch, goal, proposer: by, reason };
        let what = format!("{}: {}", candidate.goal, candidate.reason);
        match self.operators.start(candidate, facts.now_ms) {
            Ok(_) => {
                journal.record(region, by, what, facts.now_ms);
                self.regions_to_advance.insert(region);
            }
            Err(refused) => {
                journal.record(region, by, format!("{what}; not started: {refused}"), facts.now_ms);
            }
        }
    }
}

/// Returns the store of the operator's new learner, if that learner can never catch up.
fn lost_target(facts: &Facts<'_>, info: &RegionStatus, operator: &Operator) -> Option<StoreId> {
    let to = operator.goal.moves_replica().1?;
    let store = facts.state.stores().get(&to)?;
    let is_lost = matches!(store.persisted_state, PersistedStoreState::Leaving { dead: true, .. })
        || facts.stores.data_loss(store).is_some();
    (is_lost && info.region.peer_on(to)?.role == Role::Learner).then_some(to)
}

/// `None` while the operator is running; otherwise success, or the reason for its failure.
type GoalOutcome = Option<Result<(), String>>;

/// Evaluates an operator against the reported group, its records and their next step.
fn outcome(
    goal: &OperatorGoal,
    group: &Group,
    records: &[MemberRecord],
    next: &ConfStep,
) -> GoalOutcome {
    if group.is_joint() {
        return None;
    }
    let change = match goal {
        OperatorGoal::Members(change) => change,
        OperatorGoal::LeaveJoint => return Some(Ok(())),
        // These are not driven by lifecycle records.
        OperatorGoal::TransferLeader { .. }
        | OperatorGoal::Split { .. }
        | OperatorGoal::SplitByLoad { .. }
        | OperatorGoal::MergeInto { .. }
        | OperatorGoal::RollBackMerge { .. } => return None,
    };
    let role = |node: &NodeId| group.member_on(*node).map(|member| member.role);
    let record = |node: &NodeId| records.iter().find(|record| record.node == *node);
    let no_record_error =
        |node: &NodeId| Err(format!("{} no longer has a change in progress", group.name(*node)));
    let done = |is_done: bool| is_done.then_some(Ok(()));
    match change {
        MemberChange::Add { to, .. } => addition_outcome(role(to), record(to), next),
        MemberChange::Move { from, to } => match (role(from), role(to)) {
            (None, Some(_)) => Some(Ok(())),
            (None, None) if record(to).is_none_or(is_removed) => {
                let from = group.name(*from);
                let to = group.name(*to);
                Some(Err(format!("neither {from} nor {to} has a replica any more")))
            }
            // The new replica is already a voter, so the move can no longer fail.
            (Some(_), Some(Role::Voter)) => None,
            (Some(_) | None, _) => record(to).map_or(Some(no_record_error(to)), promotion_failure),
        },
        MemberChange::Remove { from } => {
            let operator = record(from).map_or(0, |record| record.operator);
            let leaving = records.iter().any(|record| {
                operator != 0
                    && record.operator == operator
                    && group.member_on(record.node).is_some()
            });
            done(role(from).is_none() && !leaving)
        }
        MemberChange::Promote { nodes } => {
            let mut learners =
                nodes.iter().filter(|node| role(node) != Some(Role::Voter)).peekable();
            if learners.peek().is_none() {
                return Some(Ok(()));
            }
            learners.find_map(|node| {
                record(node).map_or(Some(no_record_error(node)), promotion_failure)
            })
        }
        MemberChange::Demote { nodes } => {
            done(nodes.iter().all(|node| role(node) != Some(Role::Voter)))
        }
    }
}

fn is_removed(record: &MemberRecord) -> bool {
    record.state == MemberState::Removed
}

/// Returns the outcome of adding a replica. The addition is complete once the replica is a voter, a
/// permanent learner, or a learner that waits for a second learner (to keep the voter count odd) or
/// for its promotion delay.
fn addition_outcome(
    role: Option<Role>,
    record: Option<&MemberRecord>,
    next: &ConfStep,
) -> GoalOutcome {
    let Some(record) = record else {
        return match role {
            Some(_) => Some(Ok(())),
            None => Some(Err("the replica is no longer being added".to_owned())),
        };
    };
    match record.state {
        MemberState::Joining { .. } | MemberState::Syncing | MemberState::Promoting { .. } => None,
        // Keep the operator running if the learner is about to be promoted.
        MemberState::Ready { .. } => match next {
            ConfStep::Change(ConfChange::EnterJoint { .. }) | ConfStep::TransferLeader { .. } => {
                None
            }
            ConfStep::Change(
                ConfChange::AddLearner { .. }
                | ConfChange::LeaveJoint
                | ConfChange::RemoveLearner { .. },
            )
            | ConfStep::Nothing
            | ConfStep::Wait(_) => Some(Ok(())),
        },
        MemberState::StandbyLearner if record.stale => Some(Err(record.reason.clone())),
        MemberState::Pairing { .. }
        | MemberState::StandbyLearner
        | MemberState::KeepAsLearner
        | MemberState::Active => Some(Ok(())),
        MemberState::Zombie | MemberState::Removed => Some(Err(record.reason.clone())),
    }
}

/// Returns a failure if the member will no longer be promoted.
fn promotion_failure(record: &MemberRecord) -> GoalOutcome {
    match record.state {
        MemberState::StandbyLearner | MemberState::Zombie | MemberState::Removed => {
            Some(Err(record.reason.clone()))
        }
        MemberState::Joining { .. }
        | MemberState::Syncing
        | MemberState::Ready { .. }
        | MemberState::Pairing { .. }
        | MemberState::Promoting { .. }
        | MemberState::KeepAsLearner
        | MemberState::Active => None,
    }
}
