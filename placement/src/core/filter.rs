//! Store filters, and the selection of the best store for a replica.
//!
//! There are two kinds of filter. **Store** filters check a store's state, disk and limits.
//! **Region** filters check the store against one region: it already has a replica, the placement
//! rules allow none there, or the replicas would be less isolated. Each filter gives a readable
//! reason, so that a checker that finds no store can report what to change.
//!
//! For a repair, isolation only ranks the eligible stores: three replicas in two zones are better
//! than two. A move for balance must never reduce isolation.

use std::cmp::Reverse;
use std::fmt;

use quorate_proto::{Peer, StoreId};

use super::labels::Isolation;
use super::rule::RuleRole;
use super::rule::fit::{fit, role_of, wants};
use super::stores::StoreState;
use super::tree::RegionStatus;
use super::view::{ClusterView, StoreTally, StoreView};

/// The reason why a store cannot receive or give up a replica.
#[derive(Clone, Debug, PartialEq)]
pub enum Filtered {
    /// The store is not up.
    State(StoreState),
    /// The store has not yet reported which regions it leads.
    Unheard,
    /// The store is shutting down.
    Stopping,
    /// The store is low on disk space.
    NearlyFull {
        /// Free bytes.
        available: u64,
        /// Total bytes.
        capacity: u64,
    },
    /// The store has reached its rate limit for adding replicas.
    Additions {
        /// The limit, in full-size regions per minute.
        per_minute: f64,
    },
    /// The store has reached its rate limit for removing replicas.
    Removals {
        /// The limit, in full-size regions per minute.
        per_minute: f64,
    },
    /// The store has too many snapshot transfers in flight.
    Snapshots(u32),
    /// Too many replicas are being added to the store.
    Arriving(usize),
    /// A replica of the region recently failed to join on the store.
    Failed {
        /// Number of consecutive failures.
        times: u32,
        /// Remaining backoff, in milliseconds.
        rests_ms: u64,
    },
    /// The store already has a replica of the region.
    HasReplica,
    /// The placement rules allow no such replica on the store.
    Unwanted,
    /// The replicas would be less isolated.
    Isolation {
        /// The isolation level that would get worse.
        level: String,
    },
}

impl Filtered {
    /// Returns whether the reason persists until an administrator changes something.
    pub(crate) fn lasts(&self) -> bool {
        match self {
            Filtered::NearlyFull { .. }
            | Filtered::HasReplica
            | Filtered::Unwanted
            | Filtered::Isolation { .. } => true,
            Filtered::State(_)
            | Filtered::Unheard
            | Filtered::Stopping
            | Filtered::Failed { .. }
            | Filtered::Additions { .. }
            | Filtered::Removals { .. }
            | Filtered::Snapshots(_)
            | Filtered::Arriving(_) => false,
        }
    }

    /// Returns whether the reason clears by itself within minutes, so that waiting is better than
    /// choosing a worse store.
    pub(super) fn passes(&self) -> bool {
        match self {
            Filtered::Additions { .. }
            | Filtered::Removals { .. }
            | Filtered::Snapshots(_)
            | Filtered::Arriving(_) => true,
            Filtered::State(_)
            | Filtered::Unheard
            | Filtered::Stopping
            | Filtered::NearlyFull { .. }
            | Filtered::Failed { .. }
            | Filtered::HasReplica
            | Filtered::Unwanted
            | Filtered::Isolation { .. } => false,
        }
    }
}

impl fmt::Display for Filtered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Filtered::State(state) => write!(f, "is {}", state.name()),
            Filtered::Unheard => f.write_str("has not yet reported the regions it leads"),
            Filtered::Stopping => f.write_str("is stopping"),
            Filtered::NearlyFull { available, capacity } => {
                let mib = |bytes: &u64| bytes / (1024 * 1024);
                write!(f, "has {} of {} MiB free", mib(available), mib(capacity))
            }
            Filtered::Additions { per_minute } => {
                write!(f, "has reached its add limit of {per_minute} full regions a minute")
            }
            Filtered::Removals { per_minute } => {
                write!(f, "has reached its remove limit of {per_minute} full regions a minute")
            }
            Filtered::Snapshots(count) => write!(f, "is busy with {count} snapshots"),
            Filtered::Arriving(count) => write!(f, "has {count} incoming replicas"),
            Filtered::Failed { times, rests_ms } => {
                let seconds = rests_ms.div_ceil(1_000);
                write!(f, "failed to add this replica {times} times, next retry in {seconds} s")
            }
            Filtered::HasReplica => f.write_str("has a replica already"),
            Filtered::Unwanted => f.write_str("does not match the placement rules"),
            Filtered::Isolation { level } => {
                write!(f, "would reduce replica isolation by {level}")
            }
        }
    }
}

/// Formats the filtered stores and their reasons as one readable sentence.
pub fn in_words(filtered: &[(StoreId, Filtered)]) -> String {
    if filtered.is_empty() {
        return "there is no other store".to_owned();
    }
    filtered.iter().map(|(store, why)| format!("{store} {why}")).collect::<Vec<_>>().join(", ")
}

/// Returns why a store cannot receive a replica of `bytes` bytes, if it cannot.
pub fn cannot_get(
    view: &ClusterView,
    store: &StoreView,
    tally: &StoreTally,
    bytes: u64,
) -> Option<Filtered> {
    if store.state != StoreState::Up {
        return Some(Filtered::State(store.state));
    }
    if !store.complete {
        return Some(Filtered::Unheard);
    }
    if store.stopping {
        return Some(Filtered::Stopping);
    }
    let (capacity, available) = (store.stats.capacity_bytes, store.stats.available_bytes);
    let reserve = (capacity as f64 * view.policy.min_free) as u64;
    // A store that reports no capacity is not considered full.
    if store.stats.disk_full || (capacity > 0 && available < reserve.saturating_add(bytes)) {
        return Some(Filtered::NearlyFull { available, capacity });
    }
    if store.stats.snapshots_receiving >= view.rates.snapshots {
        return Some(Filtered::Snapshots(store.stats.snapshots_receiving));
    }
    if tally.incoming >= view.rates.arriving {
        return Some(Filtered::Arriving(tally.incoming));
    }
    if tally.additions <= 0.0 {
        return Some(Filtered::Additions { per_minute: view.rates.additions });
    }
    None
}

/// Returns why no replica may be moved off a store for balance, if none may.
pub fn cannot_give(view: &ClusterView, store: &StoreView, tally: &StoreTally) -> Option<Filtered> {
    if store.state != StoreState::Up {
        Some(Filtered::State(store.state))
    } else if !store.complete {
        Some(Filtered::Unheard)
    } else if store.stopping {
        Some(Filtered::Stopping)
    } else if tally.removals <= 0.0 {
        Some(Filtered::Removals { per_minute: view.rates.removals })
    } else {
        None
    }
}

/// Returns why a store cannot hold a replica of the region in `role`, regardless of the store's
/// state. A recent failure to join counts. The replica on `replacing` is treated as removed.
pub fn cannot_hold(
    view: &ClusterView,
    info: &RegionStatus,
    store: StoreId,
    role: RuleRole,
    replacing: Option<StoreId>,
) -> Option<Filtered> {
    if info.region.peer_on(store).is_some() {
        return Some(Filtered::HasReplica);
    }
    if let Some((times, rests_ms)) = view.failed.get(&(info.region.id, store)).copied() {
        return Some(Filtered::Failed { times, rests_ms });
    }
    let others = info.region.peers.iter().filter(|peer| Some(peer.store) != replacing);
    (!wants(view.rules_of(info), role, others, store, view)).then_some(Filtered::Unwanted)
}

/// Returns how isolated a replica on `store` is from the other replicas in `role`, ignoring the one
/// on `replacing`.
pub fn isolation_on(
    view: &ClusterView,
    info: &RegionStatus,
    store: StoreId,
    role: RuleRole,
    replacing: Option<StoreId>,
) -> Isolation {
    let others = info.region.peers.iter().filter(|peer| {
        role_of(peer) == role && peer.store != store && Some(peer.store) != replacing
    });
    let places = others.map(|peer| view.location(peer.store));
    Isolation::of(&view.location(store), places)
}

/// Returns a reason if moving the replica from `from` to `to` would reduce the region's isolation.
pub fn closer(
    view: &ClusterView,
    info: &RegionStatus,
    from: StoreId,
    to: StoreId,
    role: RuleRole,
) -> Option<Filtered> {
    let now = isolation_on(view, info, from, role, None);
    let then = isolation_on(view, info, to, role, Some(from));
    worse(view, &then, &now)
}

/// Returns a reason if the isolation `then` is worse than `now`.
pub(super) fn worse(view: &ClusterView, then: &Isolation, now: &Isolation) -> Option<Filtered> {
    let level = then.worse_at(now)?;
    let level = view.policy.levels.names().get(level).cloned().unwrap_or_default();
    Some(Filtered::Isolation { level })
}

/// Returns why a store cannot take a replica in `role` now. Region filters are checked first, so
/// that users see permanent reasons before transient ones.
pub(super) fn hindrance(
    view: &ClusterView,
    info: &RegionStatus,
    there: &StoreView,
    role: RuleRole,
    replacing: Option<StoreId>,
) -> Option<Filtered> {
    let id = there.store.id;
    cannot_hold(view, info, id, role, replacing)
        .or_else(|| cannot_get(view, there, &view.tallies.of(id), info.stats.bytes))
}

/// Selects the best store for an additional voter, or for one that replaces the voter on
/// `replacing`. Prefers the best isolation, then the fewest replicas, then the fewest bytes. If a
/// store with better isolation is only temporarily busy, selects none, so that the replica waits.
///
/// # Errors
/// If no store is eligible, returns the reason for each filtered store.
pub fn select_target(
    view: &ClusterView,
    info: &RegionStatus,
    replacing: Option<StoreId>,
) -> Result<StoreId, Vec<(StoreId, Filtered)>> {
    select_target_for(view, info, RuleRole::Voters, replacing)
}

/// Like [`select_target`], for a voter or a learner.
///
/// # Errors
/// If no store is eligible, returns the reason for each filtered store.
pub fn select_target_for(
    view: &ClusterView,
    info: &RegionStatus,
    role: RuleRole,
    replacing: Option<StoreId>,
) -> Result<StoreId, Vec<(StoreId, Filtered)>> {
    let mut filtered = Vec::new();
    let mut best = None;
    let mut awaited = Isolation::default();
    for (id, store) in &view.stores {
        let tally = view.tallies.of(*id);
        let isolation = isolation_on(view, info, *id, role, replacing);
        match hindrance(view, info, store, role, replacing) {
            None => {
                let rank = (Reverse(isolation), tally.replicas, tally.bytes, *id);
                if best.is_none_or(|best| rank < best) {
                    best = Some(rank);
                }
            }
            Some(why) => {
                if why.passes() {
                    awaited = awaited.max(isolation);
                }
                filtered.push((*id, why));
            }
        }
    }
    let best = best.filter(|(Reverse(isolation), ..)| *isolation >= awaited);
    best.map(|(.., store)| store).ok_or(filtered)
}

/// Returns the source and target store of a voter move that improves isolation. Each such move
/// increases the region's total isolation, so the moves terminate. Returns `None` if no store is
/// better, or if the better store is temporarily busy.
///
/// This is cheap for a region whose isolation is already optimal: checkers call it for all regions.
pub fn better_isolated(view: &ClusterView, info: &RegionStatus) -> Option<(StoreId, StoreId)> {
    let role = RuleRole::Voters;
    let mut best: Option<(Isolation, StoreId, StoreId)> = None;
    for peer in info.region.peers.iter().filter(|peer| role_of(peer) == role) {
        let from = peer.store;
        let now = isolation_on(view, info, from, role, None);
        let on = |to: StoreId| isolation_on(view, info, to, role, Some(from));
        let could = |to: &StoreId| info.region.peer_on(*to).is_none() && on(*to) > now;
        if !view.stores.keys().any(could) {
            continue;
        }
        let Ok(to) = select_target(view, info, Some(from)) else { continue };
        let then = on(to);
        if then > now && best.is_none_or(|(most, ..)| then > most) {
            best = Some((then, from, to));
        }
    }
    best.map(|(_, from, to)| (from, to))
}

/// Selects the voter to remove if there are more than the rules require. Among the voters that no
/// rule needs, prefers one on a store that is not up, then the least isolated, then a follower,
/// then the one on the store with the most replicas. Returns `None` if there is no surplus.
pub fn select_surplus(view: &ClusterView, info: &RegionStatus) -> Option<StoreId> {
    let rules = view.rules_of(info);
    if fit(rules, &info.region.peers, view).surplus.is_empty() {
        return None;
    }
    let voters = info.region.peers.iter().filter(|peer| role_of(peer) == RuleRole::Voters);
    let spare = voters.filter(|peer| {
        let without: Vec<Peer> =
            info.region.peers.iter().filter(|other| other.id != peer.id).copied().collect();
        fit(rules, &without, view).lacking_voters() == 0
    });
    let worth = |peer: &&Peer| {
        let up = view.stores.get(&peer.store).is_some_and(StoreView::is_eligible);
        let down = info.down.contains(&peer.id);
        let isolation = isolation_on(view, info, peer.store, RuleRole::Voters, None);
        let leads = info.leader.is_some_and(|leader| leader.id == peer.id);
        let replicas = view.tallies.of(peer.store).replicas;
        (up && !down, isolation, leads, Reverse(replicas), peer.store)
    };
    spare.min_by_key(worth).map(|peer| peer.store)
}
