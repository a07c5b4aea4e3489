//! The *load-split* scheduler: splits a region whose load is too large to be balanced by moving it,
//! and gives the parts leaders on different stores (ADR 66).
//!
//! A store's busiest region is split if all of this held in the store's last two
//! [windows](crate::core::cluster::recent_load):
//!
//! * The region has at least the configured minimum load.
//! * The store serves [`OVERLOAD`] times the mean or more. Evenly spread load is left alone,
//!   however high it is.
//! * Moving the region would not help: it overloads any store by itself, or it accounts for most of
//!   the difference to the least loaded store. Otherwise it is left to [`hot_region`].
//!
//! The store chooses the keys from a sample of the requests, and declines if no split divides the
//! load. One split runs at a time. After each, its key range is not split again for a while. This
//! pause doubles with every split, so that a hot spot that keeps moving leaves few regions behind.
//!
//! The state is local to the placement leader. If the leader changes after a split, [`hot_region`]
//! spreads the parts instead.
//!
//! [`hot_region`]: super::hot_region

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::backoff::Backoff;
use quorate_proto::{KeyRange, Region, RegionId, Role, StoreId};
use quorate_wire::reason;
use quorate_wire::version::{Feature, allows};

use super::round::{MAX_TRANSFERS, RoundState, is_settled};
use crate::core::changes::operators::{OperatorController, OperatorGoal, OperatorOutcome};
use crate::core::cluster::load::RegionLoad;
use crate::core::cluster::policy::HotSettings;
use crate::core::cluster::recent_load::{LoadWindow, RecentLoads};
use crate::core::cluster::report::ReceivedReport;
use crate::core::cluster::tree::{RegionStatus, RegionTree};

/// The scheduler's name.
pub const NAME: &str = "load-split";
/// A store is overloaded at this multiple of the mean load per store.
pub const OVERLOAD: f64 = 1.25;
/// Adjacent regions are merged only if their combined load is below `split_load / MERGE_DIVISOR`.
/// Each part of a split is planned to have at least that load, so a merge does not undo the split.
pub const MERGE_DIVISOR: f64 = 4.0;
/// Maximum number of parts of one split.
const MAX_PARTS: f64 = 8.0;
/// The delay between a split and the first leader transfer, for followers to create the parts.
const SPREAD_DELAY: Duration = Duration::from_secs(1);
/// How long the parts may take to be reported and healthy. After that this scheduler does not
/// spread their leaders.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(20);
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
    /// The region was split into `parts`, each with about this `load`.
    Split { region: RegionId, parts: Vec<RegionId>, load: RegionLoad, reason: String },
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
    loads: RecentLoads,
    running: Option<Attempt>,
    pauses: Vec<Pause>,
    counts: LoadSplitCounts,
}

/// The running split.
#[derive(Debug)]
struct Attempt {
    /// The region before the split, its leader's store and its load.
    region: Region,
    store: StoreId,
    load: RegionLoad,
    /// The load of each store without this region, as [`RegionLoad::work`].
    other_work: BTreeMap<StoreId, f64>,
    reason: String,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// The operator is running.
    Splitting,
    /// The region has split at this time, but not all parts are reported.
    Reporting(Instant),
    /// The region has split at this time into these parts, whose leaders have yet to be spread.
    Spreading(Instant, Vec<RegionId>),
}

/// A key range that is not split again for a while.
#[derive(Debug)]
struct Pause {
    range: KeyRange,
    /// The store that led the range, and when the attempt ended.
    store: StoreId,
    since: Instant,
    until: Instant,
    /// The number of recent splits of the range.
    splits: u32,
    /// The number of failed attempts since the last split.
    failures: u32,
    /// Whether the range was split and the pause has not ended, so that its parts are not merged.
    blocks_merges: bool,
}

/// The mean and lowest load ([`RegionLoad::work`]) of the stores that may lead, in one window.
struct WorkStats {
    mean: f64,
    least: f64,
}

impl LoadSplit {
    /// Records the traffic in a store's report.
    pub fn record_report(&mut self, report: &ReceivedReport, settings: &HotSettings, now: Instant) {
        self.loads.record_report(report, settings.split_after / 2, now);
    }

    /// Returns the recent load of stores and regions.
    pub fn loads(&self) -> &RecentLoads {
        &self.loads
    }

    /// Returns the numbers of attempts by outcome.
    pub fn counts(&self) -> LoadSplitCounts {
        self.counts
    }

    /// Returns whether `boundary` may be the result of a split that is running or whose pause has
    /// not ended.
    pub fn is_recent_boundary(&self, boundary: &[u8]) -> bool {
        let running = self.running.iter().map(|attempt| &attempt.region.range);
        let split =
            self.pauses.iter().filter(|pause| pause.blocks_merges).map(|pause| &pause.range);
        running.chain(split).any(|range| range.can_split_at(boundary))
    }

    /// Returns the parts whose leaders are about to be spread.
    pub(super) fn parts_to_spread(&self) -> &[RegionId] {
        match self.running.as_ref().map(|attempt| &attempt.phase) {
            Some(Phase::Spreading(_, parts)) => parts,
            Some(Phase::Splitting | Phase::Reporting(_)) | None => &[],
        }
    }

    /// Updates the phase of the running split. Call it before each round. Returns the split's
    /// outcome, once.
    pub fn observe(
        &mut self,
        tree: &RegionTree,
        operators: &OperatorController,
        settings: &HotSettings,
        now: Instant,
    ) -> Option<LoadSplitOutcome> {
        self.pauses.retain(|pause| now < pause.until + FORGET_AFTER);
        self.pauses.iter_mut().for_each(|pause| pause.blocks_merges &= now < pause.until);
        let attempt = self.running.as_mut()?;
        let (region, range) = (attempt.region.id, &attempt.region.range);
        let is_load_split = |goal: &OperatorGoal| matches!(goal, OperatorGoal::SplitByLoad { .. });
        if matches!(attempt.phase, Phase::Splitting) {
            if operators.of(region).is_some_and(|operator| is_load_split(&operator.goal)) {
                return None;
            }
            let ended = operators.ended().rfind(|ended| {
                let operator = &ended.operator;
                (operator.region, operator.epoch) == (region, attempt.region.epoch)
                    && is_load_split(&operator.goal)
            });
            match ended.map(|ended| &ended.outcome) {
                Some(OperatorOutcome::Done) => attempt.phase = Phase::Reporting(now),
                Some(OperatorOutcome::Refused(why)) => {
                    self.counts.declined += 1;
                    self.finish(settings, now);
                    let is_repeated = self.pauses.last().is_some_and(|pause| pause.failures > 1);
                    let why = why.clone();
                    return Some(LoadSplitOutcome::Declined { region, why, is_repeated });
                }
                Some(
                    OperatorOutcome::Superseded
                    | OperatorOutcome::TimedOut
                    | OperatorOutcome::Cancelled
                    | OperatorOutcome::Failed(_),
                )
                | None => {
                    self.finish(settings, now);
                    return None;
                }
            }
        }
        match attempt.phase {
            Phase::Reporting(at) if tree.covers(range) => {
                let parts: Vec<RegionId> = tree.overlapping(range).map(|it| it.region.id).collect();
                let load = attempt.load.scaled(1.0 / parts.len().max(1) as f64);
                let reason = attempt.reason.clone();
                attempt.phase = Phase::Spreading(at, parts.clone());
                self.counts.split += 1;
                Some(LoadSplitOutcome::Split { region, parts, load, reason })
            }
            Phase::Reporting(at) | Phase::Spreading(at, _) if now >= at + SPREAD_TIMEOUT => {
                self.finish(settings, now);
                None
            }
            Phase::Splitting | Phase::Reporting(_) | Phase::Spreading(..) => None,
        }
    }

    /// Proposes a split, or the leader transfers after one. Returns a summary of what it did, or
    /// why it did nothing.
    pub(super) fn plan(&mut self, round: &mut RoundState<'_>, now: Instant) -> String {
        let Some(attempt) = &self.running else { return self.start(round, now) };
        let region = attempt.region.id;
        match attempt.spread(round, now) {
            Some(moved) => {
                self.finish(&round.view.policy.hot, now);
                format!("moves the leaders of {moved} parts of {region}")
            }
            None => format!("is splitting {region}"),
        }
    }

    /// Proposes a split of the busiest region that needs one.
    fn start(&mut self, round: &mut RoundState<'_>, now: Instant) -> String {
        let (view, settings) = (round.view, round.view.policy.hot);
        if settings.split_load == 0.0 {
            return "is off: hot.split_load is 0".to_owned();
        }
        if !allows(view.cluster_version, Feature::LoadSplits) {
            return reason::needs_version(Feature::LoadSplits);
        }
        let windows = |store| Some((store, self.loads.windows(store, now)?));
        let stores: BTreeMap<StoreId, [&LoadWindow; 2]> =
            round.leading_stores().filter_map(windows).collect();
        let work_stats = [0_usize, 1].map(|at| {
            let store_work = stores.values().map(|windows| windows[at].work);
            let mean = store_work.clone().sum::<f64>() / stores.len().max(1) as f64;
            WorkStats { mean, least: store_work.fold(f64::INFINITY, f64::min) }
        });
        let mut busiest: Vec<(StoreId, RegionId, RegionLoad)> = stores
            .iter()
            .filter_map(|(store, [previous, last])| {
                let region = last.busiest?;
                let work = previous.of(region).work().min(last.of(region).work());
                (work >= settings.split_load).then(|| (*store, region, last.of(region)))
            })
            .collect();
        busiest.sort_by(|a, b| b.2.work().total_cmp(&a.2.work()));
        let mut obstacle = None;
        for (store, region, load) in busiest {
            let Some(info) = view.region(region).map(|it| it.info.as_ref()) else { continue };
            if let Err(why) = self.check(round, info, store, stores[&store], &work_stats, now) {
                obstacle.get_or_insert_with(|| format!("{region} is not split: {why}"));
                continue;
            }
            // Each part should have about the mean load per store.
            let (work, mean) = (load.work(), work_stats[1].mean);
            let max_parts = (work * MERGE_DIVISOR / settings.split_load).floor().min(MAX_PARTS);
            let parts = (work / mean).round().min(max_parts).max(2.0) as usize;
            let reason = format!(
                "it serves {:.0} reads and {:.0} writes per second, {:.0} % of the cluster's load",
                load.read_keys,
                load.written_keys,
                100.0 * work / (mean * stores.len() as f64),
            );
            round.propose(NAME, info, OperatorGoal::SplitByLoad { parts }, reason.clone());
            let region_work_on = |id: StoreId| if id == store { work } else { 0.0 };
            let other_work = stores
                .iter()
                .map(|(id, [_, last])| (*id, last.work - region_work_on(*id)))
                .collect();
            let (region, phase) = (info.region.clone(), Phase::Splitting);
            self.running = Some(Attempt { region, store, load, other_work, reason, phase });
            return format!("splits {} into up to {parts} parts", info.region.id);
        }
        obstacle.unwrap_or_else(|| "no region has enough load to be split".to_owned())
    }

    /// Checks whether the busiest region of `store` should be split. The caller has checked that
    /// its load reaches `hot.split_load`.
    fn check(
        &self,
        round: &RoundState<'_>,
        info: &RegionStatus,
        store: StoreId,
        windows: [&LoadWindow; 2],
        work_stats: &[WorkStats; 2],
        now: Instant,
    ) -> Result<(), &'static str> {
        let margin = round.view.policy.hot.margin;
        for (window, WorkStats { mean, least }) in windows.into_iter().zip(work_stats) {
            if window.work < mean * OVERLOAD {
                return Err("its store is not overloaded");
            }
            let work = window.of(info.region.id).work();
            if work < mean * OVERLOAD && work < (window.work - least) * (1.0 - margin) {
                return Err("moving whole regions can even out the load");
            }
        }
        let is_paused = |pause: &Pause| {
            // Windows that began before the last attempt ended do not show its effect.
            (pause.store == store && windows[0].start < pause.since)
                || (now < pause.until && pause.range.overlaps(&info.region.range))
        };
        if self.pauses.iter().any(is_paused) {
            return Err("waiting after the last attempt");
        }
        if info.region.peers.iter().filter(|peer| peer.role == Role::Voter).count() < 2 {
            return Err("no other store has a voter that could lead one of the new regions");
        }
        let is_leader = info.leader.is_some_and(|leader| leader.store == store);
        let may_start = round.is_free(info) && round.transfers_left(MAX_TRANSFERS) > 0;
        if !is_leader || !may_start || !is_settled(info) || info.merging.is_some() {
            return Err(
                "the region is changing or unhealthy, or too many leader transfers are running",
            );
        }
        Ok(())
    }

    /// Ends the running attempt and delays further splits of its key range.
    fn finish(&mut self, settings: &HotSettings, now: Instant) {
        let Some(Attempt { region, store, phase, .. }) = self.running.take() else {
            return;
        };
        let range = region.range;
        let mut earlier = self.pauses.iter().filter(|pause| pause.range.overlaps(&range));
        let splits = earlier.clone().map(|pause| pause.splits).max().unwrap_or(0);
        let failures = earlier.next_back().map_or(0, |pause| pause.failures);
        let first = settings.split_after * 2;
        let delay = |max: u32, attempts: u32| Backoff::new(first, first * max).delay(attempts);
        let (length, splits, failures) = match phase {
            Phase::Splitting => (delay(MAX_DECLINED_PAUSE, failures), splits, failures + 1),
            Phase::Reporting(_) | Phase::Spreading(..) => {
                (delay(MAX_SPLIT_PAUSE, splits), splits + 1, 0)
            }
        };
        self.pauses.retain(|pause| !range.covers(&pause.range));
        if self.pauses.len() == MAX_PAUSES {
            self.pauses.remove(0);
        }
        let (until, blocks_merges) = (now + length, failures == 0);
        self.pauses.push(Pause {
            range,
            store,
            since: now,
            until,
            splits,
            failures,
            blocks_merges,
        });
    }
}

impl Attempt {
    /// Proposes leader transfers of the parts to the least loaded stores, assuming that the parts
    /// have equal load. Returns their number, or `None` if the parts are not ready.
    fn spread(&self, round: &mut RoundState<'_>, now: Instant) -> Option<usize> {
        let Phase::Spreading(at, parts) = &self.phase else { return None };
        if now < *at + SPREAD_DELAY || round.transfers_left(MAX_TRANSFERS) < parts.len() {
            return None;
        }
        let view = round.view;
        let ready = |id: &RegionId| {
            let info = view.region(*id)?.info.as_ref();
            (round.is_free(info) && is_settled(info)).then_some((info, info.leader?.store))
        };
        let parts: Vec<(&RegionStatus, StoreId)> =
            parts.iter().map(ready).collect::<Option<_>>()?;
        let share = self.load.work() / parts.len() as f64;
        let mut store_work = self.other_work.clone();
        for (_, leader) in &parts {
            *store_work.entry(*leader).or_default() += share;
        }
        let mut moved = 0;
        for (info, from) in parts {
            let work = |store: &StoreId| store_work.get(store).copied().unwrap_or_default();
            let targets = round.leading_stores().filter(|to| info.can_lead_on(*to));
            let Some(to) = targets.min_by(|a, b| work(a).total_cmp(&work(b))) else { continue };
            // Use the same condition as the hot-region scheduler, which could otherwise move the
            // leader back.
            if (work(&from) - work(&to)) * (1.0 - view.policy.hot.margin) < share {
                continue;
            }
            let reason = format!(
                "it is a part of {}, which was split by load; {from} has more load than {to}",
                self.region.id
            );
            round.propose(NAME, info, OperatorGoal::TransferLeader { from, to }, reason);
            *store_work.entry(from).or_default() -= share;
            *store_work.entry(to).or_default() += share;
            moved += 1;
        }
        Some(moved)
    }
}
