//! Elections and leadership transfer.
//!
//! Two rules are added to raft-rs. First, election timeouts are staggered by voter rank instead of
//! being random, which avoids split votes. Second, for the duration of
//! [`RaftOptions::vote_promise`](crate::options::RaftOptions) after its last contact with the
//! leader, a peer neither votes nor campaigns, except in a leadership transfer. The leader lease
//! depends on this vote promise. It survives restarts, because a process also grants no votes for
//! that long after it starts. A follower's *pledge* to its leader extends the promise for as long
//! as the leader's node sends liveness heartbeats (see `support.rs`).

use raft::{CAMPAIGN_TRANSFER, StateRole};

use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, NodeId, PeerId, Role, Term};

use super::{GroupContext, RaftGroup, message};
use crate::api::{Effects, LeaderChange, RaftRefusal, Reply};
use crate::members::{GroupMember, MAX_BEHIND};
use crate::options::RaftOptions;
use crate::time::Instant;

/// Maximum number of distinct election timeouts. Voters of higher ranks share the last one.
pub(super) const MAX_RANKS: usize = 64;
/// A leader that has proposed this many entries in each of two ticks is *busy*: it expects another
/// append soon, which can replace its heartbeat.
const BUSY_ENTRIES: usize = 4;
/// Maximum number of election timeouts by which a transfer outlasts the leader's own fsyncs.
const MAX_TRANSFER_EXTENSIONS: usize = 4;

/// A peer's election timeout, in ticks.
pub(super) struct ElectionTimeout {
    /// The timeout of rank 0.
    base: usize,
    /// The step between the timeouts of successive ranks.
    stagger: usize,
    /// The timeout of this peer's rank.
    ticks: usize,
}

impl ElectionTimeout {
    pub(super) fn new(options: &RaftOptions) -> Self {
        let base = options.election_ticks;
        Self { base, stagger: options.election_stagger_ticks, ticks: base }
    }
}

impl<T> RaftGroup<T> {
    pub(super) fn is_only_voter(&self) -> bool {
        let mut voters = self.members.iter().filter(|m| m.role != Role::Learner);
        voters.next().is_some_and(|m| m.peer == self.peer) && voters.next().is_none()
    }

    /// Sets the election timeout from this peer's rank among the voters other than the last known
    /// leader: rank k campaigns k stagger intervals after rank 0. The ranking starts at a different
    /// voter for each group, so that a new cluster's leaders are spread over the nodes. Call it
    /// whenever the members or the last known leader change.
    pub(super) fn set_timeout(&mut self) {
        let leader = self.last_leader;
        let mut voters: Vec<u64> = self
            .members
            .iter()
            .filter(|m| m.role != Role::Learner && (m.peer.0 != leader || m.peer == self.peer))
            .map(|m| m.peer.0)
            .collect();
        voters.sort_unstable();
        let rank = match voters.iter().position(|peer| *peer == self.peer.0) {
            Some(at) => (at + voters.len() - self.id.0 as usize % voters.len()) % voters.len(),
            None => 0,
        };
        let timeout = &mut self.election_timeout;
        timeout.ticks = timeout.base + rank.min(MAX_RANKS - 1) * timeout.stagger;
        self.apply_election_timeout();
    }

    /// Overrides the random election timeout that raft-rs draws at every reset.
    pub(super) fn apply_election_timeout(&mut self) {
        let timeout = self.election_timeout.ticks + self.tie_break_ticks();
        if self.raw_node.raft.randomized_election_timeout() != timeout {
            self.raw_node.raft.set_randomized_election_timeout(timeout);
        }
    }

    /// Returns extra timeout ticks after a lost election. Two voters that disagree about the leader
    /// or the members may have the same rank and would split every vote. The delay is below the
    /// number of voters, and differs between voters and between consecutive terms.
    fn tie_break_ticks(&self) -> usize {
        if !self.has_lost_election() {
            return 0;
        }
        let voters = self.members.iter().filter(|member| member.role != Role::Learner);
        let before = voters.clone().filter(|member| member.peer < self.peer).count();
        (before + self.raw_node.raft.term as usize) % voters.count().max(1)
    }

    /// Returns true if this peer voted for itself and no leader was elected.
    fn has_lost_election(&self) -> bool {
        self.raw_node.raft.vote == self.peer.0 && self.raw_node.raft.leader_id == 0
    }

    pub(super) fn may_vote(&self, context: &GroupContext<'_>) -> bool {
        let promise = context.options.vote_promise();
        context.now >= context.no_votes_before
            && !self.has_lost_entries()
            && !self.is_pledged(context.now)
            && self
                .leader_contact
                .is_none_or(|leader_contact| context.now.since(leader_contact) >= promise)
    }

    fn may_campaign(&self, context: &GroupContext<'_>) -> bool {
        !self.is_writing() && (self.is_only_voter() || self.may_vote(context))
    }

    /// Campaigns, unless this peer has promised its last leader not to vote yet.
    pub(super) fn campaign(&mut self, context: &GroupContext<'_>) {
        if self.is_only_voter() || self.may_vote(context) {
            let _ = self.raw_node.campaign();
        }
        self.apply_election_timeout();
        self.wake();
    }

    /// Advances the group by one tick. Returns true if there may be effects to collect. With
    /// `defer_commit`, or if it is busy, a leader sends no heartbeat merely for a new commit index.
    pub(crate) fn tick(
        &mut self,
        defer_commit: bool,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) -> bool {
        if self.quiescence.is_quiescent() || self.is_installing() {
            return false;
        }
        self.request_rebuild(context, effects);
        self.hand_over_if_needed(context);
        self.probe_for_leader(context, effects);
        if self.propose_quiescence(context, effects) {
            return true;
        }
        let (previous, current) = self.commit_pacing.recent_entries;
        self.commit_pacing.recent_entries = (current, 0);
        let defer_commit = defer_commit || previous.min(current) >= BUSY_ENTRIES;
        let skips_heartbeat = self.can_skip_heartbeat(defer_commit, context);
        self.commit_pacing.sends_exact_commit = skips_heartbeat && defer_commit;
        if skips_heartbeat {
            self.make_claim(context);
            return false;
        }
        let is_pledged = self.tick_pledge(context, effects);
        let would_campaign = !self.is_leader()
            && self.raw_node.raft.election_elapsed + 1 >= self.election_timeout.ticks;
        if self.pauses_election_timer() || (would_campaign && !self.may_campaign(context)) {
            // Skip the tick. A campaign must wait for the vote promise and for the log's fsync.
            return !self.reads.is_idle();
        }
        let transferee = self.raw_node.raft.lead_transferee;
        self.raw_node.tick();
        self.extend_transfer(transferee, context);
        self.apply_election_timeout();
        if let Some(node) = self.pending_transfer.take() {
            self.transfer_leadership(node, context);
        }
        self.renew_closed_timestamp(context);
        // A pledged follower does not campaign unless it is the only voter, so otherwise the tick
        // can only affect its pending reads.
        !is_pledged || self.is_only_voter() || !self.reads.is_idle()
    }

    /// Restarts the transfer to `transferee` if it has just timed out on slow disks. Its target must
    /// fsync the log and then its vote, and would lose if this peer accepted proposals meanwhile. So
    /// each tick that this peer's own fsyncs take extends the transfer by two. Once the target has
    /// caught up, so does each other tick that this took, because its disk may be the slower one. A
    /// target that has failed to catch up holds up proposals for so long only once.
    fn extend_transfer(&mut self, transferee: Option<u64>, context: &GroupContext<'_>) {
        let (timeout, is_writing) = (self.election_timeout.base, self.is_writing());
        let is_reachable = |to: u64| self.node_of(to).is_some_and(|it| !context.nodes.is_down(it));
        let (is_leader, is_reachable) = (self.is_leader(), transferee.is_some_and(is_reachable));
        let Some(leader) = self.leader_state.as_mut().filter(|_| is_leader) else { return };
        let (extra, catch_up) = (&mut leader.extra_transfer_ticks, &mut leader.catch_up_ticks);
        let Some(to) = transferee else { return (*extra, *catch_up) = (0, 0) };
        let raft = &self.raw_node.raft;
        let has_log = raft.prs().get(to).is_some_and(|it| it.matched == raft.raft_log.last_index());
        *catch_up += usize::from(!has_log && !is_writing);
        let slow_ticks =
            usize::from(is_writing) + if has_log { std::mem::take(catch_up) } else { 0 };
        *extra = (*extra + 2 * slow_ticks).min(MAX_TRANSFER_EXTENSIONS * timeout);
        if raft.lead_transferee.is_some() {
            return;
        }
        let is_slow = *extra > timeout / 2;
        *extra = extra.saturating_sub(timeout);
        let lags = raft.prs().get(to).is_none_or(|it| it.matched < raft.raft_log.committed);
        let has_missed = &mut leader.follower_mut(PeerId(to)).has_missed_transfer;
        if is_slow && is_reachable && !(lags && *has_missed) {
            self.raw_node.transfer_leader(to);
        } else {
            *has_missed = lags;
        }
    }

    /// Returns false for a vote request that arrives during the vote promise, or while this peer
    /// has lost log entries. For a vote request that a follower may answer, expires raft-rs's own
    /// recent-leader check (`check_quorum`), which counts ticks and can lag behind real time (a
    /// quiescent group does not tick at all).
    pub(super) fn may_respond(&mut self, envelope: &Envelope, context: &GroupContext<'_>) -> bool {
        let is_vote_request = message::is_vote_request(envelope.kind);
        if is_vote_request && self.has_lost_entries() {
            return false;
        }
        if !is_vote_request || envelope.context == CAMPAIGN_TRANSFER || self.is_leader() {
            return true;
        }
        if !self.may_vote(context) {
            return false;
        }
        // Peers that split a vote keep their timers. Aligning them would split the next vote too.
        if self.raw_node.raft.state == StateRole::Follower && !self.has_lost_election() {
            let raft = &mut self.raw_node.raft;
            raft.election_elapsed = raft.election_elapsed.max(self.election_timeout.base);
        }
        true
    }

    /// Wakes a quiescent follower whose leader's liveness heartbeats stopped at `leader_contact`.
    /// The election timer is set as if it had been running since then.
    pub(crate) fn wake_on_leader_loss(
        &mut self,
        leader_contact: Instant,
        context: &GroupContext<'_>,
    ) {
        if !self.quiescence.is_quiescent() || self.is_leader() {
            return;
        }
        self.leader_contact = self.leader_contact.max(Some(leader_contact));
        self.wake();
        self.restart_election_timer(leader_contact, context);
    }

    /// Sets the election timer as if it had been running since `since`, but at most to one tick
    /// before rank 0 campaigns. Without this cap, voters of several ranks could time out at once.
    pub(super) fn restart_election_timer(&mut self, since: Instant, context: &GroupContext<'_>) {
        let elapsed = context.options.ticks_in(context.now.since(since));
        self.raw_node.raft.election_elapsed =
            elapsed.min(self.election_timeout.base.saturating_sub(1));
    }

    /// Steps down to `term` if this peer leads in a lower one, as a message from that term would
    /// make it do. No such message comes if the replicas that knew of the term are lost.
    pub(crate) fn raise_term(&mut self, term: Term, effects: &mut Effects<T>) {
        if !self.is_leader() || term.0 <= self.raw_node.raft.term {
            return;
        }
        self.wake();
        self.raw_node.raft.become_follower(term.0, raft::INVALID_ID);
        self.apply_election_timeout();
        self.record_leader(effects);
        self.release_members(effects);
    }

    pub(super) fn publish_leader(&mut self) {
        self.view.set_leader(Term(self.raw_node.raft.term), self.leader());
    }

    /// Publishes and reports a change of term or leader.
    pub(super) fn record_leader(&mut self, effects: &mut Effects<T>) {
        let (term, leader) = (self.raw_node.raft.term, self.raw_node.raft.leader_id);
        if (term, leader) == self.published.leader {
            return;
        }
        // Do not assert a single leader per term here, because faulty or forged messages from the
        // network could then crash the process.
        let before = self.published.leader.0;
        assert!(term >= before, "{}: term regressed from {before} to {term}", self.id);
        if term != self.published.leader.0 || !self.is_leader() {
            if !self.is_leader() {
                self.leader_state = None;
            } else if let Some(state) = &mut self.leader_state {
                state.end_lease();
            }
            self.view.revoke();
            // Match indexes from another term do not apply to this term's log.
            self.view.set_lowest_match(LogIndex(0));
            self.raw_node.skip_bcast_commit(true);
        }
        if self.published.leader == (term, self.peer.0) {
            self.release_members(effects);
        }
        self.published.leader = (term, leader);
        if leader != 0 && leader != self.last_leader {
            self.last_leader = leader;
            self.set_timeout();
        }
        if self.is_leader() {
            self.pledge = None;
            self.clear_unresponsive();
            self.safe_truncate = 0;
            self.leading().on_elected();
            let log = &self.raw_node.raft.raft_log;
            let is_logged = |index, term| log.match_term(index, term);
            self.proposals.drain_overwritten(is_logged, |token| {
                effects.replies.push((token, Reply::Refused(RaftRefusal::Undetermined)));
            });
        }
        self.publish_leader();
        effects.leader_changes.push(LeaderChange {
            group: self.id,
            term: Term(term),
            leader: self.leader(),
            is_local: self.is_leader(),
        });
    }

    pub(super) fn leader(&self) -> Option<PeerId> {
        match self.raw_node.raft.leader_id {
            0 => None,
            leader => Some(PeerId(leader)),
        }
    }

    /// Transfers leadership to the member on `node`, if it votes in the newest configuration, is
    /// alive, and does not lag in replication or apply. Proposals wait until the transfer ends, at
    /// most an election timeout on fast disks. If the target may not know that the last membership change is
    /// committed, it would not campaign, so it is sent a heartbeat first and the transfer starts
    /// one tick later.
    pub(crate) fn transfer_leadership(&mut self, node: NodeId, context: &GroupContext<'_>) {
        let to = self.members.iter().find(|m| m.node == node && m.is_incoming()).copied();
        if let Some(to) = to
            && self.is_leader()
            && self.is_transfer_candidate(&to, context)
            && (self.may_have_to_leave() || !self.is_poorly_connected(&to, context))
        {
            self.wake();
            if self.has_latest_conf(to.peer) {
                self.raw_node.transfer_leader(to.peer.0);
            } else {
                self.pending_transfer = Some(node);
                self.raw_node.ping();
            }
        }
    }

    /// Returns true if the member is reachable, has space if others do, and does not lag in
    /// replication or apply.
    pub(super) fn is_transfer_candidate(
        &self,
        member: &GroupMember,
        context: &GroupContext<'_>,
    ) -> bool {
        !context.nodes.is_down(member.node)
            && !context.links.is_broken(member.node)
            && !self.is_dispensable(member.node, context)
            && self.entries_behind(member.peer).is_some_and(|behind| behind <= MAX_BEHIND)
            && self.unapplied(member.peer) <= MAX_BEHIND
    }

    /// Returns true if the peer is known to have the commit index of the last membership change. A
    /// peer applies its committed entries before it campaigns for a transfer.
    fn has_latest_conf(&self, peer: PeerId) -> bool {
        let raft = &self.raw_node.raft;
        raft.prs().get(peer.0).is_some_and(|it| it.committed_index >= raft.pending_conf_index)
    }
}
