//! Leader leases based on the liveness heartbeats between nodes (*store support*, see
//! [`crate::liveness::support`]), which also replace most of a group's own heartbeats.
//!
//! A follower *pledges* its vote to its leader under the current epoch of its node's support for
//! the leader's node, and names that epoch in its responses. (An *epoch* is an unbroken period in
//! which a node receives another's liveness heartbeats.) The follower then neither votes nor
//! campaigns, except in a leadership transfer, until one of these happens:
//!
//! * The follower's node ends the epoch, or restarts and waits out the startup period in which it
//!   grants no votes.
//! * The follower accepts a leader of a later term, whose election proves that the old lease is
//!   over.
//! * The leader *releases* the follower, by a `WAKE` or a vote request that shows that the sender
//!   no longer leads. The leader revokes its lease before it sends either.
//!
//! A higher term alone does not end a pledge. The leader holds a lease while it and the voters
//! whose support epochs are still valid form a majority, whether or not the group is quiescent. The
//! other conditions of `lease.rs` apply too. There is no such lease in a joint configuration. In
//! any other, the lease is safe across membership changes. A candidate in the previous or next
//! configuration still needs a majority of the current voters, which overlaps the lease's majority.
//! No later configuration exists yet, because the leader drops the lease when it applies a change,
//! before it can propose the next.
//!
//! Liveness heartbeats reset a pledged follower's election timer, so the leader sends no Raft
//! heartbeats on most ticks. An awake group still exchanges a Raft heartbeat within each election
//! timeout, which advances the closed timestamp. A follower that misses it queries the leader, and
//! gets a heartbeat or a release. The followers therefore notice if the leader replica is gone
//! while its node keeps running.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::wire::peer::Envelope;
use quorate_proto::{PeerId, Role};
use raft::{Progress, ProgressState, StateRole};

use super::message::{self, HIBERNATE_ACK, WAKE};
use super::quiescence::Quiescence;
use super::{GroupContext, RaftGroup};
use crate::api::{Effects, OutgoingMessage, Plane};
use crate::liveness::support::{GivenSupport, ReceivedSupport, SupportQuorum};
use crate::members::{GroupMember, MAX_BEHIND, is_joint};
use crate::time::Instant;

/// A follower queries a silent leader by sending it a quiescence acknowledgement with this index,
/// at which no log ends. That message is reused because, in every release, a receiver that is not
/// the leader responds to it with `WAKE`.
pub(super) const QUERY_INDEX: u64 = 0;
/// A group renews its lease with its own messages once the lease from store support has less than
/// `1 / MARGIN_DIVISOR` of its duration left. If liveness heartbeats arrive on time, at least half
/// is always left.
const MARGIN_DIVISOR: u32 = 4;

/// A follower's promise not to replace its leader while an epoch of support lasts.
#[derive(Debug)]
pub(super) struct Pledge {
    leader: PeerId,
    term: u64,
    support: Arc<GivenSupport>,
}

/// A follower's pledge, as its leader records it.
#[derive(Debug)]
pub(super) struct ReceivedPledge {
    support: Arc<ReceivedSupport>,
    responded_at: Instant,
}

/// The follower's side.
impl<T> RaftGroup<T> {
    /// Pledges to the current leader. Call it after accepting a message from that leader.
    pub(super) fn pledge_to_leader(&mut self, context: &GroupContext<'_>) {
        let raft = &self.raw_node.raft;
        let (leader, term) = (PeerId(raft.leader_id), raft.term);
        // An uninitialized peer must not pledge: a split may replace it with a new instance, which
        // would not know of the pledge.
        if raft.state != StateRole::Follower
            || !self.is_initialised()
            || self.pledge.as_ref().is_some_and(|pledge| pledge.term == term)
        {
            return;
        }
        let support = self.node_of(leader.0).and_then(|node| context.support.given(node));
        self.pledge = support.map(|support| Pledge { leader, term, support });
    }

    /// Returns true if a pledge forbids voting and campaigning.
    pub(super) fn is_pledged(&self, now: Instant) -> bool {
        self.pledge.as_ref().is_some_and(|pledge| pledge.support.check(now).is_some())
    }

    /// Adds this follower's pledge, if any, to a response to the leader.
    pub(super) fn attach_pledge(&self, response: &mut Envelope) {
        if let Some(pledge) = &self.pledge
            && (pledge.leader.0, pledge.term) == (response.to_peer, response.term)
        {
            message::set_support_epoch(response, pledge.support.epoch);
        }
    }

    /// Ends the pledge if the message shows that its leader no longer leads.
    pub(super) fn check_release(&mut self, envelope: &Envelope, context: &GroupContext<'_>) {
        let is_release = |pledge: &mut Pledge| {
            let has_stepped_down = match envelope.kind {
                WAKE => envelope.term >= pledge.term,
                // A request for the pledge's own term is left over from that leader's election.
                kind => message::is_vote_request(kind) && envelope.term > pledge.term,
            };
            has_stepped_down
                && (envelope.from_peer, envelope.to_peer) == (pledge.leader.0, self.peer.0)
        };
        if self.pledge.take_if(is_release).is_some()
            && !self.quiescence.is_quiescent()
            && let Some(contact) = self.leader_contact
        {
            // The leader may have stepped down at any time since that contact, so its node's later
            // liveness heartbeats must not delay an election.
            self.restart_election_timer(contact, context);
        }
    }

    /// Rewinds the election timer to the last liveness heartbeat of the leader's node, and queries
    /// a silent leader. Called before each tick of raft-rs. Returns true if the pledge is still
    /// valid.
    pub(super) fn tick_pledge(
        &mut self,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) -> bool {
        let Some(pledge) = &self.pledge else { return false };
        let Some(heartbeat) = pledge.support.check(context.now) else {
            self.pledge = None;
            return false;
        };
        let silence = context.now.since(self.leader_contact.unwrap_or(self.opened_at));
        if silence >= context.options.election_timeout() {
            let (to, term) = (pledge.leader, pledge.term);
            let envelope =
                message::control_message(self.id, HIBERNATE_ACK, self.peer, to, term, QUERY_INDEX);
            let to = pledge.support.node;
            effects.messages.push(OutgoingMessage { to, plane: Plane::Control, envelope });
        }
        // Exclude the current tick, which raft-rs is about to count.
        let elapsed = context.now.since(heartbeat).saturating_sub(Duration::from_nanos(1));
        let raft = &mut self.raw_node.raft;
        raft.election_elapsed = raft.election_elapsed.min(context.options.ticks_in(elapsed));
        true
    }
}

/// The leader's side.
impl<T> RaftGroup<T> {
    /// Records the pledge in a member's response.
    pub(super) fn record_pledge(&mut self, response: &Envelope, context: &GroupContext<'_>) {
        let Some(epoch) = message::support_epoch(response) else { return };
        if !self.is_leader() || response.term != self.raw_node.raft.term {
            return;
        }
        let (peer, responded_at) = (PeerId(response.from_peer), context.now);
        let Some(node) = self.other_members().find(|it| it.peer == peer).map(|it| it.node) else {
            return;
        };
        let leader = self.leading();
        let pledge = &mut leader.follower_mut(peer).pledge;
        if let Some(known) = pledge.as_mut()
            && known.support.epoch == epoch
            && known.support.until() > responded_at
        {
            known.responded_at = responded_at;
        } else if let Some(support) = context.support.received(node, epoch) {
            *pledge = Some(ReceivedPledge { support, responded_at });
            leader.are_pledges_published = false;
        }
    }

    /// Publishes the pledges of the voters, if this peer may hold a lease.
    pub(super) fn publish_pledges(&mut self, context: &GroupContext<'_>) {
        let may_hold_lease = self.may_hold_lease();
        let Some(leader) = &mut self.leader_state else { return };
        // Without a lease there is nothing to revoke: the code that ended it has already done so.
        let were_published = std::mem::replace(&mut leader.are_pledges_published, may_hold_lease);
        if !may_hold_lease || were_published || is_joint(&self.members) {
            return;
        }
        let voters = || self.members.iter().filter(|member| member.role == Role::Voter);
        let pledges = voters().filter_map(|voter| self.follower(voter.peer)?.pledge.as_ref());
        self.view.set_support(Some(SupportQuorum {
            supporters: pledges.map(|pledge| Arc::clone(&pledge.support)).collect(),
            needed: voters().count() / 2,
            margin: context.options.lease() / MARGIN_DIVISOR,
        }));
    }

    /// Returns true if this is a leader whose heartbeat would tell its members nothing: all are
    /// pledged, have responded recently, and know that the log is committed. With `defer_commit`
    /// they only need to be accepting entries. Voters on nodes that are down do not count.
    pub(super) fn can_skip_heartbeat(
        &self,
        defer_commit: bool,
        context: &GroupContext<'_>,
    ) -> bool {
        if !self.is_leader() {
            return false;
        }
        let raft = &self.raw_node.raft;
        let is_busy = !self.reads.is_idle()
            || raft.lead_transferee.is_some()
            || self.pending_transfer.is_some()
            || self.view.is_kept_awake()
            || self.rebuilds.is_needed();
        if is_busy {
            return false;
        }
        let last = raft.raft_log.last_index();
        // This leaves time for a heartbeat to arrive before the member queries the leader.
        let max_silence = context.options.election_timeout() * 2 / 3;
        let is_caught_up = |peer: PeerId, progress: &Progress| {
            // raft-rs resends a lost append only after a heartbeat response or a rejection.
            let is_accepting = progress.matched == last
                || (progress.state == ProgressState::Replicate
                    && !self.was_behind_at(peer, progress.matched));
            // A paused member can learn only of the commits of the entries that it has.
            let known = if self.is_paused(peer) { progress.matched } else { last };
            progress.committed_index >= known || (defer_commit && is_accepting)
        };
        let is_covered = |peer: PeerId| {
            let pledged = self.follower(peer).and_then(|follower| follower.pledge.as_ref());
            pledged.is_some_and(|pledged| {
                pledged.support.until() > context.now
                    && context.now.since(pledged.responded_at) < max_silence
            }) && raft.prs().get(peer.0).is_some_and(|progress| is_caught_up(peer, progress))
                && (self.unapplied(peer) <= MAX_BEHIND || self.is_paused(peer))
        };
        // A learner needs Raft heartbeats even if its node seems down: a new learner's node sends
        // no liveness heartbeats until a message of the group reaches it.
        let is_down =
            |member: &GroupMember| member.role == Role::Voter && context.nodes.is_down(member.node);
        self.other_members().all(|member| is_down(member) || is_covered(member.peer))
            && context.now < self.view.supported_until()
    }

    /// Handles the query of a member that has pledged in this term. An awake leader ignores the
    /// query: it already sends heartbeats, and extra ones would add to the load that has delayed
    /// them.
    pub(super) fn on_pledge_query(&mut self) {
        if !matches!(self.quiescence, Quiescence::Awake { .. }) {
            self.wake();
            self.raw_node.ping();
        }
    }

    /// Releases all members, after stepping down for lack of a quorum. Otherwise a one-way
    /// partition could keep them pledged: this node's liveness heartbeats reach them, but their
    /// queries, which would get a release, do not reach this node.
    pub(super) fn release_members(&self, effects: &mut Effects<T>) {
        let raft = &self.raw_node.raft;
        let (term, last) = (raft.term, raft.raft_log.last_index());
        for to in self.other_members() {
            let release = message::control_message(self.id, WAKE, self.peer, to.peer, term, last);
            self.send(release, effects);
        }
    }
}
