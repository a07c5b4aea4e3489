//! Decides which stores are overloaded, and how a move would change that.
//!
//! The busiest store limits the throughput, so only load above the mean matters. In each
//! [`Measure`], a store's *excess* is its load beyond the *limit*, which lies above the mean by half
//! of `hot.share_percent`. Φ is the sum of the squared excesses. No scheduler raises it.
//!
//! A store becomes *overloaded* above the mean plus the whole of `hot.share_percent`, and stays so
//! until it is within the limit. The distance between the two absorbs errors of measurement. Load
//! below [`HotSettings::min_overload`] is never an excess.
//!
//! An overload is relative, so even a nearly idle store can have one. A store is *busy* if it keeps
//! reporting that it is saturated, or has the load [`HotSettings::busy_load`].
//!
//! [`Measure::Work`] includes reads that a store may never serve. Unless it is pressing, an overload
//! in it therefore counts only while some store has one in another measure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

use crate::core::cluster::load::{Measure, RegionLoad, StoreLoad};
use crate::core::cluster::policy::HotSettings;
use crate::core::cluster::rule::RuleRole;
use crate::core::scheduling::view::{ClusterView, StoreView};

/// The lowest effective value of [`HotSettings::share`]. Below it, noise would move replicas.
const MIN_SHARE: f64 = 0.02;
/// A difference of up to this many standard deviations may be chance.
const DEVIATIONS: f64 = 4.0;
/// A store is busy once it has this much saturated time. Up to three times as much is remembered,
/// and it drains at half the speed at which it builds up.
const BUSY_AFTER: Duration = Duration::from_secs(4);
/// How long stores count as new if they join under load. Spreading that load can take several
/// rounds of splits and moves.
const JOIN_WINDOW: Duration = Duration::from_secs(180);
/// The window closes early after this long without an overload: the load has spread or ended.
const CALM_AFTER: Duration = Duration::from_secs(20);
/// It also closes after this long without an operator: the load has spread as far as it can.
const STILL_AFTER: Duration = Duration::from_secs(30);

/// The stores among which load is balanced, and their mean load.
#[derive(Debug)]
pub(super) struct LoadLimits {
    /// The stores that may hold voters and whose load is known.
    pub(super) stores: Vec<StoreId>,
    pub(super) mean: StoreLoad,
    /// The mean load of a replica and of a leader.
    pub(super) typical: StoreLoad,
    settings: HotSettings,
}

impl LoadLimits {
    /// Computes the limits. The stores in `no_leaders` do not count towards [`Measure::Served`].
    pub(super) fn of(view: &ClusterView, no_leaders: &BTreeSet<StoreId>) -> Self {
        let takes_part = |store: &StoreView| {
            store.is_eligible()
                && store.is_measured
                && view.policy.rules.may_use(RuleRole::Voters, &store.store.labels)
        };
        let (mut stores, mut total) = (Vec::new(), StoreLoad::default());
        let (mut replicas, mut leaders) = (0, 0);
        for (id, store) in view.stores.iter().filter(|(_, store)| takes_part(store)) {
            let expected = view.expected_counts.of(*id);
            // The current load would count a moving replica twice, and the expected load lacks the
            // requests of a leader whose successor is not known yet.
            total.add(&StoreLoad { served: store.load.served, ..expected.load }, 1.0);
            (replicas, leaders) = (replicas + expected.replicas, leaders + expected.leaders);
            stores.push(*id);
        }
        let divided = |replicas: usize, leaders: usize| StoreLoad {
            writes: total.writes / replicas.max(1) as f64,
            work: total.work / replicas.max(1) as f64,
            served: total.served / leaders.max(1) as f64,
        };
        let leading = stores.iter().filter(|id| !no_leaders.contains(id)).count();
        let (mean, typical) = (divided(stores.len(), leading), divided(replicas, leaders));
        Self { stores, mean, typical, settings: view.policy.hot }
    }

    /// Returns the difference between two stores below which no load is moved.
    pub(super) fn gap(&self, measure: Measure) -> f64 {
        self.mean.of(measure) * self.settings.share.max(MIN_SHARE)
    }

    /// Returns the mean plus this many [gaps](Self::gap), and at least the minimum overload.
    pub(super) fn above_mean(&self, measure: Measure, gaps: f64) -> f64 {
        (self.mean.of(measure) + self.gap(measure) * gaps).max(self.settings.min_overload())
    }

    /// Returns the part of `load` that is beyond the limit.
    pub(super) fn excess(&self, measure: Measure, load: f64) -> f64 {
        (load - self.above_mean(measure, 0.5)).max(0.0)
    }

    /// Returns by how much Φ falls, in each measure, if `moved` goes from one store to another.
    pub(super) fn relief(&self, from: &StoreLoad, to: &StoreLoad, moved: &StoreLoad) -> [f64; 3] {
        Measure::ALL.map(|measure| {
            let (from, to, moved) = (from.of(measure), to.of(measure), moved.of(measure));
            let phi =
                |a: f64, b: f64| self.excess(measure, a).powi(2) + self.excess(measure, b).powi(2);
            phi(from, to) - phi(from - moved, to + moved)
        })
    }

    /// Returns the largest part of `region` that is worth moving between stores with these loads. A
    /// larger one might only reverse their imbalance.
    pub(super) fn max_move(
        &self,
        measure: Measure,
        [from, to]: [f64; 2],
        region: &RegionLoad,
    ) -> f64 {
        let (difference, chance) = (from - to, chance(region, from + to));
        let reserve = self.gap(measure).max(chance).max(difference * self.settings.margin);
        (difference - reserve).max(0.0)
    }

    /// Returns a load in percent of the mean.
    pub(super) fn percent(&self, measure: Measure, load: f64) -> f64 {
        100.0 * load / self.mean.of(measure).max(f64::MIN_POSITIVE)
    }
}

/// Returns the difference that chance can cause in a `total` load of requests like `region`'s.
pub(super) fn chance(region: &RegionLoad, total: f64) -> f64 {
    DEVIATIONS * region.deviation_of(total)
}

/// A store's overload in one measure.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overload {
    pub(super) store: StoreId,
    pub(super) measure: Measure,
    /// How long it has lasted.
    pub(super) lasted: Duration,
    /// Whether stores have joined since it began, or caused it by lowering the mean.
    pub(super) has_new_stores: bool,
    /// Whether the store is busy or the cluster has just grown, so that a copy need not be repaid.
    pub(super) is_pressing: bool,
}

/// Tracks for how long stores have been overloaded.
#[derive(Debug, Default)]
pub(super) struct Overloads {
    /// The start of each overload, and [`Overload::has_new_stores`].
    since: BTreeMap<(StoreId, Measure), (Instant, bool)>,
    stores: Vec<StoreId>,
    /// When `stores` last changed.
    stores_since: Instant,
    /// The recent saturated time of every store that has ever been in `stores`.
    saturated_for: BTreeMap<StoreId, Duration>,
    /// The end of the [`JOIN_WINDOW`].
    growing_until: Instant,
    /// When a store was last overloaded.
    overloaded_at: Instant,
    /// When an operator last ran or a store last joined.
    changed_at: Instant,
    updated_at: Instant,
}

impl Overloads {
    /// Updates the overloads from the expected loads, and returns them.
    pub(super) fn update(
        &mut self,
        view: &ClusterView,
        limits: &LoadLimits,
        now: Instant,
    ) -> Vec<Overload> {
        let is_new = |store: &StoreId| !self.saturated_for.contains_key(store);
        // A store that leads regions was there before, and only its load has become known.
        let is_idle = |store: &StoreId| view.expected_counts.of(*store).leaders == 0;
        let has_new_stores = !self.stores.is_empty()
            && limits.stores.iter().any(|store| is_new(store) && is_idle(store));
        if self.stores != limits.stores {
            (self.stores, self.stores_since) = (limits.stores.clone(), now);
        }
        self.track_saturation(view, now);
        if has_new_stores || !view.busy.is_empty() {
            self.changed_at = now;
        } else if now.since(self.changed_at) >= STILL_AFTER {
            self.growing_until = now;
        }
        let before = std::mem::take(&mut self.since);
        let has_actual_overload = before.keys().any(|(_, measure)| *measure != Measure::Work);
        let mut overloads = Vec::new();
        for (store, measure) in limits.stores.iter().flat_map(|id| Measure::ALL.map(|it| (*id, it)))
        {
            let load = view.expected_counts.of(store).load.of(measure);
            let (since, had_new_stores) = match before.get(&(store, measure)) {
                Some(known) if limits.excess(measure, load) > 0.0 => *known,
                None if load > limits.above_mean(measure, 1.0) => (now, false),
                Some(_) | None => continue,
            };
            if has_new_stores {
                self.growing_until = now + JOIN_WINDOW;
            }
            let is_growing = now < self.growing_until;
            let is_pressing = is_growing
                || self.saturated_for[&store] >= BUSY_AFTER
                || load >= view.policy.hot.busy_load();
            if measure == Measure::Work && !is_pressing && !has_actual_overload {
                continue;
            }
            let has_new_stores = has_new_stores || (had_new_stores && is_growing);
            self.since.insert((store, measure), (since, has_new_stores));
            let lasted = now.since(since);
            overloads.push(Overload { store, measure, lasted, has_new_stores, is_pressing });
        }
        if !overloads.is_empty() {
            self.overloaded_at = now;
        } else if now.since(self.overloaded_at) >= CALM_AFTER {
            self.growing_until = now;
        }
        overloads
    }

    fn track_saturation(&mut self, view: &ClusterView, now: Instant) {
        // A report says nothing about a longer gap between two rounds.
        let elapsed = now.since(std::mem::replace(&mut self.updated_at, now)).min(BUSY_AFTER / 4);
        for store in &self.stores {
            let time = self.saturated_for.entry(*store).or_default();
            *time = match view.stores[store].stats.saturated {
                true => (*time + elapsed).min(BUSY_AFTER * 3),
                false => time.saturating_sub(elapsed / 2),
            };
        }
    }

    /// Returns when a store last joined or left the stores among which load is balanced.
    pub(super) fn stores_since(&self) -> Instant {
        self.stores_since
    }
}
