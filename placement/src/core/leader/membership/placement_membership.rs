//! Membership changes of the placement group. Its members are added, promoted, replaced and removed
//! by the same state machine (`lifecycle`) as the replicas of a region.
//!
//! This process leads the Raft group, so it needs no region heartbeats and no operator. A step is
//! returned for execution as soon as the `MemberRecord`s that require it are replicated, and is
//! derived again until the replicated member list reflects it.
//!
//! The target number of voters follows from the members that joined: the number of intended
//! voters, rounded up to an odd number and capped at [`MAX_VOTERS`]. A single new member stays a
//! learner until a second one joins, so that the number of voters stays odd.

use quorate_consensus::members::MAX_BEHIND;
use quorate_consensus::view::unapplied;
use quorate_proto::{NodeId, PeerId, Role};

use super::Membership;
use crate::core::changes::lifecycle::{
    self, ConfChange, ConfStep, Group, LifecycleLimits, MemberChange, MemberChangeError,
    MemberIntent, MemberRecord, MemberState,
};
use crate::core::changes::operators::{BY_REQUEST, OperatorError};
use crate::core::leader::facts::Facts;
use crate::core::leader::journal::Journal;
use crate::core::leader::node_counts::MAX_VOTERS;
use crate::core::leader::raft_progress::RaftProgress;
use crate::core::leader::running::{MemberAction, PLACEMENT_GROUP, RunningChanges};
use crate::core::replicated::command::{
    Command, MemberCandidate, MemberJoinRequest, MemberRefusal, PlacementMember,
};
use crate::core::replicated::state::ClusterState;

/// The next step of the placement group.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant)] // Steps are returned one at a time.
pub enum PlacementGroupStep {
    /// Changes the Raft configuration and the replicated member list in one log entry.
    Change {
        /// All members after the change.
        members: Vec<(NodeId, Role)>,
        /// The command that the entry carries.
        command: Command,
        /// A readable description of the change.
        what: String,
    },
    /// Transfers leadership before the change can proceed.
    Transfer {
        /// The new leader.
        to: NodeId,
        /// The reason for the transfer.
        why: String,
    },
}

impl Membership {
    /// Describes what the placement group's membership change is waiting for; empty if nothing.
    pub(crate) fn placement_wait_reason(&self) -> &str {
        &self.placement_wait_reason
    }

    /// Advances the placement group's membership change. Returns the next step once its member
    /// records are replicated.
    pub(crate) fn advance_placement_group(
        &mut self,
        facts: &Facts<'_>,
        changes: &mut RunningChanges,
        raft_progress: &RaftProgress,
        journal: &mut Journal,
    ) -> Option<PlacementGroupStep> {
        let limits = facts.state.settings().limits();
        let mut records = changes.lifecycles().of(PLACEMENT_GROUP).to_vec();
        for candidate in facts.state.pending_candidates() {
            if records.iter().all(|record| record.node != candidate.id) {
                records.push(joining_record(candidate, &limits, facts.now_ms));
            }
        }
        let group_view = group(facts.state, raft_progress, &records, &limits);
        if let Some(replaced) =
            replace_lost(facts.state, &group_view, &records, &limits, facts.now_ms)
        {
            records = replaced;
        }
        let group_view = group(facts.state, raft_progress, &records, &limits);
        if records.is_empty() && !group_view.is_joint() {
            self.placement_wait_reason.clear();
            return None;
        }
        let outcome = lifecycle::step(&group_view, &records, &limits, facts.now_ms);
        journal.push_lifecycle_events(outcome.events);
        changes.set_placement_records(outcome.records);
        if !changes.lifecycles().is_durable(PLACEMENT_GROUP, facts.state) {
            "the change is being replicated".clone_into(&mut self.placement_wait_reason);
            return None;
        }
        self.placement_wait_reason.clear();
        match outcome.next {
            ConfStep::Nothing => None,
            ConfStep::Wait(why) => {
                self.placement_wait_reason = why;
                None
            }
            ConfStep::TransferLeader { to, why } => Some(PlacementGroupStep::Transfer { to, why }),
            ConfStep::Change(change) => {
                let members = members_after(facts.state, &change);
                check_voters(&group_view, &change, &members);
                let version = facts.state.counters().members_version;
                let command = Command::ChangeMembers { version, members: members.clone() };
                Some(PlacementGroupStep::Change {
                    members,
                    command,
                    what: describe_change(&group_view, &change),
                })
            }
        }
    }

    /// Records that a step was refused.
    pub(crate) fn on_placement_step_refused(
        &mut self,
        what: &str,
        why: &str,
        now_ms: u64,
        journal: &mut Journal,
    ) {
        journal.record(PLACEMENT_GROUP, "members", format!("{what}; refused: {why}"), now_ms);
        why.clone_into(&mut self.placement_wait_reason);
    }
}

/// Builds the lifecycle's view of the placement group.
pub(crate) fn placement_group(
    changes: &RunningChanges,
    state: &ClusterState,
    raft_progress: &RaftProgress,
) -> Group {
    group(
        state,
        raft_progress,
        changes.lifecycles().of(PLACEMENT_GROUP),
        &state.settings().limits(),
    )
}

/// Replaces a voter that has been unreachable for `store.down_ms`, if a caught-up learner is
/// available.
fn replace_lost(
    state: &ClusterState,
    group: &Group,
    records: &[MemberRecord],
    limits: &LifecycleLimits,
    now_ms: u64,
) -> Option<Vec<MemberRecord>> {
    let timeout = state.settings().store_down_ms();
    let is_leaving = |record: &&MemberRecord| {
        matches!(record.intent, MemberIntent::Leave { .. }) && record.state != MemberState::Removed
    };
    if group.is_joint() || records.iter().any(|record| is_leaving(&record)) {
        return None;
    }
    let lost = group.voters().find(|member| member.silent_ms >= timeout)?;
    let is_standby = |record: &&MemberRecord| {
        record.intent == (MemberIntent::Vote { replacing: None })
            && !record.held
            && !record.stale
            && group.member_on(record.node).is_some_and(|member| member.alive)
            && matches!(
                record.state,
                MemberState::Ready { .. }
                    | MemberState::Pairing { .. }
                    | MemberState::StandbyLearner
            )
    };
    let to = records.iter().find(is_standby)?.node;
    let change = MemberChange::Move { from: lost.node, to };
    // Ignore a refusal: its cause may be temporary.
    lifecycle::begin(group, records, &change, false, 0, limits, now_ms).ok()
}

/// Checks that a member that joins or changes its address may use the requested address. A dead
/// member's address is free.
///
/// # Errors
/// If a live member has the address, or the requesting member is still running at its old
/// address.
pub(crate) fn may_use_member_address(
    changes: &RunningChanges,
    state: &ClusterState,
    raft_progress: &RaftProgress,
    joining: &MemberJoinRequest,
    known: Option<NodeId>,
) -> Result<(), MemberRefusal> {
    let group = placement_group(changes, state, raft_progress);
    if let Some(PlacementMember { id, address, .. }) = state.readdressed_member(joining)
        && group.member_on(*id).is_some_and(|member| member.alive)
    {
        return Err(MemberRefusal::StillRunning { member: *id, address: address.clone() });
    }
    let others = state.members().values().filter(|member| {
        Some(member.id) != known
            && Some(member.id) != joining.id
            && member.address == joining.address
    });
    for other in others {
        if group.member_on(other.id).is_some_and(|member| member.alive) {
            let address = other.address.clone();
            return Err(MemberRefusal::AddressInUse { member: other.id, address });
        }
    }
    Ok(())
}

/// Handles a repeated join request: retries a join that was rolled back.
pub(crate) fn retry_join(facts: &Facts<'_>, changes: &mut RunningChanges, id: NodeId) {
    let Some(candidate) = facts.state.pending_candidates().find(|candidate| candidate.id == id)
    else {
        return;
    };
    let limits = facts.state.settings().limits();
    let mut records = changes.lifecycles().of(PLACEMENT_GROUP).to_vec();
    // A join that a user cancelled is not retried until `quorate member release` clears `held`.
    let rolled_back = records
        .iter()
        .any(|record| record.node == id && record.state == MemberState::Removed && !record.held);
    if rolled_back {
        records.retain(|record| record.node != id);
        records.push(joining_record(candidate, &limits, facts.now_ms));
        changes.set_placement_records(records);
    }
}

/// Applies an administrative action to a member of the placement group.
///
/// # Errors
/// If a rule forbids the action. Nothing changes in that case.
pub(crate) fn change_placement_member(
    facts: &Facts<'_>,
    changes: &mut RunningChanges,
    raft_progress: &RaftProgress,
    node: NodeId,
    action: MemberAction,
    force: bool,
    journal: &mut Journal,
) -> Result<(), OperatorError> {
    let limits = facts.state.settings().limits();
    let group_view = placement_group(changes, facts.state, raft_progress);
    let records = changes.lifecycles().of(PLACEMENT_GROUP).to_vec();
    if group_view.member_on(node).is_none() && records.iter().all(|record| record.node != node) {
        return Err(OperatorError::NoMember(node));
    }
    let change = match action {
        MemberAction::Hold => {
            return changes.set_held(PLACEMENT_GROUP, node, true, facts.now_ms, journal);
        }
        MemberAction::Release => {
            return changes.set_held(PLACEMENT_GROUP, node, false, facts.now_ms, journal);
        }
        MemberAction::Cancel => {
            return cancel_placement_change(changes, &group_view, records, node, facts.now_ms);
        }
        MemberAction::Change(change) => change,
    };
    let mut others = change.nodes().into_iter().filter(|other| *other != node);
    if let Some(unknown) = others.find(|other| group_view.member_on(*other).is_none()) {
        return Err(OperatorError::NoMember(unknown));
    }
    let id = changes.allocate_change_id();
    let mut what = change.describe(|node| group_view.name(node));
    if let Ok(partners) =
        lifecycle::voters_leaving_with(&group_view, &records, &change, force, &limits, facts.now_ms)
        && !partners.is_empty()
    {
        what =
            format!("{what}, together with {}: voters change in pairs", group_view.names(partners));
    }
    match lifecycle::begin(&group_view, &records, &change, force, id, &limits, facts.now_ms) {
        Ok(records) => {
            journal.record(PLACEMENT_GROUP, BY_REQUEST, what, facts.now_ms);
            changes.set_placement_records(records);
            Ok(())
        }
        Err(why) => {
            journal.record(
                PLACEMENT_GROUP,
                BY_REQUEST,
                format!("{what}; refused: {why}"),
                facts.now_ms,
            );
            Err(match why {
                MemberChangeError::NoVoterLeft(_) => OperatorError::LastMember,
                why => why.into(),
            })
        }
    }
}

/// Returns the members that would be removed or demoted along with those that `change` names.
/// Changes nothing.
///
/// # Errors
/// If a rule forbids the change.
pub(crate) fn placement_partners(
    facts: &Facts<'_>,
    changes: &RunningChanges,
    raft_progress: &RaftProgress,
    change: &MemberChange,
    force: bool,
) -> Result<Vec<NodeId>, OperatorError> {
    let group_view = placement_group(changes, facts.state, raft_progress);
    let limits = facts.state.settings().limits();
    let records = changes.lifecycles().of(PLACEMENT_GROUP);
    Ok(lifecycle::voters_leaving_with(&group_view, records, change, force, &limits, facts.now_ms)?)
}

/// Cancels a member's pending change, including that of its partners (the members that change
/// together with it to keep the number of voters odd).
fn cancel_placement_change(
    changes: &mut RunningChanges,
    group: &Group,
    mut records: Vec<MemberRecord>,
    node: NodeId,
    now_ms: u64,
) -> Result<(), OperatorError> {
    if group.is_joint() {
        return Err(MemberChangeError::Joint(group.title()).into());
    }
    let new_operator_id = changes.allocate_change_id();
    let record = records.iter_mut().find(|record| record.node == node);
    let Some(record) = record.filter(|record| record.state != MemberState::Removed) else {
        let name = group.name(node);
        return Err(MemberChangeError::WrongRole(
            name,
            "member with a pending change",
            group.title(),
        )
        .into());
    };
    if record.operator == 0 {
        record.operator = new_operator_id;
    }
    let operator = record.operator;
    let why = format!(
        "cancelled on request; `quorate member release placement/{}` lets it try again",
        node.0
    );
    let mut records = lifecycle::cancel(&records, |node| group.votes(node), operator, &why, now_ms);
    for record in records.iter_mut().filter(|record| record.node == node) {
        record.held = record.state == MemberState::Removed;
    }
    changes.set_placement_records(records);
    Ok(())
}

/// Asserts that only a joint change alters the number of voters, and that the result is odd.
fn check_voters(before: &Group, change: &ConfChange, after: &[(NodeId, Role)]) {
    let voters =
        after.iter().filter(|(_, role)| matches!(role, Role::Voter | Role::IncomingVoter)).count();
    match change {
        ConfChange::EnterJoint { .. } => {
            assert!(voters % 2 == 1, "placement would have an even voter count: {after:?}");
        }
        ConfChange::AddLearner { .. }
        | ConfChange::LeaveJoint
        | ConfChange::RemoveLearner { .. } => {
            assert_eq!(voters, before.voters().count(), "{change:?} alters placement's voters");
        }
    }
}

fn joining_record(
    candidate: &MemberCandidate,
    limits: &LifecycleLimits,
    now_ms: u64,
) -> MemberRecord {
    let intent = MemberIntent::Vote { replacing: None };
    // A member's peer id equals its node id.
    let peer = PeerId(candidate.id.0);
    MemberRecord { peer, ..MemberRecord::joining(candidate.id, intent, limits, now_ms) }
}

/// Builds the group from the replicated member list and the leader's Raft progress.
fn group(
    state: &ClusterState,
    raft_progress: &RaftProgress,
    records: &[MemberRecord],
    limits: &LifecycleLimits,
) -> Group {
    let members = state.members().values().map(|member| {
        let is_leader = member.id == raft_progress.me;
        let other = raft_progress.others.iter().find(|other| other.member == member.id);
        let silent_ms = other.map_or(0, |other| other.silent_ms);
        let alive = is_leader || silent_ms < limits.contact_ms;
        let is_caught_up = other.is_none_or(|other| {
            other.snapshot_progress.is_none()
                && other.matched.0 + MAX_BEHIND >= raft_progress.last_index.0
                && unapplied(raft_progress.committed, other.applied) <= MAX_BEHIND
        });
        let host = member.address.rsplit_once(':').map_or("", |(host, _)| host);
        lifecycle::MemberStatus {
            node: member.id,
            peer: PeerId(member.id.0),
            role: member.role,
            matched: if is_leader {
                Some(raft_progress.last_index)
            } else {
                other.map(|other| other.matched)
            },
            applied: other.and_then(|other| other.applied),
            snapshot_progress: other.and_then(|other| other.snapshot_progress),
            // Placement has only one group, so a snapshot never queues for long.
            queue_progress: 0,
            silent_ms,
            alive,
            can_lead: alive && is_caught_up && member.votes(),
            poorly_connected: other.is_some_and(|other| other.poorly_connected),
            is_leaving: false,
            is_misplaced: false,
            may_vote: true,
            is_avoided: false,
            leader_count: 0,
            replica_count: 0,
            domain: vec![format!("host={host}")],
        }
    });
    let members: Vec<lifecycle::MemberStatus> = members.collect();
    Group {
        id: PLACEMENT_GROUP,
        // Starts at 1, because lifecycle records use 0 for "not seen in any configuration".
        conf_ver: state.counters().members_version + 1,
        leader: Some(PeerId(raft_progress.me.0)),
        last_index: raft_progress.last_index,
        committed: raft_progress.committed,
        target_voters: target_voters(&members, records),
        members,
    }
}

/// Returns the number of intended voters, rounded up to an odd number and capped at `MAX_VOTERS`.
fn target_voters(members: &[lifecycle::MemberStatus], records: &[MemberRecord]) -> usize {
    let intent = |node: NodeId| {
        let record = records.iter().find(|record| record.node == node);
        record.map(|record| (record.intent, record.state))
    };
    let intended_voters =
        members.iter().filter(|member| match (intent(member.node), member.role) {
            (_, Role::DemotingVoter) => false,
            (Some((MemberIntent::Leave { .. } | MemberIntent::Learn, _)), _) => false,
            (Some((MemberIntent::Vote { .. }, state)), _) => state != MemberState::Zombie,
            (None, Role::Voter | Role::IncomingVoter) => true,
            (None, Role::Learner) => false,
        });
    let joining = records.iter().filter(|record| {
        matches!(record.intent, MemberIntent::Vote { .. })
            && matches!(record.state, MemberState::Joining { .. })
            && members.iter().all(|member| member.node != record.node)
    });
    let wanted = (intended_voters.count() + joining.count()).clamp(1, MAX_VOTERS);
    if wanted.is_multiple_of(2) { wanted + 1 } else { wanted }
}

/// Returns the members after `change` is applied.
fn members_after(state: &ClusterState, change: &ConfChange) -> Vec<(NodeId, Role)> {
    let is_listed =
        |peers: &[PeerId], member: &PlacementMember| peers.contains(&PeerId(member.id.0));
    let mut after: Vec<(NodeId, Role)> = Vec::new();
    for member in state.members().values() {
        let role = match (change, member.role) {
            (ConfChange::EnterJoint { promote, .. }, Role::Learner)
                if is_listed(promote, member) =>
            {
                Role::IncomingVoter
            }
            (ConfChange::EnterJoint { demote, .. }, Role::Voter) if is_listed(demote, member) => {
                Role::DemotingVoter
            }
            (ConfChange::LeaveJoint, Role::IncomingVoter) => Role::Voter,
            (ConfChange::LeaveJoint, Role::DemotingVoter) => Role::Learner,
            (ConfChange::RemoveLearner { peer }, Role::Learner) if is_listed(&[*peer], member) => {
                continue;
            }
            (
                ConfChange::AddLearner { .. }
                | ConfChange::EnterJoint { .. }
                | ConfChange::LeaveJoint
                | ConfChange::RemoveLearner { .. },
                role,
            ) => role,
        };
        after.push((member.id, role));
    }
    if let ConfChange::AddLearner { node, .. } = change {
        after.push((*node, Role::Learner));
    }
    after
}

/// Describes a configuration change.
fn describe_change(group: &Group, change: &ConfChange) -> String {
    let names = |peers: &[PeerId]| group.names(peers.iter().map(|peer| NodeId(peer.0)));
    match change {
        ConfChange::AddLearner { node, .. } => format!("add {} as a learner", group.name(*node)),
        ConfChange::EnterJoint { promote, demote } if demote.is_empty() => {
            format!("promote {}", names(promote))
        }
        ConfChange::EnterJoint { promote, demote } if promote.is_empty() => {
            format!("demote {}", names(demote))
        }
        ConfChange::EnterJoint { promote, demote } => {
            format!("promote {} in place of {}", names(promote), names(demote))
        }
        ConfChange::LeaveJoint => "leave the joint configuration".to_owned(),
        ConfChange::RemoveLearner { peer } => format!("remove {}", names(&[*peer])),
    }
}
