//! Pins the cluster settings that older logs may contain.
//!
//! A change of settings is validated when it is applied, and a value that equals the default is not
//! stored. So the name, the kind and the default of a setting all decide what a member writes.

use quorate_placement::core::replicated::command::CommandOutcome;
use quorate_placement::core::replicated::settings::SettingKind::{Number, Odd, Switch, Text};
use quorate_placement::core::replicated::settings::{self, SettingKind};
use quorate_proto::version::KNOWN_VERSION;

use super::set;
use crate::support::TestState;

const DAY: u64 = 86_400_000;
const MILLIS: SettingKind = Number(1, DAY);
const PERCENT: SettingKind = Number(0, 100);

/// The settings of 0.1.8, which include those of all earlier releases, unchanged.
const RELEASED: &[(&str, &str, SettingKind)] = &[
    ("balance.bytes_percent", "10", PERCENT),
    ("balance.leaders_percent", "4", PERCENT),
    ("balance.manual_hold_ms", "60000", Number(0, DAY)),
    ("balance.replicas_percent", "4", PERCENT),
    ("consistency.interval_ms", "86400000", Number(0, 365 * DAY)),
    ("gc.retention_ms", "3600000", Number(1_000, 365 * DAY)),
    ("hot.share_percent", "10", PERCENT),
    ("hot.split_after_ms", "10000", Number(1_000, 600_000)),
    ("hot.split_load", "1000", Number(0, 1_000_000_000)),
    ("lifecycle.catch_up_ms", "600", MILLIS),
    ("lifecycle.contact_ms", "5000", MILLIS),
    ("lifecycle.join_ms", "30000", MILLIS),
    ("lifecycle.max_lag", "1024", Number(0, 10_000_000)),
    ("lifecycle.pairing_ms", "120000", MILLIS),
    ("lifecycle.promotion_ms", "300000", MILLIS),
    ("lifecycle.stable_ms", "2000", Number(0, DAY)),
    ("lifecycle.stall_ms", "60000", MILLIS),
    ("lifecycle.zombie_ms", "600000", MILLIS),
    ("merge.at_once", "8", Number(0, 64)),
    ("merge.enabled", "on", Switch),
    ("merge.max_bytes", "20971520", Number(0, 1 << 40)),
    ("merge.max_keys", "200000", Number(0, 1 << 40)),
    ("merge.min_age_ms", "3600000", Number(0, DAY)),
    ("placement.levels", "zone,rack,host", Text(256)),
    ("placement.rules", "", Text(16 * 1024)),
    ("replicas", "3", Odd),
    ("schedule.paused", "", Text(256)),
    ("slow_store.enabled", "on", Switch),
    ("slow_store.min_fsync_ms", "10", Number(1, 60_000)),
    ("slow_store.ratio", "4", Number(2, 1_000)),
    ("slow_store.recovery_ms", "30000", MILLIS),
    ("store.down_ms", "1800000", MILLIS),
    ("store.suspect_ms", "20000", MILLIS),
    ("store_limit.additions", "15", Number(0, 100_000)),
    ("store_limit.arriving", "16", Number(1, 10_000)),
    ("store_limit.free_percent", "5", PERCENT),
    ("store_limit.removals", "15", Number(0, 100_000)),
    ("store_limit.snapshots", "8", Number(1, 10_000)),
];

#[test]
fn released_settings_keep_their_names_defaults_and_kinds() {
    for (name, default, kind) in RELEASED {
        let definition = settings::find(name).unwrap();
        assert_eq!((definition.default, definition.kind), (*default, *kind), "{name}");
    }
}

#[test]
fn a_raise_to_any_version_applies() {
    let mut machine = TestState::founded_at(1);
    for version in 1..=KNOWN_VERSION {
        let outcome = machine.replay(set("cluster_version", &version.to_string()));
        assert_eq!(outcome, CommandOutcome::Done);
        assert_eq!(machine.reloaded().cluster().unwrap().version, version);
    }
}
