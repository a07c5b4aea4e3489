//! Reads ordinary tables for `kv import --key`: CSV or TSV with a header, or JSON objects.
//!
//! A row becomes a JSON object of strings in the order of its columns. No cell is taken for a number,
//! which would change `007`. A JSON record is stored as it is written, for the same reason.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead};

use csv::{ByteRecord, ReaderBuilder};
use quorate_client::KvPair;
use serde_json::Value;
use serde_json::value::RawValue;
use thiserror::Error;

use super::csv_rows::{DELIMITERS, RowReader};
use super::formats::{json_error, json_text};
use super::lines::{
    BadLine, Line, LineWarning, NAME_THE_ENCODING, excerpt, has_open_quote, unquoted,
};
use super::record_keys::KeyArgs;

/// Joins the parts of a key.
const SEPARATOR: &str = "/";
/// Maximum number of columns that a message lists.
const MAX_LISTED: usize = 30;

/// The fields of a JSON object.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// The error for a table that is imported without `--key`.
#[derive(Debug, Error)]
#[error("has the {noun} {}, not key and value", list(names))]
pub(super) struct NeedsKey {
    noun: &'static str,
    names: Vec<String>,
    /// Whether the file is in a valid format, so that all its lines count as skipped.
    pub(super) is_skipped: bool,
}

impl NeedsKey {
    /// Returns the error for a file with this first line, unless that is not text.
    pub(super) fn of_header(line: &[u8]) -> Option<Self> {
        if line.contains(&0) {
            return None;
        }
        let names = header(line, delimiter(line, &KeyArgs::default()));
        Some(Self { noun: "columns", names, is_skipped: false })
    }

    /// Returns the error for a file with this first line, if that is an object with other fields
    /// than those of a key and a value.
    pub(super) fn of_object(line: &[u8]) -> Option<Self> {
        let names: Vec<String> =
            serde_json::from_slice::<Fields<'_>>(line).ok()?.into_keys().collect();
        let has_others = names.iter().any(|name| !["key", "value", "encoding"].contains(&&**name));
        has_others.then_some(Self { noun: "fields", names, is_skipped: false })
    }

    /// Returns whether the first line could also be a key and its value.
    pub(super) fn has_two_columns(&self) -> bool {
        self.noun == "columns" && self.names.len() == 2
    }

    pub(super) fn has_several_names(&self) -> bool {
        self.names.len() > 1
    }
}

/// The error for a header without a column of `--key`.
#[derive(Debug, Error)]
#[error("has no column `{}` for --key: its first row has {}", excerpt(wanted.as_bytes()), list(names))]
pub(super) struct MissingColumn {
    wanted: String,
    names: Vec<String>,
}

impl From<NeedsKey> for io::Error {
    fn from(error: NeedsKey) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Formats a flag and its value for a shell.
pub(super) fn flag(name: &str, value: &str) -> String {
    let gap = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{gap}{}", crate::output::shell_word(value))
}

/// Returns whether a column's name suggests that it identifies its row.
pub(super) fn is_identifier(name: &str) -> bool {
    let lower = name.to_lowercase();
    let last_word = lower.rsplit(['_', ' ', '-', '.']).next().unwrap_or_default();
    ["id", "key", "uuid", "sku"].contains(&last_word) || name.ends_with("Id")
}

fn list(names: &[String]) -> String {
    let shown: Vec<String> =
        names.iter().take(MAX_LISTED).map(|it| excerpt(it.as_bytes())).collect();
    shown.join(", ") + if names.len() > MAX_LISTED { ", …" } else { "" }
}

fn header(line: &[u8], delimiter: u8) -> Vec<String> {
    let mut reader = ReaderBuilder::new().delimiter(delimiter).from_reader(line);
    let names = reader.byte_headers().into_iter().flatten();
    names.map(|name| String::from_utf8_lossy(name).trim().to_owned()).collect()
}

/// Returns the position of a column. Case matters only if it tells two columns apart.
pub(super) fn position(names: &[String], wanted: &str) -> Option<usize> {
    let exact = names.iter().position(|name| name == wanted);
    exact.or_else(|| names.iter().position(|name| name.to_lowercase() == wanted.to_lowercase()))
}

/// Returns the delimiter with which a header has the key's columns, or else the most columns.
pub(super) fn delimiter(line: &[u8], keys: &KeyArgs) -> u8 {
    let fit = |delimiter: &u8| {
        let names = header(line, *delimiter);
        let exists = |name: &str| names.len() > 1 && position(&names, name).is_some();
        (keys.names(exists).into_iter().all(exists), names.len())
    };
    DELIMITERS.into_iter().rev().max_by_key(fit).unwrap_or(b',')
}

/// Reads the header, and returns a reader of the rows below it. `has_quoting` says whether the file's
/// double quotes enclose cells, or are text.
///
/// # Errors
/// The header cannot be read, lacks a column of the key, or has a name twice.
pub(super) fn rows<R: BufRead>(
    mut reader: RowReader<R>,
    keys: &KeyArgs,
    has_quoting: bool,
) -> io::Result<impl FnMut() -> io::Result<Option<Line>> + use<R>> {
    let header = reader.next_with_text()?;
    if let Err(why) = reader.check_quotes() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("has a header with {why}")));
    }
    let columns = match header {
        Some(_) => Some(
            Columns::new(&reader.row, keys, has_quoting)
                .map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?,
        ),
        None => None,
    };
    Ok(move || {
        let Some(columns) = &columns else { return Ok(None) };
        let Some(number) = reader.next_with_text()? else { return Ok(None) };
        let pair = reader.check_quotes().and_then(|()| columns.pair(&reader.row));
        let warning = columns.warning(&reader.row).filter(|_| pair.is_ok());
        Ok(Some(Line { number, position: reader.position(), pair, warning }))
    })
}

/// The header of a table.
struct Columns {
    /// The names. A column without one is called `column3`.
    names: Vec<String>,
    /// Whether each column has a name in the file. Empty cells of the others are not stored.
    is_named: Vec<bool>,
    /// The positions of the key's columns.
    key: Vec<usize>,
    /// Whether the names have spaces around them.
    is_padded: bool,
    /// Whether double quotes enclose a cell, and are not a part of it.
    has_quoting: bool,
}

impl Columns {
    fn new(
        header: &ByteRecord,
        keys: &KeyArgs,
        has_quoting: bool,
    ) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let cells = header.iter().map(|it| str::from_utf8(it).ok().filter(|it| !it.contains('\0')));
        let cells: Vec<&str> = cells
            .collect::<Option<_>>()
            .ok_or_else(|| format!("has a header that is not UTF-8: {NAME_THE_ENCODING}"))?;
        let name = |(at, cell): (usize, &&str)| match cell.trim() {
            "" => format!("column{}", at + 1),
            name => name.to_owned(),
        };
        let names: Vec<String> = cells.iter().enumerate().map(name).collect();
        let find = |wanted: &str| {
            position(&names, wanted)
                .ok_or_else(|| MissingColumn { wanted: wanted.to_owned(), names: names.clone() })
        };
        let key = keys.names(|name| position(&names, name).is_some());
        let key = key.into_iter().map(find).collect::<Result<_, _>>()?;
        let mut distinct = BTreeSet::new();
        if let Some(name) = names.iter().find(|name| !distinct.insert(*name)) {
            let name = excerpt(name.as_bytes());
            return Err(format!("has two columns called `{name}`: rename one of them").into());
        }
        Ok(Self {
            is_named: cells.iter().map(|cell| !cell.trim().is_empty()).collect(),
            is_padded: cells.iter().any(|cell| *cell != cell.trim()),
            has_quoting,
            names,
            key,
        })
    }

    fn pair(&self, row: &ByteRecord) -> Result<KvPair, BadLine> {
        let cells: Vec<&str> = row
            .iter()
            .map(str::from_utf8)
            .collect::<Result<_, _>>()
            .map_err(|_| BadLine::NotUtf8)?;
        let (found, expected) = (cells.len(), self.names.len());
        // Spreadsheets end some rows with more delimiters than others.
        if self.is_named.iter().skip(found).any(|is_named| *is_named)
            || cells.iter().skip(expected).any(|cell| !cell.is_empty())
        {
            return Err(match self.has_quoting || found < expected {
                true => BadLine::Fields { found, expected },
                false => BadLine::QuotedTab { found, expected },
            });
        }
        let part = |at: &usize| {
            let cell = cells.get(*at).copied().filter(|cell| !cell.trim().is_empty());
            cell.ok_or_else(|| BadLine::EmptyKeyPart(excerpt(self.names[*at].as_bytes())))
        };
        let key = self.key.iter().map(part).collect::<Result<Vec<_>, _>>()?.join(SEPARATOR);
        let fields = self.names.iter().zip(&self.is_named).zip(&cells);
        let fields: Vec<String> = fields
            .filter(|((_, is_named), cell)| **is_named || !cell.is_empty())
            .map(|((name, _), cell)| format!("{}:{}", Value::from(&**name), Value::from(*cell)))
            .collect();
        Ok((key.into(), format!("{{{}}}", fields.join(",")).into()))
    }

    fn warning(&self, row: &ByteRecord) -> Option<LineWarning> {
        let has_spaces = |(at, cell): (usize, &[u8])| {
            cell != cell.trim_ascii() && (self.is_padded || self.key.contains(&at))
        };
        if self.key.iter().all(|at| row.get(*at).is_some_and(|it| is_name(it, &self.names[*at]))) {
            return Some(LineWarning::Header);
        }
        let is_quoted = |cell: &[u8]| str::from_utf8(cell).ok().and_then(unquoted).is_some();
        if !self.has_quoting && row.iter().any(is_quoted) {
            return Some(LineWarning::Quoted);
        }
        if !self.has_quoting && row.iter().any(has_open_quote) {
            return Some(LineWarning::OpenQuote);
        }
        row.iter().enumerate().any(has_spaces).then_some(LineWarning::Spaces)
    }
}

/// Returns whether a cell repeats the name of its column. Each of several joined files may also have
/// brought its byte order mark.
pub(super) fn is_name(cell: &[u8], name: &str) -> bool {
    let cell = cell.strip_prefix("\u{feff}".as_bytes()).unwrap_or(cell);
    cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes())
}

/// Parses a line with a JSON object, and takes its key from the fields that `keys` names.
pub(super) fn parse_object(line: &[u8], keys: &KeyArgs) -> Result<KvPair, BadLine> {
    let text = str::from_utf8(line).map_err(|_| BadLine::NotUtf8)?.trim();
    let fields: Fields<'_> =
        serde_json::from_str(text).map_err(|error| BadLine::NotObject(json_error(&error)))?;
    let part = |name: &str| {
        let shown = || excerpt(name.as_bytes());
        let value = field(&fields, name).ok_or_else(|| {
            let fields = list(&fields.keys().cloned().collect::<Vec<_>>());
            BadLine::MissingKeyPart { name: shown(), fields }
        })?;
        if value.get().starts_with(['{', '[']) {
            return Err(BadLine::NestedKeyPart(shown()));
        }
        let part = json_text(value).map_err(|error| BadLine::NotObject(json_error(&error)))?;
        match value.get() == "null" || part.trim().is_empty() {
            true => Err(BadLine::EmptyKeyPart(shown())),
            false => Ok(part),
        }
    };
    let names = keys.names(|name| fields.contains_key(name));
    let key = names.into_iter().map(part).collect::<Result<Vec<_>, _>>()?.join(SEPARATOR);
    Ok((key.into(), text.to_owned().into()))
}

/// Returns a field by its name, or by a path such as `user.id`.
fn field<'a>(fields: &Fields<'a>, name: &str) -> Option<&'a RawValue> {
    fields.get(name).copied().or_else(|| {
        let (outer, inner) = name.split_once('.')?;
        let outer: &'a RawValue = fields.get(outer).copied()?;
        field(&serde_json::from_str::<Fields<'a>>(outer.get()).ok()?, inner)
    })
}

#[cfg(test)]
#[path = "tables_tests.rs"]
mod tests;
