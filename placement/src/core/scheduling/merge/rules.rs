//! The preconditions of every merge, whether a user or the checker requests it.
//!
//! [`check_pair`] checks the two regions as reported, and runs again before `PrepareMerge`.
//! [`check`] adds the placement rules and the state of the stores. Size, age and load are left to
//! the merge checker: a user may override those, but none of the checks here.

use std::collections::BTreeSet;

use quorate_proto::{KeyRange, Role, StoreId, keys};

use crate::core::changes::operators::MergeError;
use crate::core::cluster::stores::StoreState;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::view::ClusterView;

/// Checks two regions as they are reported.
///
/// # Errors
/// If the regions are not adjacent, healthy and on the same stores, or one must never be merged.
pub fn check_pair(source: &RegionStatus, target: &RegionStatus) -> Result<(), MergeError> {
    let (id, into) = (source.region.id, target.region.id);
    if id == into {
        return Err(MergeError::SameRegion(id));
    }
    for info in [source, target] {
        if info.is_sentinel() {
            return Err(MergeError::Sentinel(info.region.id));
        }
        if info.never_merges() {
            return Err(MergeError::FixedBoundary(info.region.id));
        }
    }
    if boundary(source, target).is_none() {
        return Err(MergeError::NotNeighbours { source_region: id, target: into });
    }
    for info in [source, target] {
        check_healthy(info)?;
    }
    let (here, there) = (stores(source), stores(target));
    if here != there {
        let (here, there) = (format_stores(&here), format_stores(&there));
        return Err(MergeError::OtherStores { source_region: id, here, target: into, there });
    }
    Ok(())
}

/// Checks two regions, their placement rules and their stores.
///
/// # Errors
/// If [`check_pair`] fails, the rules differ or are unmet, or one of their stores is not up.
pub fn check(
    view: &ClusterView,
    source: &RegionStatus,
    target: &RegionStatus,
) -> Result<(), MergeError> {
    let pair = check_pair(source, target);
    // Moving replicas to the target's stores would be in vain if the rules differ.
    if matches!(pair, Ok(()) | Err(MergeError::OtherStores { .. }))
        && let Some(at) = view.policy.split_keys(&union(source, target)).first()
    {
        let (is_quota, at) = (view.policy.quota_bounds.contains(at), keys::show(at));
        let (source_region, target) = (source.region.id, target.region.id);
        return Err(match is_quota {
            true => MergeError::OtherQuotas { source_region, target, at },
            false => MergeError::OtherRules { source_region, target, at },
        });
    }
    pair?;
    for info in [source, target] {
        let region = info.region.id;
        let voters = info.region.peers.iter().filter(|peer| peer.role == Role::Voter).count();
        let wanted = view.region_rules(info).voters();
        if voters != wanted {
            return Err(MergeError::Voters { region, voters, wanted });
        }
        let unhealthy_peer = info.region.peers.iter().find(|peer| {
            view.stores.get(&peer.store).is_none_or(|store| match store.state {
                StoreState::Up => store.stopping,
                StoreState::Joining
                | StoreState::Suspect
                | StoreState::Down
                | StoreState::Leaving
                | StoreState::Left => true,
            })
        });
        if let Some(peer) = unhealthy_peer {
            let what = "is on a store that is not up, or is stopping or leaving";
            return Err(MergeError::Unhealthy { region, store: peer.store, what });
        }
    }
    Ok(())
}

/// Returns the key at which two regions meet, if they are adjacent.
pub fn boundary<'a>(one: &'a RegionStatus, other: &'a RegionStatus) -> Option<&'a [u8]> {
    let (a, b) = (&one.region.range, &other.region.range);
    if !a.end.is_empty() && a.end == b.start {
        Some(&a.end)
    } else if !b.end.is_empty() && b.end == a.start {
        Some(&b.end)
    } else {
        None
    }
}

/// Returns the stores that have a replica of the region.
pub fn stores(info: &RegionStatus) -> BTreeSet<StoreId> {
    info.region.peers.iter().map(|peer| peer.store).collect()
}

fn union(one: &RegionStatus, other: &RegionStatus) -> KeyRange {
    let (a, b) = (&one.region.range, &other.region.range);
    match !a.end.is_empty() && a.end == b.start {
        true => KeyRange::new(a.start.clone(), b.end.clone()),
        false => KeyRange::new(b.start.clone(), a.end.clone()),
    }
}

fn check_healthy(info: &RegionStatus) -> Result<(), MergeError> {
    let region = info.region.id;
    if let Some(merging) = info.merging {
        return Err(MergeError::Frozen { region, target: merging.target });
    }
    if info.is_joint() {
        return Err(MergeError::Joint(region));
    }
    if !info.leader_reported || info.leader.is_none() {
        return Err(MergeError::NoLeader(region));
    }
    for peer in &info.region.peers {
        let store = peer.store;
        if info.down.contains(&peer.id) {
            return Err(MergeError::Unhealthy { region, store, what: "is silent" });
        }
        if info.pending.contains(&peer.id) {
            return Err(MergeError::Unhealthy { region, store, what: "is behind" });
        }
    }
    Ok(())
}

fn format_stores(stores: &BTreeSet<StoreId>) -> String {
    stores.iter().map(StoreId::to_string).collect::<Vec<_>>().join("+")
}
