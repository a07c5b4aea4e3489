//! Placement membership changes: the group grows from one member to three, and members are replaced
//! on request or after a permanent loss.

use quorate_proto::{NodeId, Role};

use super::World;
use super::faults::Fault;
use super::store_removal::{MAX_ADDED_PROCESSES, round_down_to_odd};
use crate::event_queue::MS;
use crate::messages::PdRequest;
use crate::placement::joining_member;
use crate::random::Span;

/// The target number of placement members.
const TARGET_MEMBERS: usize = 3;
/// When the first new members ask to join, relative to the start of the fault phase.
const FIRST_JOIN_DELAY: Span = (0, 2_000 * MS);
/// The retry interval of a join request.
const JOIN_RETRY: u64 = 300 * MS;

impl World {
    /// Schedules two more members to join, if growth is enabled.
    pub(super) fn begin_growth(&mut self) {
        if self.cx.settings.placement_grows {
            for _ in 1..TARGET_MEMBERS {
                let after = self.draw(FIRST_JOIN_DELAY);
                self.add_a_member(after);
            }
        }
    }

    /// Schedules a new process to join placement.
    pub(super) fn add_a_member(&mut self, after: u64) {
        let data_id = self.next_data_id();
        self.candidates.insert(data_id);
        self.schedule_fault(after, Fault::JoinMember { data_id });
    }

    /// Sends a join request, retrying until it succeeds.
    pub(super) fn request_membership(&mut self, data_id: u64) {
        if self.candidates.contains(&data_id) {
            self.ask_placement(&PdRequest::JoinMember(joining_member(data_id)));
            self.schedule_fault(JOIN_RETRY, Fault::JoinMember { data_id });
        }
    }

    /// Starts a process whose join was accepted. It then waits for a snapshot.
    pub(super) fn member_has_joined(&mut self, member: NodeId, data_id: u64) {
        if self.candidates.remove(&data_id) {
            self.cx.note(format_args!("{member} will join placement"));
            self.cx.joined_members.insert(member, data_id);
            self.cx.members.push(member);
            self.add(member, 200 * MS);
        }
    }

    /// Returns the placement members according to placement's leader.
    fn placement_members(&self) -> Vec<(NodeId, Role)> {
        let members = self.placement_state().into_iter().flat_map(|state| state.members().values());
        members.map(|member| (member.id, member.role)).collect()
    }

    pub(super) fn members_with_role(&self, wanted: Role) -> Vec<NodeId> {
        let members = self.placement_members().into_iter();
        members.filter(|(_, role)| *role == wanted).map(|(node, _)| node).collect()
    }

    /// Advances a member replacement: promotes a waiting learner in place of a voter, or else adds
    /// a new member, possibly after permanently losing a voter.
    pub(super) fn replace_a_member(&mut self) {
        let members = self.placement_members();
        let (voters, learners) =
            (self.members_with_role(Role::Voter), self.members_with_role(Role::Learner));
        let is_up = |(node, _): &(NodeId, Role)| {
            self.processes.get(node).is_some_and(|process| process.up.is_some())
        };
        // Keep a quorum, and replace one member at a time.
        let is_at_full_strength = voters.len() == TARGET_MEMBERS && members.iter().all(is_up);
        if !is_at_full_strength
            || !self.candidates.is_empty()
            || self.added_processes >= MAX_ADDED_PROCESSES
        {
            return;
        }
        let node = self.one_of(&voters);
        match learners.first() {
            Some(with) => {
                self.ask_placement(&PdRequest::ReplaceMember { member: node, with: *with });
            }
            None => {
                let is_expendable = voters.iter().any(|it| *it != node && self.has_grown(*it));
                if self.draw((0, 1)) == 0 && is_expendable {
                    self.lose_permanently(node);
                }
                self.add_a_member(0);
            }
        }
    }

    /// Returns whether `node` has applied a configuration with more than one voter. Until another
    /// member has, the first member is still the only quorum and must not be lost.
    fn has_grown(&self, node: NodeId) -> bool {
        let member = self.processes.get(&node).and_then(|it| it.member());
        let known = member.into_iter().flat_map(|member| member.state.members().values());
        known.filter(|it| it.role == Role::Voter).count() > 1
    }

    /// Adds a member if placement has too few and none is joining.
    pub(super) fn replenish_members(&mut self) {
        let members = self.placement_members();
        let is_lost = |node: &NodeId| self.cx.checks.lifecycle.is_lost(*node);
        let surviving = members.iter().filter(|(node, _)| !is_lost(node)).count();
        let lost = members.len() - surviving;
        let is_standby = |(node, role): &&(NodeId, Role)| *role == Role::Learner && !is_lost(node);
        let standby_count = members.iter().filter(is_standby).count();
        let is_joining = |node: &&NodeId| {
            self.processes.contains_key(*node)
                && !self.cx.checks.lifecycle.is_retired(**node)
                && members.iter().all(|(member, _)| member != *node)
        };
        let joining_count =
            self.candidates.len() + self.cx.joined_members.keys().filter(is_joining).count();
        let has_members = self.cx.settings.placement_grows && !members.is_empty();
        let needs_member =
            surviving + joining_count < TARGET_MEMBERS || standby_count + joining_count < lost;
        if has_members && needs_member && self.added_processes < MAX_ADDED_PROCESSES {
            self.add_a_member(0);
        }
    }

    /// Returns why placement's membership has not converged, if it has not.
    pub(super) fn membership_problem(&self) -> Option<String> {
        if !self.cx.settings.placement_grows {
            return None;
        }
        if let Some(data_id) = self.candidates.first() {
            return Some(format!("the process with data id {data_id} has not joined placement"));
        }
        let members = self.placement_members();
        let lost_member = members.iter().find(|(node, _)| !self.processes.contains_key(node));
        if let Some((node, role)) = lost_member {
            return Some(format!("{node} is lost but still a placement member ({role:?})"));
        }
        let non_member = self.processes.keys().find(|node| {
            self.cx.is_member(**node) && members.iter().all(|(member, _)| member != *node)
        });
        if let Some(node) = non_member {
            return Some(format!("{node} is still running but is not a placement member"));
        }
        let voters = members.iter().filter(|(_, role)| *role == Role::Voter).count();
        let settled = members.iter().all(|(_, role)| matches!(role, Role::Voter | Role::Learner));
        let has_converged =
            settled && voters >= TARGET_MEMBERS && voters == round_down_to_odd(members.len());
        (!has_converged).then(|| format!("placement membership has not converged: {members:?}"))
    }

    /// Returns the number of voters that joined placement after bootstrap.
    pub(super) fn joined_voters(&self) -> u64 {
        let is_joined_voter = |(node, role): &&(NodeId, Role)| {
            self.cx.joined_members.contains_key(node) && *role == Role::Voter
        };
        self.placement_members().iter().filter(is_joined_voter).count() as u64
    }
}
