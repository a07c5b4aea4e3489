//! The *load-split* scheduler: splits a region whose load is too large to be balanced by moving it
//! (`docs/design/placement.md#splits-by-load`). [`hot_region`] then spreads the parts.
//!
//! The busiest region of an [overloaded](super::overload) store is split if all of this holds:
//!
//! * The overload has lasted `hot.split_after_ms`. Evenly spread load is left alone, however high
//!   it is.
//! * The region has at least the load `hot.split_load`. If replicas overload the store, and moving
//!   them would pay, a write counts once per voter.
//! * A less loaded store could take a part of the region, but not all of it. Unless the overload is
//!   pressing, that part is larger than the noise of the loads.
//!
//! The store chooses the keys from a sample of the requests, and declines if no split divides the
//! load. Each store runs one split at a time. After each, its key range is not split again for a
//! while. This pause doubles with every split, so that a hot spot that keeps moving leaves few
//! regions behind. The state is local to the placement leader.
//!
//! [`hot_region`]: super::hot_region

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::backoff::Backoff;
use quorate_proto::{KeyRange, Region, RegionId, StoreId};

use super::overload::{Overload, chance};
use super::relief::payback;
use super::round::{MAX_TRANSFERS, RoundState, is_settled};
use crate::core::changes::operators::{OperatorController, OperatorGoal, OperatorOutcome};
use crate::core::cluster::load::{Measure, RegionEstimate};
use crate::core::cluster::policy::HotSettings;
use crate::core::cluster::tree::{RegionStatus, RegionTree};

/// The scheduler's name.
pub const NAME: &str = "load-split";
/// A split for the sake of leaders needs an overload of this many times `hot.share_percent`. Their
/// load overstates the imbalance, because followers do part of the work of a write.
const SERVED_GAPS: f64 = 1.5;
/// Maximum number of parts of one split.
const MAX_PARTS: f64 = 16.0;
/// Maximum number of replicas that one round examines.
const MAX_EXAMINED: usize = 20_000;
/// How long the parts may take to be reported.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest pause before a range is split again, after a split and after a declined one. Both
/// are multiples of the first pause, which is twice `hot.split_after_ms`.
const MAX_SPLIT_PAUSE: u32 = 128;
const MAX_DECLINED_PAUSE: u32 = 2;
/// A range's attempts are forgotten this long after its pause has ended.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Maximum number of remembered pauses. The oldest is evicted.
const MAX_PAUSES: usize = 256;

/// The result of an attempt to split a region by load.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum LoadSplitOutcome {
    /// The region was split into `parts`.
    Split { region: RegionId, parts: Vec<RegionId>, reason: String },
    /// The store found no keys that divide the load. `is_repeated` is set if the range's previous
    /// attempt failed too.
    Declined { region: RegionId, why: String, is_repeated: bool },
}

/// The numbers of attempts under this placement leader, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadSplitCounts {
    /// Regions that were split.
    pub split: u64,
    /// Splits that the store declined.
    pub declined: u64,
}

/// The scheduler's state between scheduling rounds.
#[derive(Debug, Default)]
pub struct LoadSplit {
    /// The running splits, by the overloaded store.
    running: BTreeMap<StoreId, Attempt>,
    pauses: Vec<Pause>,
    counts: LoadSplitCounts,
    /// The store with which the next round starts, if the last one could not examine all.
    next_store: StoreId,
    /// When each overload was last too small for a split, if that is within `hot.split_after_ms`.
    marginal_at: BTreeMap<(StoreId, Measure), Instant>,
}

/// A running split.
#[derive(Debug)]
struct Attempt {
    /// The region before the split.
    region: Region,
    reason: String,
    /// When the operator finished. The attempt lasts until all parts are reported.
    split_at: Option<Instant>,
}

/// A key range that is not split again for a while.
#[derive(Debug)]
struct Pause {
    range: KeyRange,
    until: Instant,
    /// The number of recent splits of the range.
    splits: u32,
    /// The number of failed attempts since the last split.
    failures: u32,
    /// Whether the range was split and the pause has not ended, so that its parts are not merged.
    blocks_merges: bool,
}

impl LoadSplit {
    /// Returns the numbers of attempts by outcome.
    pub fn counts(&self) -> LoadSplitCounts {
        self.counts
    }

    /// Returns whether `boundary` may be the result of a split that is running or whose pause has
    /// not ended.
    pub fn is_recent_boundary(&self, boundary: &[u8]) -> bool {
        let running = self.running.values().map(|attempt| &attempt.region.range);
        let split =
            self.pauses.iter().filter(|pause| pause.blocks_merges).map(|pause| &pause.range);
        running.chain(split).any(|range| range.can_split_at(boundary))
    }

    /// Updates the running splits. Call it before each round. Returns each split's outcome, once.
    pub fn observe(
        &mut self,
        tree: &RegionTree,
        operators: &OperatorController,
        settings: &HotSettings,
        now: Instant,
    ) -> Vec<LoadSplitOutcome> {
        self.pauses.retain(|pause| now < pause.until + FORGET_AFTER);
        self.pauses.iter_mut().for_each(|pause| pause.blocks_merges &= now < pause.until);
        let mut outcomes = Vec::new();
        for (store, mut attempt) in std::mem::take(&mut self.running) {
            let (region, range) = (attempt.region.id, &attempt.region.range);
            match attempt.outcome(operators) {
                None => {
                    self.running.insert(store, attempt);
                }
                Some(OperatorOutcome::Done) if tree.covers(range) => {
                    let parts = tree.overlapping(range).map(|it| it.region.id).collect();
                    self.counts.split += 1;
                    self.pause(range, true, settings, now);
                    outcomes.push(LoadSplitOutcome::Split {
                        region,
                        parts,
                        reason: attempt.reason,
                    });
                }
                Some(OperatorOutcome::Done) => {
                    if now < *attempt.split_at.get_or_insert(now) + REPORT_TIMEOUT {
                        self.running.insert(store, attempt);
                    } else {
                        self.pause(range, true, settings, now);
                    }
                }
                Some(OperatorOutcome::Refused(why)) => {
                    self.counts.declined += 1;
                    let is_repeated = self.pause(range, false, settings, now) > 1;
                    outcomes.push(LoadSplitOutcome::Declined { region, why, is_repeated });
                }
                Some(
                    OperatorOutcome::Superseded
                    | OperatorOutcome::TimedOut
                    | OperatorOutcome::Cancelled
                    | OperatorOutcome::Failed(_),
                ) => {
                    self.pause(range, false, settings, now);
                }
            }
        }
        outcomes
    }

    /// Proposes splits. Returns a summary of what it did, or why it did nothing.
    pub(super) fn plan(&mut self, round: &mut RoundState<'_>, now: Instant) -> String {
        let settings = round.view.policy.hot;
        if settings.split_load == 0.0 {
            return "is off: hot.split_load is 0".to_owned();
        }
        let mut overloads = round.overloads.clone();
        self.marginal_at.retain(|_, at| now.since(*at) < settings.split_after);
        overloads.retain(|it| {
            let is_large = round.load_of(it.store).of(it.measure) > split_limit(round, it.measure);
            if !is_large {
                self.marginal_at.insert((it.store, it.measure), now);
            }
            is_large && it.lasted >= settings.split_after
        });
        let first = overloads.partition_point(|it| it.store < self.next_store);
        overloads.rotate_left(first);
        let (mut obstacle, mut examined) = (None, 0);
        self.next_store = StoreId::default();
        for overload in overloads {
            if examined >= MAX_EXAMINED {
                self.next_store = overload.store;
                break;
            }
            if self.running.contains_key(&overload.store) {
                continue;
            }
            examined += round.limits.stores.len();
            let Some((info, estimate)) = busiest(round, &overload, &mut examined) else { continue };
            match self.check(round, &overload, info, estimate, now) {
                Ok(min_parts) => self.start(round, overload.store, info, estimate, min_parts),
                Err(why) => {
                    obstacle.get_or_insert(format!("{} is not split: {why}", info.region.id));
                }
            }
        }
        let running: Vec<String> =
            self.running.values().map(|it| it.region.id.to_string()).collect();
        match obstacle {
            _ if !running.is_empty() => format!("is splitting {}", running.join(", ")),
            Some(obstacle) => obstacle,
            None => "no store is overloaded for long and by enough".to_owned(),
        }
    }

    /// Checks whether the busiest region of an overloaded store should be split. Returns the number
    /// of parts from which one could move.
    fn check(
        &mut self,
        round: &RoundState<'_>,
        &Overload { store, measure, lasted, is_pressing, .. }: &Overload,
        info: &RegionStatus,
        estimate: &RegionEstimate,
        now: Instant,
    ) -> Result<f64, &'static str> {
        let limits = &round.limits;
        if !estimate.is_measured() {
            return Err("its load has not been measured yet");
        }
        let load = estimate.cost_on(store).of(measure);
        // The parts make the replica counts uneven, so a split copies data even if they stay.
        let moves_replicas =
            measure != Measure::Served && (is_pressing || lasted >= payback(info, load));
        let copies = if moves_replicas { info.voter_count() } else { 1 };
        if estimate.sustained().work_on(copies) < round.view.policy.hot.split_load {
            return Err("its load is below hot.split_load");
        }
        let could_take_part = |to: &&StoreId| match measure {
            Measure::Served => round.may_transfer(info, **to),
            Measure::Writes | Measure::Work => {
                let writes = estimate.sustained().writes() / MAX_PARTS;
                round.may_lead(**to)
                    && round.may_host(info, store, **to)
                    && round.has_room_for_load(store, **to, 0, writes)
            }
        };
        let own = round.load_of(store).of(measure);
        let targets = limits.stores.iter().filter(|to| **to != store).filter(could_take_part);
        let least = targets.map(|to| round.load_of(*to).of(measure)).fold(own, f64::min);
        let max_move = limits.max_move(measure, [own, least], &estimate.sustained());
        // A load that hovers at the limit passes every wait sooner or later. Unless the overload is
        // pressing, the part that can move must therefore be more than chance too.
        let min_move = if is_pressing { 0.0 } else { chance(&estimate.sustained(), own + least) };
        if max_move <= min_move {
            if least < own {
                self.marginal_at.insert((store, measure), now);
            }
            return Err("no less loaded store could take a part of it");
        }
        if load <= max_move && load <= split_limit(round, measure) {
            return Err("moving whole regions can even out the load");
        }
        if self.marginal_at.contains_key(&(store, measure)) {
            return Err("waiting to see whether the difference in load lasts");
        }
        let is_paused = |it: &Pause| now < it.until && it.range.overlaps(&info.region.range);
        if self.pauses.iter().any(is_paused) {
            return Err("waiting after the last attempt");
        }
        let may_start = round.is_idle(info) && round.transfers_left(MAX_TRANSFERS) > 0;
        if !may_start || !is_settled(info) || info.merging.is_some() {
            return Err(
                "the region is changing or unhealthy, or too many leader transfers are running",
            );
        }
        Ok((load / max_move).ceil())
    }

    fn start(
        &mut self,
        round: &mut RoundState<'_>,
        store: StoreId,
        info: &RegionStatus,
        estimate: &RegionEstimate,
        min_parts: f64,
    ) {
        let (load, stores) = (estimate.sustained(), round.limits.stores.len());
        let shares = load.work() / round.limits.mean.served;
        // One part per store is enough to balance the leaders. If the replicas must be spread too,
        // smaller parts make up for errors of the sample and for stores that share unevenly.
        let (wanted, work) = match stores > info.voter_count() {
            true => ((2.0 * shares).ceil(), load.work_on(info.voter_count())),
            false => (shares.round(), load.work()),
        };
        let max_parts = (work / round.view.policy.hot.minor_load()).floor().min(MAX_PARTS);
        let parts = wanted.max(min_parts).min(max_parts).max(2.0) as usize;
        let reason = format!(
            "it serves {:.0} reads and {:.0} writes per second, {:.0} % of the cluster's load",
            load.read_keys,
            load.written_keys,
            (100.0 * shares / stores as f64).min(100.0),
        );
        round.propose(NAME, info, OperatorGoal::SplitByLoad { parts }, reason.clone());
        self.running.insert(store, Attempt { region: info.region.clone(), reason, split_at: None });
    }

    /// Delays further splits of a key range after an attempt. Returns the number of attempts that
    /// have failed since the range was last split.
    fn pause(&mut self, range: &KeyRange, is_split: bool, hot: &HotSettings, now: Instant) -> u32 {
        let mut earlier = self.pauses.iter().filter(|pause| pause.range.overlaps(range));
        let splits = earlier.clone().map(|pause| pause.splits).max().unwrap_or(0);
        let failures = earlier.next_back().map_or(0, |pause| pause.failures);
        let first = hot.split_after * 2;
        let delay = |max: u32, attempts: u32| Backoff::new(first, first * max).delay(attempts);
        let (length, splits, failures) = match is_split {
            true => (delay(MAX_SPLIT_PAUSE, splits), splits + 1, 0),
            false => (delay(MAX_DECLINED_PAUSE, failures), splits, failures + 1),
        };
        self.pauses.retain(|pause| !range.covers(&pause.range));
        if self.pauses.len() == MAX_PAUSES {
            self.pauses.remove(0);
        }
        let (range, until) = (range.clone(), now + length);
        self.pauses.push(Pause { range, until, splits, failures, blocks_merges: is_split });
        failures
    }
}

impl Attempt {
    /// Returns the outcome of the operator, or `None` while it is running.
    fn outcome(&self, operators: &OperatorController) -> Option<OperatorOutcome> {
        let is_load_split = |goal: &OperatorGoal| matches!(goal, OperatorGoal::SplitByLoad { .. });
        if self.split_at.is_some() {
            return Some(OperatorOutcome::Done);
        }
        if operators.of(self.region.id).is_some_and(|operator| is_load_split(&operator.goal)) {
            return None;
        }
        let ended = operators.ended().rfind(|ended| {
            let operator = &ended.operator;
            (operator.region, operator.epoch) == (self.region.id, self.region.epoch)
                && is_load_split(&operator.goal)
        });
        Some(ended.map_or(OperatorOutcome::Superseded, |ended| ended.outcome.clone()))
    }
}

/// Returns the load above which a store's regions are split.
fn split_limit(round: &RoundState<'_>, measure: Measure) -> f64 {
    round.limits.above_mean(measure, if measure == Measure::Served { SERVED_GAPS } else { 1.0 })
}

/// Returns the region that contributes most to an overload. Returns the part of a recent split
/// instead, if there is one, because moving the parts may end the overload.
fn busiest<'a>(
    round: &RoundState<'a>,
    &Overload { store, measure, .. }: &Overload,
    examined: &mut usize,
) -> Option<(&'a RegionStatus, &'a RegionEstimate)> {
    let view = round.view;
    let hosted = view.tree().store(store)?;
    let regions = if measure == Measure::Served { &hosted.led_regions } else { &hosted.replicas };
    *examined += regions.len();
    let with_load = |id: &RegionId| {
        view.loads().get(*id).map(|estimate| {
            let load = estimate.cost_on(store).of(measure);
            (if estimate.is_measured() || load == 0.0 { load } else { f64::MAX }, *id, estimate)
        })
    };
    let (_, id, estimate) =
        regions.iter().filter_map(with_load).max_by(|a, b| a.0.total_cmp(&b.0))?;
    Some((view.tree().get(id)?, estimate))
}
