//! Sends and receives liveness heartbeats (see [`crate::liveness`]).

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::Beat;
use tokio::sync::watch;

use super::links::{Links, NodeIdentity};
use super::witness::Witness;
use super::worker::Pulse;
use super::{Monitor, clock};
use crate::engine::EngineError;
use crate::liveness::{BEAT, STALL, StoreLiveness, Vouched};
use crate::quiescence::QuiescentGroups;
use crate::view::Quiesced;

/// The liveness state shared by the heartbeat task and the peer service.
pub(super) struct Beats {
    liveness: Mutex<StoreLiveness>,
    quiescent: Arc<QuiescentGroups>,
    monitor: Arc<Monitor>,
}

impl Beats {
    pub(super) fn new(
        identity: NodeIdentity,
        quiescent: Arc<QuiescentGroups>,
        monitor: Arc<Monitor>,
    ) -> Self {
        let liveness = Mutex::new(StoreLiveness::new(identity.node, identity.incarnation));
        Self { liveness, quiescent, monitor }
    }

    /// Handles a heartbeat from another node.
    pub(super) fn heard(&self, from: NodeId, beat: &Beat) {
        self.monitor.heard(from, beat.disk_full, clock::now());
        self.liveness.lock().heard(from, beat, clock::now(), &self.quiescent);
    }

    /// See [`StoreLiveness::vouched`].
    pub(super) fn vouched(&self, quiesced: Quiesced) -> Option<Vouched> {
        self.liveness.lock().vouched(quiesced)
    }

    fn make(&self, to: &[NodeId], time_ms: u64) -> Vec<(NodeId, Beat)> {
        self.liveness.lock().beats(to, time_ms, clock::now(), &self.quiescent)
    }
}

/// Sends heartbeats while all workers make progress. `placement_ms` reads placement's clock.
pub(super) async fn send_beats(
    beats: Arc<Beats>,
    links: Arc<Links>,
    witness: Arc<Witness>,
    pulses: Vec<Arc<Pulse>>,
    placement_ms: impl Fn(crate::time::Instant) -> u64 + Send,
    failed: watch::Receiver<Option<Arc<EngineError>>>,
) {
    let mut interval = tokio::time::interval(BEAT);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while failed.has_changed().is_ok() {
        interval.tick().await;
        let now = clock::now();
        if !pulses.iter().all(|pulse| pulse.beats(now, STALL)) {
            continue;
        }
        let mut to: Vec<NodeId> = Vec::new();
        for pulse in &pulses {
            to.extend(pulse.neighbours.lock().iter());
        }
        // Read the clock before the digests, so that a group counted as quiescent has had no write
        // since that time.
        let time_ms = placement_ms(now);
        let disk_full = beats.monitor.is_full();
        for (node, mut beat) in beats.make(&to, time_ms) {
            beat.vouches.push(witness.progress());
            links.beat(node, Beat { disk_full, ..beat });
        }
    }
}
