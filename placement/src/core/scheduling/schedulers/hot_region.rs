//! The *hot-region* scheduler: spreads the regions that cause most of the load.
//!
//! A load is a vector (writes, reads, CPU time), with each component divided by the mean per store,
//! so that 1 is a fair share. For a store *s*, let *H(s)* be the total load of the hot regions that
//! it leads. Let *P(s)* be its potential load: the sum over the hot regions that it has a voter of,
//! each divided by its number of voters. The goal is to minimize Φ = Σ |H(s)|² + Σ |P(s)|².
//!
//! Moving a leader with load *v* from A to B changes Φ by 2·(|v|² − v·(H(A) − H(B))) and leaves P
//! unchanged; moving a follower changes the second sum likewise and leaves H unchanged. A move is
//! made only if `(1 − margin)·v·(H(A) − H(B)) ≥ |v|²`, so that Φ falls even if the difference is
//! overestimated by the fraction `margin`, and if the two stores differ by at least `gap` in the
//! direction of *v* (`margin` and `gap` are in `HotSettings`). Leaders move first, by largest gain;
//! followers move only if no leader can. A moved region has a cooldown of [`COOLDOWN`].
//!
//! A region is **hot** if, in any component, it has a tenth of the mean store load (`share`) and
//! reaches an absolute minimum. Load that is spread over many regions is evened out by balancing
//! the leader and replica counts. The other schedulers skip hot regions, so they do not undo these
//! moves, and this scheduler skips cold regions, which are in neither sum.
//!
//! No move is made while a hot region has an operator or is in backoff after a failed one, because
//! the sums may then attribute its load to the wrong store, nor until the set of hot regions has
//! been stable for [`STABLE_FOR`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, Role, StoreId};

use super::round::{MAX_TRANSFERS, RoundState};
use crate::core::changes::operators::OperatorGoal;
use crate::core::cluster::load::{READS_PER_WRITE, RegionLoad};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::filter::{filter_isolation, filter_placement, filter_target};
use crate::core::scheduling::view::ClusterView;

/// The scheduler's name.
pub const NAME: &str = "hot-region";
/// How long a moved region is not moved again: three time constants of the load's moving average.
pub const COOLDOWN: Duration = Duration::from_secs(180);
/// How long the set of hot regions must be stable before a move. If the load rises on all regions,
/// the first ones to cross the threshold would otherwise look like a hot spot.
pub const STABLE_FOR: Duration = Duration::from_secs(30);
/// Maximum number of moves per round, so that their effect is reported before more are planned.
const MAX_MOVES_PER_ROUND: usize = 4;
/// Number of load dimensions: writes, reads and CPU time.
const DIMENSIONS: usize = 3;
const DIMENSION_NAMES: [&str; DIMENSIONS] = ["writes", "reads", "CPU time"];

/// A load, as multiples of the mean load per store.
type Vector = [f64; DIMENSIONS];

fn dot(a: &Vector, b: &Vector) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn minus(a: &Vector, b: &Vector) -> Vector {
    std::array::from_fn(|dim| a[dim] - b[dim])
}

fn scaled(a: &Vector, by: f64) -> Vector {
    a.map(|part| part * by)
}

/// The scheduler's state between rounds.
#[derive(Debug, Default)]
pub(super) struct HotRegion {
    hot: BTreeMap<RegionId, Vector>,
    /// When the set of hot regions last changed.
    since: Instant,
    moved: BTreeMap<RegionId, Instant>,
}

impl HotRegion {
    /// Recomputes the set of hot regions. A region that is already hot stays hot down to half the
    /// threshold.
    pub(super) fn update(&mut self, view: &ClusterView, now: Instant) {
        self.moved.retain(|_, at| now.since(*at) < COOLDOWN);
        let before = std::mem::take(&mut self.hot);
        let stores = view.stores.values().filter(|store| store.is_eligible()).count();
        if stores == 0 {
            return;
        }
        let settings = view.policy.hot;
        let min = [settings.min_writes, settings.min_reads, settings.min_cores];
        let cores = cores_per_work(view);
        let loads = |load: &RegionLoad| [load.writes(), load.read_keys, load.work() * cores];
        let mean = loads(&view.total_load()).map(|total| total / stores as f64);
        let threshold: Vector = std::array::from_fn(|dim| min[dim].max(mean[dim] * settings.share));
        let mut active = [false; DIMENSIONS];
        let mut found = Vec::new();
        // Skip regions with less combined read and write load than this: they are below half the
        // hot threshold in every dimension.
        let min_work =
            threshold[0].min(threshold[1] / READS_PER_WRITE).min(threshold[2] / cores) * 0.5;
        for region in view.with_work(min_work) {
            let load = loads(&region.load);
            let id = region.info.region.id;
            let factor = if before.contains_key(&id) { 0.5 } else { 1.0 };
            let is_hot_in: [bool; DIMENSIONS] =
                std::array::from_fn(|dim| load[dim] >= threshold[dim] * factor);
            if is_hot_in.contains(&true) {
                active = std::array::from_fn(|dim| active[dim] || is_hot_in[dim]);
                found.push((id, load));
            }
        }
        // Ignore dimensions in which no region is hot.
        let shares = |load: Vector| -> Vector {
            std::array::from_fn(|dim| if active[dim] { load[dim] / mean[dim] } else { 0.0 })
        };
        self.hot = found.into_iter().map(|(id, load)| (id, shares(load))).collect();
        if !self.hot.keys().eq(before.keys()) {
            self.since = now;
        }
    }

    /// Returns the hot regions.
    pub(super) fn regions(&self) -> BTreeSet<RegionId> {
        self.hot.keys().copied().collect()
    }

    /// Proposes moves. Returns a summary of what it did, or why it did nothing.
    pub(super) fn plan(&mut self, round: &mut RoundState<'_>, now: Instant) -> String {
        if self.hot.is_empty() {
            return "no region is hot".to_owned();
        }
        let hot = match self.hot.len() {
            1 => "1 region is hot".to_owned(),
            count => format!("{count} regions are hot"),
        };
        if let Some(busy) = self.hot.keys().find(|id| round.view.busy.contains(id)) {
            return format!("{hot}; waiting for {busy}, which is being changed");
        }
        if now.since(self.since) < STABLE_FOR {
            return format!("{hot}; waiting for the hot set to stabilize");
        }
        let mut hot_load = HotLoad::of(round.view, &self.hot);
        let mut moved = 0;
        while moved < MAX_MOVES_PER_ROUND {
            let leader = if round.transfers_left(MAX_TRANSFERS) > 0 {
                self.best_transfer(round, &hot_load)
            } else {
                None
            };
            let follower = || {
                let may_move = moved == 0 && round.moves_left() > 0;
                if may_move { self.best_move(round, &hot_load) } else { None }
            };
            let Some(best) = leader.or_else(follower) else { break };
            let reason = best.describe();
            let Move { info, from, to, load, is_transfer, .. } = best;
            let goal = if is_transfer {
                hot_load.leader.shift(from, to, &load);
                OperatorGoal::TransferLeader { from, to }
            } else {
                hot_load.replica.shift(from, to, &load);
                OperatorGoal::move_replica(from, to)
            };
            round.propose(NAME, info, goal, reason);
            self.moved.insert(info.region.id, now);
            moved += 1;
        }
        match moved {
            0 => format!("{hot}; no move would even them out noticeably"),
            moved => format!("{hot}; moving {moved} of them"),
        }
    }

    fn candidates<'a>(
        &self,
        round: &RoundState<'a>,
    ) -> impl Iterator<Item = (&'a RegionStatus, Vector)> {
        self.hot.iter().filter_map(|(id, load)| {
            let info = round.view.region(*id)?.info.as_ref();
            (round.is_free(info) && !self.moved.contains_key(id)).then_some((info, *load))
        })
    }

    /// Returns the leader transfer that lowers Φ most.
    fn best_transfer<'a>(&self, round: &RoundState<'a>, hot_load: &HotLoad) -> Option<Move<'a>> {
        let mut best = None;
        for (info, load) in self.candidates(round) {
            let Some(from) = leader_of(info) else { continue };
            for to in round.leading_stores().filter(|to| *to != from && info.can_lead_on(*to)) {
                let gain = hot_load.leader.gain(round.view, from, to, &load);
                consider(&mut best, Move { info, from, to, load, gain, is_transfer: true });
            }
        }
        best
    }

    /// Returns the follower move that lowers Φ most.
    fn best_move<'a>(&self, round: &RoundState<'a>, hot_load: &HotLoad) -> Option<Move<'a>> {
        let (view, role) = (round.view, RuleRole::Voters);
        let mut best = None;
        for (info, load) in self.candidates(round) {
            let voters = info.region.peers.iter().filter(|peer| peer.role == Role::Voter);
            let load = scaled(&load, 1.0 / voters.clone().count().max(1) as f64);
            let followers = voters.map(|peer| peer.store).filter(|id| Some(*id) != leader_of(info));
            for from in followers.filter(|from| round.may_leave(info, *from)) {
                for (to, store) in &view.stores {
                    let expected = round.expected_counts.of(*to);
                    let gain = hot_load.replica.gain(view, from, *to, &load);
                    // Do the cheap check first: most moves gain nothing.
                    if gain.is_some()
                        && filter_target(view, store, &expected, info.stats.bytes).is_none()
                        && filter_placement(view, info, *to, role, Some(from)).is_none()
                        && filter_isolation(view, info, from, *to, role).is_none()
                    {
                        consider(
                            &mut best,
                            Move { info, from, to: *to, load, gain, is_transfer: false },
                        );
                    }
                }
            }
        }
        best
    }
}

fn leader_of(info: &RegionStatus) -> Option<StoreId> {
    info.leader.filter(|_| info.leader_reported).map(|leader| leader.store)
}

/// Returns the cores used per unit of [`RegionLoad::work`] (combined read and write load). It is
/// one cluster-wide figure, because right after a move the CPU usage of the two stores does not yet
/// reflect where the load is.
fn cores_per_work(view: &ClusterView) -> f64 {
    let cores: f64 = view.stores.values().map(|store| store.cpu_cores_used).sum();
    let work = view.total_load().work();
    if work > 0.0 { cores / work } else { 0.0 }
}

/// A candidate move.
struct Move<'a> {
    info: &'a RegionStatus,
    from: StoreId,
    to: StoreId,
    load: Vector,
    /// The decrease in Φ; `None` if the move is not worthwhile.
    gain: Option<f64>,
    /// Whether this is a leader transfer rather than the move of a follower.
    is_transfer: bool,
}

impl Move<'_> {
    fn describe(&self) -> String {
        let dim =
            (0..DIMENSIONS).max_by(|a, b| self.load[*a].total_cmp(&self.load[*b])).unwrap_or(0);
        let (share, what) = (self.load[dim] * 100.0, DIMENSION_NAMES[dim]);
        let (from, to) = (self.from, self.to);
        format!(
            "the region has {share:.0} % of the mean {what} per store; {from} has more hot load \
             than {to}"
        )
    }
}

fn consider<'a>(best: &mut Option<Move<'a>>, candidate: Move<'a>) {
    let better = candidate.gain.is_some()
        && best.as_ref().is_none_or(|best| {
            candidate.gain.partial_cmp(&best.gain).is_some_and(|order| order.is_gt())
        });
    if better {
        *best = Some(candidate);
    }
}

/// The hot load of each store.
#[derive(Debug, Default)]
struct LoadSums(BTreeMap<StoreId, Vector>);

impl LoadSums {
    fn of(&self, store: StoreId) -> Vector {
        self.0.get(&store).copied().unwrap_or_default()
    }

    fn add(&mut self, store: StoreId, load: &Vector, sign: f64) {
        let sum = self.0.entry(store).or_default();
        *sum = std::array::from_fn(|dim| sum[dim] + sign * load[dim]);
    }

    fn shift(&mut self, from: StoreId, to: StoreId, load: &Vector) {
        self.add(from, load, -1.0);
        self.add(to, load, 1.0);
    }

    /// Returns the decrease in Φ, or `None` if it is not worth a move.
    fn gain(&self, view: &ClusterView, from: StoreId, to: StoreId, load: &Vector) -> Option<f64> {
        let settings = view.policy.hot;
        let difference = dot(load, &minus(&self.of(from), &self.of(to)));
        let squared_norm = dot(load, load);
        let improves = difference * (1.0 - settings.margin) >= squared_norm;
        (squared_norm > 0.0 && improves && difference / squared_norm.sqrt() >= settings.gap)
            .then_some(2.0 * (difference - squared_norm))
    }
}

/// The per-store sums *H* and *P* that make up Φ.
#[derive(Debug, Default)]
struct HotLoad {
    leader: LoadSums,
    replica: LoadSums,
}

impl HotLoad {
    fn of(view: &ClusterView, hot: &BTreeMap<RegionId, Vector>) -> Self {
        let mut hot_load = Self::default();
        for (id, load) in hot {
            let Some(region) = view.region(*id) else { continue };
            let info = region.info;
            if let Some(leader) = leader_of(info) {
                hot_load.leader.add(leader, load, 1.0);
            }
            let voters = info.region.peers.iter().filter(|peer| peer.role == Role::Voter);
            let part = scaled(load, 1.0 / voters.clone().count().max(1) as f64);
            for peer in voters {
                hot_load.replica.add(peer.store, &part, 1.0);
            }
        }
        hot_load
    }
}
