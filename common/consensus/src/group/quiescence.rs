//! Quiescence (hibernation) of an idle group.
//!
//! A leader that has been idle for a while, and whose members on live nodes all have its whole log,
//! asks them to become quiescent. A member agrees only if its term and its last, commit and applied
//! indexes match the request. Once all have agreed, the leader also stops ticking and sending
//! heartbeats, and its node's liveness heartbeats stand in for them. Any message or request wakes a
//! peer, except a lease read, which is served without messages.
//!
//! A member that is left behind on a full disk (see `full_disks.rs`) is asked too, but need not
//! agree. It counts in its node's digest, which proves its term, and serves no stale reads from it.
//!
//! A follower that became quiescent while its leader did not is woken by the next heartbeat.
//! A peer that the state machine keeps awake neither requests quiescence nor agrees to it.

use std::collections::BTreeSet;

use quorate_proto::wire::peer::Envelope;
use quorate_proto::{PeerId, Role};

use super::message::{self, HIBERNATE, HIBERNATE_ACK};
use super::{GroupContext, RaftGroup};
use crate::api::Effects;
use crate::liveness::nodes::NodeTracker;
use crate::liveness::quiescence::{QuiescentMark, QuiescentPeriod};
use crate::members::GroupMember;
use crate::time::Instant;

/// Ticks that a leader waits for its members' acknowledgements. It sends no heartbeats meanwhile.
const ACK_TIMEOUT_TICKS: u32 = 3;
/// The `index` of a request to a member that is left behind; `commit` then has the leader's last
/// index. No log ends here.
const LEFT_BEHIND: u64 = u64::MAX;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Quiescence {
    /// Ticking. Counts the ticks without work.
    Awake { idle_ticks: u32 },
    /// The leader waits for the `missing` members to acknowledge quiescence at (`term`, `last`).
    AwaitingAcks { term: u64, last: u64, missing: BTreeSet<PeerId>, ticks: u32, since: Instant },
    /// Not ticking. Holds the group's entry in the process's set of quiescent groups, if the
    /// leader's node is known.
    Quiescent(Option<QuiescentMark>),
}

impl Quiescence {
    pub(crate) fn is_quiescent(&self) -> bool {
        matches!(self, Quiescence::Quiescent(_))
    }

    /// Records an acknowledgement. Returns true if it was the last one missing.
    pub(crate) fn record_ack(&mut self, peer: PeerId, at: (u64, u64)) -> bool {
        match self {
            Quiescence::AwaitingAcks { term, last, missing, .. } if (*term, *last) == at => {
                missing.remove(&peer);
                missing.is_empty()
            }
            Quiescence::AwaitingAcks { .. }
            | Quiescence::Awake { .. }
            | Quiescence::Quiescent(_) => false,
        }
    }
}

impl<T> RaftGroup<T> {
    /// Counts a leader's idle ticks and requests quiescence when due. Returns true if a request is
    /// outstanding, in which case raft-rs must not be ticked.
    pub(super) fn propose_quiescence(
        &mut self,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) -> bool {
        let stays_awake = || self.view.is_kept_awake() || self.rebuilds.is_needed();
        if !self.is_leader() || context.options.sleep_after_ticks == 0 || stays_awake() {
            return false;
        }
        let busy =
            !self.proposals.is_idle() || !self.reads.is_idle() || self.has_better_voter(context);
        match &mut self.quiescence {
            Quiescence::Quiescent(_) => return false,
            Quiescence::AwaitingAcks { ticks, .. } if *ticks < ACK_TIMEOUT_TICKS && !busy => {
                *ticks += 1;
                return true;
            }
            Quiescence::AwaitingAcks { .. } => {
                self.quiescence = Quiescence::Awake { idle_ticks: 0 };
                return false;
            }
            Quiescence::Awake { idle_ticks } => {
                *idle_ticks = if busy { 0 } else { *idle_ticks + 1 };
                if *idle_ticks < context.options.sleep_after_ticks {
                    return false;
                }
                *idle_ticks = 0;
            }
        }
        let raft = &self.raw_node.raft;
        let last = raft.raft_log.last_index();
        let joint = self
            .members
            .iter()
            .any(|m| matches!(m.role, Role::IncomingVoter | Role::DemotingVoter));
        let is_log_settled = raft.raft_log.committed == last
            && self.raw_node.store().applied_index() == last
            && raft.raft_log.persisted == last
            && raft.lead_transferee.is_none()
            && self.is_voter()
            && !joint;
        let (down, live): (Vec<&GroupMember>, Vec<&GroupMember>) =
            self.other_members().partition(|member| context.nodes.is_down(member.node));
        if !is_log_settled
            || !self.are_live_members_caught_up(context)
            || !self.has_live_majority(context.nodes)
        {
            return false;
        }
        let awaited = live.iter().filter(|member| self.has_whole_log(member.peer));
        let missing: BTreeSet<PeerId> = awaited.map(|member| member.peer).collect();
        let safe_truncate = self.truncation_for_quiescence(context);
        for to in live {
            self.send(Envelope { safe_truncate, ..self.quiescence_request(to.peer) }, effects);
        }
        self.quiesced_with_member_down = !down.is_empty();
        let term = raft.term;
        if missing.is_empty() {
            self.quiesce(None);
        } else {
            self.quiescence =
                Quiescence::AwaitingAcks { term, last, missing, ticks: 0, since: context.now };
        }
        true
    }

    fn quiescence_request(&self, to: PeerId) -> Envelope {
        let (term, last) = (self.raw_node.raft.term, self.raw_node.raft.raft_log.last_index());
        let request = message::control_message(self.id, HIBERNATE, self.peer, to, term, last);
        match self.has_whole_log(to) {
            true => request,
            false => Envelope { index: LEFT_BEHIND, commit: last, ..request },
        }
    }

    fn has_whole_log(&self, peer: PeerId) -> bool {
        let raft = &self.raw_node.raft;
        raft.prs().get(peer.0).is_some_and(|it| it.matched == raft.raft_log.last_index())
    }

    /// Returns true if all members on live nodes have the whole log, or are left behind.
    fn are_live_members_caught_up(&self, context: &GroupContext<'_>) -> bool {
        let mut live = self.members.iter().filter(|member| !context.nodes.is_down(member.node));
        live.all(|member| self.has_whole_log(member.peer) || self.is_left_behind(member, context))
    }

    /// Stops ticking. `behind` is the leader's last index if this peer is left behind.
    fn quiesce(&mut self, behind: Option<u64>) {
        // This peer may already be quiescent, if its leader woke up unnoticed and asks again.
        self.leave_quiescence();
        let term = self.raw_node.raft.term;
        let last = behind.unwrap_or(self.raw_node.raft.raft_log.last_index());
        // Stale reads rely on quiescent replicas having applied their whole log.
        let (id, applied) = (self.id, self.raw_node.store().applied_index());
        assert!(behind.is_some() || applied == last, "{id}: quiescing at {applied} of {last}");
        let mark = if self.is_leader() {
            // Record the group as quiescent only for the members' nodes. Other nodes may have sent
            // messages to the group, but they were not asked to quiesce.
            let others = self.other_members().map(|member| member.node).collect();
            Some(QuiescentMark::led(self.id, term, last, others))
        } else {
            self.leader_node().map(|leader| QuiescentMark::followed(self.id, term, last, leader))
        };
        let entered = mark.as_ref().map(|mark| self.quiescent.enter(mark));
        let since = entered.filter(|_| behind.is_none()).unwrap_or(u64::MAX);
        self.quiescence = Quiescence::Quiescent(mark);
        let leader = self.leader_node().unwrap_or_default();
        self.view.set_quiesced(QuiescentPeriod { leader, since, until: u64::MAX });
        self.raw_node.mut_store().shrink_tail(applied);
        self.raw_node.raft.maybe_free_inflight_buffers();
        self.proposals.shrink();
        self.io.shrink();
        if let Some(state) = &mut self.leader_state {
            state.on_quiesced();
        }
    }

    pub(super) fn on_quiescence_request(
        &mut self,
        envelope: Envelope,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        let raft = &self.raw_node.raft;
        let log = self.raw_node.store();
        let behind = (envelope.index == LEFT_BEHIND).then_some(envelope.commit);
        let has_expected_log = match behind {
            Some(_) => self.is_initialised() && !self.view.needs_rebuild(),
            None => [raft.raft_log.last_index(), raft.raft_log.committed] == [envelope.index; 2],
        };
        let agrees = raft.term == envelope.term
            && raft.leader_id == envelope.from_peer
            && !self.is_leader()
            && !self.view.is_kept_awake()
            && has_expected_log
            && log.applied_index() == raft.raft_log.committed
            && self.reads.is_idle()
            && !self.is_writing()
            && !self.is_installing();
        if !agrees {
            return;
        }
        let (term, index) = (envelope.term, envelope.index);
        let from = PeerId(envelope.from_peer);
        self.leader_contact = Some(context.now);
        self.pledge_to_leader(context);
        self.clear_unresponsive();
        self.safe_truncate = self.safe_truncate.max(envelope.safe_truncate);
        self.quiesce(behind);
        let response =
            message::control_message(self.id, HIBERNATE_ACK, self.peer, from, term, index);
        self.send(response, effects);
    }

    /// Removes the group from the set of quiescent groups, when it wakes or is closed.
    pub(super) fn leave_quiescence(&mut self) {
        if let Quiescence::Quiescent(mark) = &mut self.quiescence {
            let until = mark.take().map_or(0, |mark| self.quiescent.leave(&mark));
            let (_, quiesced) = self.view.staleness();
            self.view.set_quiesced(QuiescentPeriod { until, ..quiesced });
        }
    }

    /// Handles a member's acknowledgement. It proves that there is no other leader only during the
    /// member's vote promise (the time after leader contact in which it grants no vote), so a late
    /// acknowledgement is ignored.
    pub(super) fn on_quiescence_ack(&mut self, envelope: Envelope, context: &GroupContext<'_>) {
        let at = (envelope.term, envelope.index);
        if let Quiescence::AwaitingAcks { since, .. } = &self.quiescence
            && context.now.since(*since) >= context.options.lease()
        {
            self.quiescence = Quiescence::Awake { idle_ticks: 0 };
        }
        if self.is_leader()
            && self.raw_node.raft.term == envelope.term
            && self.raw_node.raft.raft_log.last_index() == envelope.index
            && self.quiescence.record_ack(PeerId(envelope.from_peer), at)
        {
            // A node that was down when quiescence was requested may be back. Its return is
            // reported only once, so check again here, or its replica would never catch up.
            if self.are_live_members_caught_up(context) {
                self.quiesce(None);
            } else {
                self.wake();
            }
        }
    }

    /// Repeats the quiescence request to a member that may be awake.
    pub(super) fn propose_quiescence_again(&self, to: PeerId, effects: &mut Effects<T>) {
        if self.is_leader() && (self.has_whole_log(to) || self.is_paused(to)) {
            self.send(self.quiescence_request(to), effects);
        }
    }

    /// Counts the leader's last liveness heartbeat as leader contact, if the group is quiescent.
    pub(crate) fn count_liveness_as_contact(&mut self, context: &GroupContext<'_>) {
        if self.quiescence.is_quiescent()
            && let Some(beat) =
                self.leader_node().and_then(|node| context.nodes.last_heartbeat(node))
        {
            self.leader_contact = self.leader_contact.max(Some(beat));
        }
    }

    /// Resumes ticking and resets the idle count.
    pub(crate) fn wake(&mut self) {
        if self.quiescence.is_quiescent() {
            self.leave_quiescence();
            if let Some(leader) = &mut self.leader_state {
                leader.on_woken();
            }
            if self.is_leader() {
                self.raw_node.raft.election_elapsed = 0;
            }
        }
        self.quiescence = Quiescence::Awake { idle_ticks: 0 };
    }

    /// Returns true if a majority of the voters is on nodes that have not timed out.
    pub(crate) fn has_live_majority(&self, nodes: &NodeTracker) -> bool {
        let voters = || self.members.iter().filter(|member| member.role == Role::Voter);
        voters().filter(|voter| !nodes.is_down(voter.node)).count() > voters().count() / 2
    }

    /// Wakes a quiescent leader and sends heartbeats, because a member's node or link has changed.
    pub(crate) fn wake_leader(&mut self) {
        if self.quiescence.is_quiescent() && self.is_leader() {
            self.quiesced_with_member_down = false;
            self.wake();
            self.raw_node.ping();
        }
    }

    /// Returns true if the quiescent group has seen that a member's node is down.
    pub(crate) fn quiesced_with_member_down(&self) -> bool {
        self.quiesced_with_member_down
    }
}
