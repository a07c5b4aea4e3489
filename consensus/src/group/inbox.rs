//! Validates incoming messages and steps them into raft-rs.

use quorate_proto::PeerId;
use quorate_proto::wire::peer::Envelope;
use raft::eraftpb::MessageType;

use super::asking::disowned;
use super::closed_timestamp::ClosedTimestampClaim;
use super::message::{BadEnvelope, HIBERNATE, HIBERNATE_ACK, REBUILD};
use super::{GroupContext, RaftGroup, guard, message};
use crate::multi_raft::Effects;

impl<T> RaftGroup<T> {
    /// Handles a message from another peer of the group.
    pub(crate) fn step(
        &mut self,
        envelope: Envelope,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        let staged = message::staged(&envelope);
        self.take_message(envelope, context, effects);
        if let Some(staged) = staged {
            self.keep_or_discard(staged, effects);
        }
    }

    fn take_message(
        &mut self,
        envelope: Envelope,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        if envelope.to_peer != self.peer.0 {
            if let Some(answer) = disowned(&envelope) {
                self.send(answer, effects);
            }
            tracing::debug!(group = %self.id, to = envelope.to_peer, "dropped a message to another peer");
            return;
        }
        match envelope.kind {
            HIBERNATE => return self.quiescence_proposed(envelope, context, effects),
            HIBERNATE_ACK => {
                self.disown(&envelope, effects);
                return self.quiescence_acknowledged(envelope, context);
            }
            REBUILD => return self.rebuild_requested(&envelope, context),
            _ => {}
        }
        self.count_beats(context);
        if self.quiescence.is_quiescent()
            && envelope.from_peer == self.node.raft.leader_id
            && message::asks_for_vote(envelope.kind)
            && envelope.term > self.node.raft.term
        {
            // A leader that requests votes has stepped down.
            self.wake();
        }
        if !self.may_answer(&envelope, context) {
            return;
        }
        let safe_truncate = envelope.safe_truncate;
        let applied = message::is_answer(envelope.kind).then_some(envelope.applied);
        let claim =
            ClosedTimestampClaim { time_ms: envelope.fresh_ms, commit: envelope.fresh_commit };
        let checked = message::unpack(envelope)
            .and_then(|message| guard::check(&message, &self.node.raft).map(|()| message));
        let mut message = match checked {
            Ok(message) => message,
            // Late vote responses are common after a restart with many groups.
            Err(error @ BadEnvelope::Unasked) => {
                tracing::debug!(group = %self.id, %error, "dropped a message");
                return;
            }
            Err(error) => {
                tracing::warn!(group = %self.id, %error, "dropped a message");
                return;
            }
        };
        let (kind, current) = (message.msg_type, message.term >= self.node.raft.term);
        if guard::is_from_leader(kind) && current {
            self.contact = Some(context.now);
            self.end_silence();
            self.safe_truncate = self.safe_truncate.max(safe_truncate);
            self.heard_claim(claim, context.now);
            if self.last_leader != message.from {
                self.last_leader = message.from;
                self.set_timeout();
            }
        }
        if let Some(applied) = applied.filter(|_| message.term == self.node.raft.term) {
            self.note_applied(message.from, applied);
        }
        if self.is_installing() {
            return;
        }
        // With a single voter raft-rs confirms a read at once, even if the leader is not that
        // voter.
        if kind == MessageType::MsgReadIndex && self.is_leader() && !self.votes() {
            return;
        }
        self.check_for_lost_entries(&mut message);
        let is_answer = kind == MessageType::MsgHeartbeatResponse;
        let quiet = kind == MessageType::MsgHeartbeat || is_answer;
        if is_answer && self.quiescence.is_quiescent() && message.term <= self.node.raft.term {
            // Either the response predates its sender's quiescence, which is no reason to wake up,
            // or a late heartbeat woke the sender. A learner would not quiesce again on its own.
            self.propose_quiescence_again(PeerId(message.from), effects);
            return;
        }
        // Messages from an earlier term do not wake the group.
        let is_over = message.term != 0 && message.term < self.node.raft.term;
        if !is_over && (self.quiescence.is_quiescent() || !quiet) {
            self.wake();
        }
        if let Err(error) = self.step_raft(message) {
            tracing::debug!(group = %self.id, %error, "raft rejected a message");
        }
        self.stagger();
    }
}
