//! The formats of files, each of which keeps any bytes.
//!
//! TSV has the escapes of the command line. CSV and JSON lines are for other programs and have quoting
//! of their own: text stands in them as it is, and a record that is no text is in base64 and says so.

use std::borrow::Cow;
use std::io::{self, Write as _};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_client::KvPair;
use quorate_proto::key;
use quorate_proto::limits::{check_key, check_value};
use serde::{Deserialize, Serialize};

use super::lines::BadLine;

/// How records stand in a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum FileFormat {
    /// KEY TAB VALUE, both UTF-8 with \xNN for other bytes
    #[default]
    Tsv,
    /// Columns key, value and, for records in base64, encoding
    Csv,
    /// A JSON object a line, with the same fields
    #[value(alias = "ndjson")]
    Jsonl,
}

impl FileFormat {
    /// What the name of a file suggests.
    pub(super) fn of(path: &Path) -> Self {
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

    /// Records as text; `first`: at the top of a file.
    pub(super) fn encode(self, pairs: &[KvPair], first: bool) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        match self {
            Self::Tsv => {
                for (key, value) in pairs {
                    writeln!(text, "{}\t{}", tsv_field(key), tsv_field(value))?;
                }
            }
            Self::Csv => {
                let mut rows = csv::Writer::from_writer(&mut text);
                if first {
                    rows.write_record(["key", "value", "encoding"])?;
                }
                for record in pairs.iter().map(TextRecord::of) {
                    rows.write_record([&*record.key, &*record.value, &*record.encoding])?;
                }
                rows.flush()?;
            }
            Self::Jsonl => {
                for record in pairs.iter().map(TextRecord::of) {
                    serde_json::to_writer(&mut text, &record)?;
                    text.push(b'\n');
                }
            }
        }
        Ok(text)
    }
}

/// Also escapes what an import would take for an empty line, or for a spreadsheet's quotes.
fn tsv_field(bytes: &[u8]) -> String {
    match bytes {
        [first @ (b' ' | b'"'), rest @ ..] => format!("\\x{first:02x}{}", key::display(rest)),
        _ => key::display(bytes),
    }
}

/// A record of CSV or of JSON lines.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "an object")]
pub(super) struct TextRecord<'a> {
    pub(super) key: Cow<'a, str>,
    pub(super) value: Cow<'a, str>,
    /// Of key and value: empty, or `base64`.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub(super) encoding: Cow<'a, str>,
}

impl<'a> TextRecord<'a> {
    fn of((key, value): &'a KvPair) -> Self {
        let harmless = |c: char| !c.is_control() || c == '\n' || c == '\t';
        let text = |bytes| str::from_utf8(bytes).ok().filter(|text| text.chars().all(harmless));
        match text(key).zip(text(value)) {
            Some((key, value)) => {
                Self { key: key.into(), value: value.into(), encoding: "".into() }
            }
            None => Self {
                key: BASE64_STANDARD.encode(key).into(),
                value: BASE64_STANDARD.encode(value).into(),
                encoding: "base64".into(),
            },
        }
    }

    /// The bytes that it stands for.
    pub(super) fn decode(self) -> Result<KvPair, BadLine> {
        let bytes = |text: Cow<'_, str>| match self.encoding.trim() {
            "" => Ok(text.into_owned().into_bytes()),
            "base64" => BASE64_STANDARD.decode(text.trim()).map_err(|_| BadLine::Base64),
            _ => Err(BadLine::Encoding),
        };
        let (key, value) = (bytes(self.key)?, bytes(self.value)?);
        check_key(&key)?;
        check_value(&value)?;
        Ok((key.into(), value.into()))
    }
}

/// Reads one line of JSON lines.
pub(super) fn parse_json(line: &[u8]) -> Result<KvPair, BadLine> {
    let text = str::from_utf8(line).map_err(|_| BadLine::NotText)?;
    let record: TextRecord<'_> = serde_json::from_str(text).map_err(|error| {
        // The parser sees one line only, and quotes from it.
        let why: String = error.to_string().replace(" line 1 ", " ").chars().take(200).collect();
        BadLine::Json(key::display(why.as_bytes()))
    })?;
    record.decode()
}

#[cfg(test)]
#[path = "formats_tests.rs"]
mod tests;
