//! The reasons why a line of input is rejected, and the syntax of KEY TAB VALUE with `\xNN` escapes.

use quorate_client::KvPair;
use quorate_proto::key::{self, InvalidKey};
use quorate_proto::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES, OutOfBounds, check_key, check_value};
use thiserror::Error;

/// Maximum line length in bytes. JSON may take six bytes per byte of key or value, plus field
/// names.
pub(super) const MAX_LINE_BYTES: usize = 6 * (MAX_KEY_BYTES + MAX_VALUE_BYTES) + 1024;

/// The advice for a table that is imported as keys and values.
pub(super) const NAME_THE_KEY: &str =
    "to store each record whole as JSON, name the columns or fields that identify it with --key";
/// The advice for a cell of TSV that starts with a double quote.
pub(super) const CHOOSE_QUOTES: &str = "use --unquote if quotes enclose cells, as a spreadsheet \
    writes them, or --keep-quotes if they are text";

/// The reason why a line is invalid. The rest of the file is not affected.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum BadLine {
    /// There is no TAB.
    #[error("no TAB between key and value")]
    NoTab,
    /// The key is a transactional key of etcd's gateways.
    #[error("{}", super::etcd_keys::RESERVED)]
    EtcdKey,
    /// The line is not valid UTF-8.
    #[error("not UTF-8: save the file as UTF-8, or write other bytes as \\xNN")]
    NotText,
    /// The same in a file that is being imported.
    #[error(
        "not UTF-8: save the file as UTF-8 text, or name its encoding, as in --encoding \
         windows-1252 for Excel in Western Europe and the Americas"
    )]
    NotUtf8,
    /// The line is not valid in this encoding.
    #[error("not valid {0}: check --encoding")]
    WrongEncoding(&'static str),
    /// The line has a zero byte, which is not text.
    #[error(
        "a zero byte, as in a binary file or in UTF-16 without a byte order mark: save the file as \
         UTF-8 text, or name its encoding, as in --encoding utf-16le"
    )]
    ZeroByte,
    /// A quoted cell does not end at its closing quote.
    #[error(
        r#"a quoted cell does not end at its closing quote: within it, write "" for " and not \""#
    )]
    MisplacedQuote,
    /// A cell of TSV is in double quotes, which may or may not be a part of it.
    #[error("a cell is in double quotes: {CHOOSE_QUOTES}")]
    QuotedCell,
    /// This cell has spaces around it, which may or may not be a part of it.
    #[error("spaces around `{0}`: remove them, or put the cell in double quotes to keep them")]
    Spaces(String),
    /// Several records in one line.
    #[error("a carriage return separates records, unlike in other lines: end all lines alike")]
    CarriageReturn,
    /// The key has a bad escape.
    #[error("key: {0}")]
    Key(InvalidKey),
    /// The value has a bad escape.
    #[error(
        "value: bad escape at byte {at}: write \\xNN (two hex digits), or \\\\ for a backslash"
    )]
    Value {
        /// Byte offset in the value's text.
        at: usize,
    },
    /// Key or value cannot be stored.
    #[error(transparent)]
    OutOfBounds(#[from] OutOfBounds),
    /// The line is longer than any valid record.
    #[error("longer than the maximum line length, {MAX_LINE_BYTES} bytes")]
    LongLine,
    /// A row does not match its header.
    #[error(
        "{expected} fields expected, not {found}: a field with a delimiter needs double quotes"
    )]
    Fields {
        /// Number of fields in the row.
        found: usize,
        /// Number of fields in the header.
        expected: usize,
    },
    /// A line of keys and values in TSV has a cell too many.
    #[error("a TAB too many: write a TAB in a key or value as \\x09")]
    ExtraTab,
    /// A row of keys and values has text in this other column.
    #[error("the column `{0}` would be lost: remove it, or, {NAME_THE_KEY}")]
    OtherColumn(String),
    /// A JSON record has these fields, and not just a key and a value.
    #[error("has the fields {0}, not just key and value: {NAME_THE_KEY}")]
    OtherFields(String),
    /// A row repeats the header, as in files that were joined.
    #[error("repeats the header: remove the line")]
    RepeatedHeader,
    /// A row of a file without a header could be one.
    #[error(
        "could be a header: --skip the lines above it, or use --format tsv --no-header if it is a \
         record"
    )]
    LateHeader,
    /// The line is not a valid JSON record.
    #[error(r#"{0}: write one {{"key": "…", "value": "…"}} per line"#)]
    Json(String),
    /// The encoding is unknown.
    #[error("the `encoding` field is neither empty nor base64")]
    Encoding,
    /// The expiry time cannot be parsed.
    #[error("bad expiry time: write RFC 3339 with a zone, such as 2027-01-31T09:30:05Z")]
    Expiry,
    /// A record with an expiry time would become a transactional key.
    #[error(
        "has an expiry time, but transactional keys cannot expire: import it without --txn, or \
         remove the time to keep the key forever"
    )]
    ExpiringTxnKey,
    /// The record is marked as base64 but cannot be decoded.
    #[error("key or value is not base64: the `encoding` field applies to both")]
    Base64,
    /// A line of a table is not a JSON object.
    #[error("{0}: write one JSON object per line")]
    NotObject(String),
    /// A JSON record lacks a field of the key.
    #[error("no key: the field `{name}` is missing; this record has {fields}")]
    MissingKeyPart {
        /// The missing field.
        name: String,
        /// The record's fields.
        fields: String,
    },
    /// This column or field of the key has no value.
    #[error("no key: `{0}` is empty")]
    EmptyKeyPart(String),
    /// This field of the key is an object or an array.
    #[error("no key: `{0}` is neither text nor a number; write a field within it as {0}.NAME")]
    NestedKeyPart(String),
    /// This column or field of the key contains the separator, and is not the last.
    #[error(
        "`{0}` contains /, which would put the key under the prefix of other records: change it, \
         or make it the last part of --key"
    )]
    SlashInKeyPart(String),
    /// An earlier record of a table has the same key.
    #[error("the key {key} repeats line {first}: to keep both, add a column to --key")]
    RepeatedKey {
        /// The key, shortened.
        key: String,
        /// The line of the record that is kept.
        first: u32,
    },
}

/// Returns the escaped beginning of a name or a key, for a message.
pub(super) fn excerpt(bytes: &[u8]) -> String {
    const MAX_CHARS: usize = 80;
    let text = key::display(&bytes[..bytes.len().min(4 * (MAX_CHARS + 1))]);
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Returns whether a cell is the name of a column, in any letter case. The header of a file that was
/// appended to another may still have its byte order mark.
pub(super) fn is_name(cell: &str, name: &str) -> bool {
    cell.trim_start_matches('\u{feff}').trim().eq_ignore_ascii_case(name)
}

/// Parses one line, given without its line ending. Double quotes are text.
pub fn parse(line: &[u8]) -> Result<KvPair, BadLine> {
    if line.contains(&0) {
        return Err(BadLine::ZeroByte);
    }
    let text = str::from_utf8(line).map_err(|_| BadLine::NotText)?;
    let (key, value) = text.split_once('\t').ok_or(BadLine::NoTab)?;
    if value.contains('\t') {
        return Err(BadLine::ExtraTab);
    }
    unescape(key, value)
}

/// Replaces the escapes of a key and its value, and checks their lengths.
pub(super) fn unescape(key: &str, value: &str) -> Result<KvPair, BadLine> {
    let key = key::parse(key).map_err(BadLine::Key)?;
    let value = key::parse(value).map_err(|InvalidKey { at }| BadLine::Value { at })?;
    check_key(&key)?;
    check_value(&value)?;
    Ok((key.into(), value.into()))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn keys_and_values_have_the_same_escapes() {
        assert_eq!(
            parse(b"a\\x00b\tone\\x09two\\\\ \xc3\xa9"),
            Ok((Bytes::from_static(b"a\0b"), Bytes::from_static(b"one\ttwo\\ \xc3\xa9")))
        );
        assert_eq!(parse(b"k\t"), Ok((Bytes::from("k"), Bytes::new())));
    }

    #[test]
    fn every_kind_of_bad_line_has_its_own_error() {
        assert_eq!(parse(b"no tab"), Err(BadLine::NoTab));
        assert_eq!(parse(b"k\ta\tb"), Err(BadLine::ExtraTab));
        assert_eq!(parse(b"\tvalue"), Err(OutOfBounds::EmptyKey.into()));
        assert_eq!(parse(b"\xff\tvalue"), Err(BadLine::NotText));
        assert_eq!(parse(b"\0a\0\t\0b"), Err(BadLine::ZeroByte));
        assert_eq!(parse(b"a\\q\tvalue"), Err(BadLine::Key(InvalidKey { at: 1 })));
        assert_eq!(parse(b"a\tb\\x0"), Err(BadLine::Value { at: 1 }));
        let long = [vec![b'k'; MAX_KEY_BYTES + 1], b"\tv".to_vec()].concat();
        assert_eq!(parse(&long), Err(OutOfBounds::LongKey(MAX_KEY_BYTES + 1).into()));
        let long = [b"k\t".to_vec(), vec![b'v'; MAX_VALUE_BYTES + 1]].concat();
        assert_eq!(parse(&long), Err(OutOfBounds::LongValue(MAX_VALUE_BYTES + 1).into()));
    }
}
