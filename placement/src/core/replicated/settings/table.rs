//! The table of all cluster settings, with their defaults, bounds and descriptions.

use super::{
    CLUSTER_VERSION_NAME, LEVELS, ON, PAUSED, REPLICAS, RETENTION, RULES, SettingDefinition,
    SettingKind,
};

use crate::core::replicated::command::CLUSTER_VERSION;

const _: () = assert!(CLUSTER_VERSION == 16, "update the default of cluster_version below");

const fn setting(
    name: &'static str,
    default: &'static str,
    kind: SettingKind,
    help: &'static str,
) -> SettingDefinition {
    let minimum = if let SettingKind::Number(min, _) = kind { min } else { 0 };
    SettingDefinition { name, default, kind, minimum, help }
}

/// Defines a timeout of at least one second. Stores report once a second, so a shorter timeout
/// would expire on healthy stores and replicas.
const fn timeout(
    name: &'static str,
    default: &'static str,
    help: &'static str,
) -> SettingDefinition {
    SettingDefinition { minimum: 1_000, ..setting(name, default, MILLIS, help) }
}

/// A day, in milliseconds.
const DAY: u64 = 86_400_000;
const PERCENT: SettingKind = SettingKind::Number(0, 100);
const MILLIS: SettingKind = SettingKind::Number(1, DAY);

/// All settings, in display order.
pub const DEFINITIONS: &[SettingDefinition] = &[
    setting(REPLICAS, "3", SettingKind::Odd, "number of voters per region: 1, 3, 5 or 7"),
    setting(
        CLUSTER_VERSION_NAME,
        "16",
        SettingKind::Number(1, CLUSTER_VERSION as u64),
        "format version of replicated data; raise it once every placement member and every \
         store runs the newer binary",
    ),
    timeout(
        "lifecycle.join_ms",
        "30000",
        "timeout in milliseconds for a new replica to appear in the applied configuration",
    ),
    setting(
        "lifecycle.pairing_ms",
        "120000",
        MILLIS,
        "milliseconds that a ready learner waits for a second one (voters are added in pairs) \
         before it becomes a standby",
    ),
    timeout(
        "lifecycle.promotion_ms",
        "300000",
        "milliseconds that a learner may be ready without promotion before it becomes a standby",
    ),
    timeout(
        "lifecycle.stall_ms",
        "60000",
        "milliseconds without progress after which a lagging learner becomes a standby",
    ),
    timeout(
        "lifecycle.zombie_ms",
        "600000",
        "milliseconds without contact after which a learner is removed",
    ),
    setting(
        "lifecycle.catch_up_ms",
        "600",
        MILLIS,
        "maximum estimated catch-up time, in milliseconds, for a learner to be ready for promotion",
    ),
    setting(
        "lifecycle.max_lag",
        "1024",
        SettingKind::Number(0, 10_000_000),
        "maximum entries by which a ready learner may lag in its log or in applying; capped at 1024, the stores' own limit for promotion",
    ),
    timeout(
        "lifecycle.contact_ms",
        "5000",
        "maximum milliseconds without contact for a learner to be ready for promotion",
    ),
    setting(
        "lifecycle.stable_ms",
        "2000",
        SettingKind::Number(0, DAY),
        "milliseconds that a learner must stay caught up and reachable to be ready for promotion; \
         the default shrinks with the region's size, to 200 for an empty one",
    ),
    timeout(
        "store.suspect_ms",
        "20000",
        "milliseconds without a heartbeat after which a store is suspect",
    ),
    timeout(
        "store.down_ms",
        "1800000",
        "milliseconds without a heartbeat after which a store is down and its replicas are replaced",
    ),
    setting(
        "slow_store.enabled",
        ON,
        SettingKind::Switch,
        "on: a store whose fsyncs are much slower than its peers' leads no regions",
    ),
    setting(
        "slow_store.min_fsync_ms",
        "10",
        SettingKind::Number(1, 60_000),
        "fsync latency in milliseconds below which a store is never slow",
    ),
    setting(
        "slow_store.ratio",
        "4",
        SettingKind::Number(2, 1_000),
        "factor by which a slow store's fsync latency exceeds that of a majority of the stores",
    ),
    timeout(
        "slow_store.recovery_ms",
        "30000",
        "milliseconds of fast fsyncs after which a slow store may lead again; doubles each time \
         the store becomes slow again",
    ),
    setting(
        RULES,
        "",
        SettingKind::Text(16 * 1024),
        "placement rules, such as `1 learner where tier=analytics; 3 voters from \"a\" to \"b\"`",
    ),
    setting(
        LEVELS,
        "zone,rack,host",
        SettingKind::Text(256),
        "store labels that define failure domains, from widest to narrowest",
    ),
    setting(
        "balance.leaders_percent",
        "4",
        PERCENT,
        "tolerated difference in leader count between stores, in percent of the mean",
    ),
    setting(
        "balance.replicas_percent",
        "4",
        PERCENT,
        "tolerated difference in replica count between stores, in percent of the mean",
    ),
    setting(
        "balance.bytes_percent",
        "10",
        PERCENT,
        "tolerated difference in bytes between stores, in percent of the mean",
    ),
    setting(
        "hot.share_percent",
        "10",
        PERCENT,
        "load beyond the mean, in percent, at which a store is overloaded and its hot regions are \
         moved; values below 2 count as 2",
    ),
    setting(
        super::SPLIT_LOAD,
        "1000",
        SettingKind::Number(0, 1_000_000_000),
        "minimum load of a region that is split by load, in keys written per second; every 8 keys \
         read and every 1 KiB written add as much load as one key written, and a write counts once per \
         voter if its replicas overload a store; 0: never split by load",
    ),
    setting(
        super::SPLIT_AFTER,
        "10000",
        SettingKind::Number(1_000, 600_000),
        "milliseconds for which a store must be overloaded before its regions are moved or split; \
         a full-size replica waits three times as long",
    ),
    setting(
        "store_limit.additions",
        "15",
        SettingKind::Number(0, 100_000),
        "maximum rate of adding replicas to a store, in full-size regions per minute",
    ),
    setting(
        "store_limit.removals",
        "15",
        SettingKind::Number(0, 100_000),
        "maximum rate of removing replicas from a store, in full-size regions per minute",
    ),
    setting(
        "store_limit.snapshots",
        "8",
        SettingKind::Number(1, 10_000),
        "number of snapshots in flight to a store at which it gets no more replicas",
    ),
    setting(
        "store_limit.arriving",
        "16",
        SettingKind::Number(1, 10_000),
        "maximum number of replicas being added to a store at once",
    ),
    setting(
        "store_limit.free_percent",
        "5",
        PERCENT,
        "minimum free disk space, in percent, for a store to get more replicas",
    ),
    setting(
        "merge.enabled",
        ON,
        SettingKind::Switch,
        "on: small neighbouring regions are merged; off: only on request",
    ),
    setting(
        "merge.max_bytes",
        "20971520",
        SettingKind::Number(0, 1 << 40),
        "maximum bytes in a region that is merged; the result may hold three times as many, \
         which must stay well below the stores' split.region_bytes",
    ),
    setting(
        "merge.max_keys",
        "200000",
        SettingKind::Number(0, 1 << 40),
        "maximum keys in a region that is merged; the result may hold three times as many, \
         which must stay well below the stores' split.region_keys",
    ),
    setting(
        "merge.min_age_ms",
        "3600000",
        SettingKind::Number(0, DAY),
        "milliseconds for which two regions must keep the same range and leader before they \
         are merged",
    ),
    setting(
        "merge.at_once",
        "8",
        SettingKind::Number(0, 64),
        "maximum number of concurrent merges",
    ),
    setting(
        RETENTION,
        "3600000",
        SettingKind::Number(1_000, 365 * DAY),
        "milliseconds for which old MVCC versions are kept; this limits the age of a \
         transaction or historical read, unless a client advances the safe point earlier",
    ),
    setting(
        super::CHECK_INTERVAL,
        "86400000",
        SettingKind::Number(0, 365 * DAY),
        "milliseconds between two consistency checks of each region and of placement; 0: only on \
         request",
    ),
    setting(
        PAUSED,
        "",
        SettingKind::Text(256),
        "comma-separated names of paused schedulers and checkers",
    ),
];
