//! Estimates each region's load from store reports.
//!
//! A report carries the counts since the previous one and is sent once they are large enough, so
//! the intervals vary. A rate is an exponentially weighted moving average: after `dt` seconds with
//! a count of `d`, `rate ← rate·w + (d/dt)·(1 − w)`, where `w = e^(−dt/τ)` and τ =
//! [`TIME_CONSTANT`]. A rate that is read `dt` seconds after its last update is multiplied by `w`.
//! The average reaches 63 % of a new load after τ, and only 10 % after a tenth of τ, so scheduling
//! follows trends, not bursts.
//!
//! A region leader's first report yields no rate, because its interval is unknown. A leader change
//! keeps the rates, since the load moves to the new leader.
//!
//! A store reports the CPU time of its whole process. Each region's share is estimated from its
//! *work*, the combined read and write load ([`RegionLoad::work`]); the work of followers is
//! attributed to the leader.
//!
//! The total load and a ranking of the regions are updated with each report, so that finding the
//! hot regions needs no scan. A clone shares the regions' rates until either copy changes.
//!
//! Memory is bounded by the number of regions: [`Loads::prune`] drops those that no longer exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, StoreId};

use super::report::ReceivedReport;
use super::tree::{RegionStatus, RegionTree};

/// The time constant of the moving average.
pub const TIME_CONSTANT: Duration = Duration::from_secs(60);
/// The longest gap between reports that a leader change explains. Any more counts as idle time.
const HANDOVER: Duration = Duration::from_secs(5);
/// Number of written bytes that cost as much as one additional written key.
pub const BYTES_PER_WRITE: f64 = 1024.0;
/// Number of key reads that cost as much as one write. A read is not replicated, synced or applied.
pub const READS_PER_WRITE: f64 = 8.0;

/// A region's read and write rates.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RegionLoad {
    /// Bytes written per second.
    pub written_bytes: f64,
    /// Keys written per second.
    pub written_keys: f64,
    /// Keys read per second.
    pub read_keys: f64,
}

impl RegionLoad {
    /// Returns the write load per second. Each written key counts as one write, and every
    /// [`BYTES_PER_WRITE`] bytes count as one more.
    pub fn writes(&self) -> f64 {
        self.written_keys + self.written_bytes / BYTES_PER_WRITE
    }

    /// Returns the combined read and write load, in writes per second. This is the weight by which
    /// a store's CPU time is divided among its regions.
    pub fn work(&self) -> f64 {
        self.writes() + self.read_keys / READS_PER_WRITE
    }

    /// Returns these rates multiplied by a factor.
    pub fn scaled(&self, by: f64) -> RegionLoad {
        RegionLoad {
            written_bytes: self.written_bytes * by,
            written_keys: self.written_keys * by,
            read_keys: self.read_keys * by,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct LoadEstimate {
    leader: StoreId,
    at: Instant,
    load: RegionLoad,
}

impl LoadEstimate {
    fn load_at(&self, now: Instant) -> RegionLoad {
        self.load.scaled(decay_factor(now.since(self.at)))
    }
}

/// The rates of all regions.
#[derive(Clone, Debug, Default)]
struct RegionLoads {
    by_id: BTreeMap<RegionId, LoadEstimate>,
    /// The regions that have any load, by the [`rank`] of their work.
    by_work: BTreeSet<(i64, RegionId)>,
    /// The sum of all rates at `total_at`.
    total: RegionLoad,
    total_at: Instant,
}

impl RegionLoads {
    /// Sets or removes a region's rates.
    fn set(&mut self, region: RegionId, new: Option<LoadEstimate>) {
        let old = match new {
            Some(new) => self.by_id.insert(region, new),
            None => self.by_id.remove(&region),
        };
        let has_load = |known: &LoadEstimate| known.load.work() > 0.0;
        if let Some(old) = old.filter(has_load) {
            self.by_work.remove(&(rank(old.load.work(), old.at), region));
            self.add_to_total(&old, -1.0);
        }
        if let Some(new) = new.filter(has_load) {
            self.by_work.insert((rank(new.load.work(), new.at), region));
            self.add_to_total(&new, 1.0);
        }
    }

    fn add_to_total(&mut self, known: &LoadEstimate, sign: f64) {
        let at = self.total_at.max(known.at);
        let (total, load) = (self.total(at), known.load_at(at));
        // Rounding must not make a rate negative.
        let sum = |total: f64, part: f64| (total + sign * part).max(0.0);
        self.total = RegionLoad {
            written_bytes: sum(total.written_bytes, load.written_bytes),
            written_keys: sum(total.written_keys, load.written_keys),
            read_keys: sum(total.read_keys, load.read_keys),
        };
        self.total_at = at;
    }

    fn total(&self, now: Instant) -> RegionLoad {
        self.total.scaled(decay_factor(now.since(self.total_at)))
    }
}

/// Returns a sort key for `work` measured at `at`. It is the logarithm of the work, projected back
/// to a fixed time; all rates decay alike, so their order by this key never changes.
fn rank(work: f64, at: Instant) -> i64 {
    /// The sort key grows by this much when the work grows by a factor of e.
    const RESOLUTION: f64 = 64.0;
    let time_constants = at.since(Instant::default()).as_secs_f64() / TIME_CONSTANT.as_secs_f64();
    ((work.ln() + time_constants) * RESOLUTION).floor() as i64
}

#[derive(Clone, Copy, Debug)]
struct CpuUsage {
    incarnation: u64,
    at: Instant,
    used_us: u64,
    /// Cores in use.
    rate: f64,
}

/// The load of all regions and the CPU usage of all stores.
#[derive(Clone, Debug, Default)]
pub struct Loads {
    regions: Arc<RegionLoads>,
    /// Regions that left the region tree or never entered it. They may return.
    departed: Arc<BTreeSet<RegionId>>,
    cpu_usage: BTreeMap<StoreId, CpuUsage>,
}

/// Returns the factor by which a rate decays in `elapsed`.
fn decay_factor(elapsed: Duration) -> f64 {
    (-elapsed.as_secs_f64() / TIME_CONSTANT.as_secs_f64()).exp()
}

impl Loads {
    /// Records a store's report.
    pub fn record_report(&mut self, report: &ReceivedReport, now: Instant) {
        self.record_cpu(report.store, report.incarnation, report.stats.cpu_us, now);
        for info in &report.regions {
            self.record_region(report.store, info, now);
        }
    }

    fn record_cpu(&mut self, store: StoreId, incarnation: u64, used_us: u64, now: Instant) {
        let fresh = CpuUsage { incarnation, at: now, used_us, rate: 0.0 };
        let known = self.cpu_usage.entry(store).or_insert(fresh);
        if known.incarnation != incarnation || used_us < known.used_us {
            *known = fresh;
            return;
        }
        let elapsed = now.since(known.at);
        // Reports can arrive in quick succession; a rate needs a minimum interval.
        if elapsed < Duration::from_millis(100) {
            return;
        }
        let rate = (used_us - known.used_us) as f64 / 1e6 / elapsed.as_secs_f64();
        let decay = decay_factor(elapsed);
        *known =
            CpuUsage { at: now, used_us, rate: known.rate * decay + rate * (1.0 - decay), ..fresh };
    }

    fn record_region(&mut self, store: StoreId, info: &RegionStatus, now: Instant) {
        let fresh = LoadEstimate { leader: store, at: now, load: RegionLoad::default() };
        let (id, regions) = (info.region.id, Arc::make_mut(&mut self.regions));
        let known = regions.by_id.get(&id).copied().unwrap_or(fresh);
        let elapsed = now.since(known.at);
        if known.leader != store || elapsed.is_zero() {
            let load = known.load.scaled(decay_factor(elapsed.saturating_sub(HANDOVER)));
            return regions.set(id, Some(LoadEstimate { load, ..fresh }));
        }
        let decay = decay_factor(elapsed);
        let seconds = elapsed.as_secs_f64();
        let mean =
            |rate: f64, counted: u64| rate * decay + counted as f64 / seconds * (1.0 - decay);
        let load = RegionLoad {
            written_bytes: mean(known.load.written_bytes, info.stats.written_bytes),
            written_keys: mean(known.load.written_keys, info.stats.written_keys),
            read_keys: mean(known.load.read_keys, info.stats.read_keys),
        };
        regions.set(id, Some(LoadEstimate { load, ..fresh }));
    }

    /// Replaces the rates of a known region with a better estimate.
    pub fn set(&mut self, region: RegionId, load: RegionLoad, now: Instant) {
        if let Some(known) = self.regions.by_id.get(&region).copied() {
            Arc::make_mut(&mut self.regions)
                .set(region, Some(LoadEstimate { load, at: now, ..known }));
        }
    }

    /// Returns a region's current rates; zero for an unknown region.
    pub fn of(&self, region: RegionId, now: Instant) -> RegionLoad {
        self.regions.by_id.get(&region).map_or(RegionLoad::default(), |known| known.load_at(now))
    }

    /// Iterates over the current rates of all known regions, in id order.
    pub fn iter(&self, now: Instant) -> impl Iterator<Item = (RegionId, RegionLoad)> + '_ {
        self.regions.by_id.iter().map(move |(region, known)| (*region, known.load_at(now)))
    }

    /// Returns the sum of the current rates of all regions.
    pub fn total(&self, now: Instant) -> RegionLoad {
        self.regions.total(now)
    }

    /// Iterates over the regions whose [work](RegionLoad::work) is positive and at least `work`,
    /// and possibly some with up to 5 % less.
    pub fn with_work(&self, work: f64, now: Instant) -> impl Iterator<Item = RegionId> {
        let from = (rank(work, now).saturating_sub(1), RegionId(0));
        self.regions.by_work.range(from..).map(|(_, region)| *region)
    }

    /// Returns the CPU usage of a store's process, in cores.
    pub fn cpu_usage(&self, store: StoreId) -> f64 {
        self.cpu_usage.get(&store).map_or(0.0, |cpu| cpu.rate)
    }

    /// Records that a region was evicted from the region tree by an overlapping one, or that its
    /// report was rejected.
    pub fn mark_departed(&mut self, region: RegionId) {
        if self.regions.by_id.contains_key(&region) {
            Arc::make_mut(&mut self.departed).insert(region);
        }
    }

    /// Drops the departed regions that have not returned to the tree, once more regions are tracked
    /// here than the tree has. Until then, a split region that is evicted briefly keeps its rates.
    pub fn prune(&mut self, tree: &RegionTree) {
        if self.regions.by_id.len() > tree.len() {
            let departed = std::mem::take(&mut self.departed);
            for region in departed.iter().filter(|region| tree.get(**region).is_none()) {
                Arc::make_mut(&mut self.regions).set(*region, None);
            }
        }
    }
}
