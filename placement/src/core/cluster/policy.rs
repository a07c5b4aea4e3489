//! The scheduling policy: placement rules, failure domains and thresholds.
//!
//! These are plain values with defaults. The placement leader builds a policy from the cluster
//! settings and passes it to every [`crate::core::scheduling::view::ClusterView`].

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::wire::placement::RuleWarning;

use super::hosts::DerivedHosts;
use super::labels::Levels;
use super::rule::{BadRules, RuleSet};

/// The size at which regions are split by default.
pub const FULL_REGION_BYTES: u64 = 96 * 1024 * 1024;

/// Says how to end the hold that follows a rebuild from the stores alone.
pub const RULES_LOST: &str = "the rebuild of placement has lost any placement rules, so only repairs \
    move replicas: check the setting `replicas`, and run `quorate settings set \
    'placement.rules=RULES'`, or `quorate settings reset placement.rules` if there were none";

/// The configuration that checkers and schedulers follow.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// The placement rules for each key range.
    pub rules: RuleSet,
    /// Whether a rebuild has lost the rules, and they have not been set since. Only repairs then
    /// move replicas, because any other move could break a lost rule.
    pub are_rules_lost: bool,
    /// The keys at which quotas start and end.
    pub quota_bounds: BTreeSet<Bytes>,
    /// Failure domains, widest first.
    pub levels: Levels,
    /// The hosts of the stores that have no label for one.
    pub hosts: DerivedHosts,
    /// Thresholds for balancing leaders, replicas and bytes.
    pub balance: Tolerances,
    /// Thresholds for balancing load.
    pub hot: HotSettings,
    /// Thresholds for merging regions.
    pub merge: MergeSettings,
    /// Fraction of a store's disk that must stay free for it to receive replicas.
    pub min_free: f64,
}

impl Policy {
    /// Returns the default policy with `replicas` voters for every region.
    ///
    /// # Errors
    /// If `replicas` is even, 0 or too large.
    pub fn of_replicas(replicas: u32) -> Result<Self, BadRules> {
        Ok(Self {
            rules: RuleSet::of_replicas(replicas)?,
            quota_bounds: BTreeSet::new(),
            are_rules_lost: false,
            levels: Levels::default(),
            hosts: DerivedHosts::default(),
            balance: Tolerances::default(),
            hot: HotSettings::default(),
            merge: MergeSettings::default(),
            // As in CockroachDB, a store that is 95 % full receives no more replicas.
            min_free: 0.05,
        })
    }

    /// Returns the warnings about the placement rules.
    pub fn rule_warnings(&self) -> Vec<RuleWarning> {
        if self.are_rules_lost {
            return vec![RuleWarning { text: RULES_LOST.to_owned(), ..RuleWarning::default() }];
        }
        self.rules.warnings()
    }

    /// Returns the boundaries of rules and quotas inside `range`, in order. No region may span one.
    pub fn split_keys(&self, range: &KeyRange) -> Vec<Bytes> {
        let quotas =
            self.quota_bounds.range(range.start.clone()..).take_while(|it| range.contains(it));
        let mut keys = self.rules.split_keys(range);
        keys.extend(quotas.filter(|it| range.can_split_at(it)).cloned());
        keys.sort_unstable();
        keys.dedup();
        keys
    }
}

/// How much stores may differ before anything is moved. The ratios are fractions of the mean.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tolerances {
    /// Tolerated difference in leader count.
    pub leaders: f64,
    /// Tolerated difference in replica count.
    pub replicas: f64,
    /// Tolerated difference in bytes.
    pub bytes: f64,
    /// Minimum tolerated difference in bytes, regardless of the mean. Less is not worth a snapshot.
    pub bytes_floor: u64,
}

impl Default for Tolerances {
    /// Counts get 4 %, well within the goal that stores differ by at most 10 %. Sizes are
    /// approximate and change constantly, so they get 10 %.
    fn default() -> Self {
        Self { leaders: 0.04, replicas: 0.04, bytes: 0.10, bytes_floor: 4 * FULL_REGION_BYTES }
    }
}

impl Tolerances {
    /// Returns the tolerated difference between two stores whose average count is `mean`. It is at
    /// least one, because no move can remove a difference of one.
    pub fn tolerated_difference(ratio: f64, mean: f64) -> usize {
        ((mean * ratio) as usize).max(1)
    }
}

/// The conditions for merging regions automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeSettings {
    /// Whether regions are merged automatically.
    pub enabled: bool,
    /// Maximum size of a source region, in bytes.
    pub max_bytes: u64,
    /// Maximum number of keys in a source region.
    pub max_keys: u64,
    /// Milliseconds for which both regions must have had the same range and leader.
    pub min_age_ms: u64,
    /// Maximum number of concurrent merges.
    pub max_concurrent: usize,
}

impl Default for MergeSettings {
    /// The sizes, age and limit are TiKV's (`max-merge-region-size`, `max-merge-region-keys`,
    /// `split-merge-interval`, `merge-schedule-limit`).
    fn default() -> Self {
        Self {
            enabled: true,
            max_bytes: 20 * 1024 * 1024,
            max_keys: 200_000,
            min_age_ms: 3_600_000,
            max_concurrent: 8,
        }
    }
}

/// The thresholds for balancing load. Loads are in writes per second (see
/// [`RegionLoad::work`](super::load::RegionLoad::work)).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HotSettings {
    /// A store is overloaded if its load exceeds the mean by this fraction.
    pub share: f64,
    /// Assumed relative error of the measurements. A move must still be an improvement despite it.
    pub margin: f64,
    /// Minimum load at which a region is split by load. 0 disables such splits.
    pub split_load: f64,
    /// How long a store must be overloaded before its regions are moved or split.
    pub split_after: Duration,
}

impl HotSettings {
    /// Load below `split_load / MINOR_DIVISOR` is minor. Each part of a split is planned to have
    /// at least that much.
    const MINOR_DIVISOR: f64 = 4.0;

    /// Returns the load below which two regions may be merged.
    pub fn minor_load(&self) -> f64 {
        self.split_load / Self::MINOR_DIVISOR
    }

    /// Returns the load below which a store is never overloaded. It is lowered with `split_load`,
    /// so that the parts of a split are spread.
    pub fn min_overload(&self) -> f64 {
        let default = Self::default().minor_load();
        if self.split_load > 0.0 { self.minor_load().min(default) } else { default }
    }

    /// Returns the load at which a store is busy even if it is not saturated: 10,000 by default,
    /// and lowered with `split_load`.
    pub fn busy_load(&self) -> f64 {
        10.0 * Self::MINOR_DIVISOR * self.min_overload()
    }
}

impl Default for HotSettings {
    /// The busiest store limits the throughput, so a `share` of 10 % gives at least 0.9 of what
    /// equal loads would.
    fn default() -> Self {
        Self {
            share: 0.10,
            margin: 0.20,
            split_load: 1_000.0,
            split_after: Duration::from_secs(10),
        }
    }
}

/// The thresholds for detecting slow stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowStoreSettings {
    /// Whether slow stores are detected.
    pub enabled: bool,
    /// An fsync shorter than this never counts as slow, however fast the other stores are.
    pub min_fsync: Duration,
    /// The factor by which a store's fsyncs must be slower than those of a majority of the stores.
    pub ratio: u32,
    /// How long a slow store's fsyncs must be fast before it may lead again.
    pub recovery: Duration,
}
