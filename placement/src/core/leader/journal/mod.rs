//! What the leader has decided and observed: events, which are replicated, and each region's recent
//! decisions, which are not. The other parts write here, and none reads it to decide anything.

pub mod history;
mod plan_batcher;

use quorate_proto::phrase::Phrase;
use quorate_proto::wire::placement_state::ChangeReceipt;
use quorate_proto::{RegionId, Term};

use self::history::DecisionHistory;
use self::plan_batcher::PlanBatcher;
use crate::core::changes::lifecycle::MemberRecord;
use crate::core::changes::operators::OperatorController;
use crate::core::cluster::events::{PendingEvent, Severity};
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::replicated::command::Plan;
use crate::core::replicated::state::ClusterState;

/// The leader's events and decisions, and the batch that carries them to the log.
#[derive(Debug)]
pub(crate) struct Journal {
    batcher: PlanBatcher,
    history: DecisionHistory,
}

impl Journal {
    /// Creates the journal of the leader of `term`, with the decisions that its predecessors have
    /// replicated.
    pub(crate) fn new(term: Term, state: &ClusterState) -> Self {
        Self { batcher: PlanBatcher::new(term), history: DecisionHistory::from_state(state) }
    }

    pub(crate) fn history(&self) -> &DecisionHistory {
        &self.history
    }

    /// Records a decision about a region, and who has made it.
    pub(crate) fn record(
        &mut self,
        region: RegionId,
        by: &str,
        what: impl Into<String>,
        at_ms: u64,
    ) {
        self.history.record(region, by, what, at_ms);
    }

    /// Drops the decisions about a region that no longer exists.
    pub(crate) fn forget(&mut self, region: RegionId) {
        self.history.forget(region);
    }

    /// Queues an event about a region.
    pub(crate) fn emit(
        &mut self,
        severity: Severity,
        kind: &str,
        text: impl Into<Phrase>,
        region: RegionId,
        at_ms: u64,
    ) {
        self.push(PendingEvent::new(severity, kind, text, at_ms).with_region(region));
    }

    /// Queues an event.
    pub(crate) fn push(&mut self, event: PendingEvent) {
        self.batcher.emit(event);
    }

    /// Queues several events.
    pub(crate) fn extend(&mut self, events: impl IntoIterator<Item = PendingEvent>) {
        events.into_iter().for_each(|event| self.push(event));
    }

    /// Queues the events of a member lifecycle, and records them as decisions too.
    pub(crate) fn push_lifecycle_events(&mut self, events: Vec<PendingEvent>) {
        for event in events {
            self.record(event.region, "lifecycle", event.text.clone(), event.at_ms);
            self.push(event);
        }
    }

    /// Returns the number of the last event in this term.
    pub(crate) fn last_event_number(&self) -> u64 {
        self.batcher.last_event_number()
    }

    /// Queues a receipt, to be replicated in the same entry as the scheduling changes so far.
    pub(crate) fn queue_receipt(&mut self, receipt: ChangeReceipt) {
        self.batcher.queue_receipt(receipt);
    }

    /// Returns the receipts that may not be replicated yet.
    pub(crate) fn queued_receipts(&self) -> &[ChangeReceipt] {
        self.batcher.queued_receipts()
    }

    /// Returns the next plan to propose, if anything has changed and no plan is in flight.
    /// `changed_records` returns at most the given number of groups whose records must be saved.
    pub(crate) fn next_plan(
        &mut self,
        state: &ClusterState,
        operators: &OperatorController,
        changed_records: impl FnOnce(usize) -> Vec<(RegionId, Vec<MemberRecord>)>,
        slow_stores: &SlowStores,
        now_ms: u64,
    ) -> Option<Plan> {
        self.batcher.next_plan(state, operators, changed_records, slow_stores, now_ms)
    }

    /// Records that the plan in flight was rejected, so that another can be built at once.
    pub(crate) fn on_plan_rejected(&mut self) {
        self.batcher.on_rejected();
    }
}
