//! Tracks the consistency checks that local replicas take part in. A check's *marker* is a no-op
//! Raft command that carries its id. Each replica takes an engine snapshot right after it applies
//! the marker, so that all replicas checksum the state at the same log index.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::EngineError;
use quorate_proto::rate_limit::ByteLimiter;
use quorate_proto::{LogIndex, PeerId, RegionId};
use quorate_server::machine::Machine;
use quorate_server::metrics::Exposition;
use tokio::sync::oneshot;
use tonic::Status;

use crate::api::{ApplyTask, MergeNotice, SnapshotInstall};
use crate::consistency::{
    CheckHistory, CheckId, ConsistencyVerdict, PendingCheck, apply_with_markers,
};
use crate::shell::clock;
use crate::snapshot::SnapshotSource;
use crate::worker::{ApplyOutcome, InstallOutcome, StateMachine};

/// Maximum number of concurrent checks in a process. Each holds one engine snapshot and one thread.
/// Checks beyond the limit get no checksum from this process.
const MAX_CHECKS: usize = 8;
/// Bytes per second that all checks of a process read together, on a small machine.
const READ_RATE: u64 = 32 << 20;

/// The state that all checks of a process share.
pub struct LocalChecks {
    open: Mutex<BTreeMap<CheckId, OpenCheck>>,
    limiter: Mutex<ByteLimiter>,
    pub(in crate::shell) history: Mutex<CheckHistory>,
}

struct OpenCheck {
    group: RegionId,
    /// Delivers the snapshot to the check. `None` once the marker has been applied.
    snapshot: Option<oneshot::Sender<SnapshotSource>>,
}

/// Unregisters a check when dropped, which also cancels its computation.
pub(super) struct CheckGuard(Arc<LocalChecks>, CheckId);

impl Drop for CheckGuard {
    fn drop(&mut self) {
        self.0.open.lock().remove(&self.1);
    }
}

impl Default for LocalChecks {
    fn default() -> Self {
        let limiter = Mutex::new(ByteLimiter::new(READ_RATE * Machine::current().scale()));
        Self { open: Mutex::default(), limiter, history: Mutex::default() }
    }
}

impl LocalChecks {
    /// Starts watching for a check's marker. The returned receiver gets the snapshot that is taken
    /// when the marker is applied.
    pub(super) fn open(
        self: &Arc<Self>,
        PendingCheck { group, id }: PendingCheck,
    ) -> Result<(CheckGuard, oneshot::Receiver<SnapshotSource>), Status> {
        let mut open = self.open.lock();
        if open.len() >= MAX_CHECKS || open.contains_key(&id) {
            let message =
                format!("{MAX_CHECKS} checks are already running on that node; retry later");
            return Err(Status::resource_exhausted(message));
        }
        let (sender, receiver) = oneshot::channel();
        open.insert(id, OpenCheck { group, snapshot: Some(sender) });
        Ok((CheckGuard(Arc::clone(self), id), receiver))
    }

    /// Returns false once the check has ended, or its replica was replaced or removed.
    pub(super) fn is_open(&self, id: CheckId) -> bool {
        self.open.lock().contains_key(&id)
    }

    /// Returns how long the rate limit requires a check to pause after reading `bytes`.
    pub(super) fn pause_for(&self, bytes: u64) -> Duration {
        self.limiter.lock().take(bytes, clock::now())
    }

    pub(in crate::shell) fn write_metrics(&self, page: &mut Exposition) {
        let history = self.history.lock();
        let name = "quorate_consistency_checks_total";
        let mut family =
            page.labeled_counter(name, "Consistency checks that this process led, by verdict.");
        for outcome in ConsistencyVerdict::NAMES {
            family.sample(&[("verdict", outcome)], history.verdict_count(outcome));
        }
        let help = "Local Raft groups in which no majority of replicas has the same checksum.";
        page.gauge("quorate_consistency_unresolved", help, history.unresolved_count());
    }

    fn pending(&self) -> Vec<PendingCheck> {
        let open = self.open.lock();
        let waiting = open.iter().filter(|(_, check)| check.snapshot.is_some());
        waiting.map(|(id, check)| PendingCheck { group: check.group, id: *id }).collect()
    }

    fn cancel(&self, group: RegionId) {
        self.open.lock().retain(|_, check| check.group != group);
    }
}

/// A state machine that takes a snapshot at the marker of each running check.
pub struct CheckedMachine<M> {
    machine: M,
    checks: Arc<LocalChecks>,
}

impl<M: StateMachine> CheckedMachine<M> {
    /// Wraps `machine`.
    pub fn new(machine: M, checks: &Arc<LocalChecks>) -> Self {
        Self { machine, checks: Arc::clone(checks) }
    }

    fn on_marker_applied(&mut self, PendingCheck { group, id }: PendingCheck, index: LogIndex) {
        let sender = self.checks.open.lock().get_mut(&id).and_then(|check| check.snapshot.take());
        // A replica that dropped the entry, or cannot take a snapshot, contributes no checksum.
        if let Some(sender) = sender
            && let Ok(Some(source)) = self.machine.snapshot(group)
            && source.index == index
        {
            let _ = sender.send(source);
        }
    }
}

impl<M: StateMachine> StateMachine for CheckedMachine<M> {
    type Token = M::Token;

    fn fork(&mut self) -> Option<Self> {
        Some(Self::new(self.machine.fork()?, &self.checks))
    }

    fn apply(&mut self, tasks: Vec<ApplyTask<M::Token>>) -> Result<ApplyOutcome, EngineError> {
        let pending = self.checks.pending();
        let apply = |this: &mut Self, tasks| this.machine.apply(tasks);
        apply_with_markers(self, &pending, tasks, apply, Self::on_marker_applied)
    }

    fn snapshot(&mut self, group: RegionId) -> Result<Option<SnapshotSource>, EngineError> {
        self.machine.snapshot(group)
    }

    fn install(&mut self, install: SnapshotInstall) -> Result<InstallOutcome, EngineError> {
        // Cancel the group's checks, because their verdicts would not apply to the new data.
        self.checks.cancel(install.group);
        self.machine.install(install)
    }

    fn on_merge_notice(
        &mut self,
        notice: MergeNotice,
    ) -> Result<Vec<(RegionId, PeerId)>, EngineError> {
        self.machine.on_merge_notice(notice)
    }

    fn destroy(&mut self, group: RegionId, peer: PeerId) -> Result<(), EngineError> {
        self.checks.cancel(group);
        self.checks.history.lock().forget(group);
        self.machine.destroy(group, peer)
    }
}
