//! Requests snapshots for lagging members, and installs received ones.
//!
//! Snapshot data is transferred outside Raft and is already in a staged file when the message
//! arrives here. raft-rs sees only the index, term and configuration. From the time raft-rs accepts
//! a snapshot until the state machine has installed it, the group drops messages and does not tick.
//! The leader resends what was dropped.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_engine::WriteBatch;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, PeerId, Term};
use raft::eraftpb::Message;
use raft::prelude::Ready;
use raft::{ProgressState, Storage};

use super::{GroupContext, RaftGroup, message};
use crate::api::{Effects, RaftRefusal, Reply, SnapshotInstall, SnapshotRequest};
use crate::members::GroupMember;

/// The snapshots that a peer is receiving or sending.
#[derive(Default)]
pub(super) struct Snapshots {
    /// A snapshot that raft-rs has accepted and whose installation has not begun.
    pub(super) incoming: Option<StagedSnapshot>,
    pub(super) installing: Option<Box<PendingInstall>>,
    /// The index of each snapshot in flight, by receiver. A transfer can outlast its term.
    pub(super) in_flight: BTreeMap<PeerId, u64>,
}

/// A received snapshot: the name of its staged file, and the state machine's metadata.
#[derive(Debug, Default)]
pub(crate) struct StagedSnapshot {
    pub(crate) id: String,
    pub(crate) state: Bytes,
}

/// A snapshot being installed, and the messages held until it is done.
pub(crate) struct PendingInstall {
    id: String,
    index: u64,
    term: u64,
    /// The number of the raft-rs `Ready` that contained the snapshot.
    ready_number: u64,
    held_messages: Vec<Envelope>,
}

impl<T> RaftGroup<T> {
    /// Returns true from the acceptance of a snapshot until it is installed.
    pub(super) fn is_installing(&self) -> bool {
        self.snapshots.installing.is_some()
            || self.raw_node.raft.raft_log.unstable_snapshot().is_some()
    }

    /// Returns true once the snapshot has been passed to the state machine.
    pub(crate) fn has_install_in_flight(&self) -> bool {
        self.snapshots.installing.is_some()
    }

    /// Keeps the staged file of a snapshot message if raft-rs accepted the snapshot, and otherwise
    /// requests its removal. Call it after stepping the message.
    pub(super) fn keep_or_discard_snapshot(
        &mut self,
        staged: StagedSnapshot,
        effects: &mut Effects<T>,
    ) {
        let accepted = self.raw_node.raft.raft_log.unstable_snapshot().is_some();
        if accepted && self.snapshots.incoming.is_none() {
            self.snapshots.incoming = Some(staged);
            return;
        }
        // The same snapshot may come twice; its file must stay while it is being installed.
        let incoming = self.snapshots.incoming.as_ref().map(|incoming| &incoming.id);
        let installing = self.snapshots.installing.as_ref().map(|installing| &installing.id);
        if incoming != Some(&staged.id) && installing != Some(&staged.id) {
            effects.discarded_files.push(staged.id);
        }
    }

    pub(super) fn begin_install(
        &mut self,
        mut ready: Ready,
        held: Vec<Message>,
        effects: &mut Effects<T>,
    ) {
        assert!(self.snapshots.installing.is_none(), "{} installs two snapshots at once", self.id);
        assert!(!self.is_applying(), "{} accepted a snapshot while applying", self.id);
        self.clear_divergence();
        let meta = ready.snapshot().get_metadata();
        let (index, term, conf) = (meta.index, meta.term, meta.get_conf_state().clone());
        let hard = ready.hs().cloned().unwrap_or_else(|| {
            self.raw_node.store().initial_state().map(|state| state.hard_state).unwrap_or_default()
        });
        let mut batch = WriteBatch::new();
        self.raw_node.mut_store().restore(index, term, conf, hard, &mut batch);
        // No entries should follow the snapshot, because messages are dropped once it is accepted.
        // Any that do must be in the log before raft-rs considers them persisted.
        self.raw_node.mut_store().append(ready.take_entries(), &mut batch);
        let number = ready.number();
        self.raw_node.advance_append_async(ready);
        let StagedSnapshot { id, state } = self.snapshots.incoming.take().unwrap_or_default();
        let group = self.id;
        self.snapshots.installing = Some(Box::new(PendingInstall {
            id: id.clone(),
            index,
            term,
            ready_number: number,
            held_messages: held.into_iter().map(|message| message::pack(group, message)).collect(),
        }));
        effects.installs.push(SnapshotInstall {
            group,
            id,
            index: LogIndex(index),
            term: Term(term),
            state,
            batch,
        });
    }

    /// Completes the installation of the snapshot at `index`.
    pub(crate) fn on_snapshot_installed(
        &mut self,
        index: u64,
        members: Vec<GroupMember>,
        effects: &mut Effects<T>,
    ) {
        let Some(installing) =
            self.snapshots.installing.take_if(|installing| installing.index == index)
        else {
            return;
        };
        self.members = members;
        self.unknown_senders.clear();
        self.rebuilds.on_snapshot_installed();
        self.raw_node.mut_store().set_applied(index, installing.term);
        self.raw_node.on_persist_ready(installing.ready_number);
        self.raw_node.advance_apply_to(index);
        self.view.set_applied(LogIndex(index));
        self.view.set_committed(LogIndex(index));
        self.publish_closed_timestamp();
        for envelope in installing.held_messages {
            self.send(envelope, effects);
        }
        self.proposals.drain_proposed(|token| {
            effects.replies.push((token, Reply::Refused(RaftRefusal::Undetermined)));
        });
        self.set_timeout();
        self.wake();
    }

    /// Turns a snapshot message of raft-rs into a request to build and send a snapshot.
    pub(super) fn request_snapshot_send(
        &self,
        message: &Message,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        if let Some(node) = self.node_of(message.to) {
            effects.snapshots.push(SnapshotRequest {
                group: self.id,
                from: self.peer,
                to: PeerId(message.to),
                node,
                term: Term(message.term),
                min_index: LogIndex(message.get_snapshot().get_metadata().index),
                is_needed: self.is_needed(PeerId(message.to), context),
            });
        }
    }

    /// Returns true if raft-rs is still waiting for the outcome of this snapshot.
    pub(crate) fn wants_snapshot(&self, request: &SnapshotRequest) -> bool {
        let progress = self.raw_node.raft.prs().get(request.to.0);
        self.is_leader()
            && self.raw_node.raft.term == request.term.0
            && progress.is_some_and(|progress| progress.state == ProgressState::Snapshot)
    }

    /// Records the index at which the snapshot for `to` was taken.
    pub(crate) fn snapshot_taken(&mut self, to: PeerId, index: LogIndex) {
        self.snapshots.in_flight.insert(to, index.0);
    }

    /// Reports to raft-rs whether the snapshot for `to` was delivered.
    pub(crate) fn snapshot_sent(&mut self, to: PeerId, delivered: bool) {
        if !delivered {
            self.snapshots.in_flight.remove(&to);
        }
        let status =
            if delivered { raft::SnapshotStatus::Finish } else { raft::SnapshotStatus::Failure };
        self.raw_node.report_snapshot(to.0, status);
        // Clear any snapshot request that the follower made to rebuild its replica. raft-rs keeps
        // it if the receiver's response arrived before this report.
        if let Some(progress) = self.raw_node.raft.mut_prs().get_mut(to.0) {
            progress.pending_request_snapshot = raft::INVALID_INDEX;
        }
    }
}
