//! Store filters, and the selection of the best store for a replica.
//!
//! There are two kinds of filter. **Store** filters check a store's state, disk and limits.
//! **Region** filters check the store against one region: it already has a replica, the placement
//! rules allow none there, or the replicas would be less isolated. Each filter gives a readable
//! reason, so that a checker that finds no store can report what to change.
//!
//! Isolation measures how well a region's replicas are spread over failure domains. For a repair it
//! only ranks the eligible stores, because three replicas in two zones are better than two
//! replicas. A move for balance must never reduce isolation.

use std::cmp::Reverse;
use std::fmt;

use quorate_proto::{Peer, StoreId};

use super::space::{AMPLE_ROOM, MIN_ROOM, Space};
use super::view::{ClusterView, ExpectedCounts, ExpectedStoreCounts, StoreView};
use crate::core::changes::limit::LimitKind;
use crate::core::cluster::labels::{Isolation, Location};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::rule::fit::{fit, role_of};
use crate::core::cluster::stores::StoreState;
use crate::core::cluster::tree::RegionStatus;

/// The reason why a store cannot receive or give up a replica.
#[derive(Clone, Debug, PartialEq)]
pub enum FilterReason {
    /// The store is not up.
    State(StoreState),
    /// The store has not yet reported which regions it leads.
    Unreported,
    /// The store is shutting down.
    Stopping,
    /// The store is silent, slow, failing or drained, so only repairs add replicas to it.
    Avoided,
    /// The store is low on disk space.
    NearlyFull {
        /// Free bytes.
        available: u64,
        /// Total bytes.
        capacity: u64,
    },
    /// The store has reached its rate limit for adding replicas.
    AddLimit {
        /// The limit, in full-size regions per minute.
        per_minute: f64,
    },
    /// The store has reached its rate limit for removing replicas.
    RemoveLimit {
        /// The limit, in full-size regions per minute.
        per_minute: f64,
    },
    /// The store has too many snapshot transfers in flight.
    Snapshots(u32),
    /// Too many replicas are being added to the store.
    TooManyIncoming(usize),
    /// A replica of the region recently failed to join on the store.
    Failed {
        /// Number of consecutive failures.
        times: u32,
        /// Remaining backoff, in milliseconds.
        backoff_ms: u64,
    },
    /// The store already has a replica of the region.
    HasReplica,
    /// The placement rules allow no such replica on the store.
    RuleMismatch,
    /// The replicas would be less isolated.
    Isolation {
        /// The failure domain level that would get worse.
        level: String,
    },
}

impl FilterReason {
    /// Returns whether the reason persists until an administrator changes something.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            FilterReason::NearlyFull { .. }
            | FilterReason::HasReplica
            | FilterReason::RuleMismatch
            | FilterReason::Isolation { .. } => true,
            FilterReason::State(_)
            | FilterReason::Unreported
            | FilterReason::Stopping
            | FilterReason::Avoided
            | FilterReason::Failed { .. }
            | FilterReason::AddLimit { .. }
            | FilterReason::RemoveLimit { .. }
            | FilterReason::Snapshots(_)
            | FilterReason::TooManyIncoming(_) => false,
        }
    }

    /// Returns whether the reason clears by itself within minutes, so that waiting is better than
    /// choosing a worse store.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            FilterReason::AddLimit { .. }
            | FilterReason::RemoveLimit { .. }
            | FilterReason::Snapshots(_)
            | FilterReason::TooManyIncoming(_) => true,
            FilterReason::State(_)
            | FilterReason::Unreported
            | FilterReason::Stopping
            | FilterReason::Avoided
            | FilterReason::NearlyFull { .. }
            | FilterReason::Failed { .. }
            | FilterReason::HasReplica
            | FilterReason::RuleMismatch
            | FilterReason::Isolation { .. } => false,
        }
    }

    /// Returns whether the reason is transient, or the store has yet to report to a new leader.
    pub(crate) fn is_worth_waiting(&self) -> bool {
        self.is_transient() || *self == FilterReason::Unreported
    }
}

impl fmt::Display for FilterReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FilterReason::State(state) => write!(f, "is {}", state.name()),
            FilterReason::Unreported => f.write_str("has not yet reported the regions it leads"),
            FilterReason::Stopping => f.write_str("is stopping"),
            FilterReason::Avoided => f.write_str("is silent, slow, failing or drained"),
            FilterReason::NearlyFull { available, capacity } => {
                let mib = |bytes: &u64| bytes / (1024 * 1024);
                write!(f, "has {} of {} MiB free", mib(available), mib(capacity))
            }
            FilterReason::AddLimit { per_minute } => {
                write!(f, "has reached store_limit.additions ({per_minute} full-size regions/min)")
            }
            FilterReason::RemoveLimit { per_minute } => {
                write!(f, "has reached store_limit.removals ({per_minute} full-size regions/min)")
            }
            FilterReason::Snapshots(count) => write!(f, "is busy with {count} snapshots"),
            FilterReason::TooManyIncoming(count) => write!(f, "has {count} incoming replicas"),
            FilterReason::Failed { times, backoff_ms } => {
                let seconds = backoff_ms.div_ceil(1_000);
                write!(f, "failed to add this replica {times} times, next retry in {seconds} s")
            }
            FilterReason::HasReplica => f.write_str("has a replica already"),
            FilterReason::RuleMismatch => f.write_str("does not match the placement rules"),
            FilterReason::Isolation { level } => {
                write!(f, "would reduce replica isolation by {level}")
            }
        }
    }
}

/// Formats the filtered stores and their reasons as one readable sentence.
pub fn describe_filtered(filtered: &[(StoreId, FilterReason)]) -> String {
    if filtered.is_empty() {
        return "there is no other store".to_owned();
    }
    filtered.iter().map(|(store, why)| format!("{store} {why}")).collect::<Vec<_>>().join(", ")
}

/// Returns why a store cannot receive a replica of `bytes` bytes, if it cannot.
pub(crate) fn filter_target(
    view: &ClusterView,
    store: &StoreView,
    counts: &ExpectedStoreCounts,
    bytes: u64,
) -> Option<FilterReason> {
    if store.state != StoreState::Up {
        return Some(FilterReason::State(store.state));
    }
    if !store.fully_reported {
        return Some(FilterReason::Unreported);
    }
    if store.stopping {
        return Some(FilterReason::Stopping);
    }
    let (space, expected) = (Space::of(view, counts, store), counts.of(store.store.id));
    if store.stats.disk_full || !space.fits(bytes as f64) {
        return Some(nearly_full(store));
    }
    if store.stats.snapshots_receiving >= view.rates.snapshots {
        return Some(FilterReason::Snapshots(store.stats.snapshots_receiving));
    }
    // Part of the bytes in flight may be on the disk already, so this is not final.
    if expected.incoming >= view.rates.max_incoming || !space.fits(space.incoming + bytes as f64) {
        return Some(FilterReason::TooManyIncoming(expected.incoming));
    }
    if expected.addition_tokens <= 0.0 {
        let per_minute = view.rates.per_minute(LimitKind::Addition, store.stats.scale);
        return Some(FilterReason::AddLimit { per_minute });
    }
    None
}

/// Returns the reason, if any, why balancing may not move a replica of `bytes` bytes from `source`
/// to `target`. Unlike a repair, it spares a store that is in trouble or short of room.
pub fn filter_balancing_target(
    view: &ClusterView,
    [source, target]: [&StoreView; 2],
    counts: &ExpectedStoreCounts,
    bytes: u64,
) -> Option<FilterReason> {
    if target.is_avoided() {
        return Some(FilterReason::Avoided);
    }
    filter_target(view, target, counts, bytes).or_else(|| {
        let has_room =
            Space::of(view, counts, target).accepts(&Space::of(view, counts, source), bytes);
        (!has_room).then(|| nearly_full(target))
    })
}

fn nearly_full(StoreView { stats, .. }: &StoreView) -> FilterReason {
    FilterReason::NearlyFull { available: stats.available_bytes, capacity: stats.capacity_bytes }
}

/// Returns the reason, if any, why balancing may not move a replica off this store.
pub fn filter_source(
    view: &ClusterView,
    store: &StoreView,
    expected: &ExpectedCounts,
) -> Option<FilterReason> {
    if store.state != StoreState::Up {
        Some(FilterReason::State(store.state))
    } else if !store.fully_reported {
        Some(FilterReason::Unreported)
    } else if store.stopping {
        Some(FilterReason::Stopping)
    } else if expected.removal_tokens <= 0.0 {
        let per_minute = view.rates.per_minute(LimitKind::Removal, store.stats.scale);
        Some(FilterReason::RemoveLimit { per_minute })
    } else {
        None
    }
}

/// Returns why a store cannot hold a replica of the region in `role`, regardless of the store's
/// state: it has one already, recently failed to add one, or does not match the rules. The replica
/// on `replacing` is treated as removed.
pub fn filter_placement(
    view: &ClusterView,
    info: &RegionStatus,
    store: StoreId,
    role: RuleRole,
    replacing: Option<StoreId>,
) -> Option<FilterReason> {
    if info.region.peer_on(store).is_some() {
        return Some(FilterReason::HasReplica);
    }
    if let Some((times, backoff_ms)) = view.add_backoffs.get(&(info.region.id, store)).copied() {
        return Some(FilterReason::Failed { times, backoff_ms });
    }
    (!view.suits(info, role, store, replacing)).then_some(FilterReason::RuleMismatch)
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
    let others = locations_except(view, info, role, [store, replacing.unwrap_or(store)]);
    Isolation::of(&view.location(store), others)
}

/// Returns the locations of the replicas in `role`, without those on the stores in `except`.
fn locations_except<const N: usize>(
    view: &ClusterView,
    info: &RegionStatus,
    role: RuleRole,
    except: [StoreId; N],
) -> impl Iterator<Item = Location> + Clone {
    let peers = info.region.peers.iter();
    let others = peers.filter(move |peer| role_of(peer) == role && !except.contains(&peer.store));
    others.map(|peer| view.location(peer.store))
}

/// Returns a reason if moving the replica from `from` to `to` would reduce the region's isolation,
/// or [might do so](Location::cedes_majority) because `from` lacks a label.
pub fn filter_isolation(
    view: &ClusterView,
    info: &RegionStatus,
    from: StoreId,
    to: StoreId,
    role: RuleRole,
) -> Option<FilterReason> {
    let current = isolation_on(view, info, from, role, None);
    let after = isolation_on(view, info, to, role, Some(from));
    if after < current || role != RuleRole::Voters {
        return isolation_loss(view, &after, &current);
    }
    majority_loss(view, info, from, from, to)
}

/// Returns a reason if the voter on `from` would [cede a majority](Location::cedes_majority) by
/// being on `to` instead of `unlabelled`.
pub(crate) fn majority_loss(
    view: &ClusterView,
    info: &RegionStatus,
    from: StoreId,
    unlabelled: StoreId,
    to: StoreId,
) -> Option<FilterReason> {
    let others = locations_except(view, info, RuleRole::Voters, [from]);
    let level = view.location(unlabelled).cedes_majority(&view.location(to), others)?;
    Some(loss_at(view, level))
}

/// Returns a reason if the isolation `after` is worse than `current`.
pub(crate) fn isolation_loss(
    view: &ClusterView,
    after: &Isolation,
    current: &Isolation,
) -> Option<FilterReason> {
    after.worse_at(current).map(|level| loss_at(view, level))
}

fn loss_at(view: &ClusterView, level: usize) -> FilterReason {
    let level = view.policy.levels.names().get(level).cloned().unwrap_or_default();
    FilterReason::Isolation { level }
}

/// Returns why a store cannot take a replica in `role` now. Region filters are checked first, so
/// that users see permanent reasons before transient ones.
pub(crate) fn filter_store(
    view: &ClusterView,
    info: &RegionStatus,
    store_view: &StoreView,
    role: RuleRole,
    replacing: Option<StoreId>,
) -> Option<FilterReason> {
    let id = store_view.store.id;
    filter_placement(view, info, id, role, replacing)
        .or_else(|| filter_target(view, store_view, &view.expected_counts, info.stats.bytes))
}

/// Returns whether a store without a replica of the region could take one after a short wait.
pub(crate) fn has_busy_target(view: &ClusterView, info: &RegionStatus) -> bool {
    let mut others = view.stores.iter().filter(|(id, _)| info.region.peer_on(**id).is_none());
    others.any(|(_, store)| {
        filter_target(view, store, &view.expected_counts, info.stats.bytes)
            .is_some_and(|why| why.is_worth_waiting())
    })
}

/// Selects the best store for an additional voter, or for one that replaces the voter on
/// `replacing`. Prefers the best isolation, then a store that is not avoided, then ample room, then
/// the fewest replicas in the role for the size of the disk, then the fewest bytes.
///
/// Selects none, so that the replica waits, if a store with better isolation is only temporarily
/// busy. A replica that is not lost also waits rather than go to a disk that would shed it again.
///
/// # Errors
/// If no store is eligible, returns the reason for each filtered store.
pub fn select_target(
    view: &ClusterView,
    info: &RegionStatus,
    replacing: Option<StoreId>,
) -> Result<StoreId, Vec<(StoreId, FilterReason)>> {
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
) -> Result<StoreId, Vec<(StoreId, FilterReason)>> {
    let mut filtered = Vec::new();
    let mut best = None;
    let may_wait = replacing.and_then(|id| view.stores.get(&id)).is_some_and(|source| {
        source.state != StoreState::Down && !source.store.persisted_state.is_gone()
    });
    let would_stay = |id| may_wait && room_with(view, info, id) >= MIN_ROOM;
    let mut best_busy = (Isolation::default(), false);
    for (id, store) in &view.stores {
        let expected = view.expected_counts.of(*id);
        let isolation = isolation_on(view, info, *id, role, replacing);
        match filter_store(view, info, store, role, replacing) {
            None => {
                let room = room_with(view, info, *id).min(AMPLE_ROOM);
                // Whole percents, so that disks with about the same room compare by their counts.
                let room = Reverse((room * 100.0) as i64);
                let count = (expected.in_role(role).0 as f64 + 0.5) / store.disk.weight;
                let rank =
                    (Reverse(isolation), store.is_avoided(), room, count, expected.bytes, *id);
                if best.is_none_or(|best| rank < best) {
                    best = Some(rank);
                }
            }
            Some(why) => {
                if why.is_transient() {
                    best_busy = best_busy.max((isolation, would_stay(*id)));
                }
                filtered.push((*id, why));
            }
        }
    }
    let best =
        best.filter(|(Reverse(isolation), .., id)| (*isolation, would_stay(*id)) >= best_busy);
    best.map(|(.., store)| store).ok_or(filtered)
}

/// Returns the room that a store's disk would have with another replica of the region.
fn room_with(view: &ClusterView, info: &RegionStatus, store: StoreId) -> f64 {
    let space = view.stores.get(&store).map(|it| Space::of(view, &view.expected_counts, it));
    space.map_or(0.0, |space| space.room_after(info.stats.bytes as f64))
}

/// Returns the source and target store of a voter move that improves isolation. Each such move
/// increases the region's total isolation, so the moves terminate. Returns `None` if no store is
/// better, or if the better store is temporarily busy.
pub fn better_isolated(view: &ClusterView, info: &RegionStatus) -> Option<(StoreId, StoreId)> {
    let role = RuleRole::Voters;
    let mut best: Option<(Isolation, StoreId, StoreId)> = None;
    for (from, current) in poorly_isolated(view, info) {
        let isolation_at = |to: StoreId| isolation_on(view, info, to, role, Some(from));
        let Ok(to) = select_target(view, info, Some(from)) else { continue };
        let after = isolation_at(to);
        // A disk that has shed replicas to other failure domains must not be filled again.
        let has_room = room_with(view, info, to) >= room_with(view, info, from).min(AMPLE_ROOM);
        let is_better = after > current && filter_isolation(view, info, from, to, role).is_none();
        if has_room && is_better && best.is_none_or(|(max, ..)| after > max) {
            best = Some((after, from, to));
        }
    }
    best.map(|(_, from, to)| (from, to))
}

/// Returns whether some voter would be better isolated on another store, whatever that one's state.
pub fn could_be_better_isolated(view: &ClusterView, info: &RegionStatus) -> bool {
    poorly_isolated(view, info).next().is_some()
}

/// Iterates over the stores of those voters, each with the voter's isolation. This is cheap for a
/// region whose isolation is already optimal.
fn poorly_isolated(
    view: &ClusterView,
    info: &RegionStatus,
) -> impl Iterator<Item = (StoreId, Isolation)> {
    let role = RuleRole::Voters;
    info.region.peers.iter().filter(move |peer| role_of(peer) == role).filter_map(move |peer| {
        let current = isolation_on(view, info, peer.store, role, None);
        let others = Vec::from_iter(locations_except(view, info, role, [peer.store]));
        let could_improve = |(to, store): (&StoreId, &StoreView)| {
            Isolation::of(&store.location, others.iter().copied()) > current
                && info.region.peer_on(*to).is_none()
        };
        let is_best = current >= Isolation::best(view.widest_level, others.len());
        (!is_best && view.stores.iter().any(could_improve)).then_some((peer.store, current))
    })
}

/// Selects the voter to remove if there are more than the rules require. Among the voters that no
/// rule needs, prefers one on a store that is not up, then one on a full disk, then a leader
/// that no rule allows, then the least isolated, then one on an avoided store, then a follower, then
/// the one on the store with the most replicas for its disk. Returns `None` if there is no surplus.
pub fn select_surplus(view: &ClusterView, info: &RegionStatus) -> Option<StoreId> {
    let rules = view.rules_of(info);
    if fit(rules, &info.region.peers, view).surplus_voters.is_empty() {
        return None;
    }
    let voters = info.region.peers.iter().filter(|peer| role_of(peer) == RuleRole::Voters);
    let spare = voters.filter(|peer| {
        let remaining_peers: Vec<Peer> =
            info.region.peers.iter().filter(|other| other.id != peer.id).copied().collect();
        fit(rules, &remaining_peers, view).lacking_voters() == 0
    });
    let keep_priority = |peer: &&Peer| {
        let store = view.stores.get(&peer.store);
        let up = store.is_some_and(StoreView::is_eligible);
        let is_full = store.is_some_and(|it| it.stats.disk_full);
        let is_avoided = store.is_some_and(StoreView::is_avoided);
        let down = info.down.contains(&peer.id);
        let isolation = isolation_on(view, info, peer.store, RuleRole::Voters, None);
        let is_leader = info.leader.is_some_and(|leader| leader.id == peer.id);
        // The second voter of a removed pair is never the leader.
        let may_wait = !is_leader || view.allows(info, RuleRole::Voters, peer.store);
        let replicas = view.replicas_for_disk(peer.store);
        let can_stay = (up && !down, !is_full, may_wait);
        (can_stay, isolation, !is_avoided, is_leader, Reverse(replicas), peer.store)
    };
    spare.min_by_key(keep_priority).map(|peer| peer.store)
}
