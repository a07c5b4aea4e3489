//! Measurements of the model cluster: counts, skews and the history of moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_placement::core::changes::operators::{OperatorCandidate, OperatorGoal};
use quorate_proto::{RegionId, Role, StoreId};

use super::model::{Model, ModelRegion, SENTINEL, StartedOperator};
use super::potential::{ExpectedRegion, store_loads};
use crate::support::seconds;

impl Model {
    /// Returns the replicas, leaders and bytes of each live store.
    pub fn counts(&self) -> BTreeMap<StoreId, (usize, usize, u64)> {
        let mut counts: BTreeMap<StoreId, (usize, usize, u64)> = BTreeMap::new();
        for store in self.stores.keys().filter(|store| !self.dead.contains(store)) {
            counts.insert(*store, (0, 0, 0));
        }
        for truth in self.actual_regions.values().filter(|truth| truth.region.id != SENTINEL) {
            for peer in &truth.region.peers {
                if let Some(count) = counts.get_mut(&peer.store) {
                    count.0 += 1;
                    count.2 += truth.bytes;
                }
            }
            if let Some(count) = counts.get_mut(&truth.leader) {
                count.1 += 1;
            }
        }
        counts
    }

    /// Returns (max - min) / mean for replicas, leaders and bytes.
    pub fn skews(&self) -> (f64, f64, f64) {
        let counts = self.counts();
        let skew = |values: Vec<f64>| {
            let mean = values.iter().sum::<f64>() / values.len() as f64;
            let max = values.iter().copied().fold(f64::MIN, f64::max);
            let min = values.iter().copied().fold(f64::MAX, f64::min);
            (max - min) / mean.max(1.0)
        };
        (
            skew(counts.values().map(|count| count.0 as f64).collect()),
            skew(counts.values().map(|count| count.1 as f64).collect()),
            skew(counts.values().map(|count| count.2 as f64).collect()),
        )
    }

    /// Returns the highest load of a store relative to the mean: its writes, and the work that it
    /// serves. Moves that are running have not taken effect.
    pub fn peak_loads(&self) -> (f64, f64) {
        let current = |truth: &ModelRegion| {
            let voters = truth.region.peers.iter().filter(|peer| peer.role == Role::Voter);
            let stores = voters.map(|peer| peer.store).collect();
            ExpectedRegion { stores, leader: Some(truth.leader), bytes: truth.bytes }
        };
        let plan = self.actual_regions.iter().map(|(id, truth)| (*id, current(truth))).collect();
        let loads = store_loads(self, &plan, &self.counts().into_keys().collect());
        let peak = |at: usize| {
            let values = loads.values().map(|load| load[at]);
            let mean = values.clone().sum::<f64>() / loads.len() as f64;
            values.fold(0.0, f64::max) / mean.max(1.0)
        };
        (peak(0), peak(2))
    }

    /// Returns the bytes of all replicas that have started to move.
    pub fn bytes_moved(&self) -> u64 {
        let moves = self.started.iter().filter(|it| it.candidate.goal.changes_members());
        moves.map(|it| self.actual_regions[&it.candidate.region].bytes).sum()
    }

    /// Returns the operators started in the last `minutes`.
    pub fn recently_started(&self, minutes: u64) -> Vec<&OperatorCandidate> {
        let since = Duration::from_secs(minutes * 60);
        let recent = self.started.iter().filter(|operator| self.now.since(operator.at) < since);
        recent.map(|operator| &operator.candidate).collect()
    }

    /// Asserts that no replica or leader returned to a store that it had left.
    pub fn assert_no_thrash(&self) {
        let mut left: BTreeSet<(RegionId, bool, StoreId)> = BTreeSet::new();
        for StartedOperator { candidate, .. } in &self.started {
            let (is_transfer, from, to) = match (&candidate.goal, candidate.goal.moves_replica()) {
                (OperatorGoal::TransferLeader { from, to }, _) => (true, *from, *to),
                (_, (Some(from), Some(to))) => (false, from, to),
                (goal, _) => panic!("unexpected operator: {goal}"),
            };
            left.insert((candidate.region, is_transfer, from));
            let has_returned = left.contains(&(candidate.region, is_transfer, to));
            assert!(
                !has_returned,
                "{} moved back and forth: {}",
                candidate.region,
                self.history(candidate.region)
            );
        }
    }

    pub fn history(&self, region: RegionId) -> String {
        let operators = self.started.iter().filter(|operator| operator.candidate.region == region);
        let descriptions = operators.map(|operator| {
            let seconds = operator.at.since(seconds(0)).as_secs();
            format!(
                "{seconds} s {}: {} ({})",
                operator.candidate.proposer, operator.candidate.goal, operator.candidate.reason
            )
        });
        descriptions.collect::<Vec<_>>().join("; ")
    }
}
