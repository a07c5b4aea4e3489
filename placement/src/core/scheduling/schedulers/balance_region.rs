//! The *balance-region* scheduler: balances replicas across stores, by count and then by size.
//!
//! Voters and learners are balanced separately, each among the stores that a rule allows for that
//! role. All counts and sizes are relative to the store's share of the disk capacity.
//!
//! A replica may move to a store that has no replica of its region, that the placement rules and
//! store limits allow, and that does not reduce the region's spread over failure domains. The goal
//! is to bring first the counts and then the bytes within a tolerance, in few moves, since each
//! move copies a region.
//!
//! **By count**: a replica moves from a store with a higher expected count (its replica count once
//! all running operators finish) to one with a lower one, if they differ by more than the tolerance
//! (at least one). Followers are preferred to leaders, and then the replica whose size best evens
//! out the stores' bytes. While a store is overloaded, a large replica moves only if that evens
//! out the bytes too.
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
//! too few idle regions to compensate for busy ones. The exception is a move off a small disk that
//! its writes would soon fill.

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;
use quorate_proto::text::plural;

use super::candidate::{Blocker, CandidateSearch};
use super::round::RoundState;
use crate::core::changes::operators::OperatorGoal;
use crate::core::cluster::policy::Tolerances;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::stores::StoreState;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::view::StoreView;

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

/// Absorbs the rounding of weighted counts.
const EPSILON: f64 = 1e-6;

/// The stores between which the replicas of one role may move, and the tolerances.
struct BalanceScope {
    role: RuleRole,
    /// The stores and their weights, whose mean is 1.
    stores: Vec<(StoreId, f64)>,
    /// The tolerated difference in replica count.
    tolerance: usize,
    /// The tolerated difference in bytes.
    byte_tolerance: f64,
}

/// A store's expected replicas in one role.
#[derive(Clone, Copy)]
struct Holding {
    store: StoreId,
    weight: f64,
    count: usize,
    bytes: u64,
}

impl Holding {
    /// Returns the weighted count halfway through giving up a replica. A move lowers *U* if this
    /// exceeds the target's [`Self::taking`].
    fn giving(&self) -> f64 {
        (self.count as f64 - 0.5) / self.weight
    }

    /// Returns the weighted count halfway through taking a replica.
    fn taking(&self) -> f64 {
        (self.count as f64 + 0.5) / self.weight
    }

    fn weighted_bytes(&self) -> f64 {
        self.bytes as f64 / self.weight
    }

    /// Returns the size of the largest replica whose move to `target` clearly lowers *B*.
    fn excess_bytes(&self, target: &Self) -> u64 {
        let difference = self.weighted_bytes() - target.weighted_bytes();
        (2.0 * MAX_MOVE_FRACTION * difference / (1.0 / self.weight + 1.0 / target.weight)) as u64
    }

    /// Describes how the disk of `target` compares, if it differs.
    fn compare_disk(&self, target: &Self) -> String {
        let ratio = target.weight / self.weight;
        match (ratio - 1.0).abs() < EPSILON {
            true => String::new(),
            false => format!(" and {ratio:.2} times the capacity"),
        }
    }
}

/// Proposes replica moves. Returns a summary of what it did, or why it did nothing.
pub(super) fn plan(
    round: &mut RoundState<'_>,
    search: &mut CandidateSearch,
    now: Instant,
) -> String {
    search.begin_round(now);
    let stores = &round.view.stores;
    // A store that has not reported may share the disk of any other.
    let is_awaited = |it: &&StoreView| it.state == StoreState::Up && !it.fully_reported;
    if let Some(awaited) = stores.values().find(is_awaited)
        && stores.values().any(|store| store.stats.disk_id != 0)
    {
        round.defer();
        return format!("waiting for {} to report its disk", awaited.store.id);
    }
    let summaries: Vec<String> = [RuleRole::Voters, RuleRole::Learners]
        .into_iter()
        .filter_map(|role| Some(BalanceScope::of(round, role)?.balance(round, search)))
        .collect();
    match summaries.is_empty() {
        true => "fewer than two stores are up and have reported the regions they lead".to_owned(),
        false => summaries.join("; "),
    }
}

impl BalanceScope {
    /// Returns `None` if fewer than two stores may hold replicas in this role.
    fn of(round: &RoundState<'_>, role: RuleRole) -> Option<Self> {
        let policy = &round.view.policy;
        let eligible = round.view.stores.iter().filter(|(_, store)| {
            store.is_eligible() && policy.rules.may_use(role, &store.store.labels)
        });
        let mut stores: Vec<_> = eligible.map(|(id, store)| (*id, store.disk.weight)).collect();
        let count = Some(stores.len()).filter(|count| *count >= 2)? as f64;
        let mean_weight = stores.iter().map(|(_, weight)| weight).sum::<f64>() / count;
        stores.iter_mut().for_each(|(_, weight)| *weight /= mean_weight);
        let held = stores.iter().map(|(id, _)| round.expected_counts.of(*id).in_role(role));
        let replicas = held.clone().map(|(replicas, _)| replicas as f64).sum::<f64>() / count;
        let bytes = held.map(|(_, bytes)| bytes as f64).sum::<f64>() / count;
        let tolerance = Tolerances::tolerated_difference(policy.balance.replicas, replicas);
        Some(Self { role, stores, tolerance, byte_tolerance: bytes * policy.balance.bytes })
    }

    fn balance(&self, round: &mut RoundState<'_>, search: &mut CandidateSearch) -> String {
        let mut blocker = None;
        let by_count = move_by_count(round, self, search, &mut blocker);
        let by_size = if round.has_replica_moves() { 0 } else { move_by_size(round, self, search) };
        if by_count + by_size == 0 && search.is_budget_exhausted() {
            return format!("is still searching for a {} that may move", self.noun());
        }
        self.describe(round, by_count, by_size, blocker)
    }

    fn noun(&self) -> &'static str {
        match self.role {
            RuleRole::Voters => "replica",
            RuleRole::Learners => "learner",
        }
    }

    /// Returns the stores' holdings in ascending order of the key that `by` computes.
    fn sorted_by(&self, round: &RoundState<'_>, by: impl Fn(&Holding) -> f64) -> Vec<Holding> {
        let holding = |&(store, weight): &(StoreId, f64)| {
            let (count, bytes) = round.expected_counts.of(store).in_role(self.role);
            Holding { store, weight, count, bytes }
        };
        let mut order: Vec<Holding> = self.stores.iter().map(holding).collect();
        order.sort_by(|a, b| by(a).total_cmp(&by(b)));
        order
    }

    /// Returns whether two stores' counts are within the tolerance.
    fn tolerates(&self, (giving, taking): (f64, f64)) -> bool {
        giving - taking + 1.0 <= self.tolerance as f64 + EPSILON
    }

    fn describe(
        &self,
        round: &RoundState<'_>,
        by_count: usize,
        by_size: usize,
        blocker: Blocker,
    ) -> String {
        let (order, noun) = (self.sorted_by(round, |it| it.count as f64), self.noun());
        let (min, max) = (order[0].count, order[order.len() - 1].count);
        let is_weighted = order.iter().any(|it| (it.weight - 1.0).abs() > EPSILON);
        let disks = if is_weighted { " on unequal disks" } else { "" };
        let spread =
            format!("stores have {min} to {max} {noun}s{disks}, tolerance {}", self.tolerance);
        match blocker {
            _ if by_count > 0 => format!("moves {}; afterwards {spread}", plural(by_count, noun)),
            _ if by_size > 0 => format!("moves {} by size; {spread}", plural(by_size, noun)),
            _ if self.tolerates(extremes(&order)) => spread,
            _ if round.view.policy.are_rules_lost => {
                format!("{spread}; waiting until the lost placement rules are set again")
            }
            _ if round.moves_left() == 0 => format!("{spread}; waiting for running moves"),
            Some((store, why)) => format!("{spread}; no {noun} may move: {store} {why}"),
            None => {
                let why = "their regions are changing or unhealthy, are on the other stores \
                           already, or would overload a store";
                format!("{spread}; no {noun} may move: {why}")
            }
        }
    }
}

/// Returns the highest [`Holding::giving`] and the lowest [`Holding::taking`].
fn extremes(holdings: &[Holding]) -> (f64, f64) {
    let giving = holdings.iter().map(Holding::giving).fold(f64::MIN, f64::max);
    (giving, holdings.iter().map(Holding::taking).fold(f64::MAX, f64::min))
}

fn move_by_count(
    round: &mut RoundState<'_>,
    scope: &BalanceScope,
    search: &mut CandidateSearch,
    blocker: &mut Blocker,
) -> usize {
    let mut moved = 0;
    while round.moves_left() > 0 {
        let Some((source, target, info)) = next_by_count(round, scope, search, blocker) else {
            break;
        };
        let (from, to, disk) = (source.store, target.store, source.compare_disk(&target));
        let held = plural(source.count, scope.noun());
        let reason = format!("{from} has {held}, {to} has {}{disk}", target.count);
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
) -> Option<(Holding, Holding, &'a RegionStatus)> {
    let targets = scope.sorted_by(round, Holding::taking);
    for source in scope.sorted_by(round, Holding::giving).into_iter().rev() {
        if search.is_budget_exhausted() {
            break;
        }
        for target in
            targets.iter().take_while(|it| !scope.tolerates((source.giving(), it.taking())))
        {
            let difference =
                source.count as f64 / source.weight - target.count as f64 / target.weight;
            // The ideal replica size: moves of this size would balance the bytes too.
            let wanted = ((source.weighted_bytes() - target.weighted_bytes()) / difference) as u64;
            // Splits and moves for load keep changing the counts. Large idle replicas would go back
            // and forth to make up for the small parts.
            let max_bytes = match round.overloads.is_empty() {
                true => u64::MAX,
                false => source.excess_bytes(target).max(MIN_MOVE_BYTES),
            };
            match search.find_any(
                round,
                scope.role,
                (source.store, target.store),
                wanted,
                max_bytes,
            ) {
                Ok(info) => return Some((source, *target, info)),
                Err(why) if blocker.is_none() => *blocker = why,
                Err(_) => {}
            }
        }
    }
    None
}

/// A move by size: a large replica, optionally swapped for a small one.
struct BalanceStep<'a> {
    source: Holding,
    target: Holding,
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
        let Some(BalanceStep { source, target, large, small }) = next_by_size(round, scope, search)
        else {
            break;
        };
        let (from, to, disk) = (source.store, target.store, source.compare_disk(&target));
        let (from_mib, to_mib) = (source.bytes / MIB, target.bytes / MIB);
        let reason = format!("{from} has {from_mib} MiB, {to} has {to_mib} MiB{disk}");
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
    let order = scope.sorted_by(round, Holding::weighted_bytes);
    let (giving, taking) = extremes(&order);
    for &source in order.iter().rev() {
        if search.is_budget_exhausted() {
            break;
        }
        for &target in &order {
            let gap = source.weighted_bytes() - target.weighted_bytes();
            if gap <= scope.byte_tolerance {
                break;
            }
            // Moving half of this would close the gap.
            let difference = (2.0 * gap / (source.weight.recip() + target.weight.recip())) as u64;
            if difference <= round.view.policy.balance.bytes_floor {
                continue;
            }
            let needs_no_swap = if scope.tolerates((giving, taking)) {
                // After the move, all stores' counts must still be within the tolerance.
                scope.tolerates((giving.max(target.taking()), taking.min(source.giving())))
            } else {
                source.giving() + EPSILON >= target.taking()
            };
            let (role, from, to) = (scope.role, source.store, target.store);
            let small = if needs_no_swap {
                None
            } else {
                search.find_any(round, role, (to, from), 0, u64::MAX).ok()
            };
            if !needs_no_swap && small.is_none() {
                continue;
            }
            let swapped_bytes = small.map_or(0, |small| small.stats.bytes);
            let max_bytes = (difference as f64 * MAX_MOVE_FRACTION) as u64 + swapped_bytes;
            let sizes = MIN_MOVE_BYTES.max(2 * swapped_bytes)..=max_bytes;
            let wanted = difference / 2 + swapped_bytes;
            if let Some(large) = search.find_by_size(round, role, (from, to), wanted, sizes) {
                return Some(BalanceStep { source, target, large, small });
            }
        }
    }
    None
}
