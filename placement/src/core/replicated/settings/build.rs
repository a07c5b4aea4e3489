//! Builds the scheduling policy and store limits from the cluster settings.

use std::time::Duration;

use super::{ADDITIONS, BadSetting, ClusterSettings, LEVELS, REMOVALS, RESOLUTION};
use crate::core::changes::limit::LimitRates;
use crate::core::cluster::labels::Levels;
use crate::core::cluster::policy::{
    HotSettings, MergeSettings, Policy, SlowStoreSettings, Tolerances,
};
use crate::core::cluster::rule::RuleSet;

impl ClusterSettings {
    /// Builds the scheduling policy. Keys without a voter rule get `replicas` voters.
    ///
    /// # Errors
    /// If the placement rules or failure domain levels are invalid.
    pub fn policy(&self, replicas: u32) -> Result<Policy, BadSetting> {
        let conflict = |message: String| BadSetting::Conflict(message);
        let fraction = |percent: u64| percent as f64 / 100.0;
        Ok(Policy {
            rules: self.rules(replicas)?,
            are_rules_lost: self.are_rules_lost(),
            quota_bounds: Default::default(),
            hosts: Default::default(),
            levels: Levels::parse(self.placement_levels())
                .map_err(|error| conflict(format!("{LEVELS}: {error}")))?,
            balance: Tolerances {
                leaders: fraction(self.balance_leaders_percent()),
                replicas: fraction(self.balance_replicas_percent()),
                bytes: fraction(self.balance_bytes_percent()),
                ..Tolerances::default()
            },
            hot: HotSettings {
                share: fraction(self.hot_share_percent()),
                split_load: self.hot_split_load() as f64,
                split_after: Duration::from_millis(self.hot_split_after_ms()),
                ..HotSettings::default()
            },
            merge: MergeSettings {
                enabled: self.merge_enabled(),
                max_bytes: self.merge_max_bytes(),
                max_keys: self.merge_max_keys(),
                min_age_ms: self.merge_min_age_ms(),
                max_concurrent: usize::try_from(self.merge_at_once()).unwrap_or(usize::MAX),
            },
            min_free: fraction(self.store_limit_free_percent()),
        })
    }

    /// Builds the placement rules. Keys without a voter rule get `replicas` voters.
    ///
    /// # Errors
    /// If the rules are invalid.
    pub fn rules(&self, replicas: u32) -> Result<RuleSet, BadSetting> {
        let resolution = self.0.get(RESOLUTION).map_or("", String::as_str);
        Ok(RuleSet::restore(self.placement_rules(), resolution, replicas)?)
    }

    /// Builds the thresholds for detecting slow stores.
    pub fn slow_stores(&self) -> SlowStoreSettings {
        SlowStoreSettings {
            enabled: self.slow_store_enabled(),
            min_fsync: Duration::from_millis(self.slow_store_min_fsync_ms()),
            ratio: u32::try_from(self.slow_store_ratio()).unwrap_or(u32::MAX),
            recovery: Duration::from_millis(self.slow_store_recovery_ms()),
        }
    }

    /// Builds the store limits.
    pub fn limit_rates(&self) -> LimitRates {
        LimitRates {
            additions: self.store_limit_additions() as f64,
            removals: self.store_limit_removals() as f64,
            scales_additions: !self.0.contains_key(ADDITIONS),
            scales_removals: !self.0.contains_key(REMOVALS),
            snapshots: u32::try_from(self.store_limit_snapshots()).unwrap_or(u32::MAX),
            max_incoming: usize::try_from(self.store_limit_arriving()).unwrap_or(usize::MAX),
        }
    }
}
