//! Checks that the tables in `docs/settings.md` match the settings in the code.
//!
//! The page first shows the settings that an operator may need, which the `COMMON_` lists name in
//! the page's order. Every other setting of the cluster, a store or a member is under "Advanced".

use quorate_placement::core::replicated::settings::{DEFINITIONS, SettingKind};
use quorate_tidy::{Workspace, tables};

use super::*;
use crate::output;

const COMMON_CLUSTER_KEYS: &[&str] = &[
    "replicas",
    "cluster_version",
    "placement.rules",
    "placement.levels",
    "gc.retention_ms",
    "store.down_ms",
    "store_limit.additions",
    "store_limit.removals",
    "consistency.interval_ms",
    "schedule.paused",
];

const COMMON_STORE_KEYS: &[&str] = &[
    "memory_mib",
    "data",
    "listen",
    "advertise",
    "status_address",
    "http_hosts",
    "placement",
    "labels",
    "tls.ca",
    "tls.cert",
    "tls.key",
    "tls.mode",
    "tls.client_auth",
    "tls.node_names",
    "insecure",
    "require_encryption",
    "log.level",
    "log.file",
    "log.format",
    "log.slow_request_ms",
    "shutdown_secs",
    "engine.reserve_mib",
    "limits.connections",
    "snapshot.send_mib_per_sec",
    "snapshot.receive_mib_per_sec",
];

const COMMON_PLACEMENT_KEYS: &[&str] = &[
    "id",
    "name",
    "data",
    "listen",
    "advertise",
    "status_address",
    "http_hosts",
    "members",
    "join",
    "initial_stores",
    "replicas",
    "insecure",
    "require_encryption",
    "shutdown_secs",
    "limits.connections",
];

/// Formats a default value, adding a human-readable form for sizes and durations.
fn format_with_unit(key: &str, text: &str) -> String {
    let unit = text.parse::<u64>().ok().and_then(|number| {
        if key.ends_with("bytes") && number >= 1024 {
            Some(output::bytes(number).replace(".0 ", " "))
        } else if key.ends_with("_ms") && number >= 10_000 {
            let units = [(3_600_000, "h"), (60_000, "min"), (1_000, "s")];
            let (length, unit) = units.into_iter().find(|(length, _)| number % length == 0)?;
            Some(format!("{} {unit}", number / length))
        } else {
            None
        }
    });
    match unit {
        Some(unit) => format!("`{text}` ({unit})"),
        None if text.is_empty() => "empty".to_owned(),
        None => format!("`{text}`"),
    }
}

fn cluster_table() -> String {
    let mut table = "| Name | Default | Takes | Meaning |\n|---|---|---|---|\n".to_owned();
    for setting in DEFINITIONS {
        let allowed_values = match setting.kind {
            SettingKind::Odd => "1, 3, 5 or 7".to_owned(),
            SettingKind::Number(_, max) => format!("{} to {max}", setting.minimum),
            SettingKind::Switch => "`on` or `off`".to_owned(),
            SettingKind::Text(max) => format!("a text of up to {max} bytes"),
        };
        let (name, default) =
            (format!("`{}`", setting.name), format_with_unit(setting.name, setting.default));
        table += &tables::row([name.as_str(), &default, &allowed_values, setting.help]);
    }
    table
}

fn process_table<S: Settings>(
    keys: impl Iterator<Item = &'static (&'static str, &'static str)>,
) -> String {
    let defaults = defaults::<S>().unwrap();
    let mut table = "| Key | Default | Meaning |\n|---|---|---|\n".to_owned();
    for (key, help) in keys {
        let default = match S::DERIVED.contains(key) {
            true => "[derived](#derived-defaults)".to_owned(),
            false => format_with_unit(key, &format_flag_value(get(&defaults, key).unwrap())),
        };
        // The page states this rule instead of listing flags and variables.
        assert_eq!(flag(key), key.replace(['.', '_'], "-"));
        assert_eq!(variable(key), format!("QUORATE_{}", key.replace('.', "_").to_uppercase()));
        let name = format!("`{key}`");
        table += &tables::row([name.as_str(), &default, help]);
    }
    table
}

/// Renders a member's settings, without the `tls` and `log` rows that equal a store's.
fn placement_table() -> String {
    let store = process_table::<StoreConfig>(help::<StoreConfig>());
    let table = process_table::<PlacementConfig>(help::<PlacementConfig>());
    let is_shared = |row: &str| {
        (row.starts_with("| `tls.") || row.starts_with("| `log.")) && store.contains(row)
    };
    table.split_inclusive('\n').filter(|row| !is_shared(row)).collect()
}

/// The two parts of a table of settings, each with the table's header.
struct SplitTable {
    common: String,
    advanced: String,
}

/// Separates the rows of `common_keys` from all other rows.
///
/// # Panics
/// If one of those keys has no row.
fn split_table(table: &str, common_keys: &[&str]) -> SplitTable {
    let lines: Vec<&str> = table.split_inclusive('\n').collect();
    let (header, rows) = lines.split_at(2);

    let mut common = header.concat();
    for key in common_keys {
        let row = rows.iter().find(|row| key_of_row(row) == *key);
        common.push_str(row.unwrap_or_else(|| panic!("there is no setting {key}")));
    }

    let mut advanced = header.concat();
    for row in rows {
        if !common_keys.contains(&key_of_row(row)) {
            advanced.push_str(row);
        }
    }
    SplitTable { common, advanced }
}

/// Returns the key of a row, which is its first text in backticks.
fn key_of_row(row: &str) -> &str {
    row.split('`').nth(1).unwrap()
}

/// Renders the table of the numeric settings that have bounds.
fn ranges_table<S: Settings>() -> String {
    let mut table = "| Key | At least | At most |\n|---|---|---|\n".to_owned();
    for SettingRange { key, min, max, .. } in S::RANGES {
        let is_capped = ![u64::MAX, u32::MAX.into()].contains(max);
        if *min > 0 || is_capped {
            let max =
                if is_capped { format_with_unit(key, &max.to_string()) } else { "any".to_owned() };
            let (name, min) = (format!("`{key}`"), format_with_unit(key, &min.to_string()));
            table += &tables::row([name.as_str(), &min, &max]);
        }
    }
    table
}

fn dynamic_table() -> String {
    fn keys<S: Settings>() -> String {
        dynamic::keys::<S>().map(|key| format!("`{key}`")).collect::<Vec<_>>().join(", ")
    }
    "| Process | Dynamic settings |\n|---|---|\n".to_owned()
        + &tables::row(["store", &keys::<StoreConfig>()])
        + &tables::row(["placement member", &keys::<PlacementConfig>()])
}

#[test]
fn settings_page_lists_every_setting() {
    let cluster = split_table(&cluster_table(), COMMON_CLUSTER_KEYS);
    let store_table = process_table::<StoreConfig>(help::<StoreConfig>());
    let store = split_table(&store_table, COMMON_STORE_KEYS);
    let placement = split_table(&placement_table(), COMMON_PLACEMENT_KEYS);
    let tables = [
        ("cluster", cluster.common),
        ("dynamic", dynamic_table()),
        ("node", process_table::<NodeConfig>(NodeConfig::HELP.iter())),
        ("etcd", process_table::<EtcdConfig>(EtcdConfig::HELP.iter())),
        ("store", store.common),
        ("placement", placement.common),
        ("cluster tuning", cluster.advanced),
        ("store tuning", store.advanced),
        ("placement tuning", placement.advanced),
        ("store ranges", ranges_table::<StoreConfig>()),
        ("placement ranges", ranges_table::<PlacementConfig>()),
    ];
    let command = "cargo test -p quorate-commands settings_page_lists";
    let checked =
        tables::check_tables(&Workspace::open().unwrap(), "docs/settings.md", &tables, command);
    checked.unwrap_or_else(|error| panic!("{error}"));
}
