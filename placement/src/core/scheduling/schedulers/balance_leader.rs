//! The *balance-leader* scheduler: balances the number of region leaders across stores.
//!
//! A leader may move to any store that has an up-to-date voter of its region. The goal is to bring
//! the leader counts within a tolerance of each other, in few moves.
//!
//! Each move goes from a store with a higher expected count to one with a lower one, and only if
//! they differ by more than the tolerance (at least one). Every move therefore lowers the sum of
//! the squared counts, so the next round cannot undo it and scheduling converges. A store's
//! expected count is its number of leaders once running transfers finish, so a repeated round does
//! not repeat a move. If two such stores share no region that may move, a third one takes a leader
//! from the first and gives one to the second: two operators that count as one step.
//!
//! No transfer raises the [imbalance of load](super::overload), so the counts stay uneven if there
//! are too few idle regions to compensate for busy ones.

use std::collections::BTreeMap;

use quorate_consensus::time::Instant;
use quorate_proto::text::plural;
use quorate_proto::{RegionId, StoreId};

use super::candidate::CandidateSearch;
use super::round::{MAX_TRANSFERS, RoundState};
use crate::core::changes::operators::OperatorGoal;
use crate::core::cluster::policy::Tolerances;
use crate::core::cluster::tree::RegionStatus;

/// The scheduler's name.
pub const NAME: &str = "balance-leader";
/// Factor by which the tolerance grows while replicas are being moved.
const MOVING_TOLERANCE_FACTOR: f64 = 2.0;
/// Maximum number of pairs of stores for which a third one is searched in a round.
const MAX_DETOURS: usize = 16;

/// Proposes leader transfers. Returns a summary of what it did, or why it did nothing.
pub(super) fn plan(
    round: &mut RoundState<'_>,
    search: &mut CandidateSearch,
    now: Instant,
) -> String {
    search.begin_round(now);
    let mut counts: BTreeMap<StoreId, usize> =
        round.leading_stores().map(|id| (id, round.expected_counts.of(id).leaders)).collect();
    if counts.len() < 2 {
        return "fewer than two stores may lead and have reported their regions".to_owned();
    }
    let mean = counts.values().sum::<usize>() as f64 / counts.len() as f64;
    let ratio = round.view.policy.balance.leaders;
    // Replica moves will also move leaders, so correct only a clear imbalance meanwhile.
    let ratio = if round.has_replica_moves() { ratio * MOVING_TOLERANCE_FACTOR } else { ratio };
    let tolerance = Tolerances::tolerated_difference(ratio, mean);
    let mut moved = 0;
    while round.transfers_left(MAX_TRANSFERS) > 0 {
        let Some((from, to, info)) = best_move(round, &counts, tolerance, search) else {
            break;
        };
        let (source_count, target_count) = (counts[&from], counts[&to]);
        let reason = format!("{from} leads {source_count} regions, {to} leads {target_count}");
        round.propose(NAME, info, OperatorGoal::TransferLeader { from, to }, reason);
        counts.insert(from, source_count - 1);
        counts.insert(to, target_count + 1);
        moved += 1;
    }
    let is_quiet = moved == 0 && round.view.busy.is_empty() && round.proposed_count() == 0;
    if is_quiet
        && round.transfers_left(MAX_TRANSFERS) >= 2
        && let Some(([from, via, to], [first, second])) = detour(round, &counts, tolerance, search)
    {
        let (source_count, target_count) = (counts[&from], counts[&to]);
        let reason = format!("{from} leads {source_count} regions, {to} leads {target_count}");
        let swap = format!("{reason}; swapped for the leader of {}", second.region.id);
        round.propose(NAME, first, OperatorGoal::TransferLeader { from, to: via }, swap);
        let reason = format!("{reason}; {via} gets a leader from {from}");
        round.propose(NAME, second, OperatorGoal::TransferLeader { from: via, to }, reason);
        counts.extend([(from, source_count - 1), (to, target_count + 1)]);
        moved = 2;
    }
    let min = counts.values().min().copied().unwrap_or_default();
    let max = counts.values().max().copied().unwrap_or_default();
    let spread = format!("stores lead {min} to {max} regions, tolerance {tolerance}");
    if moved > 0 {
        format!("moves {}; afterwards {spread}", plural(moved, "leader"))
    } else if max - min <= tolerance {
        spread
    } else if round.transfers_left(MAX_TRANSFERS) == 0 {
        format!("{spread}; waiting for running transfers")
    } else if search.is_budget_exhausted() {
        format!("{spread}; is still searching for a leader that may move")
    } else if let Some(store) = counts.keys().find(|id| round.view.stores[id].too_busy_to_lead) {
        round.defer();
        format!("{spread}; backing off, because {store} was too busy to take a leader")
    } else if let Some(region) = held_surplus(round, &counts, tolerance) {
        round.defer();
        format!("{spread}; {region} is held for balance.manual_hold_ms")
    } else {
        let why = "no target store has an up-to-date voter and room for its load";
        format!("{spread}; no leader may move: {why}")
    }
}

/// Returns a region whose leader would even out the counts, if a manual transfer did not hold it.
fn held_surplus(
    round: &RoundState<'_>,
    counts: &BTreeMap<StoreId, usize>,
    tolerance: usize,
) -> Option<RegionId> {
    round.view.held_leaders.iter().find_map(|id| {
        let info = round.view.region(*id)?.info;
        let own = *counts.get(&info.reported_leader()?)?;
        let mut others = info.region.peers.iter().filter_map(|peer| counts.get(&peer.store));
        others.any(|count| count + tolerance < own).then_some(*id)
    })
}

/// Finds a move between the stores that differ most.
fn best_move<'a>(
    round: &RoundState<'a>,
    counts: &BTreeMap<StoreId, usize>,
    tolerance: usize,
    search: &mut CandidateSearch,
) -> Option<(StoreId, StoreId, &'a RegionStatus)> {
    let mut order: Vec<(usize, StoreId)> = counts.iter().map(|(id, count)| (*count, *id)).collect();
    order.sort_unstable();
    let tree = round.view.tree();
    for (source_count, from) in order.iter().rev() {
        let Some(source) = tree.store(*from) else { continue };
        if search.is_budget_exhausted() {
            break;
        }
        for (target_count, to) in &order {
            if source_count.saturating_sub(*target_count) <= tolerance {
                break;
            }
            if source.leads_any_on(*to)
                && let Some(info) = search.find_leader(round, *from, *to)
            {
                return Some((*from, *to, info));
            }
        }
    }
    None
}

/// Finds two transfers that move a leader from a store with the most to one with the fewest, by way
/// of a third. Returns the three stores in that order.
fn detour<'a>(
    round: &RoundState<'a>,
    counts: &BTreeMap<StoreId, usize>,
    tolerance: usize,
    search: &mut CandidateSearch,
) -> Option<([StoreId; 3], [&'a RegionStatus; 2])> {
    let (min, max) = (*counts.values().min()?, *counts.values().max()?);
    if max - min <= tolerance {
        return None;
    }
    let with = |count: usize| counts.iter().filter(move |it| *it.1 == count).map(|it| *it.0);
    let mut leader = |from: StoreId, to: StoreId| {
        let shares_region = from != to && round.view.tree().store(from)?.leads_any_on(to);
        shares_region.then(|| search.find_leader(round, from, to)).flatten()
    };
    let pairs = with(max).flat_map(|from| with(min).map(move |to| (from, to)));
    pairs.take(MAX_DETOURS).find_map(|(from, to)| {
        counts
            .keys()
            .find_map(|&via| Some(([from, via, to], [leader(from, via)?, leader(via, to)?])))
    })
}
