//! Lets a replica on a full disk fall behind while its group has a majority without it
//! (`docs/design/engine.md#full-disks`).
//!
//! Such a member is *dispensable*. It does not lead. Once the group takes new data, the leader
//! *pauses* replication to it, but keeps sending heartbeats, so the member neither campaigns nor
//! counts as failed. Replication resumes when the member has space or is needed for a majority.
//!
//! A paused member misses deletes too. The leader therefore offers it a snapshot from time to time,
//! which it accepts if that frees space. A disputed replica gets no offer
//! (`docs/design/damage.md#disputed-keys`). An idle group becomes quiescent although a member is
//! *left behind* in this way, and stays so during an offer that is refused.
//!
//! Safety never depends on this module: it only withholds and drops messages.

use std::time::Duration;

use quorate_proto::{NodeId, PeerId, Role};
use raft::ProgressState;
use raft::eraftpb::Message;

use super::{GroupContext, RaftGroup};
use crate::host::conditions::{DiskLevel, MIN_GAIN_BYTES};
use crate::members::{GroupMember, has_majority};
use crate::time::Instant;

/// The time until the first offer of a snapshot. It doubles with each offer.
const FIRST_OFFER_INTERVAL: Duration = Duration::from_secs(4);
const MAX_OFFER_INTERVAL: Duration = Duration::from_secs(64);
/// The longest interval while the group applies nothing, so that an offer repeats a refused one.
const MAX_IDLE_OFFER_INTERVAL: Duration = Duration::from_secs(512);
/// An append of at most this size is accepted on any disk. It lets a member that has missed only a
/// few deletes or elections rejoin a majority that needs it.
const SMALL_APPEND_BYTES: usize = 4 << 10;

/// A member that the leader sends no entries.
#[derive(Debug)]
pub(super) struct PausedMember {
    peer: PeerId,
    /// The time of the last offer, or else of the pause.
    offered_at: Instant,
    /// The applied index at the last offer.
    offered_index: u64,
    offer_interval: Duration,
}

impl PausedMember {
    fn interval_at(&self, applied: u64) -> Duration {
        let is_idle = applied == self.offered_index;
        self.offer_interval.min(if is_idle { MAX_IDLE_OFFER_INTERVAL } else { MAX_OFFER_INTERVAL })
    }
}

impl<T> RaftGroup<T> {
    /// Returns true if the node's disk is full, and the group can commit without any full disk.
    pub(super) fn is_dispensable(&self, node: NodeId, context: &GroupContext<'_>) -> bool {
        let full = context.links.full_nodes();
        full.contains(&node)
            && has_majority(&self.members, |voter| {
                !full.contains(&voter.node) && self.can_acknowledge(voter, context)
            })
    }

    /// Returns true if the peer is a voter without which the leader cannot commit.
    pub(super) fn is_needed(&self, peer: PeerId, context: &GroupContext<'_>) -> bool {
        self.members.iter().any(|member| member.peer == peer && member.role != Role::Learner)
            && !has_majority(&self.members, |voter| {
                voter.peer != peer && self.can_acknowledge(voter, context)
            })
    }

    fn can_acknowledge(&self, voter: &GroupMember, context: &GroupContext<'_>) -> bool {
        context.reaches(voter.node)
            && (voter.peer == self.peer || !self.is_stuck(voter.peer, context))
    }

    /// Returns true if a member on a full disk has stopped taking entries, and is not needed.
    pub(super) fn is_left_behind(&self, member: &GroupMember, context: &GroupContext<'_>) -> bool {
        context.links.full_nodes().contains(&member.node)
            && self.is_stalled(member.peer, context)
            && !self.is_needed(member.peer, context)
    }

    pub(super) fn is_paused(&self, peer: PeerId) -> bool {
        self.paused.iter().any(|paused| paused.peer == peer)
    }

    pub(crate) fn has_paused_member(&self) -> bool {
        !self.paused.is_empty()
    }

    /// Returns true if a paused member now has space or is needed.
    pub(super) fn has_member_to_resume(&self, context: &GroupContext<'_>) -> bool {
        self.other_members().any(|it| self.is_paused(it.peer) && !self.should_pause(it, context))
    }

    /// Returns true if the next [`RaftGroup::collect`] would offer a snapshot.
    pub(crate) fn has_offer_due(&self, now: Instant) -> bool {
        self.paused.iter().any(|paused| self.is_offer_due(paused, now))
    }

    /// Returns true if the local peer is dispensable.
    pub(super) fn should_stand_aside(&self, context: &GroupContext<'_>) -> bool {
        let is_own = |member: &&GroupMember| member.peer == self.peer;
        context.links.own_disk() >= DiskLevel::Full
            && self
                .members
                .iter()
                .find(is_own)
                .is_some_and(|me| self.is_dispensable(me.node, context))
    }

    /// Pauses and resumes replication to members on full disks. Call it before entries are sent.
    pub(super) fn pause_full_members(&mut self, context: &GroupContext<'_>) {
        let full = context.links.full_nodes();
        if self.view.is_growing() && self.members.iter().all(|member| !full.contains(&member.node))
        {
            self.view.set_growing(false);
        }
        if full.is_empty() && self.paused.is_empty() {
            return;
        }
        let wanted = self.other_members().filter(|member| self.should_pause(member, context));
        let wanted: Vec<PeerId> = wanted.map(|member| member.peer).collect();
        let mut before = std::mem::take(&mut self.paused);
        for peer in wanted {
            let known = before.iter().position(|paused| paused.peer == peer);
            let mut paused = known
                .map_or_else(|| self.begin_pause(peer, context.now), |at| before.swap_remove(at));
            self.keep_paused(&mut paused, context.now);
            self.paused.push(paused);
        }
        for resumed in before {
            self.wake_leader();
            self.resume_member(resumed.peer, context);
        }
    }

    fn should_pause(&self, member: &GroupMember, context: &GroupContext<'_>) -> bool {
        let raft = &self.raw_node.raft;
        // The member was paused by an earlier leader, or was down.
        let is_behind = raft.prs().get(member.peer.0).is_some_and(|progress| {
            progress.state == ProgressState::Probe && progress.next_idx < raft.raft_log.committed
        });
        let would_grow = self.is_paused(member.peer) || is_behind || self.view.is_growing();
        self.is_leader()
            && ((would_grow && self.is_dispensable(member.node, context))
                || self.is_left_behind(member, context))
    }

    fn begin_pause(&self, peer: PeerId, now: Instant) -> PausedMember {
        // A snapshot is unlikely to free space if the member has only little data.
        let is_small = self.entries_behind(peer).is_some()
            && self.view.data_bytes().is_some_and(|bytes| bytes < MIN_GAIN_BYTES);
        let offer_interval = if is_small { MAX_OFFER_INTERVAL } else { FIRST_OFFER_INTERVAL };
        PausedMember { peer, offered_at: now, offered_index: 0, offer_interval }
    }

    fn is_offer_due(&self, paused: &PausedMember, now: Instant) -> bool {
        let applied = self.raw_node.store().applied_index();
        now.since(paused.offered_at) >= paused.interval_at(applied)
            && !self.view.is_quarantined()
            && (!self.view.is_disputed() || self.rebuilds.is_needed_by(paused.peer))
            // raft-rs sends no snapshot to a member that is not active.
            && self.raw_node.raft.prs().get(paused.peer.0).is_some_and(|it| {
                it.matched < applied && it.recent_active && it.state != ProgressState::Snapshot
            })
    }

    /// raft-rs sends nothing to a member that is in the state `Replicate` and has a window of 0. A
    /// rejection, a lost connection or a snapshot ends that state, so it is set again each time.
    fn keep_paused(&mut self, paused: &mut PausedMember, now: Instant) {
        let applied = self.raw_node.store().applied_index();
        let is_offer_due = self.is_offer_due(paused, now);
        let (raft, peer) = (&mut self.raw_node.raft, paused.peer.0);
        let Some(progress) = raft.mut_prs().get_mut(peer) else { return };
        if is_offer_due {
            paused.offer_interval = paused.interval_at(applied) * 2;
            (paused.offered_at, paused.offered_index) = (now, applied);
            progress.become_probe();
            progress.pending_request_snapshot = applied;
            raft.send_append(peer);
        }
        let Some(progress) = raft.mut_prs().get_mut(peer) else { return };
        if progress.state != ProgressState::Snapshot {
            progress.pending_request_snapshot = raft::INVALID_INDEX;
            progress.become_replicate();
            progress.ins.set_cap(0);
        }
    }

    fn resume_member(&mut self, peer: PeerId, context: &GroupContext<'_>) {
        let is_leader = self.is_leader();
        let raft = &mut self.raw_node.raft;
        let last = raft.raft_log.last_index();
        let Some(progress) = raft.mut_prs().get_mut(peer.0) else { return };
        progress.ins.set_cap(context.options.max_inflight);
        if is_leader && progress.state != ProgressState::Snapshot {
            // The member may not have responded in this term, so search for the end of its log.
            progress.become_probe();
            progress.next_idx = last + 1;
            raft.send_append(peer.0);
        }
    }

    /// Returns true for an append that would use the last of the reserve only to catch up. New
    /// entries are still accepted, because they may be the deletes that free space.
    pub(super) fn lacks_space_for(&self, append: &Message, context: &GroupContext<'_>) -> bool {
        context.links.own_disk() == DiskLevel::Critical
            && append.entries.first().is_some_and(|first| first.index <= append.commit)
            && append.entries.iter().map(|entry| entry.data.len()).sum::<usize>()
                > SMALL_APPEND_BYTES
    }
}
