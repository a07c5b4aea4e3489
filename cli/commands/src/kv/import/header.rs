//! The row that names the columns of CSV or TSV.

use csv::ReaderBuilder;

use super::rows::Cell;
use crate::kv::lines::{BadLine, excerpt, is_name};

/// Maximum number of columns that a message lists.
const MAX_LISTED: usize = 30;

pub(super) struct Header {
    /// The names, without spaces around them. That of an unnamed column is empty.
    pub(super) names: Vec<String>,
    /// Whether names have spaces around them, so that those around a cell may be layout too.
    is_padded: bool,
}

impl Header {
    pub(super) fn new(cells: &[Cell<'_>]) -> Self {
        Self {
            names: cells.iter().map(|cell| cell.text.trim().to_owned()).collect(),
            is_padded: cells.iter().any(Cell::is_padded),
        }
    }

    /// Splits a line at `delimiter`.
    pub(super) fn parse(line: &str, delimiter: u8) -> Self {
        let mut reader = ReaderBuilder::new().delimiter(delimiter).from_reader(line.as_bytes());
        let names = reader.headers().into_iter().flatten();
        Self::new(&Vec::from_iter(names.map(|name| Cell { text: name.into(), is_quoted: false })))
    }

    /// Returns the position of a column. Case matters only if it tells two columns apart.
    pub(super) fn position(&self, wanted: &str) -> Option<usize> {
        let exact = self.names.iter().position(|name| name == wanted);
        let wanted = wanted.to_lowercase();
        exact.or_else(|| self.names.iter().position(|name| name.to_lowercase() == wanted))
    }

    pub(super) fn has_key_and_value(&self) -> bool {
        self.position("key").is_some() && self.position("value").is_some()
    }

    /// Returns the name of a column. One that has none is called `column3`.
    pub(super) fn name(&self, at: usize) -> String {
        let name = self.names.get(at).filter(|name| !name.is_empty());
        name.cloned().unwrap_or_else(|| format!("column{}", at + 1))
    }

    /// Fails if a row repeats the header, has cells that may be padded, or has fewer than `required`
    /// cells or more than the header. Spreadsheets end some rows with more empty cells than others.
    pub(super) fn check(&self, cells: &[Cell<'_>], required: usize) -> Result<(), BadLine> {
        let expected = self.names.len();
        if cells.len() < required || cells.iter().skip(expected).any(|cell| !cell.text.is_empty()) {
            return Err(BadLine::Fields { found: cells.len(), expected });
        }
        let text = |at: usize| cells.get(at).map_or("", |cell| &*cell.text);
        if self.names.iter().enumerate().all(|(at, name)| is_name(text(at), name)) {
            return Err(BadLine::RepeatedHeader);
        }
        if self.is_padded { cells.iter().try_for_each(check_unpadded) } else { Ok(()) }
    }
}

/// Fails if a cell has spaces around it that no quotes protect.
pub(super) fn check_unpadded(cell: &Cell<'_>) -> Result<(), BadLine> {
    if cell.is_padded() { Err(BadLine::Spaces(excerpt(cell.text.as_bytes()))) } else { Ok(()) }
}

/// Lists the names of columns or fields for a message.
pub(super) fn list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let mut names = names.into_iter().filter(|name| !name.is_empty());
    let shown = Vec::from_iter(names.by_ref().take(MAX_LISTED).map(|it| excerpt(it.as_bytes())));
    shown.join(", ") + if names.next().is_some() { ", …" } else { "" }
}
