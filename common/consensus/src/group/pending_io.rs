//! A group's log writes and applies that are in flight, and the messages that wait for them.
//!
//! The group keeps running during disk IO. Only these wait:
//!
//! * Outgoing votes and append responses, until all earlier writes are durable.
//! * A follower's acknowledgement of entries that the leader has not fsynced yet. The leader cannot
//!   apply them before that, so committing them earlier would block its lease reads, which require
//!   all committed entries to be applied.
//! * A leadership transfer to this peer (`MsgTimeoutNow`), until its log writes and applies have
//!   finished. raft-rs does not campaign with an unapplied membership change, and a sole voter must
//!   not become leader with entries that are not durable.
//! * Committed entries, until the previous ones are applied. Those may remove this peer.

use std::collections::VecDeque;

use quorate_proto::wire::peer::Envelope;
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::{GroupContext, RaftGroup};
use crate::api::{ApplyTask, CommittedEntry, Effects};
use crate::time::Instant;

/// A log write of the group that is not durable yet.
pub(super) struct PendingWrite {
    /// The sequence number of the Raft worker's write batch that includes it.
    pub(super) number: u64,
    /// The number of the last `Ready` that is durable with it.
    pub(super) ready_number: u64,
    pub(super) changes_vote: bool,
    /// Messages to send once it is durable.
    pub(super) held_messages: Vec<Envelope>,
}

/// An acknowledgement of entries that the leader has not fsynced yet.
struct EarlyAck {
    from: u64,
    term: u64,
    index: u64,
}

pub(super) struct PendingIo<T> {
    pub(super) writes: VecDeque<PendingWrite>,
    early_acks: Vec<EarlyAck>,
    /// A `MsgTimeoutNow`, and when it arrived.
    deferred_timeout_now: Option<Box<(Message, Instant)>>,
    is_applying: bool,
    /// Committed entries that were not passed to the state machine yet.
    pub(super) to_apply: Vec<CommittedEntry<T>>,
    /// Ticks that a candidate waits for votes in addition to its election timeout.
    extra_election_ticks: u32,
}

impl<T> PendingIo<T> {
    pub(super) fn new() -> Self {
        Self {
            writes: VecDeque::new(),
            early_acks: Vec::new(),
            deferred_timeout_now: None,
            is_applying: false,
            to_apply: Vec::new(),
            extra_election_ticks: 0,
        }
    }

    /// Releases unused memory.
    pub(super) fn shrink(&mut self) {
        self.writes.shrink_to_fit();
        self.early_acks.shrink_to_fit();
    }

    /// Returns true if the current term or vote is not durable yet.
    pub(super) fn is_saving_vote(&self) -> bool {
        self.writes.iter().any(|write| write.changes_vote)
    }
}

impl<T> RaftGroup<T> {
    /// Returns true if the group is waiting for [`RaftGroup::on_persisted`].
    pub(crate) fn is_writing(&self) -> bool {
        !self.io.writes.is_empty()
    }

    /// Returns true if the worker's write with this number is the last that the group waits for.
    pub(crate) fn waits_for_write(&self, number: u64) -> bool {
        self.io.writes.back().is_some_and(|write| write.number == number)
    }

    /// Returns true if committed entries are being applied, or are queued to be applied.
    pub(crate) fn is_applying(&self) -> bool {
        self.io.is_applying || !self.io.to_apply.is_empty()
    }

    /// Returns true if the apply backlog exceeds its memory limit. A follower then drops appends,
    /// which its leader resends. The limit is needed because entries stay in memory until they are
    /// applied, and the log may be written faster than it is applied.
    pub(super) fn is_far_behind_in_apply(&self, context: &GroupContext<'_>) -> bool {
        let max = context.options.max_uncommitted_bytes.max(2 * context.options.max_apply_bytes());
        self.is_applying() && self.raw_node.store().tail_bytes() as u64 > max
    }

    /// Marks the worker's writes up to `number` as durable, and sends the messages held for them.
    pub(crate) fn on_persisted(&mut self, number: u64, effects: &mut Effects<T>) {
        while self.io.writes.front().is_some_and(|write| write.number <= number)
            && let Some(write) = self.io.writes.pop_front()
        {
            write.held_messages.into_iter().for_each(|envelope| self.send(envelope, effects));
            self.raw_node.on_persist_ready(write.ready_number);
        }
        for EarlyAck { from, term, index } in std::mem::take(&mut self.io.early_acks) {
            let mut ack = Message { from, to: self.peer.0, term, index, ..Message::default() };
            ack.set_msg_type(MessageType::MsgAppendResponse);
            if self.is_leader() && self.raw_node.raft.term == term {
                self.limit_to_durable(&mut ack);
                // Fails only if the sender is no longer a member.
                let _ = self.raw_node.step(ack);
            }
        }
    }

    /// Records that the state machine has finished with the entries passed to it.
    pub(crate) fn apply_finished(&mut self) {
        self.io.is_applying = false;
    }

    /// Passes the queued entries to the state machine, unless it still has earlier ones.
    pub(super) fn start_apply(&mut self, effects: &mut Effects<T>) {
        if !self.io.is_applying && !self.io.to_apply.is_empty() {
            self.io.is_applying = true;
            let entries = std::mem::take(&mut self.io.to_apply);
            effects.apply.push(ApplyTask { group: self.id, entries });
        }
    }

    /// Lowers a follower's acknowledgement to the leader's durable index, and saves the original
    /// index, which [`RaftGroup::on_persisted`] passes to raft-rs later.
    pub(super) fn limit_to_durable(&mut self, message: &mut Message) {
        let (from, term, index) = (message.from, message.term, message.index);
        if message.msg_type != MessageType::MsgAppendResponse
            || message.reject
            || index <= self.durable_index()
            || !self.is_leader()
            || term != self.raw_node.raft.term
            || self.raw_node.raft.prs().get(from).is_none()
        {
            return;
        }
        message.index = self.durable_index();
        match self.io.early_acks.iter_mut().find(|ack| (ack.from, ack.term) == (from, term)) {
            Some(known) => known.index = known.index.max(index),
            None => self.io.early_acks.push(EarlyAck { from, term, index }),
        }
    }

    fn waits_for_disk(&self) -> bool {
        self.is_applying()
            || self.is_writing()
            || self.durable_index() < self.raw_node.raft.raft_log.last_index()
    }

    /// Defers a `MsgTimeoutNow` that arrives during a log write or an apply. Returns any other
    /// message.
    pub(super) fn defer_transfer(&mut self, message: Message, now: Instant) -> Option<Message> {
        if message.msg_type != MessageType::MsgTimeoutNow || !self.waits_for_disk() {
            return Some(message);
        }
        self.io.deferred_timeout_now = Some(Box::new((message, now)));
        None
    }

    /// Campaigns for a deferred leadership transfer once log writes and applies have finished,
    /// unless the transfer has timed out.
    pub(super) fn resume_transfer(&mut self, context: &GroupContext<'_>) {
        if self.io.deferred_timeout_now.is_none() || self.waits_for_disk() {
            return;
        }
        if let Some((message, arrived)) = self.io.deferred_timeout_now.take().map(|boxed| *boxed)
            && context.now.since(arrived) < context.options.vote_promise()
        {
            self.wake();
            let _ = self.raw_node.step(message);
            self.apply_election_timeout();
        }
    }

    /// Counts a tick, and returns true if it must not advance the election timer. The timer stops
    /// while a vote is being fsynced. A candidate then waits twice that long for the other voters'
    /// fsyncs, or no election could finish on disks that are slower than the election timeout.
    pub(super) fn pauses_election_timer(&mut self) -> bool {
        if self.io.is_saving_vote() && !self.is_leader() {
            self.io.extra_election_ticks = self.io.extra_election_ticks.saturating_add(2);
            return true;
        }
        let awaits_votes =
            self.raw_node.raft.state == StateRole::Candidate && self.io.extra_election_ticks > 0;
        self.io.extra_election_ticks =
            if awaits_votes { self.io.extra_election_ticks - 1 } else { 0 };
        awaits_votes
    }
}
