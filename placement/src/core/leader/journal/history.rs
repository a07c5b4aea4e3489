//! The most recent scheduling decisions for each region, including why a change was refused or
//! delayed.
//!
//! The history is local to the leader. A new leader rebuilds it from replicated state: each
//! region's events, the running operators with their reasons, and the outcomes of recently ended
//! ones. Entries that explain why a replica cannot be repaired are not replicated; the checkers
//! recreate them.

use std::collections::{BTreeMap, VecDeque};

use quorate_proto::RegionId;

use crate::core::changes::operators::{EndedOperator, Operator};
use crate::core::replicated::state::ClusterState;

/// Maximum number of decisions per region.
pub const MAX_PER_REGION: usize = 16;
/// Maximum number of regions with a history. The least recently updated one is evicted.
pub const MAX_REGIONS: usize = 4_096;

/// A scheduling decision about one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// When the decision was last made, in placement time (see `Leader::time_ms`).
    pub at_ms: u64,
    /// The checker, scheduler or user that made it.
    pub decided_by: String,
    /// A readable description, including the reason.
    pub description: String,
}

/// The recent decisions, by region.
#[derive(Clone, Debug, Default)]
pub struct DecisionHistory {
    regions: BTreeMap<RegionId, VecDeque<Decision>>,
}

impl DecisionHistory {
    /// Rebuilds the history from what previous leaders replicated.
    pub fn from_state(state: &ClusterState) -> Self {
        let events = state.events().after(0, 0).into_iter().map(|event| event.content);
        let from_events = events.map(|event| (event.at_ms, event.region, event.kind, event.text));
        let start_decision = |operator: &Operator| {
            let what = format!("{}: {}", operator.goal, operator.reason);
            (operator.began_ms, operator.region, operator.proposer.clone(), what)
        };
        let to_decision = |ended: &EndedOperator| {
            let EndedOperator { operator, outcome: end, at_ms } = ended;
            let what = format!("{}: {end}", operator.goal);
            [start_decision(operator), (*at_ms, operator.region, operator.proposer.clone(), what)]
        };
        let ended = state.ended_operators().iter().flat_map(to_decision);
        let running = state.operators().values().map(start_decision);
        let mut all: Vec<_> = from_events.chain(ended).chain(running).collect();
        all.sort_by_key(|(at_ms, ..)| *at_ms);
        let mut history = Self::default();
        for (at_ms, region, by, what) in all {
            if region != RegionId(0) {
                history.record(region, &by, what, at_ms);
            }
        }
        history
    }

    /// Records a decision. A repeat of the last one only updates its time.
    pub fn record(&mut self, region: RegionId, by: &str, what: impl Into<String>, at_ms: u64) {
        let what = what.into();
        if !self.regions.contains_key(&region) && self.regions.len() >= MAX_REGIONS {
            let last = |decisions: &VecDeque<Decision>| {
                decisions.back().map_or(0, |decision| decision.at_ms)
            };
            let oldest = self.regions.iter().min_by_key(|(_, decisions)| last(decisions));
            if let Some(oldest) = oldest.map(|(region, _)| *region) {
                self.regions.remove(&oldest);
            }
        }
        let decisions = self.regions.entry(region).or_default();
        if let Some(last) = decisions.back_mut()
            && last.decided_by == by
            && last.description == what
        {
            last.at_ms = at_ms;
            return;
        }
        if decisions.len() == MAX_PER_REGION {
            decisions.pop_front();
        }
        decisions.push_back(Decision { at_ms, decided_by: by.to_owned(), description: what });
    }

    /// Iterates over a region's decisions, oldest first.
    pub fn of(&self, region: RegionId) -> impl Iterator<Item = &Decision> {
        self.regions.get(&region).into_iter().flatten()
    }

    /// Drops the history of a region that no longer exists.
    pub fn forget(&mut self, region: RegionId) {
        self.regions.remove(&region);
    }
}
