//! A leader that cannot do its job hands over to a voter that can.
//!
//! Raft replaces only a leader that has lost its quorum. A leader also transfers leadership if:
//!
//! * It is quarantined: its data must not be served until a snapshot replaces it.
//! * It is no longer a voter. It was then elected after its predecessor had proposed to complete
//!   its demotion. raft-rs would let it keep leading, although vote requests no longer reach it.
//! * Its disk is full, and a majority has space (see `full_disks.rs`).
//! * Another voter is better connected (see [`crate::liveness::connectivity`]). Merges, snapshots,
//!   promotions and follower reads need a leader that reaches every member, and transactions need
//!   one that reaches placement. With three voters and one broken link, such a voter always exists.
//!
//! Each transfer of the last kind goes to a strictly better voter, so they cannot form a cycle.
//! The leader refuses transfers to worse voters, and reports them to placement's schedulers.

use std::time::Duration;

use quorate_proto::Role;

use super::{GroupContext, RaftGroup};
use crate::members::GroupMember;

/// The time between attempts to hand over because of links. In a group with a learner, it also
/// precedes the first: to replace the best-connected voter, placement must make another one the
/// leader, which needs this time to enter the joint configuration.
const HANDOVER_INTERVAL: Duration = Duration::from_secs(3);
/// The request timeout of a peer that is cut off from its leader. It exceeds an election.
const CUT_OFF_TIMEOUT: Duration = Duration::from_millis(1_500);

impl<T> RaftGroup<T> {
    /// Starts a leadership transfer if this peer should not lead. Called once per tick.
    pub(super) fn hand_over_if_needed(&mut self, context: &GroupContext<'_>) {
        if !self.is_leader() || self.raw_node.raft.lead_transferee.is_some() {
            return;
        }
        let term = self.raw_node.raft.term;
        if self.leading().next_handover.0 != term {
            let delay = if self.may_have_to_leave() { HANDOVER_INTERVAL } else { Duration::ZERO };
            self.leading().next_handover = (term, context.now + delay);
        }
        let may_lead =
            self.is_voter() && !self.view.is_quarantined() && !self.should_stand_aside(context);
        if may_lead
            && (context.now < self.leading().next_handover.1 || !self.has_better_voter(context))
        {
            return;
        }
        let is_successor = |member: &&GroupMember| {
            member.is_incoming()
                && self.is_transfer_candidate(member, context)
                && (!may_lead || context.links.is_better(member.node, &self.members))
        };
        let rank = |member: &&GroupMember| {
            let is_worse = self.is_poorly_connected(member, context);
            (is_worse, self.entries_behind(member.peer), self.unapplied(member.peer))
        };
        let successor = self.other_members().filter(is_successor).min_by_key(rank);
        if let Some(node) = successor.map(|member| member.node) {
            if may_lead {
                tracing::info!(group = %self.id, to = %node, "transferring leadership to a better-connected voter");
            }
            self.leading().next_handover.1 = context.now + HANDOVER_INTERVAL;
            self.transfer_leadership(node, context);
        }
    }

    /// Returns true if even the best-connected voter may have to give up leadership, because it is
    /// quarantined or a new member may be replacing it.
    pub(super) fn may_have_to_leave(&self) -> bool {
        self.view.is_quarantined() || self.members.iter().any(|member| member.role != Role::Voter)
    }

    /// Returns true if another voter is better connected than this peer, or has the space that this
    /// peer lacks.
    pub(super) fn has_better_voter(&self, context: &GroupContext<'_>) -> bool {
        let mut voters = self.other_members().filter(|member| member.is_incoming());
        let is_better = |voter: &GroupMember| {
            context.links.is_better(voter.node, &self.members)
                && !self.is_dispensable(voter.node, context)
        };
        self.should_stand_aside(context)
            || (context.links.has_broken_link() && voters.any(is_better))
    }

    /// Returns true if the member, as the leader, would hand over to this peer.
    pub(super) fn is_poorly_connected(
        &self,
        member: &GroupMember,
        context: &GroupContext<'_>,
    ) -> bool {
        self.is_dispensable(member.node, context)
            || (context.links.is_worse(member.node, &self.members)
                && !self.should_stand_aside(context))
    }

    /// Returns true if this is a leader that must tick because links or disks have changed: to hand
    /// over, to resume replication, or to publish which members are poorly connected.
    pub(crate) fn is_affected_by_links(&self, context: &GroupContext<'_>) -> bool {
        if !self.is_leader() {
            return false;
        }
        let published = self.view.replication().into_iter().flat_map(|status| status.peers);
        let published = published.filter(|peer| peer.poorly_connected).map(|peer| peer.peer);
        let current = self.other_members().filter(|it| self.is_poorly_connected(it, context));
        self.has_better_voter(context)
            || self.has_member_to_resume(context)
            || !published.eq(current.map(|member| member.peer))
    }

    /// Returns the time after which a pending request fails. A peer that is cut off from its leader
    /// will not learn the outcome, so it soon lets the client try another replica.
    pub(super) fn request_timeout(&self, context: &GroupContext<'_>) -> Duration {
        let may_be_leader =
            |member: &&GroupMember| self.leader().is_none_or(|it| it == member.peer);
        let mut leaders = self.other_members().filter(may_be_leader);
        let timeout = context.options.request_timeout();
        match leaders.any(|leader| context.links.is_broken(leader.node)) {
            true => timeout.min(CUT_OFF_TIMEOUT.max(context.options.election_timeout() * 2)),
            false => timeout,
        }
    }
}
