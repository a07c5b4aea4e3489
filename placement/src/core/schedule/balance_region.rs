//! The *balance-region* scheduler: balances replicas across stores, by count and then by size.
//!
//! A replica may move to a store that has no replica of its region, that the rules and store limits
//! allow, and that does not reduce the region's isolation. The goal is to bring first the counts
//! and then the bytes within a tolerance, in few moves, since each move copies a region.
//!
//! **By count**: a replica moves from a store with a higher expected count to one with a lower one,
//! if they differ by more than the tolerance (at least one). Followers are preferred to leaders,
//! and then the replica whose size best evens out the stores' bytes.
//!
//! **By size**, once no move by count is possible or running: a replica moves from a store with
//! more bytes to one with fewer, if they differ by more than both the tolerance and a floor. The
//! replica is at most four fifths of the difference. The counts must stay within their tolerance,
//! or, if they cannot be brought within it, must not diverge further.
//!
//! Let *U* be 0 if all counts are within the tolerance, else the sum of their squares, and let *B*
//! be the sum of the squared bytes. A move by count lowers *U*; a move by size lowers *B* and does
//! not raise *U*. So (*U*, *B*) decreases with every move, the next round cannot undo a move, and
//! scheduling converges. If the counts allow no move by size, a large replica is **swapped** for a
//! small one: two operators that count as one step, since both start together.
//!
//! Hot regions are counted, but only hot-region moves them; colder regions compensate for them.

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

use super::candidate::{CandidateSearch, Hindrance};
use super::sheet::Sheet;
use crate::core::operators::{Goal, Refused};
use crate::core::policy::Tolerances;
use crate::core::rule::RuleRole;
use crate::core::tree::RegionStatus;
use crate::core::view::StoreTally;

/// The scheduler's name.
pub const NAME: &str = "balance-region";
/// Maximum moves by size per round. Sizes are approximate, so the effect is observed first.
const MOVES_BY_SIZE: usize = 4;
/// A replica is not worth moving if it is smaller than this, or less than twice the size of the
/// replica that it would be swapped for.
const LEAST_BYTES: u64 = 8 * MIB;
const MIB: u64 = 1024 * 1024;
/// Maximum fraction of the byte difference that one move transfers. A replica as large as the
/// difference would only reverse the imbalance.
const PART_OF_DIFFERENCE: f64 = 0.8;

/// The stores between which replicas may move, and the tolerances.
struct BalanceScale {
    stores: Vec<StoreId>,
    /// The tolerated difference in replica count.
    tolerated: usize,
    /// The tolerated difference in bytes.
    tolerated_bytes: u64,
}

/// Proposes replica moves. Returns a summary of what it did, or why it did nothing.
pub(super) fn plan(sheet: &mut Sheet<'_>, search: &mut CandidateSearch, now: Instant) -> String {
    search.forget(now);
    let rules = &sheet.view.policy.rules;
    let eligible = sheet.view.stores.iter().filter(|(_, store)| {
        // A store on which no rule allows voters can never be balanced with the others.
        store.is_eligible() && rules.may_use(RuleRole::Voters, &store.store.labels)
    });
    let stores: Vec<StoreId> = eligible.map(|(id, _)| *id).collect();
    if stores.len() < 2 {
        return "fewer than two stores are up and have reported the regions they lead".to_owned();
    }
    let tallies: Vec<StoreTally> = stores.iter().map(|id| sheet.tallies.of(*id)).collect();
    let mean = |sum: f64| sum / tallies.len() as f64;
    let replicas = mean(tallies.iter().map(|tally| tally.replicas as f64).sum());
    let bytes = mean(tallies.iter().map(|tally| tally.bytes as f64).sum());
    let balance = sheet.view.policy.balance;
    let scale = BalanceScale {
        stores,
        tolerated: Tolerances::counts(balance.replicas, replicas),
        tolerated_bytes: ((bytes * balance.bytes) as u64).max(balance.bytes_floor),
    };
    let mut hindrance = None;
    let by_count = move_by_count(sheet, &scale, search, &mut hindrance);
    let by_size = if sheet.moves_anything() { 0 } else { move_by_size(sheet, &scale, search) };
    scale.in_words(sheet, by_count, by_size, hindrance)
}

impl BalanceScale {
    /// Returns the stores in ascending order of the key that `by` computes.
    fn order<T: Ord>(&self, sheet: &Sheet<'_>, by: impl Fn(&StoreTally) -> T) -> Vec<(T, StoreId)> {
        let keyed = self.stores.iter().map(|id| (by(&sheet.tallies.of(*id)), *id));
        let mut order: Vec<(T, StoreId)> = keyed.collect();
        order.sort_unstable();
        order
    }

    /// Returns the minimum and maximum replica count.
    fn counts(&self, sheet: &Sheet<'_>) -> (usize, usize) {
        let counts = self.stores.iter().map(|id| sheet.tallies.of(*id).replicas);
        (counts.clone().min().unwrap_or_default(), counts.max().unwrap_or_default())
    }

    fn in_words(
        &self,
        sheet: &Sheet<'_>,
        by_count: usize,
        by_size: usize,
        hindrance: Hindrance,
    ) -> String {
        let (least, most) = self.counts(sheet);
        let spread =
            format!("stores have {least} to {most} replicas, tolerance {}", self.tolerated);
        let even = most - least <= self.tolerated;
        match hindrance {
            _ if by_count > 0 => format!("moves {by_count} replicas; then {spread}"),
            _ if by_size > 0 => format!("moves {by_size} replicas by size; {spread}"),
            _ if even => spread,
            _ if !sheet.view.may_move => format!("{spread}; {}", Refused::OldVersion),
            _ if sheet.moves_left() == 0 => format!("{spread}; waiting for running moves"),
            Some((store, why)) => format!("{spread}; no replica may move: {store} {why}"),
            None => {
                format!("{spread}; no replica may move: their regions are busy, hot or unhealthy")
            }
        }
    }
}

fn move_by_count(
    sheet: &mut Sheet<'_>,
    scale: &BalanceScale,
    search: &mut CandidateSearch,
    hindrance: &mut Hindrance,
) -> usize {
    let mut moved = 0;
    while sheet.moves_left() > 0 {
        let Some((from, to, info)) = next_by_count(sheet, scale, search, hindrance) else {
            break;
        };
        let (has, gets) = (sheet.tallies.of(from).replicas, sheet.tallies.of(to).replicas);
        let reason = format!("{from} has {has} replicas, {to} has {gets}");
        sheet.draft(NAME, info, Goal::move_replica(from, to), reason);
        moved += 1;
    }
    moved
}

/// Finds a move between the stores whose counts differ most.
fn next_by_count<'a>(
    sheet: &Sheet<'a>,
    scale: &BalanceScale,
    search: &mut CandidateSearch,
    hindrance: &mut Hindrance,
) -> Option<(StoreId, StoreId, &'a RegionStatus)> {
    let order = scale.order(sheet, |tally| tally.replicas);
    for (has, from) in order.iter().rev() {
        for (gets, to) in &order {
            let apart = has.saturating_sub(*gets);
            if apart <= scale.tolerated {
                break;
            }
            let (a, b) = (sheet.tallies.of(*from), sheet.tallies.of(*to));
            // The size per remaining move that would also balance the bytes.
            let wanted = a.bytes.saturating_sub(b.bytes) / apart as u64;
            match search.any(sheet, *from, *to, wanted) {
                Ok(info) => return Some((*from, *to, info)),
                Err(why) if hindrance.is_none() => *hindrance = why,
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
    sheet: &mut Sheet<'_>,
    scale: &BalanceScale,
    search: &mut CandidateSearch,
) -> usize {
    let mut moved = 0;
    while moved < MOVES_BY_SIZE && sheet.moves_left() > 1 {
        let Some(BalanceStep { from, to, large, small }) = next_by_size(sheet, scale, search)
        else {
            break;
        };
        let mib = |store| sheet.tallies.of(store).bytes / MIB;
        let reason = format!("{from} has {} MiB, {to} has {} MiB", mib(from), mib(to));
        if let Some(small) = small {
            let reason = format!("{reason}; swapped for a replica of {}", large.region.id);
            sheet.draft(NAME, small, Goal::move_replica(to, from), reason);
        }
        sheet.draft(NAME, large, Goal::move_replica(from, to), reason);
        moved += 1;
    }
    moved
}

fn next_by_size<'a>(
    sheet: &Sheet<'a>,
    scale: &BalanceScale,
    search: &mut CandidateSearch,
) -> Option<BalanceStep<'a>> {
    let (least, most) = scale.counts(sheet);
    let even = most - least <= scale.tolerated;
    let order = scale.order(sheet, |tally| tally.bytes);
    for (has, from) in order.iter().rev() {
        for (gets, to) in &order {
            let apart = has.saturating_sub(*gets);
            if apart <= scale.tolerated_bytes {
                break;
            }
            let (a, b) = (sheet.tallies.of(*from).replicas, sheet.tallies.of(*to).replicas);
            let alone = if even {
                // Check the two resulting counts against all others.
                let least = least.min(a.saturating_sub(1));
                let most = most.max(b + 1);
                most - least <= scale.tolerated
            } else {
                a > b
            };
            let small = if alone { None } else { search.any(sheet, *to, *from, 0).ok() };
            if !alone && small.is_none() {
                continue;
            }
            let back = small.map_or(0, |small| small.stats.bytes);
            let most_bytes = (apart as f64 * PART_OF_DIFFERENCE) as u64 + back;
            let least_bytes = LEAST_BYTES.max(2 * back);
            let sizes = least_bytes..=most_bytes;
            if let Some(large) = search.sized(sheet, *from, *to, apart / 2 + back, sizes) {
                return Some(BalanceStep { from: *from, to: *to, large, small });
            }
        }
    }
    None
}
