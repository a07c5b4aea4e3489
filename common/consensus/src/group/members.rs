//! Membership changes: the leader's checks, the proposal to raft-rs, and applying the result.
//!
//! raft-rs silently turns a change that it rejects into an empty entry. This module therefore
//! checks raft-rs's conditions, and some of its own, before proposing. Only changes that the state
//! machine has applied take effect. The `ConfChangeV2` applied to raft-rs is derived again from the
//! old and new member lists. The copy in the entry's data serves only the leader's raft-rs and is
//! never parsed from the network.
//!
//! A configuration takes effect when it is applied, not when it is appended. This is safe because a
//! candidate is at most one change behind its own log. A leader proposes a change only after
//! applying the previous one, so a peer that appends a change also learns that the previous one is
//! committed, and applies that one before it campaigns. For this to hold across restarts, the
//! commit index is persisted with every membership change entry (see [`super::ready`]).

use bytes::Bytes;
use quorate_proto::{NodeId, PeerId};
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, EntryType,
};

use super::{GroupContext, RaftGroup, TOO_MANY_UNCOMMITTED_BYTES, message};
use crate::api::{Effects, RaftRefusal, Reply};
use crate::members::{
    ConfigurationStep, GroupMember, MAX_BEHIND, MembersRefusal, Side, conf_of, replaces_only_voter,
    step_between,
};

/// Maximum number of non-member senders whose nodes are remembered.
const MAX_UNKNOWN_SENDERS: usize = 32;

/// The leader's view of its members' liveness and progress.
pub(super) trait MemberProgress {
    /// Returns true if the member's node is alive.
    fn is_live(&self, member: &GroupMember) -> bool;
    /// Returns the number of entries that a peer lacks, or `None` if it needs a snapshot.
    fn entries_behind(&self, peer: PeerId) -> Option<u64>;
    /// Returns the number of committed entries that a peer has not applied; 0 if it is not known.
    fn unapplied(&self, peer: PeerId) -> u64;
}

/// Checks that `leader` may propose the step. The leader must stay a voter, unless it is the only
/// voter and is being replaced. Both configurations must have a live quorum. Promoted learners must
/// be caught up in replication and apply.
pub(super) fn check_step(
    step: &ConfigurationStep,
    (current, wanted): (&[GroupMember], &[GroupMember]),
    leader: PeerId,
    progress: &impl MemberProgress,
) -> Result<(), MembersRefusal> {
    let is_voting_leader = |member: &GroupMember| member.peer == leader && member.is_incoming();
    if !wanted.iter().any(is_voting_leader) && !replaces_only_voter(current, wanted) {
        return Err(MembersRefusal::LeaderDemoted);
    }
    check_quorum(Side::Current, current, leader, progress)?;
    check_quorum(Side::Next, wanted, leader, progress)?;
    match step {
        ConfigurationStep::EnterJoint { promote, .. } => {
            let promoted = |member: &&GroupMember| promote.contains(&member.peer);
            for member in wanted.iter().filter(promoted) {
                let peer = member.peer;
                if !progress.is_live(member) {
                    return Err(MembersRefusal::Unreachable(peer));
                }
                let behind = progress.entries_behind(peer).ok_or(MembersRefusal::NoData(peer))?;
                if behind > MAX_BEHIND {
                    return Err(MembersRefusal::Behind { peer, behind });
                }
                let behind = progress.unapplied(peer);
                if behind > MAX_BEHIND {
                    return Err(MembersRefusal::Applying { peer, behind });
                }
            }
        }
        ConfigurationStep::AddLearner(_)
        | ConfigurationStep::RemoveLearner(_)
        | ConfigurationStep::LeaveJoint => {}
    }
    Ok(())
}

/// Checks that both the incoming and the outgoing voters have a live quorum.
fn check_quorum(
    side: Side,
    members: &[GroupMember],
    leader: PeerId,
    progress: &impl MemberProgress,
) -> Result<(), MembersRefusal> {
    let has_majority = |votes: fn(&GroupMember) -> bool| {
        let voters: Vec<&GroupMember> = members.iter().filter(|member| votes(member)).collect();
        let live = |member: &&&GroupMember| member.peer == leader || progress.is_live(member);
        voters.iter().filter(live).count() > voters.len() / 2
    };
    if has_majority(GroupMember::is_incoming) && has_majority(GroupMember::is_outgoing) {
        Ok(())
    } else {
        Err(MembersRefusal::NoQuorum(side))
    }
}

/// Converts a step to a raft-rs change. Joint configurations are always left explicitly.
pub(super) fn conf_change(step: &ConfigurationStep) -> ConfChangeV2 {
    let single = |kind: ConfChangeType, peer: &PeerId| {
        let mut single = ConfChangeSingle { node_id: peer.0, ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        single
    };
    let mut change = ConfChangeV2::default();
    match step {
        ConfigurationStep::AddLearner(peer) => {
            change.changes = vec![single(ConfChangeType::AddLearnerNode, peer)].into();
        }
        ConfigurationStep::RemoveLearner(peer) => {
            change.changes = vec![single(ConfChangeType::RemoveNode, peer)].into();
        }
        ConfigurationStep::EnterJoint { promote, demote } => {
            let promoted = promote.iter().map(|peer| single(ConfChangeType::AddNode, peer));
            let demoted = demote.iter().map(|peer| single(ConfChangeType::AddLearnerNode, peer));
            change.changes = promoted.chain(demoted).collect::<Vec<_>>().into();
            change.set_transition(ConfChangeTransition::Explicit);
        }
        // An empty change leaves the joint configuration.
        ConfigurationStep::LeaveJoint => {}
    }
    change
}

/// Implements [`MemberProgress`] from a group's state.
struct GroupProgress<'a, T> {
    group: &'a RaftGroup<T>,
    context: &'a GroupContext<'a>,
}

impl<T> MemberProgress for GroupProgress<'_, T> {
    fn is_live(&self, member: &GroupMember) -> bool {
        !self.context.nodes.is_down(member.node)
    }
    fn entries_behind(&self, peer: PeerId) -> Option<u64> {
        self.group.entries_behind(peer)
    }
    fn unapplied(&self, peer: PeerId) -> u64 {
        self.group.unapplied(peer)
    }
}

impl<T> RaftGroup<T> {
    /// Proposes a membership change, or rejects it immediately if it violates a rule.
    pub(crate) fn change_members(
        &mut self,
        members: &[GroupMember],
        command: Bytes,
        token: T,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        self.wake();
        match self.propose_members(members, command, context) {
            Ok(index) => {
                let term = self.raw_node.raft.term;
                self.proposals.on_proposed(index, term, context.now, vec![vec![token]]);
                self.leading().lease.on_proposed(index, context.now);
            }
            Err(refusal) => effects.replies.push((token, Reply::Refused(refusal))),
        }
    }

    fn propose_members(
        &mut self,
        members: &[GroupMember],
        command: Bytes,
        context: &GroupContext<'_>,
    ) -> Result<u64, RaftRefusal> {
        if !self.is_leader() {
            return Err(RaftRefusal::NotLeader { leader: self.leader() });
        }
        let raft = &self.raw_node.raft;
        // A quarantined leader (one whose data must be replaced by a snapshot) could otherwise
        // remove the last intact replica.
        if raft.lead_transferee.is_some() || self.view.is_quarantined() {
            return Err(MembersRefusal::TransferringLeader.into());
        }
        if !raft.apply_to_current_term() {
            return Err(MembersRefusal::NoEntryInTerm.into());
        }
        if raft.has_pending_conf() {
            return Err(MembersRefusal::Pending.into());
        }
        let step = step_between(&self.members, members)?;
        let progress = GroupProgress { group: &*self, context };
        check_step(&step, (&self.members, members), self.peer, &progress)?;

        let change = conf_change(&step);
        if self.raw_node.propose_conf_change(command.to_vec(), change).is_err() {
            return Err(TOO_MANY_UNCOMMITTED_BYTES);
        }
        let log = &self.raw_node.raft.raft_log;
        match log.unstable_entries().last() {
            Some(entry) if entry.entry_type == EntryType::EntryConfChangeV2 => Ok(entry.index),
            // raft-rs turned it into an empty entry, which has no effect.
            Some(_) | None => Err(MembersRefusal::Dropped.into()),
        }
    }

    /// Applies to raft-rs a membership change that the state machine has applied. Returns false if
    /// the local peer was removed.
    pub(crate) fn on_reconfigured(&mut self, members: Vec<GroupMember>) -> bool {
        if !members.iter().any(|member| member.peer == self.peer) {
            return false;
        }
        if self.is_installing() {
            // raft-rs has accepted a snapshot since the entry was passed to the state machine, so
            // it already has a later configuration. The installation sets the members.
            return true;
        }
        let step = match step_between(&self.members, &members) {
            Ok(step) => step,
            Err(error) => panic!(
                "the state machine of {} applied an invalid membership change: {error}; {:?} to \
                 {members:?}",
                self.id, self.members
            ),
        };
        let wanted = message::unpack_conf(conf_of(&members));
        match self.raw_node.apply_conf_change(&conf_change(&step)) {
            Ok(conf) => assert!(
                message::same_conf(&conf, &wanted),
                "raft's configuration of {} is {conf:?} instead of {wanted:?}",
                self.id
            ),
            Err(error) => panic!("raft rejected {step:?} of {}: {error}", self.id),
        }
        self.raw_node.mut_store().conf = wanted;
        self.members = members;
        let members = &self.members;
        let is_member = |peer: &u64| members.iter().any(|member| member.peer.0 == *peer);
        self.unknown_senders.retain(|peer, _| !is_member(peer));
        if let Some(leader) = &mut self.leader_state {
            leader.on_reconfigured(|peer| is_member(&peer.0));
        }
        self.view.set_support(None);
        self.set_timeout();
        self.wake();
        true
    }

    /// Records the node of a sender that is not a known member, so that responses can reach it.
    /// This peer may be uninitialized, or may not have applied the change that added the sender.
    /// Without this, a new voter could not win the votes of lagging peers.
    pub(crate) fn record_sender(&mut self, peer: u64, node: NodeId) {
        let is_member = self.members.iter().any(|member| member.peer.0 == peer);
        if !is_member
            && (self.unknown_senders.len() < MAX_UNKNOWN_SENDERS
                || self.unknown_senders.contains_key(&peer))
        {
            self.unknown_senders.insert(peer, node);
        }
    }
}

#[cfg(test)]
#[path = "members_tests.rs"]
mod tests;
