//! The replicated history of ended operators. Outcomes are replicated with the log entries that end
//! the operators.
//!
//! The leader keeps the same list
//! ([`OperatorController::ended`](crate::core::changes::operators::OperatorController::ended)) and
//! initializes it from this one. `quorate operator list --ended` therefore survives a failover, and
//! an operator that has just failed is not retried immediately. The history is bounded: it keeps
//! the last [`MAX_ENDED`] entries, each truncated (`EndedOperator::truncated`).

use std::collections::BTreeMap;

use crate::core::changes::operators::{EndedOperator, MAX_ENDED};

/// Maximum number of outcomes per log entry. The rest go in the next entry.
pub const MAX_OUTCOMES_PER_ENTRY: usize = 64;

/// The most recently ended operators, with their outcomes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EndedOperators {
    /// Keyed by a sequence number, assigned in order of arrival.
    kept: BTreeMap<u64, EndedOperator>,
}

impl EndedOperators {
    /// Restores an entry from storage.
    pub(super) fn load(&mut self, number: u64, ended: EndedOperator) {
        self.kept.insert(number, ended);
    }

    /// Adds the outcomes that are not yet known. Returns the added entries with their sequence
    /// numbers, and the sequence numbers of evicted entries.
    pub(super) fn append(
        &mut self,
        outcomes: Vec<EndedOperator>,
    ) -> (Vec<(u64, EndedOperator)>, Vec<u64>) {
        let mut added = Vec::new();
        for ended in outcomes {
            // Skip duplicates: the log entry may have been proposed twice.
            if self.has(ended.operator.id) {
                continue;
            }
            let number = self.kept.last_key_value().map_or(1, |(last, _)| last + 1);
            self.kept.insert(number, ended.clone());
            added.push((number, ended));
        }
        let mut dropped = Vec::new();
        while self.kept.len() > MAX_ENDED
            && let Some((number, _)) = self.kept.pop_first()
        {
            dropped.push(number);
        }
        (added, dropped)
    }

    /// Returns whether the history contains the operator with this id.
    pub fn has(&self, operator: u64) -> bool {
        self.kept.values().rev().any(|ended| ended.operator.id == operator)
    }

    /// Iterates over the history, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &EndedOperator> {
        self.kept.values()
    }
}
