//! Filters messages that would make raft-rs panic or misbehave in the peer's current state.
//! Messages that are invalid in any state are rejected by [`message::unpack`].
//!
//! raft-rs trusts its peers. A message that contradicts this peer's state comes from a peer whose
//! disk lost entries, or from a bug. It is logged and dropped, and the process continues.
//!
//! [`message::unpack`]: super::message::unpack

use raft::Raft;
use raft::eraftpb::{Message, MessageType};

use super::GroupLog;
use super::message::EnvelopeError;

pub(super) fn check(message: &Message, raft: &Raft<GroupLog>) -> Result<(), EnvelopeError> {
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
            Err(EnvelopeError::BeyondOurLog { last, claimed: message.index })
        }
        // A vote request is sent only after the log is persisted, so this response is unsolicited.
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
            if log.persisted != last =>
        {
            Err(EnvelopeError::UnsolicitedVote)
        }
        _ => Ok(()),
    }
}

/// Returns true for message types that only a leader sends.
pub(super) fn is_from_leader(kind: MessageType) -> bool {
    matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot)
}
