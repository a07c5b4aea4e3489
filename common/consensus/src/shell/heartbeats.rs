//! Sends and receives liveness heartbeats (see [`crate::liveness`]).

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_engine::EngineError;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::Beat;
use quorate_proto::wire::placement::LateHeartbeats;
use tokio::sync::{Notify, watch};

use super::links::{Links, NodeIdentity};
use super::witness::Witness;
use super::worker::WorkerStatus;
use super::{Monitor, RaftCallbacks, clock};
use crate::liveness::connectivity::SharedConnectivity;
use crate::liveness::pacing::{FULL_RATE_NEIGHBOURS, SharedPacing};
use crate::liveness::pressure::Pressure;
use crate::liveness::quiescence::{QuiescentGroups, QuiescentPeriod};
use crate::liveness::support::StoreSupport;
use crate::liveness::{HEARTBEAT_INTERVAL, QuiescenceProof, STALL_TIMEOUT, StoreLiveness};
use crate::options::RaftOptions;

/// The liveness state shared by the heartbeat task and the peer service.
pub(super) struct Heartbeats {
    liveness: Mutex<StoreLiveness>,
    quiescent: Arc<QuiescentGroups>,
    monitor: Arc<Monitor>,
    pacing: SharedPacing,
    /// Requests an extra round of heartbeats.
    alerted: Notify,
}

impl Heartbeats {
    pub(super) fn new(
        identity: NodeIdentity,
        options: &RaftOptions,
        quiescent: Arc<QuiescentGroups>,
        support: Arc<StoreSupport>,
        monitor: Arc<Monitor>,
    ) -> Self {
        let mut liveness = StoreLiveness::new(identity.node, identity.incarnation, support);
        let pacing = liveness.allow_rest(options, FULL_RATE_NEIGHBOURS);
        Self { liveness: Mutex::new(liveness), quiescent, monitor, pacing, alerted: Notify::new() }
    }

    /// Handles a heartbeat from another node. Returns true if the workers must be told of it.
    pub(super) fn on_heartbeat(&self, from: NodeId, heartbeat: &Beat) -> bool {
        self.monitor.update_disk_full(from, heartbeat.disk_full, clock::now());
        self.monitor.record_pressure(from, Pressure::reported_by(heartbeat));
        let outcome =
            self.liveness.lock().on_heartbeat(from, heartbeat, clock::now(), &self.quiescent);
        if outcome.sends_round {
            self.alerted.notify_one();
        }
        outcome.informs_workers
    }

    /// Returns the times up to which liveness heartbeats confirm that a group stayed quiescent; see
    /// [`StoreLiveness::proof`].
    pub(super) fn quiescence_proof(&self, quiesced: QuiescentPeriod) -> Option<QuiescenceProof> {
        self.liveness.lock().proof(quiesced)
    }

    /// Returns the handle through which workers read the state of the links.
    pub(super) fn connectivity(&self) -> SharedConnectivity {
        self.liveness.lock().links().connectivity()
    }

    /// Returns the handle through which workers learn which nodes rest.
    pub(super) fn pacing(&self) -> SharedPacing {
        Arc::clone(&self.pacing)
    }

    /// See [`StoreLiveness::late_heartbeats`].
    pub(super) fn late(&self) -> Vec<LateHeartbeats> {
        self.liveness.lock().late_heartbeats()
    }

    fn build(&self, to: &[NodeId], time_ms: u64) -> Vec<(NodeId, Beat)> {
        self.liveness.lock().heartbeats(to, time_ms, clock::now(), &self.quiescent)
    }
}

/// Sends heartbeats while all workers make progress.
pub(super) async fn send_heartbeats<T: 'static>(
    heartbeats: Arc<Heartbeats>,
    links: Arc<Links>,
    witness: Arc<Witness>,
    worker_statuses: Vec<Arc<WorkerStatus>>,
    callbacks: Arc<dyn RaftCallbacks<T>>,
    failed: watch::Receiver<Option<Arc<EngineError>>>,
) {
    let mut interval = tokio::time::interval(HEARTBEAT_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while failed.has_changed().is_ok() {
        tokio::select! {
            _ = interval.tick() => {}
            () = heartbeats.alerted.notified() => {}
        }
        let now = clock::now();
        if !worker_statuses
            .iter()
            .all(|worker_status| worker_status.is_making_progress(now, STALL_TIMEOUT))
        {
            continue;
        }
        let mut to: Vec<NodeId> = Vec::new();
        for worker_status in &worker_statuses {
            to.extend(worker_status.neighbours.lock().iter());
        }
        // Read the clock before `build` looks up which groups are quiescent, so that a group
        // counted as quiescent has had no write since that time.
        let time_ms = callbacks.placement_ms(now);
        if let Some(at) = callbacks.placement_contact() {
            let disk_level = heartbeats.monitor.disk_level();
            let log_budget = heartbeats.monitor.log_budget();
            let mut liveness = heartbeats.liveness.lock();
            liveness.links().set_placement_contact(at);
            liveness.links().set_disk_level(disk_level);
            liveness.links().set_log_budget(log_budget, worker_statuses.len());
        }
        let pressure = heartbeats.monitor.own_pressure();
        for (node, mut heartbeat) in heartbeats.build(&to, time_ms) {
            pressure.attach(&mut heartbeat);
            // Add the sequence number of our latest fsync, so that peers can detect if this node
            // later restarts from an older copy of its data directory.
            heartbeat.sync_number = witness.durable_sync_number();
            links.send_heartbeat(node, heartbeat);
        }
        let connectivity = Arc::clone(&heartbeats.connectivity().lock());
        let liveness = heartbeats.liveness.lock();
        links
            .adjust_keepalives(|node| liveness.is_quiet(node), |node| connectivity.is_broken(node));
    }
}
