//! Hands each request that changes something to the part of the leader that decides it. That part
//! documents when it refuses.

use quorate_consensus::time::Instant;
use quorate_proto::phrase::Phrase;
use quorate_proto::wire::placement_state::ChangeReceipt;
use quorate_proto::{KeyRange, NodeId, RegionId, StoreId, generation};

use super::deadlocks::DeadlockDetector;
use super::membership::drains::{DrainRefusal, drain_store};
use super::membership::placement_membership::{change_placement_member, retry_join};
use super::membership::seats::cancel_handover;
use super::membership::store::{RemovalInputs, RemovalOptions, RemoveRefusal, Replacement};
use super::raft_progress::RaftProgress;
use super::running::{MemberAction, TransferRefusal};
use super::{Leader, Parts};
use crate::core::changes::lifecycle::MemberChange;
use crate::core::changes::operators::{OperatorCandidate, OperatorError};
use crate::core::cluster::events::Severity;
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;

/// Regions and their replicas.
impl Leader {
    /// Starts a split on request.
    pub fn split(
        &mut self,
        candidate: OperatorCandidate,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        let now_ms = self.time_ms(now);
        let tree = self.reports.tree();
        let region = candidate.region;
        let goal = candidate.goal.clone();
        self.rounds.on_split_requested(region, now_ms);
        let id = self.changes.split(tree, candidate, now_ms, &mut self.journal)?;
        self.rounds.on_split_started(tree, region, &goal, now_ms);
        Ok(id)
    }

    /// Starts a merge that a user requested, into the best neighbour if `into` is `None`.
    pub fn merge(
        &mut self,
        state: &ClusterState,
        region: RegionId,
        into: Option<RegionId>,
        now: Instant,
    ) -> Result<(u64, RegionId), OperatorError> {
        self.apply_settings(state);
        let Parts { facts, health, journal, changes, rounds, .. } = self.parts(state, now);
        let view = rounds.view(&facts, health, changes);
        changes.merge(&facts, &view, region, into, journal)
    }

    /// Queues a region to be scattered with the other regions of the scatter group `group`. Returns
    /// false if the region is unknown or too many are queued.
    pub fn scatter(&mut self, region: RegionId, group: &str, now: Instant) -> bool {
        self.reports.tree().get(region).is_some() && self.rounds.scatter(region, group, now)
    }

    /// Starts a leader transfer on request, preempting any running transfer of the region.
    pub fn transfer(
        &mut self,
        region: RegionId,
        to: StoreId,
        now: Instant,
    ) -> Result<Option<u64>, TransferRefusal> {
        let now_ms = self.time_ms(now);
        self.changes.transfer(self.reports.tree(), self.health.slow_stores(), region, to, now_ms)
    }

    /// Starts an operator.
    pub fn start_operator(
        &mut self,
        state: &ClusterState,
        candidate: OperatorCandidate,
        force: bool,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        self.apply_settings(state);
        let Parts { facts, journal, changes, .. } = self.parts(state, now);
        changes.start_operator(&facts, None, candidate, force, journal)
    }

    /// Starts a change of a region's replicas on request.
    pub fn change_replica(
        &mut self,
        state: &ClusterState,
        region: RegionId,
        change: MemberChange,
        force: bool,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        self.apply_settings(state);
        let Parts { facts, journal, changes, .. } = self.parts(state, now);
        changes.change_replica(&facts, region, change, force, journal)
    }

    /// Applies an administrative action to one replica. Returns the operator id, or 0 for none.
    pub fn change_member(
        &mut self,
        state: &ClusterState,
        region: RegionId,
        store: StoreId,
        action: MemberAction,
        force: bool,
        now: Instant,
    ) -> Result<u64, OperatorError> {
        let now_ms = self.time_ms(now);
        match action {
            MemberAction::Change(change) => self.change_replica(state, region, change, force, now),
            MemberAction::Hold | MemberAction::Release => {
                let held = action == MemberAction::Hold;
                self.changes.set_held(region, store.into(), held, now_ms, &mut self.journal)?;
                Ok(0)
            }
            MemberAction::Cancel => {
                let id = self.changes.operator_of_member(region, store)?;
                self.cancel(id, now)?;
                Ok(id)
            }
        }
    }

    /// Cancels an operator and rolls back the changes that it started.
    pub fn cancel(&mut self, id: u64, now: Instant) -> Result<(), OperatorError> {
        let now_ms = self.time_ms(now);
        let operator = self.changes.cancel(self.reports.tree(), id, now_ms, &mut self.journal)?;
        self.rounds.on_cancelled(&operator, now);
        Ok(())
    }

    /// Hands the [unexplained learners](Self::unexplained_learners) of one store, or of all, to the
    /// replica checker for removal.
    pub fn prune_learners(&mut self, state: &ClusterState, store: Option<StoreId>, now: Instant) {
        self.apply_settings(state);
        let Parts { facts, changes, .. } = self.parts(state, now);
        changes.prune_learners(&facts, store);
    }
}

/// Stores.
impl Leader {
    /// Approves or cancels the removal of a store. Returns the command to replicate and the number
    /// of replicas that must move. The store counts as leaving as soon as its removal is approved.
    pub fn remove_store(
        &mut self,
        state: &ClusterState,
        id: StoreId,
        cancel: bool,
        dead: bool,
        now: Instant,
    ) -> Result<(Command, u64), RemoveRefusal> {
        self.approve_removal(state, id, RemovalOptions { cancel, dead, shrink: false }, now)
    }

    /// Like [`Leader::remove_store`], with all options.
    pub fn approve_removal(
        &mut self,
        state: &ClusterState,
        id: StoreId,
        options: RemovalOptions,
        now: Instant,
    ) -> Result<(Command, u64), RemoveRefusal> {
        let Parts { facts, health, changes, rounds, membership, .. } = self.parts(state, now);
        let view = rounds.view(&facts, health, changes);
        let inputs = RemovalInputs { facts: &facts, health, changes, view: &view };
        membership.approve_removal(&inputs, id, options)
    }

    /// Replaces a dead store: like [`Leader::remove_store`], but moves its voters to `with`.
    pub fn replace_store(
        &mut self,
        state: &ClusterState,
        id: StoreId,
        with: StoreId,
        now: Instant,
    ) -> Result<Replacement, RemoveRefusal> {
        let Parts { facts, health, changes, rounds, membership, .. } = self.parts(state, now);
        let view = rounds.view(&facts, health, changes);
        let inputs = RemovalInputs { facts: &facts, health, changes, view: &view };
        membership.replace_store(&inputs, id, with)
    }

    /// Returns the command that drains a store, or that lets it lead again.
    pub fn drain_store(
        &self,
        state: &ClusterState,
        store: StoreId,
        drained: bool,
    ) -> Result<Command, DrainRefusal> {
        drain_store(self.reports.tree(), state, store, drained)
    }
}

/// Placement's own members.
impl Leader {
    /// Applies an administrative action to a member of the placement group.
    pub fn change_placement_member(
        &mut self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        node: NodeId,
        action: MemberAction,
        force: bool,
        now: Instant,
    ) -> Result<(), OperatorError> {
        let Parts { facts, journal, changes, .. } = self.parts(state, now);
        change_placement_member(&facts, changes, raft_progress, node, action, force, journal)
    }

    /// Rolls back the part of a voter's handover that has begun.
    pub fn cancel_handover(
        &mut self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        member: NodeId,
        now: Instant,
    ) -> Result<(), OperatorError> {
        let Parts { facts, journal, changes, .. } = self.parts(state, now);
        cancel_handover(&facts, changes, raft_progress, member, journal)
    }

    /// Handles a repeated join request: retries a join that was rolled back.
    pub fn retry_join(&mut self, state: &ClusterState, id: NodeId, now: Instant) {
        let Parts { facts, changes, .. } = self.parts(state, now);
        retry_join(&facts, changes, id);
    }

    /// Records that a step was refused.
    pub fn on_placement_step_refused(&mut self, what: &str, why: &str, now: Instant) {
        self.membership.on_placement_step_refused(
            what,
            why,
            self.clock.time_ms(now),
            &mut self.journal,
        );
    }
}

/// Damaged data.
impl Leader {
    /// Closes the alerts within `keys`, whose replicas agree.
    pub fn close_alerts(&mut self, keys: &KeyRange, now: Instant) {
        let now_ms = self.time_ms(now);
        self.disputes.close_alerts(keys, now_ms, &mut self.journal);
    }

    /// Returns the epoch version that all regions must reach after a placement member has accepted
    /// an older copy, because placement may then not know which regions have lost changes.
    pub fn version_above_lost_history(&self) -> u64 {
        let versions = self.reports.tree().iter().map(|info| info.region.epoch.version);
        generation::after(versions.max().unwrap_or(0)).unwrap_or(0)
    }

    /// Records that a lost history may have used the ids up to `id`.
    pub(crate) fn raise_id_floor(&mut self, id: u64) {
        self.forks.raise_id_floor(id);
    }
}

/// Transactions.
impl Leader {
    /// Returns the wait-for graph of transactions.
    pub(crate) fn deadlocks(&mut self) -> &mut DeadlockDetector {
        &mut self.deadlocks
    }

    /// Checks whether all regions have resolved their locks beyond [`Self::resolved_ts`].
    pub(crate) fn advance_resolved_ts(&mut self) {
        self.reports.advance_resolved_ts();
    }
}

/// Events and receipts.
impl Leader {
    /// Records an event about a region.
    pub(crate) fn emit(
        &mut self,
        severity: Severity,
        kind: &str,
        text: impl Into<Phrase>,
        region: RegionId,
        at_ms: u64,
    ) {
        self.journal.emit(severity, kind, text, region, at_ms);
    }

    /// Records an audit event. Returns its number in this term.
    pub fn audit(&mut self, text: String, now: Instant) -> u64 {
        self.emit(Severity::Info, "audit", text, RegionId(0), self.time_ms(now));
        self.journal.last_event_number()
    }

    /// Queues a receipt, to be replicated in the same entry as the scheduling changes so far.
    pub fn queue_receipt(&mut self, receipt: ChangeReceipt) {
        self.journal.queue_receipt(receipt);
    }
}
