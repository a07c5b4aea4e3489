//! Parses the lines of an import file: KEY TAB VALUE with `\xNN` escapes, or JSON objects.
//!
//! Lines that would be misread are rejected: those with signs of another encoding, and records that
//! have run together because their line endings are missing.

use std::io::{self, BufRead};

use bytes::Bytes;
use quorate_proto::key::{self, InvalidKey};
use quorate_proto::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES, OutOfBounds, check_key, check_value};
use thiserror::Error;

use super::tsv_header::{TsvColumns, looks_like_header};

/// Maximum line length in bytes. JSON may take six bytes per byte of key or value, plus field
/// names.
pub(super) const MAX_LINE_BYTES: usize = 6 * (MAX_KEY_BYTES + MAX_VALUE_BYTES) + 1024;

/// The advice for a file that is not UTF-8.
pub(super) const NAME_THE_ENCODING: &str = "save the file as UTF-8, or name its encoding, as in \
    --encoding windows-1252 for Excel in Western Europe and the Americas";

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
    #[error("not UTF-8: {NAME_THE_ENCODING}")]
    NotUtf8,
    /// The line is not valid in this encoding.
    #[error("not valid {0}: check --encoding")]
    WrongEncoding(&'static str),
    /// A cell of CSV goes on after its closing quote.
    #[error(
        r#"text after a closing double quote: within a quoted cell, write "" for " and not \""#
    )]
    TextAfterQuote,
    /// A zero byte next to the TAB, which indicates UTF-16.
    #[error(
        "UTF-16 without a byte order mark: save the file as UTF-8, import it with --encoding utf-16le, \
         or write zero bytes as \\x00"
    )]
    Utf16,
    /// Several records in one line.
    #[error(
        "records are separated by carriage returns: end lines with \\n, or write a carriage \
         return in a key or value as \\x0d"
    )]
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
    /// A CSV row does not match its header.
    #[error(
        "{expected} fields expected, not {found}: a field with a delimiter needs double quotes"
    )]
    Fields {
        /// Number of fields in the row.
        found: usize,
        /// Number of fields in the header.
        expected: usize,
    },
    /// A TSV line does not match its header.
    #[error("{expected} fields expected, not {found}: write a TAB in a key or value as \\x09")]
    TabFields {
        /// Number of fields in the line.
        found: usize,
        /// Number of fields in the header.
        expected: usize,
    },
    /// The line is not a valid JSON record.
    #[error(r#"{0}: write one {{"key": "…", "value": "…"}} per line"#)]
    Json(String),
    /// The encoding is unknown.
    #[error("the `encoding` field is neither empty nor base64")]
    Encoding,
    /// The record is marked as base64 but cannot be decoded.
    #[error("key or value is not base64: the `encoding` field applies to both")]
    Base64,
    /// A row of a table without quoting has too many cells.
    #[error("{expected} fields expected, not {found}: a TAB in double quotes needs --unquote")]
    QuotedTab {
        /// Number of fields in the row.
        found: usize,
        /// Number of fields in the header.
        expected: usize,
    },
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

/// A warning about a line that is accepted, but perhaps not read as intended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Error)]
pub(crate) enum LineWarning {
    /// The key or value is in double quotes, as spreadsheets sometimes write them.
    #[error("double quotes around a key or value are taken as part of it: --unquote removes them")]
    Quoted,
    /// A cell of TSV begins with a double quote, and may go on in the next line.
    #[error(
        "a double quote is not closed in this line, and is taken as text: if its cell goes on in \
         the next line, use --unquote"
    )]
    OpenQuote,
    /// There is a TAB after the value.
    #[error("a second TAB is taken as part of the value, along with everything after it")]
    Tab,
    /// A CSV row has extra columns.
    #[error("columns other than key, value and encoding are ignored: --key stores whole rows")]
    Columns,
    /// The CSV header has spaces around its delimiters, so the rows probably do too.
    #[error("spaces beside a delimiter are taken as part of the key or value")]
    Spaces,
    /// A later line looks like a header, as in files that were joined.
    #[error("this looks like a header but is taken as a record: a header must be the first line")]
    Header,
    /// The header of a TSV file could also be a record.
    #[error("skipped the first row as a header: to import it, use --format tsv --no-header")]
    SkippedHeader,
    /// The first line of a TSV file seems to name other columns than key and value.
    #[error(
        "this looks like a header but is stored as a record: --skip it, or use --key COLUMN to \
         store each row as JSON, with --skip for any title above it"
    )]
    OtherHeader,
}

impl LineWarning {
    fn of(line: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(line).ok()?;
        let (key, value) = text.split_once('\t')?;
        if TsvColumns::from_header(line).is_some() {
            return Some(Self::Header);
        }
        if unquoted(key).or(unquoted(value)).is_some() {
            return Some(Self::Quoted);
        }
        if has_open_quote(value.as_bytes()) {
            return Some(Self::OpenQuote);
        }
        value.contains('\t').then_some(Self::Tab)
    }
}

/// Returns whether a cell begins with a double quote and some text, and has no closing quote.
pub(super) fn has_open_quote(cell: &[u8]) -> bool {
    matches!(cell, [b'"', _, ..]) && cell.split(|byte| *byte == b'"').count().is_multiple_of(2)
}

/// Returns the unescaped text if it is entirely in double quotes, with inner quotes doubled.
pub(super) fn unquoted(text: &str) -> Option<String> {
    let inner = text.strip_prefix('"')?.strip_suffix('"')?;
    let parts: Vec<&str> = inner.split("\"\"").collect();
    (!parts.iter().any(|part| part.contains('"'))).then(|| parts.join("\""))
}

/// Like [`parse`], but removes spreadsheet quoting from the key and value.
fn parse_unquoted(line: &[u8]) -> Result<(Bytes, Bytes), BadLine> {
    let text = std::str::from_utf8(line).map_err(|_| BadLine::NotText)?;
    let bare = |text: &str| unquoted(text).unwrap_or_else(|| text.to_owned());
    match text.split_once('\t') {
        Some((key, value)) => parse(format!("{}\t{}", bare(key), bare(value)).as_bytes()),
        None => parse(line),
    }
}

/// Parses one line, given without its line ending.
pub fn parse(line: &[u8]) -> Result<(Bytes, Bytes), BadLine> {
    let tab = line.iter().position(|byte| *byte == b'\t').unwrap_or(line.len());
    if line[..tab].ends_with(b"\0") || line[tab..].starts_with(b"\t\0") {
        return Err(BadLine::Utf16);
    }
    let text = std::str::from_utf8(line).map_err(|_| BadLine::NotText)?;
    let (key, value) = text.split_once('\t').ok_or(BadLine::NoTab)?;
    if value.split_once('\r').is_some_and(|(_, next)| next.contains('\t')) {
        return Err(BadLine::CarriageReturn);
    }
    let key = key::parse(key).map_err(BadLine::Key)?;
    let value = key::parse(value).map_err(|InvalidKey { at }| BadLine::Value { at })?;
    check_key(&key)?;
    check_value(&value)?;
    Ok((key.into(), value.into()))
}

/// One line of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Line {
    /// The line number, starting at 1.
    pub(super) number: u64,
    /// File offset after this line.
    pub(super) position: u64,
    /// The parsed record.
    pub(super) pair: Result<(Bytes, Bytes), BadLine>,
    /// A warning about the line, if any.
    pub(super) warning: Option<LineWarning>,
}

/// Reads a file line by line, with a bound on the line length.
pub(super) struct LineReader<R> {
    source: R,
    number: u64,
    position: u64,
    buffer: Vec<u8>,
    syntax: LineSyntax,
    header: TsvHeader,
    /// A warning to attach to the next record that has none of its own.
    pending: Option<LineWarning>,
}

/// The header detection state of a TSV file.
#[derive(Clone, Copy)]
enum TsvHeader {
    /// No line with a TAB was read yet.
    Possible,
    Absent,
    Present(TsvColumns),
}

#[derive(Clone, Copy)]
pub(super) enum LineSyntax {
    /// KEY TAB VALUE.
    Tsv,
    /// KEY TAB VALUE, with optional double quotes around the key and value.
    QuotedTsv,
    /// A JSON object.
    Json,
}

/// A line's parsed record and its warning, if any.
pub(super) type LineContent = (Result<(Bytes, Bytes), BadLine>, Option<LineWarning>);

impl LineSyntax {
    /// Parses one line, given without its line ending.
    pub(super) fn read(self, line: &[u8]) -> LineContent {
        match self {
            Self::Tsv => (parse(line), LineWarning::of(line)),
            Self::QuotedTsv => (
                parse_unquoted(line),
                LineWarning::of(line)
                    .filter(|it| ![LineWarning::Quoted, LineWarning::OpenQuote].contains(it)),
            ),
            Self::Json => (super::formats::parse_json(line), None),
        }
    }
}

impl<R: BufRead> LineReader<R> {
    /// Creates a reader at the start of a file.
    pub(super) fn new(source: R, syntax: LineSyntax) -> Self {
        let header = match syntax {
            LineSyntax::Tsv | LineSyntax::QuotedTsv => TsvHeader::Possible,
            LineSyntax::Json => TsvHeader::Absent,
        };
        Self { source, number: 0, position: 0, buffer: Vec::new(), syntax, header, pending: None }
    }

    /// Makes the reader treat the first line as a record even if it looks like a header.
    pub(super) fn without_header(self) -> Self {
        Self { header: TsvHeader::Absent, ..self }
    }

    /// Returns the next non-empty line, or `None` at the end of the file.
    ///
    /// # Errors
    /// Reading the file fails.
    pub(super) fn next(&mut self) -> io::Result<Option<Line>> {
        let syntax = self.syntax;
        self.next_with(|line| syntax.read(line))
    }

    /// Like [`Self::next`], but parses a line that has no header above it with `read`.
    pub(super) fn next_with(
        &mut self,
        read: impl Fn(&[u8]) -> LineContent,
    ) -> io::Result<Option<Line>> {
        while let Some(fits) = self.fill()? {
            self.number += 1;
            let line = self.buffer.strip_suffix(b"\n").unwrap_or(&self.buffer);
            let line = line.strip_suffix(b"\r").unwrap_or(line);
            // Spreadsheets write empty rows as bare TABs.
            if fits && line.iter().all(|byte| b" \t".contains(byte)) {
                continue;
            }
            let mut header_warning = None;
            if matches!(self.header, TsvHeader::Possible) && line.contains(&b'\t') {
                self.header =
                    TsvColumns::from_header(line).map_or(TsvHeader::Absent, TsvHeader::Present);
                if let TsvHeader::Present(columns) = self.header {
                    self.pending = columns.could_be_record().then_some(LineWarning::SkippedHeader);
                    continue;
                }
                header_warning = looks_like_header(line).then_some(LineWarning::OtherHeader);
            }
            let (pair, warning) = match self.header {
                _ if !fits => (Err(BadLine::LongLine), None),
                TsvHeader::Present(columns) => columns.read(line, self.syntax),
                TsvHeader::Possible | TsvHeader::Absent => read(line),
            };
            let warning = header_warning.or(warning);
            let warning = if pair.is_ok() { warning.or_else(|| self.pending.take()) } else { None };
            let (number, position) = (self.number, self.position);
            return Ok(Some(Line { number, position, pair, warning }));
        }
        Ok(None)
    }

    /// Reads a line into the buffer. Returns `Some(false)` if it was too long, and `None` at the
    /// end.
    fn fill(&mut self) -> io::Result<Option<bool>> {
        self.buffer.clear();
        let mut fits = true;
        loop {
            let available = match self.source.fill_buf() {
                Ok(available) => available,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if available.is_empty() {
                return Ok((!self.buffer.is_empty() || !fits).then_some(fits));
            }
            let end = available.iter().position(|byte| *byte == b'\n');
            let taken = end.map_or(available.len(), |end| end + 1);
            if self.buffer.len() + taken > MAX_LINE_BYTES + 2 {
                fits = false;
                self.buffer.clear();
            }
            if fits {
                self.buffer.extend_from_slice(&available[..taken]);
            }
            self.source.consume(taken);
            self.position += taken as u64;
            if end.is_some() {
                return Ok(Some(fits));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    fn all(text: &[u8]) -> Vec<Line> {
        // A tiny buffer, so that lines span several reads.
        let mut lines = LineReader::new(BufReader::with_capacity(3, text), LineSyntax::Tsv);
        std::iter::from_fn(|| lines.next().unwrap()).collect()
    }

    #[test]
    fn keys_and_values_have_the_same_escapes() {
        assert_eq!(
            parse(b"a\\x00b\tone\\x09two\\\\ \xc3\xa9"),
            Ok((Bytes::from_static(b"a\0b"), Bytes::from_static(b"one\ttwo\\ \xc3\xa9")))
        );
        assert_eq!(parse(b"k\ta\tb"), Ok((Bytes::from("k"), Bytes::from("a\tb"))));
        assert_eq!(parse(b"k\t"), Ok((Bytes::from("k"), Bytes::new())));
    }

    #[test]
    fn every_kind_of_bad_line_has_its_own_error() {
        assert_eq!(parse(b"no tab"), Err(BadLine::NoTab));
        assert_eq!(parse(b"\tvalue"), Err(OutOfBounds::EmptyKey.into()));
        assert_eq!(parse(b"\xff\tvalue"), Err(BadLine::NotText));
        assert_eq!(parse(b"\0a\0\t\0b"), Err(BadLine::Utf16));
        assert_eq!(parse(b"\xe9\0\t\0b\0"), Err(BadLine::Utf16));
        assert_eq!(parse(b"a\t1\rb\t2"), Err(BadLine::CarriageReturn));
        assert_eq!(parse(b"a\\q\tvalue"), Err(BadLine::Key(InvalidKey { at: 1 })));
        assert_eq!(parse(b"a\tb\\x0"), Err(BadLine::Value { at: 1 }));
        let long = [vec![b'k'; MAX_KEY_BYTES + 1], b"\tv".to_vec()].concat();
        assert_eq!(parse(&long), Err(OutOfBounds::LongKey(MAX_KEY_BYTES + 1).into()));
        let long = [b"k\t".to_vec(), vec![b'v'; MAX_VALUE_BYTES + 1]].concat();
        assert_eq!(parse(&long), Err(OutOfBounds::LongValue(MAX_VALUE_BYTES + 1).into()));
    }

    #[test]
    fn lines_are_numbered_and_bad_ones_do_not_stop_the_rest() {
        let lines = all(b"a\t1\r\nbad\nb\t2");
        let numbers: Vec<(u64, u64)> =
            lines.iter().map(|line| (line.number, line.position)).collect();
        assert_eq!(numbers, [(1, 5), (2, 9), (3, 12)]);
        assert_eq!(lines[0].pair, Ok((Bytes::from("a"), Bytes::from("1"))));
        assert_eq!(lines[1].pair, Err(BadLine::NoTab));
        assert_eq!(lines[2].pair, Ok((Bytes::from("b"), Bytes::from("2"))));
        assert_eq!(all(b""), []);
    }

    #[test]
    fn spreadsheet_quotes_are_removed_on_request_and_warned_about_otherwise() {
        let text = b"\"a, b\"\t\"{\"\"c\"\": 1}\"\n\"d\" e\t\"\nf\t\"\"\n";
        let read = |syntax| {
            let mut lines = LineReader::new(&text[..], syntax);
            let lines = std::iter::from_fn(move || lines.next().unwrap());
            lines.map(|line| (line.pair.unwrap(), line.warning)).collect::<Vec<_>>()
        };
        let pair = |key: &'static str, value: &'static str| (Bytes::from(key), Bytes::from(value));
        assert_eq!(
            read(LineSyntax::QuotedTsv),
            [
                (pair("a, b", r#"{"c": 1}"#), None),
                (pair(r#""d" e"#, "\""), None),
                (pair("f", ""), None)
            ]
        );
        let plain = read(LineSyntax::Tsv);
        assert_eq!(plain[0], (pair(r#""a, b""#, r#""{""c"": 1}""#), Some(LineWarning::Quoted)));
        assert_eq!((plain[1].1, plain[2].1), (None, Some(LineWarning::Quoted)));
        assert_eq!(LineWarning::of(b"a\tb\t"), Some(LineWarning::Tab));
    }

    #[test]
    fn empty_lines_are_skipped() {
        let lines = all(b"\na\t1\r\n\r\n\t\t\nb\t\n\n");
        let numbers: Vec<u64> = lines.iter().map(|line| line.number).collect();
        assert_eq!(numbers, [2, 5]);
        assert_eq!(lines[1].pair, Ok((Bytes::from("b"), Bytes::new())));
    }

    #[test]
    fn an_oversized_line_is_skipped_without_buffering() {
        let long = vec![b'x'; MAX_LINE_BYTES + 1];
        let text = [b"k\t".to_vec(), long, b"\na\t1\n".to_vec()].concat();
        let mut lines = LineReader::new(BufReader::new(text.as_slice()), LineSyntax::Tsv);
        assert_eq!(lines.next().unwrap().unwrap().pair, Err(BadLine::LongLine));
        assert!(lines.buffer.capacity() <= 2 * (MAX_LINE_BYTES + 2));
        assert_eq!(lines.next().unwrap().unwrap().number, 2);
        assert_eq!(lines.next().unwrap(), None);
    }
}
