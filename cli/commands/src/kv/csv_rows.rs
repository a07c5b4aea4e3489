//! Parses CSV files. The header determines the columns and the delimiter, so nothing is guessed.

use std::io::{self, BufRead, Chain, Read, Take};

use csv::{ByteRecord, Reader, ReaderBuilder};
use quorate_client::KvPair;

use super::formats::TextRecord;
use super::lines::{BadLine, Line, LineWarning, MAX_LINE_BYTES};
use super::tables::is_name;

/// The delimiters that a header may have.
pub(super) const DELIMITERS: [u8; 4] = *b",;\t|";

/// The delimiter and column positions of a CSV file.
#[derive(Clone, Copy)]
pub(super) struct CsvColumns {
    delimiter: u8,
    header: bool,
    /// Whether the header's names have spaces around them.
    padded: bool,
    count: usize,
    key: usize,
    value: usize,
    encoding: Option<usize>,
}

impl CsvColumns {
    /// The layout of a file without a header.
    pub(super) const HEADERLESS: Self = Self {
        delimiter: b',',
        header: false,
        padded: false,
        count: 2,
        key: 0,
        value: 1,
        encoding: None,
    };

    /// Parses the first line of a file as a header, if it is one.
    pub(super) fn from_header(line: &[u8]) -> Option<Self> {
        DELIMITERS.iter().find_map(|&delimiter| {
            let mut reader = ReaderBuilder::new().delimiter(delimiter).from_reader(line);
            let names = reader.byte_headers().ok()?;
            let find = |wanted: &[u8]| {
                names.iter().position(|name| name.trim_ascii().eq_ignore_ascii_case(wanted))
            };
            let (key, value, encoding) = (find(b"key")?, find(b"value")?, find(b"encoding"));
            let padded = names.iter().any(|name| name != name.trim_ascii());
            Some(Self { delimiter, header: true, padded, count: names.len(), key, value, encoding })
        })
    }

    fn pair(self, row: &ByteRecord) -> Result<KvPair, BadLine> {
        if row.len() > self.count || row.len() <= self.key.max(self.value) {
            return Err(BadLine::Fields { found: row.len(), expected: self.count });
        }
        let text = |column: Option<usize>| {
            let field = column.and_then(|column| row.get(column)).unwrap_or_default();
            str::from_utf8(field).map(Into::into).map_err(|_| BadLine::NotUtf8)
        };
        let (key, value) = (text(Some(self.key))?, text(Some(self.value))?);
        TextRecord { key, value, encoding: text(self.encoding)?, expires: None }.decode()
    }

    fn warning(self, row: &ByteRecord) -> Option<LineWarning> {
        if is_name(&row[self.key], "key") && is_name(&row[self.value], "value") {
            return Some(LineWarning::Header);
        }
        let spaces = self.padded && row.iter().any(|field| field != field.trim_ascii());
        let known = [Some(self.key), Some(self.value), self.encoding];
        let other = |(at, field): (usize, &[u8])| !field.is_empty() && !known.contains(&Some(at));
        row.iter()
            .enumerate()
            .any(other)
            .then_some(LineWarning::Columns)
            .or(spaces.then_some(LineWarning::Spaces))
    }
}

/// Returns a reader of the file's rows, with a bound on the row length.
pub(super) fn rows(
    source: impl BufRead,
    mut columns: CsvColumns,
) -> impl FnMut() -> io::Result<Option<Line>> {
    let mut reader = RowReader::new(source, columns.delimiter);
    move || loop {
        let Some(number) = reader.next()? else { return Ok(None) };
        let row = &reader.row;
        let ignores_spaces = row.len() == 1 || columns.header;
        let text = if ignores_spaces { row.as_slice().trim_ascii() } else { row.as_slice() };
        if !text.is_empty() && !std::mem::take(&mut columns.header) {
            let pair = reader.check_quotes().and_then(|()| columns.pair(row));
            let warning = pair.as_ref().ok().and_then(|_| columns.warning(row));
            return Ok(Some(Line { number, position: reader.position(), pair, warning }));
        }
    }
}

/// A file with a newline appended, of which a limited part may be read.
type Terminated<R> = Take<Chain<R, &'static [u8]>>;

/// Splits a file into rows of bounded length.
pub(super) struct RowReader<R> {
    reader: Reader<LineByLine<Terminated<R>>>,
    /// The row that was read last.
    pub(super) row: ByteRecord,
}

impl<R: BufRead> RowReader<R> {
    pub(super) fn new(source: R, delimiter: u8) -> Self {
        // With a newline appended, only a row with an unclosed quote reaches the end of the file.
        let source = source.chain(&b"\n"[..]).take(0);
        let quotes = Quotes { delimiter, ..Quotes::default() };
        let reader = ReaderBuilder::new()
            .delimiter(delimiter)
            .has_headers(false)
            .flexible(true)
            .from_reader(LineByLine { source, quotes, number: 0, last_byte: b'\n', ended: false });
        Self { reader, row: ByteRecord::new() }
    }

    /// Reads a row, and returns the number of its first line.
    fn next(&mut self) -> io::Result<Option<u64>> {
        self.reader.get_mut().source.set_limit(MAX_LINE_BYTES as u64);
        self.reader.get_mut().quotes.begin_row();
        let found = self.reader.read_byte_record(&mut self.row).map_err(|error| {
            // Keep the kind of the source's error.
            match error.into_kind() {
                csv::ErrorKind::Io(error) => error,
                other => io::Error::other(format!("{other:?}")),
            }
        })?;
        let lines = self.reader.get_ref();
        let breaks = self.row.iter().map(count_breaks).sum::<usize>();
        let number = lines.number - breaks as u64;
        if lines.quotes.is_unterminated() || (lines.ended && (found || lines.source.limit() == 0)) {
            let message = format!("line {number}: unterminated row: close its double quote");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(found.then_some(number))
    }

    /// Reads the next row that is not blank, and returns the number of its first line.
    pub(super) fn next_with_text(&mut self) -> io::Result<Option<u64>> {
        loop {
            let number = self.next()?;
            if number.is_none() || !self.row.as_slice().trim_ascii().is_empty() {
                return Ok(number);
            }
        }
    }

    /// Fails if the parser has dropped a quote that was meant as text in the last row, as it does
    /// with `"a \"b\" c"`.
    pub(super) fn check_quotes(&self) -> Result<(), BadLine> {
        if self.reader.get_ref().quotes.has_text_after {
            Err(BadLine::TextAfterQuote)
        } else {
            Ok(())
        }
    }

    /// Returns the file offset after the last row.
    pub(super) fn position(&self) -> u64 {
        self.reader.position().byte()
    }
}

/// Feeds the parser at most one line at a time, to track the line number. The parser's own count is
/// wrong after empty lines and CRLF.
struct LineByLine<R> {
    source: R,
    quotes: Quotes,
    number: u64,
    last_byte: u8,
    ended: bool,
}

impl<R: BufRead> Read for LineByLine<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut lines = self.source.fill_buf()?.split_inclusive(is_break);
        let count = lines.next().unwrap_or_default().read(buffer)?;
        self.source.consume(count);
        buffer[..count].iter().for_each(|byte| self.quotes.advance(*byte));
        let completes_crlf = self.last_byte == b'\r' && buffer[..count] == *b"\n";
        self.number += u64::from(is_break(&self.last_byte) && !completes_crlf);
        self.last_byte = buffer[..count].last().copied().unwrap_or(0);
        self.ended = count == 0;
        Ok(count)
    }
}

/// Returns whether a byte ends a line. Spreadsheets on old Macs write only the carriage return.
fn is_break(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

fn count_breaks(cell: &[u8]) -> usize {
    let pairs = cell.windows(2).filter(|pair| pair == b"\r\n").count();
    cell.iter().filter(|byte| is_break(byte)).count() - pairs
}

/// Finds a stray double quote. The parser would end its cell at a quote of a later row, and so
/// swallow the rows between. Unlike a real closing quote, that one has text after it.
#[derive(Default)]
struct Quotes {
    delimiter: u8,
    position: Position,
    /// Whether the current cell has a line break.
    has_break: bool,
    has_stray: bool,
    /// Whether a cell of the current row has more than spaces after its closing quote.
    has_text_after: bool,
    last_byte: u8,
    /// The quotes in the current row that follow a backslash, and the others.
    escaped: usize,
    unescaped: usize,
}

#[derive(Clone, Copy, Default)]
enum Position {
    #[default]
    CellStart,
    Unquoted,
    Quoted,
    AfterQuote,
    /// After a closing quote and further characters.
    Trailing,
}

impl Quotes {
    fn begin_row(&mut self) {
        (self.has_text_after, self.escaped, self.unescaped) = (false, 0, 0);
    }

    /// Returns whether the parser may have ended the row in the wrong place, so that the following
    /// rows cannot be trusted. That includes a cell with `\"` that goes on in the next line.
    fn is_unterminated(&self) -> bool {
        self.has_stray || (self.has_text_after && self.escaped > 0 && self.unescaped % 2 == 1)
    }

    fn advance(&mut self, byte: u8) {
        match (std::mem::replace(&mut self.last_byte, byte), byte) {
            (b'\\', b'"') => self.escaped += 1,
            (_, b'"') => self.unescaped += 1,
            _ => {}
        }
        self.position = match (self.position, byte) {
            (Position::CellStart | Position::AfterQuote, b'"') => Position::Quoted,
            (Position::Quoted, b'"') => Position::AfterQuote,
            (Position::Quoted, _) => {
                self.has_break |= is_break(&byte);
                Position::Quoted
            }
            _ if [self.delimiter, b'\r', b'\n'].contains(&byte) => {
                self.has_break = false;
                Position::CellStart
            }
            (Position::AfterQuote | Position::Trailing, _) => {
                self.has_text_after |= byte != b' ';
                self.has_stray |= self.has_break && byte != b' ';
                Position::Trailing
            }
            (Position::CellStart | Position::Unquoted, _) => Position::Unquoted,
        };
    }
}
