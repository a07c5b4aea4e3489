//! Adapts the applier to the `StateMachine` trait of the production Raft workers.

use std::sync::Arc;

use quorate_consensus::api::{ApplyTask, MergeNotice, SnapshotInstall};
use quorate_consensus::snapshot::SnapshotSource;
use quorate_consensus::worker::{ApplyOutcome, InstallOutcome, StateMachine};
use quorate_engine::EngineError;
use quorate_proto::{PeerId, RegionId};

use super::apply::{AppliedRequest, Applier, SharedApplier};

/// Receives the results of applied requests.
pub trait ApplyListener<T>: Clone + Send + 'static {
    /// Drains the responses from the vector, keeping its capacity. Runs on a Raft worker thread
    /// after each [`StateMachine::apply`] that produces responses, so it must not block.
    fn on_applied(&mut self, responses: &mut Vec<AppliedRequest<T>>);
}

/// An [`Applier`] and the listener for its responses.
pub struct StoreMachine<T, A> {
    applier: Arc<SharedApplier>,
    listener: A,
    /// Empty between calls.
    buffer: Vec<AppliedRequest<T>>,
}

impl<T, A: ApplyListener<T>> StoreMachine<T, A> {
    /// Creates the state machine.
    pub fn new(applier: Applier, listener: A) -> Self {
        let applier = Arc::new(SharedApplier::new(applier));
        Self { applier, listener, buffer: Vec::new() }
    }

    /// Returns the applier for unsafe recovery, which bypasses the log. Locking it pauses apply.
    pub fn applier(&self) -> Arc<SharedApplier> {
        Arc::clone(&self.applier)
    }
}

impl<T: Send + 'static, A: ApplyListener<T>> StateMachine for StoreMachine<T, A> {
    type Token = T;

    fn fork(&mut self) -> Option<Self> {
        let (applier, listener) = (self.applier(), self.listener.clone());
        Some(Self { applier, listener, buffer: Vec::new() })
    }

    fn apply(&mut self, tasks: Vec<ApplyTask<T>>) -> Result<ApplyOutcome, EngineError> {
        let outcome = self.applier.apply(tasks, &mut self.buffer);
        // Deliver even after an error: the writes behind these responses have succeeded.
        if !self.buffer.is_empty() {
            self.listener.on_applied(&mut self.buffer);
            self.buffer.clear();
        }
        outcome
    }

    fn snapshot(&mut self, group: RegionId) -> Result<Option<SnapshotSource>, EngineError> {
        self.applier.lock().snapshot(group)
    }

    fn install(&mut self, install: SnapshotInstall) -> Result<InstallOutcome, EngineError> {
        self.applier.begin_install(install)?.finish()
    }

    fn destroy(&mut self, group: RegionId, peer: PeerId) -> Result<(), EngineError> {
        self.applier.lock().remove_replica(group, peer).map(drop)
    }

    fn on_merge_notice(
        &mut self,
        notification: MergeNotice,
    ) -> Result<Vec<(RegionId, PeerId)>, EngineError> {
        Ok(self.applier.lock().on_merge_notification(notification).into_iter().collect())
    }
}
