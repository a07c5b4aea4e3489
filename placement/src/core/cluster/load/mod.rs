//! The load model that all schedulers share: the load of each region, and what it costs each store.
//!
//! A write costs every replica, and a read costs the replica that serves it. *Work* is the combined
//! read and write load, in writes per second. A store's load has three [`Measure`]s.
//!
//! Every periodic store report lists the traffic that the store has served, by region. It updates
//! the [moving averages](rate) of that store's replicas. A region's load follows its leader and
//! its replicas at once when they move, and is measured anew after a split or a merge.
//!
//! The stores' loads are updated with each change of a region, so reading them needs no scan.
//! Memory is proportional to the number of regions that had traffic recently.

pub mod rate;
mod region;
mod store;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, StoreId};
use rustc_hash::FxBuildHasher;

pub use self::rate::RegionLoad;
pub use self::region::RegionEstimate;
pub use self::store::{Measure, StoreLoad};
use super::heat::KeyTraffic;
use super::report::ReceivedReport;
use super::tree::{RegionStatus, RegionTree};

/// The default interval at which stores report their traffic.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that traffic goes unreported.
const TRAFFIC_DELAY: Duration = Duration::from_secs(2);
/// The load that a store has reported is dropped once it has been silent for this long.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// The estimates of the regions that had traffic recently. A clone shares them until either copy
/// changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RegionLoads(Arc<BTreeMap<RegionId, RegionEstimate>>);

impl RegionLoads {
    /// Returns a region's estimate; `None` if it is idle or unknown.
    pub fn get(&self, region: RegionId) -> Option<&RegionEstimate> {
        self.0.get(&region)
    }

    /// Returns a region's [peak rates](RegionEstimate::peak); zero if it is idle or unknown.
    pub fn of(&self, region: RegionId) -> RegionLoad {
        self.get(region).map(RegionEstimate::peak).unwrap_or_default()
    }
}

/// The progress of measuring one store's traffic.
#[derive(Debug)]
struct Meter {
    /// The end of the last period whose traffic was counted.
    counted_at: Instant,
    /// The total length of the counted periods.
    counted_for: Duration,
    /// When the last report of any kind arrived.
    reported_at: Instant,
    /// Whether the last period had no traffic.
    was_idle: bool,
    /// Whether the store led no region at its first report, so that there was nothing to measure.
    led_nothing: bool,
}

/// It is never iterated, so its order has no effect.
type StoreLoads = HashMap<StoreId, StoreLoad, FxBuildHasher>;

/// The load of all regions and stores.
#[derive(Debug, Default)]
pub struct Loads {
    regions: RegionLoads,
    stores: StoreLoads,
    meters: BTreeMap<StoreId, Meter>,
    /// The regions whose averages each store's reports update.
    metered: BTreeMap<StoreId, BTreeSet<RegionId>>,
    /// The regions that have left the tree since the last report.
    evicted: Vec<RegionId>,
}

impl Loads {
    /// Records a change of a region's range, replicas or leader. `has_new_range` is set after a
    /// split or a merge.
    pub fn record_route(&mut self, info: &RegionStatus, has_new_range: bool) {
        let (id, Some(leader)) = (info.region.id, info.leader) else { return };
        if info.is_sentinel() {
            self.forget(id);
        } else if has_new_range || self.regions.get(id).is_some() {
            // The region was not there while the store was idle.
            if let Some(meter) = self.meters.get_mut(&leader.store).filter(|it| it.was_idle) {
                meter.counted_for += meter.reported_at.since(meter.counted_at);
                meter.counted_at = meter.reported_at;
            }
            self.metered.entry(leader.store).or_default().insert(id);
            self.change(id, || Some(info), |estimate| estimate.follow(info, has_new_range));
        }
    }

    /// Records that a region has left the tree. It keeps its load if it is back by the end of the
    /// report, as is a split's parent that follows its child.
    pub fn record_eviction(&mut self, region: RegionId) {
        self.evicted.push(region);
    }

    /// Records the traffic in a store's report, whose regions must already be in `tree`.
    pub fn record_report(&mut self, report: &ReceivedReport, tree: &RegionTree, now: Instant) {
        let evicted = std::mem::take(&mut self.evicted);
        evicted.into_iter().filter(|id| tree.get(*id).is_none()).for_each(|id| self.forget(id));
        let store = report.store;
        // A full report (the first on a stream) has no traffic, and the traffic in the first report
        // seen from a store covers an unknown period.
        let Some(meter) = self.meters.get_mut(&store).filter(|_| !report.full) else {
            let meter = self.meters.entry(store).or_insert_with(|| Meter {
                counted_at: now,
                counted_for: Duration::ZERO,
                reported_at: now,
                was_idle: true,
                led_nothing: tree.led_by(store).next().is_none(),
            });
            (meter.counted_at, meter.reported_at) = (now, now);
            return;
        };
        let period = now.since(meter.counted_at);
        let silence = now.since(std::mem::replace(&mut meter.reported_at, now));
        // A report without traffic may have been sent between two periodic reports.
        if report.traffic.is_empty() && period < TRAFFIC_DELAY {
            return;
        }
        let metered = self.metered.remove(&store).unwrap_or_default();
        // If the store was idle, some of those reports were periodic ones.
        let was_idle = std::mem::replace(&mut meter.was_idle, report.traffic.is_empty());
        let covered =
            if was_idle && !meter.was_idle { silence.max(REPORT_INTERVAL) } else { period };
        let step = rate::Step::new(period.min(covered), meter.counted_for);
        (meter.counted_at, meter.counted_for) = (now, meter.counted_for + period);
        let metered = metered.into_iter().map(|id| (id, KeyTraffic::default()));
        let mut traffic = Vec::from_iter(metered.chain(report.traffic.iter().copied()));
        traffic.sort_by_key(|(id, _)| *id);
        let is_metered = |parts: &&[(RegionId, KeyTraffic)]| {
            let (id, mut counts) = (parts[0].0, KeyTraffic::default());
            parts.iter().for_each(|(_, part)| counts += *part);
            let count = |estimate: &mut RegionEstimate| {
                estimate.count(store, counts, &step);
                estimate.is_metered_by(store)
            };
            self.change(id, || tree.get(id).map(Arc::as_ref), count) == Some(true)
        };
        let regions = traffic.chunk_by(|one, other| one.0 == other.0);
        let metered = regions.filter(is_metered).map(|parts| parts[0].0).collect();
        self.metered.insert(store, metered);
    }

    /// Drops what the stores that no longer report have served.
    pub fn forget_silent_stores(&mut self, now: Instant) {
        self.meters.retain(|_, meter| now.since(meter.counted_at) < FORGET_AFTER);
        let silent = self.metered.keys().filter(|store| !self.meters.contains_key(store));
        for store in silent.copied().collect::<Vec<StoreId>>() {
            for id in self.metered.remove(&store).unwrap_or_default() {
                self.change(id, || None, |estimate| estimate.forget(store));
            }
        }
    }

    /// Changes a region's estimate, and the stores' loads with it. If there is none, it is created
    /// from the region's `status`, which is not looked up otherwise.
    fn change<'a, R>(
        &mut self,
        region: RegionId,
        status: impl FnOnce() -> Option<&'a RegionStatus>,
        change: impl FnOnce(&mut RegionEstimate) -> R,
    ) -> Option<R> {
        let estimates = Arc::make_mut(&mut self.regions.0);
        let estimate = match estimates.entry(region) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(RegionEstimate::new(status().filter(|it| !it.is_sentinel())?))
            }
        };
        add_costs(&mut self.stores, estimate, -1.0);
        let result = change(estimate);
        add_costs(&mut self.stores, estimate, 1.0);
        if estimate.is_empty() {
            estimates.remove(&region);
        }
        Some(result)
    }

    /// Drops the load of a region that no longer exists.
    fn forget(&mut self, region: RegionId) {
        if let Some(estimate) = Arc::make_mut(&mut self.regions.0).remove(&region) {
            add_costs(&mut self.stores, &estimate, -1.0);
        }
    }

    /// Returns the regions' estimates.
    pub fn regions(&self) -> &RegionLoads {
        &self.regions
    }

    /// Returns what the regions cost a store.
    pub fn of_store(&self, store: StoreId) -> StoreLoad {
        self.stores.get(&store).copied().unwrap_or_default()
    }

    /// Returns whether a store has reported for long enough that its traffic is known.
    pub fn has_load_of(&self, store: StoreId) -> bool {
        self.meters.get(&store).is_some_and(|it| it.led_nothing || it.counted_for >= TRAFFIC_DELAY)
    }
}

fn add_costs(stores: &mut StoreLoads, estimate: &RegionEstimate, sign: f64) {
    for (store, cost) in estimate.costs() {
        stores.entry(store).or_default().add(&cost, sign);
    }
}
