//! Cluster settings: their definitions, validation and current values.
//!
//! Only changed values are replicated. All others use their default, so that a later version can
//! choose a better one. A value is validated before it is proposed and again when it is applied.
//! All releases must apply a change identically, so rules that only newer releases know (unit
//! suffixes, a raised minimum) are applied before the proposal, by [`SettingDefinition::parse`].

use std::collections::{BTreeMap, BTreeSet};

use thiserror::Error;

use crate::core::changes::lifecycle::{LifecycleLimits, MAX_LAG};
use crate::core::cluster::rule::BadRules;

mod build;
mod table;
mod units;

pub use table::DEFINITIONS;
pub use units::SettingUnit;

/// The type and bounds of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingKind {
    /// 1, 3, 5 or 7.
    Odd,
    /// An integer within these inclusive bounds.
    Number(u64, u64),
    /// [`ON`] or `off`.
    Switch,
    /// A string of at most this many bytes, which its consumer validates further.
    Text(usize),
}

/// The definition of a setting.
#[derive(Clone, Copy, Debug)]
pub struct SettingDefinition {
    /// Its name, such as `lifecycle.pairing_ms`.
    pub name: &'static str,
    /// Its default value.
    pub default: &'static str,
    /// The type and bounds of its value.
    pub kind: SettingKind,
    /// The smallest number that a user may set. A value that an older release stored may be
    /// smaller, down to the bound in `kind`.
    pub minimum: u64,
    /// Its user-visible description.
    pub help: &'static str,
}

/// The setting for the number of voters per region.
pub const REPLICAS: &str = "replicas";
/// The setting for the format version of Raft commands and stored records.
pub const CLUSTER_VERSION_NAME: &str = "cluster_version";

/// The setting for the placement rules, in their text syntax.
pub const RULES: &str = "placement.rules";
/// The name under which the [resolution](crate::core::cluster::rule::resolve) of the rules is stored.
/// Users can neither list nor set it. In a change it follows [`RULES`], which discards the old one.
pub const RESOLUTION: &str = "rule_resolution";
/// The value of [`RESOLUTION`] while a rebuild has lost the rules. Every release that knows that
/// name ignores this value, and discards it when the rules are set.
const LOST: &str = "lost";
/// A condition in a change: it applies only if [`RULES`] has this text. It is never stored.
pub const IF_RULES: &str = "if_rules";
/// The setting for the failure domain levels.
pub const LEVELS: &str = "placement.levels";
/// The value of an enabled switch.
pub const ON: &str = "on";
/// The setting for how long old MVCC versions are kept.
pub const RETENTION: &str = "gc.retention_ms";
/// The setting for the minimum load of a region that is split by load.
pub const SPLIT_LOAD: &str = "hot.split_load";
/// The setting for how long a store must be overloaded before its regions are moved or split.
pub const SPLIT_AFTER: &str = "hot.split_after_ms";
/// The name of the setting for how long a manual leader transfer holds.
pub const MANUAL_HOLD: &str = "balance.manual_hold_ms";
/// The setting for the names of paused schedulers and checkers.
pub const PAUSED: &str = "schedule.paused";
/// The setting for how long a learner must stay caught up before its promotion.
const STABLE_FOR: &str = "lifecycle.stable_ms";
/// The settings for the rates at which a store gains and loses replicas.
const ADDITIONS: &str = "store_limit.additions";
const REMOVALS: &str = "store_limit.removals";

/// The reason why a change of settings is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum BadSetting {
    #[error("there is no setting {0}; `quorate settings list` shows all settings")]
    Unknown(String),
    #[error("{name} must be {wanted}, not {value:?}")]
    Value { name: String, wanted: String, value: String },
    /// The cluster version can only increase.
    #[error("cluster_version is {now} and cannot be lowered: data may already use that format")]
    VersionDowngrade { now: u32 },
    #[error("{0}")]
    Conflict(String),
}

impl From<BadRules> for BadSetting {
    fn from(error: BadRules) -> Self {
        Self::Conflict(format!("{RULES}: {error}"))
    }
}

/// Returns the definition of the setting `name`.
///
/// # Errors
/// If there is no such setting.
pub fn find(name: &str) -> Result<&'static SettingDefinition, BadSetting> {
    DEFINITIONS
        .iter()
        .find(|known| known.name == name)
        .ok_or_else(|| BadSetting::Unknown(name.to_owned()))
}

/// Returns the number of voters that applies to a stored number of replicas. An unsafe recovery by
/// an older release could store an even number or one above 7, which counts as the next lower valid
/// one.
pub(crate) fn usable_replicas(stored: u32) -> u32 {
    (stored.clamp(1, 7) - 1) | 1
}

impl SettingDefinition {
    /// Converts a value as a user writes it, such as `2h`, to the form that is replicated.
    ///
    /// # Errors
    /// If the value is invalid; the error says what is expected.
    pub fn parse(&self, value: &str) -> Result<String, BadSetting> {
        let SettingKind::Number(_, max) = self.kind else {
            return self.check(value).map(|()| value.to_owned());
        };
        let (min, unit) = (self.minimum, SettingUnit::of(self.name));
        match unit.parse(value) {
            Some(number) if (min..=max).contains(&number) => Ok(number.to_string()),
            Some(_) | None => Err(BadSetting::Value {
                name: self.name.to_owned(),
                wanted: format!("a whole number from {min} to {max}{}", unit.hint()),
                value: value.to_owned(),
            }),
        }
    }

    /// Validates a value in its replicated form.
    ///
    /// # Errors
    /// If the value is invalid; the error says what is expected.
    pub fn check(&self, value: &str) -> Result<(), BadSetting> {
        let wanted = match self.kind {
            SettingKind::Odd => match value {
                "1" | "3" | "5" | "7" => return Ok(()),
                _ => "1, 3, 5 or 7".to_owned(),
            },
            SettingKind::Number(min, max) => match value.parse::<u64>() {
                Ok(number) if (min..=max).contains(&number) => return Ok(()),
                Ok(_) | Err(_) => format!("a whole number from {min} to {max}"),
            },
            SettingKind::Switch => match value {
                ON | "off" => return Ok(()),
                _ => "on or off".to_owned(),
            },
            SettingKind::Text(max) => match value.len() <= max {
                true => return Ok(()),
                false => format!("a text of at most {max} bytes"),
            },
        };
        let (name, value) = (self.name.to_owned(), value.to_owned());
        Err(BadSetting::Value { name, wanted, value })
    }
}

/// The cluster's settings. Only values that differ from the defaults are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings(BTreeMap<String, String>);

impl ClusterSettings {
    /// Creates the settings from stored values. Names that this version does not know are kept.
    pub fn new(changed: BTreeMap<String, String>) -> Self {
        Self(changed)
    }

    /// Returns the settings after a rebuild from the stores alone: the defaults, with the rules
    /// marked as lost until they are set or reset.
    pub fn lost() -> Self {
        Self([(RESOLUTION.to_owned(), LOST.to_owned())].into())
    }

    /// Returns whether the placement rules are [lost](Self::lost).
    pub fn are_rules_lost(&self) -> bool {
        self.0.get(RESOLUTION).is_some_and(|value| value == LOST)
    }

    /// Returns the values that differ from the defaults.
    pub fn overrides(&self) -> &BTreeMap<String, String> {
        &self.0
    }

    /// Validates a set of changes as a whole, without applying any.
    ///
    /// # Errors
    /// The first invalid change or conflict.
    pub fn check(&self, changes: &[(String, String)], replicas: u32) -> Result<(), BadSetting> {
        let mut after = self.clone();
        let mut replicas = replicas;
        for (name, value) in changes.iter().filter(|(name, _)| name != RESOLUTION) {
            find(name)?.check(value)?;
            if name == REPLICAS {
                replicas = value.parse().unwrap_or(replicas);
            }
        }
        after.change(changes);
        if after.store_suspect_ms() >= after.store_down_ms() {
            let message = "store.down_ms must exceed store.suspect_ms".to_owned();
            return Err(BadSetting::Conflict(message));
        }
        after.policy(replicas).map(|_| ())
    }

    /// Applies validated changes. A value equal to its default is removed from the stored set.
    pub fn change(&mut self, changes: &[(String, String)]) {
        for (name, value) in changes {
            if name == RULES {
                self.0.remove(RESOLUTION);
            }
            if find(name).map_or(value.is_empty(), |known| known.default == value) {
                self.0.remove(name);
            } else {
                self.0.insert(name.clone(), value.clone());
            }
        }
    }

    /// Returns the value of a setting in its replicated form. To read a particular setting, use its
    /// accessor, such as [`Self::store_down_ms`].
    pub(super) fn text(&self, setting: &SettingDefinition) -> &str {
        self.0.get(setting.name).map_or(setting.default, String::as_str)
    }

    fn number(&self, setting: &SettingDefinition) -> u64 {
        match self.text(setting).parse() {
            Ok(number) => number,
            Err(_) => panic!("the setting {} is not a number", setting.name),
        }
    }

    fn is_on(&self, setting: &SettingDefinition) -> bool {
        self.text(setting) == ON
    }

    /// Returns the names of the paused schedulers and checkers.
    pub fn paused_schedulers(&self) -> BTreeSet<String> {
        let names =
            self.schedule_paused().split(',').map(str::trim).filter(|name| !name.is_empty());
        names.map(str::to_owned).collect()
    }

    /// Returns the [limits](Self::limits) for a region of `bytes` bytes.
    pub fn limits_for(&self, bytes: u64) -> LifecycleLimits {
        let limits = self.limits();
        // A wait that an administrator has chosen applies to every region.
        if self.0.contains_key(STABLE_FOR) { limits } else { limits.scaled_to(bytes) }
    }

    /// Returns the timeouts and thresholds for adding, promoting and removing Raft group members.
    pub fn limits(&self) -> LifecycleLimits {
        LifecycleLimits {
            join_ms: self.lifecycle_join_ms(),
            pairing_ms: self.lifecycle_pairing_ms(),
            promotion_ms: self.lifecycle_promotion_ms(),
            stall_ms: self.lifecycle_stall_ms(),
            zombie_ms: self.lifecycle_zombie_ms(),
            catch_up_ms: self.lifecycle_catch_up_ms(),
            max_lag: self.lifecycle_max_lag().min(MAX_LAG),
            contact_ms: self.lifecycle_contact_ms(),
            stable_ms: self.lifecycle_stable_ms(),
        }
    }
}
