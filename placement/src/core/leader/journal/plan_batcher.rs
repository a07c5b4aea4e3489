//! Batches the leader's scheduling changes and events for proposal to the Raft log.
//!
//! One batch (a [`Plan`]) is in flight at a time. The batcher never waits for a response: it
//! compares the replicated state with the leader's, so a lost batch is simply rebuilt. Events are
//! numbered, so a batch that is applied twice records them once.

use std::collections::VecDeque;

use quorate_proto::wire::placement_state::ChangeReceipt;
use quorate_proto::{RegionId, Term};

use crate::core::changes::lifecycle::MemberRecord;
use crate::core::changes::operators::{EndedOperator, Operator, OperatorController};
use crate::core::cluster::events::{EventBatch, MAX_BATCH, PendingEvent};
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::replicated::command::Plan;
use crate::core::replicated::operator_history::MAX_OUTCOMES_PER_ENTRY;
use crate::core::replicated::state::ClusterState;

/// Maximum number of Raft groups whose pending membership changes (`MemberRecord`s) one batch
/// carries.
const GROUPS_PER_BATCH: usize = 512;
/// A batch is rebuilt if it has not been applied within this many milliseconds.
const BATCH_TIMEOUT_MS: u64 = 3_000;
/// Maximum number of queued events. Beyond it, the oldest are dropped.
const MAX_QUEUED_EVENTS: usize = 8_192;

/// The leader's queue of unreplicated events, and the batch in flight.
#[derive(Debug)]
pub(super) struct PlanBatcher {
    term: Term,
    /// The events that are not yet replicated, in order.
    pending: VecDeque<PendingEvent>,
    /// The number of the first queued event.
    first_event_number: u64,
    /// The value of [`ClusterState::plans_generation`] and the time, both as of when the batch in
    /// flight was built.
    in_flight: Option<(u64, u64)>,
    /// The receipts that are not yet replicated. Each batch carries all of them, as it does all
    /// changed operators.
    receipts: Vec<ChangeReceipt>,
}

impl PlanBatcher {
    /// Creates the batcher for the leader of `term`.
    pub(super) fn new(term: Term) -> Self {
        Self {
            term,
            pending: VecDeque::new(),
            first_event_number: 1,
            in_flight: None,
            receipts: Vec::new(),
        }
    }

    /// Adds a receipt to every batch until it is replicated.
    pub(super) fn queue_receipt(&mut self, receipt: ChangeReceipt) {
        self.receipts.push(receipt);
    }

    pub(super) fn queued_receipts(&self) -> &[ChangeReceipt] {
        &self.receipts
    }

    /// Queues an event for replication.
    pub(super) fn emit(&mut self, pending: PendingEvent) {
        if self.pending.len() == MAX_QUEUED_EVENTS {
            self.pending.pop_front();
            self.first_event_number += 1;
        }
        self.pending.push_back(pending);
    }

    /// Returns the number of the last event in this term.
    pub(super) fn last_event_number(&self) -> u64 {
        self.first_event_number + self.pending.len() as u64 - 1
    }

    /// Returns the next plan to propose, if anything changed and no batch is in flight.
    pub(super) fn next_plan(
        &mut self,
        state: &ClusterState,
        operators: &OperatorController,
        changed_records: impl FnOnce(usize) -> Vec<(RegionId, Vec<MemberRecord>)>,
        slow_stores: &SlowStores,
        now_ms: u64,
    ) -> Option<Plan> {
        if let Some((generation, since_ms)) = self.in_flight {
            let is_timed_out = now_ms.saturating_sub(since_ms) >= BATCH_TIMEOUT_MS;
            if generation == state.plans_generation() && !is_timed_out {
                return None;
            }
            self.in_flight = None;
        }
        let replicated = state.events().replicated_in(self.term);
        while self.first_event_number <= replicated && self.pending.pop_front().is_some() {
            self.first_event_number += 1;
        }
        self.receipts.retain(|receipt| state.receipts().get(receipt.nonce).is_none());
        let stored = state.operators();
        let changed = |operator: &&Operator| stored.get(&operator.id) != Some(*operator);
        let has_ended = |known: &&Operator| {
            operators.of(known.region).is_none_or(|operator| operator.id != known.id)
        };
        let plan = Plan {
            operators: operators.iter().filter(changed).cloned().collect(),
            ended: stored.values().filter(has_ended).map(|known| known.id).collect(),
            lifecycles: changed_records(GROUPS_PER_BATCH),
            events: EventBatch {
                term: self.term,
                first: self.first_event_number,
                content: self.pending.iter().take(MAX_BATCH).cloned().collect(),
            },
            outcomes: new_outcomes(state, operators),
            slow_stores: (slow_stores != state.slow_stores()).then(|| slow_stores.clone()),
            receipts: self.receipts.clone(),
        };
        if plan.is_empty() {
            return None;
        }
        self.in_flight = Some((state.plans_generation(), now_ms));
        Some(plan)
    }

    /// Records that the batch in flight was rejected, so that another can be built at once.
    pub(super) fn on_rejected(&mut self) {
        self.in_flight = None;
    }
}

/// Returns the operator outcomes that are not yet replicated, oldest first. The replicated list has
/// the same order and capacity as the leader's, so the missing ones are always the last.
fn new_outcomes(state: &ClusterState, operators: &OperatorController) -> Vec<EndedOperator> {
    let known = state.ended_operators();
    let unreplicated = operators.ended().rev().take_while(|ended| !known.has(ended.operator.id));
    let mut outcomes: Vec<EndedOperator> = unreplicated.cloned().collect();
    outcomes.reverse();
    outcomes.truncate(MAX_OUTCOMES_PER_ENTRY);
    outcomes
}
