//! Validates incoming messages and steps them into raft-rs.
//!
//! raft-rs trusts its peers, and some messages would make it panic or misbehave. A message that
//! contradicts this peer's state comes from a peer whose disk lost entries, or from a bug. It is
//! logged and dropped, and the process continues.

use quorate_proto::PeerId;
use quorate_proto::wire::peer::Envelope;
use raft::Raft;
use raft::eraftpb::{Message, MessageType};

use super::closed_timestamp::ClosedTimestampClaim;
use super::leader_probe::unknown_follower_response;
use super::message::{EnvelopeError, HIBERNATE, HIBERNATE_ACK, REBUILD};
use super::support::QUERY_INDEX;
use super::{GroupContext, GroupLog, RaftGroup, message};
use crate::api::Effects;

impl<T> RaftGroup<T> {
    /// Handles a message from another peer of the group.
    pub(crate) fn step(
        &mut self,
        envelope: Envelope,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        let staged = message::staged_snapshot(&envelope);
        self.take_message(envelope, context, effects);
        if let Some(staged) = staged {
            self.keep_or_discard_snapshot(staged, effects);
        }
    }

    fn take_message(
        &mut self,
        envelope: Envelope,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        if envelope.to_peer != self.peer.0 {
            if let Some(response) = unknown_follower_response(&envelope) {
                self.send(response, effects);
            }
            tracing::debug!(group = %self.id, to = envelope.to_peer, "dropped a message addressed to another peer");
            return;
        }
        // A message may carry a follower's pledge not to vote (the basis of the leader lease), or
        // release this peer from the pledge that it made (see `support.rs`).
        self.record_pledge(&envelope, context);
        self.check_release(&envelope, context);
        match envelope.kind {
            HIBERNATE => return self.on_quiescence_request(envelope, context, effects),
            HIBERNATE_ACK => {
                let is_rejected = self.reject_unknown_follower(&envelope, effects);
                if !is_rejected && envelope.index == QUERY_INDEX {
                    return self.on_pledge_query();
                }
                return self.on_quiescence_ack(envelope, context);
            }
            REBUILD => return self.rebuild_requested(&envelope, context),
            _ => {}
        }
        self.count_liveness_as_contact(context);
        if self.quiescence.is_quiescent()
            && envelope.from_peer == self.raw_node.raft.leader_id
            && message::is_vote_request(envelope.kind)
            && envelope.term > self.raw_node.raft.term
        {
            // A leader that requests votes has stepped down.
            self.wake();
        }
        if !self.may_respond(&envelope, context) {
            return;
        }
        let safe_truncate = envelope.safe_truncate;
        let applied = message::is_response(envelope.kind).then_some(envelope.applied);
        let claim =
            ClosedTimestampClaim { time_ms: envelope.fresh_ms, commit: envelope.fresh_commit };
        let checked = message::unpack(envelope).and_then(|message| {
            check_against_state(&message, &self.raw_node.raft).map(|()| message)
        });
        let mut message = match checked {
            Ok(message) => message,
            // Late vote responses are common after a restart with many groups.
            Err(error @ EnvelopeError::UnsolicitedVote) => {
                tracing::debug!(group = %self.id, %error, "dropped a message");
                return;
            }
            Err(error) => {
                tracing::warn!(group = %self.id, %error, "dropped a message");
                return;
            }
        };
        let (kind, current) = (message.msg_type, message.term >= self.raw_node.raft.term);
        if is_from_leader(kind) && current {
            self.leader_contact = Some(context.now);
            self.clear_unresponsive();
            self.safe_truncate = self.safe_truncate.max(safe_truncate);
            self.on_claim(claim, context.now);
            if self.last_leader != message.from {
                self.last_leader = message.from;
                self.set_timeout();
            }
        }
        if let Some(applied) = applied.filter(|_| message.term == self.raw_node.raft.term) {
            self.record_applied(message.from, applied);
        }
        if self.is_installing() || self.check_for_divergence(&message) {
            return;
        }
        // A leader that is no longer a voter drops ReadIndex requests. If the group has a single
        // voter, raft-rs assumes that it is the leader and confirms the read without a heartbeat.
        if kind == MessageType::MsgReadIndex && self.is_leader() && !self.is_voter() {
            return;
        }
        if !message.entries.is_empty()
            && kind == MessageType::MsgAppend
            && (self.is_far_behind_in_apply(context) || self.lacks_space_for(&message, context))
        {
            return;
        }
        self.check_for_lost_entries(&mut message);
        let is_response = kind == MessageType::MsgHeartbeatResponse;
        let is_heartbeat = kind == MessageType::MsgHeartbeat || is_response;
        if is_response && self.quiescence.is_quiescent() && message.term <= self.raw_node.raft.term
        {
            // Stay quiescent. Either the response was sent before its sender became quiescent, or a
            // late heartbeat woke the sender. Ask the sender to quiesce again, because a learner
            // never does so by itself.
            self.propose_quiescence_again(PeerId(message.from), effects);
            return;
        }
        // Messages from an earlier term do not wake the group.
        let is_stale = message.term != 0 && message.term < self.raw_node.raft.term;
        if !is_stale && (self.quiescence.is_quiescent() || !is_heartbeat) {
            self.wake();
        }
        self.limit_to_durable(&mut message);
        let Some(message) = self.defer_transfer(message, context.now) else { return };
        let sender = (message.from, message.term);
        let committed = self.raw_node.raft.raft_log.committed;
        if let Err(error) = self.step_raft(message) {
            tracing::debug!(group = %self.id, %error, "raft rejected a message");
        }
        if kind == MessageType::MsgAppendResponse {
            let entries = committed + 1..=self.raw_node.raft.raft_log.committed;
            self.quorum_acks.record(sender.0, entries, self.raw_node.store().applied_index());
        }
        if is_from_leader(kind) && sender == (self.raw_node.raft.leader_id, self.raw_node.raft.term)
        {
            self.pledge_to_leader(context);
        }
        self.apply_election_timeout();
    }
}

/// Rejects a message that contradicts this peer's current state. Messages that are invalid in any
/// state are rejected by [`message::unpack`].
fn check_against_state(message: &Message, raft: &Raft<GroupLog>) -> Result<(), EnvelopeError> {
    let log = &raft.raft_log;
    let last = log.last_index();
    let (leader, term) = (raft.leader_id, raft.term);
    if is_from_leader(message.msg_type)
        && message.term == term
        && leader != 0
        && leader != message.from
    {
        return Err(EnvelopeError::SecondLeader { term, leader, claims: message.from });
    }
    match message.msg_type {
        MessageType::MsgAppendResponse if message.index > last && message.term >= raft.term => {
            Err(EnvelopeError::BeyondLocalLog { last, claimed: message.index })
        }
        // A candidate persists its log before it requests votes, and appends nothing while it
        // campaigns, so this response is late or unsolicited. raft-rs panics if it wins an election
        // with unpersisted entries.
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
            if log.persisted != last =>
        {
            Err(EnvelopeError::UnsolicitedVote)
        }
        _ => Ok(()),
    }
}

/// Returns true for message types that only a leader sends.
fn is_from_leader(kind: MessageType) -> bool {
    matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot)
}
