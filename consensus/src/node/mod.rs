//! The production shell: worker threads, streams between processes, snapshots.
//!
//! A [`Node`] runs [workers](crate::worker), each on a thread of its own, against the real engine,
//! network and clock. It decides nothing.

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

/// How a node runs.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// This process.
    pub node: NodeId,
    /// The cluster it belongs to; others are refused.
    pub cluster_id: u64,
    /// Drawn anew at every start.
    pub incarnation: u64,
    /// Raft workers (threads). One for up to four cores is right.
    pub workers: usize,
    /// Bytes of commands, and as many of messages with entries, that may wait for one worker; beyond,
    /// commands are refused as busy and such messages dropped (they are sent again). Messages without
    /// entries have as much room again, and what the worker has just taken is beside all of that: in
    /// the worst case six times as much.
    pub mailbox_bytes: usize,
    /// How the groups behave.
    pub raft: RaftOptions,
    /// How snapshots are sent and received.
    pub snapshots: SnapshotOptions,
}

/// What [`NodeOptions::mailbox_bytes`] is where nobody says otherwise: a second of a disk or
/// so.
pub const MAILBOX_BYTES: usize = 64 << 20;

/// The groups of one process, running.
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
                    // A panic leaves groups in an unknown state: as bad as an engine that fails.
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

    /// Replicates a command (with its length in front). The token comes back with the applied
    /// entry, or in a refusal.
    pub fn propose(&self, group: RegionId, command: Bytes, token: T, suspends_lease: bool) {
        self.mailboxes.request(group, RaftEvent::Propose { group, command, token, suspends_lease });
    }

    /// Changes who replicates a group, by one step: `members` are all of them afterwards. The token
    /// comes back as that of a proposal does, or with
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

    /// Asks up to where a linearizable read must see the log applied; answered by
    /// [`Reply::ReadAt`](crate::multi_raft::Reply) once it is.
    pub fn read(&self, group: RegionId, token: T) {
        self.mailboxes.request(group, RaftEvent::Read { group, token });
    }

    /// Renews a lease that is used and about to lapse.
    pub fn renew_lease(&self, group: RegionId) {
        self.mailboxes.renew_lease(group);
    }

    /// Offers leadership of a group to another process.
    pub fn transfer_leader(&self, group: RegionId, to: NodeId) {
        self.mailboxes.hint(group, RaftEvent::TransferLeader { group, to });
    }

    /// Ends the quiescence of a group whose local replica was quarantined.
    pub fn wake(&self, group: RegionId) {
        self.mailboxes.tell(group, RaftEvent::Wake { group });
    }

    /// Hosts a group from now on.
    pub fn create(&self, group: NewGroup) {
        self.mailboxes.tell(group.group, RaftEvent::Create(Box::new(group)));
    }

    /// Stops hosting a peer and removes what is stored of it.
    pub fn destroy(&self, group: RegionId, peer: PeerId) {
        self.mailboxes.tell(group, RaftEvent::Destroy { group, peer });
    }

    /// The service that the other processes speak to; to be added to the process's server.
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

    /// What the node has done so far.
    pub fn counters(&self) -> &NodeCounters {
        &self.counters
    }

    /// Bytes of commands and messages that wait for a worker.
    pub fn mailbox_bytes(&self) -> usize {
        self.mailboxes.bytes()
    }

    /// Processes that share a group with this one and that it does not hear.
    pub fn unheard(&self) -> BTreeSet<NodeId> {
        self.pulses.iter().flat_map(|pulse| pulse.silent.lock().clone()).collect()
    }

    /// What is known of the groups that a process leads and that sleep, for one that slept here
    /// then.
    pub fn vouched(&self, quiesced: Quiesced) -> Option<Vouched> {
        self.beats.vouched(quiesced)
    }

    /// Snapshots on their way from here and to here, and those that wait: for reports and metrics.
    pub fn snapshots(&self) -> Vec<SnapshotProgress> {
        let mut all = self.transmitter.list();
        all.extend(self.receiver.list());
        all
    }

    /// Groups hosted, and how many of them are awake (as of the last tick).
    pub fn group_counts(&self) -> (u64, u64) {
        self.pulses.iter().fold((0, 0), |(groups, awake), pulse| {
            (
                groups + pulse.groups.load(Ordering::Relaxed),
                awake + pulse.awake.load(Ordering::Relaxed),
            )
        })
    }

    /// Waits until the engine fails. The process must then stop: what was not durable is lost and
    /// must not be acknowledged.
    pub async fn failed(&self) -> Arc<EngineError> {
        let mut failed = self.failed.clone();
        loop {
            if let Some(error) = failed.borrow_and_update().clone() {
                return error;
            }
            if failed.changed().await.is_err() {
                // All workers have stopped as they were told to.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Stops the transfer of snapshots (what was received of them is kept), lets the workers finish
    /// what is queued, stops them and closes the links. Blocks; not for a thread that the runtime
    /// needs.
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
