//! Reads a configuration file. It is user input, so everything is validated and every error names
//! its line.

use std::path::Path;

use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

use super::value::{integer, integer_form};
use super::{flatten, get};
use crate::exit::{CliFailure, CliResult};

/// Suffix of the error for a file that is not valid TOML.
pub(super) const ADVICE: &str = "; correct it, or start without --config";

/// Reads the file's text, without any byte order mark.
///
/// # Errors
/// The file cannot be read, or is not UTF-8.
pub(super) fn read(path: &Path) -> CliResult<String> {
    let shown = path.display();
    let not_text =
        || CliFailure::error(format!("the configuration {shown} is not UTF-8; save it as UTF-8"));
    let text = std::fs::read_to_string(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData => not_text(),
        _ => CliFailure::error(format!(
            "cannot read the configuration {shown}: {error}; check the path"
        )),
    })?;
    // ASCII text in UTF-16 is also valid UTF-8, with a zero byte after each letter.
    if text.contains('\0') {
        return Err(not_text());
    }
    let without_bom = text.strip_prefix('\u{feff}').map(str::to_owned);
    Ok(without_bom.unwrap_or(text))
}

/// Parses the settings in a file, by key path.
///
/// # Errors
/// The file is not TOML, or has an unknown key or a value of the wrong type. Errors name the line.
pub(super) fn parse(path: &Path, text: &str, defaults: &Table) -> CliResult<Vec<(String, Value)>> {
    let document = DeTable::parse(text).map_err(|error| syntax_error(path, text, &error))?;
    let names: Vec<String> = flatten(defaults).into_iter().map(|(key, _)| key).collect();
    check(path, text, document.get_ref(), defaults, "", &names)?;
    let table: Table = toml::from_str(text).map_err(|error| syntax_error(path, text, &error))?;
    let converted = flatten(&table).into_iter().map(|(key, value)| {
        let is_number = get(defaults, &key).is_some_and(Value::is_integer);
        let number = value.as_str().filter(|_| is_number).and_then(|text| with_unit(&key, text));
        (key, number.map_or(value, Value::Integer))
    });
    Ok(converted.collect())
}

/// Parses a quoted duration or size. Rejects a plain number, which must be written without quotes.
fn with_unit(key: &str, text: &str) -> Option<i64> {
    integer(key, text).filter(|_| text.contains(char::is_alphabetic))
}

fn check(
    path: &Path,
    text: &str,
    table: &DeTable<'_>,
    defaults: &Table,
    prefix: &str,
    names: &[String],
) -> CliResult {
    // Check in file order, so that the first mistake is the one reported.
    let mut entries: Vec<(&Spanned<_>, &Spanned<DeValue<'_>>)> = table.iter().collect();
    entries.sort_by_key(|(key, _)| key.span().start);
    for (key, value) in entries {
        let name = format!("{prefix}{}", key.get_ref());
        match (defaults.get(key.get_ref().as_ref()), value.get_ref()) {
            (None, _) if get(defaults, key.get_ref()).is_some() => {
                return Err(CliFailure::error(format!(
                    "{} line {}: write `{}` without quotes, which make its dots part of the name",
                    path.display(),
                    line(text, key.span().start),
                    key.get_ref(),
                )));
            }
            (None, _) => {
                let near = nearest(&name, names)
                    .map_or_else(String::new, |near| format!(", did you mean `{near}`?"));
                return Err(CliFailure::error(format!(
                    "{} line {}: unknown key `{name}`{near} (`quorate config show node|store|placement` lists all keys)",
                    path.display(),
                    line(text, key.span().start),
                )));
            }
            (Some(Value::Table(section)), DeValue::Table(inner)) => {
                check(path, text, inner, section, &format!("{name}."), names)?;
            }
            (Some(Value::Integer(_)), DeValue::String(text))
                if with_unit(&name, text).is_some() => {}
            (Some(default), found) => {
                let wanted = kind(&name, default);
                if !has_same_type(default, found) {
                    return Err(CliFailure::error(format!(
                        "{} line {}: `{name}` must be {wanted}",
                        path.display(),
                        line(text, value.span().start),
                    )));
                }
            }
        }
    }
    Ok(())
}

/// Describes the type of a default value, for error messages.
fn kind(key: &str, default: &Value) -> String {
    let name = match default {
        Value::String(_) => "a string in quotes",
        Value::Integer(_) => return integer_form(key),
        Value::Float(_) => "a number",
        Value::Boolean(_) => "true or false",
        Value::Array(_) => "a list of strings in quotes",
        Value::Datetime(_) => "a date",
        Value::Table(_) => "a section",
    };
    name.to_owned()
}

fn has_same_type(default: &Value, found: &DeValue<'_>) -> bool {
    match default {
        Value::String(_) => matches!(found, DeValue::String(_)),
        Value::Integer(_) => matches!(found, DeValue::Integer(_)),
        Value::Float(_) => matches!(found, DeValue::Float(_) | DeValue::Integer(_)),
        Value::Boolean(_) => matches!(found, DeValue::Boolean(_)),
        Value::Array(_) => match found {
            DeValue::Array(items) => {
                items.iter().all(|item| matches!(item.get_ref(), DeValue::String(_)))
            }
            DeValue::String(_)
            | DeValue::Integer(_)
            | DeValue::Float(_)
            | DeValue::Boolean(_)
            | DeValue::Datetime(_)
            | DeValue::Table(_) => false,
        },
        Value::Datetime(_) => matches!(found, DeValue::Datetime(_)),
        Value::Table(_) => matches!(found, DeValue::Table(_)),
    }
}

fn syntax_error(path: &Path, text: &str, error: &toml::de::Error) -> CliFailure {
    let place =
        error.span().map_or_else(String::new, |span| format!(" line {}", line(text, span.start)));
    CliFailure::error(format!(
        "{}{place}: {}{ADVICE}",
        path.display(),
        error.message().replace('\n', ", ")
    ))
}

fn line(text: &str, at: usize) -> usize {
    1 + text.as_bytes().iter().take(at).filter(|byte| **byte == b'\n').count()
}

/// Returns the known name closest to `name`, if it is close enough to be a typo.
pub(super) fn nearest<'a>(name: &str, names: &'a [String]) -> Option<&'a str> {
    let last = name.rsplit('.').next().unwrap_or(name);
    let distance_to = |candidate: &str| {
        let tail = candidate.rsplit('.').next().unwrap_or(candidate);
        // A correct name in the wrong section counts as one edit.
        strsim::levenshtein(name, candidate).min(strsim::levenshtein(last, tail) + 1)
    };
    let (distance, best) = names
        .iter()
        .map(|candidate| (distance_to(candidate), candidate))
        .min_by_key(|(d, _)| *d)?;
    (distance <= 1 + last.chars().count() / 3).then_some(best.as_str())
}
