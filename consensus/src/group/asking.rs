//! A replica without a vote that hears no leader asks whether its group is still there.
//!
//! It cannot campaign, so nobody else would ever notice it. Its leader may sleep without it, or may
//! have removed it and forgotten it; or the group is gone, merged into another one. A sleeping
//! leader that is asked by a member wakes up, and all go back to sleep together; a process whose
//! group is gone says so (see [`Stranger`](crate::multi_raft::Stranger)); one whose group goes on
//! without the asker is silent: there placement removes the replica.
//!
//! One that sleeps asks nobody, since the beats of its leader's process vouch for it. Where they tell of
//! other groups than sleep here (see [`QuiescentGroups`](crate::quiescence::QuiescentGroups)), it
//! says once more that it sleeps. A leader that knows of it is silent; from everybody else it hears
//! that it sleeps under nobody, wakes up, and finds out as above.

use std::hash::BuildHasher as _;
use std::time::Duration;

use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, PeerId, RegionId, Role};

use super::message::{HIBERNATE_ACK, WAKE};
use super::{GroupContext, RaftGroup, message};
use crate::hash::FixedState;
use crate::multi_raft::Effects;

/// Silence of the leader before the others are asked. They are asked again whenever it has lasted
/// twice as long, and at least once a minute.
const ASK_AFTER: Duration = Duration::from_secs(5);
const ASK_AGAIN: Duration = Duration::from_secs(60);
/// Groups that lost one leader together do not ask together: each waits up to as much longer.
const SPREAD: Duration = Duration::from_secs(5);

impl<T> RaftGroup<T> {
    /// To be called once a tick.
    pub(super) fn ask_around(&mut self, context: &GroupContext<'_>, effects: &mut Effects<T>) {
        if self.votes() || self.is_leader() {
            return;
        }
        let heard = self.contact.unwrap_or(self.opened);
        let before = self.asked.since(heard);
        let part = FixedState.hash_one(self.id) >> 56;
        let first = ASK_AFTER + SPREAD * part as u32 / 256;
        if context.now.since(heard) < (before * 2).min(before + ASK_AGAIN).max(first) {
            return;
        }
        self.asked = context.now;
        // Those that are silent as well: a process that shares no group with this one sends no beats.
        let raft = &self.node.raft;
        let (term, last) = (raft.term, raft.raft_log.last_index());
        for to in self.others() {
            self.send(message::own(self.id, WAKE, self.peer, to.peer, term, last), effects);
        }
    }

    /// The process of the leader that it sleeps under.
    pub(crate) fn is_quiescent_under(&self) -> Option<NodeId> {
        self.leader_node().filter(|_| self.quiescence.is_quiescent() && !self.is_leader())
    }

    /// Says once more that it sleeps, where it does so under another process.
    pub(crate) fn announce_quiescence(&self, effects: &mut Effects<T>) {
        if self.is_quiescent_under().is_some() {
            let (term, last) = (self.node.raft.term, self.node.raft.raft_log.last_index());
            let to = PeerId(self.last_leader);
            self.send(message::own(self.id, HIBERNATE_ACK, self.peer, to, term, last), effects);
        }
    }

    /// Whoever takes this peer for its leader, and is no member or of another term, hears that it sleeps
    /// under nobody.
    pub(super) fn disown(&self, envelope: &Envelope, effects: &mut Effects<T>) {
        let is_member = self.members.iter().any(|member| member.peer.0 == envelope.from_peer);
        let leads_it = self.is_leader() && is_member && self.node.raft.term == envelope.term;
        if !leads_it && let Some(answer) = disowned(envelope) {
            self.send(answer, effects);
        }
    }
    /// A peer asks its leader, or a leader says that it is none of this peer's.
    ///
    /// Whoever is no member asks in vain; so does one whose process is silent here: the group slept
    /// without it, and wakes when it is back. Followers sleep on: awake without their leader, they would
    /// soon elect another one.
    pub(crate) fn is_asked(&mut self, from: PeerId, context: &GroupContext<'_>) {
        if !self.is_leader() && self.quiescence.is_quiescent() && from.0 == self.last_leader {
            self.count_beats(context);
            return self.wake();
        }
        let asker = self.members.iter().find(|member| member.peer == from);
        let heard = asker.is_some_and(|asker| !context.nodes.is_silent(asker.node));
        if heard && self.is_leader() && self.quiescence.is_quiescent() {
            self.wake();
            self.node.ping();
        }
    }

    /// True where it counts for a majority.
    pub(super) fn votes(&self) -> bool {
        let me = self.members.iter().find(|member| member.peer == self.peer);
        me.is_some_and(|me| me.role != Role::Learner)
    }
}

/// The answer to a peer that sleeps under one which is not here: nobody knows of it.
pub(crate) fn disowned(envelope: &Envelope) -> Option<Envelope> {
    let (from, to) = (PeerId(envelope.to_peer), PeerId(envelope.from_peer));
    let group = RegionId(envelope.group);
    let answer = || message::own(group, WAKE, from, to, envelope.term, envelope.index);
    (envelope.kind == HIBERNATE_ACK).then(answer)
}
