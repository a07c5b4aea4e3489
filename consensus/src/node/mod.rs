//! The production shell: worker threads, streams between processes, snapshots.
//!
//! A [`Node`] runs each [worker](crate::worker) on its own thread, with the real engine, network
//! and clock. It contains no protocol logic.

mod api;
mod attempt;
pub mod background;
mod beats;
pub mod clock;
pub mod config;
pub mod consistency;
mod counters;
mod guard;
mod links;
pub mod listen;
mod logger;
mod mailbox;
mod monitor;
mod outbox;
pub mod ranges;
mod receive;
pub mod security;
mod service;
pub mod status;
mod transmit;
mod usage;
mod witness;
mod worker;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::wire::peer::peer_server::PeerServer;
use quorate_proto::{NodeId, PeerId, RegionId};
use tokio::runtime::Handle;
use tokio::sync::watch;

pub use api::{Addresses, Replies};
pub use counters::{Counter, NodeCounters};
pub use logger::raft_logger;
pub use monitor::Monitor;
pub use service::PeerService;
pub use usage::processor_time;
pub use witness::refuse_stale;

pub use crate::snapshot::{SnapshotOptions, SnapshotProgress, SnapshotSource};
pub use crate::worker::{ApplyOutcome, ApplyProgress, Installed, Machine};

use crate::engine::{Engine, EngineError};
use crate::group::records;
use crate::liveness::Vouched;
use crate::multi_raft::{GroupMember, MultiRaft, NewGroup, RaftEvent, RaftOptions};
use crate::quiescence::QuiescentGroups;
use crate::view::Quiesced;
use crate::worker::Worker;
use beats::{Beats, send_beats};
use links::{Links, NodeIdentity};
use mailbox::{Mailbox, Mailboxes};
use receive::Receiver;
use transmit::Transmitter;
use witness::Witness;
use worker::{Pulse, WorkerContext};

/// The options of a [`Node`].
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// The id of this node.
    pub node: NodeId,
    /// The cluster id. Nodes of other clusters are rejected.
    pub cluster_id: u64,
    /// Identifies this run. Must differ at every start.
    pub incarnation: u64,
    /// Number of Raft worker threads. One is enough for up to four cores.
    pub workers: usize,
    /// Maximum bytes of commands queued for one worker, and likewise of messages with entries.
    /// Beyond it, commands are rejected as busy and such messages are dropped (Raft resends them).
    /// Messages without entries get the same amount again, and the batch being processed is extra,
    /// so the worst case is six times this value.
    pub mailbox_bytes: usize,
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
    receiver: Arc<Receiver>,
    transmitter: Arc<Transmitter>,
    beats: Arc<Beats>,
    monitor: Arc<Monitor>,
    witness: Arc<Witness>,
    identity: NodeIdentity,
    counters: Arc<NodeCounters>,
    pulses: Vec<Arc<Pulse>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    failed: watch::Receiver<Option<Arc<EngineError>>>,
}

impl<T: Send + 'static> Node<T> {
    /// Starts workers and links. Groups are opened on the workers.
    ///
    /// # Errors
    /// A thread cannot be started, or the engine failed.
    #[allow(clippy::too_many_arguments)]
    pub fn start<M: Machine<Token = T> + Send + 'static>(
        options: NodeOptions,
        engine: Arc<dyn Engine>,
        machine: M,
        replies: Arc<dyn Replies<T>>,
        addresses: Arc<dyn Addresses>,
        groups: Vec<NewGroup>,
        runtime: Handle,
    ) -> std::io::Result<Arc<Self>> {
        let identity = NodeIdentity {
            lease_timing: options.raft.lease_timing(),
            node: options.node,
            cluster_id: options.cluster_id,
            incarnation: options.incarnation,
        };
        let counters = Arc::new(NodeCounters::default());
        let workers = options.workers.max(1);
        let mailboxes = Arc::new(Mailboxes {
            workers: (0..workers).map(|_| Arc::new(Mailbox::new(options.mailbox_bytes))).collect(),
            replies: replies.clone(),
            counters: counters.clone(),
            renewals_can_wait: mailbox::renewals_can_wait(&options.raft),
        });
        let (report, failed) = watch::channel(None);
        let report = Arc::new(report);
        let witness = Witness::open(&engine, options.incarnation, Arc::downgrade(&report));
        let witness = Arc::new(witness.map_err(std::io::Error::other)?);
        runtime.spawn(witness.clone().keep_saving());
        let owners = Arc::downgrade(&mailboxes);
        engine.on_log_damage(Box::new(move |key| {
            if let Some((owners, group)) = owners.upgrade().zip(records::group_of(key)) {
                owners.hint(group, RaftEvent::LogDamaged { group });
            }
        }));
        let told = mailboxes.clone();
        let links = Arc::new(Links::new(
            identity,
            runtime.clone(),
            addresses.clone(),
            counters.clone(),
            witness.clone(),
            Arc::new(move |node| told.unreachable(node)),
        ));
        let transmitter = Transmitter::new(
            &options.snapshots,
            identity,
            runtime.clone(),
            addresses,
            counters.clone(),
            engine.clone(),
            mailboxes.clone(),
        );
        let monitor = Arc::new(Monitor::new(identity));
        let (admits, delivers) = (replies.clone(), mailboxes.clone());
        let receiver = Arc::new(Receiver::new(
            &options.snapshots,
            engine.clone(),
            Box::new(move |message| admits.admit_snapshot(message)),
            Box::new(move |from, message| delivers.message(from, message)),
            monitor.clone(),
            counters.clone(),
        ));
        runtime.spawn(receive::sweep(Arc::downgrade(&receiver)));
        let quiescent = Arc::new(QuiescentGroups::default());
        let beats = Arc::new(Beats::new(identity, quiescent.clone(), monitor.clone()));
        let machine = Arc::new(Mutex::new(machine));
        runtime.spawn(guard::watch_engine(Arc::downgrade(&engine), Arc::downgrade(&report)));
        let now = clock::now();
        let mut parts: Vec<Vec<NewGroup>> = (0..workers).map(|_| Vec::new()).collect();
        for group in groups {
            parts[mailboxes.worker_of(group.group)].push(group);
        }
        let mut pulses = Vec::new();
        let mut threads = Vec::new();
        for (number, groups) in parts.into_iter().enumerate() {
            let pulse = Arc::new(Pulse::default());
            pulse.moved(now);
            pulses.push(pulse.clone());
            let mut multi_raft = MultiRaft::new(
                options.raft.clone(),
                engine.clone(),
                options.incarnation,
                raft_logger(),
                now,
            );
            multi_raft.share_quiescent_groups(quiescent.clone());
            let tick = Duration::from_millis(options.raft.tick_ms);
            let surroundings = WorkerContext {
                number,
                mailboxes: mailboxes.clone(),
                engine: engine.clone(),
                machine: machine.clone(),
                replies: replies.clone(),
                links: links.clone(),
                transmitter: transmitter.clone(),
                counters: counters.clone(),
                pulse,
            };
            let (report, mailboxes) = (report.clone(), mailboxes.clone());
            threads.push(std::thread::Builder::new().name(format!("raft-{number}")).spawn(
                move || {
                    // A panic leaves groups in an unknown state, so it is as fatal as an engine
                    // failure.
                    let run = std::panic::AssertUnwindSafe(|| {
                        for group in groups {
                            multi_raft.step(RaftEvent::Create(Box::new(group)), clock::now());
                        }
                        let worker = Worker::new(multi_raft, tick, clock::now());
                        worker::run(worker, &mailboxes.workers[number], surroundings)
                    });
                    let outcome = std::panic::catch_unwind(run).unwrap_or_else(|_| {
                        let during = format!("running raft worker {number}");
                        let reason = "it panicked; see the log for where".to_owned();
                        Err(EngineError::Fatal { during, reason })
                    });
                    if let Err(error) = outcome {
                        report.send_replace(Some(Arc::new(error)));
                    }
                    mailboxes.close(number);
                },
            )?);
        }
        runtime.spawn(send_beats(
            beats.clone(),
            links.clone(),
            witness.clone(),
            pulses.clone(),
            move |now| replies.placement_ms(now),
            failed.clone(),
        ));
        Ok(Arc::new(Self {
            mailboxes,
            links,
            receiver,
            transmitter,
            beats,
            monitor,
            witness,
            identity,
            counters,
            pulses,
            threads: Mutex::new(threads),
            failed,
        }))
    }

    /// Proposes a length-prefixed command. The token is returned with the applied entry, or with an
    /// error.
    pub fn propose(&self, group: RegionId, command: Bytes, token: T, suspends_lease: bool) {
        self.mailboxes.request(group, RaftEvent::Propose { group, command, token, suspends_lease });
    }

    /// Proposes one step of a membership change; `members` is the full new list. The token is
    /// returned as for a proposal, or with
    /// [`RaftRefusal::Members`](crate::multi_raft::RaftRefusal).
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
    /// [`Reply::ReadAt`](crate::multi_raft::Reply) once that index is applied.
    pub fn read(&self, group: RegionId, token: T) {
        self.mailboxes.request(group, RaftEvent::Read { group, token });
    }

    /// Renews a lease that is in use and about to expire.
    pub fn renew_lease(&self, group: RegionId) {
        self.mailboxes.renew_lease(group);
    }

    /// Requests a leadership transfer to another node, on a best-effort basis.
    pub fn transfer_leader(&self, group: RegionId, to: NodeId) {
        self.mailboxes.hint(group, RaftEvent::TransferLeader { group, to });
    }

    /// Ends the quiescence of a group whose local replica was quarantined.
    pub fn wake(&self, group: RegionId) {
        self.mailboxes.tell(group, RaftEvent::Wake { group });
    }

    /// Starts hosting a group.
    pub fn create(&self, group: NewGroup) {
        self.mailboxes.tell(group.group, RaftEvent::Create(Box::new(group)));
    }

    /// Stops hosting a peer and deletes its stored data.
    pub fn destroy(&self, group: RegionId, peer: PeerId) {
        self.mailboxes.tell(group, RaftEvent::Destroy { group, peer });
    }

    /// Returns the gRPC service for other nodes, to be added to the process's server.
    pub fn peer_service(&self) -> PeerServer<PeerService<T>> {
        let service = PeerService {
            identity: self.identity,
            addresses: self.transmitter.addresses.clone(),
            mailboxes: self.mailboxes.clone(),
            receiver: self.receiver.clone(),
            beats: self.beats.clone(),
            witness: self.witness.clone(),
        };
        PeerServer::new(service).max_decoding_message_size(outbox::MOST_BYTES)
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
    pub fn unheard(&self) -> BTreeSet<NodeId> {
        self.pulses.iter().flat_map(|pulse| pulse.silent.lock().clone()).collect()
    }

    /// Returns the confirmed times that apply to a local group with this period of quiescence.
    pub fn vouched(&self, quiesced: Quiesced) -> Option<Vouched> {
        self.beats.vouched(quiesced)
    }

    /// Returns the running and queued snapshot transfers in both directions.
    pub fn snapshots(&self) -> Vec<SnapshotProgress> {
        let mut all = self.transmitter.list();
        all.extend(self.receiver.list());
        all
    }

    /// Returns the number of hosted groups and how many are awake, as of the last tick.
    pub fn group_counts(&self) -> (u64, u64) {
        self.pulses.iter().fold((0, 0), |(groups, awake), pulse| {
            (
                groups + pulse.groups.load(Ordering::Relaxed),
                awake + pulse.awake.load(Ordering::Relaxed),
            )
        })
    }

    /// Waits until the engine fails. The process must then stop: unsynced writes are lost and must
    /// not be acknowledged.
    pub async fn failed(&self) -> Arc<EngineError> {
        let mut failed = self.failed.clone();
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
        self.transmitter.close();
        self.receiver.close();
        self.mailboxes.stop();
        for thread in self.threads.lock().drain(..) {
            let _ = thread.join();
        }
        self.links.close();
        self.witness.save();
    }
}
