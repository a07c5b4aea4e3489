//! Reads and checks the value of one setting, in the same way whether it comes from the config
//! file, the environment or a flag.

use quorate_placement::core::replicated::settings::SettingUnit;
use quorate_server::ranges::{SettingRange, UNLIMITED};
use toml::{Table, Value};

use super::{Setting, Settings, get, set};
use crate::exit::{CliFailure, CliResult};
use crate::{local_path, logging};

/// Parses an integer for the setting `key`. Also accepts a duration or size if the key has a unit.
pub(super) fn integer(key: &str, text: &str) -> Option<i64> {
    // Accept a negative number here, so that `check` can reject it and name its origin.
    text.parse().ok().or_else(|| i64::try_from(SettingUnit::of(key).parse(text)?).ok())
}

/// Describes what [`integer`] accepts.
pub(super) fn integer_form(key: &str) -> String {
    format!("a whole number{}", SettingUnit::of(key).hint())
}

/// Sets `key` in the table, parsing `text` as the type of the key's default value.
pub(super) fn assign(table: &mut Table, key: &str, text: &str, source: &str) -> CliResult {
    let Some(default) = get(table, key) else { return Ok(()) };
    let type_error = |what: &str| CliFailure::error(format!("{source}={text:?} is not {what}"));
    let value = match default {
        Value::String(_) => Value::String(text.to_owned()),
        Value::Integer(_) => {
            Value::Integer(integer(key, text).ok_or_else(|| type_error(&integer_form(key)))?)
        }
        Value::Float(_) => Value::Float(text.parse().map_err(|_| type_error("a number"))?),
        Value::Boolean(_) => Value::Boolean(text.parse().map_err(|_| type_error("true or false"))?),
        Value::Array(_) => {
            let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
            Value::Array(parts.map(|part| Value::String(part.to_owned())).collect())
        }
        Value::Datetime(_) | Value::Table(_) => return Err(type_error("settable from text")),
    };
    set(table, key, value);
    Ok(())
}

/// Describes the range of the numeric setting `key`.
pub(super) fn describe_range<S>(ranges: &[SettingRange<S>], key: &str) -> String {
    let range = ranges.iter().find(|range| range.key == key);
    match range.map_or((0, UNLIMITED), |range| (range.min, range.max)) {
        (min, UNLIMITED) => format!("{min} or more"),
        (min, max) => format!("{min} to {max}"),
    }
}

/// Rejects a value that has the right type but is invalid. The error names the value's origin.
pub(super) fn check<S: Settings>(Setting { key, value, origin }: &Setting) -> CliResult {
    let valid = match (key.as_str(), value) {
        // Every number is a size, a count or a time.
        (_, Value::Integer(..0)) => S::valid_numbers(key),
        ("log.format", Value::String(format)) if format != "text" && format != "json" => {
            "text or json".to_owned()
        }
        ("log.level", Value::String(level)) => {
            let checked = logging::check_levels(level).and_then(|()| logging::filter(level));
            let with_origin = |failure: CliFailure| format!("{origin}: {}", failure.message);
            return checked.map(drop).map_err(|failure| CliFailure::error(with_origin(failure)));
        }
        // The process creates these paths.
        ("data" | "log.file", Value::String(path)) => {
            let with_origin = |why| CliFailure::error(format!("{key} ({origin}): {why}"));
            return local_path::check_new(path.as_ref()).map_err(with_origin);
        }
        _ => return Ok(()),
    };
    Err(CliFailure::error(format!("{key} is {value} ({origin}); write {valid}")))
}

/// Returns the value of a flag that may be given several times. The last value counts, so that a
/// wrapper's flags can be overridden. Labels and placement's addresses add up instead, and the last
/// label of each key counts.
pub(super) fn of_repeated_flag(key: &str, given: &[&str]) -> String {
    if !matches!(key, "labels" | "join" | "placement" | "http_hosts") || given.len() == 1 {
        return given.last().copied().unwrap_or_default().to_owned();
    }
    let name = |item: &str| item.split('=').next().unwrap_or_default().trim().to_owned();
    let mut items: Vec<&str> = Vec::new();
    for item in given.iter().flat_map(|text| text.split(',')).filter(|it| !it.is_empty()) {
        items.retain(|earlier| name(earlier) != name(item));
        items.push(item);
    }
    items.join(",")
}
