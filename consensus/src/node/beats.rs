//! Beats: "this process is alive, its raft workers move, and this is what sleeps".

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

/// What beats say, and what was heard in them.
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

    /// A beat came.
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

/// Sends beats for as long as all workers move. `placement_ms`: placement's clock.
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
        // The clock first: what sleeps afterwards slept then, or nothing had happened since.
        let time_ms = placement_ms(now);
        let disk_full = beats.monitor.is_full();
        for (node, mut beat) in beats.make(&to, time_ms) {
            beat.vouches.push(witness.progress());
            links.beat(node, Beat { disk_full, ..beat });
        }
    }
}
