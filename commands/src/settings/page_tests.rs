//! Checks that the tables in `docs/settings.md` match the settings in the code.
#![allow(clippy::unwrap_used)]

use quorate_placement::core::replicated::settings::{DEFINITIONS, SettingKind};
use quorate_tidy::{Workspace, tables};

use super::*;
use crate::output;

/// Formats a default value, adding a human-readable form for sizes and durations.
fn shown(key: &str, text: &str) -> String {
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

fn of_cluster() -> String {
    let mut table = "| Name | Default | Takes | Meaning |\n|---|---|---|---|\n".to_owned();
    for known in DEFINITIONS {
        let allowed_values = match known.kind {
            SettingKind::Odd => "1, 3, 5 or 7".to_owned(),
            SettingKind::Number(_, max) => format!("{} to {max}", known.minimum),
            SettingKind::Switch => "`on` or `off`".to_owned(),
            SettingKind::Text(max) => format!("a text of up to {max} bytes"),
        };
        let (name, default) = (format!("`{}`", known.name), shown(known.name, known.default));
        table += &tables::row([name.as_str(), &default, &allowed_values, known.help]);
    }
    table
}

fn of_process<S: Settings>() -> String {
    let defaults = defaults::<S>().unwrap();
    let mut table =
        "| Key | Default | Flag | Variable | Meaning |\n|---|---|---|---|---|\n".to_owned();
    for (key, help) in help::<S>() {
        let default = match S::DERIVED.contains(key) {
            true => "[derived](#memory)".to_owned(),
            false => shown(key, &format_flag_value(get(&defaults, key).unwrap())),
        };
        let names =
            [format!("`{key}`"), format!("`--{}`", flag(key)), format!("`{}`", variable(key))];
        let [name, flag, variable] = &names;
        table += &tables::row([name.as_str(), &default, flag, variable, help]);
    }
    table
}

/// Renders the table of the numeric settings that have bounds.
fn of_ranges<S: Settings>() -> String {
    let mut table = "| Key | At least | At most |\n|---|---|---|\n".to_owned();
    for SettingRange { key, min, max, .. } in S::RANGES {
        let is_capped = ![u64::MAX, u32::MAX.into()].contains(max);
        if *min > 0 || is_capped {
            let max = if is_capped { shown(key, &max.to_string()) } else { "any".to_owned() };
            let (name, min) = (format!("`{key}`"), shown(key, &min.to_string()));
            table += &tables::row([name.as_str(), &min, &max]);
        }
    }
    table
}

fn of_dynamic() -> String {
    fn keys<S: Settings>() -> String {
        dynamic::keys::<S>().map(|key| format!("`{key}`")).collect::<Vec<_>>().join(", ")
    }
    "| Process | Dynamic settings |\n|---|---|\n".to_owned()
        + &tables::row(["store", &keys::<StoreConfig>()])
        + &tables::row(["placement member", &keys::<PlacementConfig>()])
}

#[test]
fn settings_page_lists_every_setting() {
    let tables = [
        ("cluster", of_cluster()),
        ("dynamic", of_dynamic()),
        ("store", of_process::<StoreConfig>()),
        ("placement", of_process::<PlacementConfig>()),
        ("store ranges", of_ranges::<StoreConfig>()),
        ("placement ranges", of_ranges::<PlacementConfig>()),
    ];
    let command = "cargo test -p quorate-commands settings_page_lists";
    let checked = tables::hold(&Workspace::open().unwrap(), "docs/settings.md", &tables, command);
    checked.unwrap_or_else(|wrong| panic!("{wrong}"));
}
