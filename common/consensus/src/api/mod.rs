//! The events that a worker's groups consume, and the effects that they produce.

mod unknown_peer;

use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::WriteBatch;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Term};
use thiserror::Error;

use crate::members::{GroupMember, MembersRefusal, Reconfigured};
use crate::view::{GroupView, LostQuorum};
pub use unknown_peer::{MergeNotice, UnknownPeer};

/// A group to host: loaded at startup, bootstrapped, or created by a split.
#[derive(Clone, Debug)]
pub struct NewGroup {
    /// The group's id.
    pub group: RegionId,
    /// The local peer.
    pub peer: PeerId,
    /// All members, the local one included.
    pub members: Vec<GroupMember>,
    /// The state machine's applied index and term (both `INITIAL_INDEX` for a new group).
    pub applied: (LogIndex, Term),
    /// The view through which the local peer's state is published.
    pub view: Arc<GroupView>,
    /// Whether to campaign immediately instead of after an election timeout. Set after a split on
    /// the node of the parent's leader.
    pub campaign: bool,
}

/// An input to a worker's groups. `T` is a token that identifies a request. It is returned exactly
/// once, with a [`Reply`] or with the committed entry.
#[derive(Debug)]
pub enum RaftEvent<T> {
    /// One tick of the clock has passed (100 ms by default). Missed ticks are skipped, not
    /// replayed.
    Tick,
    /// A message from a peer.
    Message {
        /// The sender's node.
        from: NodeId,
        /// The message.
        envelope: Box<Envelope>,
    },
    /// A node-level heartbeat, which replaces the Raft heartbeats of the quiescent groups that the
    /// sender leads.
    LivenessHeartbeat {
        /// The sender's node.
        from: NodeId,
        /// Identifies the sender's run. Changes at every restart.
        incarnation: u64,
    },
    /// Replicate a command.
    Propose {
        /// The group to propose to.
        group: RegionId,
        /// The length-prefixed command (prost's `encode_length_delimited`).
        command: Bytes,
        /// Identifies the request.
        token: T,
        /// True for a command that changes the region, such as a split. No lease read is served
        /// until it is applied.
        suspends_lease: bool,
    },
    /// Change the membership by one step: add or remove a learner, or enter or leave a joint
    /// configuration (see [`crate::members::check_members`]). Completes like a proposal. A
    /// violated rule yields [`RaftRefusal::Members`].
    ChangeMembers {
        /// The group whose membership changes.
        group: RegionId,
        /// All members afterwards, with their roles.
        members: Vec<GroupMember>,
        /// One length-prefixed command with which the state machine updates its own metadata of the
        /// group. The state machine may reject it.
        command: Bytes,
        /// Identifies the request.
        token: T,
    },
    /// Obtain a read index for a linearizable read.
    Read {
        /// The group. A follower forwards the ReadIndex request to its leader.
        group: RegionId,
        /// Identifies the request. Returned with [`Reply::ReadAt`] once the index is applied here.
        token: T,
    },
    /// Renew a lease that is in use and about to expire. There is no reply.
    RenewLease {
        /// The group whose lease is renewed.
        group: RegionId,
    },
    /// End a group's quiescence, because its local replica was quarantined: its data must not be
    /// served until a snapshot replaces it.
    Wake {
        /// The group to wake.
        group: RegionId,
    },
    /// A block of the group's log is damaged on disk: truncate all applied entries, and write the
    /// hard state again from memory.
    LogDamaged {
        /// The group whose log is damaged.
        group: RegionId,
    },
    /// Transfer leadership.
    TransferLeader {
        /// The group whose leadership is transferred.
        group: RegionId,
        /// The node of the new leader.
        to: NodeId,
    },
    /// Step down if the local leader's term is below `term`.
    RaiseTerm {
        /// The group.
        group: RegionId,
        /// The term that the next leader's must exceed.
        term: Term,
    },
    /// Host a group.
    Create(Box<NewGroup>),
    /// Stop hosting a peer, which is then listed in [`Effects::destroyed`]. A newer peer of the
    /// group that has replaced it is not affected.
    Destroy {
        /// The group.
        group: RegionId,
        /// The peer to remove.
        peer: PeerId,
    },
    /// The state machine has applied a membership change. Sent in log order, before the
    /// [`RaftEvent::Applied`] that covers the entry. Not sent for a rejected change.
    Reconfigured(Reconfigured),
    /// The state machine has applied entries up to `index`, and written the data and applied index.
    Applied {
        /// The group.
        group: RegionId,
        /// Last applied entry.
        index: LogIndex,
        /// Its term.
        term: Term,
    },
    /// The snapshot requested by [`SnapshotRequest`] was taken at this index. The log after it is
    /// retained, within the log's size limits, until the receiver has caught up.
    SnapshotTaken {
        /// The group.
        group: RegionId,
        /// The receiver.
        to: PeerId,
        /// The snapshot's last applied index.
        index: LogIndex,
    },
    /// The transfer of a snapshot requested by [`SnapshotRequest`] has ended.
    SnapshotSent {
        /// The group.
        group: RegionId,
        /// The receiver.
        to: PeerId,
        /// False if the transfer failed and should be retried later.
        delivered: bool,
    },
    /// A [`SnapshotInstall`] is done: data and applied state are durable.
    Installed {
        /// The group.
        group: RegionId,
        /// The snapshot's last index.
        index: LogIndex,
        /// The members recorded in the snapshot.
        members: Vec<GroupMember>,
    },
    /// Messages to `node` were lost, because an outbox was full or a connection broke.
    Unreachable {
        /// The destination node.
        node: NodeId,
    },
}

/// A message for another process.
#[derive(Debug, Clone, PartialEq)]
pub struct OutgoingMessage {
    /// The destination node.
    pub to: NodeId,
    /// The connection to send it on.
    pub plane: Plane,
    /// The message.
    pub envelope: Envelope,
}

/// The separate connections between two processes; a snapshot must never delay a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Plane {
    /// Heartbeats, votes, ReadIndex and liveness.
    Control,
    /// Log entries and their acknowledgements.
    Data,
    /// Snapshots.
    Bulk,
}

/// Committed entries for the state machine, in order.
#[derive(Debug)]
pub struct ApplyTask<T> {
    /// The group.
    pub group: RegionId,
    /// The entries. Never empty, and contiguous with those of the previous task.
    pub entries: Vec<CommittedEntry<T>>,
}

/// One committed entry.
#[derive(Debug)]
pub struct CommittedEntry<T> {
    /// Its log index.
    pub index: LogIndex,
    /// The term it was proposed in.
    pub term: Term,
    /// Length-prefixed commands. Empty for a new leader's no-op entry. For a membership change, the
    /// one command that was proposed with it.
    pub data: Bytes,
    /// True for a Raft configuration change entry. Only these may change the membership.
    pub changes_members: bool,
    /// One token per command, in order, if this replica proposed the entry. Otherwise empty.
    pub tokens: Vec<T>,
}

/// The response to a request that does not complete with an applied entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The read may be served from the state machine, which has applied up to this index.
    ReadAt(LogIndex),
    /// The request failed, or its outcome is unknown.
    Refused(RaftRefusal),
}

/// Why a request failed. Except for [`RaftRefusal::Undetermined`], it definitely had no effect.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RaftRefusal {
    /// This peer does not lead the group.
    #[error("not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<PeerId>,
    },
    /// The group is not hosted here.
    #[error("the group is not hosted here")]
    NoGroup,
    /// A limit was reached; retry later.
    #[error("{reason}")]
    Busy {
        /// Describes the limit.
        reason: &'static str,
    },
    /// A majority of the voters is unreachable, so nothing can be committed.
    #[error("{} of {} voters are unreachable: the quorum is lost", .0.unreachable.len(), .0.voters)]
    NoQuorum(LostQuorum),
    /// The command is larger than a log entry may be.
    #[error("a command of {bytes} bytes does not fit into a log entry")]
    TooLarge {
        /// Its size.
        bytes: usize,
    },
    /// The read could not be confirmed in time; nothing was changed.
    #[error("the leader could not confirm the read in time")]
    ReadTimedOut,
    /// A membership change violates a rule.
    #[error(transparent)]
    Members(#[from] MembersRefusal),
    /// The command may be applied later, or never.
    #[error("outcome unknown: the command may still be applied")]
    Undetermined,
}

/// A snapshot to produce and send. It must be taken at or after `min_index`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotRequest {
    /// The group.
    pub group: RegionId,
    /// The sending peer.
    pub from: PeerId,
    /// The receiving peer.
    pub to: PeerId,
    /// The process of the receiver.
    pub node: NodeId,
    /// The sender's term, for the message that carries the snapshot.
    pub term: Term,
    /// Minimum index of the snapshot.
    pub min_index: LogIndex,
    /// Whether the group has no majority without the receiver, which may then use its disk's reserve.
    pub is_needed: bool,
}

/// A received snapshot to install. `batch` holds the matching log and hard state. The state machine
/// adds a marker that lets it finish the installation after a crash, writes the batch synced,
/// ingests the file, and then sends [`RaftEvent::Installed`]. The group is paused until then.
#[derive(Debug)]
pub struct SnapshotInstall {
    /// The group.
    pub group: RegionId,
    /// Name of the staged file: the received data, not yet ingested.
    pub id: String,
    /// The snapshot's last index.
    pub index: LogIndex,
    /// The term of that entry.
    pub term: Term,
    /// The state machine's metadata (see `SnapshotMeta.state`).
    pub state: Bytes,
    /// The Raft records to include in the installation's first synced write.
    pub batch: WriteBatch,
}

/// A change of a group's leader or term, as seen by the local peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderChange {
    /// The group.
    pub group: RegionId,
    /// The term.
    pub term: Term,
    /// The current leader, if known.
    pub leader: Option<PeerId>,
    /// True if the local peer is the leader.
    pub is_local: bool,
}

/// The effects of a worker's groups. [`crate::worker`] defines the order of their execution.
#[derive(Debug)]
pub struct Effects<T> {
    /// Messages that may be sent immediately, in parallel with the write.
    pub messages: Vec<OutgoingMessage>,
    /// Completed requests.
    pub replies: Vec<(T, Reply)>,
    /// Committed entries: already durable on a majority and in the local log. Call
    /// [`crate::multi_raft::MultiRaft::apply_finished`] for each task afterwards.
    pub apply: Vec<ApplyTask<T>>,
    /// Snapshots to produce.
    pub snapshots: Vec<SnapshotRequest>,
    /// Snapshots to install.
    pub installs: Vec<SnapshotInstall>,
    /// Peers removed by [`RaftEvent::Destroy`] or by a membership change. Nothing more is written
    /// for them. The state machine deletes their data, with [`crate::multi_raft::forget_group`] in
    /// the same batch, unless it now has another peer of the group.
    pub destroyed: Vec<(RegionId, PeerId)>,
    /// Staged files of unwanted snapshots, to be removed.
    pub discarded_files: Vec<String>,
    /// Changes of leadership to report.
    pub leader_changes: Vec<LeaderChange>,
    /// Peers that received messages but are not hosted here.
    pub unknown_peers: Vec<UnknownPeer>,
    /// Groups that other nodes report as merged.
    pub merge_notices: Vec<MergeNotice>,
    /// The number of entries removed by each log truncation.
    pub truncated_counts: Vec<u64>,
    /// The batch to write. Call [`crate::multi_raft::MultiRaft::on_persisted`] afterwards.
    pub persist: Option<PersistTask>,
}

impl<T> Default for Effects<T> {
    fn default() -> Self {
        Self {
            messages: Vec::new(),
            replies: Vec::new(),
            apply: Vec::new(),
            snapshots: Vec::new(),
            installs: Vec::new(),
            destroyed: Vec::new(),
            discarded_files: Vec::new(),
            leader_changes: Vec::new(),
            unknown_peers: Vec::new(),
            merge_notices: Vec::new(),
            truncated_counts: Vec::new(),
            persist: None,
        }
    }
}

impl<T> Effects<T> {
    /// Returns true if there are no effects.
    pub fn is_idle(&self) -> bool {
        self.messages.is_empty()
            && self.replies.is_empty()
            && self.apply.is_empty()
            && self.snapshots.is_empty()
            && self.installs.is_empty()
            && self.destroyed.is_empty()
            && self.discarded_files.is_empty()
            && self.leader_changes.is_empty()
            && self.unknown_peers.is_empty()
            && self.merge_notices.is_empty()
            && self.truncated_counts.is_empty()
            && self.persist.is_none()
    }
}

/// The combined log writes of all groups that were active in one iteration of a worker's loop.
#[derive(Debug)]
pub struct PersistTask {
    /// Identifies the write when its completion is reported.
    pub number: u64,
    /// The batch to write.
    pub batch: WriteBatch,
    /// Whether the write must be fsynced. False if Raft can safely lose it.
    pub sync: bool,
}
