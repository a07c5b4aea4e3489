//! Reads the rows of an ordinary table for `kv import --key`: CSV or TSV with a header, or JSON objects.
//!
//! A row becomes a JSON object of strings in the order of its columns. No cell is taken for a number,
//! which would change `007`. A JSON record is stored as it is written, for the same reason.

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::KvPair;
use serde_json::Value;
use serde_json::value::RawValue;

use super::header::{Header, check_unpadded, list};
use super::record_keys::{KeyArgs, KeyPart, join};
use super::rows::{Cell, ReadError};
use crate::kv::formats::{json_error, json_text};
use crate::kv::lines::{BadLine, excerpt};

/// The fields of a JSON object.
pub(super) type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// The columns of a table in CSV or TSV.
pub(super) struct TableColumns {
    header: Header,
    /// The name of each column's field.
    fields: Vec<String>,
    /// The positions of the key's columns.
    key: Vec<usize>,
    /// The number of cells up to the last named column, which every row must have.
    required: usize,
}

impl TableColumns {
    /// Reads the header. Fails if it lacks a column of the key, or has a name twice.
    pub(super) fn new(cells: &[Cell<'_>], keys: &KeyArgs) -> Result<Self, ReadError> {
        let header = Header::new(cells);
        let key = keys.positions(&header).map_err(|missing| {
            ReadError::Refused(format!(
                "has no column `{}` for --key: its first row has {}; if that is a title, --skip the \
                 lines above the header",
                excerpt(missing.as_bytes()),
                list(&header.names)
            ))
        })?;
        let fields = Vec::from_iter((0..cells.len()).map(|at| header.name(at)));
        let mut distinct = BTreeSet::new();
        if let Some(name) = fields.iter().find(|name| !distinct.insert(*name)) {
            let name = excerpt(name.as_bytes());
            let message = format!("has two columns called `{name}`: rename one of them");
            return Err(ReadError::Refused(message));
        }
        let last_named = header.names.iter().rposition(|name| !name.is_empty());
        let required = key.iter().copied().chain(last_named).max().map_or(0, |last| last + 1);
        Ok(Self { header, fields, key, required })
    }

    pub(super) fn pair(&self, cells: &[Cell<'_>]) -> Result<KvPair, BadLine> {
        self.header.check(cells, self.required)?;
        let part = |at: &usize| KeyPart { name: &self.fields[*at], text: &*cells[*at].text };
        let key = join(&Vec::from_iter(self.key.iter().map(part)))?;
        self.key.iter().try_for_each(|at| check_unpadded(&cells[*at]))?;
        let mut members = Vec::new();
        for ((field, name), cell) in self.fields.iter().zip(&self.header.names).zip(cells) {
            if !name.is_empty() || !cell.text.is_empty() {
                members.push(format!("{}:{}", Value::from(&**field), Value::from(&*cell.text)));
            }
        }
        Ok((key, format!("{{{}}}", members.join(",")).into()))
    }
}

/// Parses a line with a JSON object, and takes its key from the fields that `keys` names.
pub(super) fn parse_object(line: &str, keys: &KeyArgs) -> Result<KvPair, BadLine> {
    let line = line.trim();
    let invalid = |error| BadLine::NotObject(json_error(&error));
    let fields: Fields<'_> = serde_json::from_str(line).map_err(invalid)?;
    let mut parts = Vec::new();
    for name in keys.names(|name| fields.contains_key(name)) {
        let shown = || excerpt(name.as_bytes());
        let value = field(&fields, name).ok_or_else(|| BadLine::MissingKeyPart {
            name: shown(),
            fields: list(fields.keys()),
        })?;
        if value.get().starts_with(['{', '[']) {
            return Err(BadLine::NestedKeyPart(shown()));
        }
        if value.get() == "null" {
            return Err(BadLine::EmptyKeyPart(shown()));
        }
        parts.push(KeyPart { name, text: json_text(value).map_err(invalid)? });
    }
    Ok((join(&parts)?, line.to_owned().into()))
}

/// Returns a field by its name, or by a path such as `user.id`.
fn field<'a>(fields: &Fields<'a>, name: &str) -> Option<&'a RawValue> {
    fields.get(name).copied().or_else(|| {
        let (outer, inner) = name.split_once('.')?;
        let outer: &'a RawValue = fields.get(outer).copied()?;
        field(&serde_json::from_str::<Fields<'a>>(outer.get()).ok()?, inner)
    })
}
