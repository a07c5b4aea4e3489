//! The import and export file formats. Each can represent arbitrary bytes.
//!
//! TSV uses the same `\xNN` escapes as command-line arguments. CSV and JSON lines are meant for
//! other programs and use their own quoting: text is written as it is, and a binary record is in
//! base64 and marked as such.
//!
//! A spreadsheet evaluates a cell that starts with `=`, `+`, `-` or `@` as a formula, unless it is a
//! negative number. To prevent that, TSV escapes the first character and CSV uses base64, so an
//! import still gets the same bytes back. The usual remedy, a leading apostrophe, would change the
//! data.

use std::borrow::Cow;
use std::io::{self, Write as _};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_client::bulk::BulkRecord;
use quorate_proto::key;
use quorate_proto::limits::{check_key, check_value};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::compression::has_gzip_name;
use super::expiry::{self, CSV_MARK};
use super::lines::{BadLine, is_name};
use crate::output::Encoding;

/// The format of an import or export file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum FileFormat {
    /// KEY TAB VALUE, both UTF-8 with \xNN for other bytes
    #[default]
    Tsv,
    /// Columns key, value and encoding (base64, or empty for plain text)
    Csv,
    /// One JSON object per line, with the same fields as CSV
    #[value(alias = "ndjson")]
    Jsonl,
}

/// How an export treats text that a spreadsheet would evaluate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Formulas {
    /// Writes it with the format's escapes.
    Escape,
    /// Writes it as it is.
    Allow,
}

impl Formulas {
    /// Returns whether a field that starts with `text` needs escaping.
    fn escapes_start(self, text: &str) -> bool {
        // Spreadsheets may trim spaces and quotes first; East Asian ones accept full-width signs.
        let signs = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
        let trimmed = text.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
        self == Self::Escape && trimmed.starts_with(signs) && !is_negative_number(text)
    }

    /// Returns whether a CSV field needs escaping. Depending on its locale, a spreadsheet also
    /// starts a cell after a semicolon, a TAB or a line end.
    fn escapes_csv(self, text: &str) -> bool {
        let starts_cell = |cell: &str| !cell.starts_with(' ') && self.escapes_start(cell);
        self.escapes_start(text) || text.split([';', '\t', '\n']).skip(1).any(starts_cell)
    }

    /// Returns whether a CSV row needs escaping. A spreadsheet that splits at semicolons joins the key
    /// and the value, so a value could continue a negative key with a call of a function or program.
    fn escapes_csv_row(self, key: &str, value: &str) -> bool {
        self.escapes_csv(key)
            || self.escapes_csv(value)
            || (value.contains(['(', '|']) && self.escapes_csv(&format!("{key},")))
    }
}

/// Returns whether all of `text` is a number such as `-30`, `-1.5` or `-1e5`.
fn is_negative_number(text: &str) -> bool {
    // The parser also accepts `-inf` and `-nan`, which a spreadsheet evaluates as names.
    text.starts_with('-')
        && text.contains(|c: char| c.is_ascii_digit())
        && text.parse::<f64>().is_ok()
}

impl FileFormat {
    /// Returns the format that a file's extension suggests, or the one before `.gz`.
    pub(super) fn from_extension(path: &Path) -> Self {
        let path = if has_gzip_name(path) { &path.with_extension("") } else { path };
        match path.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
            Some("csv") => Self::Csv,
            Some("jsonl" | "ndjson" | "json") => Self::Jsonl,
            Some(_) | None => Self::Tsv,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Tsv => "TSV",
            Self::Csv => "CSV",
            Self::Jsonl => "JSON lines",
        }
    }

    /// Encodes records. `first` means that they start the file, which may need a header.
    pub(crate) fn encode(
        self,
        records: &[BulkRecord],
        first: bool,
        formulas: Formulas,
    ) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        match self {
            Self::Tsv => {
                for BulkRecord { key, value, expires_ms } in records {
                    let key = tsv_field(key, formulas);
                    let value = tsv_field(value, formulas);
                    let line = format!("{key}\t{value}{}", expiry::tsv_suffix(*expires_ms));
                    let has_name = |name| is_name(&key, name) || is_name(&value, name);
                    let is_header = has_name("key") && has_name("value");
                    writeln!(text, "{}", if is_header { escape_first(&line) } else { line })?;
                }
            }
            Self::Csv => {
                let mut rows = csv::Writer::from_writer(&mut text);
                if first {
                    rows.write_record(["key", "value", "encoding"])?;
                }
                for record in records {
                    let record = TextRecord::for_csv(record, formulas);
                    rows.write_record([&*record.key, &*record.value, &*record.encoding])?;
                }
                rows.flush()?;
            }
            Self::Jsonl => {
                for record in records.iter().map(TextRecord::of) {
                    serde_json::to_writer(&mut text, &record)?;
                    text.push(b'\n');
                }
            }
        }
        Ok(text)
    }
}

/// Encodes a TSV field. Also escapes a first character that would make an import see a blank line,
/// or a spreadsheet see a quote or a formula.
fn tsv_field(bytes: &[u8], formulas: Formulas) -> String {
    let text = key::display(bytes);
    let is_special = text.starts_with([' ', '"']) || formulas.escapes_start(&text);
    if is_special { escape_first(&text) } else { text }
}

/// Writes the first character as `\xNN`. That character must not be a backslash, which already
/// starts an escape.
fn escape_first(text: &str) -> String {
    let (first, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
    first.bytes().map(|byte| format!("\\x{byte:02x}")).collect::<String>() + rest
}

/// A record of CSV or of JSON lines.
#[derive(Serialize)]
pub(super) struct TextRecord<'a> {
    pub(super) key: Cow<'a, str>,
    pub(super) value: Cow<'a, str>,
    /// The encoding of both key and value: empty, or `base64`.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) encoding: Cow<'a, str>,
    /// The expiry time. CSV has it in `encoding` instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expires: Option<String>,
}

impl<'a> TextRecord<'a> {
    fn of(record: &'a BulkRecord) -> Self {
        Self::encoded(record, Encoding::of([&record.key[..], &record.value[..]]))
    }

    fn encoded(record: &'a BulkRecord, encoding: Encoding) -> Self {
        Self {
            key: encoding.encode(&record.key),
            value: encoding.encode(&record.value),
            encoding: encoding.name().into(),
            expires: record.expires_ms.map(expiry::format_time),
        }
    }

    fn for_csv(record: &'a BulkRecord, formulas: Formulas) -> Self {
        let mut text = Self::of(record);
        if formulas.escapes_csv_row(&text.key, &text.value) {
            text = Self::encoded(record, Encoding::Base64);
            for field in [&mut text.key, &mut text.value] {
                // Base64 itself can start with a plus sign, so prepend a space, which an import trims.
                if field.starts_with('+') {
                    field.to_mut().insert(0, ' ');
                }
            }
        }
        if let Some(time) = text.expires.take() {
            let gap = if text.encoding.is_empty() { "" } else { " " };
            text.encoding = format!("{}{gap}{CSV_MARK}{time}", text.encoding).into();
        }
        text
    }

    /// Decodes and validates the record.
    pub(super) fn decode(self) -> Result<BulkRecord, BadLine> {
        let bytes = |text: Cow<'_, str>| match self.encoding.trim() {
            "" => Ok(text.into_owned().into_bytes()),
            "base64" => BASE64_STANDARD.decode(text.trim()).map_err(|_| BadLine::Base64),
            _ => Err(BadLine::Encoding),
        };
        let key = bytes(self.key)?;
        let value = bytes(self.value)?;
        check_key(&key)?;
        check_value(&value)?;
        let expires_ms = self.expires.as_deref().map(expiry::parse_time).transpose()?;
        Ok(BulkRecord { key: key.into(), value: value.into(), expires_ms })
    }
}

/// A line of a JSON lines file, in which the key and the value may be any JSON.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object")]
struct JsonRecord<'a> {
    #[serde(borrow)]
    key: &'a RawValue,
    #[serde(borrow)]
    value: &'a RawValue,
    #[serde(default)]
    encoding: Cow<'a, str>,
    expires: Option<String>,
}

/// Parses one line of a JSON lines file.
pub(super) fn parse_json(line: &str) -> Result<BulkRecord, BadLine> {
    let invalid = |error: serde_json::Error| BadLine::Json(json_error(&error));
    let JsonRecord { key, value, encoding, expires } =
        serde_json::from_str(line).map_err(invalid)?;
    if key.get().starts_with(['{', '[', 'n']) {
        return Err(BadLine::Json("the key is neither text nor a number".to_owned()));
    }
    if encoding.trim() == "base64" && ![key, value].iter().all(|it| it.get().starts_with('"')) {
        return Err(BadLine::Base64);
    }
    let key = json_text(key).map_err(invalid)?;
    let value = json_text(value).map_err(invalid)?;
    TextRecord { key: key.into(), value: value.into(), encoding, expires }.decode()
}

/// Returns the content of a string, and any other JSON as it is written, so that no number is
/// rounded.
pub(super) fn json_text(value: &RawValue) -> serde_json::Result<String> {
    let text = value.get();
    if text.starts_with('"') { serde_json::from_str(text) } else { Ok(text.to_owned()) }
}

/// Describes an error in one line of JSON.
pub(super) fn json_error(error: &serde_json::Error) -> String {
    // Drop the parser's line number, which is always 1. Truncate and escape its message, which may
    // quote the input.
    let why: String = error.to_string().replace(" line 1 ", " ").chars().take(200).collect();
    key::display(why.as_bytes())
}

#[cfg(test)]
#[path = "formats_tests.rs"]
mod tests;
