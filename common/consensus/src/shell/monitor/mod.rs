//! Monitors the host of a node and exposes its [conditions](crate::host::conditions): ongoing
//! faults such as a full or stalled disk.
//!
//! Liveness heartbeats also carry the disk-full state, so leaders learn of a full follower quickly
//! and without placement (`docs/design/engine.md#full-disks`).

mod metrics;
mod pressure;
mod report;
mod sample;
mod scrub;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_proto::NodeId;
use quorate_proto::wire::placement::incident::Level;
use quorate_server::EventSink;

use super::consistency::LocalChecks;
use super::links::NodeIdentity;
use crate::host::conditions::{ConditionKind, DiskLevel, FaultDetector, FullDisks, MachineSample};
use crate::liveness::pressure::NodePressures;
use crate::time::Instant;

/// The health state of a node's host. Sampling starts with
/// [`Node::watch_machine`](super::Node::watch_machine).
pub struct Monitor {
    identity: NodeIdentity,
    dir: OnceLock<PathBuf>,
    checks: OnceLock<Arc<LocalChecks>>,
    detector: Mutex<FaultDetector>,
    full_disks: Mutex<FullDisks>,
    pressures: Mutex<NodePressures>,
    /// Cached flags, so that the request path takes no lock on a healthy node.
    any_full: AtomicBool,
    any_pressure: AtomicBool,
    stalled: AtomicBool,
    scrub: metrics::ScrubMetrics,
    write_stalls: pressure::StallMetrics,
}

impl Monitor {
    pub(super) fn new(identity: NodeIdentity) -> Self {
        Self {
            identity,
            dir: OnceLock::new(),
            checks: OnceLock::new(),
            detector: Mutex::default(),
            full_disks: Mutex::default(),
            pressures: Mutex::default(),
            any_full: AtomicBool::new(false),
            any_pressure: AtomicBool::new(false),
            stalled: AtomicBool::new(false),
            scrub: metrics::ScrubMetrics::default(),
            write_stalls: pressure::StallMetrics::default(),
        }
    }

    /// Returns true while the local disk is stalled.
    pub fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Returns true while the local disk is full.
    pub fn is_full(&self) -> bool {
        self.full_nodes().contains(&self.identity.node)
    }

    /// Returns how much of its reserve the local disk has left.
    pub fn disk_level(&self) -> DiskLevel {
        self.detector.lock().disk_level()
    }

    /// Returns how often this process has not run for half a second or more.
    pub fn freezes(&self) -> u64 {
        self.detector.lock().freezes
    }

    /// Returns the free space below which the local disk is full.
    pub fn reserved_bytes(&self) -> u64 {
        self.detector.lock().reserved_bytes()
    }

    /// See [`FaultDetector::log_budget`].
    pub(super) fn log_budget(&self) -> Option<u64> {
        self.detector.lock().log_budget()
    }

    /// See [`FaultDetector::fits_reserve`].
    pub(super) fn fits_reserve(&self, bytes: u64) -> bool {
        self.detector.lock().fits_reserve(bytes)
    }

    /// See [`FaultDetector::gains_space_from`].
    pub(super) fn gains_space_from(&self, bytes: u64, replaced: u64, needed: u64) -> bool {
        self.detector.lock().gains_space_from(bytes, replaced, needed)
    }

    /// Returns the nodes with a full disk, among this one and those that share a group with it.
    pub fn full_nodes(&self) -> Vec<NodeId> {
        match self.any_full.load(Ordering::Relaxed) {
            true => self.full_disks.lock().nodes(),
            false => Vec::new(),
        }
    }

    /// Checks that the disk has space to receive a file of `bytes`.
    ///
    /// # Errors
    /// Fails if there is not enough space. The message is returned to the sender.
    pub fn check_space(&self, bytes: u64) -> Result<(), String> {
        if self.detector.lock().has_space_for(bytes) {
            return Ok(());
        }
        let mib = bytes.div_ceil(1 << 20);
        Err(format!("the receiver's disk has no free space for {mib} MiB beyond reserved space"))
    }

    /// Sets or clears the condition `replica-saved`.
    pub fn set_saved_replicas(&self, text: Option<String>) {
        self.detector.lock().set_saved_replicas(text);
    }

    /// Logs `text` and reports it as a cluster event. It is displayed after this process's name.
    pub fn record_event(&self, level: Level, kind: &str, text: String) {
        self.detector.lock().record_incident(level, kind, text);
    }

    /// Records an event for each damaged file that the engine has repaired by itself.
    pub fn report_repairs(&self, files: Vec<String>) {
        for file in files {
            let text = format!("found a damaged file ({file}) and replaced it without loss");
            self.record_event(Level::Warning, "damage-found", text);
        }
    }

    /// Sets or clears the description of data corruption found by `source`; see
    /// [`FaultDetector::set_damage`].
    pub fn set_damage(&self, source: &'static str, text: Option<String>) {
        self.detector.lock().set_damage(source, text);
    }

    /// Includes the results of consistency checks in reports and metrics from now on.
    pub(super) fn watch_checks(&self, checks: Arc<LocalChecks>) {
        assert!(self.checks.set(checks).is_ok(), "watch_checks was called twice");
    }

    /// Records whether a node reports its disk as full.
    pub(super) fn update_disk_full(&self, node: NodeId, is_full: bool, now: Instant) {
        let mut full = self.full_disks.lock();
        full.update(node, is_full, now);
        self.any_full.store(!full.is_empty(), Ordering::Relaxed);
    }

    fn observe(&self, sample: MachineSample) {
        let mut detector = self.detector.lock();
        detector.observe(sample);
        self.stalled.store(detector.is_active(ConditionKind::DiskStalled), Ordering::Relaxed);
        self.update_disk_full(
            self.identity.node,
            detector.is_active(ConditionKind::DiskFull),
            sample.now,
        );
    }
}

impl EventSink for Monitor {
    fn record_event(&self, level: Level, kind: &str, text: String) {
        Monitor::record_event(self, level, kind, text);
    }
}
