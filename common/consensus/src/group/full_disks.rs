//! Lets a replica on a full disk fall behind while its group has a majority without it
//! (`docs/adr/0052`).
//!
//! Such a member is *dispensable*. It does not lead. Once the group takes new data, the leader
//! *pauses* replication to it, but keeps sending heartbeats, so the member neither campaigns nor
//! counts as failed. Replication resumes when the member has space or is needed for a majority.
//!
//! A paused member misses deletes too. The leader therefore offers it a snapshot from time to time,
//! which it accepts if that frees space.
//!
//! Safety never depends on this module: it only withholds and drops messages.

use std::time::Duration;

use quorate_proto::{NodeId, PeerId};
use raft::ProgressState;
use raft::eraftpb::Message;

use super::{GroupContext, RaftGroup};
use crate::host::conditions::DiskLevel;
use crate::members::{GroupMember, has_majority};
use crate::time::Instant;

/// The time until the first offer of a snapshot. It doubles with each offer.
const FIRST_OFFER_INTERVAL: Duration = Duration::from_secs(4);
const MAX_OFFER_INTERVAL: Duration = Duration::from_secs(64);
/// An append of at most this size is accepted on any disk. It lets a member that has missed only a
/// few deletes or elections rejoin a majority that needs it.
const SMALL_APPEND_BYTES: usize = 4 << 10;

/// A member that the leader sends no entries.
#[derive(Debug)]
pub(super) struct PausedMember {
    peer: PeerId,
    next_offer: Instant,
    offer_interval: Duration,
}

impl<T> RaftGroup<T> {
    /// Returns true if the node's disk is full, and the group can commit without any full disk.
    pub(super) fn is_dispensable(&self, node: NodeId, context: &GroupContext<'_>) -> bool {
        let full = context.links.full_nodes();
        full.contains(&node)
            && has_majority(&self.members, |voter| {
                !full.contains(&voter.node)
                    && !context.nodes.is_down(voter.node)
                    && !context.links.is_broken(voter.node)
                    && (voter.peer == self.peer || !self.is_stuck(voter.peer, context))
            })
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
            let mut paused = known.map_or_else(
                || PausedMember {
                    peer,
                    next_offer: context.now + FIRST_OFFER_INTERVAL,
                    offer_interval: FIRST_OFFER_INTERVAL,
                },
                |at| before.swap_remove(at),
            );
            self.keep_paused(&mut paused, context.now);
            self.paused.push(paused);
        }
        for resumed in before {
            self.resume_member(resumed.peer, context);
        }
    }

    fn should_pause(&self, member: &GroupMember, context: &GroupContext<'_>) -> bool {
        let raft = &self.raw_node.raft;
        // The member was paused by an earlier leader, or was down.
        let is_behind = raft.prs().get(member.peer.0).is_some_and(|progress| {
            progress.state == ProgressState::Probe && progress.next_idx < raft.raft_log.committed
        });
        let is_paused = self.paused.iter().any(|paused| paused.peer == member.peer);
        self.is_leader()
            && (is_paused || is_behind || self.view.is_growing())
            && self.is_dispensable(member.node, context)
    }

    /// raft-rs sends nothing to a member that is in the state `Replicate` and has a window of 0. A
    /// rejection, a lost connection or a snapshot ends that state, so it is set again each time.
    fn keep_paused(&mut self, paused: &mut PausedMember, now: Instant) {
        let applied = self.raw_node.store().applied_index();
        let (raft, peer) = (&mut self.raw_node.raft, paused.peer.0);
        let is_intact = !self.view.is_quarantined();
        let Some(progress) = raft.mut_prs().get_mut(peer) else { return };
        if progress.state == ProgressState::Snapshot {
            return;
        }
        if now >= paused.next_offer && progress.matched < applied && is_intact {
            paused.offer_interval = (paused.offer_interval * 2).min(MAX_OFFER_INTERVAL);
            paused.next_offer = now + paused.offer_interval;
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
