//! The *hot-region* scheduler: moves load off [overloaded](super::overload) stores.
//!
//! It first moves replicas, which carry the writes, and then leaders, which carry the requests. The
//! most overloaded store gives up its busiest replica, relative to the replica's size, to the least
//! loaded store that may take it. Every move lowers Φ, even if the difference between the two
//! stores is partly an error of measurement. Loads include the running operators, so many
//! moves can run at once.
//!
//! A region is **hot**, and worth moving, if it has at least half the load of the average region,
//! or `hot.share_percent` of the mean store's.
//!
//! Waits grow with the bytes to be copied. A leader or an empty replica moves once the overload has
//! lasted `hot.split_after_ms`, and a full-size replica after [`FULL_SIZE_WAITS`] times as long.
//! There is no wait if new stores caused the overload. What has moved stays on its new store for a
//! [cooldown](COOLDOWN), unless the set of stores changes.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::text::plural;
use quorate_proto::{RegionId, Role, StoreId};

use super::overload::Overload;
use super::round::{MAX_TRANSFERS, RoundState};
use crate::core::changes::operators::OperatorGoal;
use crate::core::cluster::load::{Measure, RegionEstimate, StoreLoad};
use crate::core::cluster::policy::FULL_REGION_BYTES;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::filter::{FilterReason, filter_source, filter_target};

/// The scheduler's name.
pub const NAME: &str = "hot-region";
/// How long a leader or an empty replica stays after a move, and how long a full-size replica does.
pub const COOLDOWN: [Duration; 2] = [Duration::from_secs(20), Duration::from_secs(180)];
/// A full-size replica waits for this many times `hot.split_after_ms`.
pub const FULL_SIZE_WAITS: f64 = 3.0;
/// The fixed cost of a move, as a fraction of the cost of copying a full-size region.
const FIXED_COST: f64 = 0.25;
/// Moving the leader's replica costs this many times as much, because it needs a transfer too.
const LEADER_COST: f64 = 1.25;
/// Maximum number of a store's replicas for which a target is searched in one round.
const MAX_CANDIDATES: usize = 64;
/// Maximum number of replicas and targets that one round examines.
const MAX_EXAMINED: usize = 20_000;
/// A store without a possible move is skipped for this long per examined replica or target, times
/// the number of overloads. So all stores get their turn, however many cannot be helped.
const PAUSE_PER_EXAMINED: Duration = Duration::from_micros(50);

/// The scheduler's state between rounds.
#[derive(Debug, Default)]
pub(super) struct HotRegion {
    /// The start and end of each cooldown, by region, store and whether the leadership moved.
    cooldowns: BTreeMap<(RegionId, StoreId, bool), (Instant, Instant)>,
    skipped_until: BTreeMap<(StoreId, Measure), Instant>,
}

/// The search for moves off one overloaded store, within a round.
struct Source<'a> {
    overload: Overload,
    /// The replicas that may move, best last. `None` until they are needed.
    candidates: Option<Vec<(&'a RegionStatus, &'a RegionEstimate)>>,
    examined: usize,
}

impl HotRegion {
    /// Proposes moves. Returns a summary of what it did, or why it did nothing. `stores_since` is
    /// when the set of stores last changed.
    pub(super) fn plan(
        &mut self,
        round: &mut RoundState<'_>,
        stores_since: Instant,
        now: Instant,
    ) -> String {
        self.cooldowns.retain(|_, (start, end)| stores_since <= *start && now < *end);
        self.skipped_until.retain(|_, until| now < *until);
        let worst = round.overloads.iter().max_by(|a, b| round.compare_overloads(a, b));
        let Some(&Overload { store, measure, .. }) = worst else {
            return "no store is overloaded".to_owned();
        };
        let percent = round.limits.percent(measure, round.load_of(store).of(measure));
        let state = format!("{store} has {percent:.0} % of the mean {measure}");
        let (split_after, mut budget) = (round.view.policy.hot.split_after, MAX_EXAMINED);
        let is_due = |it: &&Overload| it.is_from_new_stores || it.lasted >= split_after;
        let (leaders, replicas): (Vec<Overload>, Vec<Overload>) =
            round.overloads.iter().filter(is_due).partition(|it| it.measure == Measure::Served);
        if leaders.is_empty() && replicas.is_empty() {
            return format!("{state}; waiting to see whether that lasts");
        }
        let replicas = self.relieve(round, replicas, &mut budget, now);
        let leaders = self.relieve(round, leaders, &mut budget, now);
        match (replicas, leaders) {
            (0, 0) if !round.view.busy.is_empty() => {
                format!("{state}; waiting for running changes")
            }
            (0, 0) => format!("{state}; no move would relieve it now"),
            (0, _) => format!("{state}; moves {}", plural(leaders, "leader")),
            (_, 0) => format!("{state}; moves {}", plural(replicas, "replica")),
            (_, _) => {
                let (replicas, leaders) = (plural(replicas, "replica"), plural(leaders, "leader"));
                format!("{state}; moves {replicas} and {leaders}")
            }
        }
    }

    /// Proposes moves that reduce these overloads, always the worst first. Returns their number.
    fn relieve(
        &mut self,
        round: &mut RoundState<'_>,
        overloads: Vec<Overload>,
        budget: &mut usize,
        now: Instant,
    ) -> usize {
        let is_skipped = |it: &Overload| self.skipped_until.contains_key(&(it.store, it.measure));
        let due = overloads.into_iter().filter(|it| !is_skipped(it));
        let mut sources: Vec<Source<'_>> =
            due.map(|overload| Source { overload, candidates: None, examined: 0 }).collect();
        let mut moved = 0;
        while *budget > 0 {
            let worst = sources.iter_mut().enumerate();
            let worst = worst.max_by(|a, b| round.compare_overloads(&a.1.overload, &b.1.overload));
            let Some((at, source)) = worst else { break };
            let room = match source.overload.measure {
                Measure::Served => round.transfers_left(MAX_TRANSFERS),
                Measure::Writes | Measure::Work => round.moves_left(),
            };
            if room == 0 {
                break;
            }
            let examined_before = source.examined;
            let has_moved = self.move_one(round, source, now);
            *budget = budget.saturating_sub(source.examined - examined_before);
            if has_moved {
                moved += 1;
                continue;
            }
            let Source { overload, examined, .. } = sources.swap_remove(at);
            let factor = u32::try_from(examined * round.overloads.len()).unwrap_or(u32::MAX);
            let until = now + PAUSE_PER_EXAMINED * factor;
            self.skipped_until.insert((overload.store, overload.measure), until);
        }
        moved
    }

    /// Proposes the best move off a store. Returns false if it needs none or has none.
    fn move_one<'a>(
        &mut self,
        round: &mut RoundState<'a>,
        source: &mut Source<'a>,
        now: Instant,
    ) -> bool {
        let Overload { store: from, measure, .. } = source.overload;
        let (view, load) = (round.view, round.load_of(from).of(measure));
        let is_transfer = measure == Measure::Served;
        let counts = round.expected_counts.of(from);
        if round.limits.excess(measure, load) == 0.0
            || (!is_transfer && filter_source(view, &view.stores[&from], &counts).is_some())
        {
            return false;
        }
        let mut targets: Vec<(f64, StoreId)> =
            round.limits.stores.iter().map(|id| (round.load_of(*id).of(measure), *id)).collect();
        targets.sort_by(|a, b| a.0.total_cmp(&b.0));
        let least = targets.first().map_or(load, |(least, _)| *least);
        let candidates = source.candidates.get_or_insert_with(|| {
            self.candidates(round, &source.overload, [load, least], &mut source.examined)
        });
        while let Some((info, estimate)) = candidates.pop() {
            let target = match (round.is_free(info), is_transfer) {
                (false, _) => None,
                (true, true) => best_leader(round, info, estimate, from),
                (true, false) => best_store(
                    round,
                    info,
                    estimate,
                    (from, measure),
                    &targets,
                    &mut source.examined,
                ),
            };
            let Some(to) = target else { continue };
            let (goal, cost, size) = match is_transfer {
                true => (OperatorGoal::TransferLeader { from, to }, estimate.leader_cost(to), 0.0),
                false => {
                    (OperatorGoal::move_replica(from, to), estimate.replica_cost(), size(info))
                }
            };
            let [from_has, to_has, moves] = [round.load_of(from), round.load_of(to), cost]
                .map(|load| round.limits.percent(measure, load.of(measure)));
            let reason = format!(
                "{from} has {from_has:.0} % of the mean {measure}, {to} has {to_has:.0} %, and the \
                 region accounts for {moves:.0} %"
            );
            round.propose(NAME, info, goal, reason);
            let end = now + COOLDOWN[0] + (COOLDOWN[1] - COOLDOWN[0]).mul_f64(size);
            self.cooldowns.insert((info.region.id, to, is_transfer), (now, end));
            return true;
        }
        false
    }

    /// Returns the hot regions that may leave the overloaded store, best last. `loads` are those of
    /// that store and of the least loaded one.
    fn candidates<'a>(
        &self,
        round: &RoundState<'a>,
        overload: &Overload,
        loads: [f64; 2],
        examined: &mut usize,
    ) -> Vec<(&'a RegionStatus, &'a RegionEstimate)> {
        let (view, limits) = (round.view, &round.limits);
        let Overload { store: from, measure, lasted, is_from_new_stores } = *overload;
        let Some(hosted) = view.tree().store(from) else { return Vec::new() };
        let is_transfer = measure == Measure::Served;
        let regions = if is_transfer { &hosted.led_regions } else { &hosted.replicas };
        let min_load = (limits.typical.of(measure) / 2.0).min(limits.gap(measure));
        *examined += regions.len();
        let rank = |id: &RegionId| {
            let estimate = view.loads().get(*id).filter(|it| it.is_measured())?;
            let load = estimate.cost_on(from).of(measure);
            let info = view.tree().get(*id)?.as_ref();
            let is_leader = info.reported_leader() == Some(from);
            if load < min_load
                || !round.is_free(info)
                || self.cooldowns.contains_key(&(*id, from, is_transfer))
            {
                return None;
            }
            if is_transfer {
                // The load that would move depends on the target.
                return is_leader.then_some((load, info, estimate));
            }
            let waits = 1.0 + (FULL_SIZE_WAITS - 1.0) * size(info);
            let may_move = load <= limits.max_move(measure, loads, &estimate.sustained())
                && (is_from_new_stores || lasted >= view.policy.hot.split_after.mul_f64(waits))
                && info.region.peer_on(from).is_some_and(|peer| peer.role == Role::Voter)
                && round.may_leave(info, from);
            let cost = (FIXED_COST + size(info)) * if is_leader { LEADER_COST } else { 1.0 };
            may_move.then_some((load / cost, info, estimate))
        };
        let mut ranked: Vec<_> = regions.iter().filter_map(rank).collect();
        ranked.sort_by(|a, b| a.0.total_cmp(&b.0));
        // A leader has few possible targets, so all leaders can be tried.
        let skipped = if is_transfer { 0 } else { ranked.len().saturating_sub(MAX_CANDIDATES) };
        ranked.into_iter().skip(skipped).map(|(_, info, estimate)| (info, estimate)).collect()
    }
}

/// Returns a region's size as a fraction of a full-size region's, at most 1.
fn size(info: &RegionStatus) -> f64 {
    (info.stats.bytes as f64 / FULL_REGION_BYTES as f64).min(1.0)
}

/// Returns whether moving `cost` is worthwhile: it lowers Φ, with a margin in `measure`.
fn is_worthwhile(
    round: &RoundState<'_>,
    (from, measure): (StoreId, Measure),
    to: StoreId,
    (estimate, cost): (&RegionEstimate, &StoreLoad),
) -> bool {
    let (from, to) = (round.load_of(from), round.load_of(to));
    let loads = [from.of(measure), to.of(measure)];
    cost.of(measure) <= round.limits.max_move(measure, loads, &estimate.sustained())
        && round.limits.relief(&from, &to, cost).iter().sum::<f64>() > 0.0
}

/// Returns the least loaded voter to which it is worthwhile to transfer the leadership.
fn best_leader(
    round: &RoundState<'_>,
    info: &RegionStatus,
    estimate: &RegionEstimate,
    from: StoreId,
) -> Option<StoreId> {
    let min_load = estimate.cost_on(from).served / 2.0;
    let is_suitable = |to: &StoreId| {
        let cost = estimate.leader_cost(*to);
        round.may_lead(*to)
            && info.can_lead_on(*to)
            // Otherwise the load is mostly reads that all replicas share.
            && cost.served >= min_load
            && is_worthwhile(round, (from, Measure::Served), *to, (estimate, &cost))
    };
    let stores = info.region.peers.iter().map(|peer| peer.store).filter(is_suitable);
    stores.min_by(|a, b| round.load_of(*a).served.total_cmp(&round.load_of(*b).served))
}

/// Returns the first of `targets` (in ascending order of load) to which it is worthwhile to move a
/// replica. Rather than overload a store, it waits for a better one that is only busy.
fn best_store(
    round: &RoundState<'_>,
    info: &RegionStatus,
    estimate: &RegionEstimate,
    (from, measure): (StoreId, Measure),
    targets: &[(f64, StoreId)],
    examined: &mut usize,
) -> Option<StoreId> {
    let (cost, rates) = (&estimate.replica_cost(), estimate.sustained());
    let (view, limits, moved) = (round.view, &round.limits, cost.of(measure));
    let source_load = round.load_of(from).of(measure);
    let mut has_busy_target = false;
    for (load, to) in targets {
        *examined += 1;
        if moved > limits.max_move(measure, [source_load, *load], &rates)
            || (has_busy_target && limits.excess(measure, load + moved) > 0.0)
        {
            break;
        }
        if !round.may_host(info, from, *to)
            || !is_worthwhile(round, (from, measure), *to, (estimate, cost))
        {
            continue;
        }
        let counts = round.expected_counts.of(*to);
        match filter_target(view, &view.stores[to], &counts, info.stats.bytes) {
            None => return Some(*to),
            Some(why) => has_busy_target |= FilterReason::is_transient(&why),
        }
    }
    None
}
