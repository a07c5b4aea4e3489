//! The potential function (a measure of imbalance) that every scheduler operator must lower,
//! computed independently from the model's state once all running operators finish. See
//! `placement/src/core/scheduling/schedulers/mod.rs`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_placement::core::changes::operators::{OperatorCandidate, OperatorGoal};
use quorate_placement::core::scheduling::view::ClusterView;
use quorate_proto::{RegionId, StoreId};

use super::model::Model;

/// A region's stores and leader once all running operators finish.
#[derive(Clone, Debug)]
pub struct ExpectedRegion {
    pub stores: BTreeSet<StoreId>,
    pub leader: Option<StoreId>,
    pub bytes: u64,
}

impl ExpectedRegion {
    pub fn follow(&mut self, goal: &OperatorGoal) {
        match (goal, goal.moves_replica()) {
            (OperatorGoal::TransferLeader { from, to }, _) => {
                if self.leader == Some(*from) {
                    self.leader = Some(*to);
                }
            }
            (_, (Some(from), Some(to))) => {
                self.stores.remove(&from);
                self.stores.insert(to);
                self.leader = self.leader.filter(|leader| *leader != from);
            }
            (goal, _) => panic!("unexpected operator: {goal}"),
        }
    }
}

type Plan = BTreeMap<RegionId, ExpectedRegion>;

/// The potential: hot load imbalance (Φ), and the imbalance of replica counts (U), bytes (B) and
/// leader counts (L). The number of leaders to evict (E) is omitted, because the model never
/// evicts a store's leaders.
type Potential = (f64, f64, f64, f64);

fn potential(model: &Model, plan: &Plan, eligible: &BTreeSet<StoreId>) -> Potential {
    // The replicas, bytes and leaders of each store.
    let mut sums: BTreeMap<StoreId, [f64; 3]> =
        eligible.iter().map(|store| (*store, [0.0; 3])).collect();
    let mut hot: BTreeMap<StoreId, (f64, f64)> = BTreeMap::new();
    for (id, expected) in plan {
        for store in &expected.stores {
            if let Some(sum) = sums.get_mut(store) {
                sum[0] += 1.0;
                sum[1] += expected.bytes as f64;
            }
        }
        if let Some(sum) = expected.leader.and_then(|leader| sums.get_mut(&leader)) {
            sum[2] += 1.0;
        }
        // The hot regions are those that the test gave load, all of one kind (reads or writes).
        let truth = &model.actual_regions[id];
        let load = (truth.writes + truth.reads) as f64;
        if load > 0.0 {
            if let Some(leader) = expected.leader {
                hot.entry(leader).or_default().0 += load;
            }
            for store in &expected.stores {
                hot.entry(*store).or_default().1 += load / expected.stores.len() as f64;
            }
        }
    }
    let squares = |at: usize| sums.values().map(|sum| sum[at] * sum[at]).sum::<f64>();
    let counts: Vec<f64> = sums.values().map(|sum| sum[0]).collect();
    let mean = counts.iter().sum::<f64>() / counts.len().max(1) as f64;
    let tolerated = (mean * model.policy.balance.replicas).floor().max(1.0);
    let max = counts.iter().copied().fold(f64::MIN, f64::max);
    let min = counts.iter().copied().fold(f64::MAX, f64::min);
    let uneven = if max - min <= tolerated { 0.0 } else { squares(0) };
    let phi = hot.values().map(|(lead, replica)| lead * lead + replica * replica).sum();
    (phi, uneven, squares(1), squares(2))
}

/// Asserts that each operator lowers the potential and does not reduce its region's isolation (the
/// spread of its replicas over failure domains).
pub fn assert_decreases(model: &Model, view: &ClusterView, candidates: &[OperatorCandidate]) {
    if candidates.is_empty() {
        return;
    }
    let stores = view.stores.iter().filter(|(_, store)| store.is_eligible());
    let eligible: BTreeSet<StoreId> = stores.map(|(id, _)| *id).collect();
    let mut plan = model.expected();
    let mut before = potential(model, &plan, &eligible);
    // A swap of a large replica for a small one takes two operators, which are checked together.
    for step in candidates.chunk_by(|first, _| first.reason.contains("swapped")) {
        for candidate in step {
            let expected = plan.get_mut(&candidate.region).unwrap();
            let isolation_before = separated_pairs(model, &expected.stores);
            expected.follow(&candidate.goal);
            let isolation = separated_pairs(model, &expected.stores);
            assert!(
                isolation >= isolation_before,
                "{candidate:?} reduces isolation from {isolation_before:?} to {isolation:?}"
            );
        }
        let after = potential(model, &plan, &eligible);
        assert!(
            decreases(before, after),
            "{step:?} takes the potential from {before:?} to {after:?}"
        );
        before = after;
    }
}

/// Compares lexicographically, ignoring floating-point rounding.
fn decreases(before: Potential, after: Potential) -> bool {
    let parts =
        [(before.0, after.0), (before.1, after.1), (before.2, after.2), (before.3, after.3)];
    let equal = |a: f64, b: f64| (a - b).abs() <= 1e-9 * a.abs().max(b.abs()).max(1.0);
    let differs = parts.iter().find(|(before, after)| !equal(*before, *after));
    differs.is_some_and(|(before, after)| after < before)
}

/// Counts the pairs of stores that are separated by zone, by rack and by host.
pub fn separated_pairs(model: &Model, stores: &BTreeSet<StoreId>) -> Vec<usize> {
    let labels: Vec<_> = stores.iter().map(|store| &model.stores[store].labels).collect();
    let mut pair_counts = Vec::new();
    for depth in 1..=3 {
        let mut count = 0;
        for (index, a) in labels.iter().enumerate() {
            for b in &labels[index + 1..] {
                let levels = &["zone", "rack", "host"][..depth];
                let differ = levels.iter().any(|level| match (a.get(*level), b.get(*level)) {
                    (Some(a), Some(b)) => a != b,
                    (_, _) => false,
                });
                count += usize::from(differ);
            }
        }
        pair_counts.push(count);
    }
    pair_counts
}
