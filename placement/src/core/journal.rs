//! Batches the leader's scheduling changes and events for proposal to the Raft log.
//!
//! One batch is in flight at a time. The journal never waits for a response: it compares the
//! replicated state with the leader's, so a lost batch is simply rebuilt. Events are numbered, so a
//! batch that is applied twice records them once.

use std::collections::VecDeque;

use quorate_proto::Term;

use super::command::Plan;
use super::ended::MAX_NOTES;
use super::events::{EventBatch, MAX_BATCH, News};
use super::members::Lifecycles;
use super::operators::{EndedOperator, Operator, Operators};
use super::state::ClusterState;

/// Maximum number of groups whose lifecycles one batch carries.
const GROUPS_PER_BATCH: usize = 512;
/// A batch is rebuilt if it has not been applied within this many milliseconds.
const PATIENCE_MS: u64 = 3_000;
/// Maximum number of queued events. Beyond it, the oldest are dropped.
const MAX_WAITING: usize = 8_192;

/// The leader's queue of unreplicated events, and the batch in flight.
#[derive(Debug)]
pub struct Journal {
    term: Term,
    /// The events that are not yet replicated, in order.
    news: VecDeque<News>,
    /// The number of the first queued event.
    first: u64,
    /// The plan generation and the time at which the batch in flight was built.
    in_flight: Option<(u64, u64)>,
}

impl Journal {
    /// Creates the journal for the leader of `term`.
    pub fn new(term: Term) -> Self {
        Self { term, news: VecDeque::new(), first: 1, in_flight: None }
    }

    /// Queues an event for replication.
    pub fn tell(&mut self, news: News) {
        if self.news.len() == MAX_WAITING {
            self.news.pop_front();
            self.first += 1;
        }
        self.news.push_back(news);
    }

    /// Returns the number of the last event in this term.
    pub fn last(&self) -> u64 {
        self.first + self.news.len() as u64 - 1
    }

    /// Returns the next plan to propose, if anything changed and no batch is in flight.
    pub fn to_save(
        &mut self,
        state: &ClusterState,
        operators: &Operators,
        members: &mut Lifecycles,
        now_ms: u64,
    ) -> Option<Plan> {
        if let Some((generation, since_ms)) = self.in_flight {
            let late = now_ms.saturating_sub(since_ms) >= PATIENCE_MS;
            if generation == state.plans_generation() && !late {
                return None;
            }
            self.in_flight = None;
        }
        let told = state.events().told_by(self.term);
        while self.first <= told && self.news.pop_front().is_some() {
            self.first += 1;
        }
        let stored = state.operators();
        let changed = |operator: &&Operator| stored.get(&operator.id) != Some(*operator);
        let is_over = |id: &u64| !operators.iter().any(|operator| operator.id == *id);
        let plan = Plan {
            operators: operators.iter().filter(changed).cloned().collect(),
            ended: stored.keys().copied().filter(is_over).collect(),
            lifecycles: members.to_save(state, GROUPS_PER_BATCH),
            events: EventBatch {
                term: self.term,
                first: self.first,
                news: self.news.iter().take(MAX_BATCH).cloned().collect(),
            },
            notes: notes(state, operators),
        };
        if plan.is_empty() {
            return None;
        }
        self.in_flight = Some((state.plans_generation(), now_ms));
        Some(plan)
    }

    /// Records that the batch in flight was rejected, so that another can be built at once.
    pub fn failed(&mut self) {
        self.in_flight = None;
    }
}

/// Returns the operator outcomes that are not yet replicated, oldest first. The replicated list has
/// the same order and capacity as the leader's, so the missing ones are always the last.
fn notes(state: &ClusterState, operators: &Operators) -> Vec<EndedOperator> {
    if !state.takes_notes() {
        return Vec::new();
    }
    let known = state.ended();
    let lacking = operators.ended().rev().take_while(|over| !known.has(over.operator.id));
    let mut notes: Vec<EndedOperator> = lacking.cloned().collect();
    notes.reverse();
    notes.truncate(MAX_NOTES);
    notes
}
