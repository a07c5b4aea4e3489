//! Searches for a replica or a leader that may move from one store to another.
//!
//! A search may scan all replicas of a store, so failures are cached for [`CACHE_TTL`]. Otherwise, if
//! the rules or failure domains allow no move between two unbalanced stores, every round would
//! repeat the scan. Store states and limits change quickly, so failures from those are not cached,
//! and a search that skipped a region with an operator is cached for one round.
//!
//! A large cluster can have too many such pairs of stores for one round. A round therefore stops
//! searching after [`MAX_SCANNED`] replicas, and the next round skips the pairs whose failure is
//! cached.

use std::collections::BTreeMap;
use std::iter::successors;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

use super::round::{RoundState, strided_indexes};
use crate::core::cluster::load::RegionEstimate;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::rule::fit::role_of;
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::scheduling::filter::{
    FilterReason, filter_balancing_target, filter_isolation, filter_placement, filter_source,
};

/// Maximum number of eligible replicas that are compared to find the best fit.
const MAX_COMPARED: usize = 64;
/// A search ends once failure domains have barred this many replicas from its target. They are an
/// even sample, so few others can move, and the next search takes another sample.
const MAX_BARRED: usize = 256;
/// Maximum number of replicas on the sources of a round's unsuccessful searches. Further searches
/// wait for the next round.
const MAX_SCANNED: usize = 20_000;
/// How long a failed search is cached.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(3);
/// A failed search for a leader is cached for this long per scanned leader, up to [`CACHE_TTL`].
/// Followers catch up within moments, and the search is cheap on a small store.
const LEADER_CACHE_TTL: Duration = Duration::from_millis(1);

/// The store and filter that blocked a move, if any did.
pub(super) type Blocker = Option<(StoreId, FilterReason)>;

/// The kind of search: for any replica, for one within a size range, or for a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SearchKind {
    Any(RuleRole),
    Size(RuleRole),
    Leader,
}

/// Finds movable replicas, and caches failed searches.
#[derive(Debug, Default)]
pub(super) struct CandidateSearch {
    now: Instant,
    /// Number of replicas on the sources of this round's failed searches.
    scanned: usize,
    /// Number of failed searches for replicas so far, by which each sample is shifted.
    failures: usize,
    /// The failed searches, and when each expires.
    failed: BTreeMap<(StoreId, StoreId, SearchKind), (Instant, Blocker)>,
}

impl CandidateSearch {
    /// Starts a round. Drops expired cache entries, unless the last round reached [`MAX_SCANNED`].
    /// If they were dropped in that case, the same searches could repeat, and the remaining pairs
    /// of stores would never be searched.
    pub(super) fn begin_round(&mut self, now: Instant) {
        self.now = now;
        if !self.is_budget_exhausted() {
            self.failed.retain(|_, (expiry, _)| now < *expiry);
        }
        self.scanned = 0;
    }

    /// Returns whether this round may start no more searches.
    pub(super) fn is_budget_exhausted(&self) -> bool {
        self.scanned >= MAX_SCANNED
    }

    /// Finds a replica that may move from `from` to `to`. Prefers a region that has not moved
    /// recently, then a follower to a leader, then the size nearest to `wanted`.
    ///
    /// # Errors
    /// If there is none; the error holds the filter that blocked the move, if any.
    pub(super) fn find_any<'a>(
        &mut self,
        round: &RoundState<'a>,
        role: RuleRole,
        (from, to): (StoreId, StoreId),
        wanted: u64,
        max_bytes: u64,
    ) -> Result<&'a RegionStatus, Blocker> {
        self.search(round, role, (from, to, SearchKind::Any(role)), wanted, 0..=max_bytes)
    }

    /// Like [`CandidateSearch::find_any`], but only among replicas whose size is in `sizes`.
    pub(super) fn find_by_size<'a>(
        &mut self,
        round: &RoundState<'a>,
        role: RuleRole,
        (from, to): (StoreId, StoreId),
        wanted: u64,
        sizes: RangeInclusive<u64>,
    ) -> Option<&'a RegionStatus> {
        // If no replica may move at all, none of this size may either.
        if self.failed.contains_key(&(from, to, SearchKind::Any(role))) {
            return None;
        }
        self.search(round, role, (from, to, SearchKind::Size(role)), wanted, sizes).ok()
    }

    /// Finds a leader that may be transferred from `from` to `to`. Prefers a region that has not
    /// moved recently, then an idle one, then one from a run of regions that `from` leads.
    pub(super) fn find_leader<'a>(
        &mut self,
        round: &RoundState<'a>,
        from: StoreId,
        to: StoreId,
    ) -> Option<&'a RegionStatus> {
        let (tree, search_key) = (round.view.tree(), (from, to, SearchKind::Leader));
        if self.failed.contains_key(&search_key) || self.is_budget_exhausted() {
            return None;
        }
        let (led, hosted) = (&tree.store(from)?.led_regions, &tree.store(to)?.replicas);
        let shared = strided_indexes(led.len()).map(|at| led[at]);
        let shared = shared.filter(|id| hosted.binary_search(id).is_ok());
        let movable = shared.filter_map(|id| tree.get(id)).filter(|info| {
            round.is_free(info)
                && round.may_transfer(info, to)
                && round.keeps_load_balanced(info, (from, to), |it| it.leader_cost(to))
        });
        let rank = |info: &RegionStatus| {
            let load = round.view.loads().get(info.region.id);
            let is_busy = load.is_some_and(|it| it.sustained().work() > 0.0);
            (is_busy, neighbours_led_by(tree, info, to) - neighbours_led_by(tree, info, from))
        };
        let rested = movable.clone().filter(|it| !round.recently_moved.contains_key(&it.region.id));
        let best = rested.take(MAX_COMPARED).min_by_key(|info| rank(info));
        let best = best.or_else(|| movable.take(MAX_COMPARED).min_by_key(|info| rank(info)));
        if best.is_none() {
            self.scanned += led.len();
            let ttl = LEADER_CACHE_TTL * u32::try_from(led.len()).unwrap_or(u32::MAX);
            self.failed.insert(search_key, (self.now + ttl.min(CACHE_TTL), None));
        }
        best.map(AsRef::as_ref)
    }

    fn search<'a>(
        &mut self,
        round: &RoundState<'a>,
        role: RuleRole,
        search_key: (StoreId, StoreId, SearchKind),
        wanted: u64,
        sizes: RangeInclusive<u64>,
    ) -> Result<&'a RegionStatus, Blocker> {
        if let Some((_, obstacle)) = self.failed.get(&search_key) {
            return Err(obstacle.clone());
        }
        if self.is_budget_exhausted() {
            return Err(None);
        }
        let (from, to, _) = search_key;
        let view = round.view;
        if let Some(why) = filter_source(view, &view.stores[&from], &round.expected_counts.of(from))
        {
            return Err(Some((from, why)));
        }
        let stores = [&view.stores[&from], &view.stores[&to]];
        if let Some(why) = filter_balancing_target(view, stores, &round.expected_counts, 0) {
            return Err(Some((to, why)));
        }
        let found = scan(round, role, from, to, wanted, &sizes, self.failures);
        if let Err(obstacle) = &found {
            let replicas = view.tree().store(from).map_or(&[][..], |source| &source.replicas);
            self.scanned += replicas.len();
            self.failures += 1;
            let has_busy_region =
                view.busy.union(&view.being_split).any(|id| replicas.binary_search(id).is_ok());
            let expiry = if has_busy_region { self.now } else { self.now + CACHE_TTL };
            self.failed.insert(search_key, (expiry, obstacle.clone()));
        }
        found
    }
}

/// Counts the regions that `store` leads among the two on either side of a region. Adjacent regions
/// tend to become busy together, and their leaders would then have to move under load.
fn neighbours_led_by(tree: &RegionTree, info: &RegionStatus, store: StoreId) -> isize {
    let range = &info.region.range;
    let left = successors(tree.left_neighbour(&range.start), |it| {
        tree.left_neighbour(&it.region.range.start)
    });
    let right = successors(tree.find(&range.end), |it| tree.find(&it.region.range.end));
    let neighbours = left.take(2).chain(right.take_while(|it| !it.is_sentinel()).take(2));
    neighbours.map(|it| isize::from(it.reported_leader() == Some(store))).sum()
}

fn scan<'a>(
    round: &RoundState<'a>,
    role: RuleRole,
    from: StoreId,
    to: StoreId,
    wanted: u64,
    sizes: &RangeInclusive<u64>,
    shift: usize,
) -> Result<&'a RegionStatus, Blocker> {
    let view = round.view;
    let stores = [&view.stores[&from], &view.stores[&to]];
    let heeds_load = !round.space_of(from).is_outgrown(&round.space_of(to));
    let replicas = view.tree().store(from).map_or(&[][..], |source| &source.replicas);
    let mut obstacle = None;
    let (mut found, mut barred) = (Vec::new(), 0);
    let shift = if replicas.len() > MAX_BARRED { shift } else { 0 };
    let indexes = strided_indexes(replicas.len()).map(|at| (at + shift) % replicas.len());
    for info in indexes.filter_map(|at| view.tree().get(replicas[at])) {
        let info = info.as_ref();
        if info.region.peer_on(from).map(role_of) != Some(role)
            || view.pinned_learners.contains(&(info.region.id, from))
            || !sizes.contains(&info.stats.bytes)
            || !round.is_idle(info)
            || view.being_split.contains(&info.region.id)
            || !round.may_leave(info, from)
            || (heeds_load
                && !round.keeps_load_balanced(info, (from, to), RegionEstimate::replica_cost))
        {
            continue;
        }
        let why = filter_placement(view, info, to, role, Some(from))
            .or_else(|| filter_isolation(view, info, from, to, role).inspect(|_| barred += 1))
            .or_else(|| {
                filter_balancing_target(view, stores, &round.expected_counts, info.stats.bytes)
            });
        match why {
            None => found.push(info),
            // An existing replica is not reported as an obstacle: a user cannot change that.
            Some(FilterReason::HasReplica) => {}
            Some(why) => obstacle = Some((to, why)),
        }
        if found.len() == MAX_COMPARED || barred == MAX_BARRED {
            break;
        }
    }
    let is_led_by_source =
        |info: &RegionStatus| info.leader.is_some_and(|leader| leader.store == from);
    found
        .into_iter()
        .min_by_key(|info| {
            let recently_moved = round.recently_moved.contains_key(&info.region.id);
            (
                recently_moved,
                is_led_by_source(info),
                info.stats.bytes.abs_diff(wanted),
                info.region.id,
            )
        })
        .ok_or(obstacle)
}
