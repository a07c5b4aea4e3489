//! Compares the stores: their disks, their numbers of replicas and leaders, and their load.

use super::ViolationKind::{FullDisk, UnevenCounts, UnevenLoad};
use super::replicas::moves;
use super::{Condition, EndState, Region, Role, Violation};

/// A store is busy if the regions that it leads take this share of its time.
const BUSY_PERCENT: u64 = 30;

/// Checks that no data could move off a nearly full disk.
pub(super) fn check_disks(state: &EndState) -> Option<Violation> {
    let full = state.stores.iter().filter(|(_, store)| store.is_nearly_full());
    let mut replicas = full.flat_map(|store| user_regions(state).map(move |it| (store, it)));
    replicas.find_map(|((id, store), region)| {
        let all = [Role::Voter, Role::Learner].map(|role| moves(state, region, role)).concat();
        let (_, to) = all.into_iter().find(|(from, _)| from == id && region.bytes > 0)?;
        let percent = store.used_bytes * 100 / store.capacity_bytes;
        Some(FullDisk.with(format!("s{id} is {percent} % full, and {region} fits on s{to}")))
    })
}

/// Checks that no replica could move to a store that has far fewer in that role, although its disk
/// is as large and holds no more. Load is balanced first, and may leave the counts uneven.
pub(super) fn check_role(state: &EndState, role: Role) -> Option<Violation> {
    if has_load(state) {
        return None;
    }
    let count = |id| user_regions(state).filter(|it| it.replicas(role).contains(&id)).count();
    user_regions(state).filter(|region| is_steady(state, region)).find_map(|region| {
        let (from, to) = moves(state, region, role).into_iter().find(|(from, to)| {
            if state.condition(*from) != Condition::Up {
                return false;
            }
            let (source, target) = (&state.stores[from], &state.stores[to]);
            target.capacity_bytes >= source.capacity_bytes
                && target.used_bytes <= source.used_bytes
                && is_far_above(count(*from), count(*to))
        })?;
        let counts = format!("s{from} has {} {role:?}s and s{to} {}", count(from), count(to));
        Some(UnevenCounts.with(format!("{counts}, and {region} could move")))
    })
}

/// Checks that no leader could move to a store with far less load or, without load, fewer leaders.
pub(super) fn check_leaders(state: &EndState) -> Option<Violation> {
    let led = |id| user_regions(state).filter(move |region| region.leader == Some(id));
    let load = |id| led(id).map(|region| region.load_percent).sum::<u64>();
    let may_lead = |id| state.condition(id) == Condition::Up && !state.stores[&id].is_nearly_full();
    let mut transfers =
        user_regions(state).flat_map(|it| it.voters.iter().map(move |to| (it, *to)));
    transfers.find_map(|(region, to)| {
        let from = region.leader.filter(|from| may_lead(*from) && may_lead(to))?;
        if region.load_percent > 0 {
            let (high, low) = (load(from), load(to));
            let details = format!("s{from} is {high} % busy and s{to} {low} %; both have {region}");
            let is_uneven = high >= BUSY_PERCENT && high > 2 * (low + region.load_percent);
            return is_uneven.then(|| UnevenLoad.with(details));
        }
        let (high, low) = (led(from).count(), led(to).count());
        (is_far_above(high, low) && !has_load(state)).then(|| {
            UnevenCounts.with(format!("s{from} leads {high} and s{to} {low}; both have {region}"))
        })
    })
}

fn is_far_above(high: usize, low: usize) -> bool {
    high > low + (high / 10).max(2)
}

fn has_load(state: &EndState) -> bool {
    state.regions.iter().any(|region| region.load_percent > 0)
}

/// Returns whether all voters of a region are on working stores, so that it is safe to balance.
fn is_steady(state: &EndState, region: &Region) -> bool {
    region.voters.iter().all(|id| state.condition(*id) == Condition::Up)
}

fn user_regions(state: &EndState) -> impl Iterator<Item = &Region> {
    state.regions.iter().filter(|region| !region.is_sentinel)
}
