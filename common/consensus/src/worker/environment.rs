//! A worker's interfaces to the clock, the network, the disk and the replicated state machine.

use std::ops::DerefMut;

use quorate_engine::{EngineError, WriteBatch};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, PeerId, RegionId, Term};

use crate::api::{
    ApplyTask, LeaderChange, MergeNotice, NewGroup, OutgoingMessage, RaftEvent, Reply,
    SnapshotInstall, SnapshotRequest, UnknownPeer,
};
use crate::members::{GroupMember, Reconfigured};
use crate::snapshot::{SendTicket, SnapshotSource};
use crate::time::Instant;

/// All IO of a worker. Only the last three methods may block; only a `DiskJob` calls them.
pub trait Environment<T> {
    /// The state machine of all groups of the process.
    type StateMachine: StateMachine<Token = T>;

    /// Returns the monotonic time.
    fn now(&self) -> Instant;
    /// Returns a lower bound on placement's clock at `now`; see
    /// [`MultiRaft::set_placement_time`](crate::multi_raft::MultiRaft::set_placement_time).
    fn placement_ms(&self, now: Instant) -> u64;

    /// Sends messages, in order for each destination and connection (`Plane`). They may get lost.
    fn send(&mut self, messages: Vec<OutgoingMessage>);
    /// Completes the request identified by `token`.
    fn reply(&mut self, token: T, reply: Reply);
    /// Reports a change of a group's leader or term.
    fn leader_changed(&mut self, change: LeaderChange);
    /// Reports a change of a group's members or other metadata.
    fn report_change(&mut self, group: RegionId);
    /// Reports a message for a peer that is not hosted here. Returns an immediate response, if any.
    fn unknown_peer(&mut self, unknown_peer: UnknownPeer) -> Option<OutgoingMessage>;
    /// Returns true if the fully received snapshot of this message is still acceptable.
    fn admits_snapshot(&mut self, message: &Envelope) -> bool;
    /// Forwards an event to the worker that hosts the group. Returns the event instead if this
    /// worker hosts the group.
    fn forward(&mut self, group: RegionId, event: RaftEvent<T>) -> Option<RaftEvent<T>>;
    /// Queues a snapshot for sending. The worker receives
    /// [`WorkerMsg::Snapshot`](super::WorkerMsg::Snapshot) when a send slot is free.
    fn enqueue_snapshot(&mut self, request: SnapshotRequest);
    /// Supplies the snapshot for the queued transfer `ticket`. `None` means that there is nothing
    /// to send.
    fn snapshot_taken(&mut self, ticket: SendTicket, source: Option<SnapshotSource>);

    /// Writes a batch to the Raft log. With `sync` it is durable when this returns, and so is
    /// everything that was written before it.
    ///
    /// # Errors
    /// The process must stop: unsynced writes are lost and must not be acknowledged.
    fn write(&mut self, batch: WriteBatch, sync: bool) -> Result<(), EngineError>;
    /// Removes the received file of a snapshot that will not be installed.
    fn discard_staged(&mut self, id: &str);
    /// Locks the state machine for one call. See [`StateMachine::fork`].
    fn machine(&mut self) -> impl DerefMut<Target = Self::StateMachine>;
}

/// The replicated state machine of all groups of a process.
pub trait StateMachine {
    /// Identifies a request.
    type Token: Send + 'static;

    /// Returns another handle of the same state, which another thread may call concurrently for
    /// other groups. With `None`, all threads share this handle under one lock.
    fn fork(&mut self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Applies entries in order and completes the requests that proposed them. Writes data and
    /// applied index atomically, without a sync, because the log can replay them.
    ///
    /// # Errors
    /// An error of the engine stops the process.
    fn apply(&mut self, tasks: Vec<ApplyTask<Self::Token>>) -> Result<ApplyOutcome, EngineError>;

    /// Takes a snapshot of the group at its applied index. Returns `None` if it is not hosted.
    ///
    /// # Errors
    /// An error of the engine stops the process.
    fn snapshot(&mut self, group: RegionId) -> Result<Option<SnapshotSource>, EngineError>;

    /// Replaces a group's data with a received snapshot, crash-safely: durably writes
    /// `install.batch` and an install-in-progress marker, ingests the file, then durably writes the
    /// new state.
    ///
    /// # Errors
    /// An error of the engine stops the process.
    fn install(&mut self, install: SnapshotInstall) -> Result<InstallOutcome, EngineError>;

    /// Handles another node's notice that a group was merged. Returns the local peers to remove.
    ///
    /// # Errors
    /// An error of the engine stops the process.
    fn on_merge_notice(
        &mut self,
        _notice: MergeNotice,
    ) -> Result<Vec<(RegionId, PeerId)>, EngineError> {
        Ok(Vec::new())
    }

    /// Deletes a removed peer's data, its state and its Raft records
    /// ([`forget_group`](crate::multi_raft::forget_group)) in one synced batch. Does nothing for an
    /// unknown peer, and leaves any other peer of the group alone.
    ///
    /// # Errors
    /// An error of the engine stops the process.
    fn destroy(&mut self, group: RegionId, peer: PeerId) -> Result<(), EngineError>;
}

/// A group's applied index and term after a batch.
#[derive(Debug, Clone)]
pub struct ApplyProgress {
    /// The group.
    pub group: RegionId,
    /// Last applied entry.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
}

/// The results of applying entries.
#[derive(Debug, Default)]
pub struct ApplyOutcome {
    /// One for each group that advanced.
    pub progress: Vec<ApplyProgress>,
    /// New groups to host, created by splits.
    pub created: Vec<NewGroup>,
    /// The applied membership changes, in order, once they are written. The state machine applies
    /// a change only if [`crate::members::check_members`] accepts it. A rejected change is not
    /// listed and has no effect on Raft.
    pub reconfigured: Vec<Reconfigured>,
    /// Groups that were merged into another, with their local peers, which must be removed. They
    /// may be on any worker. Their data now belongs to the target, so [`StateMachine::destroy`]
    /// deletes only their Raft records.
    pub merged: Vec<(RegionId, PeerId)>,
    /// Groups with other metadata changes to report through [`Environment::report_change`].
    pub changed: Vec<RegionId>,
}

/// The results of installing a snapshot.
#[derive(Debug, Default)]
pub struct InstallOutcome {
    /// The members recorded in the snapshot.
    pub members: Vec<GroupMember>,
    /// Groups, on any worker, that the snapshot replaced, with their local peers; see
    /// [`ApplyOutcome::merged`].
    pub merged: Vec<(RegionId, PeerId)>,
}
