//! The production runtime of the Raft groups: worker threads, streams between processes, snapshots.
//!
//! A [`Node`] runs each [worker](crate::worker) on its own threads, with the real engine, network
//! and clock. It contains no protocol logic.

mod api;
pub mod clock;
mod compression;
pub mod consistency;
mod counters;
mod heartbeats;
mod links;
mod logger;
mod mailbox;
mod monitor;
mod outbox;
mod recent_syncs;
mod service;
mod snapshot_attempt;
mod snapshot_receiver;
mod snapshot_sender;
mod start;
mod versions;
mod watchdog;
mod witness;
mod worker;
mod worker_slot;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_engine::EngineError;
use quorate_proto::wire::peer::peer_server::PeerServer;
use quorate_proto::{NodeId, PeerId, RegionId};
use tokio::sync::watch;

pub use api::{AddressResolver, RaftCallbacks};
pub use counters::NodeCounters;
pub use logger::raft_logger;
pub use monitor::Monitor;
pub use recent_syncs::RecentSyncs;
pub use service::PeerService;
pub use witness::{
    ACCEPT_FILE, ACCEPTED_STALE_KEY, Witness, accept_copy, mark_stale, next_history, refuse_stale,
};

// Keeps the published import paths of types used in server configurations and entry points.
#[doc(hidden)]
pub use quorate_server::{config, listen, ranges, security};

pub use crate::host::run_history::ALIVE_WINDOW;
pub use crate::snapshot::{SnapshotOptions, SnapshotProgress, SnapshotSource};
pub use crate::worker::{ApplyOutcome, ApplyProgress, InstallOutcome, StateMachine};

use crate::api::{NewGroup, RaftEvent};
use crate::liveness::QuiescenceProof;
use crate::liveness::quiescence::QuiescentPeriod;
use crate::members::GroupMember;
use crate::options::RaftOptions;
use crate::worker::DiskLoad;
use heartbeats::Heartbeats;
use links::{Links, NodeIdentity};
use mailbox::Mailboxes;
use snapshot_receiver::SnapshotReceiver;
use snapshot_sender::SnapshotSender;
use worker::WorkerStatus;

/// The options of a [`Node`].
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// The id of this node.
    pub node: NodeId,
    /// The cluster id. Nodes of other clusters are rejected.
    pub cluster_id: u64,
    /// Identifies this run of the process. Must differ at every start.
    pub incarnation: u64,
    /// Number of Raft workers. One is enough for up to four cores.
    pub workers: usize,
    /// Maximum bytes of commands queued for one worker, and likewise of messages with entries.
    /// Beyond it, commands are rejected as busy and such messages are dropped (Raft resends them).
    /// Messages without entries are accepted up to twice this value. A queue thus holds up to three
    /// times this value, and the batch that the worker has taken from it can hold as much again.
    pub mailbox_bytes: usize,
    /// See [`DiskLimits::hang_timeout`](crate::worker::DiskLimits::hang_timeout).
    pub hang_timeout: Duration,
    /// Raft settings.
    pub raft: RaftOptions,
    /// Snapshot transfer settings.
    pub snapshots: SnapshotOptions,
}

/// The default of [`NodeOptions::mailbox_bytes`]: about one second of disk writes.
pub const MAILBOX_BYTES: usize = 64 << 20;

/// The running Raft groups of one process.
pub struct Node<T> {
    mailboxes: Arc<Mailboxes<T>>,
    links: Arc<Links>,
    snapshot_receiver: Arc<SnapshotReceiver>,
    snapshot_sender: Arc<SnapshotSender>,
    heartbeats: Arc<Heartbeats>,
    monitor: Arc<Monitor>,
    witness: Arc<Witness>,
    identity: NodeIdentity,
    counters: Arc<NodeCounters>,
    disk_load: Arc<DiskLoad>,
    worker_statuses: Vec<Arc<WorkerStatus>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    failure: watch::Receiver<Option<Arc<EngineError>>>,
}

impl<T: Send + 'static> Node<T> {
    /// Proposes a length-prefixed command. The token is returned with the applied entry, or with an
    /// error.
    pub fn propose(&self, group: RegionId, command: Bytes, token: T, suspends_lease: bool) {
        self.mailboxes.request(group, RaftEvent::Propose { group, command, token, suspends_lease });
    }

    /// Proposes one step of a membership change; `members` is the full new list. The token is
    /// returned as for a proposal, or with
    /// [`RaftRefusal::Members`](crate::api::RaftRefusal).
    pub fn change_members(
        &self,
        group: RegionId,
        members: Vec<GroupMember>,
        command: Bytes,
        token: T,
    ) {
        self.mailboxes.request(group, RaftEvent::ChangeMembers { group, members, command, token });
    }

    /// Requests a read index for a linearizable read. Completes with
    /// [`Reply::ReadAt`](crate::api::Reply) once that index is applied.
    pub fn read(&self, group: RegionId, token: T) {
        self.mailboxes.request(group, RaftEvent::Read { group, token });
    }

    /// Renews a lease that is in use and about to expire.
    pub fn renew_lease(&self, group: RegionId) {
        self.mailboxes.renew_lease(group);
    }

    /// Requests a leadership transfer to another node, on a best-effort basis.
    pub fn transfer_leader(&self, group: RegionId, to: NodeId) {
        self.mailboxes.try_notify(group, RaftEvent::TransferLeader { group, to });
    }

    /// Makes the group's local leader step down if its term is below `term`, on a best-effort
    /// basis.
    pub fn raise_term(&self, group: RegionId, term: quorate_proto::Term) {
        self.mailboxes.try_notify(group, RaftEvent::RaiseTerm { group, term });
    }

    /// Ends the quiescence of a group whose local replica was quarantined (taken out of service
    /// because its data is damaged or inconsistent).
    pub fn wake(&self, group: RegionId) {
        self.mailboxes.notify(group, RaftEvent::Wake { group });
    }

    /// Starts hosting a group.
    pub fn create(&self, group: NewGroup) {
        self.mailboxes.notify(group.group, RaftEvent::Create(Box::new(group)));
    }

    /// Stops hosting a peer and deletes its stored data.
    pub fn destroy(&self, group: RegionId, peer: PeerId) {
        self.mailboxes.notify(group, RaftEvent::Destroy { group, peer });
    }

    /// Returns the gRPC service for other nodes, to be added to the process's server.
    pub fn peer_service(&self) -> PeerServer<PeerService<T>> {
        let service = PeerService {
            identity: self.identity,
            addresses: self.snapshot_sender.addresses.clone(),
            mailboxes: self.mailboxes.clone(),
            receiver: self.snapshot_receiver.clone(),
            heartbeats: self.heartbeats.clone(),
            versions: versions::VersionCheck::new(self.snapshot_sender.addresses.clone()),
            witness: self.witness.clone(),
        };
        PeerServer::new(service).max_decoding_message_size(outbox::MAX_ACCEPTED_FRAME_BYTES)
    }

    /// Updates the concurrency and rate limits of snapshot transfers, including running ones.
    pub fn limit_snapshots(&self, options: &SnapshotOptions) {
        self.snapshot_sender.set_limits(options);
        self.snapshot_receiver.set_limits(options);
    }

    /// Returns the witness, which detects processes that run on an older copy of their data.
    pub fn witness(&self) -> &Arc<Witness> {
        &self.witness
    }

    /// Returns the node's counters.
    pub fn counters(&self) -> &NodeCounters {
        &self.counters
    }

    /// Returns the bytes of the commands and messages queued for workers.
    pub fn mailbox_bytes(&self) -> usize {
        self.mailboxes.bytes()
    }

    /// Returns the nodes that share a group with this one and whose heartbeats have timed out.
    pub fn unreachable_nodes(&self) -> BTreeSet<NodeId> {
        self.worker_statuses
            .iter()
            .flat_map(|worker_status| worker_status.unreachable_nodes.lock().clone())
            .collect()
    }

    /// Returns how often the network has lost or delayed each neighbour's liveness heartbeats.
    pub fn late_heartbeats(&self) -> Vec<quorate_proto::wire::placement::LateHeartbeats> {
        self.heartbeats.late()
    }

    /// Returns true if this process has tried to connect to a node, and has no connection.
    pub fn is_unconnected(&self, node: NodeId) -> bool {
        self.links.is_unconnected(node)
    }

    /// Returns the nodes that share a group with this one and whose heartbeats have not timed out.
    pub fn heard_nodes(&self) -> BTreeSet<NodeId> {
        let unreachable = self.unreachable_nodes();
        let neighbours = self.worker_statuses.iter().flat_map(|it| it.neighbours.lock().clone());
        neighbours.filter(|node| !unreachable.contains(node)).collect()
    }

    /// Returns the times up to which liveness heartbeats confirm that a local group stayed
    /// quiescent. `quiesced` is the group's current period of quiescence.
    pub fn quiescence_proof(&self, quiesced: QuiescentPeriod) -> Option<QuiescenceProof> {
        self.heartbeats.quiescence_proof(quiesced)
    }

    /// Returns the running and queued snapshot transfers in both directions.
    pub fn snapshots(&self) -> Vec<SnapshotProgress> {
        let mut all = self.snapshot_sender.list();
        all.extend(self.snapshot_receiver.list());
        all
    }

    /// Returns the number of hosted groups and how many are not quiescent, as of the last tick.
    pub fn group_counts(&self) -> (u64, u64) {
        self.worker_statuses.iter().fold((0, 0), |(groups, awake), worker_status| {
            (
                groups + worker_status.groups.load(Ordering::Relaxed),
                awake + worker_status.awake_groups.load(Ordering::Relaxed),
            )
        })
    }

    /// Waits until the engine fails. The process must then stop: unsynced writes are lost and must
    /// not be acknowledged.
    pub async fn wait_for_failure(&self) -> Arc<EngineError> {
        let mut failed = self.failure.clone();
        loop {
            if let Some(error) = failed.borrow_and_update().clone() {
                return error;
            }
            if failed.changed().await.is_err() {
                // All workers have shut down normally.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Stops snapshot transfers (keeping partially received data), lets the workers drain their
    /// queues, stops them and closes the links. Blocks, so do not call it on a runtime thread.
    pub fn shutdown(&self) {
        self.snapshot_sender.close();
        self.snapshot_receiver.close();
        self.mailboxes.stop();
        for thread in self.threads.lock().drain(..) {
            let _ = thread.join();
        }
        self.links.close();
        self.witness.save();
    }
}
