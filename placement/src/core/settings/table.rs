//! The settings that there are, with their defaults, bounds and what they are for.

use super::{
    CLUSTER_VERSION_NAME, LEVELS, ON, PAUSED, REPLICAS, RETENTION, RULES, SettingDefinition,
    SettingKind,
};

use crate::core::command::CLUSTER_VERSION;

const _: () = assert!(CLUSTER_VERSION == 11, "the default below names the newest version");

const fn known(
    name: &'static str,
    default: &'static str,
    kind: SettingKind,
    help: &'static str,
) -> SettingDefinition {
    let minimum = if let SettingKind::Number(least, _) = kind { least } else { 0 };
    SettingDefinition { name, default, kind, minimum, help }
}

/// A limit in milliseconds on something that placement learns from reports. Stores report once a
/// second, so a shorter limit would expire on healthy stores and replicas.
const fn timeout(
    name: &'static str,
    default: &'static str,
    help: &'static str,
) -> SettingDefinition {
    SettingDefinition { minimum: 1_000, ..known(name, default, MILLIS, help) }
}

/// A day, in milliseconds.
const DAY: u64 = 86_400_000;
const PERCENT: SettingKind = SettingKind::Number(0, 100);
const MILLIS: SettingKind = SettingKind::Number(1, DAY);

/// All settings, in the order people see them.
pub const KNOWN: &[SettingDefinition] = &[
    known(REPLICAS, "3", SettingKind::Odd, "voters of each region: 1, 3, 5 or 7"),
    known(
        CLUSTER_VERSION_NAME,
        "11",
        SettingKind::Number(1, CLUSTER_VERSION as u64),
        "form of what the cluster replicates; raise it once every member of placement and every \
         store runs the newer program",
    ),
    timeout(
        "lifecycle.join_ms",
        "30000",
        "milliseconds for a new replica to be seen in the applied configuration",
    ),
    known(
        "lifecycle.pairing_ms",
        "120000",
        MILLIS,
        "milliseconds that a ready learner waits for a partner before it stands by",
    ),
    timeout(
        "lifecycle.promotion_ms",
        "300000",
        "milliseconds that a learner may be ready without being promoted before it stands by",
    ),
    timeout(
        "lifecycle.stall_ms",
        "60000",
        "milliseconds without progress after which a learner that is behind is stale",
    ),
    timeout(
        "lifecycle.zombie_ms",
        "600000",
        "milliseconds without contact after which a learner is removed",
    ),
    known(
        "lifecycle.catch_up_ms",
        "600",
        MILLIS,
        "a ready learner catches up within so many milliseconds at its measured rate",
    ),
    known(
        "lifecycle.max_lag",
        "1024",
        SettingKind::Number(0, 10_000_000),
        "log entries that a ready learner may lack, or have and not have applied; more count as 1024, beyond which stores promote none",
    ),
    timeout(
        "lifecycle.contact_ms",
        "5000",
        "a ready learner was heard of within so many milliseconds",
    ),
    known(
        "lifecycle.stable_ms",
        "2000",
        SettingKind::Number(0, DAY),
        "milliseconds for which all that must hold before a learner counts as ready",
    ),
    timeout(
        "store.suspect_ms",
        "20000",
        "milliseconds of silence after which a store is suspected",
    ),
    timeout(
        "store.down_ms",
        "1800000",
        "milliseconds of silence after which a store is given up and its replicas are replaced",
    ),
    known(
        RULES,
        "",
        SettingKind::Text(16 * 1024),
        "placement rules, as `1 learner where tier=analytics; 3 voters from \"a\" to \"b\"`",
    ),
    known(
        LEVELS,
        "zone,rack,host",
        SettingKind::Text(256),
        "labels that tell failure domains, from the widest to the narrowest",
    ),
    known(
        "balance.leaders_percent",
        "4",
        PERCENT,
        "percent of the mean by which stores may differ in leaders",
    ),
    known(
        "balance.replicas_percent",
        "4",
        PERCENT,
        "percent of the mean by which stores may differ in replicas",
    ),
    known(
        "balance.bytes_percent",
        "10",
        PERCENT,
        "percent of the mean by which stores may differ in bytes",
    ),
    known(
        "hot.share_percent",
        "10",
        PERCENT,
        "percent of a store's mean load from which on a region is hot",
    ),
    known(
        "store_limit.additions",
        "15",
        SettingKind::Number(0, 100_000),
        "full regions a minute that may be added to a store",
    ),
    known(
        "store_limit.removals",
        "15",
        SettingKind::Number(0, 100_000),
        "full regions a minute that may be removed from a store",
    ),
    known(
        "store_limit.snapshots",
        "8",
        SettingKind::Number(1, 10_000),
        "snapshots on their way to a store, from which on it gets no more replicas",
    ),
    known(
        "store_limit.arriving",
        "16",
        SettingKind::Number(1, 10_000),
        "replicas on their way to a store, from which on no more are begun",
    ),
    known(
        "store_limit.free_percent",
        "5",
        PERCENT,
        "percent of a store's disk that stay free: beyond, it gets no more replicas",
    ),
    known(
        "merge.enabled",
        ON,
        SettingKind::Switch,
        "on: small neighbouring regions are merged; off: only on request",
    ),
    known(
        "merge.max_bytes",
        "20971520",
        SettingKind::Number(0, 1 << 40),
        "bytes that a region may hold to be merged; three times that is what both may hold, \
         which must stay well below the stores' split.region_bytes",
    ),
    known(
        "merge.max_keys",
        "200000",
        SettingKind::Number(0, 1 << 40),
        "keys that a region may hold to be merged; three times that is what both may hold, \
         which must stay well below the stores' split.region_keys",
    ),
    known(
        "merge.min_age_ms",
        "3600000",
        SettingKind::Number(0, DAY),
        "milliseconds for which two regions were seen with the same range and leader before they \
         are merged",
    ),
    known(
        "merge.at_once",
        "8",
        SettingKind::Number(0, 64),
        "merges under way, from which on no more are begun",
    ),
    known(
        RETENTION,
        "3600000",
        SettingKind::Number(1_000, 365 * DAY),
        "milliseconds for which old versions of transactional keys are kept: a transaction, or a read in \
         the past, has that long, unless a client moves the safe point on",
    ),
    known(
        super::CHECK_INTERVAL,
        "86400000",
        SettingKind::Number(0, 365 * DAY),
        "milliseconds between two consistency checks of each region and of placement; 0: only on \
         request",
    ),
    known(
        PAUSED,
        "",
        SettingKind::Text(256),
        "schedulers and checkers that are paused, by name, with commas between",
    ),
];
