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

/// The potential: the imbalance of the replicas' load (Φᵣ), of replica counts (U), bytes (B), the
/// served requests (Φₛ) and leader counts (L). The number of leaders to evict (E) is omitted,
/// because the model never evicts a store's leaders.
type Potential = [f64; 5];

/// Returns each store's writes, its writes with an equal share of the reads, and the work that it
/// serves.
pub fn store_loads(
    model: &Model,
    plan: &Plan,
    eligible: &BTreeSet<StoreId>,
) -> BTreeMap<StoreId, [f64; 3]> {
    let mut loads: BTreeMap<StoreId, [f64; 3]> =
        eligible.iter().map(|store| (*store, [0.0; 3])).collect();
    for (id, expected) in plan {
        let truth = &model.actual_regions[id];
        let (writes, reads) = (truth.writes as f64, truth.reads as f64 / 8.0);
        for store in &expected.stores {
            if let Some(load) = loads.get_mut(store) {
                load[0] += writes;
                load[1] += writes + reads / expected.stores.len() as f64;
                load[2] += if expected.leader == Some(*store) { writes + reads } else { 0.0 };
            }
        }
    }
    loads
}

fn potential(model: &Model, plan: &Plan, eligible: &BTreeSet<StoreId>) -> Potential {
    // The replicas, bytes and leaders of each store.
    let mut sums: BTreeMap<StoreId, [f64; 3]> =
        eligible.iter().map(|store| (*store, [0.0; 3])).collect();
    for expected in plan.values() {
        for store in &expected.stores {
            if let Some(sum) = sums.get_mut(store) {
                sum[0] += 1.0;
                sum[1] += expected.bytes as f64;
            }
        }
        if let Some(sum) = expected.leader.and_then(|leader| sums.get_mut(&leader)) {
            sum[2] += 1.0;
        }
    }
    let loads = store_loads(model, plan, eligible);
    let work = model.actual_regions.values().map(|it| it.writes as f64 + it.reads as f64 / 8.0);
    let total = |at: usize| loads.values().map(|load| load[at]).sum::<f64>();
    let phi = |at: usize, total: f64| {
        let limit = (total / loads.len() as f64 * 1.05).max(250.0);
        loads.values().map(|load| (load[at] - limit).max(0.0).powi(2)).sum::<f64>()
    };
    let squares = |at: usize| sums.values().map(|sum| sum[at] * sum[at]).sum::<f64>();
    let counts: Vec<f64> = sums.values().map(|sum| sum[0]).collect();
    let mean = counts.iter().sum::<f64>() / counts.len().max(1) as f64;
    let tolerated = (mean * model.policy.balance.replicas).floor().max(1.0);
    let max = counts.iter().copied().fold(f64::MIN, f64::max);
    let min = counts.iter().copied().fold(f64::MAX, f64::min);
    let uneven = if max - min <= tolerated { 0.0 } else { squares(0) };
    [phi(0, total(0)) + phi(1, total(1)), uneven, squares(1), phi(2, work.sum()), squares(2)]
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
    // A swap of one replica or leader for another takes two operators, which are checked together.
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
    let equal = |a: f64, b: f64| (a - b).abs() <= 1e-9 * a.abs().max(b.abs()).max(1.0);
    let differs = before.into_iter().zip(after).find(|(before, after)| !equal(*before, *after));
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
