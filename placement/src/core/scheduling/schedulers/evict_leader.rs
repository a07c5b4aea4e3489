//! The *evict-leader* scheduler: moves all leaders off stores that are leaving, stopping or slow.
//!
//! Every leader on such a store moves to another store that has an up-to-date voter of its region.
//! The goal is to finish quickly and to spread the leaders evenly, so each goes to the eligible
//! store with the fewest leaders, counting pending transfers. Every move lowers the number of
//! leaders on leaving, stopping or slow stores, and no scheduler moves a leader onto one, so
//! scheduling converges. The one exception is a leader that must leave a leaving or stopping store
//! and has only slow stores to go to.

use quorate_proto::StoreId;
use quorate_proto::text::plural;

use super::round::{MAX_EVICTIONS, RoundState};
use crate::core::changes::operators::{BY_EVICTION, OperatorGoal};
use crate::core::cluster::stores::StoreState;
use crate::core::scheduling::view::{ClusterView, StoreView};

/// The scheduler's name.
pub const NAME: &str = BY_EVICTION;

/// Returns why a store is going away, if it is.
fn departure_reason(store: &StoreView) -> Option<&'static str> {
    if store.stopping {
        return Some("is stopping");
    }
    match store.state {
        StoreState::Leaving => Some("is leaving"),
        StoreState::Joining
        | StoreState::Up
        | StoreState::Suspect
        | StoreState::Down
        | StoreState::Left => None,
    }
}

/// Iterates over the stores that must not lead any region.
pub(super) fn stores_to_evict(view: &ClusterView) -> impl Iterator<Item = StoreId> + '_ {
    let stores = view.stores.iter();
    stores
        .filter(|(_, store)| departure_reason(store).is_some() || store.slow.is_some())
        .map(|(id, _)| *id)
}

/// Proposes leader transfers. Returns a summary of what it did, or why it did nothing.
pub(super) fn plan(round: &mut RoundState<'_>) -> String {
    if round.no_leader_stores.is_empty() {
        return "every store may lead".to_owned();
    }
    let view = round.view;
    let (mut moved, mut stuck) = (0, 0);
    for from in round.no_leader_stores {
        let Some(store) = view.stores.get(from) else { continue };
        let why = match (departure_reason(store), store.slow) {
            (Some(why), _) => why.to_owned(),
            (None, Some(slow)) => slow.to_string(),
            (None, None) => continue,
        };
        // Skip the sentinel (the empty last region) unless the store is slow. A leaving store loses
        // the sentinel's leadership when that replica is moved, and a stopping store transfers the
        // leadership by itself, but only this scheduler moves it off a slow store.
        let led = view.tree().led_by(*from);
        for info in led.filter(|info| !info.is_sentinel() || store.slow.is_some()) {
            if round.transfers_left(MAX_EVICTIONS) == 0 {
                break;
            }
            if !round.is_free(info) {
                continue;
            }
            let stores = info.region.peers.iter().map(|peer| peer.store);
            let eligible = stores.filter(|id| round.may_lead(*id) && info.can_lead_on(*id));
            let best = eligible.min_by_key(|id| (round.expected_counts.of(*id).leaders, *id));
            let slow_target = || {
                let mut stores = info.region.peers.iter().map(|peer| peer.store);
                let is_slow = |it: &StoreView| it.is_eligible() && it.slow.is_some();
                stores.find(|id| info.can_lead_on(*id) && view.stores.get(id).is_some_and(is_slow))
            };
            let Some(to) = best.or_else(|| departure_reason(store).and_then(|_| slow_target()))
            else {
                stuck += 1;
                continue;
            };
            let goal = OperatorGoal::TransferLeader { from: *from, to };
            round.propose(NAME, info, goal, format!("{from} {why}"));
            moved += 1;
        }
    }
    let evicted_stores: Vec<String> =
        round.no_leader_stores.iter().map(StoreId::to_string).collect();
    let evicted_stores = evicted_stores.join(", ");
    match (moved, stuck) {
        (0, 0) => format!("no leader on {evicted_stores} can be moved now"),
        (0, stuck) => format!(
            "{stuck} regions led by {evicted_stores} have no other voter that is up to date on a \
             store that may lead"
        ),
        (moved, _) => format!("moves {} off {evicted_stores}", plural(moved, "leader")),
    }
}
