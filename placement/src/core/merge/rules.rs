//! The preconditions of every merge, whether a user or the checker requests it.
//!
//! [`check_pair`] checks the two regions as reported, and runs again before the source is frozen.
//! [`check`] adds the placement rules and the state of the stores. Size, age and load are left to
//! the merge checker: a user may override those, but none of the checks here.

use std::collections::BTreeSet;

use quorate_proto::{KeyRange, RegionId, Role, StoreId, key};
use thiserror::Error;

use crate::core::stores::StoreState;
use crate::core::tree::RegionStatus;
use crate::core::view::ClusterView;

/// The reason why two regions cannot be merged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum MergeError {
    #[error("{0} cannot be merged into itself: name one of its neighbours")]
    Itself(RegionId),
    #[error("{0} is the cluster's last region, which is never merged")]
    Sentinel(RegionId),
    /// The region that starts where the initial sentinel region did.
    #[error(
        "{0} begins where the last region of a new cluster does, and that boundary is permanent"
    )]
    FixedBoundary(RegionId),
    #[error("{source_region} and {target} are not neighbours: only adjacent regions can be merged")]
    NotNeighbours { source_region: RegionId, target: RegionId },
    #[error("{0} has no neighbour that it could be merged into")]
    NoNeighbour(RegionId),
    #[error("{0} is in a joint configuration: try again once it has left it")]
    Joint(RegionId),
    #[error("{region} is frozen for a merge into {target}")]
    Frozen { region: RegionId, target: RegionId },
    #[error("{0} has no reporting leader; try again in a few seconds")]
    NoLeader(RegionId),
    #[error("{region} is unhealthy: its replica on {store} {what}; retry once it is healthy")]
    Unhealthy { region: RegionId, store: StoreId, what: &'static str },
    #[error("{region} has {voters} voters, {wanted} required: retry once it has that many")]
    Voters { region: RegionId, voters: usize, wanted: usize },
    #[error(
        "{source_region} is on {here}, {target} is on {there}: regions are merged only on the same stores"
    )]
    OtherStores { source_region: RegionId, here: String, target: RegionId, there: String },
    #[error("other placement rules begin at {at}, between {source_region} and {target}")]
    OtherRules { source_region: RegionId, target: RegionId, at: String },
    #[error("a replica of {0} is being changed: see `quorate member list {0}`")]
    PendingChange(RegionId),
}

/// Checks two regions as they are reported.
///
/// # Errors
/// If the regions are not adjacent, not healthy, not on the same stores, or never merge.
pub fn check_pair(source: &RegionStatus, target: &RegionStatus) -> Result<(), MergeError> {
    let (id, into) = (source.region.id, target.region.id);
    if id == into {
        return Err(MergeError::Itself(id));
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
    check_pair(source, target)?;
    let both = union(source, target);
    if let Some(at) = view.policy.rules.split_keys(&both).first() {
        let at = key::display(at);
        let (source_region, target) = (source.region.id, target.region.id);
        return Err(MergeError::OtherRules { source_region, target, at });
    }
    for info in [source, target] {
        let region = info.region.id;
        let voters = info.region.peers.iter().filter(|peer| peer.role == Role::Voter).count();
        let wanted = view.policy.rules.voters_at(&info.region.range.start) as usize;
        if voters != wanted {
            return Err(MergeError::Voters { region, voters, wanted });
        }
        let away = info.region.peers.iter().find(|peer| {
            view.stores.get(&peer.store).is_none_or(|store| match store.state {
                StoreState::Up => store.stopping,
                StoreState::Joining
                | StoreState::Suspect
                | StoreState::Down
                | StoreState::Leaving
                | StoreState::Left => true,
            })
        });
        if let Some(peer) = away {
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
