//! Splits a file into rows of cells, with a bound on their length.
//!
//! If quotes enclose cells, `csv` finds the rows. Otherwise each line is a row. If the end of a row is
//! in doubt, reading stops, because the following lines could be parts of its cells.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, Read};

use bytes::BytesMut;
use csv::{ByteRecord, ReaderBuilder};
use encoding_rs::{Encoding, UTF_8};
use thiserror::Error;

use crate::kv::compression::{decompressed, first_bytes};
use crate::kv::formats::FileFormat;
use crate::kv::lines::{BadLine, CHOOSE_QUOTES, MAX_LINE_BYTES};
use crate::kv::text::decoded;

/// Maximum bytes read in search of the first line. Enough to reach the TAB after the longest key.
const HEAD_BYTES: u64 = 64 << 10;
const BUFFER_BYTES: usize = 256 << 10;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The reason why the rest of a file is not read. The message follows the file's name.
#[derive(Debug, Error)]
pub(super) enum ReadError {
    #[error("cannot be read to its end: {0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Refused(String),
}

/// How the rows of a file are written.
#[derive(Clone, Copy)]
pub(super) struct Syntax {
    pub(super) format: FileFormat,
    pub(super) delimiter: u8,
    pub(super) quotes: Quotes,
}

/// What a double quote at the start of a cell means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Quotes {
    Enclose,
    Text,
    /// Neither the format nor a flag says. Only rows that are the same either way are accepted.
    Unknown,
}

/// A row of a file. A line of JSON is one cell.
pub(super) struct Row<'a> {
    /// The number of its first line, from 1.
    pub(super) number: u64,
    /// The offset after it, in the decoded text.
    pub(super) position: u64,
    pub(super) cells: Vec<Cell<'a>>,
    /// The reason why the cells may differ from what was written.
    pub(super) fault: Option<BadLine>,
}

pub(super) struct Cell<'a> {
    pub(super) text: Cow<'a, str>,
    /// Whether enclosing quotes were removed.
    pub(super) is_quoted: bool,
}

/// A function that receives each row of a file.
type EachRow<'a> = &'a mut dyn FnMut(Row<'_>) -> Result<(), ReadError>;

/// The text of a file, after the skipped lines.
pub(super) struct FileText<'a> {
    source: Box<dyn BufRead + 'a>,
    /// A copy of the first line that has more than delimiters, or of its beginning.
    pub(super) first_line: String,
    /// The byte that ends a line: a carriage return only in files without line feeds.
    line_end: u8,
    /// The encoding of the file.
    encoding: &'static Encoding,
    /// The number of lines, and of bytes, before `source`.
    lines: u64,
    position: u64,
}

impl<'a> FileText<'a> {
    /// Decompresses and decodes a file, and reads past its first `skip` lines.
    pub(super) fn open(
        source: impl Read + 'a,
        encoding: Option<&'static Encoding>,
        skip: u16,
    ) -> io::Result<Self> {
        let mut content = decompressed(source)?;
        let mark = first_bytes(&mut content)?;
        let marked = Encoding::for_bom(&mark).map(|(marked, _)| marked);
        let text = decoded(io::Cursor::new(mark).chain(content), encoding);
        let mut source = BufReader::with_capacity(BUFFER_BYTES, text);
        let mut position = 0;
        for _ in 0..skip {
            position += read_line(source.by_ref().take(MAX_LINE_BYTES as u64))?.len() as u64;
        }
        // The skipped lines may be those of another file, to which this one was appended.
        if source.fill_buf()?.starts_with(BYTE_ORDER_MARK) {
            source.consume(BYTE_ORDER_MARK.len());
            position += BYTE_ORDER_MARK.len() as u64;
        }

        let mut head = Vec::new();
        let mut limited = source.by_ref().take(HEAD_BYTES);
        let first_line = loop {
            let line = read_line(&mut limited)?;
            head.extend(&line);
            if line.is_empty() || !line.iter().all(|byte| b",;|\"\t \r\n".contains(byte)) {
                break String::from_utf8_lossy(&line).into_owned();
            }
        };
        if !head.contains(&b'\n') {
            limited.read_until(b'\n', &mut head)?;
        }
        let ends_at_return = head.contains(&b'\r') && !head.contains(&b'\n');
        Ok(Self {
            source: Box::new(io::Cursor::new(head).chain(source)),
            first_line,
            line_end: if ends_at_return { b'\r' } else { b'\n' },
            encoding: marked.or(encoding).unwrap_or(UTF_8),
            lines: skip.into(),
            position,
        })
    }

    /// Passes every row to `each`, until that fails.
    pub(super) fn split(self, syntax: Syntax, each: EachRow<'_>) -> Result<(), ReadError> {
        match syntax.quotes {
            Quotes::Enclose => self.split_quoted(syntax.delimiter, each),
            Quotes::Text | Quotes::Unknown => self.split_lines(syntax, each),
        }
    }

    fn split_lines(mut self, syntax: Syntax, each: EachRow<'_>) -> Result<(), ReadError> {
        let mut line = Vec::new();
        loop {
            line.clear();
            let mut limited = self.source.by_ref().take(MAX_LINE_BYTES as u64 + 1);
            if limited.read_until(self.line_end, &mut line)? == 0 {
                return Ok(());
            }
            self.lines += 1;
            self.position += line.len() as u64;
            let is_cut = line.len() > MAX_LINE_BYTES && !line.ends_with(&[self.line_end]);
            if is_cut {
                self.position += self.source.skip_until(self.line_end)? as u64;
            }
            let bytes = trim_breaks(&line);
            let text = lossy(bytes);
            let cell = |text| Cell { text: Cow::Borrowed(text), is_quoted: false };
            let mut fault = is_cut.then_some(BadLine::LongLine);
            fault = fault.or_else(|| check_text(bytes, self.encoding).err());
            let cells: Vec<_> = if syntax.format == FileFormat::Jsonl {
                vec![cell(&*text)]
            } else {
                let delimiter = char::from(syntax.delimiter);
                if text.split_once('\r').is_some_and(|(_, rest)| rest.contains(delimiter)) {
                    fault = fault.or(Some(BadLine::CarriageReturn));
                }
                text.split(delimiter).map(cell).collect()
            };
            if syntax.quotes == Quotes::Unknown {
                if cells.iter().any(Cell::opens_quote) {
                    return Err(ReadError::Refused(format!(
                        "line {}: a cell opens a double quote and does not close it: {CHOOSE_QUOTES}",
                        self.lines
                    )));
                }
                fault =
                    fault.or(cells.iter().any(Cell::is_in_quotes).then_some(BadLine::QuotedCell));
            }
            each(Row { number: self.lines, position: self.position, cells, fault })?;
        }
    }

    fn split_quoted(self, delimiter: u8, each: EachRow<'_>) -> Result<(), ReadError> {
        let mut reader = ReaderBuilder::new()
            .delimiter(delimiter)
            .has_headers(false)
            .flexible(true)
            .from_reader(Recorder { source: self.source, copy: BytesMut::new() });
        let mut record = ByteRecord::new();
        // The parser's own count is wrong after empty lines and carriage returns.
        let mut lines = LineCounter { number: self.lines + 1, last_byte: 0 };
        loop {
            let start = reader.position().byte();
            let is_found = reader.read_byte_record(&mut record).map_err(io::Error::from)?;
            let end = reader.position().byte();
            let written = reader.get_mut().copy.split_to((end - start) as usize);
            let empty_lines = written.iter().take_while(|byte| is_break(byte)).count();
            let number = lines.advance(&written[..empty_lines]);
            let unterminated = || {
                ReadError::Refused(format!(
                    "line {number}: unterminated row: close its double quote, or use --keep-quotes \
                     if quotes are text"
                ))
            };
            if written.len() > MAX_LINE_BYTES {
                return Err(unterminated());
            }
            if !is_found {
                return Ok(());
            }
            lines.advance(&written[empty_lines..]);

            let bytes = trim_breaks(&written);
            let cells = as_written(&record, bytes);
            if cells.is_none() && may_go_on(&record, bytes) {
                return Err(unterminated());
            }
            let misplaced = cells.is_none().then_some(BadLine::MisplacedQuote);
            let fault = check_text(bytes, self.encoding).err().or(misplaced);
            let cells = cells.unwrap_or_default();
            each(Row { number, position: self.position + end, cells, fault })?;
        }
    }
}

impl Cell<'_> {
    /// Returns whether the cell has spaces around it that no quotes protect.
    pub(super) fn is_padded(&self) -> bool {
        !self.is_quoted && self.text.len() != self.text.trim_ascii().len()
    }

    fn opens_quote(&self) -> bool {
        self.text.starts_with('"') && self.text.matches('"').count() % 2 == 1
    }

    fn is_in_quotes(&self) -> bool {
        let inner = self.text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        inner.is_some_and(|inner| !inner.replace("\"\"", "").contains('"'))
    }
}

/// Fails if a row is not text in the file's encoding.
fn check_text(bytes: &[u8], encoding: &'static Encoding) -> Result<(), BadLine> {
    if bytes.contains(&0) {
        return Err(BadLine::ZeroByte);
    }
    let text = str::from_utf8(bytes).map_err(|_| BadLine::NotUtf8)?;
    if encoding != UTF_8 && text.contains(char::REPLACEMENT_CHARACTER) {
        return Err(BadLine::WrongEncoding(encoding.name()));
    }
    Ok(())
}

/// Returns the cells of a record if quoting them gives back the `written` row. The parser accepts any
/// input, and would drop quotes from `"a \"b\" c"`.
fn as_written<'a>(record: &'a ByteRecord, mut written: &[u8]) -> Option<Vec<Cell<'a>>> {
    let mut cells = Vec::with_capacity(record.len());
    for cell in record {
        let is_quoted = written.starts_with(b"\"");
        written = if is_quoted {
            let mut rest = &written[1..];
            for part in cell.split_inclusive(|byte| *byte == b'"') {
                rest = rest.strip_prefix(part)?;
                if part.ends_with(b"\"") {
                    rest = rest.strip_prefix(b"\"")?;
                }
            }
            rest.strip_prefix(b"\"")?
        } else {
            written.strip_prefix(cell)?
        };
        // Skip the delimiter.
        written = written.get(1..).unwrap_or_default();
        cells.push(Cell { text: lossy(cell), is_quoted });
    }
    Some(cells)
}

/// Returns whether the parser may have ended a malformed row in the wrong line: at a quote of a later
/// row, or at a `\"` that was meant as text.
fn may_go_on(record: &ByteRecord, written: &[u8]) -> bool {
    let text = lossy(written);
    let escaped = text.matches("\\\"").count();
    let unescaped = text.matches('"').count() - escaped;
    record.as_slice().iter().any(is_break) || (escaped > 0 && unescaped % 2 == 1)
}

/// Converts bytes to text as `String::from_utf8_lossy` does, which is much slower for valid text.
fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
}

fn is_break(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

fn trim_breaks(mut bytes: &[u8]) -> &[u8] {
    while let [b'\n' | b'\r', rest @ ..] | [rest @ .., b'\n' | b'\r'] = bytes {
        bytes = rest;
    }
    bytes
}

/// Reads a line with its ending, which may be any. The line is empty at the end of the file.
fn read_line(mut source: impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    while !line.last().is_some_and(is_break)
        && let Some(byte) = source.by_ref().bytes().next()
    {
        line.push(byte?);
    }
    if line.ends_with(b"\r") && source.fill_buf()?.starts_with(b"\n") {
        source.read_until(b'\n', &mut line)?;
    }
    Ok(line)
}

/// Keeps a copy of what the parser reads, and ends the input within a row that is too long.
struct Recorder<R> {
    source: R,
    /// The bytes from the start of the current row.
    copy: BytesMut,
}

impl<R: Read> Read for Recorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = if self.copy.len() > MAX_LINE_BYTES { 0 } else { self.source.read(buffer)? };
        self.copy.extend_from_slice(&buffer[..count]);
        Ok(count)
    }
}

/// Counts lines with any ending.
struct LineCounter {
    number: u64,
    last_byte: u8,
}

impl LineCounter {
    /// Moves past `bytes`, and returns the number of the line that follows.
    fn advance(&mut self, bytes: &[u8]) -> u64 {
        for &byte in bytes {
            self.number += u64::from(byte == b'\r' || (byte == b'\n' && self.last_byte != b'\r'));
            self.last_byte = byte;
        }
        self.number
    }
}
