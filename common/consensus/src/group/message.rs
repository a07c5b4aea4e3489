//! Converts between raft-rs's messages and their wire format (`Envelope`), field by field. The
//! `protobuf` 2 crate never parses network input (RUSTSEC-2024-0437).

use std::collections::BTreeSet;

use quorate_proto::wire::peer::{self, Envelope};
use quorate_proto::{PeerId, RegionId};
use raft::eraftpb::{ConfState, Entry, Message, MessageType, Snapshot};

use super::install::StagedSnapshot;
use super::records::entry_kind;
use crate::api::Plane;

/// A leader's request to become quiescent. This and the following envelope kinds are in addition to
/// those of raft-rs.
pub(crate) const HIBERNATE: u32 = 100;
/// A follower's agreement to become quiescent, or its probe of a leader that has gone silent.
pub(crate) const HIBERNATE_ACK: u32 = 101;
/// A learner's probe for its leader, or a notice that the sender is not the receiver's leader.
pub(crate) const WAKE: u32 = 102;
/// A notice that the group was merged into another.
pub(crate) const MERGED: u32 = 103;
/// A damaged replica's request for a snapshot.
pub(crate) const REBUILD: u32 = 104;

/// Why an envelope from the network was dropped.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(crate) enum EnvelopeError {
    #[error("Raft message type {0} is unknown or must not be sent over the network")]
    Kind(u32),
    #[error("unknown entry kind {0}")]
    EntryKind(u32),
    #[error("snapshot metadata or its membership configuration is missing")]
    NoSnapshot,
    #[error("entries are not contiguous or are invalid for this message type")]
    Entries,
    #[error("sender or receiver is missing")]
    NoPeer,
    #[error("invalid term or index")]
    InvalidTermOrIndex,
    #[error("snapshot has an invalid configuration")]
    Configuration,
    #[error(
        "response acknowledges index {claimed}, but the local log ends at {last}; if this repeats, the log has lost entries: replace this store"
    )]
    BeyondLocalLog { last: u64, claimed: u64 },
    #[error("p{claims} claims to lead term {term}, but the leader of that term is p{leader}")]
    SecondLeader { term: u64, leader: u64, claims: u64 },
    #[error("unsolicited vote response")]
    UnsolicitedVote,
}

/// Maximum accepted term or index, because raft-rs increments them without an overflow check.
const MAX_TERM_OR_INDEX: u64 = 1 << 62;
/// Maximum length of the name of a staged (received, not yet installed) snapshot file.
const MAX_STAGED_NAME: usize = 100;

/// Decodes a message type that is valid on the network. Proposals and leadership transfers are
/// never forwarded.
pub(crate) fn kind_of(number: u32) -> Option<MessageType> {
    use MessageType as M;
    Some(match number {
        3 => M::MsgAppend,
        4 => M::MsgAppendResponse,
        5 => M::MsgRequestVote,
        6 => M::MsgRequestVoteResponse,
        7 => M::MsgSnapshot,
        8 => M::MsgHeartbeat,
        9 => M::MsgHeartbeatResponse,
        14 => M::MsgTimeoutNow,
        15 => M::MsgReadIndex,
        16 => M::MsgReadIndexResp,
        17 => M::MsgRequestPreVote,
        18 => M::MsgRequestPreVoteResponse,
        _ => return None,
    })
}

/// Returns the connection on which a message type is sent.
pub(crate) fn plane_of(kind: MessageType) -> Plane {
    match kind {
        MessageType::MsgAppend | MessageType::MsgAppendResponse => Plane::Data,
        MessageType::MsgSnapshot => Plane::Bulk,
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgPropose
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader
        | MessageType::MsgTimeoutNow
        | MessageType::MsgReadIndex
        | MessageType::MsgReadIndexResp
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse => Plane::Control,
    }
}

/// Packs a message of raft-rs. Entries' data is shared, not copied.
pub(crate) fn pack(group: RegionId, message: Message) -> Envelope {
    Envelope {
        group: group.0,
        from_peer: message.from,
        to_peer: message.to,
        kind: message.msg_type as u32,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        commit: message.commit,
        commit_term: message.commit_term,
        reject: message.reject,
        reject_hint: message.reject_hint,
        request_snapshot: message.request_snapshot,
        priority: message.priority,
        context: message.context,
        entries: message
            .entries
            .into_iter()
            .map(|entry| peer::Entry {
                kind: entry.entry_type as u32,
                term: entry.term,
                index: entry.index,
                data: entry.data,
                context: entry.context,
            })
            .collect(),
        snapshot: None,
        region: None,
        safe_truncate: 0,
        fresh_ms: 0,
        fresh_commit: 0,
        merged_into: 0,
        applied: 0,
        support_epoch: 0,
    }
}

/// Returns true for a follower's append or heartbeat response, which carries its applied index.
pub(super) fn is_response(kind: u32) -> bool {
    kind == MessageType::MsgAppendResponse as u32
        || kind == MessageType::MsgHeartbeatResponse as u32
}

/// Returns true for the responses that carry a *support epoch*, which identifies the period during
/// which the sender has promised its leader not to vote (see `support.rs`).
fn carries_support(kind: u32) -> bool {
    is_response(kind) || kind == HIBERNATE_ACK
}

/// Returns the support epoch of a response, or `None` if its sender has not promised to withhold
/// its vote.
pub(super) fn support_epoch(envelope: &Envelope) -> Option<u64> {
    (carries_support(envelope.kind) && envelope.support_epoch != 0)
        .then_some(envelope.support_epoch)
}

/// Sets the support epoch, if this kind of message carries one.
pub(super) fn set_support_epoch(envelope: &mut Envelope, epoch: u64) {
    if carries_support(envelope.kind) {
        envelope.support_epoch = epoch;
    }
}

/// Returns true for a vote or pre-vote request.
pub(super) fn is_vote_request(kind: u32) -> bool {
    kind == MessageType::MsgRequestVote as u32 || kind == MessageType::MsgRequestPreVote as u32
}

/// Unpacks an envelope for raft-rs.
///
/// # Errors
/// The envelope is malformed and must not reach raft-rs.
pub(crate) fn unpack(envelope: Envelope) -> Result<Message, EnvelopeError> {
    let kind = kind_of(envelope.kind).ok_or(EnvelopeError::Kind(envelope.kind))?;
    if envelope.from_peer == 0 || envelope.to_peer == 0 {
        return Err(EnvelopeError::NoPeer);
    }
    let numbers = [
        envelope.term,
        envelope.log_term,
        envelope.index,
        envelope.commit,
        envelope.commit_term,
        envelope.reject_hint,
        envelope.applied,
    ];
    // Only ReadIndex requests have no term. raft-rs treats other messages of term 0 as local.
    let is_read_index = kind == MessageType::MsgReadIndex;
    if numbers.iter().any(|number| *number > MAX_TERM_OR_INDEX)
        || (envelope.term == 0) != is_read_index
    {
        return Err(EnvelopeError::InvalidTermOrIndex);
    }
    // No correct peer sets `request_snapshot`. If it were accepted, raft-rs would keep sending
    // snapshots to the sender.
    if envelope.request_snapshot != 0 {
        return Err(EnvelopeError::InvalidTermOrIndex);
    }
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = envelope.from_peer;
    message.to = envelope.to_peer;
    message.term = envelope.term;
    message.log_term = envelope.log_term;
    message.index = envelope.index;
    message.commit = envelope.commit;
    message.commit_term = envelope.commit_term;
    message.reject = envelope.reject;
    message.reject_hint = envelope.reject_hint;
    message.request_snapshot = envelope.request_snapshot;
    message.priority = envelope.priority;
    message.context = envelope.context;
    let mut entries = Vec::with_capacity(envelope.entries.len());
    for from in envelope.entries {
        let mut entry = Entry::default();
        entry.set_entry_type(entry_kind(from.kind).ok_or(EnvelopeError::EntryKind(from.kind))?);
        entry.term = from.term;
        entry.index = from.index;
        entry.data = from.data;
        entry.context = from.context;
        entries.push(entry);
    }
    check_entries(&message, &entries)?;
    message.entries = entries.into();
    if kind == MessageType::MsgSnapshot {
        let meta = envelope.snapshot.ok_or(EnvelopeError::NoSnapshot)?;
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = meta.index;
        snapshot.mut_metadata().term = meta.term;
        let conf = meta.conf.ok_or(EnvelopeError::NoSnapshot)?;
        let is_valid = |number: u64| (1..=MAX_TERM_OR_INDEX).contains(&number);
        if !is_valid(meta.index) || !is_valid(meta.term) || meta.term > message.term {
            return Err(EnvelopeError::InvalidTermOrIndex);
        }
        if !is_staged_name(&meta.id) || !is_valid_conf(&conf) {
            return Err(EnvelopeError::Configuration);
        }
        *snapshot.mut_metadata().mut_conf_state() = unpack_conf(conf);
        snapshot.data = meta.id.into();
        message.set_snapshot(snapshot);
    }
    Ok(message)
}

/// Checks that the entries are contiguous after the message's index, with terms that do not
/// decrease and do not exceed the sender's.
fn check_entries(message: &Message, entries: &[Entry]) -> Result<(), EnvelopeError> {
    let is_valid = match message.msg_type {
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => entries.len() == 1,
        MessageType::MsgAppend => {
            let mut before = (message.index, message.log_term);
            (message.index == 0) == (message.log_term == 0)
                && before.1 <= message.term
                && entries.iter().all(|entry| {
                    let (index, term) = std::mem::replace(&mut before, (entry.index, entry.term));
                    entry.index == index + 1 && (term.max(1)..=message.term).contains(&entry.term)
                })
        }
        _ => entries.is_empty(),
    };
    if is_valid { Ok(()) } else { Err(EnvelopeError::Entries) }
}

fn is_staged_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    (1..=MAX_STAGED_NAME).contains(&name.len()) && name.bytes().all(plain)
}

/// Returns the staged file of a snapshot message, if its name is valid.
pub(crate) fn staged_snapshot(envelope: &Envelope) -> Option<StagedSnapshot> {
    let meta = envelope.snapshot.as_ref()?;
    let state = meta.state.clone();
    is_staged_name(&meta.id).then(|| StagedSnapshot { id: meta.id.clone(), state })
}

/// Returns true if raft-rs can restore the configuration. It panics on any other.
fn is_valid_conf(conf: &peer::ConfState) -> bool {
    let set = |list: &[u64]| -> Option<BTreeSet<u64>> {
        let set: BTreeSet<u64> = list.iter().copied().collect();
        (set.len() == list.len() && !set.contains(&0)).then_some(set)
    };
    let (Some(voters), Some(learners), Some(outgoing), Some(next)) = (
        set(&conf.voters),
        set(&conf.learners),
        set(&conf.voters_outgoing),
        set(&conf.learners_next),
    ) else {
        return false;
    };
    !voters.is_empty()
        && !conf.auto_leave
        && learners.is_disjoint(&voters)
        && learners.is_disjoint(&outgoing)
        && next.is_subset(&outgoing)
        && next.is_disjoint(&voters)
}

pub(crate) fn unpack_conf(conf: peer::ConfState) -> ConfState {
    ConfState {
        voters: conf.voters,
        learners: conf.learners,
        voters_outgoing: conf.voters_outgoing,
        learners_next: conf.learners_next,
        auto_leave: conf.auto_leave,
        ..ConfState::default()
    }
}

/// Returns true if both are the same configuration, ignoring the order of members.
pub(crate) fn same_conf(one: &ConfState, other: &ConfState) -> bool {
    let same_peers = |one: &[u64], other: &[u64]| {
        one.len() == other.len() && one.iter().all(|peer| other.contains(peer))
    };
    same_peers(&one.voters, &other.voters)
        && same_peers(&one.learners, &other.learners)
        && same_peers(&one.voters_outgoing, &other.voters_outgoing)
        && same_peers(&one.learners_next, &other.learners_next)
        && one.auto_leave == other.auto_leave
}

/// Builds a message of one of the kinds that raft-rs does not know.
pub(crate) fn control_message(
    group: RegionId,
    kind: u32,
    from: PeerId,
    to: PeerId,
    term: u64,
    index: u64,
) -> Envelope {
    Envelope {
        group: group.0,
        from_peer: from.0,
        to_peer: to.0,
        kind,
        term,
        index,
        ..Envelope::default()
    }
}

#[cfg(test)]
#[path = "message_tests.rs"]
mod tests;
