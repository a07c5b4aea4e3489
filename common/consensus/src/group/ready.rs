//! Steps queued proposals and reads into raft-rs, and turns its `Ready` into effects.

use quorate_engine::WriteBatch;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, Term};
use raft::Error;
use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType};
use raft::prelude::Ready;

use super::pending_io::PendingWrite;
use super::{GroupContext, GroupLog, RaftGroup, TOO_MANY_UNCOMMITTED_BYTES, message};
use crate::api::{CommittedEntry, Effects, OutgoingMessage, Plane, RaftRefusal, Reply};
use crate::time::Instant;

/// The lease is renewed when `1 / RENEW_DIVISOR` of it is left.
pub(crate) const RENEW_DIVISOR: u32 = 2;
/// Between heartbeats, the commit index sent to followers advances in steps of this many entries,
/// because applying in batches is cheaper (`docs/design/raft.md#the-commit-index`).
const COMMIT_STEP: u64 = 16;

/// Decides which commit index a leader's appends carry. It is normally rounded down to a multiple
/// of `COMMIT_STEP`.
#[derive(Default)]
pub(super) struct CommitPacing {
    /// The highest read index returned to a follower. The commit index is never rounded below it.
    /// If a ReadIndex response reaches a follower before the entries do, the follower's reads wait
    /// until an append tells it that this index is committed.
    max_read_index_sent: u64,
    /// Whether the next append carries the exact commit index. Set if the last tick skipped the
    /// heartbeat that would have carried it.
    pub(super) sends_exact_commit: bool,
    /// Entries proposed in the previous tick interval and in the current one.
    pub(super) recent_entries: (usize, usize),
}

impl<T> RaftGroup<T> {
    /// Collects the group's effects. Log writes are added to `batch`, which the worker writes under
    /// the sequence number `write`. Returns true if the batch must be fsynced.
    pub(crate) fn collect(
        &mut self,
        write: u64,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
        batch: &mut WriteBatch,
    ) -> bool {
        if self.snapshots.installing.is_some() {
            return false;
        }
        self.resume_transfer(context);
        self.pause_full_members(context);
        self.propose_queued(context, effects);
        // Process ReadIndex confirmations first, so that `begin_reads` does not retry a timed-out
        // round whose response has just arrived.
        self.confirm_reads();
        // Update the closed timestamp that the following appends and heartbeats carry.
        self.make_claim(context);
        self.begin_reads(context);
        // A single-voter group confirms a ReadIndex round immediately.
        self.confirm_reads();
        let mut sync = false;
        if self.raw_node.has_ready() {
            // While the state machine is busy, load as few further entries as raft-rs allows.
            let max_bytes = if self.is_applying() { 0 } else { context.options.max_apply_bytes() };
            self.raw_node.raft.set_max_committed_size_per_ready(max_bytes);
            let ready = self.raw_node.ready();
            sync = self.handle_ready(write, ready, context, effects, batch);
        }
        self.start_apply(effects);
        let applied = self.raw_node.store().applied_index();
        self.reads.serve_ready(applied, |token| {
            effects.replies.push((token, Reply::ReadAt(LogIndex(applied))));
        });
        self.publish_lease(context);
        self.evict_entries(context);
        self.truncate(context, effects, batch);
        self.rebuilds.save(self.id, batch) || sync
    }

    /// Returns true if [`RaftGroup::collect`] has more effects to return.
    pub(crate) fn has_more(&self) -> bool {
        let has_messages = !self.raw_node.raft.msgs.is_empty();
        self.snapshots.installing.is_none()
            && (has_messages || !self.is_applying())
            && self.raw_node.has_ready()
    }

    fn propose_queued(&mut self, context: &GroupContext<'_>, effects: &mut Effects<T>) {
        if !self.proposals.has_queued() {
            return;
        }
        let not_leader = RaftRefusal::NotLeader { leader: self.leader() };
        if !self.is_leader() {
            self.proposals.drain_queued(|token| {
                effects.replies.push((token, Reply::Refused(not_leader.clone())));
            });
            return;
        }
        if self.raw_node.raft.lead_transferee.is_some() {
            // Keep the commands queued during a leadership transfer instead of rejecting them.
            // The transfer either completes, or is aborted and proposing resumes.
            return;
        }
        let batch = self.proposals.take_batch(context.options.entry_bytes);
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.peer.0;
        message.entries = batch.entries.into();
        match self.raw_node.step(message) {
            Ok(()) => {
                let last = self.raw_node.raft.raft_log.last_index();
                let first = last + 1 - batch.tokens.len() as u64;
                self.commit_pacing.recent_entries.1 += batch.tokens.len();
                self.proposals.on_proposed(
                    first,
                    self.raw_node.raft.term,
                    context.now,
                    batch.tokens,
                );
                self.leading().lease.on_proposed(last, context.now);
                if batch.suspends_lease {
                    self.leading().lease.suspend(last);
                    self.view.revoke();
                    // Broadcast the commit index immediately, so that members apply the command
                    // without waiting for the next heartbeat.
                    self.raw_node.skip_bcast_commit(false);
                }
            }
            Err(error) => {
                let refusal = match error {
                    Error::ProposalDropped if self.is_leader() => TOO_MANY_UNCOMMITTED_BYTES,
                    _ => not_leader,
                };
                for token in batch.tokens.into_iter().flatten() {
                    effects.replies.push((token, Reply::Refused(refusal.clone())));
                }
            }
        }
    }

    fn confirm_reads(&mut self) {
        for state in std::mem::take(&mut self.raw_node.raft.read_states) {
            let sent = self.reads.confirm(&state.request_ctx, state.index);
            if let Some(sent) = sent
                && self.is_leader()
            {
                self.leading().lease.on_read_confirmed(sent);
            }
        }
    }

    fn begin_reads(&mut self, context: &GroupContext<'_>) {
        if self.reads.is_idle() {
            return;
        }
        if self.holds_lease(context) {
            self.reads.confirm_waiting(self.raw_node.raft.raft_log.committed);
            if self.lease_expiry(context).since(context.now) * RENEW_DIVISOR
                < context.options.lease()
                && !self.view.has_ample_support(context.now)
            {
                self.reads.request_renewal();
            }
        }
        let can_read_index = if self.is_leader() {
            self.is_voter() && self.raw_node.raft.commit_to_current_term()
        } else {
            self.raw_node.raft.leader_id != 0
        };
        if can_read_index
            && let Some(round) = self.reads.begin_round(self.raw_node.raft.term, context.now)
        {
            self.raw_node.read_index(round);
        }
    }

    fn handle_ready(
        &mut self,
        write: u64,
        mut ready: Ready,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
        batch: &mut WriteBatch,
    ) -> bool {
        self.record_leader(effects);
        self.apply_election_timeout();
        let changes_vote =
            ready.hs().is_some_and(|it| ready_changes_vote(self.raw_node.store(), it));
        let sent_before = effects.messages.len();
        for message in ready.take_messages() {
            if message.msg_type == MessageType::MsgReadIndexResp {
                self.commit_pacing.max_read_index_sent =
                    self.commit_pacing.max_read_index_sent.max(message.index);
            }
            if message.msg_type == MessageType::MsgTimeoutNow {
                if self.is_leader() {
                    self.leading().lease.forfeit();
                }
                self.view.revoke();
            }
            self.send_raft(message, context, effects);
        }
        // A sole voter becomes leader before its term is durable. After a crash, it could reuse
        // that term for different entries, so hold its messages to learners until the fsync.
        let mut held_envelopes = Vec::new();
        if changes_vote || self.io.is_saving_vote() {
            held_envelopes.extend(effects.messages.drain(sent_before..).map(|sent| sent.envelope));
        }
        let number = ready.number();
        let sync = ready.must_sync();
        let held = ready.take_persisted_messages();
        if !ready.snapshot().is_empty() {
            self.begin_install(ready, held, effects);
            return false;
        }
        let entries = ready.take_entries();
        self.commit_pacing.sends_exact_commit &= entries.is_empty();
        let has_log_write = !entries.is_empty() || sync;
        let reconfigures = entries.iter().any(|e| e.entry_type != EntryType::EntryNormal);
        self.raw_node.mut_store().append(entries, batch);
        if let Some(hard) = ready.hs() {
            self.view.set_committed(LogIndex(hard.commit));
            if changes_vote {
                let hard = hard.clone();
                self.raw_node.mut_store().set_hard_state(hard, batch);
            } else {
                self.raw_node.mut_store().record_commit(hard.commit);
            }
        }
        if reconfigures {
            // Persist the commit index. A peer with a membership change in its log then knows, even
            // after a restart, that the previous change is committed, and applies it before it
            // campaigns. Otherwise it could be elected by a quorum of an obsolete configuration.
            let hard = self.raw_node.store().hard_state().clone();
            self.raw_node.mut_store().set_hard_state(hard, batch);
        }
        let committed = ready.take_committed_entries();
        self.raw_node.advance_append_async(ready);
        self.queue_for_apply(committed, effects);
        if has_log_write {
            let write = PendingWrite {
                number: write,
                ready_number: number,
                changes_vote,
                held_messages: Vec::with_capacity(held.len()),
            };
            self.io.writes.push_back(write);
        }
        match self.io.writes.back_mut() {
            Some(last) => {
                last.ready_number = number;
                last.held_messages.append(&mut held_envelopes);
            }
            None => self.raw_node.on_persist_ready(number),
        }
        for message in held {
            let awaited = self.io.writes.back_mut().filter(|_| depends_on_log(message.msg_type));
            let envelope = message::pack(self.id, message);
            match awaited {
                Some(write) => write.held_messages.push(envelope),
                None => self.send(envelope, effects),
            }
        }
        sync
    }

    fn queue_for_apply(&mut self, committed: Vec<Entry>, effects: &mut Effects<T>) {
        let Some(last) = committed.last().map(|entry| entry.index) else { return };
        if let Some(leader) = &mut self.leader_state {
            leader.lease.on_committed(last);
        }
        let not_leader = RaftRefusal::NotLeader { leader: self.leader() };
        self.io.to_apply.reserve_exact(committed.len());
        for entry in committed {
            let tokens = self.proposals.take_committed(entry.index, entry.term, |token| {
                // Another leader's entry was committed at this proposal's index, so the proposal
                // can never commit.
                effects.replies.push((token, Reply::Refused(not_leader.clone())));
            });
            let (data, changes_members) = match entry.entry_type {
                EntryType::EntryNormal => (entry.data, false),
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => (entry.context, true),
            };
            self.io.to_apply.push(CommittedEntry {
                index: LogIndex(entry.index),
                term: Term(entry.term),
                data,
                changes_members,
                tokens,
            });
        }
    }

    fn send_raft(
        &self,
        mut message: Message,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        if message.msg_type == MessageType::MsgSnapshot {
            return self.request_snapshot_send(&message, context, effects);
        }
        // Round the commit index down (see `COMMIT_STEP`), but not below a read index that a
        // follower may be waiting for. A membership change carries the exact index, which tells the
        // follower that the previous change is committed
        // (`docs/design/regions.md#membership-changes`).
        if message.msg_type == MessageType::MsgAppend
            && !message.entries.is_empty()
            && message.entries.iter().all(|entry| entry.entry_type == EntryType::EntryNormal)
            && !self.raw_node.raft.should_bcast_commit()
            && !self.commit_pacing.sends_exact_commit
        {
            let rounded = message.commit - message.commit % COMMIT_STEP;
            message.commit =
                rounded.max(self.commit_pacing.max_read_index_sent.min(message.commit));
        }
        let mut envelope = message::pack(self.id, message);
        if envelope.kind == MessageType::MsgAppend as u32
            || envelope.kind == MessageType::MsgHeartbeat as u32
        {
            envelope.safe_truncate = self.safe_truncate;
            let closed = self.claim();
            (envelope.fresh_ms, envelope.fresh_commit) = (closed.time_ms, closed.commit);
        }
        self.send(envelope, effects);
    }

    pub(super) fn send(&self, mut envelope: Envelope, effects: &mut Effects<T>) {
        if message::is_response(envelope.kind) {
            // Set at send time, because the message may have been held for a write.
            envelope.applied = self.raw_node.store().applied_index();
        }
        self.attach_pledge(&mut envelope);
        if (envelope.kind == message::WAKE || message::is_vote_request(envelope.kind))
            && !self.is_leader()
        {
            // These messages free followers from their pledge not to vote (see `support.rs`), so
            // revoke the lease first: readers may not have seen this peer's step-down yet.
            self.view.revoke();
        }
        let plane = message::kind_of(envelope.kind).map_or(Plane::Control, message::plane_of);
        if let Some(to) = self.node_of(envelope.to_peer) {
            effects.messages.push(OutgoingMessage { to, plane, envelope });
        }
    }

    /// Returns true if this peer meets the local conditions for a lease. It does not check that a
    /// quorum has promised not to vote for another leader.
    pub(super) fn may_hold_lease(&self) -> bool {
        // An entry of an earlier term may demote this leader, so all such entries must be applied
        // first.
        let leads = self.is_leader() && self.raw_node.raft.apply_to_current_term();
        let applied = self.raw_node.store().applied_index();
        leads && self.is_voter() && self.lease().is_none_or(|lease| lease.is_usable(applied))
    }

    /// Returns true if this peer holds a lease now, from the group's own messages or from the
    /// liveness heartbeats between nodes (store support).
    pub(super) fn holds_lease(&self, context: &GroupContext<'_>) -> bool {
        let now = context.now;
        self.may_hold_lease()
            && (now < self.lease_expiry(context) || now < self.view.supported_until())
    }

    /// Returns the expiry of the lease from the group's own messages; zero if there is none.
    fn lease_expiry(&self, context: &GroupContext<'_>) -> Instant {
        self.lease().map(|lease| lease.expires_at(context.options.lease())).unwrap_or_default()
    }

    fn publish_lease(&mut self, context: &GroupContext<'_>) {
        self.publish_pledges(context);
        let until = self.lease_expiry(context);
        if context.now < until && self.may_hold_lease() {
            let renew_at =
                until.0 - context.options.lease().as_nanos() as u64 / u64::from(RENEW_DIVISOR);
            self.view.grant(until, Instant(renew_at));
        }
    }

    /// Fails timed-out reads and, if this peer is not the leader, timed-out proposals. Called once
    /// per tick.
    pub(crate) fn expire(&mut self, context: &GroupContext<'_>, effects: &mut Effects<T>) {
        if self.reads.is_idle() && self.proposals.is_idle() {
            return;
        }
        let timeout = self.request_timeout(context).as_nanos() as u64;
        let Some(oldest) = context.now.0.checked_sub(timeout).map(Instant) else {
            return;
        };
        self.reads.expire(oldest, |token| {
            effects.replies.push((token, Reply::Refused(RaftRefusal::ReadTimedOut)));
        });
        if self.is_leader() {
            return;
        }
        self.proposals.expire(oldest, |token| {
            effects.replies.push((token, Reply::Refused(RaftRefusal::Undetermined)));
        });
    }
}

/// Returns whether a follower's message must wait for its log to be fsynced. Heartbeat responses
/// and ReadIndex requests need not. raft-rs would hold them too, which would make leases and reads
/// depend on the follower's fsyncs.
fn depends_on_log(kind: MessageType) -> bool {
    !matches!(kind, MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex)
}

fn ready_changes_vote(log: &GroupLog, hard: &HardState) -> bool {
    log.hard_state().term != hard.term || log.hard_state().vote != hard.vote
}
