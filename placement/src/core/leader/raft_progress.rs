//! The Raft replication progress of the placement group, as its leader sees it.

use quorate_consensus::members::MAX_BEHIND;
use quorate_consensus::time::Instant;
use quorate_consensus::view::{GroupView, PeerProgress};
use quorate_proto::{LogIndex, NodeId, PeerId};

use crate::core::health::responsiveness::UNREACHABLE_AFTER;

/// The leader's log position and the replication progress of the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftProgress {
    /// This leader.
    pub me: NodeId,
    /// The last index in the leader's log.
    pub last_index: LogIndex,
    /// The leader's commit index.
    pub committed: LogIndex,
    /// The progress of the other members. A member that is not listed is up to date.
    pub others: Vec<MemberProgress>,
}

/// The replication progress of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member's id.
    pub member: NodeId,
    /// The last index known to be durable on the member.
    pub matched: LogIndex,
    /// The member's last reported applied index; `None` if it runs a version that reports none.
    pub applied: Option<LogIndex>,
    /// The bytes sent and the total bytes of a snapshot in flight to the member.
    pub snapshot_progress: Option<(u64, u64)>,
    /// Whether the member lacks entries and has stopped accepting them.
    pub stalled: bool,
    /// Whether broken links make it a worse leader than the current one.
    pub poorly_connected: bool,
    /// Time since the member last responded.
    pub silent_ms: u64,
}

impl RaftProgress {
    /// Builds the progress from the leader's Raft group view. `sent` returns the bytes sent and the
    /// total bytes of a snapshot in flight to a peer, if known.
    pub fn of(
        me: NodeId,
        view: &GroupView,
        sent: impl Fn(PeerId) -> Option<(u64, u64)>,
        now: Instant,
    ) -> Self {
        let replication = view.replication();
        let committed = view.committed();
        let (last, committed) =
            replication.as_ref().map_or((committed, committed), |replication| {
                (replication.last_index, replication.committed)
            });
        let member_progress = |peer: &PeerProgress| {
            let silence = |since| u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX);
            MemberProgress {
                member: NodeId(peer.peer.0),
                matched: peer.matched,
                applied: peer.applied,
                snapshot_progress: peer.needs_snapshot.then(|| sent(peer.peer).unwrap_or_default()),
                stalled: peer.stalled,
                poorly_connected: peer.poorly_connected,
                silent_ms: peer.unresponsive_since.map_or(0, silence),
            }
        };
        let others = replication
            .iter()
            .flat_map(|replication| &replication.peers)
            .map(member_progress)
            .collect();
        Self { me, last_index: last, committed, others }
    }

    /// Returns the members that have stopped responding to the leader.
    pub fn silent_members(&self) -> impl Iterator<Item = NodeId> + '_ {
        let is_silent =
            |other: &&MemberProgress| u128::from(other.silent_ms) >= UNREACHABLE_AFTER.as_millis();
        self.others.iter().filter(is_silent).map(|other| other.member)
    }

    /// Returns the members that need a snapshot or are far behind in the log.
    pub fn lagging_members(&self) -> impl Iterator<Item = NodeId> + '_ {
        let is_lagging = |other: &&MemberProgress| {
            other.snapshot_progress.is_some()
                || other.stalled
                || other.matched.0 + MAX_BEHIND < self.last_index.0
        };
        self.others.iter().filter(is_lagging).map(|other| other.member)
    }
}
