//! Keeps a TSV record whole if a cell in double quotes has a line break.
//!
//! In TSV a double quote is text, and files such as IMDb's have cells that begin with one. But
//! spreadsheets and Python's `csv` put quotes around a cell with a line break. The two differ in their
//! lines: if a record is broken in a cell, one of its lines lacks columns. Such a record is
//! rewritten, so that its reader finds the whole cell. Every other quote stays text.

use std::collections::VecDeque;
use std::io::{self, BufRead, Read};

use super::lines::MAX_LINE_BYTES;
use super::text::read_line;
use super::tsv_header::TsvColumns;

/// The search for a record's end gives up after this many more cells than the table has columns.
const MAX_EXTRA_CELLS: usize = 16;

/// The syntax of the reader that gets the records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    /// Keys and values, each record on one line and with `\xNN` escapes.
    Pairs {
        /// Whether the user has said that double quotes enclose cells.
        has_quoting: bool,
    },
    /// A table, which is read as CSV with TABs.
    Table,
}

/// A TSV file in the [`Syntax`] of its reader. All lines keep their numbers.
pub(super) struct WholeRecords<R> {
    source: R,
    syntax: Syntax,
    /// The number of cells in a record, once the first line has shown it.
    columns: Option<usize>,
    /// Lines that were read in search of a closing quote.
    ahead: VecDeque<Vec<u8>>,
    output: io::Cursor<Vec<u8>>,
}

impl<R: BufRead> WholeRecords<R> {
    pub(super) fn new(source: R, syntax: Syntax) -> Self {
        Self { source, syntax, columns: None, ahead: VecDeque::new(), output: <_>::default() }
    }

    /// Returns the next line, which is empty at the end of the file.
    fn next_line(&mut self) -> io::Result<Vec<u8>> {
        if let Some(line) = self.ahead.pop_front() {
            return Ok(line);
        }
        let mut line = Vec::new();
        read_line(&mut self.source, &mut line, self.syntax == Syntax::Table)?;
        Ok(line)
    }

    fn next_record(&mut self) -> io::Result<Vec<u8>> {
        let line = self.next_line()?;
        if self.columns.is_none() && !line.trim_ascii().is_empty() {
            let is_header =
                self.syntax == Syntax::Table || TsvColumns::from_header(&line).is_some();
            self.columns = Some(if is_header { count_cells(line.trim_ascii_end()) } else { 2 });
        }
        if !line.contains(&b'"') {
            return Ok(line);
        }
        let mut cells = QuotedCells::default();
        cells.read(&line);
        let mut lines = vec![line];
        let mut bytes = 0;
        let max_cells = self.columns.unwrap_or_default() + MAX_EXTRA_CELLS;
        while cells.place == Place::Quoted
            && bytes <= MAX_LINE_BYTES
            && cells.complete.len() < max_cells
        {
            let line = self.next_line()?;
            if line.is_empty() {
                break;
            }
            bytes += line.len();
            cells.read(&line);
            lines.push(line);
        }
        if self.is_one_record(&lines, &cells) {
            return Ok(self.syntax.joined(&cells.into_cells(), lines.len()));
        }
        lines.drain(1..).rev().for_each(|line| self.ahead.push_front(line));
        Ok(self.syntax.literal(lines.remove(0)))
    }

    fn is_one_record(&self, lines: &[Vec<u8>], cells: &QuotedCells) -> bool {
        let columns = self.columns.unwrap_or_default();
        let lacks_columns =
            |line: &Vec<u8>| count_cells(line) < columns && !line.trim_ascii().is_empty();
        let has_quoting = self.syntax == Syntax::Pairs { has_quoting: true };
        let is_broken =
            lines.len() > 1 && (has_quoting || columns == 1 || lines.iter().any(lacks_columns));
        let is_closed = !matches!(cells.place, Place::Quoted | Place::Invalid);
        is_broken && is_closed && cells.complete.len() + 1 >= columns
    }
}

impl<R: BufRead> Read for WholeRecords<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

impl<R: BufRead> BufRead for WholeRecords<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.output.fill_buf()?.is_empty() {
            self.output = io::Cursor::new(self.next_record()?);
        }
        self.output.fill_buf()
    }

    fn consume(&mut self, count: usize) {
        self.output.consume(count);
    }
}

impl Syntax {
    /// Writes a line whose quotes are text.
    fn literal(self, line: Vec<u8>) -> Vec<u8> {
        if self != Self::Table {
            return line;
        }
        let length = line.iter().position(|it| b"\r\n".contains(it)).unwrap_or(line.len());
        let (text, ending) = line.split_at(length);
        let cells: Vec<_> = text.split(|byte| *byte == b'\t').map(csv_quoted).collect();
        [&cells.join(&b'\t'), ending].concat()
    }

    /// Writes a record that took this many `lines`.
    fn joined(self, cells: &[Vec<u8>], lines: usize) -> Vec<u8> {
        // Escapes take the line breaks out of the record, so empty lines make up for them.
        let endings = if self == Self::Table { 1 } else { lines };
        let encode = if self == Self::Table { csv_quoted } else { escaped };
        let cells: Vec<_> = cells.iter().map(|cell| encode(cell)).collect();
        [cells.join(&b'\t'), vec![b'\n'; endings]].concat()
    }
}

fn count_cells(line: &[u8]) -> usize {
    line.split(|byte| *byte == b'\t').count()
}

fn csv_quoted(cell: &[u8]) -> Vec<u8> {
    let parts: Vec<&[u8]> = cell.split(|byte| *byte == b'"').collect();
    [&b"\""[..], &parts.join(&b"\"\""[..]), b"\""].concat()
}

fn escaped(cell: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    for byte in cell {
        match byte {
            b'\t' | b'\r' | b'\n' | b'"' => {
                // A lone backslash before this byte would pair with that of the escape.
                if text.iter().rev().take_while(|it| **it == b'\\').count() % 2 == 1 {
                    text.push(b'\\');
                }
                text.extend(format!("\\x{byte:02x}").bytes());
            }
            _ => text.push(*byte),
        }
    }
    text
}

/// The cells of a record, if its quotes enclose cells.
#[derive(Default)]
struct QuotedCells {
    complete: Vec<Vec<u8>>,
    current: Vec<u8>,
    place: Place,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Place {
    #[default]
    CellStart,
    Unquoted,
    Quoted,
    AfterQuote,
    /// Text has followed a closing quote.
    Invalid,
}

impl QuotedCells {
    fn read(&mut self, line: &[u8]) {
        for &byte in line {
            self.place = match (self.place, byte) {
                (Place::Invalid, _) => return,
                (Place::CellStart, b'"') => Place::Quoted,
                (Place::Quoted, b'"') => Place::AfterQuote,
                (Place::Quoted, _) | (Place::AfterQuote, b'"') => {
                    self.current.push(byte);
                    Place::Quoted
                }
                (_, b'\t') => {
                    self.complete.push(std::mem::take(&mut self.current));
                    Place::CellStart
                }
                (_, b'\r' | b'\n') => Place::Unquoted,
                (Place::AfterQuote, _) => Place::Invalid,
                (Place::CellStart | Place::Unquoted, _) => {
                    self.current.push(byte);
                    Place::Unquoted
                }
            };
        }
    }

    fn into_cells(mut self) -> Vec<Vec<u8>> {
        self.complete.push(self.current);
        self.complete
    }
}
