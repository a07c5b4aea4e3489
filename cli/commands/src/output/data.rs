//! Prints stored keys and values so that a program gets their exact bytes.
//!
//! JSON and CSV hold only text. A record in them has its keys and values either all as they are, or
//! all in base64, which its field `encoding` then says. Neither form has `\xNN` escapes.

use std::borrow::Cow;
use std::io::{self, IsTerminal as _, Write as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_proto::key;
use serde_json::{Value, json};

use super::{Format, emit, note, write_failure};
use crate::exit::CliResult;

/// The encoding of all keys and values of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Text,
    Base64,
}

impl Encoding {
    /// Returns `Text` if all fields are UTF-8 whose only control characters are line feeds and tabs.
    pub(crate) fn of<'a>(fields: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let is_harmless = |c: char| !c.is_control() || c == '\n' || c == '\t';
        let is_text = |field| str::from_utf8(field).is_ok_and(|text| text.chars().all(is_harmless));
        if fields.into_iter().all(is_text) { Self::Text } else { Self::Base64 }
    }

    /// Returns the content of the field `encoding`, which is empty for text.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Text => "",
            Self::Base64 => "base64",
        }
    }

    /// Encodes one of the fields for which [`Self::of`] has chosen this encoding.
    pub(crate) fn encode(self, field: &[u8]) -> Cow<'_, str> {
        match self {
            Self::Text => String::from_utf8_lossy(field),
            Self::Base64 => BASE64_STANDARD.encode(field).into(),
        }
    }
}

/// Adds keys and values to a JSON object, under their names and encoded as in an export. `None`
/// becomes `null`. Pass all of an object's keys and values in one call, because they share the field
/// `encoding`.
pub(crate) fn json_record(mut object: Value, fields: &[(&str, Option<&[u8]>)]) -> Value {
    let encoding = Encoding::of(fields.iter().filter_map(|(_, field)| *field));
    for (name, field) in fields {
        object[*name] = json!(field.map(|field| encoding.encode(field)));
    }
    if encoding == Encoding::Base64 {
        object["encoding"] = json!(encoding.name());
    }
    object
}

/// Returns the JSON object of a key and its value.
pub(crate) fn json_pair(key: &[u8], value: Option<&[u8]>) -> Value {
    json_record(json!({}), &[("key", Some(key)), ("value", value)])
}

/// Prints a single value and a newline, for any format but JSON. A pipe or file gets the stored
/// bytes. A terminal or a table gets escapes, and if there are any, a note that ends with `advice`.
///
/// # Errors
/// Stdout cannot be written.
pub(crate) fn emit_value(value: &[u8], format: Format, advice: &str) -> CliResult {
    if format != Format::Table && !io::stdout().is_terminal() {
        return emit_bytes(&[value, b"\n"].concat());
    }
    let shown = key::display(value);
    emit(&format!("{shown}\n"))?;
    if shown.as_bytes() != value {
        note(&format!("note: the value is shown with escapes; {advice}"));
    }
    Ok(())
}

/// Writes to stdout without escaping anything.
///
/// # Errors
/// Stdout cannot be written.
pub(crate) fn emit_bytes(bytes: &[u8]) -> CliResult {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(write_failure)
}
