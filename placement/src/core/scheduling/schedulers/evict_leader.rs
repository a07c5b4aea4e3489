//! The *evict-leader* scheduler: moves all leaders off stores that are leaving or stopping.
//!
//! Every leader on such a store moves to another store that has an up-to-date voter of its region.
//! The goal is to finish quickly and to spread the leaders evenly, so each goes to the eligible
//! store with the lowest expected count. Every move lowers the number of leaders on evicted stores,
//! and no scheduler moves a leader onto one, so scheduling converges.

use quorate_proto::StoreId;

use super::round::{MAX_EVICTIONS, RoundState};
use crate::core::changes::operators::OperatorGoal;
use crate::core::cluster::stores::StoreState;
use crate::core::scheduling::view::{ClusterView, StoreView};

/// The scheduler's name.
pub const NAME: &str = "evict-leader";

/// Returns why a store must not lead any region, if it must not.
fn leaves(store: &StoreView) -> Option<&'static str> {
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
pub(super) fn leaving(view: &ClusterView) -> impl Iterator<Item = StoreId> + '_ {
    view.stores.iter().filter(|(_, store)| leaves(store).is_some()).map(|(id, _)| *id)
}

/// Proposes leader transfers. Returns a summary of what it did, or why it did nothing.
pub(super) fn plan(round: &mut RoundState<'_>) -> String {
    if round.no_leaders.is_empty() {
        return "every store may lead".to_owned();
    }
    let view = round.view;
    let (mut moved, mut stuck) = (0, 0);
    for from in round.no_leaders {
        let Some(store) = view.stores.get(from) else { continue };
        let why = leaves(store).unwrap_or("must not lead any region");
        for region in view.led_by(*from) {
            let info = &region.info;
            if !round.is_free(info) || round.transfers_left(MAX_EVICTIONS) == 0 {
                continue;
            }
            let able = round.leading_stores().filter(|id| info.can_lead_on(*id));
            let Some(to) = able.min_by_key(|id| (round.tallies.of(*id).leaders, *id)) else {
                stuck += 1;
                continue;
            };
            let goal = OperatorGoal::TransferLeader { from: *from, to };
            round.propose(NAME, info, goal, format!("{from} {why}"));
            moved += 1;
        }
    }
    let marked: Vec<String> = round.no_leaders.iter().map(StoreId::to_string).collect();
    let marked = marked.join(", ");
    match (moved, stuck) {
        (0, 0) => format!("no leader on {marked} can be moved now"),
        (0, stuck) => format!(
            "{stuck} regions led by {marked} have no other voter that is up to date on a store \
             that may lead"
        ),
        (moved, _) => format!("moves {moved} leaders off {marked}"),
    }
}
