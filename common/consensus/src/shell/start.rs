//! Starts a [`Node`]: the parts that its workers share, then the workers, then the heartbeats.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::{Engine, EngineError};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::heartbeats::{Heartbeats, send_heartbeats};
use super::links::{Links, NodeIdentity};
use super::mailbox::{self, Mailbox, Mailboxes};
use super::snapshot_receiver::{self, LocalData, SnapshotReceiver};
use super::snapshot_sender::SnapshotSender;
use super::worker::{self, RunningWorker, Slot, WorkerContext, WorkerStatus};
use super::{
    AddressResolver, Monitor, Node, NodeCounters, NodeOptions, RaftCallbacks, Witness, clock,
    raft_logger, watchdog,
};
use crate::api::{NewGroup, RaftEvent};
use crate::group::records;
use crate::liveness::quiescence::QuiescentGroups;
use crate::liveness::support::StoreSupport;
use crate::multi_raft::MultiRaft;
use crate::time::Instant;
use crate::worker::{DiskLimits, StateMachine, Worker};

/// The inputs to a node's start that the running [`Node`] does not keep.
struct Startup<T> {
    options: NodeOptions,
    engine: Arc<dyn Engine>,
    replies: Arc<dyn RaftCallbacks<T>>,
    quiescent: Arc<QuiescentGroups>,
    support: Arc<StoreSupport>,
    /// Reports the engine's failure. The workers' threads keep it alive.
    failure: Arc<watch::Sender<Option<Arc<EngineError>>>>,
}

impl<T: Send + 'static> Node<T> {
    /// Starts the Raft workers and the links (streams to other nodes). Groups are opened on the
    /// workers.
    ///
    /// # Errors
    /// A thread cannot be started, or the engine failed.
    #[allow(clippy::too_many_arguments)]
    pub fn start<M: StateMachine<Token = T> + Send + 'static>(
        options: NodeOptions,
        engine: Arc<dyn Engine>,
        machine: M,
        replies: Arc<dyn RaftCallbacks<T>>,
        addresses: Arc<dyn AddressResolver>,
        groups: Vec<NewGroup>,
        runtime: Handle,
    ) -> std::io::Result<Arc<Self>> {
        let support = StoreSupport::new(options.incarnation, options.raft.lease_timing());
        let startup = Startup {
            options,
            engine,
            replies,
            quiescent: Arc::default(),
            support: Arc::new(support),
            failure: Arc::new(watch::Sender::new(None)),
        };
        let mut node = Self::without_workers(&startup, addresses, &runtime)?;
        let workers = node.mailboxes.workers.len();
        let machines = fork_machine(machine, workers * worker::THREADS);
        runtime.spawn(watchdog::watch_engine(
            Arc::downgrade(&startup.engine),
            Arc::downgrade(&startup.failure),
        ));
        let now = clock::now();
        let mut parts: Vec<Vec<NewGroup>> = (0..workers).map(|_| Vec::new()).collect();
        for group in groups {
            parts[node.mailboxes.worker_of(group.group)].push(group);
        }
        for (machines, groups) in machines.chunks(worker::THREADS).zip(parts) {
            node.add_worker(&startup, machines, groups, now)?;
        }
        runtime.spawn(send_heartbeats(
            node.heartbeats.clone(),
            node.links.clone(),
            node.witness.clone(),
            node.worker_statuses.clone(),
            startup.replies,
            node.failure.clone(),
        ));
        Ok(Arc::new(node))
    }

    /// Creates the parts that the workers share: mailboxes, links, snapshot transfers and monitors.
    fn without_workers(
        startup: &Startup<T>,
        addresses: Arc<dyn AddressResolver>,
        runtime: &Handle,
    ) -> std::io::Result<Self> {
        let Startup { options, engine, replies, quiescent, support, failure } = startup;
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
            callbacks: replies.clone(),
            counters: counters.clone(),
            can_defer_renewals: mailbox::can_defer_renewals(&options.raft),
        });
        let witness = Witness::open(engine, options.incarnation, Arc::downgrade(failure));
        let witness = Arc::new(witness.map_err(std::io::Error::other)?);
        runtime.spawn(witness.clone().save_loop());
        let weak_mailboxes = Arc::downgrade(&mailboxes);
        engine.on_log_damage(Box::new(move |key| {
            if let Some((mailboxes, group)) = weak_mailboxes.upgrade().zip(records::group_of(key)) {
                mailboxes.try_notify(group, RaftEvent::LogDamaged { group });
            }
        }));
        let link_mailboxes = mailboxes.clone();
        let links = Arc::new(Links::new(
            identity,
            runtime.clone(),
            addresses.clone(),
            counters.clone(),
            witness.clone(),
            Arc::new(move |node| link_mailboxes.report_unreachable(node)),
        ));
        let sender = SnapshotSender::new(
            &options.snapshots,
            identity,
            runtime.clone(),
            addresses,
            counters.clone(),
            engine.clone(),
            mailboxes.clone(),
        );
        let monitor = Arc::new(Monitor::new(identity));
        let (callbacks, snapshot_mailboxes) = (replies.clone(), mailboxes.clone());
        let (range_callbacks, save_callbacks) = (replies.clone(), replies.clone());
        let receiver = Arc::new(SnapshotReceiver::new(
            &options.snapshots,
            engine.clone(),
            Box::new(move |message| callbacks.admit_snapshot(message)),
            LocalData {
                replaced: Box::new(move |message| range_callbacks.replaced_by_snapshot(message)),
                saved: Box::new(move |reader, message| {
                    save_callbacks.saved_before_snapshot(reader, message)
                }),
            },
            Box::new(move |from, message| snapshot_mailboxes.message(from, message)),
            monitor.clone(),
            counters.clone(),
        ));
        runtime.spawn(snapshot_receiver::sweep(Arc::downgrade(&receiver)));
        let heartbeats = Arc::new(Heartbeats::new(
            identity,
            &options.raft,
            quiescent.clone(),
            support.clone(),
            monitor.clone(),
        ));
        Ok(Self {
            mailboxes,
            links,
            snapshot_receiver: receiver,
            snapshot_sender: sender,
            heartbeats,
            monitor,
            witness,
            identity,
            counters,
            disk_load: Arc::default(),
            worker_statuses: Vec::new(),
            threads: Mutex::default(),
            failure: failure.subscribe(),
        })
    }

    /// Starts the next worker, with a thread for each of `machines`. The first opens `groups`.
    fn add_worker<M: StateMachine<Token = T> + Send + 'static>(
        &mut self,
        startup: &Startup<T>,
        machines: &[Arc<Mutex<M>>],
        groups: Vec<NewGroup>,
        now: Instant,
    ) -> std::io::Result<()> {
        let Startup { options, engine, replies, quiescent, support, failure } = startup;
        let number = self.worker_statuses.len();
        let worker_status = Arc::new(WorkerStatus::default());
        worker_status.record_turn(now, None);
        self.worker_statuses.push(worker_status.clone());
        let mut multi_raft = MultiRaft::new(
            options.raft.clone(),
            engine.clone(),
            options.incarnation,
            raft_logger(),
            now,
        );
        multi_raft.share_quiescent_groups(quiescent.clone());
        multi_raft.share_support(support.clone());
        multi_raft.share_connectivity(self.heartbeats.connectivity());
        multi_raft.share_pacing(self.heartbeats.pacing());
        let tick = Duration::from_millis(options.raft.tick_ms);
        let limits =
            DiskLimits { hang_timeout: options.hang_timeout, backlog_bytes: options.mailbox_bytes };
        let slot = Arc::new(Slot::new());
        let mut to_open = Some((multi_raft, groups));
        for machine in machines {
            let context = WorkerContext {
                number,
                mailboxes: self.mailboxes.clone(),
                engine: engine.clone(),
                machine: machine.clone(),
                callbacks: replies.clone(),
                links: self.links.clone(),
                sender: self.snapshot_sender.clone(),
                counters: self.counters.clone(),
                worker_status: worker_status.clone(),
            };
            let (failure, mailboxes, slot) =
                (failure.clone(), self.mailboxes.clone(), slot.clone());
            let (to_open, disk_load) = (to_open.take(), self.disk_load.clone());
            let thread = std::thread::Builder::new().name(format!("raft-{number}"));
            self.threads.get_mut().push(thread.spawn(move || {
                // A panic leaves groups in an unknown state, so it is as fatal as an engine
                // failure.
                let run = std::panic::AssertUnwindSafe(|| {
                    if let Some((mut multi_raft, groups)) = to_open {
                        for group in groups {
                            multi_raft.step(RaftEvent::Create(Box::new(group)), clock::now());
                        }
                        let worker = Worker::new(multi_raft, tick, limits, clock::now());
                        slot.put(RunningWorker::new(worker.with_disk_load(disk_load)), false);
                    }
                    worker::run(&slot, &mailboxes.workers[number], context)
                });
                let outcome = std::panic::catch_unwind(run).unwrap_or_else(|_| {
                    let during = format!("running raft worker {number}");
                    let reason = "the thread panicked; see the log for details".to_owned();
                    Err(EngineError::Fatal { during, reason })
                });
                slot.close();
                if let Err(error) = outcome {
                    failure.send_replace(Some(Arc::new(error)));
                }
                mailboxes.close(number);
            })?);
        }
        Ok(())
    }
}

/// Returns a state machine for each thread. The threads share one that cannot be forked.
fn fork_machine<M: StateMachine>(machine: M, threads: usize) -> Vec<Arc<Mutex<M>>> {
    let machine = Arc::new(Mutex::new(machine));
    let mut machines = vec![machine; threads];
    for machine in &mut machines[1..] {
        let fork = machine.lock().fork();
        if let Some(fork) = fork {
            *machine = Arc::new(Mutex::new(fork));
        }
    }
    machines
}
