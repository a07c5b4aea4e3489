//! What raft-rs must not be shown: messages on which it would panic or lose its way, given the
//! state that the peer is in. What is wrong in every state is refused by [`message::unpack`].
//!
//! raft-rs trusts its peers. A message that contradicts what this peer knows comes from a peer
//! whose disk lost entries, or from a bug; it is dropped with a word about it, and the process
//! goes on.
//!
//! [`message::unpack`]: super::message::unpack

use raft::Raft;
use raft::eraftpb::{Message, MessageType};

use super::GroupLog;
use super::message::BadEnvelope;

pub(super) fn check(message: &Message, raft: &Raft<GroupLog>) -> Result<(), BadEnvelope> {
    let log = &raft.raft_log;
    let last = log.last_index();
    let (leader, term) = (raft.leader_id, raft.term);
    if is_from_leader(message.msg_type)
        && message.term == term
        && leader != 0
        && leader != message.from
    {
        return Err(BadEnvelope::SecondLeader { term, leader, claims: message.from });
    }
    match message.msg_type {
        MessageType::MsgAppendResponse if message.index > last && message.term >= raft.term => {
            Err(BadEnvelope::BeyondOurLog { last, claimed: message.index })
        }
        // Nobody can answer a request for a vote that has not left: it leaves after the write.
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
            if log.persisted != last =>
        {
            Err(BadEnvelope::Unasked)
        }
        _ => Ok(()),
    }
}

/// True for what only a leader says.
pub(super) fn is_from_leader(kind: MessageType) -> bool {
    matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot)
}
