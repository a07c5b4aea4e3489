//! A simulated process: its disk, clock, Raft workers, and role (store or placement member).
//!
//! The production worker and snapshot code (`common/consensus/src/{worker,snapshot}`) decides what happens
//! in which order. This module executes those steps on a simulated disk and network, in virtual
//! time.

mod device;
mod environment;
mod log_mutants;
mod monitor;
mod receiving;
pub(crate) mod role;
mod sending;
mod snapshot_stream;
mod stage_mutant;
mod thread;

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::api;
use quorate_consensus::liveness::pacing::HeartbeatOutcome;
use quorate_consensus::liveness::pressure::Pressure;
use quorate_consensus::liveness::quiescence::QuiescentGroups;
use quorate_consensus::liveness::support::StoreSupport;
use quorate_consensus::liveness::{self, STALL_TIMEOUT, StoreLiveness};
use quorate_consensus::multi_raft::MultiRaft;
use quorate_consensus::shell::{MAILBOX_BYTES, raft_logger};
use quorate_consensus::time::Instant;
use quorate_consensus::worker::{
    DiskLimits, PLACEMENT_HANG_TIMEOUT, STORE_HANG_TIMEOUT, Worker, WorkerMsg, worker_index,
};
use quorate_engine::{Engine, EngineError, MemoryEngine};
use quorate_proto::wire::peer::{Beat, Envelope};
use quorate_proto::{NodeId, PeerId, RegionId};
use quorate_store::core::background::agent::admit_snapshot;
use raft::eraftpb::MessageType;

use self::device::Device;
use self::monitor::SimMonitor;
use self::receiving::IncomingSnapshots;
use self::role::{Host, SimRole};
use self::sending::OutgoingSnapshots;
use self::thread::Thread;
use crate::clock::SimClock;
use crate::cx::SimContext;
use crate::event_queue::MS;
use crate::messages::{Body, SimEvent, SimToken};
use crate::mutant::Mutant;
use crate::placement::MemberRole;
use crate::random::{LinkLane, StreamId};
use crate::store::StoreRole;

const HEARTBEAT_INTERVAL: u64 = liveness::HEARTBEAT_INTERVAL.as_nanos() as u64;
const TICK_INTERVAL: u64 = 50 * MS;
/// The limit on log bytes that wait for the disk. A long disk stall under load reaches it.
const BACKLOG_BYTES: usize = 8 << 10;

/// A process, running or not.
pub(crate) struct Process {
    pub(crate) id: NodeId,
    pub(crate) clock: SimClock,
    pub(crate) disk: MemoryEngine,
    /// The incarnation: the number of starts so far.
    pub(crate) run_number: u64,
    /// The process is paused until this time.
    pub(crate) paused_until: u64,
    /// No Raft log fsync completes before this time.
    pub(crate) hangs_until: u64,
    /// Raft log fsyncs take `throttle_delay` longer until this time.
    pub(crate) throttled_until: u64,
    pub(crate) throttle_delay: u64,
    /// The disk is full, except for its reserved space, until this time.
    pub(crate) full_until: u64,
    /// The bytes of the snapshots that have created replicas here, if the run limits its disks.
    pub(crate) copied_bytes: u64,
    pub(crate) up: Option<RunningProcess>,
}

/// The volatile state of one incarnation of a process.
pub(crate) struct RunningProcess {
    threads: Vec<Thread>,
    pub(crate) role: SimRole,
    pub(crate) sending: OutgoingSnapshots,
    pub(crate) receiving: IncomingSnapshots,
    /// Tracks the liveness heartbeats between nodes, which replace the Raft heartbeats of quiescent
    /// groups.
    liveness: StoreLiveness,
    quiescent: Arc<QuiescentGroups>,
    pub(crate) monitor: SimMonitor,
    pub(crate) device: Device,
}

fn incarnation(node: NodeId, run_number: u64) -> u64 {
    (node.0 << 32) | run_number
}

impl Process {
    pub(crate) fn new(id: NodeId, clock: SimClock) -> Self {
        let disk = MemoryEngine::new();
        Self {
            id,
            clock,
            disk,
            run_number: 0,
            paused_until: 0,
            hangs_until: 0,
            throttled_until: 0,
            throttle_delay: 0,
            full_until: 0,
            copied_bytes: 0,
            up: None,
        }
    }

    /// Returns the current time on this process's clock.
    pub(crate) fn local_time(&self, cx: &SimContext) -> Instant {
        self.clock.read(cx.now())
    }

    /// Starts the process from its disk.
    pub(crate) fn start(&mut self, cx: &mut SimContext) -> Result<(), EngineError> {
        self.run_number += 1;
        let (node, run_number) = (self.id, self.run_number);
        let incarnation = incarnation(node, run_number);
        let mut now = self.local_time(cx);
        if cx.has_mutant(Mutant::VotesRightAfterRestart) {
            now = Instant(now.0.saturating_sub(10_000 * MS).max(1));
        }
        let (role, groups) = SimRole::start(node, run_number, incarnation, &self.disk, cx)?;
        let engine: Arc<dyn Engine> = Arc::new(self.disk.clone());
        let tick = Duration::from_millis(cx.settings.raft.tick_ms);
        let quiescent = Arc::new(QuiescentGroups::default());
        let mut options = cx.settings.raft.clone();
        if cx.has_mutant(Mutant::LeaseOutlivesPromise) {
            options.lease_ms = options.vote_promise_ms * 3 / 2;
        }
        if cx.has_mutant(Mutant::ElectionTimeoutTooLong) {
            options.election_ticks *= 3;
        }
        let support = Arc::new(StoreSupport::new(incarnation, options.lease_timing()));
        let mut liveness = StoreLiveness::new(node, incarnation, Arc::clone(&support));
        let bound = cx.settings.full_rate_neighbours.unwrap_or(usize::MAX);
        let pacing = liveness.allow_rest(&options, bound);
        let hang_timeout = match role {
            SimRole::Store(_) => STORE_HANG_TIMEOUT,
            SimRole::Member(_) => PLACEMENT_HANG_TIMEOUT,
        };
        let has_shipped_limit = cx.settings.overload.is_some() || cx.settings.script.is_some();
        let backlog_bytes = if has_shipped_limit { MAILBOX_BYTES } else { BACKLOG_BYTES };
        let limits = DiskLimits { hang_timeout, backlog_bytes };
        let (mut threads, disk_load) = (Vec::new(), Arc::default());
        for _ in 0..cx.settings.workers {
            let mut multi_raft =
                MultiRaft::new(options.clone(), engine.clone(), incarnation, raft_logger(), now);
            multi_raft.share_quiescent_groups(Arc::clone(&quiescent));
            multi_raft.share_support(Arc::clone(&support));
            multi_raft.share_pacing(Arc::clone(&pacing));
            if !cx.has_mutant(Mutant::BrokenLinksIgnored) {
                multi_raft.share_connectivity(liveness.links().connectivity());
            }
            let worker = Worker::new(multi_raft, tick, limits, self.local_time(cx))
                .with_disk_load(Arc::clone(&disk_load));
            threads.push(Thread::new(worker, cx.now()));
        }
        let delay = cx.random_in(StreamId::Process(node), (0, HEARTBEAT_INTERVAL));
        cx.schedule_after(delay, SimEvent::SendHeartbeats { node, run_number });
        cx.schedule_after(delay, SimEvent::Tick { node, run_number });
        let mut snapshots = cx.settings.snapshots;
        if role.member().is_some() {
            snapshots.rate *= 100;
        }
        let sending = OutgoingSnapshots::new(&snapshots, incarnation);
        let receiving = IncomingSnapshots::new(&snapshots, &self.disk, self.local_time(cx))?;
        let monitor = SimMonitor::new();
        self.up = Some(RunningProcess {
            threads,
            role,
            sending,
            receiving,
            liveness,
            quiescent,
            monitor,
            device: Device::new(cx.settings.workers, self.disk.stats().written_bytes, disk_load),
        });
        self.sample_disk(cx);
        for worker in 0..cx.settings.workers {
            self.wake(worker, cx);
        }
        for group in groups {
            self.post_event(api::RaftEvent::Create(Box::new(group)), cx);
        }
        Ok(())
    }

    /// Crashes the process. Only some of its unsynced writes survive.
    pub(crate) fn crash(&mut self, cx: &mut SimContext) {
        self.up = None;
        self.paused_until = 0;
        let mut kept = (0, 0);
        self.disk = self.disk.crash(|unsynced| {
            let survives = cx.random_in(StreamId::Disk(self.id), (0, unsynced as u64));
            kept = (survives, unsynced as u64);
            survives as usize
        });
        if cx.has_mutant(Mutant::AppliedWithoutData) {
            role::lose_data(self.id, &self.disk, cx);
        }
        cx.checks.proposals.forget(self.id);
        cx.checks.check_after_power_loss(self.id, &self.disk);
        cx.note(format_args!(
            "{} dies; {} of {} unsynced batches survive",
            self.id, kept.0, kept.1
        ));
    }

    /// Returns whether incarnation `run_number` is running.
    pub(crate) fn is_running_as(&self, run_number: u64) -> bool {
        self.up.is_some() && self.run_number == run_number
    }

    /// Returns the store role, if this is a running store.
    pub(crate) fn store(&self) -> Option<&StoreRole> {
        self.up.as_ref()?.role.store()
    }

    /// Returns the member role, if this is a running placement member.
    pub(crate) fn member(&self) -> Option<&MemberRole> {
        self.up.as_ref()?.role.member()
    }

    /// Returns whether this process knows the current address of `node`.
    fn knows_address_of(&self, node: NodeId, cx: &SimContext) -> bool {
        let moved_to = cx.moved_to(node);
        if let Some(member) = self.member().filter(|_| moved_to.is_some()) {
            return member.driver.address(node, &member.state) == moved_to.as_deref();
        }
        self.store().is_none_or(|store| {
            store
                .cluster_cache
                .address(node)
                .is_some_and(|known| moved_to.is_none_or(|it| it == known))
        })
    }

    /// Returns whether an incoming snapshot is admitted.
    fn admits(&self, message: &Envelope) -> bool {
        self.store().is_none_or(|store| admit_snapshot(&store.directory, message).is_ok())
    }

    fn running(&mut self) -> &mut RunningProcess {
        self.up.as_mut().expect("process should be running")
    }

    fn worker_of(&self, group: RegionId) -> usize {
        worker_index(group, self.up.as_ref().map_or(1, |up| up.threads.len()))
    }

    /// Posts an event to the worker that owns its group.
    pub(crate) fn post_event(&mut self, event: api::RaftEvent<SimToken>, cx: &mut SimContext) {
        use api::RaftEvent as E;
        let group = match &event {
            E::Message { envelope, .. } => RegionId(envelope.group),
            E::Propose { group, .. }
            | E::ChangeMembers { group, .. }
            | E::Read { group, .. }
            | E::RenewLease { group }
            | E::Wake { group }
            | E::LogDamaged { group }
            | E::TransferLeader { group, .. }
            | E::RaiseTerm { group, .. }
            | E::Destroy { group, .. }
            | E::Applied { group, .. }
            | E::SnapshotTaken { group, .. }
            | E::SnapshotSent { group, .. }
            | E::Installed { group, .. } => *group,
            E::Create(new) => new.group,
            E::Reconfigured(change) => change.group,
            E::Tick | E::LivenessHeartbeat { .. } | E::Unreachable { .. } => {
                unreachable!("events without a group are posted to every worker")
            }
        };
        self.post(self.worker_of(group), WorkerMsg::Event(event), cx);
    }

    /// Posts an event to every worker.
    fn post_to_all(&mut self, event: impl Fn() -> api::RaftEvent<SimToken>, cx: &mut SimContext) {
        for worker in 0..self.running().threads.len() {
            self.post(worker, WorkerMsg::Event(event()), cx);
        }
    }

    pub(crate) fn on_heartbeat(&mut self, from: NodeId, beat: &Beat, cx: &mut SimContext) {
        let incarnation = match cx.has_mutant(Mutant::RestartUnnoticed) {
            true => incarnation(from, 1),
            false => beat.incarnation,
        };
        let now = self.local_time(cx);
        let up = self.running();
        up.monitor.full.update(
            from,
            beat.disk_full && !cx.has_mutant(Mutant::FullFollowerDiskIgnored),
            now,
        );
        up.monitor.pressures.record(from, Pressure::reported_by(beat), now);
        let is_handled =
            !cx.has_mutant(Mutant::FollowerReplicasNotReported) && incarnation == beat.incarnation;
        let outcome = if is_handled {
            up.liveness.on_heartbeat(from, beat, now, &up.quiescent)
        } else {
            up.liveness.links().on_heartbeat(from, beat, now);
            HeartbeatOutcome { informs_workers: true, sends_round: false }
        };
        if outcome.informs_workers {
            self.post_to_all(|| api::RaftEvent::LivenessHeartbeat { from, incarnation }, cx);
        }
        if outcome.sends_round {
            self.send_round(cx);
        }
    }

    pub(crate) fn on_unreachable(&mut self, node: NodeId, cx: &mut SimContext) {
        self.post_to_all(|| api::RaftEvent::Unreachable { node }, cx);
    }

    /// Runs the periodic work of the store or placement member.
    pub(crate) fn tick(&mut self, cx: &mut SimContext) {
        let (node, run_number) = (self.id, self.run_number);
        cx.schedule_after(
            self.clock.to_virtual(TICK_INTERVAL),
            SimEvent::Tick { node, run_number },
        );
        self.sample_disk(cx);
        self.with_role(cx, |role, host| match role {
            SimRole::Store(store) => store.tick(host),
            SimRole::Member(member) => member.tick(host),
        });
    }

    /// Handles an incoming frame of Raft messages.
    pub(crate) fn on_frame(&mut self, from: NodeId, envelopes: Vec<Envelope>, cx: &mut SimContext) {
        for mut envelope in envelopes {
            if cx.has_mutant(Mutant::ClosedTimestampBeforeApplied) {
                envelope.fresh_commit = 0;
            }
            // Make all epochs of the node-level lease (`StoreSupport`) look equal.
            if cx.has_mutant(Mutant::SupportEpochIgnored) {
                envelope.support_epoch = envelope.support_epoch.min(1);
            }
            if cx.has_mutant(Mutant::RestartUnnoticed)
                && self.is_prevote_from_quiescent_leader(&envelope)
            {
                continue;
            }
            let worker = self.worker_of(RegionId(envelope.group));
            self.post(worker, WorkerMsg::Frame(from, vec![envelope]), cx);
        }
    }

    /// Returns whether this is a pre-vote request from a quiescent group's leader. Used only by the
    /// injected bug `Mutant::RestartUnnoticed`.
    fn is_prevote_from_quiescent_leader(&mut self, message: &Envelope) -> bool {
        let view = self.running().role.view(RegionId(message.group));
        message.kind == MessageType::MsgRequestPreVote as u32
            && view.is_some_and(|it| {
                it.is_quiescent() && it.leader() == Some(PeerId(message.from_peer))
            })
    }

    pub(crate) fn send_heartbeats(&mut self, cx: &mut SimContext) {
        let (node, run_number) = (self.id, self.run_number);
        cx.schedule_after(
            self.clock.to_virtual(HEARTBEAT_INTERVAL),
            SimEvent::SendHeartbeats { node, run_number },
        );
        self.send_round(cx);
    }

    /// Sends a round of liveness heartbeats, unless a worker is stalled.
    fn send_round(&mut self, cx: &mut SimContext) {
        let (node, now, local) = (self.id, cx.now(), self.local_time(cx));
        let time_ms = self.placement_ms(local, cx);
        let up = self.running();
        if up
            .threads
            .iter()
            .any(|thread| Instant(now).since(Instant(thread.last_turn)) >= STALL_TIMEOUT)
        {
            return;
        }
        let to: Vec<NodeId> = up
            .threads
            .iter()
            .flat_map(|thread| thread.worker().multi_raft().neighbours())
            .collect();
        if let Some(store) = up.role.store() {
            up.liveness.links().set_placement_contact(store.placement_contact());
            up.liveness.links().set_disk_level(up.monitor.detector.disk_level());
            if !cx.has_mutant(Mutant::LogsIgnoreFreeSpace) {
                up.liveness
                    .links()
                    .set_log_budget(up.monitor.detector.log_budget(), up.threads.len());
            }
        }
        let pressure = up.monitor.pressures.last(node);
        for (to, mut beat) in up.liveness.heartbeats(&to, time_ms, local, &up.quiescent) {
            pressure.attach(&mut beat);
            if cx.has_mutant(Mutant::SupportEpochIgnored) {
                beat.support.get_or_insert_default().epoch = 1;
            }
            if self.knows_address_of(to, cx) {
                cx.send(node, to, LinkLane::Beats, Body::Beat(Box::new(beat)));
            }
        }
    }

    /// Returns the store's estimate of placement's clock, used for closed timestamps.
    fn placement_ms(&self, now: Instant, cx: &SimContext) -> u64 {
        let time_ms = self.store().map_or(0, |store| store.time_ms(now));
        cx.checks.clock.record(time_ms, cx.now());
        time_ms
    }

    /// Runs `act` on the store or placement member, then posts the Raft events that it produced.
    pub(crate) fn with_role<R>(
        &mut self,
        cx: &mut SimContext,
        act: impl FnOnce(&mut SimRole, &mut Host<'_>) -> R,
    ) -> R {
        let now = self.local_time(cx);
        let (node, run_number) = (self.id, self.run_number);
        let up = self.up.as_mut().expect("process should be running");
        let (disk, monitor, liveness) = (&self.disk, &up.monitor, &up.liveness);
        let mut host = Host {
            node,
            run_number,
            now,
            cx,
            disk,
            monitor,
            liveness,
            device: &up.device,
            raft_events: Vec::new(),
            pause: 0,
        };
        let result = act(&mut up.role, &mut host);
        let (mail, pause) = (host.raft_events, host.pause);
        if pause > 0 {
            cx.note(format_args!("{node} stalls for {} ms", pause / MS));
            self.paused_until = self.paused_until.max(cx.now() + pause);
        }
        for event in mail {
            self.post_event(event, cx);
        }
        result
    }

    /// Like [`Process::with_role`] for a store. Does nothing on a placement member.
    pub(crate) fn with_store<R>(
        &mut self,
        cx: &mut SimContext,
        act: impl FnOnce(&mut StoreRole, &mut Host<'_>) -> R,
    ) -> Option<R> {
        self.with_role(cx, |role, host| match role {
            SimRole::Store(store) => Some(act(store, host)),
            SimRole::Member(_) => None,
        })
    }
}
