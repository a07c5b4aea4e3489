//! The table of all cluster settings, with their defaults, bounds, descriptions and accessors.

use quorate_proto::version::KNOWN_VERSION;

use super::{
    CLUSTER_VERSION_NAME, ClusterSettings, LEVELS, ON, PAUSED, REPLICAS, RETENTION, RULES,
    SettingDefinition, SettingKind,
};

const _: () = assert!(KNOWN_VERSION == 20, "update the default of cluster_version below");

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

/// Declares [`DEFINITIONS`]. `fn name: Kind =` before a definition adds an accessor to
/// [`ClusterSettings`], which compiles only if the definition has that [`SettingKind`].
macro_rules! cluster_settings {
    ($($(fn $accessor:ident: $kind:ident =)? $definition:expr;)+) => {
        /// All settings, in display order.
        pub const DEFINITIONS: &[SettingDefinition] = &[$($definition),+];

        impl ClusterSettings {
            $($(accessor!($accessor, $kind, $definition);)?)+
        }
    };
}

macro_rules! accessor {
    ($name:ident, Number, $definition:expr) => {
        accessor!($name, SettingKind::Number(..), $definition, number -> u64);
    };
    ($name:ident, Switch, $definition:expr) => {
        accessor!($name, SettingKind::Switch, $definition, is_on -> bool);
    };
    ($name:ident, Text, $definition:expr) => {
        accessor!($name, SettingKind::Text(_), $definition, text -> &str);
    };
    ($name:ident, $kind:pat, $definition:expr, $read:ident -> $type:ty) => {
        /// Returns the current value of the setting of this name in [`DEFINITIONS`].
        pub fn $name(&self) -> $type {
            const DEFINITION: SettingDefinition = $definition;
            const _: () = assert!(matches!(DEFINITION.kind, $kind));
            self.$read(&DEFINITION)
        }
    };
}

cluster_settings! {
    // The cluster record holds these two values, so they have no accessors.
    setting(REPLICAS, "3", SettingKind::Odd, "number of voters per region: 1, 3, 5 or 7");
    setting(
        CLUSTER_VERSION_NAME,
        "20",
        SettingKind::Number(1, KNOWN_VERSION as u64),
        "format version of replicated data; raise it once every placement member and every \
         store runs the newer binary",
    );

    fn lifecycle_join_ms: Number = timeout(
        "lifecycle.join_ms",
        "30000",
        "timeout in milliseconds for a new replica to appear in the applied configuration",
    );
    fn lifecycle_pairing_ms: Number = setting(
        "lifecycle.pairing_ms",
        "120000",
        MILLIS,
        "milliseconds that a ready learner waits for a second one (voters are added in pairs) \
         before it becomes a standby",
    );
    fn lifecycle_promotion_ms: Number = timeout(
        "lifecycle.promotion_ms",
        "300000",
        "milliseconds that a learner may be ready without promotion before it becomes a standby",
    );
    fn lifecycle_stall_ms: Number = timeout(
        "lifecycle.stall_ms",
        "60000",
        "milliseconds without progress after which a lagging learner becomes a standby",
    );
    fn lifecycle_zombie_ms: Number = timeout(
        "lifecycle.zombie_ms",
        "600000",
        "milliseconds without contact after which a learner is removed",
    );
    fn lifecycle_catch_up_ms: Number = setting(
        "lifecycle.catch_up_ms",
        "600",
        MILLIS,
        "maximum estimated catch-up time, in milliseconds, for a learner to be ready for promotion",
    );
    fn lifecycle_max_lag: Number = setting(
        "lifecycle.max_lag",
        "1024",
        SettingKind::Number(0, 10_000_000),
        "maximum entries by which a ready learner may lag in its log or in applying; capped at 1024, the stores' own limit for promotion",
    );
    fn lifecycle_contact_ms: Number = timeout(
        "lifecycle.contact_ms",
        "5000",
        "maximum milliseconds without contact for a learner to be ready for promotion",
    );
    fn lifecycle_stable_ms: Number = setting(
        super::STABLE_FOR,
        "2000",
        SettingKind::Number(0, DAY),
        "milliseconds that a learner must stay caught up and reachable to be ready for promotion; \
         the default shrinks with the region's size, to 200 for an empty one",
    );
    fn store_suspect_ms: Number = timeout(
        "store.suspect_ms",
        "20000",
        "milliseconds without a heartbeat after which a store is suspect",
    );
    fn store_down_ms: Number = timeout(
        "store.down_ms",
        "1800000",
        "milliseconds without a heartbeat after which a store is down and its replicas are replaced",
    );
    fn slow_store_enabled: Switch = setting(
        "slow_store.enabled",
        ON,
        SettingKind::Switch,
        "on: a store that keeps failing, or whose fsyncs are much slower than its peers', leads no regions",
    );
    fn slow_store_min_fsync_ms: Number = setting(
        "slow_store.min_fsync_ms",
        "10",
        SettingKind::Number(1, 60_000),
        "fsync latency in milliseconds below which a store is never slow",
    );
    fn slow_store_ratio: Number = setting(
        "slow_store.ratio",
        "4",
        SettingKind::Number(2, 1_000),
        "factor by which a slow store's fsync latency exceeds that of a majority of the stores",
    );
    fn slow_store_recovery_ms: Number = timeout(
        "slow_store.recovery_ms",
        "30000",
        "milliseconds without slow fsyncs or faults after which a slow or failing store may lead \
         again; doubles with each relapse",
    );
    fn placement_rules: Text = setting(
        RULES,
        "",
        SettingKind::Text(16 * 1024),
        "placement rules, such as `1 learner where tier=analytics; 3 voters from \"a\" to \"b\"`",
    );
    fn placement_levels: Text = setting(
        LEVELS,
        "zone,rack,host",
        SettingKind::Text(256),
        "store labels that define failure domains, from widest to narrowest",
    );
    fn balance_manual_hold_ms: Number = setting(
        super::MANUAL_HOLD,
        "60000",
        SettingKind::Number(0, DAY),
        "milliseconds for which balancing leaves a leader where `region transfer-leader` has put it",
    );
    fn balance_leaders_percent: Number = setting(
        "balance.leaders_percent",
        "4",
        PERCENT,
        "tolerated difference in leader count between stores, in percent of the mean",
    );
    fn balance_replicas_percent: Number = setting(
        "balance.replicas_percent",
        "4",
        PERCENT,
        "tolerated difference in replica count between stores, in percent of the mean",
    );
    fn balance_bytes_percent: Number = setting(
        "balance.bytes_percent",
        "10",
        PERCENT,
        "tolerated difference in bytes between stores, in percent of the mean",
    );
    fn hot_share_percent: Number = setting(
        "hot.share_percent",
        "10",
        PERCENT,
        "load beyond the mean, in percent, at which a store is overloaded and its hot regions are \
         moved; values below 2 count as 2",
    );
    fn hot_split_load: Number = setting(
        super::SPLIT_LOAD,
        "1000",
        SettingKind::Number(0, 1_000_000_000),
        "minimum load of a region that is split by load, in keys written per second; every 8 keys \
         or KiB read and every KiB written add as much load as one key written, and a write counts once per \
         voter if its replicas overload a store; 0: never split by load",
    );
    fn hot_split_after_ms: Number = setting(
        super::SPLIT_AFTER,
        "10000",
        SettingKind::Number(1_000, 600_000),
        "milliseconds for which a store must be overloaded before its regions are moved or split; \
         a full-size replica waits three times as long",
    );
    fn store_limit_additions: Number = setting(
        super::ADDITIONS,
        "15",
        SettingKind::Number(0, 100_000),
        "maximum rate of adding replicas to a store, in full-size regions per minute; the \
         default is multiplied by a quarter of its cores, and any other value is not",
    );
    fn store_limit_removals: Number = setting(
        super::REMOVALS,
        "15",
        SettingKind::Number(0, 100_000),
        "maximum rate of removing replicas from a store, in full-size regions per minute; the \
         default is multiplied by a quarter of its cores, and any other value is not",
    );
    fn store_limit_snapshots: Number = setting(
        "store_limit.snapshots",
        "8",
        SettingKind::Number(1, 10_000),
        "number of snapshots in flight to a store at which it gets no more replicas",
    );
    fn store_limit_arriving: Number = setting(
        "store_limit.arriving",
        "16",
        SettingKind::Number(1, 10_000),
        "maximum number of replicas being added to a store at once",
    );
    fn store_limit_free_percent: Number = setting(
        "store_limit.free_percent",
        "5",
        PERCENT,
        "minimum free disk space, in percent, for a store to get more replicas; near it, it sheds some",
    );
    fn merge_enabled: Switch = setting(
        "merge.enabled",
        ON,
        SettingKind::Switch,
        "on: small neighbouring regions are merged; off: only on request",
    );
    fn merge_max_bytes: Number = setting(
        "merge.max_bytes",
        "20971520",
        SettingKind::Number(0, 1 << 40),
        "maximum bytes in a region that is merged; the result may hold three times as many, \
         which must stay well below the stores' split.region_bytes",
    );
    fn merge_max_keys: Number = setting(
        "merge.max_keys",
        "200000",
        SettingKind::Number(0, 1 << 40),
        "maximum keys in a region that is merged; the result may hold three times as many, \
         which must stay well below the stores' split.region_keys",
    );
    fn merge_min_age_ms: Number = setting(
        "merge.min_age_ms",
        "3600000",
        SettingKind::Number(0, DAY),
        "milliseconds for which two regions must keep the same range and leader before they \
         are merged",
    );
    fn merge_at_once: Number = setting(
        "merge.at_once",
        "8",
        SettingKind::Number(0, 64),
        "maximum number of concurrent merges",
    );
    fn gc_retention_ms: Number = setting(
        RETENTION,
        "3600000",
        SettingKind::Number(1_000, 365 * DAY),
        "milliseconds for which old MVCC versions are kept; this limits the age of a \
         transaction or historical read, unless a client advances the safe point earlier",
    );
    fn consistency_interval_ms: Number = setting(
        "consistency.interval_ms",
        "86400000",
        SettingKind::Number(0, 365 * DAY),
        "milliseconds between two consistency checks of each region and of placement; 0: only on \
         request",
    );
    fn schedule_paused: Text = setting(
        PAUSED,
        "",
        SettingKind::Text(256),
        "comma-separated names of paused schedulers and checkers",
    );
}
