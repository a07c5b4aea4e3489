//! The *hot-region* scheduler: moves load off [overloaded](super::overload) stores.
//!
//! It first moves replicas, which carry the writes, and then leaders, which carry the requests. The
//! most overloaded store gives up its busiest replica, relative to the replica's size, to the least
//! loaded store that may take it. Every move lowers Φ, even if the difference between the two
//! stores is partly an error of measurement. Loads include the running operators, so many moves can
//! run at once.
//!
//! A region is **hot**, and worth moving, if it has at least half the load of the average region,
//! or `hot.share_percent` of the mean store's.
//!
//! Unless its store is busy or stores have joined, a replica moves only once the overload has lasted
//! long enough to repay the copy (`docs/design/placement.md#moves-for-load`).
//!
//! Waits grow with the bytes to be copied. A leader or an empty replica moves once moving has been
//! worthwhile for `hot.split_after_ms`, and a full-size replica after [`FULL_SIZE_WAITS`] times as
//! long. There is no wait after stores have joined. What has moved stays on its new store for a
//! [cooldown](COOLDOWN), unless the set of stores changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::text::plural;
use quorate_proto::{RegionId, StoreId};

use super::overload::Overload;
use super::relief::{Relief, ReliefSearch};
use super::round::{MAX_TRANSFERS, RoundState};
use crate::core::changes::operators::OperatorGoal;
use crate::core::cluster::load::Measure;

/// The scheduler's name.
pub const NAME: &str = "hot-region";
/// How long a leader or an empty replica stays after a move, and how long a full-size replica does.
pub const COOLDOWN: [Duration; 2] = [Duration::from_secs(20), Duration::from_secs(180)];
/// A full-size replica waits for this many times `hot.split_after_ms`.
pub const FULL_SIZE_WAITS: f64 = 3.0;
/// A move must be worthwhile for as long as its overload had no relief before, up to this time.
const MAX_STUCK_WAIT: Duration = Duration::from_secs(30);
/// Maximum number of replicas and targets that one round examines.
const MAX_EXAMINED: usize = 20_000;
/// After its search, a store is skipped for this long per examined replica or target, times the
/// number of overloads. So all stores get their turn, however many cannot be helped.
const PAUSE_PER_EXAMINED: Duration = Duration::from_micros(50);
/// The longest such pause of a store that can expect further moves.
const MAX_SHORT_PAUSE: Duration = Duration::from_secs(4);
/// Maximum number of a store's replicas that are examined to explain why none moves.
const MAX_EXPLAINED: usize = 256;

/// The scheduler's state between rounds.
#[derive(Debug, Default)]
pub(super) struct HotRegion {
    /// The start and end of each cooldown, by region, store and whether the leadership moved.
    cooldowns: BTreeMap<(RegionId, StoreId, bool), (Instant, Instant)>,
    skipped_until: BTreeMap<(StoreId, Measure), Instant>,
    /// The start and end of the last period in which no move could relieve an overload.
    stuck: BTreeMap<(StoreId, Measure), (Instant, Instant)>,
    /// The overloads whose last search found a move that has not repaid its copy.
    unpaid: BTreeSet<(StoreId, Measure)>,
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
        self.skipped_until.retain(|_, until| now < *until && stores_since < now);
        self.stuck.retain(|_, (start, _)| stores_since <= *start);
        let worst = round.overloads.iter().max_by(|a, b| round.compare_overloads(a, b));
        let Some(&Overload { store, measure, .. }) = worst else {
            return "no store is overloaded".to_owned();
        };
        let percent = round.limits.percent(measure, round.load_of(store).of(measure));
        let state = format!("{store} has {percent:.0} % of the mean {measure}");
        let (split_after, mut budget) = (round.view.policy.hot.split_after, MAX_EXAMINED);
        let is_due = |it: &&Overload| it.has_new_stores || it.lasted >= split_after;
        let (leaders, replicas): (Vec<Overload>, Vec<Overload>) =
            round.overloads.iter().filter(is_due).partition(|it| it.measure == Measure::Served);
        if leaders.is_empty() && replicas.is_empty() {
            round.defer();
            return format!("{state}; waiting to see whether that lasts");
        }
        let replicas = self.relieve(round, replicas, &mut budget, now);
        let leaders = self.relieve(round, leaders, &mut budget, now);
        let is_stuck = self.stuck.get(&(store, measure)).is_some_and(|(_, end)| now <= *end);
        match (replicas, leaders) {
            (0, 0) if is_stuck => format!("{state}; {}", obstacle(round, store, measure)),
            (0, 0) if self.unpaid.contains(&(store, measure)) => {
                format!(
                    "{state}; it is not busy, and that has not lasted long enough to repay a copy"
                )
            }
            (0, 0) => {
                round.defer();
                format!("{state}; waiting for running changes, store limits or more evidence")
            }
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
        let mut searches: Vec<ReliefSearch<'_>> =
            overloads.into_iter().filter(|it| !is_skipped(it)).map(ReliefSearch::new).collect();
        let mut moved = 0;
        while *budget > 0 {
            let worst = searches.iter_mut().enumerate();
            let worst = worst.max_by(|a, b| round.compare_overloads(&a.1.overload, &b.1.overload));
            let Some((at, search)) = worst else { break };
            let (overload, examined_before) = (search.overload, search.examined);
            let is_transfer = overload.measure == Measure::Served;
            let room =
                if is_transfer { round.transfers_left(MAX_TRANSFERS) } else { round.moves_left() };
            if room == 0 {
                break;
            }
            let is_cooling =
                |region| self.cooldowns.contains_key(&(region, overload.store, is_transfer));
            let mut is_unpaid = false;
            let relief = search.next(round, is_cooling, |it| {
                let pays = self.pays(&overload, it, now);
                is_unpaid |= !pays;
                pays && self.is_due(round, &overload, it, now)
            });
            let key = (overload.store, overload.measure);
            self.unpaid.remove(&key);
            self.unpaid.extend(is_unpaid.then_some(key));
            *budget = budget.saturating_sub(search.examined - examined_before);
            match relief {
                Some(relief) => {
                    self.propose(round, &overload, &relief, now);
                    moved += 1;
                }
                None => self.end_search(&searches.swap_remove(at), round.overloads.len(), now),
            }
        }
        moved
    }

    /// Returns whether a move is worth its copy, assuming that the overload goes on for as long as
    /// a move could already have relieved it.
    fn pays(&self, overload: &Overload, relief: &Relief<'_>, now: Instant) -> bool {
        let &Overload { store, measure, lasted, is_pressing, .. } = overload;
        let stuck = self.stuck.get(&(store, measure));
        let lasted = stuck.map_or(lasted, |(_, end)| lasted.min(now.since(*end)));
        measure == Measure::Served || is_pressing || lasted >= relief.payback(measure)
    }

    /// Returns whether a move has been worthwhile for long enough. An overload that no move can
    /// relieve, as in a small zone, says nothing about how long that has been.
    fn is_due(
        &self,
        round: &RoundState<'_>,
        overload: &Overload,
        relief: &Relief<'_>,
        now: Instant,
    ) -> bool {
        let wait = round.view.policy.hot.split_after;
        let wait = wait.mul_f64(1.0 + (FULL_SIZE_WAITS - 1.0) * relief.size);
        match self.stuck.get(&(overload.store, overload.measure)) {
            // The part of a split is what the overload has been waiting for.
            Some((_, end)) if !relief.estimate.has_new_range() => {
                // In a long overload, noise alone eventually makes a marginal move look worthwhile.
                let worthwhile_for = overload.lasted.min(now.since(*end));
                let stuck_for = overload.lasted - worthwhile_for;
                worthwhile_for >= wait.max(stuck_for.min(MAX_STUCK_WAIT))
            }
            Some(_) | None => overload.has_new_stores || overload.lasted >= wait,
        }
    }

    fn propose(
        &mut self,
        round: &mut RoundState<'_>,
        &Overload { store: from, measure, .. }: &Overload,
        &Relief { info, to, cost, size, .. }: &Relief<'_>,
        now: Instant,
    ) {
        let is_transfer = measure == Measure::Served;
        let goal = match is_transfer {
            true => OperatorGoal::TransferLeader { from, to },
            false => OperatorGoal::move_replica(from, to),
        };
        let [from_has, to_has, moves] = [round.load_of(from), round.load_of(to), cost]
            .map(|load| round.limits.percent(measure, load.of(measure)));
        let reason = format!(
            "{from} has {from_has:.0} % of the mean {measure}, {to} has {to_has:.0} %, and the region \
             accounts for {moves:.1} %"
        );
        round.propose(NAME, info, goal, reason);
        let end = now + COOLDOWN[0] + (COOLDOWN[1] - COOLDOWN[0]).mul_f64(size);
        self.cooldowns.insert((info.region.id, to, is_transfer), (now, end));
    }

    fn end_search(&mut self, search: &ReliefSearch<'_>, overloads: usize, now: Instant) {
        let key = (search.overload.store, search.overload.measure);
        let pause =
            PAUSE_PER_EXAMINED * u32::try_from(search.examined * overloads).unwrap_or(u32::MAX);
        if search.has_prospects {
            self.skipped_until.insert(key, now + pause.min(MAX_SHORT_PAUSE));
        } else {
            self.skipped_until.insert(key, now + pause);
            self.stuck.insert(key, (now, now + pause));
        }
    }
}

/// Describes why no move relieves a store.
fn obstacle(round: &RoundState<'_>, store: StoreId, measure: Measure) -> String {
    let load = |store: &StoreId| round.load_of(*store).of(measure);
    let least = round.limits.stores.iter().min_by(|a, b| load(a).total_cmp(&load(b)));
    let hosted = round.view.tree().hosted_by(store).take(MAX_EXPLAINED);
    let mut loaded = hosted.filter(|info| round.view.loads().get(info.region.id).is_some());
    let is_barred = |to: &&StoreId| {
        let first = loaded.next();
        first.is_some()
            && first.into_iter().chain(loaded).all(|it| !round.may_host(it, store, **to))
    };
    let least = least.filter(|_| measure != Measure::Served);
    let writes = round.limits.typical.writes;
    if let Some(to) = least.filter(|to| !round.has_room_for_load(store, **to, 0, writes)) {
        return format!("{to}, which has the least, lacks the disk space for more");
    }
    match least.filter(is_barred) {
        Some(to) => format!(
            "its replicas may not move to {to}, which has the least, because of the placement rules \
             or failure domains; add stores where {store} is"
        ),
        None => "no move would relieve it now".to_owned(),
    }
}
