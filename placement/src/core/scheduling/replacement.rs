//! Chooses targets for the voters of a store for which a user has named a replacement store.
//!
//! The voters go to the named store, and wait if it is only busy. They fall back to the best other
//! store if the named one cannot take them: it already has a replica, the rules exclude it, its
//! disk is full, it is not up, or the replicas would be spread over failure domains less well than
//! they could be. A named store without a label is used if the other would give a domain a majority.

use quorate_proto::StoreId;

use super::filter::{
    FilterReason, filter_store, isolation_loss, isolation_on, majority_loss, select_target,
};
use super::view::ClusterView;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::stores::PersistedStoreState;
use crate::core::cluster::tree::RegionStatus;

const ROLE: RuleRole = RuleRole::Voters;

/// Selects the target for the voter on `from`. Uses [`select_target`] if no store was named.
///
/// # Errors
/// The reason why each store is ineligible, or why the named store is busy.
pub fn select(
    view: &ClusterView,
    info: &RegionStatus,
    from: StoreId,
) -> Result<StoreId, Vec<(StoreId, FilterReason)>> {
    let best = select_target(view, info, Some(from));
    let Some(requested) = requested_target(view, from) else { return best };
    match check_requested_target(view, info, from, requested, best.as_ref().ok()) {
        Err(_) => best,
        Ok(Some(why)) => Err(vec![(requested, why)]),
        // `best` is an error if a store that would spread the replicas better over failure domains
        // is busy. Wait for that store, as any other move does.
        Ok(None) => best.map(|_| requested),
    }
}

/// Returns why the voter on `from` currently cannot go to `requested`; `None` if it can, possibly
/// after a wait.
pub fn requested_target_blocker(
    view: &ClusterView,
    info: &RegionStatus,
    from: StoreId,
    requested: StoreId,
) -> Option<FilterReason> {
    let best = select_target(view, info, Some(from)).ok();
    check_requested_target(view, info, from, requested, best.as_ref()).err()
}

/// Checks whether the voter can move to `requested`. Returns `Ok(Some(reason))` if it must wait,
/// and an error if it must go to another store.
fn check_requested_target(
    view: &ClusterView,
    info: &RegionStatus,
    from: StoreId,
    requested: StoreId,
    best: Option<&StoreId>,
) -> Result<Option<FilterReason>, FilterReason> {
    let store_view = view.stores.get(&requested).ok_or(FilterReason::RuleMismatch)?;
    let why = filter_store(view, info, store_view, ROLE, Some(from));
    if let Some(obstacle) = why.clone().filter(|why| !why.is_worth_waiting()) {
        return Err(obstacle);
    }
    let isolation_at = |store| isolation_on(view, info, store, ROLE, Some(from));
    let best = best.filter(|best| majority_loss(view, info, from, requested, **best).is_none());
    match best.and_then(|best| isolation_loss(view, &isolation_at(requested), &isolation_at(*best)))
    {
        Some(worse) => Err(worse),
        None => Ok(why),
    }
}

/// Returns the replacement that a user named for `store`.
fn requested_target(view: &ClusterView, store: StoreId) -> Option<StoreId> {
    match view.stores.get(&store)?.store.persisted_state {
        PersistedStoreState::Leaving { to, .. } => to,
        PersistedStoreState::Joining | PersistedStoreState::Active | PersistedStoreState::Left => {
            None
        }
    }
}
