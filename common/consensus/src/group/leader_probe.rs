//! Leader probes, which a learner sends after losing contact with its leader to learn the cause.
//!
//! A learner cannot campaign, so without probes no other peer would notice that it has lost
//! contact. Its leader may have become quiescent (hibernated) without it, or removed it, or the
//! group may have been merged into another. A quiescent leader that is probed by a member wakes up,
//! and the whole group later becomes quiescent again. A node whose group was merged reports that
//! (see [`UnknownPeer`](crate::api::UnknownPeer)). A group that has removed the learner does
//! not respond; placement then removes the replica.
//!
//! A quiescent follower sends no probes, because the liveness heartbeats of its leader's node count
//! as leader contact. If those heartbeats disagree with the local set of quiescent groups (see
//! [`QuiescentGroups`](crate::liveness::quiescence::QuiescentGroups)), the follower repeats its
//! quiescence acknowledgement. A leader that still counts it as a member does not respond. Any
//! other receiver responds with a wake-up, after which the follower probes as above.

use std::time::Duration;

use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, PeerId, RegionId};

use super::message::{HIBERNATE_ACK, WAKE};
use super::{GroupContext, RaftGroup, message};
use crate::api::Effects;

/// Time without leader contact before the first probe. Later probes back off exponentially, up to
/// `MAX_PROBE_INTERVAL`.
const PROBE_AFTER: Duration = Duration::from_secs(5);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum extra delay per group, so that groups that lost the same leader do not probe at once.
const PROBE_JITTER: Duration = Duration::from_secs(5);

impl<T> RaftGroup<T> {
    /// Probes the other members if this is a learner and a probe is due. Called once per tick.
    pub(super) fn probe_for_leader(
        &mut self,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        if self.is_voter() || self.is_leader() {
            return;
        }
        let last_seen = self.leader_contact.unwrap_or(self.opened_at);
        let silence_at_last_probe = self.last_probe.since(last_seen);
        let jitter_fraction = super::fibonacci_hash(self.id) >> 24;
        let first_delay = PROBE_AFTER + PROBE_JITTER * jitter_fraction / 256;
        if context.now.since(last_seen)
            < (silence_at_last_probe * 2)
                .min(silence_at_last_probe + MAX_PROBE_INTERVAL)
                .max(first_delay)
        {
            return;
        }
        self.last_probe = context.now;
        // Include nodes that seem down: a node that shares no group with this one sends no
        // liveness heartbeats.
        let raft = &self.raw_node.raft;
        let (term, last) = (raft.term, raft.raft_log.last_index());
        for to in self.other_members() {
            self.send(
                message::control_message(self.id, WAKE, self.peer, to.peer, term, last),
                effects,
            );
        }
    }

    /// Returns the leader's node if this peer is a quiescent follower.
    pub(crate) fn quiescent_leader_node(&self) -> Option<NodeId> {
        self.leader_node().filter(|_| self.quiescence.is_quiescent() && !self.is_leader())
    }

    /// Repeats the quiescence acknowledgement if this peer is a quiescent follower.
    pub(crate) fn announce_quiescence(&self, effects: &mut Effects<T>) {
        if self.quiescent_leader_node().is_some() {
            let (term, last) = (self.raw_node.raft.term, self.raw_node.raft.raft_log.last_index());
            let to = PeerId(self.last_leader);
            self.send(
                message::control_message(self.id, HIBERNATE_ACK, self.peer, to, term, last),
                effects,
            );
        }
    }

    /// Responds to a quiescence acknowledgement with a wake-up, unless the sender is a member and
    /// this peer is the leader in the sender's term. Returns true if it responded.
    pub(super) fn reject_unknown_follower(
        &self,
        envelope: &Envelope,
        effects: &mut Effects<T>,
    ) -> bool {
        let is_member = self.members.iter().any(|member| member.peer.0 == envelope.from_peer);
        let leads_sender =
            self.is_leader() && is_member && self.raw_node.raft.term == envelope.term;
        if !leads_sender && let Some(response) = unknown_follower_response(envelope) {
            self.send(response, effects);
        }
        !leads_sender
    }

    /// Handles a probe from a member, or a wake-up from a peer that is no longer this one's leader.
    ///
    /// Probes from non-members are ignored. So are probes from nodes that are considered down: the
    /// group wakes when such a node is back. A probed follower stays quiescent: if it woke while
    /// its leader did not, it would soon start an election.
    pub(crate) fn on_probe(&mut self, probe: &Envelope, context: &GroupContext<'_>) {
        self.check_release(probe, context);
        let from = PeerId(probe.from_peer);
        if !self.is_leader() && self.quiescence.is_quiescent() && from.0 == self.last_leader {
            self.count_liveness_as_contact(context);
            return self.wake();
        }
        let sender = self.members.iter().find(|member| member.peer == from);
        let is_live_member = sender.is_some_and(|sender| !context.nodes.is_down(sender.node));
        if is_live_member && self.is_leader() && self.quiescence.is_quiescent() {
            self.wake();
            self.raw_node.ping();
        }
    }
}

/// Builds the wake-up response to a quiescence acknowledgement that was sent to a peer other than
/// the sender's leader. Returns `None` for any other message.
pub(crate) fn unknown_follower_response(envelope: &Envelope) -> Option<Envelope> {
    let (from, to) = (PeerId(envelope.to_peer), PeerId(envelope.from_peer));
    let group = RegionId(envelope.group);
    let response =
        || message::control_message(group, WAKE, from, to, envelope.term, envelope.index);
    (envelope.kind == HIBERNATE_ACK).then(response)
}
