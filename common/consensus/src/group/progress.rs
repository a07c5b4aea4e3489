//! Publishes a group's health problems in its `GroupView`, where other threads can read them. A
//! leader publishes its members' replication progress. A follower publishes since when its leader
//! has been unresponsive.
//!
//! The state is updated once per tick. Quiescent groups do not tick, but their last published state
//! stays valid. No progress is published if all other members are responsive, well-connected voters
//! that do not lag.
//!
//! Leaders and followers also publish the loss of the quorum. Raft cannot distinguish it from an
//! ordinary election, because neither has a leader. So this module also checks the liveness
//! heartbeats of the voters' nodes, and counts only outages that outlast any election. Requests
//! then fail immediately with an explanation instead of timing out. Safety does not depend on this
//! result. It can be wrong briefly, if this process was paused and has not yet read the heartbeats
//! that arrived meanwhile. The client then retries.

use std::time::Duration;

use quorate_proto::{LogIndex, NodeId, PeerId, Role};
use raft::{Progress, ProgressState};

use super::leader_state::{Backlog, Lag};
use super::{GroupContext, RaftGroup};
use crate::members::{GroupMember, MAX_BEHIND};
use crate::time::Instant;
use crate::view::{LostQuorum, PeerProgress, ReplicationStatus};

/// Consecutive ticks before a quorum loss is published. This gives a process that resumes from a
/// pause time to read the heartbeats in its mailbox.
const CONFIRM_TICKS: u32 = 3;
/// A leader counts as unresponsive after this long, which is longer than any election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// A member on a live node counts as unresponsive after this long. raft-rs updates its activity
/// flag only once per election timeout.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// A member on a live node is stalled if it lacks entries and has accepted none for this long.
/// Measured in ticks, so that a pause of the leader does not count.
const STALL_TIMEOUT_MS: u64 = 3_000;
/// The most time that is added for slow disks: a millisecond for each uncommitted KiB, and the time
/// for which the leader's own disk has had a backlog.
const MAX_WRITE_TIME_MS: u64 = 8_000;
/// A member that follows the majority by this long is late, however few entries it lacks. If it were
/// needed for a majority, writes would miss the SDK's default deadline.
const MAX_DELAY_MS: u64 = 10_000;

/// What a peer has last published in its view, so that only changes are written.
#[derive(Default)]
pub(super) struct Published {
    /// The term and the leader.
    pub(super) leader: (u64, u64),
    /// Whether the leader is reported as unresponsive.
    is_unresponsive: bool,
    /// Whether there is a replication status.
    has_progress: bool,
    /// Consecutive ticks without a quorum. The loss is published from `CONFIRM_TICKS` on.
    no_quorum_ticks: u32,
}

impl<T> RaftGroup<T> {
    /// Updates the published state. Called once per tick and after a membership change.
    pub(crate) fn publish_progress(&mut self, context: &GroupContext<'_>) {
        if self.is_leader() {
            // If a member is published as silent now, its node's return must wake the group.
            self.quiesced_with_member_down |= self.quiescence.is_quiescent()
                && self.other_members().any(|member| context.nodes.is_down(member.node));
            self.record_matches(context);
            let is_established = self.raw_node.raft.apply_to_current_term();
            // A new leader does not know its members' progress yet, so it waits until it has
            // applied an entry of its term. Stalled members may keep that entry from committing, so
            // the leader does not wait if a member is stalled.
            if is_established
                || self.published.has_progress
                || self.other_members().any(|member| self.is_stalled(member.peer, context))
            {
                self.record_activity(context.now);
                let replication = self.replication(context);
                self.set_replication(replication);
            }
            if is_established {
                self.view.set_lowest_match(LogIndex(self.matched_by_all()));
            }
            self.publish_quorum(context);
            return;
        }
        self.view.set_lowest_match(LogIndex(0));
        self.set_replication(None);
        let since = self.leader_contact.unwrap_or(self.opened_at);
        if !self.published.is_unresponsive && context.now.since(since) >= LEADER_TIMEOUT {
            self.published.is_unresponsive = true;
            self.view.set_unresponsive_since(Some(since));
        }
        self.publish_quorum(context);
    }

    /// Clears the unresponsive-leader state, after leader contact or on becoming the leader.
    pub(super) fn clear_unresponsive(&mut self) {
        if std::mem::take(&mut self.published.is_unresponsive) {
            self.view.set_unresponsive_since(None);
        }
    }

    fn set_replication(&mut self, replication: Option<ReplicationStatus>) {
        if replication.is_some() || self.published.has_progress {
            self.published.has_progress = replication.is_some();
            self.view.set_replication(replication);
        }
    }

    fn record_activity(&mut self, now: Instant) {
        let progress = self.raw_node.raft.prs();
        let leader = self.leader_state.get_or_insert_default();
        for member in self.members.iter().filter(|member| member.peer != self.peer) {
            let is_active = progress.get(member.peer.0).is_none_or(|it| it.recent_active);
            let follower = leader.follower_mut(member.peer);
            follower.inactive_since =
                (!is_active).then_some(follower.inactive_since.unwrap_or(now));
        }
    }

    /// Counts a tick for each member on a live node that lacks entries and has not advanced.
    fn record_matches(&mut self, context: &GroupContext<'_>) {
        let raft = &self.raw_node.raft;
        let last = raft.raft_log.last_index();
        let leader = self.leader_state.get_or_insert_default();
        for member in self.members.iter().filter(|member| member.peer != self.peer) {
            let matched = raft.prs().get(member.peer.0).map(|it| it.matched);
            let behind = matched.filter(|it| *it < last && !context.nodes.is_down(member.node));
            let follower = leader.follower_mut(member.peer);
            follower.backlog = behind.and_then(|matched| {
                Backlog::after_tick(
                    follower.backlog,
                    matched,
                    raft.raft_log.committed,
                    context.options.tick_ms,
                )
            });
            follower.lag = behind.map(|matched| {
                let before = follower.lag.filter(|lag| lag.matched == matched);
                before.map_or(Lag { matched, ticks: 0, busy_ticks: 0 }, |lag| Lag {
                    matched,
                    ticks: lag.ticks + 1,
                    busy_ticks: lag.busy_ticks + u64::from(context.is_disk_busy),
                })
            });
        }
    }

    /// Returns true if the member lacked the entries after `matched` at the previous tick.
    pub(super) fn was_behind_at(&self, peer: PeerId, matched: u64) -> bool {
        self.follower(peer).and_then(|it| it.lag).is_some_and(|lag| lag.matched == matched)
    }

    /// Returns true if the leader cannot count on the member to acknowledge new entries.
    pub(super) fn is_stuck(&self, peer: PeerId, context: &GroupContext<'_>) -> bool {
        let progress = self.raw_node.raft.prs().get(peer.0).filter(|_| self.is_leader());
        progress.is_some_and(|it| self.needs_snapshot(peer, it) || self.is_stalled(peer, context))
    }

    pub(super) fn is_stalled(&self, peer: PeerId, context: &GroupContext<'_>) -> bool {
        let lag = self.follower(peer).and_then(|it| it.lag);
        let (tick_ms, bytes) = (context.options.tick_ms, self.raw_node.raft.uncommitted_size());
        lag.is_some_and(|lag| {
            let write_ms = (bytes as u64 >> 10) + lag.busy_ticks * tick_ms;
            lag.ticks * tick_ms >= STALL_TIMEOUT_MS + write_ms.min(MAX_WRITE_TIME_MS)
        })
    }

    fn is_late(&self, peer: PeerId) -> bool {
        self.follower(peer)
            .and_then(|it| it.backlog)
            .is_some_and(|it| it.delay_ms() >= MAX_DELAY_MS)
    }

    /// Returns the minimum match index of all members; 0 if one has not responded in this term.
    fn matched_by_all(&self) -> u64 {
        let progress = self.raw_node.raft.prs();
        let matched = |member: &GroupMember| progress.get(member.peer.0).map_or(0, |p| p.matched);
        self.members.iter().map(matched).min().unwrap_or(0)
    }

    fn replication(&self, context: &GroupContext<'_>) -> Option<ReplicationStatus> {
        let last = self.raw_node.raft.raft_log.last_index();
        let lags = |member: &GroupMember, progress: &Progress| {
            self.needs_snapshot(member.peer, progress)
                || self.is_stalled(member.peer, context)
                || self.is_late(member.peer)
                || progress.matched + MAX_BEHIND < last
                || self.unapplied(member.peer) > MAX_BEHIND
        };
        let all = self.raw_node.raft.prs();
        let others =
            || self.other_members().filter_map(|member| Some((member, all.get(member.peer.0)?)));
        let all_healthy = others().all(|(member, progress)| {
            member.role == Role::Voter
                // Until a member accepts an append, its log may contradict this leader's.
                && progress.matched > 0
                && !lags(member, progress)
                && !self.is_poorly_connected(member, context)
                && self.silent_since(member, context).is_none()
        });
        if all_healthy {
            return None;
        }
        let peer = |(member, progress): (&GroupMember, &Progress)| PeerProgress {
            peer: member.peer,
            matched: LogIndex(progress.matched),
            applied: self.follower(member.peer).and_then(|it| it.applied).map(LogIndex),
            needs_snapshot: self.needs_snapshot(member.peer, progress),
            stalled: self.is_stalled(member.peer, context) || self.is_late(member.peer),
            poorly_connected: self.is_poorly_connected(member, context),
            unresponsive_since: self.silent_since(member, context),
        };
        let committed = LogIndex(self.raw_node.raft.raft_log.committed);
        Some(ReplicationStatus {
            last_index: LogIndex(last),
            committed,
            peers: others().map(peer).collect(),
        })
    }

    fn needs_snapshot(&self, peer: PeerId, progress: &Progress) -> bool {
        progress.state == ProgressState::Snapshot || self.rebuilds.is_needed_by(peer)
    }

    /// Records the applied index in a member's response of this term. 0 means not reported.
    pub(super) fn record_applied(&mut self, peer: u64, applied: u64) {
        if !self.is_leader() || self.raw_node.raft.prs().get(peer).is_none() {
            return;
        }
        // Keep the latest value, not the maximum: a crash can lower a member's applied index.
        self.leading().follower_mut(PeerId(peer)).applied = (applied != 0).then_some(applied);
    }

    /// Returns the number of committed entries that a member has not applied, by its last report.
    /// Returns 0 without a report.
    pub(super) fn unapplied(&self, peer: PeerId) -> u64 {
        let applied = self.follower(peer).and_then(|it| it.applied);
        applied.map_or(0, |applied| self.raw_node.raft.raft_log.committed.saturating_sub(applied))
    }

    fn silent_since(&self, member: &GroupMember, context: &GroupContext<'_>) -> Option<Instant> {
        if context.nodes.is_down(member.node) {
            return context.nodes.last_heartbeat(member.node);
        }
        // Members of a quiescent group send nothing, and no later tick would correct the result.
        if self.quiescence.is_quiescent() {
            return None;
        }
        // A full node has no replica to respond if it was not sent the split that creates it.
        if context.links.full_nodes().contains(&member.node) && context.reaches(member.node) {
            return None;
        }
        let since = self.follower(member.peer).and_then(|it| it.inactive_since);
        since.filter(|since| context.now.since(*since) >= MEMBER_TIMEOUT)
    }

    /// Returns the number of entries that a member lacks, or `None` if its progress is unknown or
    /// it needs a snapshot.
    pub(super) fn entries_behind(&self, peer: PeerId) -> Option<u64> {
        let raft = &self.raw_node.raft;
        let progress = raft.prs().get(peer.0)?;
        let replicates_from_log = !self.needs_snapshot(peer, progress)
            && progress.matched > 0
            && progress.matched >= self.raw_node.store().truncated_index();
        replicates_from_log.then(|| raft.raft_log.last_index().saturating_sub(progress.matched))
    }

    /// Publishes whether the quorum is lost. Called once per tick.
    fn publish_quorum(&mut self, context: &GroupContext<'_>) {
        let lost = self.detect_lost_quorum(context);
        if lost.is_none() {
            if std::mem::take(&mut self.published.no_quorum_ticks) >= CONFIRM_TICKS {
                self.view.set_lost_quorum(None);
            }
            return;
        }
        self.published.no_quorum_ticks = self.published.no_quorum_ticks.saturating_add(1);
        if self.published.no_quorum_ticks >= CONFIRM_TICKS {
            self.view.set_lost_quorum(lost);
        }
    }

    /// Returns the details if the quorum is lost: there was no contact with a leader or with a
    /// majority for longer than any election takes.
    pub(super) fn detect_lost_quorum(&self, context: &GroupContext<'_>) -> Option<LostQuorum> {
        if context.nodes.are_all_alive() {
            return None;
        }
        let since = self.leader_contact.unwrap_or(self.opened_at);
        if !self.is_leader() && context.now.since(since) < LEADER_TIMEOUT {
            return None;
        }
        self.lacks_majority(GroupMember::is_incoming, context)
            .or_else(|| self.lacks_majority(GroupMember::is_outgoing, context))
    }

    fn lacks_majority(
        &self,
        is_in_voter_set: fn(&GroupMember) -> bool,
        context: &GroupContext<'_>,
    ) -> Option<LostQuorum> {
        let is_unresponsive = |node: NodeId| {
            context.nodes.is_down(node)
                && context
                    .nodes
                    .last_heartbeat(node)
                    .is_none_or(|last| context.now.since(last) >= LEADER_TIMEOUT)
        };
        let voters = self.members.iter().filter(|member| is_in_voter_set(member));
        let others = voters.clone().filter(|member| member.peer != self.peer);
        let silent: Vec<NodeId> =
            others.map(|member| member.node).filter(|node| is_unresponsive(*node)).collect();
        let voters = voters.count();
        (voters > 0 && silent.len() * 2 >= voters)
            .then_some(LostQuorum { voters, unreachable: silent })
    }
}
