//! Searches for the moves that relieve one overloaded store, best first.

use std::time::Duration;

use quorate_proto::{RegionId, Role, StoreId};

use super::overload::Overload;
use super::round::RoundState;
use crate::core::cluster::load::rate::BYTES_PER_WRITE;
use crate::core::cluster::load::{Measure, RegionEstimate, StoreLoad};
use crate::core::cluster::policy::FULL_REGION_BYTES;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::filter::{filter_balancing_target, filter_source};

/// The fixed cost of a move, as a fraction of the cost of copying a full-size region.
const FIXED_COST: f64 = 0.25;
/// Copying a byte costs as much as this many written ones: it is read, sent, written and deleted.
const COPY_COST: f64 = 4.0;
/// Moving the leader's replica costs this many times as much, because it needs a transfer too.
const LEADER_COST: f64 = 1.25;
/// Maximum number of a store's replicas for which a target is searched in one round.
const MAX_CANDIDATES: usize = 64;

/// A move that lowers Φ: of the leader for [`Measure::Served`], and otherwise of the replica.
pub(super) struct Relief<'a> {
    pub(super) info: &'a RegionStatus,
    pub(super) estimate: &'a RegionEstimate,
    pub(super) to: StoreId,
    /// The load that moves.
    pub(super) cost: StoreLoad,
    /// The bytes to be copied, as a fraction of a full-size region's; at most 1.
    pub(super) size: f64,
}

impl Relief<'_> {
    /// Returns the time in which the load that moves adds up to the cost of copying the replica.
    pub(super) fn payback(&self, measure: Measure) -> Duration {
        payback(self.info, self.cost.of(measure))
    }
}

/// Returns the time in which `load` adds up to the cost of copying a replica of the region.
pub(super) fn payback(info: &RegionStatus, load: f64) -> Duration {
    let bytes = FIXED_COST * FULL_REGION_BYTES as f64 + info.stats.bytes as f64;
    Duration::try_from_secs_f64(COPY_COST * bytes / BYTES_PER_WRITE / load).unwrap_or(Duration::MAX)
}

/// The search for one overload, within a round.
pub(super) struct ReliefSearch<'a> {
    pub(super) overload: Overload,
    /// The regions that may move, best last. `None` until they are needed.
    candidates: Option<Vec<(&'a RegionStatus, &'a RegionEstimate)>>,
    /// The number of replicas and targets that were examined.
    pub(super) examined: usize,
    /// Whether the search has found a move, or an obstacle that will pass.
    pub(super) has_prospects: bool,
}

impl<'a> ReliefSearch<'a> {
    pub(super) fn new(overload: Overload) -> Self {
        Self { overload, candidates: None, examined: 0, has_prospects: false }
    }

    /// Returns the best move that `is_due`, or `None` if the store needs none or has none.
    pub(super) fn next(
        &mut self,
        round: &RoundState<'a>,
        is_cooling: impl Fn(RegionId) -> bool,
        mut is_due: impl FnMut(&Relief<'a>) -> bool,
    ) -> Option<Relief<'a>> {
        let Overload { store: from, measure, .. } = self.overload;
        let (view, load) = (round.view, round.load_of(from).of(measure));
        let (is_transfer, counts) = (measure == Measure::Served, round.expected_counts.of(from));
        if round.limits.excess(measure, load) == 0.0
            || (!is_transfer && filter_source(view, &view.stores[&from], &counts).is_some())
        {
            self.has_prospects = true;
            return None;
        }
        let mut targets: Vec<(f64, StoreId)> =
            round.limits.stores.iter().map(|id| (round.load_of(*id).of(measure), *id)).collect();
        targets.sort_by(|a, b| a.0.total_cmp(&b.0));
        if self.candidates.is_none() {
            let least = targets.first().map_or(load, |(least, _)| *least);
            self.candidates = Some(self.rank_candidates(round, [load, least], is_cooling));
        }
        while let Some((info, estimate)) = self.candidates.as_mut()?.pop() {
            let relief = match (round.is_free(info), is_transfer) {
                (false, _) => None,
                (true, true) => self.best_transfer(round, info, estimate),
                (true, false) => self.best_move(round, info, estimate, &targets),
            };
            self.has_prospects |= relief.is_some();
            if let Some(relief) = relief.filter(&mut is_due) {
                return Some(relief);
            }
        }
        None
    }

    /// Returns the hot regions that may leave the store, best last. `loads` are those of that store
    /// and of the least loaded one.
    fn rank_candidates(
        &mut self,
        round: &RoundState<'a>,
        loads: [f64; 2],
        is_cooling: impl Fn(RegionId) -> bool,
    ) -> Vec<(&'a RegionStatus, &'a RegionEstimate)> {
        let (view, limits) = (round.view, &round.limits);
        let Overload { store: from, measure, .. } = self.overload;
        let Some(hosted) = view.tree().store(from) else { return Vec::new() };
        let is_transfer = measure == Measure::Served;
        let regions = if is_transfer { &hosted.led_regions } else { &hosted.replicas };
        let min_load = (limits.typical.of(measure) / 2.0).min(limits.gap(measure));
        self.examined += regions.len();
        let rank = |id: &RegionId| {
            let estimate = view.loads().get(*id)?;
            let load = estimate.cost_on(from).of(measure);
            let info = view.tree().get(*id).filter(|_| load >= min_load)?.as_ref();
            let is_leader = info.reported_leader() == Some(from);
            let is_available = estimate.is_measured()
                && round.is_free(info)
                && if is_transfer { is_leader } else { round.may_leave(info, from) };
            self.has_prospects |= !is_available;
            if !is_available || is_cooling(*id) {
                return None;
            }
            if is_transfer {
                // The load that would move depends on the target.
                return Some((load, info, estimate));
            }
            let may_move = load <= limits.max_move(measure, loads, &estimate.sustained())
                && info.region.peer_on(from).is_some_and(|peer| peer.role == Role::Voter);
            let cost = (FIXED_COST + size(info)) * if is_leader { LEADER_COST } else { 1.0 };
            may_move.then_some((load / cost, info, estimate))
        };
        let mut ranked: Vec<_> = regions.iter().filter_map(rank).collect();
        ranked.sort_by(|a, b| a.0.total_cmp(&b.0));
        // A leader has few possible targets, so all leaders can be tried.
        let skipped = if is_transfer { 0 } else { ranked.len().saturating_sub(MAX_CANDIDATES) };
        ranked.into_iter().skip(skipped).map(|(_, info, estimate)| (info, estimate)).collect()
    }

    /// Returns whether a move lowers Φ, with a margin in the overloaded measure.
    fn is_worthwhile(&self, round: &RoundState<'_>, relief: &Relief<'_>) -> bool {
        let Overload { store, measure, .. } = self.overload;
        let (from, to, limits) = (round.load_of(store), round.load_of(relief.to), &round.limits);
        let loads = [from.of(measure), to.of(measure)];
        relief.cost.of(measure) <= limits.max_move(measure, loads, &relief.estimate.sustained())
            && limits.relief(&from, &to, &relief.cost).iter().sum::<f64>() > 0.0
    }

    /// Returns the worthwhile transfer to the least loaded voter.
    fn best_transfer(
        &self,
        round: &RoundState<'_>,
        info: &'a RegionStatus,
        estimate: &'a RegionEstimate,
    ) -> Option<Relief<'a>> {
        // If less would move, the load is mostly reads that all replicas share.
        let min_load = estimate.cost_on(self.overload.store).served / 2.0;
        let stores = info.region.peers.iter().map(|peer| peer.store);
        stores
            .filter(|to| round.may_transfer(info, *to))
            .map(|to| Relief { info, estimate, to, cost: estimate.leader_cost(to), size: 0.0 })
            .filter(|relief| relief.cost.served >= min_load && self.is_worthwhile(round, relief))
            .min_by(|a, b| round.load_of(a.to).served.total_cmp(&round.load_of(b.to).served))
    }

    /// Returns the worthwhile move to the first of `targets`, which are in ascending order of load.
    /// Rather than overload a store, it waits for a better one that is only busy.
    fn best_move(
        &mut self,
        round: &RoundState<'_>,
        info: &'a RegionStatus,
        estimate: &'a RegionEstimate,
        targets: &[(f64, StoreId)],
    ) -> Option<Relief<'a>> {
        let Overload { store: from, measure, .. } = self.overload;
        let (view, limits) = (round.view, &round.limits);
        let (cost, rates) = (estimate.replica_cost(), estimate.sustained());
        let (moved, source_load) = (cost.of(measure), round.load_of(from).of(measure));
        let mut has_busy_target = false;
        for &(load, to) in targets {
            self.examined += 1;
            if moved > limits.max_move(measure, [source_load, load], &rates)
                || (has_busy_target && limits.excess(measure, load + moved) > 0.0)
            {
                break;
            }
            let relief = Relief { info, estimate, to, cost, size: size(info) };
            if !round.may_host(info, from, to)
                || !self.is_worthwhile(round, &relief)
                || !round.has_room_for_load(from, to, info.stats.bytes, cost.writes)
            {
                continue;
            }
            let stores = [&view.stores[&from], &view.stores[&to]];
            match filter_balancing_target(view, stores, &round.expected_counts, info.stats.bytes) {
                None => return Some(relief),
                Some(why) => has_busy_target |= why.is_transient(),
            }
        }
        self.has_prospects |= has_busy_target;
        None
    }
}

fn size(info: &RegionStatus) -> f64 {
    (info.stats.bytes as f64 / FULL_REGION_BYTES as f64).min(1.0)
}
