//! Reads the rows of a file of keys and values, such as an export.

use quorate_client::bulk::BulkRecord;

use super::header::{Header, list};
use super::rows::{Cell, ReadError};
use super::tables::Fields;
use crate::kv::expiry::{self, CSV_MARK, TSV_MARK};
use crate::kv::formats::{FileFormat, TextRecord, parse_json};
use crate::kv::lines::{BadLine, NAME_THE_KEY, excerpt, is_name, unescape};

/// The positions of the key and the value in CSV or TSV.
pub(super) struct PairColumns {
    header: Option<Header>,
    /// Whether a row that names the columns is a record, as `--no-header` says.
    allows_names: bool,
    /// Whether this is TSV, whose cells have `\xNN` escapes.
    is_tsv: bool,
    key: usize,
    value: usize,
    encoding: Option<usize>,
}

impl PairColumns {
    /// Returns the columns of a file in which every row is a key and its value.
    pub(super) fn without_header(format: FileFormat) -> Self {
        let is_tsv = format == FileFormat::Tsv;
        Self { header: None, allows_names: true, is_tsv, key: 0, value: 1, encoding: None }
    }

    /// Returns the columns of a file with this first row, which in TSV need not be a header.
    pub(super) fn new(first: &[Cell<'_>], format: FileFormat) -> Result<Self, ReadError> {
        let header = Header::new(first);
        let columns = Self { allows_names: false, ..Self::without_header(format) };
        if let Some((key, value)) = header.position("key").zip(header.position("value")) {
            let encoding = header.position("encoding");
            return Ok(Self { header: Some(header), key, value, encoding, ..columns });
        }
        if columns.is_tsv && !has_third_cell(split_expiry(first).0) {
            return Ok(columns);
        }
        let other_readings = if columns.is_tsv {
            "write a TAB in a value as \\x09"
        } else {
            "use --no-header if every row is KEY,VALUE"
        };
        Err(ReadError::Refused(format!(
            "has the columns {}, not key and value: {NAME_THE_KEY}; --skip a title above the header; \
             {other_readings}",
            list(&header.names)
        )))
    }

    pub(super) fn has_header(&self) -> bool {
        self.header.is_some()
    }

    /// Returns whether a row of nothing but spaces is a record. An export to CSV writes a key of spaces
    /// as it is.
    pub(super) fn has_blank_key(&self, cells: &[Cell<'_>]) -> bool {
        let has_key = cells.get(self.key).is_some_and(|key| !key.text.is_empty());
        has_key && cells.len() > 1 && !self.is_tsv
    }

    /// Returns whether a row is a header that moves the key or the value to another column.
    pub(super) fn is_moved_by(&self, cells: &[Cell<'_>]) -> bool {
        let find = |name| cells.iter().position(|cell| is_name(&cell.text, name));
        !self.allows_names
            && find("key").is_some_and(|key| {
                find("value").is_some_and(|value| key != self.key || value != self.value)
            })
            // In an export, a record that consists of both words differs from a header in this cell.
            && (self.encoding.is_none() || find("encoding").is_some())
    }

    pub(super) fn record(&self, cells: &[Cell<'_>]) -> Result<BulkRecord, BadLine> {
        let (cells, time) = if self.is_tsv { split_expiry(cells) } else { (cells, None) };
        match &self.header {
            Some(header) => {
                header.check(cells, self.key.max(self.value) + 1)?;
                let is_read = |at| at == self.key || at == self.value || Some(at) == self.encoding;
                let mut others = (0..cells.len()).filter(|at| !is_read(*at));
                if let Some(at) = others.find(|at| !cells[*at].text.is_empty()) {
                    return Err(BadLine::OtherColumn(excerpt(header.name(at).as_bytes())));
                }
            }
            None => self.check_without_header(cells)?,
        }
        let key = &*cells[self.key].text;
        let value = &*cells[self.value].text;
        let encoding =
            self.encoding.and_then(|at| cells.get(at)).map_or("", |cell| cell.text.trim());
        if self.is_tsv && encoding.is_empty() {
            let (key, value) = unescape(key, value)?;
            let expires_ms = time.map(expiry::parse_time).transpose()?;
            return Ok(BulkRecord { key, value, expires_ms });
        }
        let (encoding, time) = match encoding.split_once(CSV_MARK) {
            Some((encoding, time)) => (encoding, Some(time)),
            None => (encoding, time),
        };
        let expires = time.map(str::to_owned);
        TextRecord { key: key.into(), value: value.into(), encoding: encoding.into(), expires }
            .decode()
    }

    fn check_without_header(&self, cells: &[Cell<'_>]) -> Result<(), BadLine> {
        if cells.len() < 2 || has_third_cell(cells) {
            return Err(match cells.len() {
                ..2 if self.is_tsv => BadLine::NoTab,
                2.. if self.is_tsv => BadLine::ExtraTab,
                found => BadLine::Fields { found, expected: 2 },
            });
        }
        let has_names = is_name(&cells[0].text, "key") && is_name(&cells[1].text, "value");
        if has_names && !self.allows_names { Err(BadLine::LateHeader) } else { Ok(()) }
    }
}

/// Splits a row of TSV into its other cells and its expiry time, which follows the key and the value.
fn split_expiry<'a, 'b>(cells: &'a [Cell<'b>]) -> (&'a [Cell<'b>], Option<&'a str>) {
    let last = cells.iter().rposition(|cell| !cell.text.is_empty()).filter(|at| *at >= 2);
    let split =
        last.and_then(|at| Some((&cells[..at], Some(cells[at].text.strip_prefix(TSV_MARK)?))));
    split.unwrap_or((cells, None))
}

fn has_third_cell(cells: &[Cell<'_>]) -> bool {
    cells.iter().skip(2).any(|cell| !cell.text.is_empty())
}

/// Parses a line of JSON. The error for a record of a table lists its fields.
pub(super) fn parse_object(line: &str) -> Result<BulkRecord, BadLine> {
    parse_json(line).map_err(|why| {
        let fields: Fields<'_> = serde_json::from_str(line).unwrap_or_default();
        let is_known =
            |name: &String| ["key", "value", "encoding", "expires"].contains(&name.as_str());
        if fields.keys().all(is_known) { why } else { BadLine::OtherFields(list(fields.keys())) }
    })
}
