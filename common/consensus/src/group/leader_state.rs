//! The state that a peer has only while it leads: its lease, and what it knows of each follower.
//!
//! raft-rs changes a peer's role inside a step or a tick, without a callback. The state is
//! therefore created when a leader first records something, and dropped when the peer publishes
//! that it has stepped down. Until then, every use of the lease checks the role.

use quorate_proto::PeerId;

use super::RaftGroup;
use super::lease::LeaderLease;
use super::support::ReceivedPledge;
use crate::time::Instant;

#[derive(Debug, Default)]
pub(super) struct LeaderState {
    pub(super) lease: LeaderLease,
    /// At most one record per peer. A map's node would be several times larger for so few, and a
    /// process may lead many thousands of groups.
    followers: Vec<(PeerId, Follower)>,
    /// Whether the followers' current pledges have been published to readers, in the `GroupView`.
    pub(super) are_pledges_published: bool,
    /// A term, and the earliest time in it for a transfer to a better-connected voter.
    pub(super) next_handover: (u64, Instant),
    /// Ticks by which the running transfer may outlast an election timeout, because disks are slow.
    pub(super) extra_transfer_ticks: usize,
    /// Ticks for which the running transfer has waited only for its target to catch up.
    pub(super) catch_up_ticks: usize,
}

/// What a leader knows of another member, beyond raft-rs's `Progress`.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The pledge that the member has made in this term and configuration.
    pub(super) pledge: Option<ReceivedPledge>,
    /// The applied index that the member last reported. `None` if it has not reported since the
    /// group woke up.
    pub(super) applied: Option<u64>,
    /// Set if the member lacked entries at the last tick, and its node was alive.
    pub(super) lag: Option<Lag>,
    /// Set if it even lacked committed entries.
    pub(super) backlog: Option<Backlog>,
    /// Whether the member lacked committed entries when the last transfer to it timed out.
    pub(super) has_missed_transfer: bool,
    /// Since when raft-rs has counted the member as inactive.
    pub(super) inactive_since: Option<Instant>,
}

/// The position of a member that lacks entries.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lag {
    pub(super) matched: u64,
    /// The number of ticks for which `matched` has not changed.
    pub(super) ticks: u64,
    /// Those of them in which the leader's own disk had a backlog.
    pub(super) busy_ticks: u64,
}

/// Measures how long a member needs for the entries that the others have committed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Backlog {
    /// The commit index `age_ms` ago, which the member has not reached yet.
    target: u64,
    age_ms: u64,
    /// How long it needed for the previous target.
    previous_ms: u64,
}

impl Backlog {
    /// Returns the backlog a tick after `before`, unless the member has all committed entries.
    pub(super) fn after_tick(
        before: Option<Self>,
        matched: u64,
        committed: u64,
        tick_ms: u64,
    ) -> Option<Self> {
        (matched < committed).then(|| match before {
            Some(it) if matched < it.target => Self { age_ms: it.age_ms + tick_ms, ..it },
            _ => {
                Self { target: committed, age_ms: 0, previous_ms: before.map_or(0, |it| it.age_ms) }
            }
        })
    }

    /// Returns by how long the member follows the others.
    pub(super) fn delay_ms(self) -> u64 {
        self.age_ms.max(self.previous_ms)
    }
}

impl LeaderState {
    /// Returns the peer's record, which is created if there is none.
    pub(super) fn follower_mut(&mut self, peer: PeerId) -> &mut Follower {
        let known = self.followers.iter().position(|(known, _)| *known == peer);
        let at = known.unwrap_or_else(|| {
            self.followers.reserve_exact(1);
            self.followers.push((peer, Follower::default()));
            self.followers.len() - 1
        });
        &mut self.followers[at].1
    }

    /// Discards the lease and the pledges that extend it, after a change of term.
    pub(super) fn end_lease(&mut self) {
        self.lease = LeaderLease::default();
        self.forget_pledges();
    }

    /// Forgets the progress that followers have reported before this election was published.
    pub(super) fn on_elected(&mut self) {
        for (_, follower) in &mut self.followers {
            (follower.applied, follower.lag) = (None, None);
        }
    }

    /// Drops the records of removed peers, and all pledges, which hold for one configuration.
    pub(super) fn on_reconfigured(&mut self, is_member: impl Fn(PeerId) -> bool) {
        self.followers.retain(|(peer, _)| is_member(*peer));
        self.forget_pledges();
    }

    /// Forgets the applied indexes: every member that agreed to quiesce has applied the whole log.
    pub(super) fn on_quiesced(&mut self) {
        self.followers.iter_mut().for_each(|(_, follower)| follower.applied = None);
    }

    /// Forgets which members were inactive, because those of a quiescent group send nothing.
    pub(super) fn on_woken(&mut self) {
        self.followers.iter_mut().for_each(|(_, follower)| follower.inactive_since = None);
    }

    fn forget_pledges(&mut self) {
        self.followers.iter_mut().for_each(|(_, follower)| follower.pledge = None);
        self.are_pledges_published = false;
    }
}

impl<T> RaftGroup<T> {
    /// Returns the leader's state, which is created if there is none. Call it only as the leader.
    pub(super) fn leading(&mut self) -> &mut LeaderState {
        self.leader_state.get_or_insert_default()
    }

    /// Returns the leader's record of a peer, if it has one.
    pub(super) fn follower(&self, peer: PeerId) -> Option<&Follower> {
        let mut followers = self.leader_state.as_ref()?.followers.iter();
        followers.find_map(|(known, follower)| (*known == peer).then_some(follower))
    }

    /// Returns the lease that this peer has recorded as the leader, if any.
    pub(super) fn lease(&self) -> Option<&LeaderLease> {
        self.leader_state.as_ref().map(|leader| &leader.lease)
    }
}
