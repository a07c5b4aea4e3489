//! Turns the rows of a file into records. A row is stored whole, or is a bad line.

use std::io::Read;

use quorate_client::KvPair;
use quorate_client::bulk::BulkRecord;
use quorate_proto::limits::{check_key, check_value};

use super::dialect::Dialect;
use super::pairs::{self, PairColumns};
use super::record_keys::SeenKeys;
use super::rows::{Cell, FileText, ReadError, Row};
use super::tables::{self, TableColumns};
use crate::kv::etcd_keys;
use crate::kv::formats::FileFormat;
use crate::kv::lines::{BadLine, excerpt};

/// The number of keys of a file of pairs whose repetitions are reported. The limit bounds the memory
/// for an export of any size. A table has none, because there the first record of a key is kept.
const MAX_SEEN_PAIRS: usize = 10_000_000;

/// A row that is neither empty nor the header.
pub(super) struct Line {
    /// The number of its first line, from 1.
    pub(super) number: u64,
    /// The offset after it.
    pub(super) position: u64,
    pub(super) record: Result<BulkRecord, BadLine>,
    /// The first line with the same key, whose value this record replaces.
    pub(super) repeats: Option<u32>,
}

/// Passes every line of a file to `each`, until that fails. `by_name` is the format that the file's
/// extension suggests.
pub(super) fn read_records(
    source: impl Read,
    dialect: &Dialect,
    by_name: FileFormat,
    each: &mut dyn FnMut(Line) -> Result<(), ReadError>,
) -> Result<(), ReadError> {
    let text = FileText::open(source, dialect.encoding, dialect.skip)?;
    let syntax = dialect.syntax(&text.first_line, by_name)?;
    let layout = if syntax.format == FileFormat::Jsonl {
        Layout::Objects
    } else if dialect.no_header {
        Layout::Pairs(PairColumns::without_header(syntax.format))
    } else {
        Layout::Unknown
    };
    let seen = SeenKeys::new(if dialect.keys.is_table() { usize::MAX } else { MAX_SEEN_PAIRS });
    let mut parser = Parser { dialect, format: syntax.format, layout, seen };
    text.split(syntax, &mut |row| parser.line(row)?.map_or(Ok(()), &mut *each))
}

/// Where the key and the value are in a row.
enum Layout {
    /// The first row, which may be a header, is still to come.
    Unknown,
    Pairs(PairColumns),
    Table(TableColumns),
    Objects,
}

struct Parser<'a> {
    dialect: &'a Dialect,
    format: FileFormat,
    layout: Layout,
    seen: SeenKeys,
}

impl Parser<'_> {
    /// Returns the line of a row, unless that is empty or the header.
    fn line(&mut self, row: Row<'_>) -> Result<Option<Line>, ReadError> {
        if row.fault.is_none() && self.is_empty(&row.cells) {
            return Ok(None);
        }
        if matches!(self.layout, Layout::Unknown) && self.read_header(&row)? {
            return Ok(None);
        }
        let Row { number, position, cells, fault } = row;
        if let Layout::Pairs(columns) = &self.layout
            && columns.is_moved_by(&cells)
        {
            return Err(ReadError::Refused(format!(
                "line {number}: a header with key and value in other columns than above: import the \
                 rest with --skip {}; if it is a record, use --no-header with --format",
                number - 1
            )));
        }
        let parsed = fault.map_or_else(|| self.parse(&cells), Err);
        let mut record = parsed.and_then(|record| self.complete(record));
        let mut repeats = None;
        if let Ok(BulkRecord { key, .. }) = &record
            && let Some(first) = self.seen.insert(key, number)
        {
            if self.dialect.keys.is_table() {
                record = Err(BadLine::RepeatedKey { key: excerpt(key), first });
            } else {
                repeats = Some(first);
            }
        }
        Ok(Some(Line { number, position, record, repeats }))
    }

    fn is_empty(&self, cells: &[Cell<'_>]) -> bool {
        cells.iter().all(|cell| cell.text.trim_ascii().is_empty())
            && !matches!(&self.layout, Layout::Pairs(columns) if columns.has_blank_key(cells))
    }

    /// Sets the layout from the first row. Returns whether that row is the header.
    fn read_header(&mut self, row: &Row<'_>) -> Result<bool, ReadError> {
        let keys = &self.dialect.keys;
        let may_be_record = self.format == FileFormat::Tsv && !keys.is_table();
        if may_be_record && row.cells.len() < 2 {
            return Ok(false);
        }
        let columns = if keys.is_table() {
            TableColumns::new(&row.cells, keys).map(Layout::Table)
        } else {
            PairColumns::new(&row.cells, self.format).map(Layout::Pairs)
        };
        let is_header = !matches!(&columns, Ok(Layout::Pairs(columns)) if !columns.has_header());
        if is_header && let Some(fault) = &row.fault {
            return Err(ReadError::Refused(format!("line {}: {fault}", row.number)));
        }
        self.layout = columns?;
        Ok(is_header)
    }

    fn parse(&self, cells: &[Cell<'_>]) -> Result<BulkRecord, BadLine> {
        let permanent = |(key, value): KvPair| BulkRecord { key, value, expires_ms: None };
        let keys = &self.dialect.keys;
        match &self.layout {
            Layout::Unknown => Err(BadLine::NoTab),
            Layout::Pairs(columns) => columns.record(cells),
            Layout::Table(columns) => columns.pair(cells).map(permanent),
            Layout::Objects if keys.is_table() => {
                tables::parse_object(&cells[0].text, keys).map(permanent)
            }
            Layout::Objects => pairs::parse_object(&cells[0].text),
        }
    }

    /// Adds the prefix to a key, and checks that the record can be stored.
    fn complete(&self, record: BulkRecord) -> Result<BulkRecord, BadLine> {
        let BulkRecord { key, value, expires_ms } = record;
        let key = match &self.dialect.keys.prefix {
            Some(prefix) => [&prefix[..], &key].concat().into(),
            None => key,
        };
        check_key(&key)?;
        check_value(&value)?;
        if self.dialect.is_transactional && etcd_keys::is_reserved(&key) {
            return Err(BadLine::EtcdKey);
        }
        if self.dialect.is_transactional && expires_ms.is_some() {
            return Err(BadLine::ExpiringTxnKey);
        }
        Ok(BulkRecord { key, value, expires_ms })
    }
}

#[cfg(test)]
#[path = "records_tests.rs"]
mod tests;
