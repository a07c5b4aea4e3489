//! The *balance-region* scheduler: balances replicas across stores, by count and then by size.
//!
//! A replica may move to a store that has no replica of its region, that the placement rules and
//! store limits allow, and that does not reduce the region's spread over failure domains. The goal
//! is to bring first the counts and then the bytes within a tolerance, in few moves, since each
//! move copies a region.
//!
//! **By count**: a replica moves from a store with a higher expected count (its replica count once
//! all running operators finish) to one with a lower one, if they differ by more than the tolerance
//! (at least one). Followers are preferred to leaders, and then the replica whose size best evens
//! out the stores' bytes.
//!
//! **By size**, once no move by count is possible or running: a replica moves from a store with
//! more bytes to one with fewer, if they differ by more than both the tolerance and a fixed minimum
//! (`bytes_floor`). The replica's size must be at most four fifths of the difference. The counts
//! must stay within their tolerance, or, if they cannot be brought within it, must not diverge
//! further.
//!
//! Let *U* be 0 if all counts are within the tolerance, else the sum of their squares, and let *B*
//! be the sum of the squared bytes. A move by count lowers *U*; a move by size lowers *B* and does
//! not raise *U*. So (*U*, *B*) decreases with every move, the next round cannot undo a move, and
//! scheduling converges. If the counts allow no move by size, a large replica is **swapped** for a
//! small one: two operators that count as one step, since both start together.
//!
//! No move raises the [imbalance of load](super::overload), so the counts stay uneven if there are
//! too few idle regions to compensate for busy ones.

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;
use quorate_proto::text::plural;

use super::candidate::{Blocker, CandidateSearch};
use super::round::RoundState;
use crate::core::changes::operators::{OperatorError, OperatorGoal};
use crate::core::cluster::policy::Tolerances;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::view::ExpectedCounts;

/// The scheduler's name.
pub const NAME: &str = "balance-region";
/// Maximum moves by size per round. Sizes are approximate, so wait for reports before moving more.
const MOVES_BY_SIZE: usize = 4;
/// A replica is not worth moving if it is smaller than this, or less than twice the size of the
/// replica that it would be swapped for.
const MIN_MOVE_BYTES: u64 = 8 * MIB;
const MIB: u64 = 1024 * 1024;
/// Maximum fraction of two stores' size difference that one move transfers. A replica as large as
/// the difference would only reverse the imbalance.
const MAX_MOVE_FRACTION: f64 = 0.8;

/// The stores between which replicas may move, and the tolerances.
struct BalanceScope {
    stores: Vec<StoreId>,
    /// The tolerated difference in replica count.
    tolerance: usize,
    /// The tolerated difference in bytes.
    byte_tolerance: u64,
}

/// Proposes replica moves. Returns a summary of what it did, or why it did nothing.
pub(super) fn plan(
    round: &mut RoundState<'_>,
    search: &mut CandidateSearch,
    now: Instant,
) -> String {
    search.begin_round(now);
    let rules = &round.view.policy.rules;
    let eligible = round.view.stores.iter().filter(|(_, store)| {
        // A store on which no rule allows voters can never be balanced with the others.
        store.is_eligible() && rules.may_use(RuleRole::Voters, &store.store.labels)
    });
    let stores: Vec<StoreId> = eligible.map(|(id, _)| *id).collect();
    if stores.len() < 2 {
        return "fewer than two stores are up and have reported the regions they lead".to_owned();
    }
    let expected_counts: Vec<ExpectedCounts> =
        stores.iter().map(|id| round.expected_counts.of(*id)).collect();
    let mean = |sum: f64| sum / expected_counts.len() as f64;
    let replicas = mean(expected_counts.iter().map(|expected| expected.replicas as f64).sum());
    let bytes = mean(expected_counts.iter().map(|expected| expected.bytes as f64).sum());
    let balance = round.view.policy.balance;
    let scope = BalanceScope {
        stores,
        tolerance: Tolerances::tolerated_difference(balance.replicas, replicas),
        byte_tolerance: ((bytes * balance.bytes) as u64).max(balance.bytes_floor),
    };
    let mut blocker = None;
    let by_count = move_by_count(round, &scope, search, &mut blocker);
    let by_size = if round.has_replica_moves() { 0 } else { move_by_size(round, &scope, search) };
    if by_count + by_size == 0 && search.is_budget_exhausted() {
        return "is still searching for a replica that may move".to_owned();
    }
    scope.describe(round, by_count, by_size, blocker)
}

impl BalanceScope {
    /// Returns the stores in ascending order of the key that `by` computes.
    fn stores_sorted_by<T: Ord>(
        &self,
        round: &RoundState<'_>,
        by: impl Fn(&ExpectedCounts) -> T,
    ) -> Vec<(T, StoreId)> {
        let keyed = self.stores.iter().map(|id| (by(&round.expected_counts.of(*id)), *id));
        let mut order: Vec<(T, StoreId)> = keyed.collect();
        order.sort_unstable();
        order
    }

    /// Returns the minimum and maximum replica count.
    fn min_max_counts(&self, round: &RoundState<'_>) -> (usize, usize) {
        let counts = self.stores.iter().map(|id| round.expected_counts.of(*id).replicas);
        (counts.clone().min().unwrap_or_default(), counts.max().unwrap_or_default())
    }

    fn describe(
        &self,
        round: &RoundState<'_>,
        by_count: usize,
        by_size: usize,
        blocker: Blocker,
    ) -> String {
        let (min, max) = self.min_max_counts(round);
        let spread = format!("stores have {min} to {max} replicas, tolerance {}", self.tolerance);
        let counts_balanced = max - min <= self.tolerance;
        match blocker {
            _ if by_count > 0 => {
                format!("moves {}; afterwards {spread}", plural(by_count, "replica"))
            }
            _ if by_size > 0 => format!("moves {} by size; {spread}", plural(by_size, "replica")),
            _ if counts_balanced => spread,
            _ if !round.view.may_move => {
                format!("{spread}; {}", OperatorError::ReplicaChangesUnsupported)
            }
            _ if round.moves_left() == 0 => format!("{spread}; waiting for running moves"),
            Some((store, why)) => format!("{spread}; no replica may move: {store} {why}"),
            None => {
                let why = "their regions are changing or unhealthy, or would overload a store";
                format!("{spread}; no replica may move: {why}")
            }
        }
    }
}

fn move_by_count(
    round: &mut RoundState<'_>,
    scope: &BalanceScope,
    search: &mut CandidateSearch,
    blocker: &mut Blocker,
) -> usize {
    let mut moved = 0;
    while round.moves_left() > 0 {
        let Some((from, to, info)) = next_by_count(round, scope, search, blocker) else {
            break;
        };
        let (source_count, target_count) =
            (round.expected_counts.of(from).replicas, round.expected_counts.of(to).replicas);
        let reason = format!("{from} has {source_count} replicas, {to} has {target_count}");
        round.propose(NAME, info, OperatorGoal::move_replica(from, to), reason);
        moved += 1;
    }
    moved
}

/// Finds a move between the stores whose counts differ most.
fn next_by_count<'a>(
    round: &RoundState<'a>,
    scope: &BalanceScope,
    search: &mut CandidateSearch,
    blocker: &mut Blocker,
) -> Option<(StoreId, StoreId, &'a RegionStatus)> {
    let order = scope.stores_sorted_by(round, |expected| expected.replicas);
    for (source_count, from) in order.iter().rev() {
        if search.is_budget_exhausted() {
            break;
        }
        for (target_count, to) in &order {
            let difference = source_count.saturating_sub(*target_count);
            if difference <= scope.tolerance {
                break;
            }
            let (a, b) = (round.expected_counts.of(*from), round.expected_counts.of(*to));
            // The ideal replica size: moves of this size would balance the bytes too.
            let wanted = a.bytes.saturating_sub(b.bytes) / difference as u64;
            match search.find_any(round, *from, *to, wanted) {
                Ok(info) => return Some((*from, *to, info)),
                Err(why) if blocker.is_none() => *blocker = why,
                Err(_) => {}
            }
        }
    }
    None
}

/// A move by size: a large replica, optionally swapped for a small one.
struct BalanceStep<'a> {
    from: StoreId,
    to: StoreId,
    large: &'a RegionStatus,
    small: Option<&'a RegionStatus>,
}

fn move_by_size(
    round: &mut RoundState<'_>,
    scope: &BalanceScope,
    search: &mut CandidateSearch,
) -> usize {
    let mut moved = 0;
    while moved < MOVES_BY_SIZE && round.moves_left() > 1 {
        let Some(BalanceStep { from, to, large, small }) = next_by_size(round, scope, search)
        else {
            break;
        };
        let mib = |store| round.expected_counts.of(store).bytes / MIB;
        let reason = format!("{from} has {} MiB, {to} has {} MiB", mib(from), mib(to));
        if let Some(small) = small {
            let reason = format!("{reason}; swapped for a replica of {}", large.region.id);
            round.propose(NAME, small, OperatorGoal::move_replica(to, from), reason);
        }
        round.propose(NAME, large, OperatorGoal::move_replica(from, to), reason);
        moved += 1;
    }
    moved
}

fn next_by_size<'a>(
    round: &RoundState<'a>,
    scope: &BalanceScope,
    search: &mut CandidateSearch,
) -> Option<BalanceStep<'a>> {
    let (min, max) = scope.min_max_counts(round);
    let counts_balanced = max - min <= scope.tolerance;
    let order = scope.stores_sorted_by(round, |expected| expected.bytes);
    for (source_bytes, from) in order.iter().rev() {
        if search.is_budget_exhausted() {
            break;
        }
        for (target_bytes, to) in &order {
            let difference = source_bytes.saturating_sub(*target_bytes);
            if difference <= scope.byte_tolerance {
                break;
            }
            let (a, b) =
                (round.expected_counts.of(*from).replicas, round.expected_counts.of(*to).replicas);
            let needs_no_swap = if counts_balanced {
                // After the move, all stores' counts must still be within the tolerance.
                let min = min.min(a.saturating_sub(1));
                let max = max.max(b + 1);
                max - min <= scope.tolerance
            } else {
                a > b
            };
            let small =
                if needs_no_swap { None } else { search.find_any(round, *to, *from, 0).ok() };
            if !needs_no_swap && small.is_none() {
                continue;
            }
            let swapped_bytes = small.map_or(0, |small| small.stats.bytes);
            let max_bytes = (difference as f64 * MAX_MOVE_FRACTION) as u64 + swapped_bytes;
            let min_bytes = MIN_MOVE_BYTES.max(2 * swapped_bytes);
            let sizes = min_bytes..=max_bytes;
            if let Some(large) =
                search.find_by_size(round, *from, *to, difference / 2 + swapped_bytes, sizes)
            {
                return Some(BalanceStep { from: *from, to: *to, large, small });
            }
        }
    }
    None
}
