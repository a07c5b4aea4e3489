//! The optional header of a TSV file, which names the key and value columns. The fields still use
//! TSV's escapes.

use super::formats::TextRecord;
use super::lines::{BadLine, LineContent, LineSyntax, LineWarning};
use super::tables::is_identifier;

/// Words that often name a column.
const COLUMN_WORDS: [&str; 24] = [
    "amount",
    "category",
    "city",
    "code",
    "count",
    "country",
    "customer",
    "data",
    "date",
    "description",
    "email",
    "item",
    "label",
    "name",
    "price",
    "product",
    "quantity",
    "status",
    "text",
    "timestamp",
    "title",
    "type",
    "username",
    "value",
];

/// The positions of the columns, counted from 0.
#[derive(Clone, Copy)]
pub(super) struct TsvColumns {
    count: usize,
    key: usize,
    value: usize,
    encoding: Option<usize>,
    /// The names are in double quotes.
    quoted: bool,
}

impl TsvColumns {
    /// Parses `line` as a header; `None` unless it names both `key` and `value`.
    pub(super) fn from_header(line: &[u8]) -> Option<Self> {
        let find = |wanted: &[u8]| {
            fields(line).map(<[u8]>::trim_ascii).position(|name| {
                let unquoted = name.strip_prefix(b"\"").and_then(|name| name.strip_suffix(b"\""));
                unquoted.unwrap_or(name).eq_ignore_ascii_case(wanted)
            })
        };
        let (key, value, encoding) = (find(b"key")?, find(b"value")?, find(b"encoding"));
        Some(Self {
            count: fields(line).count(),
            key,
            value,
            encoding,
            quoted: line.contains(&b'"'),
        })
    }

    /// Returns whether the header belongs to CSV with TABs as delimiters.
    pub(super) fn is_csv(self) -> bool {
        self.quoted || self.encoding.is_some()
    }

    /// Returns whether the header is also a valid record of two fields.
    pub(super) fn could_be_record(self) -> bool {
        self.count == 2
    }

    /// Reads a line below the header.
    pub(super) fn read(self, line: &[u8], syntax: LineSyntax) -> LineContent {
        let row: Vec<&[u8]> = fields(line).collect();
        if row.len() > self.count || row.len() <= self.key.max(self.value) {
            return (Err(BadLine::TabFields { found: row.len(), expected: self.count }), None);
        }
        let (key, value) = (row[self.key], row[self.value]);
        let encoding = self.encoding.and_then(|column| row.get(column).copied());
        let (pair, warning) = match encoding.filter(|encoding| !encoding.trim_ascii().is_empty()) {
            Some(encoding) => {
                let [key, value, encoding] = [key, value, encoding].map(String::from_utf8_lossy);
                (TextRecord { key, value, encoding, expires: None }.decode(), None)
            }
            None => syntax.read(&[key, value].join(&b'\t')),
        };
        let known = [Some(self.key), Some(self.value), self.encoding];
        let has_more = (0..row.len()).any(|at| !row[at].is_empty() && !known.contains(&Some(at)));
        (pair, warning.or(has_more.then_some(LineWarning::Columns)))
    }
}

/// Guesses whether a first line names columns, such as `id` and `name`. Two arbitrary words are more
/// likely a record.
pub(super) fn looks_like_header(line: &[u8]) -> bool {
    let text = String::from_utf8_lossy(line);
    let names: Vec<&str> = text.trim().split('\t').map(|it| it.trim().trim_matches('"')).collect();
    let is_name = |name: &&str| {
        name.len() <= 64
            && name.starts_with(|c: char| c.is_alphabetic() || c == '_')
            && name.chars().all(|c| c.is_alphanumeric() || "_-. ()".contains(c))
    };
    // `name TAB Ada` is a likely record, so the first field alone counts only as an identifier.
    names.iter().all(is_name)
        && (names.len() > 2
            || names.iter().any(|name| is_identifier(name))
            || names.iter().skip(1).any(|name| is_column_name(name)))
}

/// Returns whether a cell is a usual name of a column.
pub(super) fn is_column_name(cell: &str) -> bool {
    let lower = cell.to_lowercase();
    is_identifier(cell)
        || COLUMN_WORDS.contains(&lower.rsplit(['_', ' ']).next().unwrap_or_default())
}

fn fields(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b'\t')
}
