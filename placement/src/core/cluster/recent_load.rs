//! Measures the load that each store has served in the last few seconds, by region.
//!
//! The moving averages in [`load`](super::load) take minutes to follow a change, and start from
//! zero on a new placement leader. The rates in this module come from the traffic counts in every
//! regular store report, so they are known within seconds. They include reads that followers serve.
//! *Work* is the combined read and write load, in writes per second.
//!
//! Each store's reports are summed over a window, and the last two complete windows are kept. A
//! window runs from one report to another, so its rates do not depend on when the reports arrive.
//! Memory is proportional to the number of replicas that had traffic in those windows.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{Region, RegionId, StoreId};

use super::heat::{KeyTraffic, TrafficMetric};
use super::load::RegionLoad;
use super::report::ReceivedReport;

/// The longest that traffic goes unreported. By default, stores report it every second.
const TRAFFIC_DELAY: Duration = Duration::from_secs(2);

/// The load that one store served during one window.
#[derive(Debug)]
pub struct LoadWindow {
    /// When the window started.
    pub start: Instant,
    /// The [work](RegionLoad::work) of all its replicas.
    pub work: f64,
    /// The region with the most work.
    pub busiest: Option<RegionId>,
    regions: BTreeMap<RegionId, RegionLoad>,
}

impl LoadWindow {
    /// Returns the load of the store's replica of a region.
    pub fn of(&self, region: RegionId) -> RegionLoad {
        self.regions.get(&region).copied().unwrap_or_default()
    }
}

#[derive(Debug)]
struct StoreWindows {
    first_report: Instant,
    last_report: Instant,
    /// The start of the incomplete window, and its counts.
    start: Instant,
    counts: BTreeMap<RegionId, KeyTraffic>,
    last: Option<LoadWindow>,
    previous: Option<LoadWindow>,
}

/// The recent load of all stores.
#[derive(Debug, Default)]
pub struct RecentLoads(BTreeMap<StoreId, StoreWindows>);

impl RecentLoads {
    /// Records a store's report. A window lasts at least `window`.
    pub fn record_report(&mut self, report: &ReceivedReport, window: Duration, now: Instant) {
        let store = self.0.entry(report.store).or_insert_with(|| StoreWindows {
            first_report: now,
            last_report: now,
            start: now,
            counts: BTreeMap::new(),
            last: None,
            previous: None,
        });
        store.last_report = now;
        if report.full || now == store.first_report {
            // Start a new window: a full report (the first on a stream) has no traffic counts, and
            // the counts in the first report seen from a store cover an unknown period.
            store.start = now;
            store.counts.clear();
            return;
        }
        for (region, traffic) in &report.traffic {
            *store.counts.entry(*region).or_default() += *traffic;
        }
        // A report without traffic may have been sent between two periodic reports, so wait longer
        // for the traffic counts before ending the window.
        let is_out_of_cycle = report.traffic.is_empty() && !store.counts.is_empty();
        let length = if is_out_of_cycle { window + TRAFFIC_DELAY } else { window };
        if now.since(store.start) >= length {
            store.close(now);
        }
    }

    /// Returns a store's last two windows, oldest first. Returns `None` if it has not completed
    /// two, or has stopped reporting.
    pub fn windows(&self, store: StoreId, now: Instant) -> Option<[&LoadWindow; 2]> {
        let store = self.0.get(&store).filter(|it| now.since(it.last_report) <= TRAFFIC_DELAY)?;
        Some([store.previous.as_ref()?, store.last.as_ref()?])
    }

    /// Returns whether a store has reported for long enough that its load is known.
    pub fn has_load_of(&self, store: StoreId) -> bool {
        self.0.get(&store).is_some_and(|it| it.last_report.since(it.first_report) >= TRAFFIC_DELAY)
    }

    /// Returns the [work](RegionLoad::work) of all replicas of a region, in the last window or the
    /// incomplete one, whichever is more.
    pub fn work(&self, region: &Region) -> f64 {
        let work_on_store = |store: &StoreWindows| {
            let counts = store.counts.get(&region.id).copied().unwrap_or_default();
            let current = rates(counts, store.last_report.since(store.start));
            let last = store.last.as_ref().map(|window| window.of(region.id)).unwrap_or_default();
            current.work().max(last.work())
        };
        region.peers.iter().filter_map(|peer| self.0.get(&peer.store)).map(work_on_store).sum()
    }
}

impl StoreWindows {
    fn close(&mut self, now: Instant) {
        let start = std::mem::replace(&mut self.start, now);
        let counts = std::mem::take(&mut self.counts).into_iter();
        let regions: BTreeMap<RegionId, RegionLoad> =
            counts.map(|(region, counts)| (region, rates(counts, now.since(start)))).collect();
        let work = regions.values().map(RegionLoad::work).sum();
        let busiest = regions.iter().max_by(|(_, a), (_, b)| a.work().total_cmp(&b.work()));
        let busiest = busiest.map(|(region, _)| *region);
        self.previous = self.last.replace(LoadWindow { start, work, busiest, regions });
    }
}

/// Converts counts to rates. Divides by at least one second, the default report interval, so that a
/// report that arrives early does not inflate the rates.
fn rates(counts: KeyTraffic, elapsed: Duration) -> RegionLoad {
    let rate = |metric| counts.of(metric) as f64 / elapsed.as_secs_f64().max(1.0);
    RegionLoad {
        written_bytes: rate(TrafficMetric::WrittenBytes),
        written_keys: rate(TrafficMetric::WrittenKeys),
        read_keys: rate(TrafficMetric::ReadKeys),
    }
}
