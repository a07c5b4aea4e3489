//! Searches for a replica or a leader that may move from one store to another.
//!
//! A search scans every replica of a store, so failures are cached for [`CACHE_TTL`]. Otherwise, if
//! the rules or failure domains allow no move between two unbalanced stores, every round would
//! repeat the scan. Store states and limits change quickly, so failures from those are not cached,
//! and a search that skipped a region with an operator is cached for one round.
//!
//! A large cluster can have too many such pairs of stores for one round. A round therefore stops
//! searching after [`MAX_SCANNED`] replicas, and the next round skips the pairs whose failure is
//! cached.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{Role, StoreId};

use super::round::{RoundState, strided_indexes};
use crate::core::cluster::load::RegionEstimate;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::filter::{
    FilterReason, filter_isolation, filter_placement, filter_source, filter_target,
};

/// Maximum number of eligible replicas that are compared to find the best fit.
const MAX_COMPARED: usize = 64;
/// Maximum number of replicas that unsuccessful searches scan per round. Further searches wait for
/// the next round.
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
    Any,
    Size,
    Leader,
}

/// Finds movable replicas, and caches failed searches.
#[derive(Debug, Default)]
pub(super) struct CandidateSearch {
    now: Instant,
    /// Number of replicas that failed searches have scanned in this round.
    scanned: usize,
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
        from: StoreId,
        to: StoreId,
        wanted: u64,
    ) -> Result<&'a RegionStatus, Blocker> {
        self.search(round, (from, to, SearchKind::Any), wanted, 0..=u64::MAX)
    }

    /// Like [`CandidateSearch::find_any`], but only among replicas whose size is in `sizes`.
    pub(super) fn find_by_size<'a>(
        &mut self,
        round: &RoundState<'a>,
        from: StoreId,
        to: StoreId,
        wanted: u64,
        sizes: RangeInclusive<u64>,
    ) -> Option<&'a RegionStatus> {
        // If no replica may move at all, none of this size may either.
        if self.failed.contains_key(&(from, to, SearchKind::Any)) {
            return None;
        }
        self.search(round, (from, to, SearchKind::Size), wanted, sizes).ok()
    }

    /// Finds a leader that may be transferred from `from` to `to`. Prefers a region that has not
    /// moved recently.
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
                && info.can_lead_on(to)
                && round.keeps_load_balanced(info, (from, to), |it| it.leader_cost(to))
        });
        let mut fallback = None;
        for info in movable {
            if !round.recently_moved.contains_key(&info.region.id) {
                return Some(info);
            }
            fallback.get_or_insert(info.as_ref());
        }
        if fallback.is_none() {
            self.scanned += led.len();
            let ttl = LEADER_CACHE_TTL * u32::try_from(led.len()).unwrap_or(u32::MAX);
            self.failed.insert(search_key, (self.now + ttl.min(CACHE_TTL), None));
        }
        fallback
    }

    fn search<'a>(
        &mut self,
        round: &RoundState<'a>,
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
        if let Some(why) = filter_target(view, &view.stores[&to], &round.expected_counts.of(to), 0)
        {
            return Err(Some((to, why)));
        }
        let found = scan(round, from, to, wanted, &sizes);
        if let Err(obstacle) = &found {
            let replicas = view.tree().store(from).map_or(&[][..], |source| &source.replicas);
            self.scanned += replicas.len();
            let has_busy_region = view.busy.iter().any(|id| replicas.binary_search(id).is_ok());
            let expiry = if has_busy_region { self.now } else { self.now + CACHE_TTL };
            self.failed.insert(search_key, (expiry, obstacle.clone()));
        }
        found
    }
}

fn scan<'a>(
    round: &RoundState<'a>,
    from: StoreId,
    to: StoreId,
    wanted: u64,
    sizes: &RangeInclusive<u64>,
) -> Result<&'a RegionStatus, Blocker> {
    let view = round.view;
    let (target, target_counts) = (&view.stores[&to], round.expected_counts.of(to));
    let replicas = view.tree().store(from).map_or(&[][..], |source| &source.replicas);
    let mut obstacle = None;
    let mut found = Vec::new();
    for info in strided_indexes(replicas.len()).filter_map(|at| view.tree().get(replicas[at])) {
        let info = info.as_ref();
        let is_voter = info.region.peer_on(from).is_some_and(|peer| peer.role == Role::Voter);
        if !is_voter
            || !sizes.contains(&info.stats.bytes)
            || !round.is_free(info)
            || !round.may_leave(info, from)
            || !round.keeps_load_balanced(info, (from, to), RegionEstimate::replica_cost)
        {
            continue;
        }
        let role = RuleRole::Voters;
        let why = filter_placement(view, info, to, role, Some(from))
            .or_else(|| filter_isolation(view, info, from, to, role))
            .or_else(|| filter_target(view, target, &target_counts, info.stats.bytes));
        match why {
            None => found.push(info),
            // An existing replica is not reported as an obstacle: a user cannot change that.
            Some(FilterReason::HasReplica) => {}
            Some(why) => obstacle = Some((to, why)),
        }
        if found.len() == MAX_COMPARED {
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
