//! Membership changes of the placement group. Its members are added, promoted, replaced and removed
//! by the same lifecycle as the replicas of a region.
//!
//! This process leads the Raft group, so it needs no reports and no operator. A step goes to the
//! shell as soon as the records that require it are replicated, and is derived again until the
//! replicated member list reflects it.
//!
//! The target number of voters follows from the members that joined: the smallest odd number that
//! includes all intended voters, at most [`MAX_VOTERS`]. A single new member waits for a partner.

use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, PeerId, RegionId, Role};

use super::own_group::{group, members_after, words};
use super::standing::PeerStanding;
use super::{Leader, MemberAction};
use crate::core::command::{
    Candidate, Command, JoiningMember, MEMBERS_SINCE, MemberRefusal, PlacementMember,
};
use crate::core::lifecycle::{
    self, Aim, CannotBe, ConfChange, ConfStep, Group, LifecycleLimits, MemberChange, MemberRecord,
    MemberState,
};
use crate::core::operators::Refused;
use crate::core::state::ClusterState;

/// The id under which the placement group's lifecycle records are stored.
pub const OWN: RegionId = RegionId(0);
/// Maximum number of voters in the placement group; more would only slow it down.
pub const MAX_VOTERS: usize = 5;

/// The next step of the placement group.
#[derive(Clone, Debug, PartialEq)]
pub enum OwnStep {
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

impl Leader {
    /// Builds the lifecycle's view of the placement group.
    pub fn own_group(&self, state: &ClusterState, standing: &PeerStanding) -> Group {
        group(state, standing, self.members.of(OWN), &state.settings().limits())
    }

    /// Describes what the placement group's membership change is waiting for; empty if nothing.
    pub fn own_waits(&self) -> &str {
        &self.own_waits
    }

    /// Advances the placement group. Returns the next step once its records are replicated.
    pub fn advance_own(
        &mut self,
        state: &ClusterState,
        standing: &PeerStanding,
        now: Instant,
    ) -> Option<OwnStep> {
        if state.cluster().is_none_or(|cluster| cluster.version < MEMBERS_SINCE) {
            return None;
        }
        let (now_ms, limits) = (self.time_ms(now), state.settings().limits());
        self.watch_members(state, standing, now_ms);
        let mut records = self.members.of(OWN).to_vec();
        for candidate in state.waiting() {
            if records.iter().all(|record| record.node != candidate.id) {
                records.push(joining(candidate, &limits, now_ms));
            }
        }
        let seen = group(state, standing, &records, &limits);
        if let Some(replaced) = self.replace_lost(state, &seen, &records, &limits, now_ms) {
            records = replaced;
        }
        let seen = group(state, standing, &records, &limits);
        if records.is_empty() && !seen.is_joint() {
            self.own_waits.clear();
            return None;
        }
        let stepped = lifecycle::step(&seen, &records, &limits, now_ms);
        self.tell_lifecycle(stepped.news);
        self.members.put(OWN, stepped.records);
        if !self.members.is_durable(OWN, state) {
            "the plan is being replicated".clone_into(&mut self.own_waits);
            return None;
        }
        self.own_waits.clear();
        match stepped.next {
            ConfStep::Nothing => None,
            ConfStep::Wait(why) => {
                self.own_waits = why;
                None
            }
            ConfStep::TransferLeader { to, why } => Some(OwnStep::Transfer { to, why }),
            ConfStep::Change(change) => {
                let members = members_after(state, &change);
                check_voters(&seen, &change, &members);
                let version = state.counters().members_version;
                let command = Command::ChangeMembers { version, members: members.clone() };
                Some(OwnStep::Change { members, command, what: words(&seen, &change) })
            }
        }
    }

    /// Records events for members that stop responding or recover.
    fn watch_members(&mut self, state: &ClusterState, standing: &PeerStanding, now_ms: u64) {
        let seen = self.own_group(state, standing);
        for member in &seen.members {
            let name = seen.name(member.node);
            let news = self.watch.member((member.node, &name), !member.alive, now_ms);
            news.into_iter().for_each(|news| self.journal.tell(news));
        }
        self.watch.keep_members(|member| seen.on(member).is_some());
    }

    /// Records that a step was refused.
    pub fn own_refused(&mut self, what: &str, why: &str, now: Instant) {
        let now_ms = self.time_ms(now);
        self.history.note(OWN, "members", format!("{what}; refused: {why}"), now_ms);
        why.clone_into(&mut self.own_waits);
    }

    /// Replaces a voter that has been unreachable for `store.down_ms`, if a caught-up learner is
    /// available.
    fn replace_lost(
        &self,
        state: &ClusterState,
        group: &Group,
        records: &[MemberRecord],
        limits: &LifecycleLimits,
        now_ms: u64,
    ) -> Option<Vec<MemberRecord>> {
        let patience = state.settings().number("store.down_ms");
        let busy = |record: &&MemberRecord| {
            matches!(record.aim, Aim::Leave { .. }) && record.state != MemberState::Removed
        };
        if group.is_joint() || records.iter().any(|record| busy(&record)) {
            return None;
        }
        let lost = group.voters().find(|member| member.silent_ms >= patience)?;
        let stands_by = |record: &&MemberRecord| {
            record.aim == (Aim::Vote { replacing: None })
                && !record.held
                && !record.stale
                && group.on(record.node).is_some_and(|member| member.alive)
                && matches!(
                    record.state,
                    MemberState::Ready { .. }
                        | MemberState::Pairing { .. }
                        | MemberState::StandbyLearner
                )
        };
        let to = records.iter().find(stands_by)?.node;
        let change = MemberChange::Move { from: lost.node, to };
        // Ignore a refusal: its cause may be temporary.
        lifecycle::begin(group, records, &change, false, 0, limits, now_ms).ok()
    }

    /// Checks that a joining or moving member may use its address. A dead member's address is free.
    ///
    /// # Errors
    /// If a live member has the address, or the moving member is still running at its old one.
    pub fn may_use_member_address(
        &self,
        state: &ClusterState,
        standing: &PeerStanding,
        joining: &JoiningMember,
        known: Option<NodeId>,
    ) -> Result<(), MemberRefusal> {
        let group = self.own_group(state, standing);
        if let Some(PlacementMember { id, address, .. }) = state.moves(joining)
            && group.on(*id).is_some_and(|member| member.alive)
        {
            return Err(MemberRefusal::StillThere { member: *id, address: address.clone() });
        }
        let others = state.members().values().filter(|member| {
            Some(member.id) != known
                && Some(member.id) != joining.id
                && member.address == joining.address
        });
        for other in others {
            if group.on(other.id).is_some_and(|member| member.alive) {
                let address = other.address.clone();
                return Err(MemberRefusal::AddressInUse { member: other.id, address });
            }
        }
        Ok(())
    }

    /// Handles a repeated join request: retries a join that was rolled back.
    pub fn ask_again(&mut self, state: &ClusterState, id: NodeId, now: Instant) {
        let Some(candidate) = state.waiting().find(|candidate| candidate.id == id) else { return };
        let (now_ms, limits) = (self.time_ms(now), state.settings().limits());
        let mut records = self.members.of(OWN).to_vec();
        // A join that a user cancelled stays held until a user releases it.
        let gave_up = records.iter().any(|record| {
            record.node == id && record.state == MemberState::Removed && !record.held
        });
        if gave_up {
            records.retain(|record| record.node != id);
            records.push(joining(candidate, &limits, now_ms));
            self.members.put(OWN, records);
        }
    }

    /// Applies an administrative action to a member of the placement group.
    ///
    /// # Errors
    /// If a rule forbids the action. Nothing changes in that case.
    pub fn change_own(
        &mut self,
        state: &ClusterState,
        standing: &PeerStanding,
        node: NodeId,
        action: MemberAction,
        force: bool,
        now: Instant,
    ) -> Result<(), Refused> {
        if state.cluster().is_none_or(|cluster| cluster.version < MEMBERS_SINCE) {
            return Err(Refused::OldMembers);
        }
        let (now_ms, limits) = (self.time_ms(now), state.settings().limits());
        let seen = self.own_group(state, standing);
        let records = self.members.of(OWN).to_vec();
        if seen.on(node).is_none() && records.iter().all(|record| record.node != node) {
            return Err(Refused::NoMember(node));
        }
        let change = match action {
            MemberAction::Hold => return self.hold(OWN, node, true, now),
            MemberAction::Release => return self.hold(OWN, node, false, now),
            MemberAction::Cancel => return self.cancel_own(&seen, records, node, now_ms),
            MemberAction::Change(change) => change,
        };
        let mut others = change.nodes().into_iter().filter(|other| *other != node);
        if let Some(nobody) = others.find(|other| seen.on(*other).is_none()) {
            return Err(Refused::NoMember(nobody));
        }
        let id = self.operators.fresh_id();
        let mut what = change.in_words(|node| seen.name(node));
        if let Ok(partners) = lifecycle::partners(&seen, &records, &change, force, &limits, now_ms)
            && !partners.is_empty()
        {
            what = format!("{what}, and {} with it: voters change in pairs", seen.names(partners));
        }
        match lifecycle::begin(&seen, &records, &change, force, id, &limits, now_ms) {
            Ok(records) => {
                self.history.note(OWN, "request", what, now_ms);
                self.members.put(OWN, records);
                Ok(())
            }
            Err(why) => {
                self.history.note(OWN, "request", format!("{what}; refused: {why}"), now_ms);
                Err(match why {
                    CannotBe::NoneLeft(_) => Refused::LoneMember,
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
    pub fn own_partners(
        &self,
        state: &ClusterState,
        standing: &PeerStanding,
        change: &MemberChange,
        force: bool,
        now: Instant,
    ) -> Result<Vec<NodeId>, Refused> {
        let (seen, limits) = (self.own_group(state, standing), state.settings().limits());
        let (records, now_ms) = (self.members.of(OWN), self.time_ms(now));
        Ok(lifecycle::partners(&seen, records, change, force, &limits, now_ms)?)
    }

    /// Cancels a member's pending change, including that of its partners.
    fn cancel_own(
        &mut self,
        group: &Group,
        mut records: Vec<MemberRecord>,
        node: NodeId,
        now_ms: u64,
    ) -> Result<(), Refused> {
        if group.is_joint() {
            return Err(CannotBe::Joint(group.title()).into());
        }
        let fresh = self.operators.fresh_id();
        let record = records.iter_mut().find(|record| record.node == node);
        let Some(record) = record.filter(|record| record.state != MemberState::Removed) else {
            let name = group.name(node);
            return Err(CannotBe::NotA(name, "member with a pending change", group.title()).into());
        };
        if record.operator == 0 {
            record.operator = fresh;
        }
        let operator = record.operator;
        let why = format!(
            "cancelled on request; `quorate member release placement/{}` lets it try again",
            node.0
        );
        let mut records =
            lifecycle::cancel(&records, |node| group.votes(node), operator, &why, now_ms);
        for record in records.iter_mut().filter(|record| record.node == node) {
            record.held = record.state == MemberState::Removed;
        }
        self.members.put(OWN, records);
        Ok(())
    }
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

fn joining(candidate: &Candidate, limits: &LifecycleLimits, now_ms: u64) -> MemberRecord {
    let aim = Aim::Vote { replacing: None };
    // A member's peer id equals its node id.
    let peer = PeerId(candidate.id.0);
    MemberRecord { peer, ..MemberRecord::joining(candidate.id, aim, limits, now_ms) }
}
