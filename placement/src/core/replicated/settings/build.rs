//! Builds the scheduling policy and store limits from the cluster settings.

use std::time::Duration;

use super::{BadSetting, ClusterSettings, LEVELS, ON, RULES, SPLIT_AFTER, SPLIT_LOAD};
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
        let fraction = |name| self.number(name) as f64 / 100.0;
        Ok(Policy {
            rules: RuleSet::parse(self.text(RULES), replicas)
                .map_err(|error| conflict(format!("{RULES}: {error}")))?,
            levels: Levels::parse(self.text(LEVELS))
                .map_err(|error| conflict(format!("{LEVELS}: {error}")))?,
            balance: Tolerances {
                leaders: fraction("balance.leaders_percent"),
                replicas: fraction("balance.replicas_percent"),
                bytes: fraction("balance.bytes_percent"),
                ..Tolerances::default()
            },
            hot: HotSettings {
                share: fraction("hot.share_percent"),
                split_load: self.number(SPLIT_LOAD) as f64,
                split_after: Duration::from_millis(self.number(SPLIT_AFTER)),
                ..HotSettings::default()
            },
            merge: MergeSettings {
                enabled: self.text("merge.enabled") == ON,
                max_bytes: self.number("merge.max_bytes"),
                max_keys: self.number("merge.max_keys"),
                min_age_ms: self.number("merge.min_age_ms"),
                max_concurrent: usize::try_from(self.number("merge.at_once")).unwrap_or(usize::MAX),
            },
            min_free: fraction("store_limit.free_percent"),
        })
    }

    /// Builds the thresholds for detecting slow stores.
    pub fn slow_stores(&self) -> SlowStoreSettings {
        SlowStoreSettings {
            enabled: self.text("slow_store.enabled") == ON,
            min_fsync: Duration::from_millis(self.number("slow_store.min_fsync_ms")),
            ratio: u32::try_from(self.number("slow_store.ratio")).unwrap_or(u32::MAX),
            recovery: Duration::from_millis(self.number("slow_store.recovery_ms")),
        }
    }

    /// Builds the store limits.
    pub fn limit_rates(&self) -> LimitRates {
        let number = |name| self.number(name);
        LimitRates {
            additions: number("store_limit.additions") as f64,
            removals: number("store_limit.removals") as f64,
            snapshots: u32::try_from(number("store_limit.snapshots")).unwrap_or(u32::MAX),
            max_incoming: usize::try_from(number("store_limit.arriving")).unwrap_or(usize::MAX),
        }
    }
}
