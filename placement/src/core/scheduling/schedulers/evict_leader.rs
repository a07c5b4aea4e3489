//! The *evict-leader* scheduler: moves all leaders off stores that should not lead.
//!
//! Every leader on such a store moves to another store that has an up-to-date voter of its region.
//! The goal is to finish quickly and to spread the leaders evenly, so each goes to the eligible
//! store with the fewest leaders, counting pending transfers. If no voter's store may lead, the
//! leader goes to one with a weaker `Objection`. No scheduler moves a leader the other way, so
//! scheduling converges. Eviction overrides the hold of a manual transfer.

use quorate_proto::StoreId;
use quorate_proto::text::plural;

use super::round::{MAX_EVICTIONS, RoundState};
use crate::core::changes::operators::{BY_EVICTION, OperatorGoal};
use crate::core::cluster::stores::StoreState;
use crate::core::scheduling::view::{ClusterView, StoreView};

/// The scheduler's name.
pub const NAME: &str = BY_EVICTION;

/// Why a store should not lead, from the weakest reason to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Objection {
    SlowOrFailing,
    Drained,
    Leaving,
    Stopping,
}

fn objection(store: &StoreView) -> Option<Objection> {
    if store.stopping {
        Some(Objection::Stopping)
    } else if store.state == StoreState::Leaving {
        Some(Objection::Leaving)
    } else if store.drained {
        Some(Objection::Drained)
    } else {
        store.slow.map(|_| Objection::SlowOrFailing)
    }
}

/// Iterates over the stores that must not lead any region.
pub(super) fn stores_to_evict(view: &ClusterView) -> impl Iterator<Item = StoreId> + '_ {
    view.stores.iter().filter(|(_, store)| objection(store).is_some()).map(|(id, _)| *id)
}

/// Proposes leader transfers. Returns a summary of what it did, or why it did nothing.
pub(super) fn plan(round: &mut RoundState<'_>) -> String {
    if round.no_leader_stores.is_empty() {
        return "every store may lead".to_owned();
    }
    let view = round.view;
    let (mut led, mut moved, mut stuck) = (0, 0, 0);
    for from in round.no_leader_stores {
        let Some(store) = view.stores.get(from) else { continue };
        let why = match (objection(store), store.slow) {
            (Some(Objection::Stopping), _) => "is stopping".to_owned(),
            (Some(Objection::Leaving), _) => "is leaving".to_owned(),
            (Some(Objection::Drained), _) => "is drained".to_owned(),
            (Some(Objection::SlowOrFailing), Some(slow)) => slow.to_string(),
            (Some(Objection::SlowOrFailing) | None, _) => continue,
        };
        // A leaving store loses the leadership of the sentinel (the empty last region) when that
        // replica is moved, and a stopping store transfers it by itself.
        let moves_sentinel = store.slow.is_some() || store.drained;
        // A full store hands its leaders to one that has space.
        let gets_it_back = !store.stats.disk_full && objection(store) < Some(Objection::Leaving);
        for info in view.tree().led_by(*from).filter(|info| moves_sentinel || !info.is_sentinel()) {
            led += 1;
            if round.transfers_left(MAX_EVICTIONS) == 0 {
                break;
            }
            if !round.has_no_operator(info) {
                continue;
            }
            let rank = |id: StoreId| {
                let target = view.stores.get(&id).filter(|it| it.is_eligible() && !it.silent)?;
                let is_full = target.stats.disk_full;
                let is_better = objection(target) < objection(store) && !(is_full && gets_it_back);
                let load = (target.too_busy_to_lead, round.expected_counts.of(id).leaders);
                (info.can_lead_on(id) && is_better).then(|| (is_full, objection(target), load, id))
            };
            let best = info.region.peers.iter().filter_map(|peer| rank(peer.store)).min();
            let Some((.., to)) = best else {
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
        (0, 0) if led == 0 => format!("no leader is left on {evicted_stores}"),
        (0, 0) => format!("no leader on {evicted_stores} can be moved now"),
        (0, stuck) => format!(
            "{stuck} regions led by {evicted_stores} have no other voter that is up to date on a \
             store that may lead"
        ),
        (moved, _) => format!("moves {} off {evicted_stores}", plural(moved, "leader")),
    }
}
