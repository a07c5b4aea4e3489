//! Disk fault detection of a simulated process.

use quorate_consensus::host::conditions::{
    ConditionKind, FaultDetector, FullDisks, MachineSample, SAMPLE_INTERVAL,
};
use quorate_consensus::liveness::pressure::{NodePressures, Pressure};
use quorate_consensus::time::Instant;
use quorate_engine::{Engine as _, Space};
use quorate_proto::NodeId;

use super::Process;
use crate::cx::SimContext;
use crate::event_queue::MS;

const CAPACITY: u64 = 1 << 30;
const RESERVE: u64 = 1 << 20;

/// Detects a full or stalled local disk, and tracks each node's full disk and write pressure.
pub(crate) struct SimMonitor {
    pub(crate) detector: FaultDetector,
    pub(crate) full: FullDisks,
    pub(crate) pressures: NodePressures,
    /// The last sample of a disk whose size the run limits.
    pub(crate) space: Option<Space>,
    /// When the next sample is taken.
    due: Instant,
}

impl SimMonitor {
    pub(super) fn new() -> Self {
        let detector = FaultDetector::new(RESERVE);
        Self {
            detector,
            full: FullDisks::default(),
            pressures: NodePressures::default(),
            space: None,
            due: Instant::default(),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.detector.is_active(ConditionKind::DiskFull)
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.detector.is_active(ConditionKind::DiskStalled)
    }
}

impl Process {
    /// Samples the disk state if a sample is due. A full disk still has reserved space, so writes
    /// do not fail.
    pub(super) fn sample_disk(&mut self, cx: &SimContext) {
        let (node, now) = (self.id, self.local_time(cx));
        let available = if cx.now() < self.full_until { RESERVE / 4 * 3 } else { CAPACITY / 2 };
        if now < self.running().monitor.due {
            return;
        }
        let limited = cx.settings.overload.map(|it| Space {
            capacity: it.disk_bytes,
            available: it.disk_bytes.saturating_sub(self.disk.stats().memtable_bytes),
        });
        let space = limited.or(Some(Space { capacity: CAPACITY, available }));
        let up = self.running();
        up.monitor.space = limited;
        let last_progress = up.threads.iter().map(|thread| thread.last_progress(now)).min();
        let monitor = &mut up.monitor;
        monitor.due = now + SAMPLE_INTERVAL;
        monitor.detector.observe(MachineSample {
            now,
            space,
            last_progress,
            ..MachineSample::default()
        });
        monitor.full.update(node, monitor.is_full(), now);
        monitor.pressures.forget_silent(now);
        monitor.pressures.record(node, pressure(node, cx), now);
    }
}

/// Returns a node's write pressure. The in-memory engine has no compactions, so the pressure
/// follows a schedule: every fourth node is stalled for the whole fault phase, and the others vary.
fn pressure(node: NodeId, cx: &SimContext) -> Pressure {
    const CYCLE: [u64; 5] = [0, 60, 150, 0, 120];
    if !(cx.settings.write_pressure && cx.net.faulty) {
        return Pressure::NONE;
    }
    let phase = (cx.now() / (1_500 * MS) + node.0) as usize % CYCLE.len();
    if node.0.is_multiple_of(4) { Pressure::MAX } else { Pressure::from_percent(CYCLE[phase]) }
}
